//! Measures the disk usage of a container's writable layer. The container may modify its files during the
//! scan.

use super::{InstanceContainer, upper_dir};
use crate::machine::Machine;
use container_checkpoint::bounded::TEXT_BYTES_MAX;
use container_checkpoint::preflight::TargetRequirements;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, open, openat, statat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Minimum size that each file, even an empty one, adds to a container's disk usage, because a disk can also
/// run out of inodes.
const FILE_BYTES_MIN: u64 = 4096;
/// Number of directory levels kept open during a scan. Trees can be arbitrarily deep, so deeper parents are
/// reopened through `..`.
const OPEN_LEVELS: usize = 64;
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A task's requirements, sent from migration source to target: what its processes need, and the usage that
/// counts against the target's limits.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TaskDemand {
    #[serde(flatten)]
    pub(crate) needs: TargetRequirements,
    /// The largest [`written_bytes`] among the task's containers.
    pub(crate) written_bytes: u64,
}

/// Disk usage of a container's writable layer, including deleted files still in use. Files that vanish during
/// the scan are skipped.
pub(crate) fn written_bytes(machine: &Machine, member: &InstanceContainer) -> u64 {
    let mut sum = DiskUsage::default();
    sum.add_tree(&upper_dir(machine, member));
    let pids = machine.cgroup(member).pids().unwrap_or_default();
    let is_of_root =
        |file: &PathBuf| rustix::fs::statfs(file).is_ok_and(|fs| fs.f_type == libc::OVERLAYFS_SUPER_MAGIC);
    let deleted = pids.into_iter().filter_map(living_thread).flat_map(deleted_files).filter(is_of_root);
    deleted
        .filter_map(|file| rustix::fs::stat(file).ok())
        .filter(|file| file.st_nlink == 0)
        .for_each(|file| sum.add(&file));
    sum.bytes
}

/// Picks a live thread of a process. Once the main thread has exited, `/proc` lists open files only under the
/// other threads.
fn living_thread(pid: i32) -> Option<i32> {
    let thread = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().take(2).last()?;
    thread.file_name().to_str()?.parse().ok()
}

/// The links in `/proc` to the deleted files that a process has open or mapped.
fn deleted_files(pid: i32) -> Vec<PathBuf> {
    let descriptors =
        fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|fd| fd.path());
    let open =
        descriptors.filter(|fd| fd.read_link().is_ok_and(|to| to.to_string_lossy().ends_with(" (deleted)")));
    let mut maps = Vec::new();
    let _ended = fs::File::open(format!("/proc/{pid}/maps"))
        .map(|file| file.take(TEXT_BYTES_MAX).read_to_end(&mut maps));
    let mapped = |line: &str| {
        let (start, end) = line.strip_suffix(" (deleted)")?.split(' ').next()?.split_once('-')?;
        let [start, end] = [start, end].map(|address| address.trim_start_matches('0'));
        Some(format!("/proc/{pid}/map_files/{start}-{end}").into())
    };
    open.chain(String::from_utf8_lossy(&maps).lines().filter_map(mapped)).collect()
}

#[derive(Default)]
struct DiskUsage {
    bytes: u64,
    /// Inodes already counted that may be encountered again (hard links or deleted files).
    seen: BTreeSet<u64>,
}

impl DiskUsage {
    fn add(&mut self, file: &Stat) {
        if file.st_nlink == 1 || self.seen.insert(file.st_ino) {
            self.bytes += (file.st_blocks.unsigned_abs() * 512).max(FILE_BYTES_MIN);
        }
    }

    /// Adds a directory tree's disk usage to the total, without following symlinks. Stops if a concurrent
    /// rename makes `..` lead to a different parent.
    fn add_tree(&mut self, top: &Path) -> Option<()> {
        let mut dir = open(top, DIRECTORY, Mode::empty()).ok()?;
        let (mut left, mut above) = (self.add_entries(&dir), Vec::new());
        loop {
            if let Some(name) = left.pop() {
                let Ok(below) = openat(&dir, &name, DIRECTORY, Mode::empty()) else { continue };
                above.push((left, fstat(&dir).ok()?.st_ino, (above.len() < OPEN_LEVELS).then_some(dir)));
                (left, dir) = (self.add_entries(&below), below);
            } else {
                let (rest, inode, kept) = above.pop()?;
                let parent = kept.or_else(|| openat(&dir, "..", DIRECTORY, Mode::empty()).ok());
                (left, dir) =
                    (rest, parent.filter(|dir| fstat(dir).is_ok_and(|found| found.st_ino == inode))?);
            }
        }
    }

    /// Adds the disk usage of a directory's entries to the total, and returns the names of its
    /// subdirectories.
    fn add_entries(&mut self, dir: &OwnedFd) -> Vec<CString> {
        let entries = Dir::read_from(dir).into_iter().flatten().map_while(Result::ok);
        let mut directories = Vec::new();
        for entry in entries.filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b"..")) {
            let Ok(file) = statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) else { continue };
            self.add(&file);
            if FileType::from_raw_mode(file.st_mode) == FileType::Directory {
                directories.push(entry.file_name().to_owned());
            }
        }
        directories
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_deep_files_but_not_links_or_holes() {
        let top = tempfile::tempdir().unwrap();
        for name in ["a/", "b/"] {
            let dir = top.path().join(name.repeat(OPEN_LEVELS + 9));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("file"), vec![1; 1 << 20]).unwrap();
            fs::hard_link(dir.join("file"), dir.join("again")).unwrap();
            fs::File::create(dir.join("hole")).unwrap().set_len(1 << 30).unwrap();
            std::os::unix::fs::symlink("/usr", dir.join("link")).unwrap();
        }
        let mut sum = DiskUsage::default();
        sum.add_tree(top.path());
        assert_eq!(sum.bytes >> 20, 2);
    }
}
