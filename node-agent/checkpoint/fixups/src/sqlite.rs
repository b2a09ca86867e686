//! Tells SQLite the new device and inode numbers of its open databases.
//!
//! The kernel doesn't allow choosing a file's numbers. A migration changes the device number of every file, and the
//! inode number of those outside volumes. SQLite remembers both, once per process and database (`unixInodeInfo` in its
//! `os_unix.c`), and compares them with stat(2) later:
//!
//! - If the inode differs, it takes the database for renamed, and refuses to write.
//! - If either differs, it takes a new connection for one to another file. POSIX locks don't exclude each other within
//!   a process, so both connections would write at once and corrupt the database.
//!
//! So the source finds those 16 bytes in the frozen process, and the target replaces them.

mod memory;
mod search;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_getfl, fstatfs};
use serde::{Deserialize, Serialize};

use checkpoint_memory::dirty::processes;
use checkpoint_process::bounded;
use checkpoint_process::freezer::Freezer;
use checkpoint_process::maps::MapsLine;
use checkpoint_process::sys::process::has_open;
use dray_linux::process::{descriptors, duplicate_fd, pidfd};
use memory::ProcessMemory;
use search::{FileId, OpenFile, Role};

/// The start of a database file (<https://sqlite.org/fileformat.html>).
const HEADER: [u8; 16] = *b"SQLite format 3\0";
/// SQLite's minimum page size. The size of a database file is always a multiple of it.
const SMALLEST_PAGE_BYTES: u64 = 512;
/// The files beside a database, whose numbers SQLite doesn't remember.
const AUXILIARY_SUFFIXES: [&str; 3] = ["-shm", "-wal", "-journal"];
/// How long a frozen container is searched. It decides how much memory there is.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of places in a container, which can forge any number.
const PLACES_MAX: usize = 1 << 16;
/// Maximum number of a process's databases that the preflight check keeps open in the agent.
const CHECKED_FILES_MAX: usize = 64;

/// A place where a process remembers the device and inode number of one of its open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedFileId {
    /// PID in the container's PID namespace.
    process: u32,
    fd: i32,
    address: u64,
    id: FileId,
}

/// The processes of a frozen container that may use SQLite, and what has been found in them.
#[derive(Debug, Default)]
pub struct Databases {
    /// Each process's PIDs in the container and on the host, and its files.
    users: Vec<(u32, i32, Vec<OpenFile>)>,
    found: Vec<CachedFileId>,
}

impl Databases {
    /// Searches a frozen container. CRIU may be dumping it meanwhile.
    ///
    /// # Errors
    /// Fails if a database that is being written may have a connection that wasn't found.
    pub fn find(freezer: &Freezer) -> io::Result<Self> {
        let (mut databases, deadline) = (Self::default(), Instant::now() + SEARCH_TIMEOUT);
        for (process, pid) in processes(freezer).map_err(io::Error::other)? {
            let files = candidates(pid)?;
            if files.is_empty() {
                continue;
            }
            let found = search::connections(pid, &files, deadline)?;
            if let Some(file) = files.iter().find(|file| found.may_lack(file)) {
                let path = path_of(pid, file)?;
                return Err(io::Error::other(format!(
                    "process {process} has {path:?} open, but none was found"
                )));
            }
            databases.add(process, found.ids)?;
            databases.users.push((process, pid, files));
        }
        Ok(databases)
    }

    /// Adds the results of stat(2) that threads are about to compare. CRIU must have given them back their registers.
    pub fn finish(mut self) -> io::Result<Vec<CachedFileId>> {
        for (process, pid, files) in std::mem::take(&mut self.users) {
            self.add(process, search::stat_buffers(pid, &files)?)?;
        }
        Ok(self.found)
    }

    fn add(&mut self, process: u32, places: BTreeMap<u64, OpenFile>) -> io::Result<()> {
        let cached = |(address, OpenFile { fd, id, .. })| CachedFileId { process, fd, address, id };
        self.found.extend(places.into_iter().map(cached));
        check_count(&self.found)
    }
}

