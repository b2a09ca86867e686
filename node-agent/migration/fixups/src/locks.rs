//! Records the file locks that a container's processes hold, and reacquires those that CRIU loses
//! in a restore.
//!
//! A process loses all its POSIX locks (`F_SETLK`, fcntl(2)) on a file as soon as it closes any
//! descriptor of that file. CRIU restores a process's locks before its mappings. For each mapped
//! file, it opens another descriptor, maps the file and closes the descriptor, which drops the
//! locks. SQLite in WAL mode, among others, locks a file that it has mapped. CRIU's dump also omits
//! a POSIX lock that was taken through an inherited descriptor.
//!
//! Instead of predicting which locks CRIU loses, this module compares the locks before and after:
//!
//! ```text
//! dump:    container is frozen ─► record every lock ─► dump manifest
//! restore: post-restore, nothing has run ─► each process reacquires its missing locks
//!          ─► container runs
//! ```
//!
//! After `post-restore`, CRIU closes only its own files in the container's processes. If a lock
//! cannot be reacquired, the restore fails: an application that wrongly believes it holds a lock
//! could corrupt its data.

mod take;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dray_linux::error::{OsContext, OsError};
use dray_linux::process::{descriptors, is_gone};
use dray_memory::dirty::processes;
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use dray_process::inject::{
    InjectError, InjectionSession, inject_syscalls, with_container_stopped,
};
pub use dray_process::locks::{FileLock, LockAccess, LockEntry, LockKind};
use dray_process::traced::{TracedError, wait_untraced};
use serde::{Deserialize, Serialize};
use take::acquire;
use thiserror::Error;

/// A file lock that a process holds through one of its descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    /// PID of the lock holder in the container's PID namespace.
    pub process: u32,
    pub fd: i32,
    #[serde(flatten)]
    pub lock: FileLock,
    /// Whether this is Lucene's lock, outside of volumes.
    pub needs_birth_time: bool,
}

/// Whether a locked file is one of Lucene (Elasticsearch, OpenSearch, Solr). Its holder stops
/// writing for good if the file's birth time changes (`NativeFSLock.ensureValid`).
#[must_use]
pub fn is_lucene_lock(path: &Path) -> bool {
    path.ends_with("write.lock") || path.ends_with("node.lock")
}

/// Maximum number of file locks recorded in a dump. Each duplicate of a descriptor lists all its
/// locks again, so a container could otherwise inflate the list cheaply. Far more than a database
/// holds.
const LOCKS_MAX: usize = 1 << 18;

