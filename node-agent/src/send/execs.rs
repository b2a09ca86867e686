//! Ends the `exec` commands of a task that is about to migrate. They can't follow it: their parent
//! and their client's connection belong to this node.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::ids::InstanceId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// When the `exec` commands of each migrating instance are ended. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExecDeadlines(watch::Sender<BTreeMap<InstanceId, Instant>>);

/// Ends an instance's `exec` commands at a deadline, unless it is dropped first.
#[derive(Debug)]
pub(super) struct ExecEviction {
    deadlines: ExecDeadlines,
    id: InstanceId,
}

impl ExecDeadlines {
    /// Whether a new command in the instance would be ended at once.
    pub(crate) fn has_expired(&self, id: &InstanceId) -> bool {
        self.0.borrow().get(id).is_some_and(|deadline| *deadline <= Instant::now())
    }

    /// Waits until a command in the instance must end. Calls `warn` with the time left whenever a
    /// deadline is set.
    pub(crate) async fn wait_until_expired(&self, id: &InstanceId, warn: impl Fn(Duration)) {
        let mut deadlines = self.0.subscribe();
        loop {
            let deadline = deadlines.borrow_and_update().get(id).copied();
            let changed =
                async { drop(deadlines.wait_for(|all| all.get(id).copied() != deadline).await) };
            let Some(deadline) = deadline else {
                changed.await;
                continue;
            };

            warn(deadline.saturating_duration_since(Instant::now()));
            if timeout_at(deadline, changed).await.is_err() {
                return;
            }
        }
    }
}

impl ExecEviction {
    pub(super) fn new(deadlines: &ExecDeadlines, id: &InstanceId) -> ExecEviction {
        ExecEviction { deadlines: deadlines.clone(), id: id.clone() }
    }

    /// Ends the commands after `grace`. An earlier deadline stays.
    pub(super) fn end_after(&self, grace: Duration) {
        let deadline = Instant::now() + grace;
        self.deadlines.0.send_if_modified(|all| {
            let is_earlier = all.get(&self.id).is_none_or(|set| deadline < *set);
            if is_earlier {
                all.insert(self.id.clone(), deadline);
            }
            is_earlier
        });
    }
}

impl Drop for ExecEviction {
    fn drop(&mut self) {
        self.deadlines.0.send_if_modified(|all| all.remove(&self.id).is_some());
    }
}
