//! Locates the cgroup that holds all containers of a local cluster, and removes it along with its
//! processes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::process::{self, Process};

const MOUNT: &str = "/sys/fs/cgroup";

/// How long to wait for killed processes to exit and their cgroups to become empty. Generous,
/// because freeing much memory or finishing disk I/O can take seconds.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The location of a local cluster's cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CgroupLocation {
    /// The cgroup path as written in the node agents' configuration files.
    pub(crate) path_in_config: String,
    /// The cgroup's directory in each mounted cgroup hierarchy (only one on cgroup v2).
    pub(crate) dirs: Vec<PathBuf>,
}

/// Locates the cgroup with this name. On cgroup v2 it is under the root, because the caller's own
/// cgroup contains processes and so can't enable controllers for children. On v1 it is under the
/// caller's own cgroup, whose limits then also apply to the cluster.
pub(crate) fn locate(name: &str) -> Result<CgroupLocation> {
    if Path::new(MOUNT).join("cgroup.controllers").exists() {
        let dirs = vec![Path::new(MOUNT).join(name)];
        return Ok(CgroupLocation { path_in_config: format!("/{name}"), dirs });
    }

    let read =
        |file: &str| fs::read_to_string(file).with_context(|| format!("failed to read {file}"));
    let own = own_dirs(&read("/proc/self/mountinfo")?, &read("/proc/self/cgroup")?);
    let dirs = own.into_iter().map(|dir| dir.join(name)).collect();
    Ok(CgroupLocation { path_in_config: name.to_owned(), dirs })
}

/// Sets the CPU weight of the parent cgroup of all containers to a quarter of a node agent's, as
/// Dray's systemd units do. The agents must have created the cgroup already.
pub(crate) fn lower_cpu_weight(dirs: &[PathBuf]) -> Result<()> {
    let files = |dir: &PathBuf| [(dir.join("cpu.shares"), "256"), (dir.join("cpu.weight"), "25")];
    for (file, weight) in dirs.iter().flat_map(files).filter(|(file, _)| file.exists()) {
        fs::write(&file, weight).with_context(|| format!("failed to write {}", file.display()))?;
    }
    Ok(())
}

/// The directories of a process's cgroup, given the contents of its `mountinfo` and `cgroup` files.
fn own_dirs(mountinfo: &str, own: &str) -> Vec<PathBuf> {
    dray_linux::mountinfo::mounts(mountinfo).filter_map(|mount| mount.cgroup_dir(own)).collect()
}

/// Kills all processes in these cgroups and their descendants, then removes the cgroups. Missing
/// cgroups are ignored.
pub(crate) fn remove(dirs: &[PathBuf]) -> Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    while !try_remove(dirs)? {
        if Instant::now() > deadline {
            bail!("timed out removing cgroups {dirs:?}: a process in them did not exit");
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Makes one attempt to remove the cgroups, and returns whether all are gone. Thaws every hierarchy
/// first, because a process that is frozen in any of them doesn't die.
fn try_remove(dirs: &[PathBuf]) -> Result<bool> {
    let all: Vec<PathBuf> = dirs.iter().flat_map(|dir| tree(dir)).collect();
    for dir in all.iter() {
        thaw(dir);
    }

    process::kill(&processes(&all))?;
    for dir in all.iter().rev() {
        match fs::remove_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Ok(false),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("failed to remove {}", dir.display()));
            }
            Ok(()) | Err(_) => {}
        }
    }

    Ok(true)
}

/// Lists a directory and all its descendant directories, parents first.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    if dir.exists() {
        dirs.push(dir.to_owned());
    }

    // A cgroup may be removed at any time.
    let Ok(entries) = fs::read_dir(dir) else { return dirs };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            dirs.extend(tree(&entry.path()));
        }
    }

    dirs
}

/// Thaws a cgroup, if its hierarchy has a freezer.
fn thaw(dir: &Path) {
    for (file, value) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
        let file = dir.join(file);
        if file.exists() {
            let _ = fs::write(file, value);
        }
    }
}

fn processes(dirs: &[PathBuf]) -> Vec<Process> {
    let lists = dirs.iter().filter_map(|dir| fs::read_to_string(dir.join("cgroup.procs")).ok());
    let pids: Vec<i32> = lists
        .flat_map(|list| list.lines().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect();
    pids.into_iter().filter_map(Process::find).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const HYBRID_MOUNTS: &str = "\
24 1 0:22 / /proc rw - proc proc rw
30 24 0:26 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct
31 24 0:27 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
32 24 0:28 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,xattr,name=systemd
33 24 0:29 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw";
    const HYBRID_OWN: &str = "3:memory:/jobs/7\n2:cpu,cpuacct:/\n1:name=systemd:/\n0::/";

    #[test]
    fn finds_every_hierarchy() {
        let dirs = own_dirs(HYBRID_MOUNTS, HYBRID_OWN);
        let want = ["cpu,cpuacct", "memory/jobs/7", "systemd", "unified"]
            .map(|dir| Path::new(MOUNT).join(dir));
        assert_eq!(dirs, want);
    }

    #[test]
    fn removing_missing_cgroup_succeeds() {
        remove(&[Path::new(MOUNT).join("dray-there-is-no-such-cgroup")]).unwrap();
    }

    #[test]
    fn remove_kills_processes_and_child_cgroups() {
        let location = locate(&format!("dray-test-{}", std::process::id())).unwrap();
        let dirs: Vec<PathBuf> = location.dirs.iter().map(|dir| dir.join("node-1/inner")).collect();
        for dir in dirs.iter() {
            fs::create_dir_all(dir).unwrap();
        }

        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        for dir in &dirs {
            // A cpuset cgroup rejects processes until it has CPUs. Joining any one hierarchy is
            // enough here.
            let _ = fs::write(dir.join("cgroup.procs"), child.id().to_string());
        }

        for dir in dirs.iter().filter(|dir| dir.join("freezer.state").exists()) {
            fs::write(dir.join("freezer.state"), "FROZEN").unwrap();
        }

        let removed = remove(&location.dirs);
        // Reap the child whether or not the removal killed it.
        child.kill().unwrap();
        assert!(!child.wait().unwrap().success());
        removed.unwrap();

        assert!(location.dirs.iter().all(|dir| !dir.exists()));
    }
}
