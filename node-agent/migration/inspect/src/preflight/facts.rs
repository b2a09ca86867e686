//! Collects from `/proc` what the migration preflight checks need to know about a container's
//! processes. A separate module evaluates it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

pub(super) use budget::MemoryBudget;
use descriptor::descriptors;
pub(super) use descriptor::{Descriptor, SocketAccess, SocketFacts};
use dray_fixups::locks;
use dray_linux::mountinfo::{self, MountEntry};
pub(super) use memory::{ChargedMemory, MemoryCgroup, MemoryUsage};
use rustix::fs::{major, minor, statfs};

use super::diag::{AcceptQueue, UnixSocket};
use super::report::{Blocker, Name};
use super::target::kibibytes;
use crate::proc::{Fields, ProcDir};

mod budget;
mod descriptor;
mod memory;

/// Maximum number of queued signals per user that still allows a migration. CRIU reads and queues
/// them during the freeze. A working application has far fewer.
pub(super) const QUEUED_SIGNALS_MAX: u64 = 10_000;
/// Namespace types that all processes of a container must share.
const SHARED_NAMESPACES: [&str; 7] = ["user", "net", "pid", "ipc", "uts", "cgroup", "time"];
/// Namespace types for which a process can have a separate namespace for its children
/// (`*_for_children`).
const CHILD_NAMESPACES: [&str; 2] = ["pid", "time"];
/// Offset of `EI_CLASS` in an ELF header, and its value for 32-bit binaries (elf(5)).
const ELF_CLASS: (usize, u8) = (4, 1);
/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;

/// Information collected about a container for the migration preflight checks.
#[derive(Debug, Clone)]
pub(super) struct ContainerFacts {
    pub(super) init: ProcessFacts,
    /// The root directory of a chrooted init process, if it prevents a dump.
    pub(super) unsupported_root: Option<PathBuf>,
    /// Host PIDs of the processes that share their address space with another process.
    pub(super) address_space_sharers: BTreeSet<i32>,
    /// Local ports that have a half-open TCP connection.
    pub(super) half_open: BTreeSet<u16>,
    /// Inodes of TCP sockets whose local peer was closed with data still to deliver.
    pub(super) closed_peer_inodes: BTreeSet<u64>,
    pub(super) processes: Vec<ProcessFacts>,
    pub(super) multicast_groups: u64,
    /// A control file in the container's own cgroups whose value can't be restored.
    pub(super) cgroup_setting: Option<PathBuf>,
    pub(super) mounts: Vec<Mount>,
    /// The Unix sockets in the container's network namespace, keyed by inode.
    pub(super) unix_sockets: BTreeMap<u64, UnixSocket>,
    /// TCP listeners with connections that stayed unaccepted across several scans of the container.
    pub(super) stalled_listeners: Vec<AcceptQueue>,
    /// The file locks of all processes on the node.
    pub(super) locks: Vec<locks::LockEntry>,
    /// The lock files that would look stale after a migration. Empty in a passive inspection.
    pub(super) lock_file_blockers: Vec<Blocker>,
    /// Set if the container's copy wouldn't fit its memory limit.
    pub(super) memory_limit_blocker: Option<Blocker>,
}

/// Information collected about one process for the migration preflight checks.
#[derive(Debug, Clone)]
pub(super) struct ProcessFacts {
    /// Host PID.
    pub(super) pid: i32,
    pub(super) name: Name,
    pub(super) parent: i32,
    /// Session ID in the container's PID namespace, or 0 if the session was created outside the
    /// container.
    pub(super) session: i32,
    /// Host PID of the process that traces this one, or 0 if there is none.
    pub(super) tracer: i32,
    /// Whether the process has pending real-time signals while its user has too many signals queued
    /// to migrate. The kernel counts queued signals only per user, not per process.
    pub(super) has_too_many_queued_signals: bool,
    /// The soft `RLIMIT_NOFILE`.
    pub(super) open_files_max: Option<u64>,
    pub(super) bits32: bool,
    pub(super) threads: u64,
    /// Number of all memory mappings, including those that `possibly_blocking_mappings` omits.
    pub(super) mapping_count: u64,
    pub(super) memory: MemoryUsage,
    pub(super) huge_bytes: u64,
    /// Inodes of the process's namespaces, keyed by namespace type.
    pub(super) namespaces: BTreeMap<String, u64>,
    pub(super) descriptors: Vec<Descriptor>,
    pub(super) mappings: Vec<Mapping>,
}