/// Replaces the numbers in a restored container, which must not have run yet. `cached` is untrusted, but can only put
/// the numbers of a process's own files into its own writable memory.
pub fn update(cached: &[CachedFileId], freezer: &Freezer) -> io::Result<()> {
    if cached.is_empty() {
        return Ok(());
    }
    check_count(cached)?;
    let processes = processes(freezer).map_err(io::Error::other)?;
    for &CachedFileId { process, fd, address, id } in cached {
        let pid = *processes.get(&process).ok_or(io::ErrorKind::NotFound)?;
        let (memory, file) = (ProcessMemory::of(pid), fs::metadata(format!("/proc/{pid}/fd/{fd}"))?);
        if memory.words(address)? != id {
            return Err(io::Error::other(format!("process {process} has other data at {address:#x}")));
        }
        memory.write(address, [file.dev(), file.ino()])?;
    }
    Ok(())
}

/// Returns a database that a migration would break: a running process has it open for writing outside a volume, but
/// has no SQLite that [`Databases::find`] recognizes.
pub fn unrecognized(pid: i32, deadline: Instant) -> io::Result<Option<PathBuf>> {
    let mut files = candidates(pid)?;
    files.retain(|file| file.role == Role::Written { is_recreated: true });
    let hold = |file: &OpenFile| Some((*file, duplicate(pid, file.fd).ok()?));
    let held: Vec<_> = files.iter().filter_map(hold).take(CHECKED_FILES_MAX).collect();
    if held.is_empty() {
        return Ok(None);
    }
    let found = search::connections(pid, &files, deadline)?;
    // A connection that was closed during the search is no blocker.
    let missing = held.iter().find(|(file, own)| found.may_lack(file) && has_open(pid, file.fd, own.as_fd()));
    missing.map(|(file, _)| path_of(pid, file)).transpose()
}

fn check_count(places: &[CachedFileId]) -> io::Result<()> {
    if places.len() <= PLACES_MAX {
        Ok(())
    } else {
        Err(io::Error::other(format!("there are more than {PLACES_MAX}")))
    }
}

fn path_of(pid: i32, file: &OpenFile) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/fd/{}", file.fd))
}

/// Lists a process's files that may be databases. An empty or encrypted one has no header, so files without one are
/// included if the process seems to use SQLite.
fn candidates(pid: i32) -> io::Result<Vec<OpenFile>> {
    let is_main = |link: &Path| {
        let ends_with = |suffix: &&str| link.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes());
        link.is_absolute() && !AUXILIARY_SUFFIXES.iter().any(ends_with)
    };
    let may_be = |file: &Metadata| {
        file.is_file() && file.nlink() > 0 && file.len().is_multiple_of(SMALLEST_PAGE_BYTES)
    };
    let inspect = |fd| {
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok().filter(may_be)?;
        let role = role(&duplicate(pid, fd).ok()?, file.len())?;
        Some(OpenFile { fd, id: [file.dev(), file.ino()], mode: file.mode(), role })
    };
    let mut files: Vec<_> = descriptors(pid, is_main)?.into_iter().filter_map(inspect).collect();
    if !files.is_empty() && files.iter().all(|file| file.role == Role::Guessed) && !has_library(pid) {
        files.clear();
    }
    Ok(files)
}

fn role(file: &File, bytes: u64) -> Option<Role> {
    let mut start = [0; HEADER.len()];
    // Files in /proc and /sys have no size, and reading one may have effects.
    let has_header = bytes > 0 && file.read_exact_at(&mut start, 0).is_ok() && start == HEADER;
    let is_recreated =
        || Some([libc::OVERLAYFS_SUPER_MAGIC, libc::TMPFS_MAGIC].contains(&fstatfs(file).ok()?.f_type));
    match (has_header, fcntl_getfl(file).ok()?.contains(OFlags::RDWR)) {
        (true, true) => Some(Role::Written { is_recreated: is_recreated()? }),
        (true, false) => Some(Role::Read),
        (false, true) => Some(Role::Guessed),
        (false, false) => None,
    }
}

/// Whether a process has loaded a 64-bit SQLite library.
fn has_library(pid: i32) -> bool {
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mut code = maps.lines().filter_map(MapsLine::parse).filter(|line| line.permissions.contains('x'));
    code.any(|line| {
        line.span.start >> 32 != 0 && (line.name.contains("sqlite") || line.name.contains("sqlcipher"))
    })
}

/// Reopening the file instead would break a lease on it.
fn duplicate(pid: i32, fd: i32) -> io::Result<File> {
    Ok(duplicate_fd(pidfd(pid)?, fd)?.into())
}
