//! Finds SQLite's copies of a file's device and inode numbers in the memory of a process.
//!
//! The two numbers alone could be anybody's data. They count only if a connection's `unixFile` points to them, which
//! has looked like this since SQLite 3.7:
//!
//! ```text
//! unixFile:  pMethod | pVfs            | pInode               | h
//!                      '-> zName "unix"  '-> device and inode   '-> a descriptor of that very file
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::time::Instant;

use super::memory::ProcessMemory;
use checkpoint_process::bounded;
use checkpoint_process::maps::MapsLine;
use checkpoint_process::ranges::{Ranges, Span};
use checkpoint_process::sys::pagemap::{PRESENT_OR_SWAPPED_ENTRY, for_each_entry};

/// How much of one mapping is searched before the next mapping's turn.
const STEP_BYTES: u64 = 1 << 20;
/// How much of a stack is searched. SQLite compares the result of stat(2) at most a few calls up.
const STACK_BYTES: u64 = 2048;
/// The size of the part of a `unixFile` that is shown above.
const UNIX_FILE_BYTES: u64 = 32;
/// `mxPathname` of the built-in VFS.
const VFS_PATH_BYTES_MAX: u64 = 512;
/// Where a pointer may point.
const ADDRESSES: Range<u64> = 1 << 16..1 << 47;

/// A file's device and inode numbers, as in `struct stat` and SQLite's `unixFileId`.
pub(super) type FileId = [u64; 2];

/// An open file that may be a database.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenFile {
    pub(super) fd: i32,
    pub(super) id: FileId,
    pub(super) mode: u32,
    pub(super) role: Role,
}

/// What a process seems to do with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It writes to a database. `is_recreated` outside a volume, where the inode number changes too.
    Written { is_recreated: bool },
    /// It reads a database, perhaps as a plain file.
    Read,
    /// It writes to a file without a header, which usually is no database.
    Guessed,
}

impl Role {
    /// After how much memory the search for a connection is given up.
    fn search_bytes_max(self) -> u64 {
        match self {
            Self::Written { .. } => u64::MAX,
            Self::Read => 128 << 20,
            Self::Guessed => 32 << 20,
        }
    }
}

/// What a process's memory says about its files.
#[derive(Debug, Default)]
pub(super) struct Connections {
    /// The addresses of the IDs that they have cached.
    pub(super) ids: BTreeMap<u64, OpenFile>,
    /// Whether there is a 64-bit SQLite.
    has_sqlite: bool,
    timed_out: bool,
}

impl Connections {
    /// Whether a migration would break a connection to `file` that wasn't found. A known SQLite without a connection
    /// is opening or closing the file, or uses the program's own VFS, as Chromium's caches do.
    pub(super) fn may_lack(&self, file: &OpenFile) -> bool {
        let Role::Written { is_recreated } = file.role else { return false };
        let is_found = self.ids.values().any(|other| other.id == file.id);
        !is_found && (self.timed_out || is_recreated && !self.has_sqlite)
    }
}

/// Finds SQLite's connections to `files`.
///
/// Connections are usually opened early, so the search takes turns between the mappings, from their starts. It ends
/// at `deadline`.
pub(super) fn connections(pid: i32, files: &[OpenFile], deadline: Instant) -> io::Result<Connections> {
    let (memory, pagemap) = (ProcessMemory::of(pid), File::open(format!("/proc/{pid}/pagemap"))?);
    let by_fd: BTreeMap<u64, OpenFile> =
        files.iter().map(|file| (file.fd.cast_unsigned().into(), *file)).collect();
    let mut missing: BTreeSet<_> = files.iter().map(|file| (file.role.search_bytes_max(), file.id)).collect();
    let (mut pending, mut found, mut searched_bytes) = (private_writable(pid)?, BTreeMap::new(), 0);
    let mut has_sqlite = false;
    while missing.last().is_some_and(|(bytes_max, _)| searched_bytes < *bytes_max)
        && Instant::now() <= deadline
        && found.len() <= super::PLACES_MAX
        && let Some(rest) = pending.pop_front()
    {
        let step = Span::new(rest.start, rest.end.min(rest.start + STEP_BYTES));
        pending.extend(Some(Span::new(step.end, rest.end)).filter(|rest| !rest.is_empty()));
        for span in populated(&pagemap, step)?.iter() {
            searched_bytes += span.bytes();
            let words = memory.read(span.start, span.bytes() + UNIX_FILE_BYTES);
            has_sqlite = has_sqlite || words.windows(4).any(|words| is_unix_vfs(memory, words));
            for (address, file) in words.windows(4).filter_map(|words| connection(memory, words, &by_fd)) {
                if found.insert(address, file).is_none() {
                    missing.retain(|(_, id)| *id != file.id);
                }
            }
        }
    }
    Ok(Connections {
        has_sqlite: has_sqlite || !found.is_empty(),
        ids: found,
        timed_out: Instant::now() > deadline,
    })
}

