//! Finds what would block a container's migration, from the information collected about its
//! processes. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use dray_fixups::locks;
use dray_memory::dirty::PRECOPIED_FILE_BYTES_MIN;

use super::diag::UnixSocket;
use super::facts::{
    ContainerFacts, Descriptor, Device, Mapping, Mount, ProcessFacts, SocketFacts, Storage,
};
use super::freeze_time::ObjectCounts;
use super::report::{Blocker, ProcessCondition, UnsupportedObject};

mod conditions;
mod leases;

/// Maximum size of a deleted file that can't be pre-copied, so that CRIU must copy it during the
/// freeze. That takes about two seconds at 1 Gbit/s.
const GHOST_FILE_BYTES_MAX: u64 = 256 << 20;
/// Highest pseudoterminal index that CRIU supports.
const TERMINAL_NUMBER_MAX: u64 = 1000;
/// The pathname that `/proc` shows for all memfd_secret(2) memory.
const SECRET_MEMORY: &str = "/secretmem (deleted)";

/// Returns everything that would block a container's migration. `provided` lists the mount points
/// that a restore will provide.
pub(super) fn find_blockers(facts: &ContainerFacts, provided: &[PathBuf]) -> Vec<Blocker> {
    let mut blockers = mount_blockers(&facts.mounts, provided);
    if let Some(root) = &facts.unsupported_root {
        let condition = ProcessCondition::ChangedRoot(root.clone());
        blockers.push(Blocker::Process { process: facts.init.name.clone(), condition });
    }

    let container_pids: BTreeSet<i32> = facts.processes.iter().map(|process| process.pid).collect();
    let container_mount_ids: BTreeSet<u64> = facts.mounts.iter().map(|mount| mount.id).collect();
    for process in &facts.processes {
        blockers.extend(membership_blockers(process, &facts.init, &container_pids));
        blockers.extend(conditions::process_blockers(process, facts));
        blockers.extend(leases::write_lease_blocker(process, facts));
        for fd in &process.descriptors {
            blockers.extend(descriptor_blocker(process, fd, &container_mount_ids));
        }
        for mapping in &process.mappings {
            blockers.extend(mapping_blocker(process, mapping));
        }
    }

    let open_socket_inodes: BTreeSet<u64> =
        sockets(&facts.processes).map(|(_, fd)| fd.inode()).collect();
    for (owner, fd) in sockets(&facts.processes) {
        blockers.extend(outside_peer_blocker(owner, fd, facts, &open_socket_inodes));
    }
    for (owner, fd) in sockets(&facts.processes) {
        blockers.extend(unaccepted_connections_blocker(owner, fd, facts));
    }

    blockers.extend(outside_lock_blockers(facts, &container_pids));
    blockers.extend(facts.lock_file_blockers.iter().cloned());
    blockers.extend(facts.memory_limit_blocker.clone());
    blockers.extend(facts.cgroup_setting.clone().map(|file| Blocker::Cgroup { file }));

    blockers
}

/// Drops the blockers that end with an `exec` command, except for the command itself. A migration
/// ends the command, and then inspects the container again.
pub(super) fn without_blockers_of_execs(
    mut blockers: Vec<Blocker>,
    facts: &ContainerFacts,
) -> Vec<Blocker> {
    let exec_pids: BTreeSet<i32> = exec_processes(facts).map(|process| process.name.pid).collect();
    blockers.retain(|blocker| blocker.culprit().is_none_or(|name| !exec_pids.contains(&name.pid)));
    blockers
}

/// Returns the host PIDs of the processes that belong to no `exec` command.
pub(super) fn lasting_pids(facts: &ContainerFacts) -> Vec<i32> {
    let exec_pids: BTreeSet<i32> = exec_processes(facts).map(|process| process.pid).collect();
    let all = facts.processes.iter().map(|process| process.pid);
    all.filter(|pid| !exec_pids.contains(pid)).collect()
}

