//! Tracks the blocking threads that create resources for an instance.
//!
//! A thread can't be cancelled. It keeps running after its caller has gone, and could recreate files that
//! were just removed. So an instance is removed only after all its threads have finished.

use crate::instance::InstanceMap;
use dray_model::ids::InstanceId;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

impl InstanceMap<TaskTracker> {
    /// Spawns a blocking thread that is tracked for an instance.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        id: &InstanceId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        self.lock().entry(id.clone()).or_default().spawn_blocking(work)
    }

    /// Waits for all tracked threads of an instance to finish.
    pub(crate) async fn wait(&self, id: &InstanceId) {
        // Keep the entry until the threads have finished, because this wait may be cancelled.
        let Some(threads) = self.edit(id, |threads| threads.clone()) else { return };
        threads.close();
        threads.wait().await;
        self.take(id);
    }
}
