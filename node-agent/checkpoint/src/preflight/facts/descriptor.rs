//! Reads which files, sockets and other objects a process has open.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::net::sockopt::{socket_domain, socket_protocol, socket_type};

use super::{Device, deleted_bytes, device};
use crate::{locks, sockets, sys};

/// The name of `EFD_SEMAPHORE` in fdinfo.
const SEMAPHORE: &str = "eventfd-semaphore";

/// What was found out about one descriptor.
#[derive(Debug, Clone)]
pub(in crate::preflight) struct Descriptor {
    pub(in crate::preflight) fd: i32,
    /// The descriptor's link in `/proc`.
    pub(in crate::preflight) link: String,
    /// The id of the mount that the file is on.
    pub(in crate::preflight) mount: u64,
    /// The file's device and inode.
    pub(in crate::preflight) file: (u64, u64),
    /// The size on disk, if the file was deleted.
    pub(in crate::preflight) deleted_bytes: Option<u64>,
    /// Whether the file was deleted from a mount that the container can only read. CRIU can't make it again there.
    pub(in crate::preflight) is_replaced: bool,
    pub(in crate::preflight) device: Option<Device>,
    /// Whether it is an eventfd made with `EFD_SEMAPHORE`. Kernels before 6.5 don't tell.
    pub(in crate::preflight) is_semaphore: bool,
    pub(in crate::preflight) socket: Option<SocketFacts>,
    /// The file locks that are held through the descriptor.
    pub(in crate::preflight) locks: Vec<locks::Entry>,
}

/// What was found out about a socket.
#[derive(Debug, Clone, Copy)]
pub(in crate::preflight) struct SocketFacts {
    pub(in crate::preflight) family: i32,
    pub(in crate::preflight) kind: i32,
    pub(in crate::preflight) protocol: i32,
    /// Whether the kernel speaks another protocol on top of the socket's own.
    pub(in crate::preflight) is_layered: bool,
}

/// Everything that a process has open.
pub(super) fn descriptors(pid: i32, base: &Path) -> io::Result<Vec<Descriptor>> {
    let mut sockets: BTreeMap<i32, SocketFacts> = BTreeMap::new();
    for (fd, socket) in sockets::sockets(pid)? {
        let protocol = socket_protocol(&socket)?.map_or(0, |protocol| protocol.as_raw().get().cast_signed());
        let family = i32::from(socket_domain(&socket)?.as_raw());
        let kind = socket_type(&socket)?.as_raw().cast_signed();
        let is_layered = sys::has_upper_protocol(socket.as_fd());
        sockets.insert(fd, SocketFacts { family, kind, protocol, is_layered });
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(base.join("fd"))? {
        let entry = entry?;
        let Some(fd) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        // The descriptor has been closed meanwhile.
        let (Ok(link), Ok(meta)) = (fs::read_link(entry.path()), fs::metadata(entry.path())) else {
            continue;
        };
        let info = fs::read_to_string(base.join("fdinfo").join(entry.file_name())).unwrap_or_default();
        found.push(Descriptor {
            fd,
            link: link.to_string_lossy().into_owned(),
            mount: number(&info, "mnt_id").unwrap_or(0),
            file: (meta.dev(), meta.ino()),
            deleted_bytes: deleted_bytes(&meta),
            is_replaced: meta.nlink() == 0
                && statvfs(entry.path()).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)),
            device: device(&meta),
            is_semaphore: number(&info, SEMAPHORE) == Some(1),
            socket: sockets.get(&fd).copied(),
            locks: locks::Entry::of_descriptor(&info).collect(),
        });
    }
    Ok(found)
}

/// A field of `/proc/PID/fdinfo/FD` (proc_pid_fdinfo(5)).
fn number(info: &str, name: &str) -> Option<u64> {
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fdinfo_fields() {
        let info = "pos:\t0\nflags:\t04002\nmnt_id:\t16\nino:\t55\neventfd-count:                5\neventfd-id: 3\neventfd-semaphore: 1\n";
        assert_eq!((number(info, "mnt_id"), number(info, SEMAPHORE)), (Some(16), Some(1)));
        assert_eq!(number("pos:\t0\n", SEMAPHORE), None);
    }
}
