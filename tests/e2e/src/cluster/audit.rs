//! Audits the actual state of the nodes (processes by cgroup, directories, mounts, network links),
//! independently of what the cluster reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::process::{self, Process};
use crate::view::Volume;

/// Maximum time the cluster may take to clean up after a failure.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The last link that a node creates during network setup (see `dray-network`).
const VXLAN_LINK: &str = " dray-vx: ";

/// The WireGuard link, which appears when a test enables encryption after the baseline was taken.
const WIREGUARD_LINK: &str = " dray-wg: ";

/// Name prefix of an instance's veth link (see `dray-network`).
const INSTANCE_LINK_PREFIX: &str = ": dv";

/// The number of network links on each node when it runs no tasks.
#[derive(Debug, Default)]
pub struct LinkBaseline {
    links: BTreeMap<String, usize>,
}

impl LinkBaseline {
    /// Counts each node's non-instance links. Waits for network setup first, because a node is
    /// ready as soon as a scheduler knows it and creates its network only afterwards.
    pub(crate) fn of(cluster: &Cluster) -> Result<LinkBaseline> {
        let of_node = |node: String| {
            let own =
                crate::wait::until(&format!("the network of {node}"), CLEANUP_TIMEOUT, || {
                    let own = links(cluster, &node)?;
                    Ok(own.iter().any(|link| link.contains(VXLAN_LINK)).then_some(own))
                })?;
            let own = own.iter().filter(|link| !link.contains(INSTANCE_LINK_PREFIX));
            Ok((node, own.count()))
        };
        Ok(LinkBaseline {
            links: cluster.node_names().into_iter().map(of_node).collect::<Result<_>>()?,
        })
    }
}

/// A node's data directory and parent cgroup.
#[derive(Debug)]
struct NodePaths {
    data_dir: PathBuf,
    /// Parent cgroup of the node's containers.
    cgroup: String,
}

impl NodePaths {
    fn of(cluster: &Cluster, node: &str) -> Result<NodePaths> {
        let layout = cluster.layout();
        let member = cluster.member(node)?;
        Ok(NodePaths {
            data_dir: layout.data_dir(member),
            cgroup: format!("{}/{member}", layout.cgroup()),
        })
    }

    /// Returns the instance that owns `cgroup`, if the cgroup belongs to this node.
    fn instance_of(&self, cgroup: &Path) -> Option<String> {
        let (_, below) = cgroup.to_str()?.split_once(&format!("/{}/", self.cgroup))?;
        below.split('/').next().filter(|name| name.contains('@')).map(str::to_owned)
    }
}

impl Cluster {
    /// Returns how much all agents have read from disks.
    pub fn disk_read_bytes(&self) -> Result<u64> {
        let mut sum = 0;
        for node in self.node_names() {
            let counters = std::fs::read_to_string(format!("/proc/{}/io", self.pid(&node)?))?;
            let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
            sum += bytes.context("the kernel has no I/O accounting")?.parse::<u64>()?;
        }
        Ok(sum)
    }

    /// Returns how much data the volumes and their copies on a node have.
    pub fn stored_volume_bytes(&self, node: &str) -> Result<u64> {
        let mut bytes = 0;
        for volume in std::fs::read_dir(self.data_dir(node)?.join("volumes"))? {
            let dir = volume?.path();
            let image = File::open(dir.join("image")).or_else(|_| File::open(dir.join("arriving")));
            bytes += image.map_or(0, |image| super::disks::data_bytes(&image));
        }
        Ok(bytes)
    }

    /// Dumps each node's forwarding state: the bridge and VXLAN FDBs, and the neighbor table.
    pub fn forwarding_tables(&self) -> Result<String> {
        let commands: [&[&str]; 2] = [&["bridge", "-statistics", "fdb"], &["ip", "neighbour"]];
        let mut output = String::new();
        for node in self.node_names() {
            for command in commands {
                output += &format!(
                    "--- {node}: {}\n{}",
                    command.join(" "),
                    run_in_netns(self, &node, command)?
                );
            }
        }

        Ok(output)
    }

