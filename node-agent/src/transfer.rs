//! The data path of a migration from source to target.
//!
//! ```text
//! source: producers --item--> [queue] --encoder thread--> [messages] --pace--> stream
//!                 '-pages--> [queue] --encoder thread--> [messages] --pace--> parallel
//!                                                                             memory streams
//! target: stream --> pages: store thread
//!                '-> archives: one thread each
//! ```
//!
//! A pre-restore's pages take the [`page_stream`] instead.
//!
//! All queues are bounded and no message carries more than [`CHUNK_BYTES`] of payload, so a slow
//! target applies backpressure to the source through HTTP/2 flow control. A source buffers at most
//! [`ENCODER_QUEUE_CAPACITY`] + [`STREAM_QUEUE_CAPACITY`] chunks (8 MiB) per connection. A target
//! buffers at most [`STORE_QUEUE_CAPACITY`] chunks, plus [`ARCHIVE_QUEUE_CAPACITY`] per open
//! archive, plus the stream's window.

mod archive;
pub(crate) mod clock;
mod coding;
mod memfds;
mod outbox;
mod page_stream;
mod progress;
pub(crate) mod version;

use anyhow::anyhow;
pub(crate) use archive::{
    Archive, ArchivePart, ArchiveReader, ArchiveWriter, METADATA_ARCHIVE, PAGE_CACHE_BYTES_MAX,
    PRE_RESTORE_ARCHIVE, PageCache, SidecarMetadata, TaskMetadata, TreeChecksums,
};
pub(crate) use coding::{Pages, decode, decompress, encode, ranges_of_runs, runs};
pub(crate) use memfds::{announce_memfd, announced_memfd};
pub(crate) use outbox::{Outbox, OutboxItem, Pacer, payload};
pub(crate) use page_stream::{PageStreamReader, PageStreamWriter, STALL_TIMEOUT};
pub(crate) use progress::{LiveProgress, Transfers};
use tonic::{Code, Status};

/// Maximum payload size of one message of a migration stream, in bytes. Other sizes gained less
/// than the noise.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Capacity, in items, of the queue in front of the thread that compresses and encodes a
/// migration's outgoing data. With a longer queue, the data leaves the CPU's cache before it is
/// sent.
pub(crate) const ENCODER_QUEUE_CAPACITY: usize = 4;
/// Capacity, in messages, of the queue between a migration's encoder thread and its gRPC stream.
/// Short, for the same reason as [`ENCODER_QUEUE_CAPACITY`].
pub(crate) const STREAM_QUEUE_CAPACITY: usize = 4;
/// Capacity, in messages, of the queue in front of the thread that stores received memory pages on
/// a migration's target. Enough to overlap receiving with storing, and each message holds up to
/// [`CHUNK_BYTES`].
pub(crate) const STORE_QUEUE_CAPACITY: usize = 8;
/// Capacity, in chunks, of the queue in front of each thread that unpacks a received file tree or
/// volume on a migration's target. Enough to overlap receiving with writing, and each chunk holds
/// up to [`CHUNK_BYTES`].
pub(crate) const ARCHIVE_QUEUE_CAPACITY: usize = 8;

/// Number of low bits that hold the PID in a process number, which combines a container index with
/// a PID within that container. Kernel PIDs have at most 22 bits.
const PID_BITS: u32 = 24;

/// Combines a container index and a PID within that container into the process number that
/// identifies a process in migration messages. For the main container, this equals the PID.
pub(crate) fn process_number(container: u32, pid: u32) -> u32 {
    container << PID_BITS | pid
}

/// Splits a [`process_number`] into the container index and the PID.
pub(crate) fn container_and_pid(process: u32) -> (u32, u32) {
    (process >> PID_BITS, process & ((1 << PID_BITS) - 1))
}

/// Why memory pages could not be transferred by post-copy.
#[derive(Debug)]
pub(crate) enum PostcopyError {
    /// The memory pages no longer exist anywhere. The migration's target responds by killing the
    /// task.
    Lost(String),
    /// A transient failure; the migration's target may request the pages again.
    Transient(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for PostcopyError {
    fn from(error: E) -> PostcopyError {
        PostcopyError::Transient(error.into())
    }
}

impl PostcopyError {
    /// The status with which the source answers.
    pub(crate) fn status(self) -> Status {
        match self {
            PostcopyError::Lost(reason) => Status::data_loss(reason),
            PostcopyError::Transient(error) => Status::unavailable(format!("{error:#}")),
        }
    }

    /// Classifies a status that the target has received.
    pub(crate) fn from_status(status: Status) -> PostcopyError {
        match status.code() {
            Code::NotFound | Code::DataLoss => PostcopyError::Lost(status.message().to_owned()),
            code => anyhow!("{code}: {}", status.message()).into(),
        }
    }
}
