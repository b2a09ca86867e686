//! Parses `/proc/PID/mountinfo` (proc_pid_mountinfo(5)), and finds a process's cgroups in it
//! (cgroups(7)).
//!
//! The `procfs` crate leaves the kernel's octal escapes in paths, so it would miss a mount point
//! with a space.

use std::path::{Path, PathBuf};

/// One line of `mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry<'a> {
    pub id: u64,
    /// The file system's device, as `major:minor`.
    pub device: &'a str,
    /// The directory within the file system that forms the root of this mount.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The options of this mount, starting with `ro` or `rw`.
    pub options: &'a str,
    pub fs_type: &'a str,
    /// What was mounted, such as a device or `server:/export`.
    pub source: &'a str,
    /// The options of the file system. For cgroup v1, they include the controllers.
    pub super_options: &'a str,
}

/// Parses `/proc/PID/mountinfo` into its mounts, in order. Of several mounts at one mount point,
/// the last is on top.
pub fn mounts(mountinfo: &str) -> impl Iterator<Item = MountEntry<'_>> {
    mountinfo.lines().filter_map(MountEntry::parse)
}

impl MountEntry<'_> {
    pub fn has_super_option(&self, name: &str) -> bool {
        self.super_options.split(',').any(|option| option == name)
    }

    /// If this mount is a cgroup hierarchy, returns the directory of a process's cgroup in it.
    /// `memberships` is the process's `/proc/PID/cgroup`.
    pub fn cgroup_dir(&self, memberships: &str) -> Option<PathBuf> {
        let is_this_hierarchy = |controllers: &str| match self.fs_type {
            "cgroup2" => controllers.is_empty(),
            "cgroup" => controllers.split(',').any(|name| self.has_super_option(name)),
            _ => false,
        };

        let mut cgroups =
            memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = cgroups.find(|(controllers, _)| is_this_hierarchy(controllers))?;
        Some(self.point.join(Path::new(path).strip_prefix(&self.root).ok()?))
    }

    fn parse(line: &str) -> Option<MountEntry<'_>> {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ');
        let mut right = right.split(' ');
        Some(MountEntry {
            id: left.next()?.parse().ok()?,
            device: left.nth(1)?,
            root: unescape(left.next()?),
            point: unescape(left.next()?),
            options: left.next()?,
            fs_type: right.next()?,
            source: right.next().unwrap_or_default(),
            super_options: right.next().unwrap_or_default(),
        })
    }
}

fn unescape(path: &str) -> PathBuf {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(path.to_owned(), |path, (code, plain)| path.replace(code, plain)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_optional_fields_and_escapes() {
        let mount =
            mounts(r"36 35 98:0 /r /mnt\040x\134040 ro,noatime master:1 - ext3 /dev/root rw")
                .next()
                .unwrap();
        assert_eq!(
            (mount.id, mount.device, mount.options, mount.fs_type),
            (36, "98:0", "ro,noatime", "ext3")
        );
        assert_eq!(mount.point, Path::new(r"/mnt x\040"));
    }
}