/// Returns the processes in the sessions of `exec` commands.
fn exec_processes(facts: &ContainerFacts) -> impl Iterator<Item = &ProcessFacts> {
    // A command leads a session, and its parent is outside the container.
    let host_pids: BTreeSet<i32> = facts.processes.iter().map(|process| process.pid).collect();
    let exec_sessions: BTreeSet<i32> = facts
        .processes
        .iter()
        .filter(|process| process.pid != facts.init.pid && !host_pids.contains(&process.parent))
        .map(|process| process.name.pid)
        .collect();

    // A command that is still entering the container has no session of its own yet, and only some
    // of the container's namespaces.
    facts.processes.iter().filter(move |process| {
        exec_sessions.contains(&process.session) || exec_sessions.contains(&process.name.pid)
    })
}

/// Counts the objects of the live processes.
pub(super) fn count_objects(facts: &ContainerFacts) -> ObjectCounts {
    let all = || facts.processes.iter();
    let descriptors = || all().flat_map(|process| &process.descriptors);
    let sockets: BTreeSet<_> =
        descriptors().filter(|fd| fd.link.starts_with("socket:")).map(|fd| fd.file).collect();
    let (sessions, pids): (BTreeSet<_>, BTreeSet<_>) =
        all().map(|one| (one.session, one.name.pid)).unzip();

    ObjectCounts {
        processes: facts.processes.len() as u64,
        threads: all().map(|process| process.threads).sum(),
        mappings: all().map(|process| process.mapping_count).sum(),
        descriptors: descriptors().count() as u64,
        sockets: sockets.len() as u64,
        zombies: 0,
        orphaned_sessions: sessions.difference(&pids).count() as u64,
        multicast_groups: facts.multicast_groups,
    }
}

/// File system types that CRIU remounts by itself.
const CRIU_FILESYSTEMS: [&str; 7] =
    ["proc", "sysfs", "devpts", "mqueue", "tmpfs", "cgroup", "cgroup2"];

fn mount_blockers(mounted: &[Mount], provided: &[PathBuf]) -> Vec<Blocker> {
    let is_provided =
        |mount: &&Mount| mount.point == Path::new("/") || provided.contains(&mount.point);
    // CRIU can recreate all other mounts of a file system from the one that is provided.
    let devices: BTreeSet<&str> =
        mounted.iter().filter(is_provided).map(|mount| mount.device.as_str()).collect();
    let foreign = |mount: &&Mount| {
        !devices.contains(mount.device.as_str()) && !CRIU_FILESYSTEMS.contains(&mount.kind.as_str())
    };
    let blocker =
        |mount: &Mount| Blocker::Mount { path: mount.point.clone(), kind: mount.kind.clone() };
    mounted.iter().filter(foreign).map(blocker).collect()
}

/// Returns a process's blockers that concern its relation to the container: a tracer outside it,
/// having been started by `exec`, and namespaces other than init's. Takes host PIDs.
fn membership_blockers(
    process: &ProcessFacts,
    init: &ProcessFacts,
    container_pids: &BTreeSet<i32>,
) -> Vec<Blocker> {
    let name = || process.name.clone();
    let mut blockers = Vec::new();
    // A tracer of 0 means that the process isn't traced.
    if process.tracer != 0 && !container_pids.contains(&process.tracer) {
        blockers.push(Blocker::Traced { process: name(), by: process.tracer });
    }

    // The init process's parent is always outside the container.
    let born_inside = process.pid == init.pid || container_pids.contains(&process.parent);
    // Session 0 means that the session was created outside the container.
    if !born_inside || process.session == 0 {
        blockers.push(Blocker::Entered { process: name() });
    }

    // An exiting process has already lost its namespaces and doesn't block a migration.
    if !process.namespaces.contains_key("net") {
        return blockers;
    }

    let differs_from_init =
        |kind: &&String| process.namespaces.get(*kind) != init.namespaces.get(*kind);
    let separate_namespaces = init.namespaces.keys().filter(differs_from_init);
    blockers.extend(
        separate_namespaces.map(|kind| Blocker::Namespace { process: name(), kind: kind.clone() }),
    );

    blockers
}

