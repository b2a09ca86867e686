//! The machine before and after a cluster: nothing may be left.

use super::audit::names_in;
use crate::cluster::{Cluster, home};
use crate::process::{self, Process};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The kernel removes namespaces and their links in the background.
const LIMIT: Duration = Duration::from_secs(15);

/// Where named network namespaces are.
const NAMED: &str = "/run/netns";

/// What is on the machine, apart from processes.
#[derive(Debug)]
pub struct Machine {
    facts: BTreeSet<String>,
}

/// By what a process or a cgroup of a cluster is recognised after its end.
#[derive(Debug, Clone, Default)]
pub struct Marks {
    dir: PathBuf,
    /// The name of the cgroup that all of its containers are below. All names of a cluster end alike.
    cgroup: String,
    namespaces: BTreeSet<u64>,
}

impl Marks {
    /// Notes them while the cluster runs.
    pub(crate) fn of(cluster: &Cluster) -> Result<Marks> {
        // The schedulers share the caller's mount namespace, which need not be that of PID 1.
        let host = process::namespaces(i32::try_from(std::process::id())?);
        let mut namespaces = BTreeSet::new();
        for daemon in cluster.daemon_names() {
            namespaces.extend(process::namespaces(cluster.pid(&daemon)?).difference(&host));
        }
        Ok(Marks { dir: cluster.dir().to_owned(), cgroup: cluster.layout().cgroup(), namespaces })
    }

    /// Whether a fact may be this cluster's: others of Dray's clusters and tests may come and go on this machine, and so
    /// may the cgroups of whatever else runs here. All of a cluster's have its tag, or are in its directory.
    fn may_own(&self, fact: &str) -> bool {
        let is_in = |dir: &Path| fact.contains(&format!("{}/", dir.display()));
        // The namespaces of any local cluster are mounted in its directory.
        let is_clusters = is_in(&home()) || fact.ends_with("/ns") || fact.contains("/ns/");
        let is_anybodys = !fact.contains("dray-") && !fact.starts_with("cgroup ") && !is_clusters;
        is_anybodys || is_in(&self.dir) || fact.contains(self.cgroup.trim_start_matches("dray-local-"))
    }

    fn are_on(&self, process: &Process) -> bool {
        let in_cgroup = |path: &PathBuf| path.iter().any(|part| part == self.cgroup.as_str());
        process.names(&self.dir)
            || process.cgroups.iter().any(in_cgroup)
            // The kernel gives the number of a namespace that is gone to the next one, which may be another cluster's.
            || !is_of_a_cluster(process) && !process.namespaces().is_disjoint(&self.namespaces)
    }
}

/// Whether a process says by its cgroup or its command line that it belongs to some local cluster.
fn is_of_a_cluster(process: &Process) -> bool {
    let mut cgroups = process.cgroups.iter().flat_map(|path| path.iter());
    cgroups.any(|part| part.to_string_lossy().starts_with("dray-local")) || process.names(&home())
}

impl Machine {
    /// Looks at links, addresses, mounts, attached loop devices, named network namespaces, marks of local clusters and cgroups.
    #[must_use]
    pub fn look() -> Machine {
        let mut facts = BTreeSet::new();
        facts.extend(lines("link", &["-oneline", "link"]));
        facts.extend(lines("address", &["-oneline", "address"]));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        // `ip netns` mounts this one for whoever asks first, and for good.
        facts.extend(mounts.filter(|at| *at != NAMED).map(|at| format!("mount {at}")));
        facts.extend(attached_files().map(|file| format!("loop device of {file}")));
        let named = std::fs::read_dir(NAMED).into_iter().flatten().flatten();
        facts.extend(named.map(|entry| format!("namespace {}", entry.file_name().to_string_lossy())));
        let marks = std::fs::read_dir("/run/dray-local").into_iter().flatten().flatten();
        facts.extend(marks.map(|entry| format!("mark dray-local-{}", entry.file_name().to_string_lossy())));
        add_cgroups(Path::new("/sys/fs/cgroup"), &mut facts);
        Machine { facts }
    }

    /// Nothing is there now that wasn't, and no process has a mark.
    ///
    /// # Errors
    /// What is left after 15 s.
    pub fn same_as_now(&self, marks: &Marks) -> Result<()> {
        crate::wait::settled("everything to be cleaned up", LIMIT, || {
            let now = Machine::look();
            let new: Vec<&String> =
                now.facts.difference(&self.facts).filter(|fact| marks.may_own(fact)).collect();
            ensure!(new.is_empty(), "left behind: {new:?}");
            let left = process::all().into_iter().filter(|process| marks.are_on(process));
            let left: Vec<String> = left.map(|process| process.to_string()).collect();
            ensure!(left.is_empty(), "processes left behind: {left:?}");
            Ok(())
        })
    }
}

/// The files that loop devices show.
fn attached_files() -> impl Iterator<Item = String> {
    let devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let files =
        devices.filter_map(|device| std::fs::read_to_string(device.path().join("loop/backing_file")).ok());
    files.map(|file| file.trim().to_owned())
}

/// What `ip` says of this machine's own network namespace, without the parts that change by themselves.
fn lines(what: &str, arguments: &[&str]) -> Vec<String> {
    let output = Command::new("ip").args(arguments).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    // `2: eth0    inet 10.0.0.1/24 brd ...`, `2: eth0: <BROADCAST> ...`
    let facts = text.lines().map(|line| line.split_whitespace().skip(1).take(3).collect::<Vec<_>>());
    let keep = if what == "link" { 1 } else { 3 };
    facts.map(|words| format!("{what} {}", words[..words.len().min(keep)].join(" "))).collect()
}

/// All directories below one.
fn add_cgroups(dir: &Path, facts: &mut BTreeSet<String>) {
    for name in names_in(dir) {
        let below = dir.join(name);
        facts.insert(format!("cgroup {}", below.display()));
        // Not through links such as cpu -> cpu,cpuacct.
        if !below.is_symlink() {
            add_cgroups(&below, facts);
        }
    }
}