/// A memory mapping of a deleted file, kernel object or device. Each file is listed once.
#[derive(Debug, Clone)]
pub(super) struct Mapping {
    /// The pathname shown in `/proc/PID/maps`.
    pub(super) link: String,
    pub(super) inode: u64,
    /// Disk usage of the mapped file, if the file was deleted.
    pub(super) deleted_bytes: Option<u64>,
    pub(super) storage: Storage,
    pub(super) device: Option<Device>,
}

/// Where a deleted file's data is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Storage {
    Tmpfs,
    HugePages,
    WritableLayer,
    /// A volume or a host path, or the file isn't deleted.
    #[default]
    Other,
}

impl Storage {
    fn of(path: &Path, meta: &Metadata) -> Self {
        match deleted_bytes(meta).and_then(|_| statfs(path).ok()).map(|system| system.f_type) {
            Some(libc::TMPFS_MAGIC) => Self::Tmpfs,
            Some(libc::HUGETLBFS_MAGIC) => Self::HugePages,
            Some(libc::OVERLAYFS_SUPER_MAGIC) => Self::WritableLayer,
            Some(_) | None => Self::Other,
        }
    }
}

/// The type and device numbers of a device file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Device {
    pub(super) block: bool,
    pub(super) major: u32,
    pub(super) minor: u32,
}

/// An entry in the container's mount table.
#[derive(Debug, Clone)]
pub(super) struct Mount {
    pub(super) id: u64,
    pub(super) point: PathBuf,
    /// File system type.
    pub(super) kind: String,
    /// The device of the file system, as `major:minor`.
    pub(super) device: String,
}

/// Collects what the migration preflight checks need to know about one process, except for its
/// memory usage, which is slow to read (see [`memory()`]).
pub(super) fn process(
    pid: i32,
    sockets: SocketAccess<'_>,
    budget: &mut MemoryBudget,
) -> io::Result<ProcessFacts> {
    let proc_path = PathBuf::from(format!("/proc/{pid}"));
    let dir = ProcDir::of(pid)?;
    let status = dir.read("status")?;
    let fields = Fields::of(&status);
    let maps = dir.read("maps")?;
    let number = |name| fields.innermost(name).cast_signed();

    Ok(ProcessFacts {
        pid,
        name: name_in(&fields, pid),
        parent: number("PPid"),
        session: number("NSsid"),
        // `TracerPid` names a thread, or is 0 without a tracer.
        tracer: match number("TracerPid") {
            0 => 0,
            thread => process_of(thread),
        },
        has_too_many_queued_signals: has_too_many_queued_signals(pid, &fields),
        open_files_max: open_files_max(&dir),
        bits32: is_32_bit(&proc_path),
        threads: fields.innermost("Threads").into(),
        mapping_count: maps.lines().count() as u64,
        memory: MemoryUsage::default(),
        huge_bytes: kibibytes(&status, "HugetlbPages:"),
        namespaces: namespaces(&proc_path)?,
        descriptors: descriptors(pid, &proc_path, sockets, budget)?,
        mappings: possibly_blocking_mappings(&maps, &proc_path, budget)?,
    })
}

/// Reads the memory usage of a process.
pub(super) fn memory(pid: i32) -> MemoryUsage {
    MemoryUsage::of(Path::new(&format!("/proc/{pid}")), &status(pid).unwrap_or_default())
}

