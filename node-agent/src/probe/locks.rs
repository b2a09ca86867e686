//! Per-instance locks that keep health probes from overlapping with a migration or checkpoint.
//!
//! CRIU can't dump an exec probe's process, because its parent is outside the container. So a
//! migration or checkpoint takes the instance's lock first. By then the node actor has cancelled
//! any probe in flight.

use std::sync::{Arc, Weak};

use dray_model::ids::InstanceId;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::instance::InstanceMap;

/// One lock per task instance that keeps its health probes from overlapping with a migration or
/// checkpoint. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeLocks(InstanceMap<Weak<Mutex<()>>>);

/// Holds the lock that keeps a task's health probes and its migrations or checkpoints from
/// overlapping, until dropped.
pub(crate) type ProbeGuard = OwnedMutexGuard<()>;

impl ProbeLocks {
    /// Acquires the lock that keeps a task instance's health probes and its migrations or
    /// checkpoints from overlapping.
    pub(crate) async fn lock(&self, id: &InstanceId) -> ProbeGuard {
        self.mutex_for(id).lock_owned().await
    }

    fn mutex_for(&self, id: &InstanceId) -> Arc<Mutex<()>> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(id).and_then(Weak::upgrade) {
            return known;
        }

        all.retain(|_, turn| turn.strong_count() > 0);
        let turn = Arc::default();
        all.insert(id.clone(), Arc::downgrade(&turn));

        turn
    }
}