/// An error recording or restoring a container's file locks.
#[derive(Debug, Error)]
pub enum LockError {
    #[error("failed to list the container's processes")]
    List(#[from] FreezerError),
    #[error(transparent)]
    Os(#[from] OsError),
    #[error("failed to stop the container's threads")]
    Stop(#[from] InjectError),
    #[error(transparent)]
    Traced(#[from] TracedError),
    #[error(
        "the container exceeds the limit of {LOCKS_MAX} file locks (counted once per descriptor)"
    )]
    TooMany,
    #[error("process {process} held a file lock, but was not restored")]
    Missing {
        /// PID in the container's PID namespace.
        process: u32,
    },
    #[error("failed to reacquire {lock} on {path} (descriptor {fd}) in process {process}")]
    Reacquire {
        /// PID in the container's PID namespace.
        process: u32,
        fd: i32,
        path: PathBuf,
        lock: FileLock,
        #[source]
        cause: InjectError,
    },
}

/// Lists every lock that a frozen container's processes hold. Takes about 5 microseconds per open
/// file, whereas reading `/proc/locks` blocks for 10 ms or more.
///
/// # Errors
/// Returns `TooMany` if the locks exceed the limit for a dump, and `List` or `Os` if the processes
/// or their descriptors can't be read.
pub fn held_locks(freezer: &Freezer) -> Result<Vec<HeldLock>, LockError> {
    let mut found = Vec::new();
    for (container_pid, host_pid) in processes(freezer)? {
        // Only the descriptors of files link to an absolute path, unlike those of pipes or sockets.
        let file_fds = descriptors(host_pid, Path::is_absolute)
            .context(format_args!("list the open files of process {host_pid}"))?;
        for fd in file_fds {
            let locks = locks(host_pid, fd)?;
            // Flag Lucene's lock files outside of volumes: Lucene stops writing if such a file's
            // birth time changes.
            let needs_birth_time = !locks.is_empty() && needs_birth_time(host_pid, fd)?;
            found.extend(locks.into_iter().map(|lock| HeldLock {
                process: container_pid,
                fd,
                lock,
                needs_birth_time,
            }));

            if found.len() > LOCKS_MAX {
                return Err(LockError::TooMany);
            }
        }
    }

    Ok(found)
}

fn needs_birth_time(pid: i32, fd: i32) -> Result<bool, LockError> {
    let link = format!("/proc/{pid}/fd/{fd}");
    if !is_lucene_lock(&fs::read_link(&link).path_context("read", &link)?) {
        return Ok(false);
    }

    // Only a volume has a block device.
    Ok(libc::major(fs::metadata(&link).path_context("inspect", &link)?.dev()) == 0)
}

/// Makes the processes of a restored container, which must not have run yet, reacquire any file
/// locks in `held` that they lack.
///
/// # Errors
/// Fails if a lock cannot be reacquired. The container must then not be resumed.
pub fn reacquire_lost(held: &[HeldLock], freezer: &Freezer) -> Result<(), LockError> {
    for (pid, locks) in lost_locks(held, freezer)? {
        inject_syscalls(pid, |session| reacquire(session, &locks))?;
    }
    Ok(())
}

/// Like [`reacquire_lost`], for a container that CRIU has left frozen. It stays frozen.
///
/// # Errors
/// Fails if another process still holds a lock. The call can be repeated.
pub fn reacquire_frozen(held: &[HeldLock], freezer: &Freezer) -> Result<(), LockError> {
    let lost = lost_locks(held, freezer)?;
    if lost.is_empty() {
        return Ok(());
    }

    with_container_stopped(freezer, || {
        for (pid, locks) in &lost {
            InjectionSession::while_stopped(*pid, |session| reacquire(session, locks))?;
        }
        Ok::<(), LockError>(())
    })?;
    Ok(wait_untraced(freezer, FREEZE_TIMEOUT)?)
}

/// Returns the locks in `held` that their processes lack, by host PID.
fn lost_locks(
    held: &[HeldLock],
    freezer: &Freezer,
) -> Result<BTreeMap<i32, Vec<HeldLock>>, LockError> {
    let processes = processes(freezer)?;
    let mut lost: BTreeMap<i32, Vec<HeldLock>> = BTreeMap::new();
    for one in held {
        let process = one.process;
        let pid = *processes.get(&process).ok_or(LockError::Missing { process })?;
        if !locks(pid, one.fd)?.contains(&one.lock) {
            lost.entry(pid).or_default().push(*one);
        }
    }
    Ok(lost)
}

/// Lists the locks that a process holds through a descriptor (proc_pid_fdinfo(5)).
fn locks(pid: i32, fd: i32) -> Result<Vec<FileLock>, LockError> {
    let path = format!("/proc/{pid}/fdinfo/{fd}");
    let info = match fs::read_to_string(&path) {
        Err(cause) if is_gone(&cause) => return Ok(Vec::new()),
        info => info.path_context("read file locks from", &path)?,
    };
    Ok(LockEntry::parse_fdinfo(&info).map(|entry| entry.lock).collect())
}

/// Makes one process acquire `locks` through syscall injection.
fn reacquire(session: &mut InjectionSession, locks: &[HeldLock]) -> Result<(), LockError> {
    for &HeldLock { process, fd, lock, .. } in locks {
        if let Err(cause) = acquire(session, fd, lock) {
            let path =
                fs::read_link(format!("/proc/{}/fd/{fd}", session.pid())).unwrap_or_default();
            return Err(LockError::Reacquire { process, fd, path, lock, cause });
        }
    }
    Ok(())
}
