//! The file locks that a container's processes hold, and how they get back those that CRIU's restore loses.
//!
//! A process loses all its POSIX locks (`F_SETLK` of fcntl(2)) on a file as soon as it closes any descriptor of that file. CRIU
//! restores the locks of a process first and its mappings afterwards. For each mapped file it opens another descriptor, maps the
//! file, and closes that descriptor: the locks are gone. SQLite's WAL mode locks a file that it has mapped, and so do others.
//! CRIU's dump also leaves out a POSIX lock that was taken through a descriptor which the process has inherited.
//!
//! Therefore this module doesn't ask which locks CRIU loses. It compares:
//!
//! ```text
//! dump:    the container is frozen ─► held: note every lock ─► the checkpoint's description
//! restore: post-restore, nothing has run ─► give_back: each process takes again what it lacks ─► the container runs
//! ```
//!
//! After `post-restore` CRIU closes nothing in the container's processes but files of its own. A lock that can't be taken again
//! makes the restore fail: a program that believes to hold a lock and doesn't would destroy its data.

mod entry;
mod take;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use checkpoint_memory::dirty::processes;
use checkpoint_process::freezer::{Freezer, FreezerError};
use checkpoint_process::inject::{InjectError, Visit, visit};
pub use entry::Entry;
pub use entry::{Access, Kind, Lock};
use take::take;

/// A lock that a process holds through one of its descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    /// The process, as the container numbers it.
    pub process: u32,
    /// The descriptor's number.
    pub fd: i32,
    /// The lock.
    #[serde(flatten)]
    pub lock: Lock,
}

/// How many locks are written down. Each duplicate of a descriptor shows all of its locks again, and costs the container nothing.
const LOCKS_MAX: usize = 1 << 18;

/// The locks of a container can't be found out, or not be restored.
#[derive(Debug, Error)]
pub enum LockError {
    /// The thread that looks for them can't be started.
    #[error("start a thread that looks for file locks")]
    Thread(#[source] io::Error),
    /// The container's processes are unknown.
    #[error("list the container's processes")]
    List(#[from] FreezerError),
    /// The kernel doesn't tell a process's locks, or CRIU's list of locks can't be read.
    #[error("read the file locks in {path}")]
    Read {
        /// The file that tells them.
        path: PathBuf,
        /// Why not.
        #[source]
        cause: io::Error,
    },
    /// The container holds too many locks.
    #[error("the container holds more than {LOCKS_MAX} file locks, counted once for each descriptor")]
    TooMany,
    /// A process that held a lock has not been restored.
    #[error("process {process} held a file lock, but was not restored")]
    Missing {
        /// The process, as the container numbers it.
        process: u32,
    },
    /// A process can't take a lock again that it held.
    #[error("process {process} held {lock} on {path} (descriptor {fd}) and can't take it again")]
    Take {
        /// The process, as the container numbers it.
        process: u32,
        /// The descriptor's number.
        fd: i32,
        /// The locked file.
        path: PathBuf,
        /// The lock.
        lock: Lock,
        /// Why not.
        #[source]
        cause: InjectError,
    },
}

/// A look at the locks of a frozen container. A thread takes it while CRIU dumps, so that it doesn't make the freeze longer.
pub struct Looking(io::Result<JoinHandle<Result<Vec<HeldLock>, LockError>>>);

impl Looking {
    /// Begins to look.
    pub fn begin(freezer: Freezer) -> Self {
        Self(thread::Builder::new().name("locks".to_owned()).spawn(move || held(&freezer)))
    }

    /// Waits for what was found: every lock that the container's processes hold.
    ///
    /// # Errors
    /// When a process can't be looked at.
    pub fn end(self) -> Result<Vec<HeldLock>, LockError> {
        let looking = self.0.map_err(LockError::Thread)?;
        looking.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// Every lock that the processes of a frozen container hold. Takes some 5 microseconds for each file that they have open.
/// (`/proc/locks` has the locks of all processes, but the kernel waits for 10 ms and more before it tells them.)
///
/// # Errors
/// When a process can't be looked at.
fn held(freezer: &Freezer) -> Result<Vec<HeldLock>, LockError> {
    let mut found = Vec::new();
    for (process, pid) in processes(freezer)? {
        for fd in files(pid)? {
            found.extend(locks(pid, fd)?.into_iter().map(|lock| HeldLock { process, fd, lock }));
            if found.len() > LOCKS_MAX {
                return Err(LockError::TooMany);
            }
        }
    }
    Ok(found)
}

/// Has the processes of a restored container, none of which has run yet, take again those of these locks that they lack.
///
/// # Errors
/// When a lock can't be taken again. The container must not run then.
pub fn give_back(held: &[HeldLock], freezer: &Freezer) -> Result<(), LockError> {
    let processes = processes(freezer)?;
    let mut lost: BTreeMap<u32, Vec<HeldLock>> = BTreeMap::new();
    for one in held {
        let process = one.process;
        let pid = *processes.get(&process).ok_or(LockError::Missing { process })?;
        if !locks(pid, one.fd)?.contains(&one.lock) {
            lost.entry(process).or_default().push(*one);
        }
    }
    lost.iter().try_for_each(|(process, locks)| take_again(processes[process], locks))
}

/// The descriptors of a process that are files. A process that has ended has none.
fn files(pid: i32) -> Result<Vec<i32>, LockError> {
    let path = PathBuf::from(format!("/proc/{pid}/fd"));
    let fds = match fs::read_dir(&path) {
        Ok(fds) => fds,
        Err(cause) if has_ended(&cause) => return Ok(Vec::new()),
        Err(cause) => return Err(LockError::Read { path, cause }),
    };
    let is_file = |fd: &fs::DirEntry| fs::read_link(fd.path()).is_ok_and(|target| target.is_absolute());
    Ok(fds.flatten().filter(is_file).filter_map(|fd| fd.file_name().to_str()?.parse().ok()).collect())
}

/// The locks that a process holds through a descriptor (proc_pid_fdinfo(5)).
fn locks(pid: i32, fd: i32) -> Result<Vec<Lock>, LockError> {
    let path = PathBuf::from(format!("/proc/{pid}/fdinfo/{fd}"));
    match fs::read_to_string(&path) {
        Ok(info) => Ok(Entry::of_descriptor(&info).map(|entry| entry.lock).collect()),
        Err(cause) if has_ended(&cause) => Ok(Vec::new()),
        Err(cause) => Err(LockError::Read { path, cause }),
    }
}

fn has_ended(cause: &io::Error) -> bool {
    cause.kind() == io::ErrorKind::NotFound || cause.raw_os_error() == Some(libc::ESRCH)
}

/// Has one process take locks.
fn take_again(pid: i32, locks: &[HeldLock]) -> Result<(), LockError> {
    let failed = |one: &HeldLock, cause| {
        let path = fs::read_link(format!("/proc/{pid}/fd/{}", one.fd)).unwrap_or_default();
        LockError::Take { process: one.process, fd: one.fd, path, lock: one.lock, cause }
    };
    let take_all = |visit: &mut Visit| {
        let mut take_one = |one: &HeldLock| take(visit, one.fd, one.lock).map_err(|cause| failed(one, cause));
        Ok(locks.iter().try_for_each(&mut take_one))
    };
    visit(pid, take_all).map_err(|cause| failed(&locks[0], cause))?
}
