//! Conditions of a process in which it can't be moved.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Name;

/// A condition of a process in which it can't be moved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Condition {
    /// The container's first process has made this directory its root.
    ChangedRoot(PathBuf),
    /// The process shares its address space with another process.
    SharedMemory,
    /// The process's main thread has exited, and other threads run on. CRIU can't save that.
    MainThreadExited,
    /// This other process of the container traces the process.
    TracedWithin(Name),
    /// More than so many signals wait. CRIU's time to read them grows with the square of their number.
    QueuedSignals(u64),
    /// This limit of open files leaves no room for the descriptors that CRIU opens in the process.
    NoDescriptors(u64),
    /// The process watches this deleted file with inotify. CRIU needs a path for each watch.
    DeletedWatch(PathBuf),
    /// The process has this database of SQLite open, on a file system whose inode numbers change in a move.
    Database(PathBuf),
    /// A client has connected to this port and sent nothing, and the listener lets the kernel keep such clients for long.
    SilentClient(u16),
    /// The process hasn't received all that a local peer had sent before the peer closed its socket. The number is the
    /// process's descriptor.
    ClosedSender(i32),
}

/// What follows the name of the process in a sentence.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ChangedRoot(root) => write!(f, "has changed its root to {}", root.display()),
            Self::SharedMemory => f.write_str("shares all of its memory with another process (CLONE_VM)"),
            Self::MainThreadExited => {
                f.write_str("runs on although its main thread has exited (pthread_exit)")
            }
            Self::TracedWithin(tracer) => write!(f, "is being traced by {tracer} of the container"),
            Self::QueuedSignals(most) => {
                write!(f, "has queued signals, and its user has more than {most} of them")
            }
            Self::NoDescriptors(limit) => {
                write!(f, "is at or near its limit of {limit} open files, and CRIU must open some in it")
            }
            Self::DeletedWatch(path) => write!(f, "watches the deleted file {}", path.display()),
            Self::Database(path) => write!(
                f,
                "has the SQLite database {} open outside of a volume, where a move changes its inode number",
                path.display()
            ),
            Self::SilentClient(port) => {
                write!(f, "has a silent client at port {port} that the kernel keeps back (TCP_DEFER_ACCEPT)")
            }
            Self::ClosedSender(fd) => {
                write!(f, "hasn't received all data of a local TCP peer that is closed (descriptor {fd})")
            }
        }
    }
}

impl Condition {
    /// What the user can do about the condition.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::ChangedRoot(_) => "start the program as a child of a shell, or of an init such as tini",
            Self::SharedMemory => "wait until one of them has ended, or let the program use threads",
            Self::MainThreadExited => "let the main thread wait for the others",
            Self::TracedWithin(_) => "detach the debugger",
            Self::QueuedSignals(_) => "let the program take its signals",
            Self::NoDescriptors(_) => {
                "raise the limit, or wait for the process (sshd has one until a login is over)"
            }
            Self::DeletedWatch(_) => "let the program close the file, or end the watch",
            Self::Database(_) => "keep the database in a volume",
            Self::SilentClient(_) => "try again later, or let the program defer for at most 30 seconds",
            Self::ClosedSender(_) => "let the program read the data, or close the connection",
        }
    }
}
