//! The errors of sending and of applying a round.
use crate::frame::FrameError;
use crate::record::FORMAT;
use crate::record::path_of;
use crate::record::{DecodeError, InvalidPath};
use crate::tree::NAMES_MAX;
use crate::tree::PATHS_BYTES_MAX;
use rustix::io::Errno;
use std::io;
use std::path::PathBuf;
use thiserror::Error;

/// An error while sending a directory tree.
#[derive(Debug, Error)]
pub enum TreeSendError {
    #[error("failed to {what} {path}")]
    Read {
        /// What was tried.
        what: &'static str,
        /// With what.
        path: PathBuf,
        /// Why it failed.
        #[source]
        cause: Errno,
    },
    /// A path can't be transferred, for example because it is too long.
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// Another file system is mounted inside the tree.
    #[error("cannot transfer {path}: it is on a different file system")]
    OtherFileSystem { path: PathBuf },
    #[error("extended attributes of {path} exceed the size limit for a transfer")]
    Attributes { path: PathBuf },
    /// A container's tmpfs is no longer at its mount point.
    #[error("no tmpfs is mounted at {path}")]
    NotMounted {
        /// The mount point, as seen in the container.
        path: PathBuf,
    },
    /// A file changed during a frozen round.
    #[error("{path} changed while it was being sent")]
    Changed { path: PathBuf },
    /// There are too many files, or their paths are too long.
    #[error("directory tree exceeds the limit of {NAMES_MAX} files or {} MiB of path names", PATHS_BYTES_MAX >> 20)]
    TooMany,
    #[error("failed to list memory-mapped files")]
    Mapped(#[source] io::Error),
    #[error("failed to read the clock")]
    Clock(#[source] nix::Error),
    #[error("failed to send the directory tree")]
    Send(#[from] FrameError),
    /// An earlier round failed, so the target's state is unknown.
    #[error("file transfer cannot continue because an earlier round failed")]
    Poisoned,
}

/// An error while applying a file transfer round. The partly received tree is unusable and should be removed.
#[derive(Debug, Error)]
pub enum TreeApplyError {
    /// The stream failed or is corrupt.
    #[error("failed to receive the directory tree")]
    Receive(#[from] FrameError),
    #[error("failed to decode a file transfer record")]
    Decode(#[from] DecodeError),
    /// The records violate the protocol.
    #[error("invalid file transfer stream: {reason}")]
    InvalidStream { reason: &'static str },
    #[error("unsupported file transfer format {found} (this version reads format {FORMAT})")]
    Format { found: u32 },
    /// A round was skipped or repeated.
    #[error("file transfer out of sequence: received round {found}, expected round {expected}")]
    Round { found: u32, expected: u32 },
    /// The digests of the source's and the target's tree don't match.
    #[error("received directory tree differs from the source's")]
    Diverged,
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// An entry violates the [`TreePolicy`] policy.
    #[error("rejected transferred file {path:?}: it {reason}")]
    Forbidden { path: PathBuf, reason: String },
    #[error("destination directory {path} is not empty")]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// There are too many files, or their paths are too long.
    #[error("directory tree exceeds the limit of {NAMES_MAX} files or {} MiB of path names", PATHS_BYTES_MAX >> 20)]
    TooMany,
    #[error("received files exceed the limit of {max_bytes} bytes")]
    TooLarge { max_bytes: u64 },
    /// A file system operation failed on the target.
    #[error("failed to {what} {path}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// With what.
        path: PathBuf,
        /// Why it failed.
        #[source]
        cause: Errno,
    },
    #[error("file transfer cannot continue because an earlier round failed")]
    Poisoned,
}

pub(crate) fn invalid_stream<T>(reason: &'static str) -> Result<T, TreeApplyError> {
    Err(TreeApplyError::InvalidStream { reason })
}

pub(crate) fn failed(what: &'static str, path: &[u8], cause: Errno) -> TreeApplyError {
    TreeApplyError::Io { what, path: path_of(path), cause }
}
