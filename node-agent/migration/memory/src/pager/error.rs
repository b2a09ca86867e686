//! The errors that end the filling of a restored container's memory.

use std::io;
use std::time::Duration;

use thiserror::Error;

/// How long to retry copying pages into a restored container while it is out of memory. This gives
/// the OOM killer time to free some. Generous, because giving up loses the task.
pub(super) const OUT_OF_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// A fatal error while filling a restored container's memory. The container can't continue running.
#[derive(Debug, Error)]
pub enum ServeError {
    #[error("failed to access the store of received memory pages")]
    Store(#[source] io::Error),
    #[error("failed to read page fault events")]
    ReadEvents(#[source] io::Error),
    /// The kernel refused to copy a page into the restored process.
    #[error("failed to load the restored process's memory at {address:#x}")]
    Fill {
        address: u64,
        #[source]
        cause: io::Error,
    },
    /// The memory pages that remain on the migration's source node can no longer be fetched.
    #[error("the container's memory is lost: {0}")]
    Lost(String),
    /// The container stayed out of memory for longer than [`OUT_OF_MEMORY_TIMEOUT`].
    #[error(
        "failed to load memory pages: the container was out of memory for {} s",
        OUT_OF_MEMORY_TIMEOUT.as_secs()
    )]
    NoMemory,
    /// The bookkeeping of the pager (userfaultfd handler) exceeded its memory budget. It has a
    /// budget because it isn't charged to the container's memory limit.
    #[error(
        "the userfaultfd handler exceeded its memory budget: the container forked or changed its \
         mappings too often before its memory was loaded"
    )]
    TooManyChanges,
}
