//! The bytes of a move on their way from the source to the target.
//!
//! ```text
//! source: producers --Item--> [queue] --encoder thread--> [messages] --pace--> stream
//!                 '-pages--> [queue] --encoder thread--> [messages] --pace--> further connections
//! target: stream --> pages: store thread
//!                '-> archives: a thread each
//! ```
//!
//! Every queue has a limit, and no message has more than [`CHUNK_BYTES`] of content. So a slow target stops the
//! source, through HTTP/2's flow control. For each connection a source has at most [`QUEUE_ITEMS`] + [`MESSAGES`]
//! chunks in memory (36 MiB). A target has at most [`STORE_ITEMS`], and [`ARCHIVE_ITEMS`] for each open archive,
//! beside the stream's window.

mod archive;
mod coding;
mod outbox;
mod progress;

pub(crate) use archive::{Archive, ArchiveWriter, CompanionNote, NOTE, Note, Part, Reader, TreeChecksums};
pub(crate) use coding::{Pages, decode, encode, ranges, runs};
pub(crate) use outbox::{Item, Outbox, Pacer, payload};
pub(crate) use progress::{Transfers, Watched};

use agent_core::versions::{TRANSFER_PROTOCOL, Versions};

/// The most bytes of content that one message may have.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// How many items may wait for the encoder.
pub(crate) const QUEUE_ITEMS: usize = 32;
/// How many messages may wait for the stream.
pub(crate) const MESSAGES: usize = 4;
/// How many messages may wait for the store's thread.
pub(crate) const STORE_ITEMS: usize = 8;
/// How many chunks may wait for the thread that writes their archive.
pub(crate) const ARCHIVE_ITEMS: usize = 8;

/// How many bits of a process's number in a message are its pid in its container. The kernel's pids have at most 22 bits.
const PID_BITS: u32 = 24;

/// The number by which messages name a process: the number of its container, and its pid there. For the main container that is
/// just the pid.
pub(crate) fn process_number(container: u32, pid: u32) -> u32 {
    container << PID_BITS | pid
}

/// The reverse of [`process_number`].
pub(crate) fn container_and_pid(process: u32) -> (u32, u32) {
    (process >> PID_BITS, process & ((1 << PID_BITS) - 1))
}

/// The versions of the transfer protocol that this agent speaks.
pub(crate) fn versions() -> Versions {
    Versions { oldest: TRANSFER_PROTOCOL, newest: dray_proto::version::newest(TRANSFER_PROTOCOL) }
}