/// Reads the command name of a process and its PID inside the container.
pub fn name(pid: i32) -> Name {
    name_in(&Fields::of(&status(pid).unwrap_or_default()), pid)
}

fn name_in(status: &Fields<'_>, pid: i32) -> Name {
    let inner_pid = Some(status.innermost("NSpid").cast_signed()).filter(|pid| *pid != 0);
    Name { pid: inner_pid.unwrap_or(pid), command: status.get("Name").to_owned() }
}

fn status(pid: i32) -> io::Result<String> {
    ProcDir::of(pid)?.read("status")
}

fn process_of(thread: i32) -> i32 {
    status(thread).map_or(thread, |status| Fields::of(&status).innermost("Tgid").cast_signed())
}

fn has_too_many_queued_signals(pid: i32, status: &Fields<'_>) -> bool {
    let queued = status.get("SigQ").split('/').next().and_then(|count| count.parse::<u64>().ok());
    let threads = || {
        procfs::process::Process::new(pid).and_then(|process| process.tasks()).into_iter().flatten()
    };

    // Only real-time signals (32 and up) can be queued more than once.
    queued.is_some_and(|queued| queued > QUEUED_SIGNALS_MAX)
        && threads()
            .filter_map(|thread| thread.ok()?.status().ok())
            .any(|of| (of.sigpnd | of.shdpnd) >> 31 != 0)
}

fn open_files_max(dir: &ProcDir) -> Option<u64> {
    let limits = dir.read("limits").ok()?;
    let columns = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    columns.split_whitespace().next()?.parse().ok()
}

fn is_32_bit(base: &Path) -> bool {
    let mut head = [0; 5];
    let (at, class) = ELF_CLASS;
    let read = File::open(base.join("exe")).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head[at] == class
}

fn namespaces(base: &Path) -> io::Result<BTreeMap<String, u64>> {
    let mut found = BTreeMap::new();
    let of_children = CHILD_NAMESPACES.map(|kind| format!("{kind}_for_children"));
    for kind in SHARED_NAMESPACES.into_iter().chain(of_children.iter().map(String::as_str)) {
        match fs::metadata(base.join("ns").join(kind)) {
            Ok(meta) => found.insert(kind.to_owned(), meta.ino()),
            // The kernel lacks this namespace type, or the init of the children's namespace has
            // exited.
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
            Err(cause) => return Err(cause),
        };
    }

    Ok(found)
}

/// Returns a process's mappings of deleted files, kernel objects and devices (proc_pid_maps(5)).
fn possibly_blocking_mappings(
    maps: &str,
    proc_path: &Path,
    budget: &mut MemoryBudget,
) -> io::Result<Vec<Mapping>> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for line in maps.lines() {
        let Some((range, link)) = parse_if_may_block(line) else { continue };

        // Different memfds or deleted files may have the same pathname. The device and the inode
        // follow the range, the permissions and the offset.
        let mut columns = line.split(' ').skip(3);
        let device_and_inode = (columns.next(), columns.next());
        if !seen.insert((link, device_and_inode)) {
            continue;
        }

        let path = proc_path.join("map_files").join(range);
        let meta = fs::metadata(&path).ok();
        budget.spend(size_of::<Mapping>() + link.len())?;
        found.push(Mapping {
            link: link.to_owned(),
            inode: meta.as_ref().map_or(0, Metadata::ino),
            deleted_bytes: meta.as_ref().and_then(deleted_bytes),
            storage: meta.as_ref().map_or(Storage::Other, |meta| Storage::of(&path, meta)),
            device: meta.as_ref().and_then(device),
        });
    }

    Ok(found)
}

/// Returns the address range and pathname from a `maps` line, if the mapping could block a
/// migration.
fn parse_if_may_block(line: &str) -> Option<(&str, &str)> {
    let range = line.split(' ').next()?;
    let link = line.splitn(6, ' ').nth(5)?.trim_start();
    let may_block = link.ends_with(" (deleted)")
        || ["anon_inode:", "socket:", "/dev/"].iter().any(|start| link.starts_with(start));
    may_block.then_some((range, link))
}

