//! What really runs on the nodes, past everything the cluster says of itself:
//! processes by their cgroups, directories, mounts, links.

use crate::cluster::Cluster;
use crate::process::{self, Process};
use crate::view::Volume;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Clean-up after a failure may take the cluster so long.
const LIMIT: Duration = Duration::from_secs(30);

/// What a node makes last of its network (`container-network`).
const LAST_LINK: &str = " dray-vx: ";

/// The link that a node gets when a test turns encryption on, after its links were counted.
const ENCRYPTING_LINK: &str = " dray-wg: ";

/// How the names of instances' links begin (`container-network`).
const INSTANCE_LINK: &str = ": dv";

/// What each node has without any task.
#[derive(Debug, Default)]
pub struct Baseline {
    links: BTreeMap<String, usize>,
}

impl Baseline {
    /// Counts the links that aren't of instances, once each node has all of its own: a node is ready when a scheduler knows
    /// it, and only then makes its network.
    pub(crate) fn of(cluster: &Cluster) -> Result<Baseline> {
        let of_node = |node: String| {
            let own = crate::wait::until(&format!("the network of {node}"), LIMIT, || {
                let own = links(cluster, &node)?;
                Ok(own.iter().any(|link| link.contains(LAST_LINK)).then_some(own))
            })?;
            let own = own.iter().filter(|link| !link.contains(INSTANCE_LINK));
            Ok((node, own.count()))
        };
        Ok(Baseline { links: cluster.node_names().into_iter().map(of_node).collect::<Result<_>>()? })
    }
}

/// Where a node has its things.
#[derive(Debug)]
struct Home {
    /// The node's durable state.
    data_dir: PathBuf,
    /// Where its containers' cgroups are.
    cgroup: String,
}

impl Home {
    fn of(cluster: &Cluster, node: &str) -> Result<Home> {
        let (layout, member) = (cluster.layout(), cluster.member(node)?);
        Ok(Home { data_dir: layout.data_dir(member), cgroup: format!("{}/{member}", layout.cgroup()) })
    }

    /// The instance that a cgroup of this node belongs to.
    fn instance_of(&self, cgroup: &Path) -> Option<String> {
        let (_, below) = cgroup.to_str()?.split_once(&format!("/{}/", self.cgroup))?;
        below.split('/').next().filter(|name| name.contains('@')).map(str::to_owned)
    }
}

impl Cluster {
    /// Where each node sends packets: the tables of its bridge, of its tunnel, and of its neighbours.
    ///
    /// # Errors
    /// When a node has no network.
    pub fn forwarding(&self) -> Result<String> {
        let commands: [&[&str]; 2] = [&["bridge", "-statistics", "fdb"], &["ip", "neighbour"]];
        let mut said = String::new();
        for node in self.node_names() {
            for command in commands {
                said +=
                    &format!("--- {node}: {}\n{}", command.join(" "), in_network_of(self, &node, command)?);
            }
        }
        Ok(said)
    }

    /// Every task runs exactly once, where and at the epoch the cluster says, and no node has anything of a task
    /// that isn't there. Waits for clean-up that is under way.
    ///
    /// # Errors
    /// The first thing that is not so, after half a minute.
    pub fn audit(&self) -> Result<()> {
        crate::wait::settled("each task to run exactly once", LIMIT, || {
            let expected = self.expected()?;
            self.audit_checkpoints()?;
            for node in self.node_names() {
                let wanted = expected.get(&node).cloned().unwrap_or_default();
                self.audit_node(&node, &wanted).with_context(|| node.clone())?;
            }
            Ok(())
        })
    }

    /// The processes of a task's container, by node and instance.
    ///
    /// # Errors
    /// When the node's name makes no sense.
    pub fn processes_of(&self, task: &str) -> Result<BTreeMap<(String, String), Vec<i32>>> {
        let mut found = BTreeMap::new();
        for node in self.node_names() {
            for (instance, pids) in instances(&Home::of(self, &node)?) {
                if is_of(&instance, task) {
                    found.insert((node.clone(), instance), pids);
                }
            }
        }
        Ok(found)
    }

    /// Waits until a task has no process on a node any more.
    ///
    /// # Errors
    /// When it still has some after half a minute.
    pub fn ends_on(&self, node: &str, task: &str) -> Result<()> {
        crate::wait::settled(&format!("{task} to end on {node}"), LIMIT, || {
            let left: Vec<_> = self.processes_of(task)?.into_keys().filter(|(at, _)| at == node).collect();
            ensure!(left.is_empty(), "there is {left:?}");
            Ok(())
        })
    }