/// Returns why an open descriptor blocks a migration, if it does.
fn descriptor_blocker(
    process: &ProcessFacts,
    fd: &Descriptor,
    container_mount_ids: &BTreeSet<u64>,
) -> Option<Blocker> {
    let name = || process.name.clone();
    if let Some(object) = unsupported_object(fd) {
        return Some(Blocker::Descriptor { process: name(), fd: fd.fd, object });
    }

    // The remaining checks are for files in the container's mounts. Pipes and sockets have no path,
    // and a memfd is on a kernel-internal mount.
    if !fd.link.starts_with('/') || fd.link.starts_with("/memfd:") {
        return None;
    }

    if !container_mount_ids.contains(&fd.mount) {
        return Some(Blocker::OutsideFile {
            process: name(),
            fd: fd.fd,
            path: PathBuf::from(&fd.link),
        });
    }

    if fd.is_replaced {
        return Some(Blocker::Replaced {
            process: name(),
            path: fd.link.trim_end_matches(" (deleted)").into(),
        });
    }

    oversized_deleted_file(process, &fd.link, fd.storage, fd.deleted_bytes?)
}

/// Types of anonymous inodes that CRIU can restore.
const SUPPORTED_ANON_INODES: [&str; 7] =
    ["eventfd", "eventpoll", "inotify", "signalfd", "timerfd", "fanotify", "pidfd"];

/// Returns the kernel object behind a file descriptor if CRIU can't checkpoint it.
fn unsupported_object(fd: &Descriptor) -> Option<UnsupportedObject> {
    if fd.is_semaphore {
        return Some(UnsupportedObject::Semaphore);
    }
    if fd.link.starts_with("pipe:") && fd.flags & libc::O_DIRECT != 0 {
        return Some(UnsupportedObject::PacketPipe);
    }
    if fd.link.starts_with("/proc/pressure/") && fd.flags & libc::O_ACCMODE != libc::O_RDONLY {
        return Some(UnsupportedObject::Kernel { kind: "pressure trigger".to_owned() });
    }
    if fd.is_unread_netlink {
        return Some(UnsupportedObject::UnreadNetlink);
    }
    if fd.is_message_queue {
        return Some(UnsupportedObject::MessageQueue { name: fd.link.clone() });
    }
    if fd.link == SECRET_MEMORY {
        return Some(UnsupportedObject::SecretMemory);
    }
    if let Some(number) = fd.terminal.filter(|number| *number > TERMINAL_NUMBER_MAX) {
        return Some(UnsupportedObject::Terminal { number });
    }

    if let Some(kind) = kernel_object(&fd.link) {
        if SUPPORTED_ANON_INODES.contains(&kind) {
            return None;
        }
        return Some(UnsupportedObject::Kernel { kind: kind.to_owned() });
    }

    if let Some(SocketFacts { family, kind, protocol, has_ulp }) = fd.socket {
        // An MPTCP socket also uses an upper layer protocol, but the MPTCP message is more helpful.
        if !is_supported_socket(family, kind, protocol) {
            return Some(UnsupportedObject::Socket { family, kind, protocol });
        }
        return has_ulp.then_some(UnsupportedObject::TcpUlp);
    }

    if fd.device.is_some_and(|device| !is_supported_device(device)) {
        return Some(UnsupportedObject::Device { path: fd.link.clone() });
    }
    None
}

/// Returns the type of an anonymous inode, such as `io_uring` for `anon_inode:[io_uring]`.
fn kernel_object(link: &str) -> Option<&str> {
    Some(link.strip_prefix("anon_inode:")?.trim_matches(['[', ']']))
}

/// Returns whether CRIU can checkpoint a socket of this family, type and protocol.
fn is_supported_socket(family: i32, kind: i32, protocol: i32) -> bool {
    match family {
        libc::AF_UNIX | libc::AF_NETLINK | libc::AF_PACKET => true,
        libc::AF_INET | libc::AF_INET6 => {
            kind == libc::SOCK_RAW
                || [libc::IPPROTO_TCP, libc::IPPROTO_UDP, libc::IPPROTO_UDPLITE].contains(&protocol)
        }
        _ => false,
    }
}