    /// Checks that every task runs exactly once, on the node and at the epoch that the cluster
    /// reports, and that no node has leftovers of other tasks. Waits for cleanup in progress.
    ///
    /// # Errors
    /// Returns the first violation that still exists after 30 s.
    pub fn audit(&self) -> Result<()> {
        crate::wait::until_ok("each task to run exactly once", CLEANUP_TIMEOUT, || {
            let expected = self.expected()?;
            self.audit_checkpoints()?;
            let volumes = self.volumes()?;
            let processes = process::all();
            for node in self.node_names().into_iter().filter(|node| self.has_power(node)) {
                let wanted = expected.get(&node).cloned().unwrap_or_default();
                self.audit_node(&node, &wanted, &volumes, &processes)
                    .with_context(|| node.clone())?;
            }
            Ok(())
        })
    }

    /// Returns the PIDs in a task's container, keyed by node and instance.
    pub fn processes_of(&self, task: &str) -> Result<BTreeMap<(String, String), Vec<i32>>> {
        let mut found = BTreeMap::new();
        let processes = process::all();
        for node in self.node_names() {
            for (instance, pids) in instances(&NodePaths::of(self, &node)?, &processes) {
                if is_instance_of(&instance, task) {
                    found.insert((node.clone(), instance), pids);
                }
            }
        }
        Ok(found)
    }

    /// Waits up to 30 s until `task` has no processes on `node`.
    pub fn wait_for_exit_on(&self, node: &str, task: &str) -> Result<()> {
        crate::wait::until_ok(&format!("{task} to exit on {node}"), CLEANUP_TIMEOUT, || {
            let left: Vec<_> =
                self.processes_of(task)?.into_keys().filter(|(at, _)| at == node).collect();
            ensure!(left.is_empty(), "instances still have processes: {left:?}");
            Ok(())
        })
    }

    /// Returns the nodes where `task` has runnable processes, that is, processes that are neither
    /// frozen nor being killed.
    pub fn nodes_running(&self, task: &str) -> Result<Vec<String>> {
        let all = self.processes_of(task)?;
        let awake = all.into_iter().filter(|(_, pids)| {
            !pids.iter().all(|pid| process::is_set_to_freeze(*pid) || process::is_dying(*pid))
        });
        Ok(awake.map(|((node, _), _)| node).collect())
    }

    /// Returns the CPU quota of a task's container in each cgroup hierarchy. Fails unless exactly
    /// one instance has processes.
    pub fn cpu_quota(&self, task: &str) -> Result<Vec<String>> {
        self.cgroup_files(task, "cpu", &["cpu.cfs_quota_us", "cpu.max"])
    }

    /// Reads those of the cgroup files `names` that exist for a task's container, in the unified
    /// hierarchy or in the v1 hierarchy of `controller`. Fails unless exactly one instance has
    /// processes.
    pub fn cgroup_files(
        &self,
        task: &str,
        controller: &str,
        names: &[&str],
    ) -> Result<Vec<String>> {
        let files = self.cgroup_paths(task, controller, names)?;
        Ok(files.iter().filter_map(|file| std::fs::read_to_string(file).ok()).collect())
    }

    /// Returns the paths of the files that [`Cluster::cgroup_files`] reads.
    pub fn cgroup_paths(
        &self,
        task: &str,
        controller: &str,
        names: &[&str],
    ) -> Result<Vec<PathBuf>> {
        let all = self.processes_of(task)?;
        ensure!(
            all.len() == 1,
            "expected one instance of {task} with processes, found {:?}",
            all.keys()
        );

        let pid =
            all.values().flatten().next().with_context(|| format!("{task} has no process"))?;
        Self::cgroup_paths_of(*pid, controller, names)
    }