    /// The nodes on which a task's processes can run: have any, and aren't frozen or being killed.
    ///
    /// # Errors
    /// When the node's name makes no sense.
    pub fn runs_on(&self, task: &str) -> Result<Vec<String>> {
        let all = self.processes_of(task)?;
        let awake = all
            .into_iter()
            .filter(|(_, pids)| !pids.iter().all(|pid| process::is_frozen(*pid) || process::is_dying(*pid)))
            .filter(|(_, pids)| !process::is_init_dying(pids));
        Ok(awake.map(|((node, _), _)| node).collect())
    }

    /// What limits the processor time of a task's container, in each cgroup hierarchy.
    ///
    /// # Errors
    /// When it has no processes, or has them on several nodes.
    pub fn cpu_quota(&self, task: &str) -> Result<Vec<String>> {
        self.cgroup_files(task, "cpu", &["cpu.cfs_quota_us", "cpu.max"])
    }

    /// The contents of those control files that a task's container has, in the unified hierarchy or that of a v1 controller.
    ///
    /// # Errors
    /// When it has no processes, or has them on several nodes.
    pub fn cgroup_files(&self, task: &str, controller: &str, names: &[&str]) -> Result<Vec<String>> {
        let all = self.processes_of(task)?;
        ensure!(all.len() == 1, "{task} has processes in {:?}", all.keys());
        let pid = all.values().flatten().next().with_context(|| format!("{task} has no process"))?;
        let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let dirs = text.lines().filter_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let is_v1 = controllers.split(',').any(|other| other == controller);
            let top = if is_v1 { controller } else { controllers.is_empty().then_some("")? };
            Some(Path::new("/sys/fs/cgroup").join(top).join(path))
        });
        let files = dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name)));
        Ok(files.filter_map(|file| std::fs::read_to_string(file).ok()).collect())
    }

    /// A node's durable state.
    ///
    /// # Errors
    /// When the node's name makes no sense.
    pub fn data_dir(&self, node: &str) -> Result<PathBuf> {
        Ok(Home::of(self, node)?.data_dir)
    }

    /// The shims that a task has on a node.
    ///
    /// # Errors
    /// When the node's name makes no sense.
    pub fn shims_of(&self, node: &str, task: &str) -> Result<Vec<i32>> {
        let dir = self.data_dir(node)?;
        let is_its = |process: &Process| shim_of(process, &dir).is_some_and(|name| is_of(&name, task));
        Ok(process::all().iter().filter(|process| is_its(process)).map(|process| process.pid).collect())
    }

    /// Lets what a task has on a node have so much memory and no more; says whether it has anything there.
    ///
    /// # Errors
    /// When the node's agent doesn't run, or the kernel refuses.
    pub fn limit_memory(&self, node: &str, task: &str, bytes: u64) -> Result<bool> {
        let (bytes, mut found) = (bytes.to_string(), false);
        for dir in cgroup_dirs(self.pid(node)?, &Home::of(self, node)?) {
            for name in names_in(&dir).into_iter().filter(|name| is_of(name, task)) {
                // With swap it may be no less, so that limit is lifted first.
                let limits = [
                    ("memory.memsw.limit_in_bytes", "-1"),
                    ("memory.limit_in_bytes", &*bytes),
                    ("memory.max", &*bytes),
                ];
                let files = limits.map(|(file, limit)| (dir.join(&name).join(file), limit));
                for (file, limit) in files.into_iter().filter(|(file, _)| file.exists()) {
                    std::fs::write(&file, limit).with_context(|| file.display().to_string())?;
                    found = true;
                }
            }
        }
        Ok(found)
    }

    /// Ends everything that runs on a node at once, as when its power fails. What is on its disk stays.
    ///
    /// # Errors
    /// When its agent doesn't run, or a process doesn't end.
    pub fn power_off(&self, node: &str) -> Result<()> {
        let home = Home::of(self, node)?;
        let agent = self.pid(node)?;
        // Children first would let the agent report their end.
        process::kill_hard(agent)?;
        let all = process::all();
        let shims = all.iter().filter(|process| shim_of(process, &home.data_dir).is_some()).map(|p| p.pid);
        let contained = instances(&home).into_values().flatten();
        shims.chain(contained).collect::<Vec<_>>().into_iter().try_for_each(process::kill_hard)
    }

    /// Lets none of a node's packets reach the schedulers any more, or all of them again. Other nodes get them all the time.
    ///
    /// # Errors
    /// When the node has no network.
    pub fn cut_off(&self, node: &str, is_cut_off: bool) -> Result<()> {
        let change = if is_cut_off { "add" } else { "del" };
        ["10.77.0.1", "10.77.0.2", "10.77.0.3"].iter().try_for_each(|scheduler| {
            let route = ["ip", "route", change, "blackhole", scheduler];
            self.ctl(&[&["local", "exec", node, "--"], &route[..]].concat()).map(drop)
        })
    }

    /// Instances by node, as the cluster says.
    fn expected(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let mut expected: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for task in self.tasks()? {
            if !task.suspended.is_empty() {
                ensure!(task.phase == "stopped", "{} is {}: {}", task.name, task.phase, task.message);
                continue;
            }
            ensure!(task.phase == "running", "{} is {}: {}", task.name, task.phase, task.message);
            ensure!(task.migration.is_empty(), "{} is part of {}", task.name, task.migration);
            expected.entry(task.node).or_default().insert(format!("{}@{}", task.name, task.epoch));
        }
        Ok(expected)
    }

    /// No node has a file that isn't a checkpoint's, or of one that it builds on, or is half written.
    fn audit_checkpoints(&self) -> Result<()> {
        let ready = self.checkpoints()?.into_iter().filter(|c| c.phase == "ready");
        let known: BTreeSet<String> = ready.map(|checkpoint| checkpoint.name).collect();
        let dirs = self.node_names().into_iter().map(|node| Ok(self.data_dir(&node)?.join("checkpoints")));
        let dirs: Vec<PathBuf> = dirs.collect::<Result<_>>()?;
        let mut wanted = known.clone();
        for name in &known {
            // Those that it builds on may have been deleted, and aren't listed then.
            let mut next = base_of(&dirs, name)?;
            while let Some(base) = next.filter(|base| wanted.insert(base.clone())) {
                next = base_of(&dirs, &base)?;
            }
        }
        for dir in dirs {
            for file in files_in(&dir) {
                let name = file.strip_suffix(".dray").or_else(|| file.strip_suffix(".sha256"));
                let wanted = name.is_some_and(|name| wanted.contains(name));
                ensure!(wanted, "{} has {file}; the checkpoints are {known:?}", dir.display());
            }
        }
        Ok(())
    }

    fn audit_node(&self, node: &str, wanted: &BTreeSet<String>) -> Result<()> {
        let home = Home::of(self, node)?;
        let agent = self.pid(node)?;
        let same = |what: &str, found: BTreeSet<String>| {
            ensure!(found == *wanted, "{what}: there are {found:?}, there should be {wanted:?}");
            Ok(())
        };
        same("containers with processes", instances(&home).into_keys().collect())?;
        same("shims", shims(&home.data_dir)?)?;
        same("directories", names_in(&home.data_dir.join("containers")))?;
        let volumes = names_in(&home.data_dir.join("volumes"));
        let copies = |volume: Volume| {
            let copy =
                volume.copy.into_iter().chain(volume.retired_replica).map(|copy| (copy.node, copy.directory));
            [(volume.node, volume.directory)].into_iter().chain(copy)
        };
        let known = self.volumes()?.into_iter().flat_map(copies).filter(|(on, _)| on == node);
        let known: BTreeSet<String> = known.map(|(_, directory)| directory).collect();
        ensure!(volumes.is_subset(&known), "volumes: there are {volumes:?}, there should be {known:?}");
        for hierarchy in cgroup_dirs(agent, &home) {
            let mut found = names_in(&hierarchy);
            // Only containers with I/O limits join this v1 hierarchy, but nothing may be left over there either.
            if hierarchy.starts_with("/sys/fs/cgroup/blkio") {
                found.extend(wanted.iter().cloned());
            }
            same(&hierarchy.display().to_string(), found)?;
        }
        let mounted = mounted_instances(agent)?;
        ensure!(mounted.is_subset(wanted), "mounts: there are {mounted:?}, there should be {wanted:?}");
        let (now, before) =
            (links(self, node)?.len(), self.baseline.links.get(node).copied().unwrap_or_default());
        ensure!(now == before + wanted.len(), "{now} links, {before} of them before the first task");
        self.audit_privacy(node)
    }
}

