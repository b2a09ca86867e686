//! Why a pre-restore ends.

use std::io;
use std::path::PathBuf;

use dray_process::freezer::FreezerError;
use dray_process::inject::InjectError;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// No error harms the original container.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("pre-restore doesn't support {0}")]
    Unsupported(Unsupported),
    #[error("the source has described an invalid {0}")]
    Invalid(&'static str),
    #[error("failed to encode the container's description")]
    Encode(#[from] postcard::SerializerError<!, !>),
    #[error("failed to decode the source's description")]
    Decode(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("{call} failed in thread {thread} of the copy")]
    Call {
        thread: u32,
        call: String,
        #[source]
        cause: io::Error,
    },
    #[error("the copy differs from the original in {0}")]
    Differs(String),
    #[error("the copy shares fewer pages than the original, and needs a higher memory limit")]
    OverLimit,
    #[error(transparent)]
    Freezer(#[from] FreezerError),
    #[error(transparent)]
    Inject(#[from] InjectError),
    #[error(transparent)]
    Os(#[from] io::Error),
}

/// What is left to CRIU. Each completes the sentence "pre-restore doesn't support".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    #[error("post-copy, stop-and-copy or a kernel without dirty tracking")]
    Mode,
    #[error("a freeze before its first round")]
    NoTime,
    #[error("containers that share their processes")]
    SharedProcesses,
    #[error(
        "containers that are unconfined, or may use rseq, cgroups or an administrator's \
         capabilities"
    )]
    Sandbox,
    #[error("terminals")]
    Terminal,
    #[error("a target with other vector registers, or without guard pages")]
    Platform,
    #[error("replacing a vDSO that is in use, or that has been moved")]
    Vdso,
    #[error("a modified vDSO")]
    ModifiedVdso,
    #[error("objects of the host's user or group {0}")]
    HostId(u32),
    #[error("a task whose last pre-restore was aborted in the freeze")]
    Aborted,
    #[error("AIO contexts that are large, inherited, busy, or too small for the target")]
    Aio,
    #[error(
        "inotify with unread events, with thousands of watches, for reads, or on files that can't \
         be found"
    )]
    Inotify,
    #[error("a target whose clock runs slow")]
    ClockDrift,
    #[error("a change to {0:?} during the migration")]
    ChangedPath(PathBuf),
    #[error("a mount that has been moved away from {0:?}")]
    MovedMount(PathBuf),
    #[error("this much queued data or memory in files outside the image")]
    Size,

    #[error("a process that is stopped, exiting or traced")]
    Unsettled,
    #[error("a session or process group that forks can't recreate")]
    Orphan,
    #[error("unusual flags of clone(2)")]
    CloneFlags,
    #[error("login sessions (`/proc/self/loginuid`)")]
    Login,
    #[error("32-bit code")]
    Not64Bit,
    #[error("seccomp filters with a listener or new flags")]
    Seccomp,
    #[error("real-time scheduling, or controls of speculation")]
    Scheduling,
    #[error("timers of CPU time, without a signal, or with a high ID")]
    Timer,
    #[error("this use of signal {0}")]
    Signal(i32),

    #[error("the mapping at {address:#x}, with flags {flags:#x}")]
    Mapping { address: u64, flags: u64 },
    #[error("mlockall(2), or a process without a vDSO")]
    AddressSpace,
    #[error("semaphores, message queues, or System V memory that is large or not wholly mapped")]
    Ipc,

    #[error("the file {0:?}")]
    File(PathBuf),
    #[error("a process at its limit of open files")]
    FullFileTable,
    #[error("leases, or hundreds of file locks on mounts that are handed over")]
    Lock,
    #[error("an epoll watch on a descriptor that has been closed")]
    EpollWatch,
    #[error("sockets of family {family}, type {kind} and protocol {protocol}")]
    SocketType { family: i32, kind: i32, protocol: i32 },
    #[error("the socket option {number} of level {level}")]
    SocketOption { level: i32, number: i32 },
    /// Names the member of the kernel's struct.
    #[error("a socket that has `{0}` set")]
    SocketFeature(&'static str),
    #[error("a TCP socket in state {0}")]
    TcpState(u8),
    #[error("this kind of Unix connection")]
    UnixConnection,
    #[error("unread Unix messages that are empty or large, or have credentials or a named sender")]
    UnixMessage,
}

impl From<Unsupported> for Error {
    fn from(what: Unsupported) -> Self {
        Self::Unsupported(what)
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Os(errno.into())
    }
}

/// Fails unless the condition holds.
pub(crate) fn require(condition: bool, otherwise: impl Into<Error>) -> Result<()> {
    if condition { Ok(()) } else { Err(otherwise.into()) }
}
