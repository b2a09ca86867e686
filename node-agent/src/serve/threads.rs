//! Limits how many threads work for `logs` and `exec` at a time. Starting, stopping and moving containers need the others.

use anyhow::{Context as _, Result};
use tokio::sync::Semaphore;

/// The agent has 512 threads for work that blocks.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Runs work that blocks for a short time. The work must not wait for a user, or for the end of a command.
pub(super) async fn rationed<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let permit = THREADS.acquire().await?;
    let done = tokio::task::spawn_blocking(move || {
        // The thread keeps the permit, because it goes on when the caller is cancelled.
        let _permit = permit;
        work()
    });
    done.await.context("a worker panicked")
}
