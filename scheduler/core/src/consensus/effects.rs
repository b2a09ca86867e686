//! The outputs of the sans-I/O Raft replica, which its caller must perform in order: write to disk,
//! then send messages, then respond to clients.

use std::sync::Arc;

use super::SnapshotDraft;
use crate::outcome::OpResult;
use crate::outcome::{AffectedNodes, Change};

/// The I/O work that results from a Raft replica's latest inputs. The caller must handle the fields
/// in order, and must stop if writing to disk fails.
#[derive(Debug, Default)]
pub struct Effects {
    /// A Raft leader's messages to its followers, which may be sent before or while the `persist`
    /// field is written to disk. The followers' disks then work in parallel with the leader's
    /// (Ongaro's thesis, 10.2.1).
    pub early: Vec<Envelope>,
    /// The Raft data to write to disk before any messages (except `early` ones) or responses are
    /// sent.
    pub persist: Persist,
    /// Raft messages to send once the `persist` field is on disk. Losing them is harmless, but
    /// sending them earlier is not.
    pub messages: Vec<Envelope>,
    /// Responses to Raft proposals, to deliver after the Raft messages in `messages` are sent.
    pub responses: Vec<ProposalResponse>,
    /// Linearizable reads that may now be served from this scheduler's copy of the cluster state.
    pub reads: Vec<ReadResponse>,
    /// The changes that each applied Raft log entry made to the cluster state, for notifying
    /// watchers.
    pub applied: Vec<AppliedEntry>,
    /// A copy of the cluster state if a Raft snapshot is due, to be serialized in the background.
    pub snapshot_draft: Option<SnapshotDraft>,
    /// Whether the whole cluster state was replaced by a Raft snapshot from the leader. Watchers
    /// have then missed changes and must resync.
    pub restored: bool,
}

impl Effects {
    /// Whether the caller has nothing to do.
    pub(super) fn is_empty(&self) -> bool {
        self.persist.is_empty()
            && self.early.is_empty()
            && self.messages.is_empty()
            && self.responses.is_empty()
            && self.reads.is_empty()
            && self.applied.is_empty()
            && self.snapshot_draft.is_none()
            && !self.restored
    }
}

/// The Raft data that must be on disk before the messages and responses that depend on it are sent.
/// Write it in one transaction, in field order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Persist {
    /// Replaces the Raft snapshot and all log entries on disk. For a snapshot that this scheduler
    /// took itself, these are the bytes of [`super::EncodedSnapshot`], which the caller may have
    /// written already.
    pub snapshot: Option<Arc<Vec<u8>>>,
    /// Raft log entries to store, replacing all stored entries from the first one's index onward.
    pub entries: Vec<LogEntry>,
    /// Replaces the stored Raft hard state (term, vote and commit index).
    pub hard_state: Option<Vec<u8>>,
}

impl Persist {
    /// Whether there is no Raft data to write to disk.
    pub fn is_empty(&self) -> bool {
        *self == Persist::default()
    }
}

/// A Raft log entry, encoded for storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    /// The encoded Raft log entry. Storage treats it as opaque, and passes it back unchanged after
    /// a restart.
    pub bytes: Vec<u8>,
}

/// The Raft data that a scheduler reads back from disk at startup. It is opaque to the storage
/// layer.
#[derive(Debug, Clone, Default)]
pub struct Recovered {
    pub snapshot: Option<Vec<u8>>,
    /// The stored Raft log entries, in index order.
    pub entries: Vec<Vec<u8>>,
    pub hard_state: Option<Vec<u8>>,
}

/// An encoded Raft message to another voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The recipient's Raft id.
    pub to: u64,
    /// The encoded Raft message, to pass to the recipient's [`super::RaftReplica::step`].
    pub bytes: Vec<u8>,
    /// Whether the message contains a Raft snapshot. If so, the code that sends it must report the
    /// delivery result with [`super::RaftReplica::snapshot_sent`].
    pub snapshot: bool,
}

/// Identifies a pending Raft proposal or linearizable read, so that its response can be matched to
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The outcome of a command that was proposed to Raft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposalResponse {
    pub ticket: Ticket,
    pub result: Result<AppliedProposal, LeadershipLost>,
}

/// A Raft proposal that was committed, and applied to the cluster state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedProposal {
    /// The index of the proposed command in the Raft log.
    pub index: u64,
    pub result: OpResult,
}

/// Why a Raft proposal or linearizable read was interrupted by a change of leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipLost {
    /// Another Raft leader's log entry replaced the proposed command, so it wasn't applied.
    #[error("the Raft leader changed, and the command was not applied; retry it")]
    Dropped,
    /// This scheduler lost Raft leadership before it learned the outcome of the proposal or read.
    #[error(
        "the leader changed; the command may or may not have been applied, so retry it with the \
         same request id"
    )]
    Unknown,
}

/// The response to a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadResponse {
    pub ticket: Ticket,
    /// The Raft log index that a scheduler must have applied to serve the linearizable read. This
    /// scheduler has already applied it. An error if leadership was lost.
    pub index: Result<u64, LeadershipLost>,
}

/// The changes that one applied Raft log entry made to the cluster state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedEntry {
    pub index: u64,
    /// The cluster's clock after the entry.
    pub clock_ms: u64,
    /// The API objects (workloads, tasks and so on) that the Raft log entry wrote or removed.
    pub changes: Vec<Change>,
    /// The nodes whose assignments (what each must run and know) the Raft log entry may have
    /// changed.
    pub affected: AffectedNodes,
}
