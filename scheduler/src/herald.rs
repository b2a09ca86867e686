//! The change notifier. Wakes only the agent sessions that a state change affects, so the cost of a change
//! doesn't grow with the cluster.

use crate::cluster::Cluster;
use crate::contacts::Contacts;
use scheduler_core::assignment::Duties;
use tokio::task::yield_now;

/// Number of sessions woken before yielding to other tasks. Waking thousands at once would delay Raft
/// messages and cost the leader its leadership.
const SESSIONS_AT_ONCE: usize = 32;

/// Wakes the affected agent sessions after each state change. Returns when the Raft replica stops.
pub async fn run(cluster: Cluster, contacts: Contacts) {
    let mut applied = cluster.handle().subscribe_applied();
    while applied.changed().await.is_ok() {
        let concerned = cluster.handle().take_concerned();
        if !concerned.is_nobody() {
            let duties = concerned.duties.then(|| cluster.handle().view(Duties::of));
            for sessions in contacts.concerned(&concerned, duties).chunks(SESSIONS_AT_ONCE) {
                sessions.iter().for_each(|session| session.notify_one());
                yield_now().await;
            }
        }
    }
}
