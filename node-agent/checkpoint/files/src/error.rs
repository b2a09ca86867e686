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

/// A tree can't be sent.
#[derive(Debug, Error)]
pub enum SendError {
    /// A file or directory can't be read.
    #[error("{what} {path}")]
    Read {
        /// What was tried.
        what: &'static str,
        /// With what.
        path: PathBuf,
        /// Why it failed.
        #[source]
        cause: Errno,
    },
    /// A path can't be carried.
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// Something is mounted in the tree.
    #[error("{path} is on another file system")]
    OtherFileSystem {
        /// Where.
        path: PathBuf,
    },
    /// A file has too many extended attributes, or too long ones.
    #[error("{path} has more extended attributes than can be sent")]
    Attributes {
        /// Which.
        path: PathBuf,
    },
    /// A container's tmpfs isn't where it was mounted.
    #[error("no tmpfs is mounted at {path}")]
    NotMounted {
        /// Where, as the container sees it.
        path: PathBuf,
    },
    /// Somebody writes to a tree that should hold still.
    #[error("{path} changed while it was sent")]
    Changed {
        /// Which file.
        path: PathBuf,
    },
    /// There are too many files, or their paths are too long.
    #[error("more than {NAMES_MAX} files, or more than {} MiB of paths", PATHS_BYTES_MAX >> 20)]
    TooMany,
    /// It is not known which files are mapped.
    #[error("find the files that are mapped")]
    Mapped(#[source] io::Error),
    /// The clock can't be read.
    #[error("read the clock")]
    Clock(#[source] nix::Error),
    /// The stream failed.
    #[error("send the tree")]
    Send(#[from] FrameError),
    /// An earlier round has failed: nobody knows what the target has.
    #[error("an earlier round has failed")]
    Spent,
}

/// A round could not be taken. What is there is of no use then; remove it.
#[derive(Debug, Error)]
pub enum ApplyError {
    /// The stream failed or is damaged.
    #[error("receive the tree")]
    Receive(#[from] FrameError),
    /// A record makes no sense.
    #[error("understand a record")]
    Decode(#[from] DecodeError),
    /// The records make no sense.
    #[error("the tree is not in order: {reason}")]
    Disorder {
        /// In which way.
        reason: &'static str,
    },
    /// The stream has another format.
    #[error("the tree has format {found}, this version reads {FORMAT}")]
    Format {
        /// What it has.
        found: u32,
    },
    /// A round is missing or comes again.
    #[error("round {found} comes, when it is time for round {expected}")]
    Round {
        /// Which comes.
        found: u32,
        /// Which should.
        expected: u32,
    },
    /// What is here isn't what the source has.
    #[error("the tree that was made differs from the source's")]
    Diverged,
    /// A path may not be used.
    #[error(transparent)]
    Path(#[from] InvalidPath),
    /// The tree has an entry that it may not have.
    #[error("this node refuses {path:?}: it {objection}")]
    Forbidden {
        /// The entry.
        path: PathBuf,
        /// What is wrong with the entry.
        objection: String,
    },
    /// The directory isn't empty.
    #[error("{path} is not empty")]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// There are too many files, or their paths are too long.
    #[error("more than {NAMES_MAX} files, or more than {} MiB of paths", PATHS_BYTES_MAX >> 20)]
    TooMany,
    /// There is too much in them.
    #[error("files of more than {most_bytes} bytes")]
    TooMuch {
        /// So much may be in them.
        most_bytes: u64,
    },
    /// Something can't be made.
    #[error("{what} {path}")]
    Make {
        /// What was tried.
        what: &'static str,
        /// With what.
        path: PathBuf,
        /// Why it failed.
        #[source]
        cause: Errno,
    },
    /// An earlier round has failed.
    #[error("an earlier round has failed")]
    Spent,
}

pub(crate) fn disorder<T>(reason: &'static str) -> Result<T, ApplyError> {
    Err(ApplyError::Disorder { reason })
}

pub(crate) fn failed(what: &'static str, path: &[u8], cause: Errno) -> ApplyError {
    ApplyError::Make { what, path: path_of(path), cause }
}
