//! The outputs of a replica, which the host must perform in order: persist, then send, then respond.

use super::SnapshotDraft;
use crate::outcome::{AffectedNodes, Change, Reply};
use crate::refusal::Refusal;
use std::sync::Arc;

/// The work that results from a replica's latest inputs. The host must handle the fields in order, and must
/// stop if persisting fails.
#[derive(Debug, Default)]
pub struct Effects {
    /// A leader's messages to its followers, which may be sent before or while `persist` is written. The
    /// followers' disks then work in parallel with the leader's (Ongaro's thesis, 10.2.1).
    pub early: Vec<Envelope>,
    /// The data to make durable before handling the remaining fields.
    pub persist: Persist,
    /// Messages to send once `persist` is durable. Losing them is harmless, but sending them earlier is not.
    pub messages: Vec<Envelope>,
    /// Responses to proposals, to deliver after sending `messages`.
    pub responses: Vec<ProposalResponse>,
    /// Reads that may now be served from this replica's state.
    pub reads: Vec<ReadResponse>,
    /// The changes made by each applied entry, for watchers.
    pub applied: Vec<AppliedEntry>,
    /// A snapshot that is due, to be serialized in the background.
    pub draft: Option<SnapshotDraft>,
    /// Whether the whole state was replaced by a leader's snapshot. Watchers have then missed changes and
    /// must resync.
    pub restored: bool,
}

/// The data that must be durable before any other effect. Write it in one transaction, in field order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Persist {
    /// Replaces the stored snapshot. For a local snapshot, these are the bytes of [`super::EncodedSnapshot`], which
    /// the host may have written already.
    pub snapshot: Option<Arc<Vec<u8>>>,
    /// Delete all stored entries with a lower index.
    pub first_kept: Option<u64>,
    /// Whether to delete all stored entries.
    pub clear_entries: bool,
    /// Entries to store, replacing all stored entries from the first one's index onward.
    pub entries: Vec<LogEntry>,
    /// Replaces the stored hard state.
    pub hard_state: Option<Vec<u8>>,
}

impl Persist {
    /// Whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        *self == Persist::default()
    }
}

/// A Raft log entry, encoded for storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    /// Opaque bytes, to be passed back unchanged after a restart.
    pub bytes: Vec<u8>,
}

/// The data that the host has persisted and reads back at startup. It is opaque to the host.
#[derive(Debug, Clone, Default)]
pub struct Recovered {
    pub snapshot: Option<Vec<u8>>,
    /// The stored entries, in index order.
    pub entries: Vec<Vec<u8>>,
    pub hard_state: Option<Vec<u8>>,
}

/// A message to another voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The recipient's Raft id.
    pub to: u64,
    /// The bytes to pass to the recipient's [`super::Replica::step`].
    pub bytes: Vec<u8>,
    /// Whether the message contains a snapshot. If so, the host must report the delivery result with
    /// [`super::Replica::snapshot_sent`].
    pub snapshot: bool,
}

/// Identifies a pending proposal or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The response to a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposalResponse {
    pub ticket: Ticket,
    pub result: Result<AppliedProposal, LeadershipLost>,
}

/// A proposal that was committed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedProposal {
    /// The proposal's log index.
    pub index: u64,
    pub result: Result<Reply, Refusal>,
}

/// Why a proposal or read was interrupted by a change of leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipLost {
    /// Another leader's entry replaced the proposal, so it wasn't applied.
    #[error("the leader changed; the command was not applied")]
    Dropped,
    /// This replica lost leadership before it learned the outcome.
    #[error(
        "the leader changed; the command may or may not have been applied, so retry it with the same request id"
    )]
    Unknown,
}

/// The response to a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadResponse {
    pub ticket: Ticket,
    /// The index that a replica must have applied to serve the read, which this replica has. An error if
    /// leadership was lost.
    pub index: Result<u64, LeadershipLost>,
}

/// The changes made by one applied log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedEntry {
    pub index: u64,
    /// The objects that the entry wrote or removed.
    pub changes: Vec<Change>,
    /// The nodes whose assignments may have changed.
    pub affected: AffectedNodes,
}
