//! Limits the blocking threads used by `logs` and `exec`, so that enough remain for starting,
//! stopping and migrating containers.

use anyhow::{Context as _, Result};
use tokio::sync::Semaphore;

/// The share of tokio's 512 blocking threads that `logs` and `exec` may use.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Runs short blocking work on one of the limited number of threads that `logs` and `exec` requests
/// may use. The work must not wait for a client or for a command to exit.
pub(super) async fn run_on_limited_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let permit = THREADS.acquire().await?;
    let done = tokio::task::spawn_blocking(move || {
        // The thread holds the permit, because it keeps running if the caller is cancelled.
        let _permit = permit;
        work()
    });
    done.await.context("worker thread panicked")
}
