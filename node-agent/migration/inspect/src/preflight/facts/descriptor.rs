//! Collects facts about the open file descriptors of a process.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_fixups::{locks, sockets, watches};
use dray_process::bounded;
use dray_process::sys;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FsWord, StatVfsMountFlags, statfs, statvfs};
use rustix::net::sockopt::{socket_domain, socket_protocol, socket_type};

use super::{Device, MemoryBudget, Storage, deleted_bytes, device};
use crate::directory::DirectoryPosition;
use crate::eventfd;
use crate::preflight::deferred::DeferAcceptListener;
use crate::proc::{Fields, open_flags};

/// File system magic number of POSIX message queues (statfs(2)).
const MQUEUE_MAGIC: FsWord = 0x1980_0202;

/// What the pre-migration (preflight) checks know about one open file descriptor.
#[derive(Debug, Clone, Default)]
pub(in crate::preflight) struct Descriptor {
    pub(in crate::preflight) fd: i32,
    /// Target of the `/proc/PID/fd` symlink.
    pub(in crate::preflight) link: String,
    /// ID of the mount that contains the file.
    pub(in crate::preflight) mount: u64,
    /// The file's device and inode.
    pub(in crate::preflight) file: (u64, u64),
    /// Disk usage of the file, if it was deleted.
    pub(in crate::preflight) deleted_bytes: Option<u64>,
    pub(in crate::preflight) storage: Storage,
    /// Whether the file was deleted from a mount that is read-only in the container. CRIU can't
    /// recreate it there.
    pub(in crate::preflight) is_replaced: bool,
    pub(in crate::preflight) device: Option<Device>,
    /// Whether the descriptor is an eventfd created with `EFD_SEMAPHORE`.
    pub(in crate::preflight) is_semaphore: bool,
    pub(in crate::preflight) socket: Option<SocketFacts>,
    /// File locks held through this descriptor.
    pub(in crate::preflight) locks: Vec<locks::LockEntry>,
    /// The open(2) flags.
    pub(in crate::preflight) flags: i32,
    /// The pseudoterminal's index, if the descriptor is a PTY master.
    pub(in crate::preflight) terminal: Option<u64>,
    /// For an inotify descriptor, the device (`major:minor`) and inode of each watched file.
    pub(in crate::preflight) watched: BTreeSet<(String, u64)>,
    pub(in crate::preflight) defer_accept: Option<DeferAcceptListener>,
    pub(in crate::preflight) is_unread_netlink: bool,
    pub(in crate::preflight) is_message_queue: bool,
    /// Whether this is a directory whose position a restore would lose.
    pub(in crate::preflight) is_partly_read: bool,
    /// The size, if this is a regular file that has a name.
    pub(in crate::preflight) named_file_bytes: Option<u64>,
}

impl Descriptor {
    pub(in crate::preflight) fn inode(&self) -> u64 {
        let (_device, inode) = self.file;
        inode
    }
}

/// What the pre-migration (preflight) checks know about a socket.
#[derive(Debug, Clone, Copy)]
pub(in crate::preflight) struct SocketFacts {
    pub(in crate::preflight) family: i32,
    pub(in crate::preflight) kind: i32,
    pub(in crate::preflight) protocol: i32,
    /// Whether the socket has an upper layer protocol (`TCP_ULP`), such as kTLS.
    pub(in crate::preflight) has_ulp: bool,
}

/// How a scan learns about a process's sockets. Connections aren't duplicated: if the application
/// closed one meanwhile, epoll would report events for a socket that it has forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::preflight) enum SocketAccess<'a> {
    /// Reads the options of a duplicate, for these inodes and for sockets of uncommon protocols.
    Duplicate(&'a BTreeSet<u64>),
    /// Reads only the name of the protocol.
    ByName,
}

