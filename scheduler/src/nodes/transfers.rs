//! Live progress of migrations. Agents report it to the leader, the leader streams it to the
//! followers, and every scheduler shows it to users. It is kept only in memory, and a new leader
//! receives it within a second.

use std::time::Duration;

use dray_model::ids::MigrationId;
use dray_model::migration::TransferStatus;
use dray_proto::internal as wire;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::messages::TransferProgress;
use dray_proto::rpc::Streaming;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Status};

use crate::cluster::Cluster;

/// Delay between migration progress messages from the Raft leader to a follower, and between a
/// follower's attempts to subscribe to them. Half of the interval at which agents report, so that a
/// follower adds little delay.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The latest reported progress of each running migration.
#[derive(Debug, Clone, Default)]
pub struct ProgressTracker {
    latest: watch::Sender<TransferProgress>,
}

/// The sending half of the stream of migration progress from the Raft leader to a follower.
pub type ProgressSender = mpsc::Sender<Result<TransferProgress, Status>>;

impl ProgressTracker {
    /// Records the progress that an agent reported for a migration.
    pub fn record(&self, id: MigrationId, progress: TransferStatus) {
        self.latest.send_if_modified(|progress_by_id| {
            progress_by_id.insert(id, progress.clone()) != Some(progress)
        });
    }

    /// Drops the progress of migrations for which `is_open` returns false.
    pub fn retain(&self, is_open: impl Fn(MigrationId) -> bool) {
        self.latest.send_if_modified(|progress_by_id| {
            let before = progress_by_id.len();
            progress_by_id.retain(|id, _| is_open(*id));
            progress_by_id.len() < before
        });
    }

    /// Drops the recorded progress of all migrations.
    pub fn clear(&self) {
        self.retain(|_| false);
    }

    /// Subscribes to changes in the transfer progress of migrations.
    pub fn subscribe(&self) -> watch::Receiver<TransferProgress> {
        self.latest.subscribe()
    }

    /// Returns a migration's latest progress.
    pub fn of(&self, id: MigrationId) -> Option<TransferStatus> {
        self.latest.borrow().get(&id).cloned()
    }

    fn replace(&self, progress_by_id: TransferProgress) {
        self.latest.send_if_modified(|old| {
            let changed = *old != progress_by_id;
            *old = progress_by_id;
            changed
        });
    }
}

/// Streams rate-limited migration progress updates to one Raft follower, until this scheduler loses
/// leadership.
pub async fn stream_to_follower(cluster: Cluster, transfers: ProgressTracker, to: ProgressSender) {
    let mut progress_by_id = transfers.subscribe();
    let mut raft_status = cluster.handle().subscribe_status();
    loop {
        let message = progress_by_id.borrow_and_update().clone();
        if to.send(Ok(message)).await.is_err() {
            return;
        }

        tokio::time::sleep(PROGRESS_INTERVAL).await;
        // Cancel safe: all three arms only signal a change.
        tokio::select! {
            changed = progress_by_id.changed() => if changed.is_err() { return },
            _ = raft_status.wait_for(|raft_status| !raft_status.is_leader) => return,
            () = to.closed() => return,
        }
    }
}

/// Mirrors the leader's migration progress while this scheduler is a follower. Never returns.
pub async fn follow_leader(cluster: Cluster, transfers: ProgressTracker) {
    loop {
        if let Some(leader) = cluster.leader_channel() {
            let stream = RaftServiceClient::new(leader).transfers(wire::TransfersRequest {}).await;
            if let Ok(stream) = stream {
                copy(stream.into_inner(), &transfers).await;
            }
            transfers.clear();
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

async fn copy(mut stream: Streaming<TransferProgress>, transfers: &ProgressTracker) {
    loop {
        match stream.message().await {
            Ok(Some(progress_by_id)) => transfers.replace(progress_by_id),
            Err(error) if error.code() == Code::InvalidArgument => {
                tracing::warn!(%error, "received invalid migration progress from the leader");
                return;
            }
            Ok(None) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use dray_proto::json::{from_json, to_json};

    use super::*;

    #[test]
    fn progress_round_trips_and_is_pruned() {
        let transfers = ProgressTracker::default();
        let progress = TransferStatus { round: 2, remaining_bytes: 7, ..TransferStatus::default() };
        let mut receiver = transfers.subscribe();
        transfers.record(MigrationId(1), progress.clone());
        transfers.record(MigrationId(2), TransferStatus::default());
        assert!(receiver.has_changed().unwrap());

        let progress_by_id = receiver.borrow_and_update().clone();
        assert_eq!(from_json(&to_json(&progress_by_id), "json"), Ok(progress_by_id));
        transfers.record(MigrationId(1), progress);
        assert!(!receiver.has_changed().unwrap());
        transfers.retain(|id| id == MigrationId(1));

        assert_eq!(receiver.borrow_and_update().len(), 1);
    }
}
