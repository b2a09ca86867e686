//! Incremental transfer of a live directory tree between nodes, in pre-copy rounds.
//!
//! Used for all files that migrate with a container: its overlayfs upper directory, its `/dev/shm`,
//! and the CRIU images. The transfer preserves ownership, modes, times, extended attributes (and
//! thus opaque overlay directories), hard links, holes, symlinks, device nodes (and thus overlay
//! whiteouts, character device 0:0), FIFOs and sockets. On request, it also preserves inode numbers
//! ([`inodes`]).
//!
//! ```text
//! source node: scan -> plan -> send --frames of records--> target node: validate -> apply
//! both nodes:  update a model of the target's tree, and compare its digest after each round
//! ```
//!
//! A round's stream is a sequence of [frames](frame), each with a length, a checksum and one
//! [record]. The stream ends with a digest of all lengths and checksums, which detects missing,
//! duplicated or reordered frames. The checksums protect against corruption; the underlying mutual
//! TLS protects against attackers.

mod allowed;
mod apply;
mod attributes;
mod blocks;
mod checksums;
mod clock_steps;
mod content;
mod create;
mod error;
mod frame;
#[cfg(test)]
mod hostile;
mod inode_table;
mod inodes;
mod mapped;
mod record;
mod renumber;
mod reserve;
mod root;
mod round;
mod scan;
mod source;
mod stamp;
mod suspects;
mod target;
mod tree;

use std::time::Duration;

pub use allowed::{TreePolicy, TreePurpose};
pub use error::TreeApplyError;
pub use error::TreeSendError;
pub use frame::FrameError;
pub use inodes::TMPFS_INODE_MAX;
pub use mapped::distinct_mappers;
pub use record::{DecodeError, InvalidPath};
pub use renumber::{copy_with_inodes, list_inodes};
pub use source::{TreeSender, TreeState};
pub use target::{TreeReceiver, sync};

/// Statistics of one file transfer round (one incremental pass over a directory tree).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileRoundStats {
    /// Number of files, directories and other entries that were created or updated.
    pub entries: u64,
    /// Bytes of file content transferred, excluding holes in sparse files.
    pub data_bytes: u64,
    /// Total length of the encoded file transfer stream, in bytes.
    pub stream_bytes: u64,
    /// Number of files and directories deferred to the next transfer round because they changed
    /// during this one.
    pub skipped: u64,
}

/// The cost of reading file content to detect changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileReadStats {
    /// Bytes of file content examined for changes, including holes in sparse files.
    pub bytes: u64,
    /// Time spent reading files and comparing their checksums, excluding time spent sending.
    pub took: Duration,
}

/// An estimate of what the next file transfer round would send.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingFileChanges {
    /// Number of files and directories to create, update or remove on the target node.
    pub entries: u64,
    /// Bytes of file content that the next round would read, to compare with the checksums of what
    /// it sent before.
    pub read_bytes: u64,
    /// Estimated bytes of file content to send. A file that has had an incremental update counts
    /// with the size of the last one; any other changed file counts in full.
    pub send_bytes: u64,
    /// How many inode numbers the target would have to count through in a tmpfs.
    pub new_inodes: u64,
}