/// Returns whether CRIU can reopen a device: true for memory devices, terminals and TUN/TAP (see
/// the kernel's devices.txt).
fn is_supported_device(device: Device) -> bool {
    let Device { block, major, minor } = device;
    let terminal = match major {
        // Minor numbers below 64 are virtual consoles; the rest are serial ports.
        4 => minor < 64,
        5 | 136..=143 => true,
        _ => false,
    };
    !block && (major == 1 || terminal || (major, minor) == (10, 200))
}

/// Returns a blocker if a deleted file of `bytes` is too large. Only one in a volume or a host path
/// has a size limit, because it can't be pre-copied.
fn oversized_deleted_file(
    process: &ProcessFacts,
    link: &str,
    storage: Storage,
    bytes: u64,
) -> Option<Blocker> {
    let limit_bytes = GHOST_FILE_BYTES_MAX;
    if storage != Storage::Other || bytes <= limit_bytes {
        return None;
    }

    let path = PathBuf::from(link.strip_suffix(" (deleted)").unwrap_or(link));
    Some(Blocker::Deleted { process: process.name.clone(), path, bytes, limit_bytes })
}

/// Pathname prefixes of shared memory, which the kernel shows as deleted files.
const SHARED_MEMORY: [&str; 4] = ["/memfd:", "/SYSV", "/dev/zero", "/[aio]"];

fn is_shared_memory(link: &str) -> bool {
    SHARED_MEMORY.iter().any(|name| link.starts_with(name))
}

/// The total sizes of the files without a name that are open or mapped.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UnlinkedBytes {
    /// Memfds, other shared memory, and large deleted files on a tmpfs.
    pub(super) memory: u64,
    pub(super) huge_pages: u64,
    /// Large deleted files in the writable layer.
    pub(super) writable_layer: u64,
    /// The deleted files that CRIU copies.
    pub(super) ghosts: u64,
}

/// Adds up the files without a name, counting each once.
pub(super) fn unlinked_bytes(processes: &[ProcessFacts]) -> UnlinkedBytes {
    // Key each file by its name, inode and storage, so that one that is open or mapped several
    // times counts once.
    let mut sizes = BTreeMap::new();
    for fd in processes.iter().flat_map(|process| &process.descriptors) {
        if let Some(bytes) = fd.deleted_bytes {
            sizes.insert((&fd.link, fd.inode(), fd.storage), bytes);
        }
    }
    for mapping in processes.iter().flat_map(|process| &process.mappings) {
        if let Some(bytes) = mapping.deleted_bytes {
            sizes.insert((&mapping.link, mapping.inode, mapping.storage), bytes);
        }
    }

    let mut sum = UnlinkedBytes::default();
    for ((link, _inode, storage), bytes) in sizes {
        // Large files are pre-copied. Small ones go into CRIU's images as ghost files.
        let is_large = bytes >= PRECOPIED_FILE_BYTES_MIN;
        match storage {
            Storage::HugePages => sum.huge_pages += bytes,
            _ if is_shared_memory(link) => sum.memory += bytes,
            Storage::Tmpfs if is_large => sum.memory += bytes,
            Storage::WritableLayer if is_large => sum.writable_layer += bytes,
            Storage::Tmpfs | Storage::WritableLayer | Storage::Other => sum.ghosts += bytes,
        }
    }

    sum
}

/// Returns the huge pages that only one process has, in bytes.
pub(super) fn private_huge_bytes(process: &ProcessFacts) -> u64 {
    let shared = process.mappings.iter().filter(|mapping| mapping.storage == Storage::HugePages);
    process.huge_bytes.saturating_sub(shared.filter_map(|mapping| mapping.deleted_bytes).sum())
}

