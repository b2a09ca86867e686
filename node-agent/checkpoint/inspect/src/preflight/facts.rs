//! Reads from `/proc` what preflight needs to know of a container's processes. Another module judges it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use super::diag::{UnixSocket, Waiting};
use super::judge::QUEUED_SIGNALS_MAX;
use super::report::Name;
use super::target::kibibytes;
pub(super) use budget::Budget;
use checkpoint_fixups::locks;
use checkpoint_process::bounded;
use descriptor::descriptors;
pub(super) use descriptor::{Descriptor, SocketFacts};
pub(super) use memory::{Memory, limit};

mod budget;
mod descriptor;
mod memory;

/// The kinds of namespaces that all processes of a container must share.
const SHARED: [&str; 7] = ["user", "net", "pid", "ipc", "uts", "cgroup", "time"];
/// Those kinds for which a process's children may get another namespace than the process has.
const CHILDREN: [&str; 2] = ["pid", "time"];
/// The offset of the class in an ELF file, and the class of 32-bit programs (elf(5)).
const ELF_CLASS: (usize, u8) = (4, 1);
/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;

/// Everything that was found out about a container.
#[derive(Debug, Clone)]
pub(super) struct Facts {
    pub(super) init: Process,
    /// The root directory of the init, as a path in the container.
    pub(super) root: PathBuf,
    /// The processes that share their address space with another process.
    pub(super) sharing: BTreeSet<i32>,
    /// The ports at which a handshake is open.
    pub(super) half_open: BTreeSet<u16>,
    /// See [`super::diag::Handshakes::cut_short`].
    pub(super) cut_short: BTreeSet<u64>,
    pub(super) processes: Vec<Process>,
    pub(super) mounts: Vec<Mount>,
    /// The Unix sockets of its network namespace, by their inodes.
    pub(super) unix: BTreeMap<u64, UnixSocket>,
    /// The listening sockets whose connections nobody has accepted for a while.
    pub(super) waiting: Vec<Waiting>,
    /// The file locks of all processes on this machine.
    pub(super) locks: Vec<locks::Entry>,
    /// The container's limit of memory.
    pub(super) limit_bytes: Option<u64>,
}

/// What was found out about one process.
#[derive(Debug, Clone)]
pub(super) struct Process {
    /// The process id on this machine.
    pub(super) pid: i32,
    pub(super) name: Name,
    pub(super) parent: i32,
    /// The session, as the container numbers it. It is 0 if the session was begun outside of the container.
    pub(super) session: i32,
    /// The id of the process that traces this one, or 0.
    pub(super) tracer: i32,
    /// Whether signals wait for the process, while too many are queued for its user. The kernel counts them only by user.
    pub(super) has_many_signals: bool,
    /// The soft limit of open files.
    pub(super) open_files_max: Option<u64>,
    pub(super) bits32: bool,
    pub(super) memory: Memory,
    pub(super) huge_bytes: u64,
    /// The inodes of its namespaces, by their kinds.
    pub(super) namespaces: BTreeMap<String, u64>,
    pub(super) descriptors: Vec<Descriptor>,
    pub(super) mappings: Vec<Mapping>,
}

/// A mapping of something that isn't the process's own memory. Each file is listed once.
#[derive(Debug, Clone)]
pub(super) struct Mapping {
    /// The mapping's name in `/proc`.
    pub(super) link: String,
    /// The size on disk, if the mapping is of a file that was deleted.
    pub(super) deleted_bytes: Option<u64>,
    pub(super) device: Option<Device>,
}

/// A device file's kind and numbers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Device {
    pub(super) block: bool,
    pub(super) major: u32,
    pub(super) minor: u32,
}

/// One mount of the container.
#[derive(Debug, Clone)]
pub(super) struct Mount {
    pub(super) id: u64,
    pub(super) point: PathBuf,
    /// The type of the file system.
    pub(super) kind: String,
    /// The device of the file system, as `major:minor`.
    pub(super) device: String,
}

/// Reads everything about one process, except how much memory it has: that takes long, see [`memory()`].
pub(super) fn process(pid: i32, budget: &mut Budget) -> io::Result<Process> {
    let base = PathBuf::from(format!("/proc/{pid}"));
    let status = status(pid)?;
    let number = |name: &str| last_number(&status, name);
    Ok(Process {
        pid,
        name: name_in(&status, pid),
        parent: number("PPid").unwrap_or(0),
        session: number("NSsid").unwrap_or(0),
        tracer: number("TracerPid").filter(|thread| *thread != 0).map_or(0, process_of),
        has_many_signals: has_many_signals(pid, &status),
        open_files_max: open_files_max(&base),
        bits32: is_32_bit(&base),
        memory: Memory::default(),
        huge_bytes: kibibytes(&status, "HugetlbPages:"),
        namespaces: namespaces(&base)?,
        descriptors: descriptors(pid, &base, budget)?,
        mappings: mappings(&base, budget)?,
    })
}

/// Reads how much memory a process has.
pub(super) fn memory(pid: i32) -> Memory {
    Memory::of(Path::new(&format!("/proc/{pid}")), &status(pid).unwrap_or_default())
}

/// Reads what a process is called in its container.
pub fn name(pid: i32) -> Name {
    name_in(&status(pid).unwrap_or_default(), pid)
}

fn name_in(status: &str, pid: i32) -> Name {
    let command = field(status, "Name").unwrap_or_default().to_owned();
    Name { pid: last_number(status, "NSpid").unwrap_or(pid), command }
}

fn status(pid: i32) -> io::Result<String> {
    fs::read_to_string(format!("/proc/{pid}/status"))
}

/// The value in a line `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

