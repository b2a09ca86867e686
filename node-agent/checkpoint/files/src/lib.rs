//! A directory tree that goes from one node to another in rounds, while it changes.
//!
//! Everything that moves with a container goes this way: the upper directory of its overlay, the content of its
//! `/dev/shm`, and CRIU's images. Kept are ownership, modes, times, extended attributes (so an overlay's opaque
//! directories), hard links, holes, symlinks, device nodes (so an overlay's whiteouts, character device 0:0), FIFOs
//! and sockets. Left out is what an overlay notes about *this* machine's layers.
//!
//! ```text
//! Source: scan -> plan -> round --frames of records--> Target: arrival -> make
//!           |               |                                     |
//!           +---- tree -----+  (what the target has)  tree -------+   equal digests after each round
//! ```
//!
//! A round's stream is a sequence of [frames](frame), each with its length and checksum; each frame holds one
//! [record]. At the end stands a digest over all lengths and checksums, so that a missing, repeated or reordered
//! frame is noticed too. That guards against accidents; against attackers there is mutual TLS below.

mod allowed;
mod arrival;
mod attributes;
mod blocks;
mod checksums;
mod content;
mod error;
mod frame;
#[cfg(test)]
mod hostile;
mod make;
mod mapped;
mod record;
mod root;
mod round;
mod scan;
mod source;
mod target;
mod tree;

use std::time::Duration;

pub use allowed::{Allowed, Purpose};
pub use error::ApplyError;
pub use error::SendError;
pub use frame::FrameError;
pub use record::{DecodeError, InvalidPath};
pub use source::{Source, State};
pub use target::{Target, sync};

/// What went in a round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Files, directories and everything else that was made or described.
    pub entries: u64,
    /// Content of files, without holes.
    pub data_bytes: u64,
    /// Length of the stream.
    pub stream_bytes: u64,
    /// What was left to the next round, because it changed.
    pub skipped: u64,
}

/// How much content was read to find what of it changed, and how long that took without sending.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// Content, holes included.
    pub bytes: u64,
    /// Reading and comparing it.
    pub took: Duration,
}

/// What a round would send.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pending {
    /// Names to make, describe or remove.
    pub entries: u64,
    /// Content that would be read to find what of it changed.
    pub read_bytes: u64,
    /// Content that would probably be sent: of a file that was sent again before as much as then, else all of it.
    pub send_bytes: u64,
}