/// Returns why a mapping of a deleted file, kernel object or device blocks a migration, if it does.
fn mapping_blocker(process: &ProcessFacts, mapping: &Mapping) -> Option<Blocker> {
    let refused = |object| Some(Blocker::Mapped { process: process.name.clone(), object });
    // Shared memory only looks like a deleted file.
    if is_shared_memory(&mapping.link) {
        return None;
    }
    if let Some(kind) = kernel_object(&mapping.link) {
        return refused(UnsupportedObject::Kernel { kind: kind.to_owned() });
    }
    if mapping.link == SECRET_MEMORY {
        return refused(UnsupportedObject::SecretMemory);
    }

    // CRIU supports the mapped ring buffer of a packet socket. Any other mapped socket is taken for
    // a TCP socket, which applications map for zero-copy receive.
    let is_ring = |fd: &Descriptor| {
        fd.link == mapping.link && fd.socket.is_some_and(|socket| socket.family == libc::AF_PACKET)
    };
    if mapping.link.starts_with("socket:") && !process.descriptors.iter().any(is_ring) {
        return refused(UnsupportedObject::TcpSocket);
    }

    match mapping.device {
        // Major number 1 is that of the memory devices, such as `/dev/zero`.
        Some(device) if device.major != 1 => {
            refused(UnsupportedObject::Device { path: mapping.link.clone() })
        }
        Some(_) => None,
        // The file is already reported through its descriptor.
        None if process.descriptors.iter().any(|fd| fd.link == mapping.link) => None,
        None => {
            oversized_deleted_file(process, &mapping.link, mapping.storage, mapping.deleted_bytes?)
        }
    }
}

/// Returns all socket descriptors, each with its process.
fn sockets(processes: &[ProcessFacts]) -> impl Iterator<Item = (&ProcessFacts, &Descriptor)> {
    let all = processes
        .iter()
        .flat_map(|process| process.descriptors.iter().map(move |fd| (process, fd)));
    all.filter(|(_, fd)| fd.socket.is_some())
}

/// Returns a migration blocker if the peer of a Unix socket is outside the container. `open` holds
/// the inodes of all sockets that the container's processes have open.
fn outside_peer_blocker(
    process: &ProcessFacts,
    fd: &Descriptor,
    facts: &ContainerFacts,
    open: &BTreeSet<u64>,
) -> Option<Blocker> {
    let socket = facts.unix_sockets.get(&fd.inode())?;
    let peer = socket.peer.filter(|peer| !open.contains(peer))?;

    // Peer 0 means not accepted yet. If the listener is in the container, both ends are inside.
    let is_listener = |(inode, other): (&u64, &UnixSocket)| {
        open.contains(inode) && other.waiting.contains(&fd.inode())
    };
    if peer == 0 && facts.unix_sockets.iter().any(is_listener) {
        return None;
    }

    let address = socket.name.clone().or_else(|| facts.unix_sockets.get(&peer)?.name.clone());
    Some(Blocker::OutsidePeer { process: process.name.clone(), fd: fd.fd, address })
}

fn unaccepted_connections_blocker(
    process: &ProcessFacts,
    fd: &Descriptor,
    facts: &ContainerFacts,
) -> Option<Blocker> {
    let waiting = facts.stalled_listeners.iter().find(|waiting| waiting.inode == fd.inode())?;
    let address = waiting.address;
    let connections = waiting.connections;
    Some(Blocker::NotAccepted { process: process.name.clone(), address, connections })
}

/// Returns a migration blocker for each file that is open in the container and locked by a process
/// outside it.
///
/// A lock can belong to the container even if the kernel reports another PID as its holder: a
/// flock(2) lock belongs to the open file description, which children keep after the locking
/// process exits.
fn outside_lock_blockers(facts: &ContainerFacts, members: &BTreeSet<i32>) -> Vec<Blocker> {
    let fds = facts.processes.iter().flat_map(|process| &process.descriptors);
    let own: BTreeSet<&locks::LockEntry> = fds.flat_map(|fd| &fd.locks).collect();

    let mut blockers = Vec::new();
    for lock in &facts.locks {
        let is_foreign = lock.holder > 0 && !members.contains(&lock.holder) && !own.contains(lock);
        if is_foreign && let Some((process, fd)) = first_opener(facts, lock.file) {
            blockers.push(Blocker::Locked {
                process: process.name.clone(),
                path: PathBuf::from(&fd.link),
                by: lock.holder,
            });
        }
    }
    blockers
}

fn first_opener(facts: &ContainerFacts, file: (u64, u64)) -> Option<(&ProcessFacts, &Descriptor)> {
    facts.processes.iter().find_map(|process| {
        let fd = process.descriptors.iter().find(|fd| fd.file == file)?;
        Some((process, fd))
    })
}

#[cfg(test)]
pub(super) mod tests;