/// Returns the addresses of the results of stat(2) for `files` in the innermost frames of all stopped threads.
pub(super) fn stat_buffers(pid: i32, files: &[OpenFile]) -> io::Result<BTreeMap<u64, OpenFile>> {
    let modes: BTreeMap<FileId, OpenFile> = files.iter().map(|file| (file.id, *file)).collect();
    let mut found = BTreeMap::new();
    for top in stack_pointers(pid)? {
        let words = ProcessMemory::of(pid).read(top, STACK_BYTES);
        // `struct stat` starts with the device, the inode, the number of links and the mode.
        for (stat, address) in words.windows(4).zip((top..).step_by(8)) {
            let file =
                modes.get(&[stat[0], stat[1]]).filter(|file| u64::from(file.mode) == stat[3] & 0xffff_ffff);
            found.extend(file.map(|file| (address, *file)));
        }
    }
    Ok(found)
}

/// If the four words are the start of a `unixFile` for one of the files, returns the address of its ID.
fn connection(
    memory: ProcessMemory,
    words: &[u64],
    by_fd: &BTreeMap<u64, OpenFile>,
) -> Option<(u64, OpenFile)> {
    let is_pointer = |word: u64| word.is_multiple_of(8) && ADDRESSES.contains(&word);
    let &[methods, vfs, inode, fd] = words else { return None };
    if !is_pointer(methods) || !is_pointer(vfs) || !is_pointer(inode) {
        return None;
    }
    let file =
        by_fd.get(&(fd & 0xffff_ffff)).filter(|file| memory.words(inode).is_ok_and(|id| id == file.id))?;
    let [_version_and_size, _path_bytes_max, _next, name] = memory.words(vfs).ok()?;
    is_unix(memory, name).then_some((inode, *file))
}

/// Whether the four words are the start of SQLite's built-in `sqlite3_vfs`.
fn is_unix_vfs(memory: ProcessMemory, words: &[u64]) -> bool {
    matches!(*words, [_version_and_size, VFS_PATH_BYTES_MAX, _next, name] if is_unix(memory, name))
}

fn is_unix(memory: ProcessMemory, name: u64) -> bool {
    ADDRESSES.contains(&name)
        && memory.words(name).is_ok_and(|[name]| name.to_ne_bytes().starts_with(b"unix"))
}

fn private_writable(pid: i32) -> io::Result<VecDeque<Span>> {
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps"))?;
    let lines = maps.lines().filter_map(MapsLine::parse);
    Ok(lines.filter(|line| line.permissions == "rw-p").map(|line| line.span).collect())
}

/// Returns the pages that have contents. Reading the others would make the kernel allocate page tables.
fn populated(pagemap: &File, span: Span) -> io::Result<Ranges> {
    let mut pages = Ranges::new();
    for_each_entry(pagemap, span, |address, entry| {
        if entry & PRESENT_OR_SWAPPED_ENTRY != 0 {
            pages.insert(Span::page(address));
        }
    })?;
    Ok(pages)
}

/// Reads the stack pointer of each thread, which is the last field but one in proc_pid_syscall(5).
fn stack_pointers(pid: i32) -> io::Result<BTreeSet<u64>> {
    let mut pointers = BTreeSet::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let registers = fs::read_to_string(thread?.path().join("syscall"))?;
        let pointer = registers.split_whitespace().nth_back(1).and_then(|field| field.strip_prefix("0x"));
        pointers.extend(pointer.and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(|at| at & !7));
    }
    Ok(pointers)
}
