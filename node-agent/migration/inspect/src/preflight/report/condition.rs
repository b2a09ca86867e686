//! Process states that block a migration.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Name;

/// A state of a process that blocks a migration. Displayed as `<problem>: <remedy>`, to follow the
/// process's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum ProcessCondition {
    /// The container's init process has changed its root to this directory, in which Dray can't
    /// create `/proc`.
    #[error(
        "has changed its root directory to {0}, which is deleted, read-only or on another mount: \
         run the application with `init: true`"
    )]
    ChangedRoot(PathBuf),
    /// The container's init process has changed its root directory, and there are zombies.
    #[error(
        "has called chroot, and its container has zombies: run the application with `init: true`"
    )]
    ZombiesInChroot,
    /// The process shares its address space with another process.
    #[error(
        "shares its address space with another process (CLONE_VM): wait for one of the processes \
         to exit, or have the application use threads"
    )]
    SharedMemory,
    /// The process's main thread has exited while other threads keep running, which CRIU can't
    /// checkpoint.
    #[error(
        "is still running after its main thread exited (pthread_exit): have the main thread wait \
         for the other threads"
    )]
    MainThreadExited,
    /// The process is being traced by the given process in the same container.
    #[error("is being traced by {0} in the same container: detach the debugger")]
    TracedWithin(Name),
    /// More than the given number of signals are queued. The time CRIU takes to read them grows
    /// quadratically.
    #[error(
        "has pending signals, and its user has more than {0} signals queued: have the application \
         handle its pending signals"
    )]
    QueuedSignals(u64),
    /// The process is so close to its open file limit (the value) that too few descriptors are left
    /// for those that CRIU opens in it during a dump.
    #[error(
        "is at or near its limit of {0} open files, leaving too few file descriptors for CRIU: \
         raise the limit, or wait for the process to exit (sshd runs such a process during each \
         login)"
    )]
    NoDescriptors(u64),
    /// The process has an inotify watch on this deleted file. CRIU needs a path for each watch.
    #[error(
        "has an inotify watch on the deleted file {0}: have the application close the file or \
         remove the watch"
    )]
    DeletedWatch(PathBuf),
    /// A client has connected to this port without sending data, and the listener's
    /// `TCP_DEFER_ACCEPT` period is too long to wait out.
    #[error(
        "has an idle client on port {0} whose handshake is deferred (TCP_DEFER_ACCEPT): try again \
         later, or set TCP_DEFER_ACCEPT to at most 30 seconds"
    )]
    DeferredHandshake(u16),
    /// The socket with this descriptor number hasn't received all the data that a local peer sent
    /// before closing.
    #[error(
        "has not received all data from a local TCP peer that has closed (fd {0}): have the \
         application read the data or close the connection"
    )]
    ClosedSender(i32),
    /// The process has submitted an `IOCB_CMD_POLL`, which CRIU would lose.
    #[error(
        "is polling a descriptor through AIO: have the application use epoll (for ScyllaDB and \
         other Seastar applications: --reactor-backend=epoll)"
    )]
    AioPoll,
    /// The frozen process's AIO requests didn't complete in time.
    #[error(
        "has AIO requests that did not complete during the freeze: try again when the disk is \
         less busy"
    )]
    SlowAio,
    /// CRIU takes an empty datagram in this Unix socket for the end of the queue.
    #[error("has an unread empty datagram in a Unix socket (fd {0}): have the application read it")]
    EmptyDatagram(i32),
    /// The file with this descriptor number could no longer be given a name after a restore.
    #[error(
        "has an O_TMPFILE that is mapped or larger than 256 MiB (fd {0}): have the application \
         link or close the file, or create it with O_EXCL"
    )]
    LinkableFile(i32),
    /// CRIU would restore this socket without its keys, so its peers would drop all its segments.
    #[error(
        "has a socket with TCP-MD5 or TCP-AO keys (fd {0}): disable TCP authentication in the \
         application, or restart the task instead"
    )]
    TcpKeys(i32),
    /// The process would skip or repeat entries of this directory.
    #[error(
        "is in the middle of reading the large directory {0}: let it finish, or put the directory \
         in a volume"
    )]
    PartlyRead(String),
    /// This file names a process by its start time, which a restore changes.
    #[error(
        "holds the lock file {0}, which names a start time, and would look stale after a \
         restore: have the application release the lock or use flock (for Python's filelock: \
         FileLock), or restart the task instead"
    )]
    LockFile(PathBuf),
    /// CRIU would restore this socket without its program, so packets would reach other sockets.
    #[error(
        "has a BPF program for SO_REUSEPORT (fd {0}), which would be lost: disable it in the \
         application (for nginx: quic_bpf off), or restart the task instead"
    )]
    ReuseportProgram(i32),
    /// CRIU would restore an eventfd in this socket's queue without `EFD_SEMAPHORE`.
    #[error(
        "has an unread eventfd with EFD_SEMAPHORE in a Unix socket (fd {0}), which would lose that \
         flag: have the application receive and close it"
    )]
    UnreadSemaphore(i32),
}
