//! Process states that block a migration.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Name;

/// A state of a process that blocks a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProcessCondition {
    /// The container's init process has changed its root to this directory.
    ChangedRoot(PathBuf),
    /// The process shares its address space with another process.
    SharedMemory,
    /// The process's main thread has exited while other threads keep running, which CRIU can't checkpoint.
    MainThreadExited,
    /// The process is being traced by the given process in the same container.
    TracedWithin(Name),
    /// More than the given number of signals are queued. The time CRIU takes to read them grows
    /// quadratically.
    QueuedSignals(u64),
    /// The process is so close to its open file limit (the value) that too few descriptors are left for those
    /// that CRIU opens in it during a dump.
    NoDescriptors(u64),
    /// The process has an inotify watch on this deleted file. CRIU needs a path for each watch.
    DeletedWatch(PathBuf),
    /// The process has this SQLite database open on a file system whose inode numbers change during a
    /// migration.
    Database(PathBuf),
    /// A client has connected to this port without sending data, and the listener's `TCP_DEFER_ACCEPT` period
    /// is too long to wait out.
    DeferredHandshake(u16),
    /// The socket with this descriptor number hasn't received all the data that a local peer sent before
    /// closing.
    ClosedSender(i32),
}

/// Formats the condition as a phrase that follows the process name.
impl fmt::Display for ProcessCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ChangedRoot(root) => write!(f, "has changed its root directory to {}", root.display()),
            Self::SharedMemory => f.write_str("shares its address space with another process (CLONE_VM)"),
            Self::MainThreadExited => {
                f.write_str("is still running after its main thread exited (pthread_exit)")
            }
            Self::TracedWithin(tracer) => write!(f, "is being traced by {tracer} in the same container"),
            Self::QueuedSignals(most) => {
                write!(f, "has pending signals, and its user has more than {most} signals queued")
            }
            Self::NoDescriptors(limit) => {
                write!(
                    f,
                    "is at or near its limit of {limit} open files, leaving too few file descriptors for CRIU"
                )
            }
            Self::DeletedWatch(path) => {
                write!(f, "has an inotify watch on the deleted file {}", path.display())
            }
            Self::Database(path) => write!(
                f,
                "has the SQLite database {} open outside a volume, where a migration would change its inode number",
                path.display()
            ),
            Self::DeferredHandshake(port) => {
                write!(f, "has an idle client on port {port} whose handshake is deferred (TCP_DEFER_ACCEPT)")
            }
            Self::ClosedSender(fd) => {
                write!(f, "has not received all data from a local TCP peer that has closed (fd {fd})")
            }
        }
    }
}

impl ProcessCondition {
    /// Tells the user how to stop this process state from blocking the migration.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::ChangedRoot(_) => "run the application as a child of a shell or of an init such as tini",
            Self::SharedMemory => {
                "wait for one of the processes to exit, or have the application use threads"
            }
            Self::MainThreadExited => "have the main thread wait for the other threads",
            Self::TracedWithin(_) => "detach the debugger",
            Self::QueuedSignals(_) => "have the application handle its pending signals",
            Self::NoDescriptors(_) => {
                "raise the limit, or wait for the process to exit (sshd runs such a process during each login)"
            }
            Self::DeletedWatch(_) => "have the application close the file or remove the watch",
            Self::Database(_) => "store the database on a volume",
            Self::DeferredHandshake(_) => "try again later, or set TCP_DEFER_ACCEPT to at most 30 seconds",
            Self::ClosedSender(_) => "have the application read the data or close the connection",
        }
    }
}
