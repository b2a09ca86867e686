//! The change notifier. Wakes only the agent sessions that a state change affects, so the cost of a
//! change doesn't grow with the cluster.

use dray_scheduler_core::assignment::CheckpointAssignments;
use tokio::task::yield_now;

use crate::cluster::Cluster;
use crate::nodes::session_registry::SessionRegistry;

/// Number of node agent sessions woken before yielding to other Tokio tasks. Waking thousands at
/// once would delay Raft messages and cost the leader its leadership. Smaller batches delay Raft
/// less, but reach the last node later.
const WAKE_BATCH_SIZE: usize = 32;

/// After each cluster state change, wakes the sessions of the node agents that it affects. Returns
/// when this scheduler's Raft replica stops.
pub async fn run(cluster: Cluster, sessions: SessionRegistry) {
    let mut applied = cluster.handle().subscribe_applied();
    while applied.changed().await.is_ok() {
        let affected = cluster.handle().take_affected();
        if !affected.is_empty() {
            let checkpoint_assignments =
                affected.checkpoints.then(|| cluster.handle().view(CheckpointAssignments::of));
            for batch in sessions
                .affected_sessions(&affected, checkpoint_assignments)
                .chunks(WAKE_BATCH_SIZE)
            {
                for session in batch.iter() {
                    session.notify_one();
                }
                yield_now().await;
            }
        }
    }
}
