//! Live progress of migrations. Agents report it to the leader, the leader streams it to the followers, and
//! every scheduler shows it to users. It is kept only in memory: no decision depends on it, and a new leader
//! receives it within a second.

use crate::cluster::Cluster;
use dray_model::Migration;
use dray_model::ids::MigrationId;
use dray_model::migration::Progress;
use dray_proto::convert::Invalid;
use dray_proto::v1 as wire;
use dray_proto::v1::raft_client::RaftClient;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// Delay between progress messages to a follower, and between a follower's attempts to subscribe to the
/// leader.
const PAUSE: Duration = Duration::from_millis(250);

/// The latest reported progress of each running migration.
#[derive(Debug, Clone)]
pub struct Transfers {
    board: Arc<watch::Sender<Board>>,
}

/// Transfer progress by migration ID.
pub type Board = BTreeMap<MigrationId, Progress>;

/// The sending half of a follower's progress stream.
pub type Told = mpsc::Sender<Result<wire::TransferProgress, Status>>;

impl Default for Transfers {
    fn default() -> Transfers {
        Transfers { board: Arc::new(watch::Sender::new(Board::new())) }
    }
}

impl Transfers {
    /// Records the progress that an agent reported for a migration.
    pub fn note(&self, id: MigrationId, progress: Progress) {
        self.board.send_if_modified(|board| board.insert(id, progress) != Some(progress));
    }

    /// Drops the progress of migrations for which `is_open` returns false.
    pub fn keep(&self, is_open: impl Fn(MigrationId) -> bool) {
        self.board.send_if_modified(|board| {
            let before = board.len();
            board.retain(|id, _| is_open(*id));
            board.len() < before
        });
    }

    /// Drops all recorded progress.
    pub fn clear(&self) {
        self.keep(|_| false);
    }

    /// Subscribes to progress changes.
    pub fn subscribe(&self) -> watch::Receiver<Board> {
        self.board.subscribe()
    }

    /// Renders a migration for the API, including its transfer progress.
    pub fn render(&self, migration: &Migration) -> wire::Migration {
        let progress = self.board.borrow().get(&migration.id).copied();
        wire::Migration {
            progress: progress.filter(|_| migration.has_progress()).map(Into::into),
            ..migration.clone().into()
        }
    }

    /// Returns the IDs of the migrations that have recorded progress.
    pub fn open(&self) -> Vec<MigrationId> {
        self.board.borrow().keys().copied().collect()
    }

    fn replace(&self, board: Board) {
        self.board.send_if_modified(|old| {
            let changed = *old != board;
            *old = board;
            changed
        });
    }
}

/// Converts the progress of all migrations to its protobuf message.
pub fn to_wire(board: &Board) -> wire::TransferProgress {
    let migrations = board.iter().map(|(id, progress)| (*id, *progress).into());
    wire::TransferProgress { migrations: migrations.collect() }
}

fn from_wire(message: wire::TransferProgress) -> Result<Board, Invalid> {
    message.migrations.into_iter().map(TryInto::try_into).collect()
}

/// Streams rate-limited progress updates to one follower, until this scheduler loses leadership.
pub async fn tell(cluster: Cluster, transfers: Transfers, to: Told) {
    let (mut board, mut standing) = (transfers.subscribe(), cluster.handle().subscribe_standing());
    loop {
        let message = to_wire(&board.borrow_and_update());
        if to.send(Ok(message)).await.is_err() {
            return;
        }
        tokio::time::sleep(PAUSE).await;
        // Cancel safe: all three arms only signal a change.
        tokio::select! {
            changed = board.changed() => if changed.is_err() { return },
            _ = standing.wait_for(|standing| !standing.leads) => return,
            () = to.closed() => return,
        }
    }
}

/// Mirrors the leader's migration progress while this scheduler is a follower. Never returns.
pub async fn follow(cluster: Cluster, transfers: Transfers) {
    loop {
        if let Some(leader) = cluster.leader_channel() {
            let stream = RaftClient::new(leader).transfers(wire::TransfersRequest {}).await;
            if let Ok(stream) = stream {
                copy(stream.into_inner(), &transfers).await;
            }
            transfers.clear();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn copy(mut stream: Streaming<wire::TransferProgress>, transfers: &Transfers) {
    while let Ok(Some(message)) = stream.message().await {
        match from_wire(message).map_err(Status::from) {
            Ok(board) => transfers.replace(board),
            Err(status) => return tracing::warn!("received invalid migration progress from the leader: {}", status.message()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_board_survives_the_wire_and_forgets_what_is_over() {
        let transfers = Transfers::default();
        let progress = Progress { round: 2, remaining_bytes: 7, ..Progress::default() };
        let mut hears = transfers.subscribe();
        transfers.note(MigrationId(1), progress);
        transfers.note(MigrationId(2), Progress::default());
        assert!(hears.has_changed().unwrap());
        let board = hears.borrow_and_update().clone();
        assert_eq!(from_wire(to_wire(&board)).unwrap(), board);
        transfers.note(MigrationId(1), progress);
        assert!(!hears.has_changed().unwrap());
        transfers.keep(|id| id == MigrationId(1));
        assert_eq!(hears.borrow_and_update().len(), 1);
    }
}
