//! Files that processes have mapped shared: they can be written without the file's times telling.
//!
//! A write through a shared mapping updates the times only where it faults: `file_update_time` is called by the file
//! system's `page_mkwrite`, once for each page until the page has been written back, thirty seconds later. On a tmpfs
//! even that is missing, because a read maps the page writable at once. (Tried on Linux 6.18: on ext4 and on an
//! overlay the first write to each page changes the times, a second doesn't; on tmpfs none does.)
//!
//! So a file that is mapped while a round looks at it counts as changed in that round and in the next. One that was
//! mapped afterwards has new page tables, whose first write faults and shows. Files of a tmpfs always count as changed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};

use rustix::fs::{FsWord, Stat, makedev, stat, statfs};
use rustix::io::Errno;

/// The type of the kernel's own file system for the rings of io_setup(2). A ring looks like a deleted file that has another name.
const AIO_RINGS: FsWord = 0xa10a_10a1;

/// Files mapped shared by some processes, as far as they may be in a tree.
#[derive(Debug, Default)]
pub(super) struct Mapped {
    inodes: BTreeSet<u64>,
    /// Of those on other devices, the last component of the path, which is the same wherever they are mounted.
    names: BTreeSet<Vec<u8>>,
    /// It may be any.
    any: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct MappedFile {
    device: u64,
    inode: u64,
    identity: Identity,
}

/// How a file is known that is mapped through another file system than the tree's, as a container's are through its
/// overlay. That shows a device of its own, and what it has copied up under the number of the lower file.
#[derive(Debug, PartialEq, Eq)]
enum Identity {
    /// By the last component of its path.
    Name(Vec<u8>),
    /// It has no name left.
    Gone,
    /// The name it was opened by is gone, but it has another.
    Renamed,
}

impl Mapped {
    /// What these processes map now of a tree on `device`. One that has ended maps nothing.
    pub(super) fn by(tasks: &[i32], device: u64) -> io::Result<Self> {
        let mut mapped = Self::default();
        for task in tasks {
            match mapped.add_process(*task, device) {
                Err(cause) if !is_gone(&cause) => return Err(cause),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(mapped)
    }

    fn add_process(&mut self, task: i32, device: u64) -> io::Result<()> {
        for line in BufReader::new(File::open(format!("/proc/{task}/maps"))?).split(b'\n') {
            if let Some(file) = mapped(&line?, task) {
                self.add(file, device);
            }
        }
        Ok(())
    }

    fn add(&mut self, file: MappedFile, device: u64) {
        match file.identity {
            _ if file.device == device => drop(self.inodes.insert(file.inode)),
            Identity::Name(name) => {
                self.inodes.insert(file.inode);
                self.names.insert(name);
            }
            Identity::Gone => {}
            Identity::Renamed => self.any = true,
        }
    }

    /// Whether a file of the tree may be mapped.
    pub(super) fn contains(&self, stat: &Stat, path: &[u8]) -> bool {
        let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        self.any || self.inodes.contains(&stat.st_ino) || self.names.contains(name)
    }
}

/// Understands one line of `/proc/PID/maps` (proc_pid_maps(5)), if it is of a file that is mapped shared. Those that
/// can't be written count, too: they may have been writable a moment ago.
fn mapped(line: &[u8], task: i32) -> Option<MappedFile> {
    let mut fields = line.splitn(6, |byte| *byte == b' ');
    let (range, flags) = (text(fields.next()?)?, fields.next()?);
    if flags.get(3) != Some(&b's') {
        return None;
    }
    let (_, device, inode) = (fields.next()?, text(fields.next()?)?, text(fields.next()?)?);
    let (major, minor) = device.split_once(':')?;
    let number = |text| u32::from_str_radix(text, 16).ok();
    let device = makedev(number(major)?, number(minor)?);
    let path = fields.next().unwrap_or_default().trim_ascii_start();
    let identity = if path.ends_with(b" (deleted)") {
        nameless(range, task)
    } else {
        Identity::Name(unescaped(path.rsplit(|byte| *byte == b'/').next()?))
    };
    Some(MappedFile { device, inode: inode.parse().ok()?, identity })
}

/// Of a file whose name was removed: whether it has another (proc_pid_map_files(5)). If that can't be told it may.
fn nameless(range: &str, task: i32) -> Identity {
    let range: Vec<_> = range.split('-').map(|address| address.trim_start_matches('0')).collect();
    let path = format!("/proc/{task}/map_files/{}", range.join("-"));
    match stat(&path) {
        Ok(_) if statfs(&path).is_ok_and(|system| system.f_type == AIO_RINGS) => Identity::Gone,
        Ok(stat) if stat.st_nlink == 0 => Identity::Gone,
        Ok(_) | Err(_) => Identity::Renamed,
    }
}

fn text(field: &[u8]) -> Option<&str> {
    std::str::from_utf8(field).ok()
}

/// The kernel writes a newline as `\012`, and nothing else so.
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

fn is_gone(cause: &io::Error) -> bool {
    matches!(Errno::from_io_error(cause), Some(Errno::NOENT | Errno::SRCH))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_ring_of_aio_makes_no_file_count_as_changed() {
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
        let mapped = Mapped::by(&[perl.id().cast_signed()], 0).unwrap();
        perl.wait().unwrap();
        assert!(!mapped.any);
    }
}