fn last_number(status: &str, name: &str) -> Option<i32> {
    field(status, name)?.split_whitespace().last()?.parse().ok()
}

fn process_of(thread: i32) -> i32 {
    status(thread).ok().and_then(|status| last_number(&status, "Tgid")).unwrap_or(thread)
}

fn has_many_signals(pid: i32, status: &str) -> bool {
    let queued = field(status, "SigQ").and_then(|value| value.split('/').next()?.parse::<u64>().ok());
    let threads =
        || procfs::process::Process::new(pid).and_then(|process| process.tasks()).into_iter().flatten();
    // Only realtime signals, from number 32 on, are queued more than once.
    queued.is_some_and(|queued| queued > QUEUED_SIGNALS_MAX)
        && threads()
            .filter_map(|thread| thread.ok()?.status().ok())
            .any(|of| (of.sigpnd | of.shdpnd) >> 31 != 0)
}

fn open_files_max(base: &Path) -> Option<u64> {
    let limits = fs::read_to_string(base.join("limits")).ok()?;
    limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

fn is_32_bit(base: &Path) -> bool {
    let mut head = [0; 5];
    let (at, class) = ELF_CLASS;
    let read = File::open(base.join("exe")).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head[at] == class
}

fn namespaces(base: &Path) -> io::Result<BTreeMap<String, u64>> {
    let mut found = BTreeMap::new();
    let of_children = CHILDREN.map(|kind| format!("{kind}_for_children"));
    for kind in SHARED.into_iter().chain(of_children.iter().map(String::as_str)) {
        match fs::metadata(base.join("ns").join(kind)) {
            Ok(meta) => found.insert(kind.to_owned(), meta.ino()),
            // The kernel doesn't know this kind, or the process's children would have an init that has ended.
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
            Err(cause) => return Err(cause),
        };
    }
    Ok(found)
}

/// The mappings of deleted files, kernel objects and devices (proc_pid_maps(5)).
fn mappings(base: &Path, budget: &mut Budget) -> io::Result<Vec<Mapping>> {
    let text = bounded::text(base.join("maps"))?;
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for line in text.lines() {
        let Some((range, link)) = mapped(line).filter(|(_, link)| seen.insert(*link)) else { continue };
        let meta = fs::metadata(base.join("map_files").join(range)).ok();
        budget.spend(size_of::<Mapping>() + link.len())?;
        found.push(Mapping {
            link: link.to_owned(),
            deleted_bytes: meta.as_ref().and_then(deleted_bytes),
            device: meta.as_ref().and_then(device),
        });
    }
    Ok(found)
}

/// The addresses and the name of a mapping, if it needs a closer look.
fn mapped(line: &str) -> Option<(&str, &str)> {
    let range = line.split(' ').next()?;
    let link = line.splitn(6, ' ').nth(5)?.trim_start();
    let closer = link.ends_with(" (deleted)")
        || ["anon_inode:", "socket:", "/dev/"].iter().any(|start| link.starts_with(start));
    closer.then_some((range, link))
}

/// The size on disk of a file that was deleted.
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

/// The mounts that a process sees (proc_pid_mountinfo(5)).
pub(super) fn mounts(pid: i32) -> io::Result<Vec<Mount>> {
    let table = fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;
    Ok(table.lines().filter_map(mount).collect())
}

fn mount(line: &str) -> Option<Mount> {
    let (left, right) = line.split_once(" - ")?;
    let mut left = left.split(' ');
    Some(Mount {
        id: left.next()?.parse::<u64>().ok()?,
        device: left.nth(1)?.to_owned(),
        point: PathBuf::from(unescaped(left.nth(1)?)),
        kind: right.split(' ').next()?.to_owned(),
    })
}

/// Decodes space, tab, newline and backslash, which the kernel writes as octal numbers.
fn unescaped(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .into_iter()
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

/// The file locks of all processes on this machine (proc_locks(5)).
pub(super) fn locks() -> io::Result<Vec<locks::Entry>> {
    Ok(fs::read_to_string("/proc/locks")?.lines().filter_map(locks::Entry::parse).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_lines() {
        let found = mount(r"36 35 98:0 /r /mnt\040x rw,noatime master:1 - ext3 /dev/root rw").unwrap();
        assert_eq!((found.id, found.device.as_str(), found.kind.as_str()), (36, "98:0", "ext3"));
        assert_eq!(found.point, Path::new("/mnt x"));
    }

    #[test]
    fn mapping_lines() {
        let ring = "7f00-7f01 rw-s 00000000 00:10 2057                       anon_inode:[io_uring]";
        assert_eq!(mapped(ring), Some(("7f00-7f01", "anon_inode:[io_uring]")));
        assert_eq!(mapped("7f00-7f01 r--p 00000000 fe:00 39      /usr/lib/libc.so.6"), None);
        assert_eq!(mapped("7f00-7f01 rw-p 00000000 00:00 0 "), None);
        let gone = "7f00-7f01 r--p 00000000 fe:00 39      /tmp/a b (deleted)";
        assert_eq!(mapped(gone), Some(("7f00-7f01", "/tmp/a b (deleted)")));
    }

    #[test]
    fn this_process_can_be_read() {
        let _socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let found = process(std::process::id().cast_signed(), &mut Budget::default()).unwrap();
        assert!(
            memory(found.pid).own_bytes > 0
                && memory(found.pid).file_bytes > 0
                && found.namespaces.len() == SHARED.len() + CHILDREN.len()
        );
        assert!(!found.bits32 && found.huge_bytes == 0);
        assert!(found.descriptors.iter().any(|fd| {
            fd.socket
                .is_some_and(|socket| (socket.family, socket.protocol) == (libc::AF_INET, libc::IPPROTO_UDP))
        }));
    }
}
