//! Finds the cgroups of the calling process.
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::mountinfo;

/// Returns this process's cgroup directory in the hierarchy of each of `dirs`.
pub(crate) fn own_cgroups(dirs: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/self/cgroup")?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    dirs.iter().map(|dir| own_cgroup(dir, &table, &mounts)).collect()
}

/// Returns this process's cgroup directory in the hierarchy that contains `dir`, by matching the
/// mount to a line of `/proc/self/cgroup` (proc_pid_mountinfo(5), cgroups(7)).
fn own_cgroup(dir: &Path, table: &str, mounts: &str) -> io::Result<PathBuf> {
    let innermost = mountinfo::mounts(mounts)
        .filter(|mount| dir.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.as_os_str().len());
    innermost.and_then(|mount| mount.cgroup_dir(table)).ok_or_else(|| {
        io::Error::other(format!("{} is not in a mounted cgroup hierarchy", dir.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
30 24 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro
31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct
32 30 0:28 /jail /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
33 30 0:29 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd
34 30 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate";
    const TABLE: &str =
        "4:memory:/jail/agent\n3:cpu,cpuacct:/a\n2:name=systemd:/init.scope\n0::/user.slice/x";

    #[track_caller]
    fn check(dir: &str, own: Option<&str>) {
        assert_eq!(own_cgroup(Path::new(dir), TABLE, HYBRID).ok(), own.map(PathBuf::from), "{dir}");
    }

    #[test]
    fn finds_own_cgroup_in_every_hierarchy() {
        check("/sys/fs/cgroup/memory/agent/c1", Some("/sys/fs/cgroup/memory/agent"));
        check("/sys/fs/cgroup/cpu,cpuacct/c1", Some("/sys/fs/cgroup/cpu,cpuacct/a"));
        check("/sys/fs/cgroup/systemd/c1", Some("/sys/fs/cgroup/systemd/init.scope"));
        check("/sys/fs/cgroup/unified/c1", Some("/sys/fs/cgroup/unified/user.slice/x"));
        check("/elsewhere/c1", None);
    }
}
