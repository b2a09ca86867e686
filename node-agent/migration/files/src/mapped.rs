//! Finds files that are mapped with `MAP_SHARED`, which can change without their timestamps
//! changing.
//!
//! A write through a shared mapping updates the timestamps only if it faults: the file system's
//! `page_mkwrite` calls `file_update_time` once per page, and not again until the page is written
//! back, 30 seconds later. On tmpfs not even that happens, because a read already maps the page
//! writable. (Tested on Linux 6.18: on ext4 and overlayfs only the first write to each page changes
//! the timestamps; on tmpfs none does.)
//!
//! A file that is mapped during a round therefore counts as changed in that round and the next. A
//! file that is mapped later has fresh page tables, so its first write faults and updates the
//! timestamps. Files on tmpfs always count as changed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};

use dray_linux::process::is_gone;
use dray_process::vmas;
use rustix::fs::{FsWord, Stat, makedev, stat, statfs};

/// Magic number of the kernel's internal file system for io_setup(2) rings. A mapped ring would
/// otherwise be mistaken for a deleted file that still has another hard link.
const AIO_RING_MAGIC: FsWord = 0xa10a_10a1;

/// The files of a directory tree that a set of processes may have memory-mapped with `MAP_SHARED`.
/// May include false positives.
#[derive(Debug, Default)]
pub(super) struct MappedFiles {
    inodes: BTreeSet<u64>,
    /// Base names of memory-mapped files that appear on another device, such as a container's
    /// overlay. Unlike a full path, a base name doesn't depend on the mount point.
    names: BTreeSet<Vec<u8>>,
    /// Whether a memory-mapped file couldn't be identified, so that every file must count as
    /// mapped.
    any: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct MappedFile {
    device: u64,
    inode: u64,
    identity: MappedIdentity,
}

/// How to identify a memory-mapped file that a process opened through another file system than the
/// transferred directory's, such as the container's overlay. Device and inode don't suffice: an
/// overlay reports its own device, and the lower file's inode number for a copied-up file.
#[derive(Debug, PartialEq, Eq)]
enum MappedIdentity {
    /// The file's base name.
    Name(Vec<u8>),
    /// The file is deleted and has no remaining links.
    Gone,
    /// The path that the file was opened by is deleted, but another link exists.
    Renamed,
}

impl MappedFiles {
    /// Finds the files that the processes `pids` currently map with `MAP_SHARED` from a directory
    /// tree on `device`. Processes that have exited are ignored.
    pub(super) fn of_processes(pids: &[i32], device: u64) -> io::Result<Self> {
        let mut mapped = Self::default();
        for task in pids {
            match mapped.add_process(*task, device) {
                Err(cause) if !is_gone(&cause) => return Err(cause),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(mapped)
    }

    fn add_process(&mut self, pid: i32, device: u64) -> io::Result<()> {
        for line in BufReader::new(File::open(format!("/proc/{pid}/maps"))?).split(b'\n') {
            if let Some(file) = parse_shared_mapping(&line?, pid) {
                self.add(file, device);
            }
        }
        Ok(())
    }

    fn add(&mut self, file: MappedFile, device: u64) {
        match file.identity {
            _ if file.device == device => drop(self.inodes.insert(file.inode)),
            MappedIdentity::Name(name) => {
                self.inodes.insert(file.inode);
                self.names.insert(name);
            }
            MappedIdentity::Gone => {}
            MappedIdentity::Renamed => self.any = true,
        }
    }

    /// Makes files count as mapped under all of their names.
    pub(super) fn add_inodes(&mut self, inodes: &BTreeSet<u64>) {
        self.inodes.extend(inodes);
    }

    /// Whether a file of the transferred directory tree may be memory-mapped with `MAP_SHARED`.
    pub(super) fn contains(&self, stat: &Stat, path: &[u8]) -> bool {
        self.has_inode(stat.st_ino) || self.has_name(path)
    }

    #[inline]
    pub(super) fn has_inode(&self, inode: u64) -> bool {
        self.any || self.inodes.contains(&inode)
    }

    #[inline]
    pub(super) fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    #[inline]
    pub(super) fn has_name(&self, path: &[u8]) -> bool {
        self.has_names()
            && self.names.contains(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default())
    }
}

/// Picks a few frozen processes that together have all the files that `pids` map with `MAP_SHARED`.
/// Reading `/proc/PID/maps` is slow, and a server's workers all map the same files.
pub fn distinct_mappers(mut pids: Vec<i32>) -> Vec<i32> {
    const VM_MAYSHARE: u64 = 1 << 7;

    let mut paths = BTreeSet::new();
    pids.retain(|&pid| {
        let Ok(mappings) = vmas::list(pid) else { return true };
        let known = paths.len();
        paths
            .extend(mappings.iter().filter(|one| one.flags & VM_MAYSHARE != 0).map(|one| one.path));
        paths.len() > known
    });
    pids
}

/// Parses a line of `/proc/PID/maps` (proc_pid_maps(5)) if it is a shared file mapping. Read-only
/// mappings count too, because they may have been writable a moment ago.
fn parse_shared_mapping(line: &[u8], pid: i32) -> Option<MappedFile> {
    // The fields are: address range, permissions (such as `rw-s`), offset, device, inode and path.
    let mut fields = line.splitn(6, |byte| *byte == b' ');
    let range = text(fields.next()?)?;
    let permissions = fields.next()?;
    let is_shared = permissions.get(3) == Some(&b's');
    if !is_shared {
        return None;
    }

    let _offset = fields.next()?;
    let (major, minor) = text(fields.next()?)?.split_once(':')?;
    let inode = text(fields.next()?)?;
    let parse_hex = |text| u32::from_str_radix(text, 16).ok();
    let device = makedev(parse_hex(major)?, parse_hex(minor)?);
    let path = fields.next().unwrap_or_default().trim_ascii_start();

    let identity = if path.ends_with(b" (deleted)") {
        identify_deleted(range, pid)
    } else {
        MappedIdentity::Name(unescaped(path.rsplit(|byte| *byte == b'/').next()?))
    };
    Some(MappedFile { device, inode: inode.parse().ok()?, identity })
}

/// Checks whether a deleted mapped file has another link (proc_pid_map_files(5)). Assumes that it
/// does if the check fails.
fn identify_deleted(range: &str, pid: i32) -> MappedIdentity {
    let range: Vec<_> = range.split('-').map(|address| address.trim_start_matches('0')).collect();
    let path = format!("/proc/{pid}/map_files/{}", range.join("-"));
    match stat(&path) {
        Ok(_) if statfs(&path).is_ok_and(|system| system.f_type == AIO_RING_MAGIC) => {
            MappedIdentity::Gone
        }
        Ok(stat) if stat.st_nlink == 0 => MappedIdentity::Gone,
        Ok(_) | Err(_) => MappedIdentity::Renamed,
    }
}

fn text(field: &[u8]) -> Option<&str> {
    std::str::from_utf8(field).ok()
}

/// Unescapes a name from `/proc/PID/maps`. The kernel escapes only newlines, as `\012`.
fn unescaped(name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(name.len());
    let mut rest = name;
    while let Some((byte, after)) = rest.split_first() {
        if let Some(after) = rest.strip_prefix(b"\\012") {
            plain.push(b'\n');
            rest = after;
        } else {
            plain.push(*byte);
            rest = after;
        }
    }

    plain
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn process_with_aio_ring() -> Child {
        let script = format!(
            "$ring = pack 'Q', 0; syscall({}, 8, $ring) and die; $| = 1; print 1; <STDIN>",
            libc::SYS_io_setup
        );

        let mut perl = Command::new("perl")
            .args(["-e", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        perl.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        perl
    }

    #[test]
    fn one_mapper_of_each_file_is_kept() {
        let children = [process_with_aio_ring(), process_with_aio_ring()];
        let [one, other] = children.each_ref().map(|child| child.id().cast_signed());

        let kept = distinct_mappers(vec![one, one, other]);

        for mut child in children {
            child.wait().unwrap();
        }
        assert_eq!(kept, [one, other]);
    }

    #[test]
    fn aio_ring_does_not_mark_files_as_mapped() {
        let mut perl = process_with_aio_ring();
        let mapped = MappedFiles::of_processes(&[perl.id().cast_signed()], 0).unwrap();
        perl.wait().unwrap();
        assert!(!mapped.any);
    }
}
