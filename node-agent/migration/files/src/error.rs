//! Errors in sending a directory tree to another node, and in applying it there.
use std::io;
use std::path::PathBuf;

use rustix::io::Errno;
use thiserror::Error;

use crate::frame::FrameError;
use crate::record::FORMAT;
use crate::record::path_of;
use crate::record::{DecodeError, InvalidPath};
use crate::tree::NAMES_MAX;
use crate::tree::PATHS_BYTES_MAX;

/// An error while sending a directory tree.
#[derive(Debug, Error)]
pub enum TreeSendError {
    #[error("failed to {what} {path}")]
    Read {
        /// The file operation that failed, as a verb.
        what: &'static str,
        /// The file on which the operation failed.
        path: PathBuf,
        #[source]
        cause: Errno,
    },
    /// A path can't be transferred, for example because it is too long.
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// Another file system is mounted inside the directory tree being sent.
    #[error("cannot transfer {path}: it is on a different file system")]
    OtherFileSystem { path: PathBuf },
    #[error("extended attributes of {path} exceed the size limit for a transfer")]
    AttributesTooLarge { path: PathBuf },
    /// A file in a tmpfs had no name, or was being renamed, when files with higher numbers were
    /// sent.
    #[error("{path} appeared too late to keep its inode number; try again")]
    LateInode { path: PathBuf },
    /// A file changed during a transfer round in which the container was supposed to be frozen.
    #[error("{path} changed while it was being sent")]
    Changed { path: PathBuf },
    /// The directory tree to send has too many files, or their paths are too long.
    #[error(
        "directory tree exceeds the limit of {NAMES_MAX} files or {} MiB of path names",
        PATHS_BYTES_MAX >> 20
    )]
    TooMany,
    #[error("failed to list memory-mapped files")]
    Mapped(#[source] io::Error),
    #[error("failed to read the clock")]
    Clock(#[source] nix::Error),
    #[error("failed to send the directory tree")]
    Send(#[from] FrameError),
    /// An earlier file transfer round failed, so the state of the target node's copy is unknown.
    #[error("file transfer cannot continue because an earlier round failed")]
    Poisoned,
}

/// An error while applying a file transfer round. The partly received tree is unusable and should
/// be removed.
#[derive(Debug, Error)]
pub enum TreeApplyError {
    /// The file transfer stream failed or is corrupt.
    #[error("failed to receive the directory tree")]
    Receive(#[from] FrameError),
    #[error("failed to decode a file transfer record")]
    Decode(#[from] DecodeError),
    /// The received records violate the file transfer protocol.
    #[error("invalid file transfer stream: {reason}")]
    InvalidStream { reason: &'static str },
    #[error("unsupported file transfer format {found} (this version reads format {FORMAT})")]
    Format { found: u32 },
    /// A file transfer round was skipped or repeated.
    #[error("file transfer out of sequence: received round {found}, expected round {expected}")]
    Round { found: u32, expected: u32 },
    /// The directory tree's digest differs between the source node and the target node.
    #[error(
        "after a file transfer, the received directory tree differs from the one on the source \
         node"
    )]
    Diverged,
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// A received file has a type, owner or extended attribute that the [`crate::TreePolicy`]
    /// forbids.
    #[error("rejected transferred file {path:?}: it {reason}")]
    Forbidden { path: PathBuf, reason: String },
    /// The inode number is reserved, taken or beyond the file system's last one.
    #[error("cannot give {path:?} the inode number {inode}")]
    Inode { path: PathBuf, inode: u64 },
    #[error("failed to set ext4's inode_goal")]
    InodeGoal(#[source] io::Error),
    #[error("destination directory {path} is not empty")]
    NotEmpty { path: PathBuf },
    /// The received directory tree has too many files, or their paths are too long.
    #[error(
        "directory tree exceeds the limit of {NAMES_MAX} files or {} MiB of path names",
        PATHS_BYTES_MAX >> 20
    )]
    TooMany,
    #[error("received files exceed the limit of {max_bytes} bytes")]
    TooLarge { max_bytes: u64 },
    /// A file system operation failed on the target node.
    #[error("failed to {what} {path}")]
    Io {
        /// The file operation that failed, as a verb.
        what: &'static str,
        /// The file on which the operation failed.
        path: PathBuf,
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
