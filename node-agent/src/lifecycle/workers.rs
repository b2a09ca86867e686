//! Tracks the blocking threads that create resources for a task instance.
//!
//! A thread can't be cancelled. It keeps running after its caller has gone, and could recreate
//! files that were just removed. So an instance is removed only after all its threads have
//! finished.

use dray_model::ids::InstanceId;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;
use tracing::Span;

use crate::instance::InstanceMap;

impl InstanceMap<TaskTracker> {
    /// Spawns a blocking thread on behalf of a task instance, and tracks it so that the instance's
    /// removal can wait for it.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        id: &InstanceId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let span = Span::current();
        self.lock().entry(id.clone()).or_default().spawn_blocking(move || span.in_scope(work))
    }

    /// Waits for all blocking threads that were spawned for a task instance to finish.
    pub(crate) async fn wait(&self, id: &InstanceId) {
        // Keep the entry until the threads have finished, because this wait may be cancelled.
        let Some(threads) = self.edit(id, |threads| threads.clone()) else { return };
        threads.close();
        threads.wait().await;
        self.take(id);
    }
}