/// Inspects all open file descriptors of a process for the pre-migration (preflight) checks.
pub(super) fn descriptors(
    pid: i32,
    base: &Path,
    access: SocketAccess<'_>,
    budget: &mut MemoryBudget,
) -> io::Result<Vec<Descriptor>> {
    let owner = sockets::FdOwner::open(pid)?;
    let mut found = Vec::new();
    for entry in fs::read_dir(base.join("fd"))? {
        let entry = entry?;
        let Some(fd) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };

        // Skip descriptors that were closed since they were listed.
        let path = entry.path();
        let (Ok(link), Ok(meta)) = (fs::read_link(&path), fs::metadata(&path)) else { continue };

        let fdinfo = read_fdinfo(base, fd, &link);
        budget.spend(size_of::<Descriptor>() + link.as_os_str().len() + fdinfo.len())?;

        let open = OpenFile { fd, path, link, meta, fdinfo };
        let socket = open.inspect_socket(&owner, access)?;
        found.push(open.describe(pid, &socket));
    }

    Ok(found)
}

/// Reads a descriptor's fdinfo, or nothing if that fails. Skips an epoll instance, for which the
/// kernel would list every watched descriptor, of which there can be millions.
fn read_fdinfo(base: &Path, fd: i32, link: &Path) -> String {
    if link.as_os_str() == "anon_inode:[eventpoll]" {
        return String::new();
    }
    bounded::read_to_string(base.join(format!("fdinfo/{fd}"))).unwrap_or_default()
}

/// What `/proc` shows about an open descriptor.
struct OpenFile {
    fd: i32,
    /// `/proc/PID/fd/FD`.
    path: PathBuf,
    /// The target of that symlink.
    link: PathBuf,
    meta: fs::Metadata,
    fdinfo: String,
}

/// What is known about a descriptor as a socket. Both fields are `None` for any other file.
#[derive(Default)]
struct InspectedSocket {
    facts: Option<SocketFacts>,
    /// Set if the socket's options had to be read.
    duplicate: Option<OwnedFd>,
}

impl OpenFile {
    /// Collects the facts about this file if it is a socket. The protocol's name usually suffices.
    /// For an uncommon protocol, or an inode that `access` lists, this duplicates the descriptor
    /// and reads the socket's options. That isn't done for every socket, because duplicating a
    /// connection is unsafe (see [`SocketAccess`]).
    fn inspect_socket(
        &self,
        owner: &sockets::FdOwner,
        access: SocketAccess<'_>,
    ) -> io::Result<InspectedSocket> {
        if !self.link.as_os_str().as_encoded_bytes().starts_with(b"socket:") {
            return Ok(InspectedSocket::default());
        }

        let inode = self.meta.ino();
        let facts_by_name = named_socket_facts(&self.path);
        let needs_options = match access {
            SocketAccess::Duplicate(inodes) => facts_by_name.is_none() || inodes.contains(&inode),
            SocketAccess::ByName => false,
        };
        if !needs_options {
            return Ok(InspectedSocket { facts: facts_by_name, duplicate: None });
        }

        let duplicate = duplicate_socket(owner, self.fd, &self.path, inode)?;
        // The descriptor number may have been reused for a non-socket by now.
        let facts_by_options = duplicate.as_ref().and_then(|socket| socket_facts(socket).ok());
        Ok(InspectedSocket { facts: facts_by_options.or(facts_by_name), duplicate })
    }

    /// Derives the preflight facts about this descriptor from its metadata, its fdinfo and the
    /// result of [`Self::inspect_socket`].
    fn describe(&self, pid: i32, socket: &InspectedSocket) -> Descriptor {
        let Self { fd, path, link, meta, fdinfo } = self;
        let duplicate = socket.duplicate.as_ref();
        let is_netlink = socket.facts.is_some_and(|facts| facts.family == libc::AF_NETLINK);

        Descriptor {
            fd: *fd,
            is_partly_read: meta.is_dir() && is_listing_midway(pid, *fd, fdinfo),
            named_file_bytes: (meta.is_file() && meta.nlink() > 0).then_some(meta.len()),
            link: link.to_string_lossy().into_owned(),
            mount: fdinfo_number(fdinfo, "mnt_id").unwrap_or(0),
            file: (meta.dev(), meta.ino()),
            deleted_bytes: deleted_bytes(meta),
            storage: Storage::of(path, meta),
            // A deleted file on a read-only mount was deleted or replaced through another mount.
            // CRIU can't create the file again there.
            is_replaced: meta.nlink() == 0 && is_on_read_only_mount(path),
            device: device(meta),
            // The descriptor may have been closed meanwhile. The frozen task is checked again.
            is_semaphore: eventfd::is_semaphore(pid, *fd, fdinfo).unwrap_or(false),
            socket: socket.facts,
            flags: open_flags(fdinfo),
            terminal: fdinfo_number(fdinfo, "tty-index"),
            watched: fdinfo.lines().filter_map(parse_inotify_watch).collect(),
            defer_accept: duplicate.and_then(DeferAcceptListener::of),
            is_unread_netlink: is_netlink && duplicate.is_some_and(is_readable),
            is_message_queue: meta.is_file()
                && statfs(path).is_ok_and(|system| system.f_type == MQUEUE_MAGIC),
            locks: locks::LockEntry::parse_fdinfo(fdinfo).collect(),
        }
    }
}

