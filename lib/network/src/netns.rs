//! Opens and creates network namespaces, and runs code in them.
//!
//! setns(2) affects only the calling *thread*, so namespaces are entered on short-lived threads,
//! and threads of the async runtime never leave theirs. A socket stays in the namespace where it
//! was created, so a netlink connection opened on such a thread can be used from any thread
//! afterwards.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{fstat, stat};

const CURRENT: &str = "/proc/thread-self/ns/net";

/// An open network namespace; it stays alive while this value does.
#[derive(Debug)]
pub struct NetNs {
    fd: OwnedFd,
}

/// An error while opening, creating or entering a network namespace.
#[derive(Debug, thiserror::Error)]
pub enum NetNsError {
    #[error("failed to open network namespace {path}")]
    Open {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// The network namespace could not be created (requires `CAP_SYS_ADMIN`).
    #[error("failed to create a network namespace")]
    Create(#[source] io::Error),
    #[error("failed to enter a network namespace")]
    Join(#[source] io::Error),
    #[error("failed to spawn a thread to enter a network namespace")]
    Thread(#[source] io::Error),
}

impl NetNs {
    /// Opens the calling thread's network namespace.
    ///
    /// # Errors
    /// Returns `Open` if `/proc` isn't mounted, or at the limit of open files.
    pub fn current() -> Result<Self, NetNsError> {
        Self::open(Path::new(CURRENT))
    }

    /// Opens a network namespace file, such as a bind mount under `/run/netns`.
    ///
    /// # Errors
    /// Returns `Open` if the file can't be opened. Whether it is a network namespace shows only
    /// when it is entered.
    pub fn open(path: &Path) -> Result<Self, NetNsError> {
        let file =
            File::open(path).map_err(|cause| NetNsError::Open { path: path.to_owned(), cause })?;
        Ok(Self { fd: file.into() })
    }

    /// Creates an empty network namespace.
    ///
    /// # Errors
    /// Returns `Create` without `CAP_SYS_ADMIN` or at the limit `user.max_net_namespaces`, and
    /// `Thread` if no thread can be spawned.
    pub fn create() -> Result<Self, NetNsError> {
        on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|e| NetNsError::Create(e.into()))?;
            Self::current()
        })
    }

    /// Duplicates the handle to the network namespace.
    ///
    /// # Errors
    /// Returns `Join` at the limit of open files.
    pub fn try_clone(&self) -> Result<Self, NetNsError> {
        let fd = self.fd.try_clone().map_err(NetNsError::Join)?;
        Ok(Self { fd })
    }

    /// Runs `work` inside the network namespace, on a new thread unless the caller is in it.
    ///
    /// Needs `CAP_SYS_ADMIN` in the user namespace that owns the network namespace; root of the
    /// parent user namespace has it.
    ///
    /// # Errors
    /// Returns `Join` if setns(2) fails, and `Thread` if no thread can be spawned. `work` has not
    /// run then.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NetNsError> {
        if self.is_current() {
            return Ok(work());
        }
        on_thread(|| {
            setns(&self.fd, CloneFlags::CLONE_NEWNET).map_err(|e| NetNsError::Join(e.into()))?;
            Ok(work())
        })
    }

    fn is_current(&self) -> bool {
        matches!(
            (fstat(&self.fd), stat(CURRENT)),
            (Ok(own), Ok(current)) if own.st_ino == current.st_ino
        )
    }

    pub(crate) fn raw(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl AsFd for NetNs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl From<OwnedFd> for NetNs {
    /// Wraps a namespace file descriptor, such as one received over a socket.
    fn from(fd: OwnedFd) -> Self {
        Self { fd }
    }
}

/// Runs `work` on a new thread. The thread exits afterwards, so `work` is free to change its
/// namespaces.
fn on_thread<T: Send>(
    work: impl FnOnce() -> Result<T, NetNsError> + Send,
) -> Result<T, NetNsError> {
    thread::scope(|scope| {
        let worker = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, work)
            .map_err(NetNsError::Thread)?;
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