/// Instances of a node that have processes.
fn instances(home: &Home) -> BTreeMap<String, Vec<i32>> {
    let mut found: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for process in process::all() {
        if let Some(instance) = process.cgroups.iter().find_map(|cgroup| home.instance_of(cgroup)) {
            found.entry(instance).or_default().push(process.pid);
        }
    }
    found
}

/// Whether an instance is one of a task.
fn is_of(instance: &str, task: &str) -> bool {
    instance.rsplit_once('@').is_some_and(|(name, _)| name == task)
}

/// The instance whose shim a process is.
fn shim_of(process: &Process, data_dir: &Path) -> Option<String> {
    let pair = process.arguments.windows(2).find(|pair| pair[0] == "--instance-dir")?;
    let dir = Path::new(&pair[1]).strip_prefix(data_dir).ok()?;
    Some(dir.file_name()?.to_string_lossy().into_owned())
}

/// Instances that have a shim.
fn shims(data_dir: &Path) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for instance in process::all().iter().filter_map(|process| shim_of(process, data_dir)) {
        ensure!(found.insert(instance.clone()), "two shims for {instance}");
    }
    Ok(found)
}

/// The node's directory in each cgroup hierarchy in which its agent's is.
fn cgroup_dirs(agent: i32, home: &Home) -> Vec<PathBuf> {
    let own = std::fs::read_to_string(format!("/proc/{agent}/cgroup")).unwrap_or_default();
    let mounts =
        std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten().map(|entry| entry.path());
    let tops: Vec<PathBuf> = mounts.chain([PathBuf::from("/sys/fs/cgroup")]).collect();
    let mut dirs = BTreeSet::new();
    for top in &tops {
        for path in own.lines().filter_map(|line| line.splitn(3, ':').nth(2)) {
            dirs.insert(top.join(path.trim_start_matches('/')).join(&home.cgroup));
        }
    }
    dirs.into_iter().filter(|dir| dir.is_dir()).collect()
}