    /// Returns those of the cgroup files `names` that exist for a process.
    pub fn cgroup_paths_of(pid: i32, controller: &str, names: &[&str]) -> Result<Vec<PathBuf>> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let dirs = text.lines().filter_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let is_v1 = controllers.split(',').any(|other| other == controller);
            let top = if is_v1 { controller } else { controllers.is_empty().then_some("")? };
            Some(Path::new("/sys/fs/cgroup").join(top).join(path))
        });
        let files = dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name)));
        Ok(files.filter(|file| file.exists()).collect())
    }

    /// Returns the directory that holds a node's persistent state.
    pub fn data_dir(&self, node: &str) -> Result<PathBuf> {
        Ok(NodePaths::of(self, node)?.data_dir)
    }

    /// Returns the PIDs of a task's shims on `node`.
    pub fn shims_of(&self, node: &str, task: &str) -> Result<Vec<i32>> {
        let shims = self.shims_on(node)?.into_iter();
        let of_task = shims.filter(|(instance, _)| is_instance_of(instance, task));
        Ok(of_task.map(|(_, pid)| pid).collect())
    }

    /// Returns the instance and the PID of each shim on `node`.
    pub(crate) fn shims_on(&self, node: &str) -> Result<Vec<(String, i32)>> {
        let dir = self.data_dir(node)?;
        let processes = process::all().into_iter();
        Ok(processes.filter_map(|process| Some((shim_of(&process, &dir)?, process.pid))).collect())
    }

    /// Sets the memory limit of a task's cgroups on `node`, and returns whether any were found. The
    /// node agent must be running.
    pub fn limit_memory(&self, node: &str, task: &str, bytes: u64) -> Result<bool> {
        let bytes = bytes.to_string();
        let mut found = false;
        for dir in cgroup_dirs(self.pid(node)?, &NodePaths::of(self, node)?) {
            for name in subdirs_in(&dir).into_iter().filter(|name| is_instance_of(name, task)) {
                // The memory+swap limit must not be below the memory limit, so lift it first.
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

    /// Simulates a power failure by killing a node's agent, shims and containers. The node's disk
    /// is left intact.
    pub fn power_off(&self, node: &str) -> Result<()> {
        let home = NodePaths::of(self, node)?;
        let agent = self.pid(node)?;
        // Kill the agent first, or it would report its children's exits.
        process::kill_and_wait(agent)?;

        let all = process::all();
        let shims =
            all.iter().filter(|process| shim_of(process, &home.data_dir).is_some()).map(|p| p.pid);
        let contained = instances(&home, &all).into_values().flatten();
        shims.chain(contained).collect::<Vec<_>>().into_iter().try_for_each(process::kill_and_wait)
    }

    /// Partitions a node from the schedulers, or heals the partition. Traffic to other nodes is
    /// unaffected.
    pub fn set_partitioned(&self, node: &str, is_partitioned: bool) -> Result<()> {
        let change = if is_partitioned { "add" } else { "del" };
        ["10.77.0.1", "10.77.0.2", "10.77.0.3"].iter().try_for_each(|scheduler| {
            let route = ["ip", "route", change, "blackhole", scheduler];
            self.ctl(&[&["local", "exec", node, "--"], &route[..]].concat()).map(drop)
        })
    }

    /// Returns the instances that each node should run, according to the API.
    fn expected(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let mut expected: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for task in self.tasks()? {
            if !task.suspended.is_empty() {
                ensure!(
                    task.phase == "stopped",
                    "{} is {}: {}",
                    task.name,
                    task.phase,
                    task.message
                );
                continue;
            }

            ensure!(task.phase == "running", "{} is {}: {}", task.name, task.phase, task.message);
            ensure!(task.migration.is_empty(), "{} is part of {}", task.name, task.migration);
            expected.entry(task.node).or_default().insert(format!("{}@{}", task.name, task.epoch));
        }

        Ok(expected)
    }

    /// Checks that nodes store only the files of ready checkpoints and their bases, and no
    /// partially written files.
    fn audit_checkpoints(&self) -> Result<()> {
        let ready = self.checkpoints()?.into_iter().filter(|c| c.phase == "ready");
        let known: BTreeSet<String> = ready.map(|checkpoint| checkpoint.name).collect();
        let dirs =
            self.node_names().into_iter().map(|node| Ok(self.data_dir(&node)?.join("checkpoints")));
        let dirs: Vec<PathBuf> = dirs.collect::<Result<_>>()?;
        let mut wanted = known.clone();

        for name in &known {
            // A deleted base checkpoint isn't listed, but its file must remain.
            let mut next = base_of(&dirs, name)?;
            while let Some(base) = next.filter(|base| wanted.insert(base.clone())) {
                next = base_of(&dirs, &base)?;
            }
        }

        for dir in dirs {
            for file in files_in(&dir) {
                let name = file.strip_suffix(".dray").or_else(|| file.strip_suffix(".sha256"));
                let wanted = name.is_some_and(|name| wanted.contains(name));
                ensure!(
                    wanted,
                    "{} contains unexpected file {file}; known checkpoints: {known:?}",
                    dir.display()
                );
            }
        }

        Ok(())
    }

    fn audit_node(
        &self,
        node: &str,
        wanted: &BTreeSet<String>,
        all_volumes: &[Volume],
        processes: &[Process],
    ) -> Result<()> {
        let home = NodePaths::of(self, node)?;
        let agent = self.pid(node)?;
        let same = |what: &str, found: BTreeSet<String>| {
            ensure!(found == *wanted, "{what}: found {found:?}, expected {wanted:?}");
            Ok(())
        };
        same("containers with processes", instances(&home, processes).into_keys().collect())?;
        same("shims", shims(&home.data_dir, processes)?)?;
        same("directories", subdirs_in(&home.data_dir.join("containers")))?;

        let volumes = subdirs_in(&home.data_dir.join("volumes"));
        let copies = |volume: Volume| {
            let copy = volume
                .copy
                .into_iter()
                .chain(volume.retired_replica)
                .chain(volume.bases)
                .map(|copy| (copy.node, copy.directory));
            [(volume.node, volume.directory)].into_iter().chain(copy)
        };
        let known = all_volumes.iter().cloned().flat_map(copies).filter(|(on, _)| on == node);
        let known: BTreeSet<String> = known.map(|(_, directory)| directory).collect();
        ensure!(volumes.is_subset(&known), "volumes: found {volumes:?}, expected {known:?}");

        for hierarchy in cgroup_dirs(agent, &home) {
            let mut found = subdirs_in(&hierarchy);
            // Only containers with I/O limits join this v1 hierarchy, so check it for leftovers
            // only.
            if hierarchy.starts_with("/sys/fs/cgroup/blkio") {
                found.extend(wanted.iter().cloned());
            }
            same(&hierarchy.display().to_string(), found)?;
        }

        let mounted = mounted_instances(self, node)?;
        ensure!(mounted.is_subset(wanted), "mounts: found {mounted:?}, expected {wanted:?}");
        let now = links(self, node)?.len();
        let before = self.baseline.links.get(node).copied().unwrap_or_default();
        ensure!(
            now == before + wanted.len(),
            "found {now} links, expected {before} plus one per task"
        );

        self.audit_privacy(node)
    }
}

/// Returns the PIDs of each instance that has processes on a node.
fn instances(home: &NodePaths, processes: &[Process]) -> BTreeMap<String, Vec<i32>> {
    let mut found: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for process in processes {
        if let Some(instance) = process.cgroups().iter().find_map(|cgroup| home.instance_of(cgroup))
        {
            found.entry(instance).or_default().push(process.pid);
        }
    }
    found
}

/// Returns whether `instance` (such as `redis-0@3`) belongs to `task`.
fn is_instance_of(instance: &str, task: &str) -> bool {
    instance.rsplit_once('@').is_some_and(|(name, _)| name == task)
}

/// Returns the instance that `process` serves, if it is a shim of the node with this `data_dir`.
fn shim_of(process: &Process, data_dir: &Path) -> Option<String> {
    let pair = process.arguments.windows(2).find(|pair| pair[0] == "--instance-dir")?;
    let dir = Path::new(&pair[1]).strip_prefix(data_dir).ok()?;
    Some(dir.file_name()?.to_string_lossy().into_owned())
}

/// Returns the instances that have a shim. Fails if an instance has two.
fn shims(data_dir: &Path, processes: &[Process]) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for instance in processes.iter().filter_map(|process| shim_of(process, data_dir)) {
        ensure!(found.insert(instance.clone()), "found two shims for {instance}");
    }
    Ok(found)
}

/// Returns the node's parent cgroup directory in each hierarchy that its agent belongs to.
fn cgroup_dirs(agent: i32, home: &NodePaths) -> Vec<PathBuf> {
    let own = std::fs::read_to_string(format!("/proc/{agent}/cgroup")).unwrap_or_default();
    let mounts = std::fs::read_dir("/sys/fs/cgroup")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let tops: Vec<PathBuf> = mounts.chain([PathBuf::from("/sys/fs/cgroup")]).collect();

    let mut dirs = BTreeSet::new();
    for top in &tops {
        for path in own.lines().filter_map(|line| line.splitn(3, ':').nth(2)) {
            dirs.insert(top.join(path.trim_start_matches('/')).join(&home.cgroup));
        }
    }

    dirs.into_iter().filter(|dir| dir.is_dir()).collect()
}

/// Returns the instances that have mounts on a node.
fn mounted_instances(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let points = cluster.mounts_on(node)?;
    let names = points.iter().filter_map(|point| {
        let (_, below) = point.to_str()?.split_once("/containers/")?;
        below.split('/').next().map(str::to_owned)
    });
    Ok(names.collect())
}

/// Lists a node's network links, excluding the WireGuard link.
fn links(cluster: &Cluster, node: &str) -> Result<Vec<String>> {
    let all = run_in_netns(cluster, node, &["ip", "-oneline", "link"])?;
    Ok(all.lines().filter(|link| !link.contains(WIREGUARD_LINK)).map(str::to_owned).collect())
}

/// Runs a command in a node's network namespace and returns its stdout.
fn run_in_netns(cluster: &Cluster, node: &str, command: &[&str]) -> Result<String> {
    let net = format!("--net={}", cluster.netns(node)?.display());
    let output =
        Command::new("nsenter").arg(net).args(command).output().context("failed to run nsenter")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the base of checkpoint `name`, from the assignment of the first node that has the file.
/// The file itself is encrypted.
fn base_of(dirs: &[PathBuf], name: &str) -> Result<Option<String>> {
    let dir = dirs.iter().find(|dir| dir.join(format!("{name}.dray")).exists());
    let dir = dir.with_context(|| format!("file of checkpoint {name} not found on any node"))?;

    let json = std::fs::read(dir.with_file_name("state/last-assignment.json"))?;
    let mut assignment: Assignment = serde_json::from_slice(&json)?;
    let assigned = assignment.checkpoints.remove(name);
    Ok(assigned
        .with_context(|| format!("checkpoint {name} isn't assigned to its node"))?
        .subject
        .base)
}

/// The part of a node's assignment that names the bases of checkpoints.
#[derive(Debug, Deserialize)]
struct Assignment {
    checkpoints: BTreeMap<String, AssignedCheckpoint>,
}

#[derive(Debug, Deserialize)]
struct AssignedCheckpoint {
    subject: Subject,
}

#[derive(Debug, Deserialize)]
struct Subject {
    base: Option<String>,
}

/// Lists the file names in `dir`. Empty if `dir` doesn't exist.
fn files_in(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_file());
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Lists the subdirectory names in `dir`. Empty if `dir` doesn't exist.
pub(crate) fn subdirs_in(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_dir());
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_is_parsed_from_cgroup_path() {
        let home = NodePaths { data_dir: "/d".into(), cgroup: "dray-local/node-1".into() };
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