/// Returns the disk usage of a regular file if it was deleted.
fn deleted_bytes(meta: &Metadata) -> Option<u64> {
    (meta.is_file() && meta.nlink() == 0).then(|| meta.blocks() * BLOCK_BYTES)
}

fn device(meta: &Metadata) -> Option<Device> {
    let block = meta.file_type().is_block_device();
    (block || meta.file_type().is_char_device()).then(|| Device {
        block,
        major: major(meta.rdev()),
        minor: minor(meta.rdev()),
    })
}

/// Returns the mounts in a process's namespace (proc_pid_mountinfo(5)).
pub(super) fn mounts(pid: i32) -> io::Result<Vec<Mount>> {
    let table = crate::proc::mountinfo(pid)?;
    let mount = |MountEntry { id, point, fs_type, device, .. }| Mount {
        id,
        point,
        kind: fs_type.into(),
        device: device.into(),
    };
    Ok(mountinfo::mounts(&table).map(mount).collect())
}

/// Counts the multicast groups in a process's network namespace: about one line each
/// (proc_pid_net(5)).
pub(super) fn multicast_groups(pid: i32) -> u64 {
    let lines = |table| {
        dray_process::bounded::read_to_string(format!("/proc/{pid}/net/{table}"))
            .map_or(0, |text| text.lines().count())
    };
    (lines("igmp") + lines("igmp6")) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_maps_lines() {
        let ring = "7f00-7f01 rw-s 00000000 00:10 2057                       anon_inode:[io_uring]";
        assert_eq!(parse_if_may_block(ring), Some(("7f00-7f01", "anon_inode:[io_uring]")));
        assert_eq!(
            parse_if_may_block("7f00-7f01 r--p 00000000 fe:00 39      /usr/lib/libc.so.6"),
            None
        );
        assert_eq!(parse_if_may_block("7f00-7f01 rw-p 00000000 00:00 0 "), None);
        let gone = "7f00-7f01 r--p 00000000 fe:00 39      /tmp/a b (deleted)";
        assert_eq!(parse_if_may_block(gone), Some(("7f00-7f01", "/tmp/a b (deleted)")));
    }

    #[test]
    fn lists_each_mapped_file_once_even_if_names_are_equal() {
        let maps = "7f00-7f01 rw-s 00000000 00:01 7      /memfd:pool (deleted)\n\
                    7f01-7f02 r--s 00001000 00:01 7      /memfd:pool (deleted)\n\
                    7f02-7f03 rw-s 00000000 00:01 8      /memfd:pool (deleted)\n";
        let found =
            possibly_blocking_mappings(maps, Path::new("/proc/self"), &mut MemoryBudget::default())
                .unwrap();
        assert_eq!(found.len(), 2);
    }

    #[test]
    fn reads_own_process() {
        let _socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let found = process(
            std::process::id().cast_signed(),
            SocketAccess::ByName,
            &mut MemoryBudget::default(),
        )
        .unwrap();

        assert!(
            memory(found.pid).own_bytes > 0
                && memory(found.pid).file_bytes > 0
                && found.namespaces.len() == SHARED_NAMESPACES.len() + CHILD_NAMESPACES.len()
        );

        assert!(!found.bits32 && found.huge_bytes == 0);
        assert!(found.descriptors.iter().any(|fd| {
            fd.socket.is_some_and(|socket| {
                (socket.family, socket.protocol) == (libc::AF_INET, libc::IPPROTO_UDP)
            })
        }));
    }

    #[test]
    fn reads_a_process_whose_name_is_not_utf8() {
        fs::write("/proc/thread-self/comm", b"a\xff").unwrap();
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        assert_eq!(name(thread).command, "a\u{fffd}");
    }
}