/// The instances that have mounts in a process' mount namespace.
fn mounted_instances(pid: i32) -> Result<BTreeSet<String>> {
    let path = format!("/proc/{pid}/mountinfo");
    let text = std::fs::read_to_string(&path).context(path)?;
    let names = text.lines().filter_map(|line| line.split(' ').nth(4)).filter_map(|point| {
        let (_, below) = point.split_once("/containers/")?;
        below.split('/').next().map(str::to_owned)
    });
    Ok(names.collect())
}

/// The links that a node has, without the one that encrypts.
fn links(cluster: &Cluster, node: &str) -> Result<Vec<String>> {
    let all = in_network_of(cluster, node, &["ip", "-oneline", "link"])?;
    Ok(all.lines().filter(|link| !link.contains(ENCRYPTING_LINK)).map(str::to_owned).collect())
}

/// What a command prints in a node's network.
fn in_network_of(cluster: &Cluster, node: &str, command: &[&str]) -> Result<String> {
    let net = format!("--net={}", cluster.netns(node)?.display());
    let output = Command::new("nsenter").arg(net).args(command).output().context("nsenter")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The checkpoint that another builds on, from the header of its file (`docs/checkpoint-format.md`) on the first node that
/// has one.
fn base_of(dirs: &[PathBuf], name: &str) -> Result<Option<String>> {
    let file = dirs.iter().find_map(|dir| File::open(dir.join(format!("{name}.dray"))).ok());
    let mut file = file.with_context(|| format!("no node has the file of {name}"))?;
    // "DRAYCKPT", the version, the section's kind; its length, its checksum.
    let (mut length, mut header) = ([0; 4], Vec::new());
    file.seek(SeekFrom::Start(13))?;
    file.read_exact(&mut length)?;
    file.seek(SeekFrom::Current(4))?;
    file.take(u32::from_le_bytes(length).into()).read_to_end(&mut header)?;
    let header: Header = serde_json::from_slice(&header).with_context(|| format!("the header of {name}"))?;
    Ok(header.subject.base)
}

/// The part of a checkpoint's header that says what it builds on.
#[derive(Debug, Deserialize)]
struct Header {
    subject: Subject,
}

#[derive(Debug, Deserialize)]
struct Subject {
    base: Option<String>,
}

/// Names of the files in a directory; none where it isn't there.
fn files_in(dir: &Path) -> BTreeSet<String> {
    let entries =
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_file());
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Names of the directories in a directory; none where it isn't there.
pub(crate) fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries =
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_tells_its_instance() {
        let home = Home { data_dir: "/d".into(), cgroup: "dray-local/node-1".into() };
        for (cgroup, instance) in [
            ("/api/dray-local/node-1/redis-0@3", Some("redis-0@3")),
            ("/dray-local/node-1/redis-0@3/below", Some("redis-0@3")),
            ("/dray-local/node-10/redis-0@3", None),
            ("/dray-local/node-1/agent", None),
            ("/dray-local/node-1", None),
            ("/", None),
        ] {
            assert_eq!(home.instance_of(Path::new(cgroup)).as_deref(), instance, "{cgroup}");
        }
    }
}