fn is_listing_midway(pid: i32, directory_fd: i32, fdinfo: &str) -> bool {
    matches!(DirectoryPosition::of(pid, directory_fd, fdinfo), Ok(DirectoryPosition::Midway))
}

fn is_on_read_only_mount(path: &Path) -> bool {
    statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Duplicates a socket, unless `fd` no longer refers to `inode`. The protocol of a socket that was
/// just closed is unknown too, and its number may belong to a new connection by now.
fn duplicate_socket(
    owner: &sockets::FdOwner,
    fd: i32,
    path: &Path,
    inode: u64,
) -> io::Result<Option<OwnedFd>> {
    if fs::metadata(path).is_ok_and(|now| now.ino() == inode) {
        owner.duplicate(fd)
    } else {
        Ok(None)
    }
}

fn socket_facts(socket: &OwnedFd) -> io::Result<SocketFacts> {
    Ok(SocketFacts {
        family: i32::from(socket_domain(socket)?.as_raw()),
        kind: socket_type(socket)?.as_raw().cast_signed(),
        protocol: socket_protocol(socket)?
            .map_or(0, |protocol| protocol.as_raw().get().cast_signed()),
        has_ulp: sys::has_upper_protocol(socket.as_fd()),
    })
}

/// Recognizes the common protocols. No check needs the type of these sockets.
fn named_socket_facts(path: &Path) -> Option<SocketFacts> {
    let mut name = [0; 32];
    rustix::fs::getxattr(path, "system.sockprotoname", &mut name).ok()?;

    let (family, protocol) = match name.split(|byte| *byte == 0).next()? {
        b"UNIX" | b"UNIX-STREAM" => (libc::AF_UNIX, 0),
        b"PACKET" => (libc::AF_PACKET, 0),
        b"TCP" => (libc::AF_INET, libc::IPPROTO_TCP),
        b"TCPv6" => (libc::AF_INET6, libc::IPPROTO_TCP),
        b"UDP" => (libc::AF_INET, libc::IPPROTO_UDP),
        b"UDPv6" => (libc::AF_INET6, libc::IPPROTO_UDP),
        _ => return None,
    };
    Some(SocketFacts { family, kind: 0, protocol, has_ulp: false })
}

fn is_readable(socket: &OwnedFd) -> bool {
    let mut asked = [PollFd::new(socket, PollFlags::IN)];
    poll(&mut asked, Some(&Timespec::default())).is_ok()
        && asked[0].revents().contains(PollFlags::IN)
}

/// Parses the device and inode from an inotify line in fdinfo. The kernel stores the minor number
/// in the low 20 bits of the device.
fn parse_inotify_watch(line: &str) -> Option<(String, u64)> {
    watches::inode(line)
        .map(|(device, inode)| (format!("{}:{}", device >> 20, device & 0xf_ffff), inode))
}

/// Parses a numeric field of `/proc/PID/fdinfo/FD` (proc_pid_fdinfo(5)).
fn fdinfo_number(info: &str, name: &str) -> Option<u64> {
    Fields::of(info).get(name).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_fdinfo_fields() {
        let info = "pos:\t0\nflags:\t04002\nmnt_id:\t16\nino:\t55\n\
            eventfd-count:                5\neventfd-id: 3\neventfd-semaphore: 1\n";
        assert_eq!(
            (fdinfo_number(info, "mnt_id"), fdinfo_number(info, "eventfd-count")),
            (Some(16), Some(5))
        );
        assert_eq!(fdinfo_number("pos:\t0\n", "mnt_id"), None);
    }
}
