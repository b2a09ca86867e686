//! Detects peers from another cluster, and data directories that were restored from an old backup.
//!
//! Raft assumes that persisted data is never lost. If it is, raft-rs panics or merges two histories
//! that use the same terms and indexes. So every message carries a header with its sender's log
//! position, which is checked before Raft sees the message.
//!
//! A scheduler whose log or state contradicts the leader's is quarantined.

use dray_model::{ClusterId, LogPosition};
use raft::prelude::{Message, MessageType};

use super::FatalError;
use crate::state::ClusterIdentity;

const POSITION_BYTES: usize = 32;

/// The header that precedes every Raft message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Raft log position of the last command that the message's sender has applied.
    pub(super) sender: LogPosition,
    /// A Raft log position that this message's receiver reported earlier and that the sender's log
    /// doesn't contain. It tells the receiver that their logs have forked, which only the voter
    /// that is further ahead can detect.
    pub(super) disputed: Option<LogPosition>,
}

/// How to handle an incoming Raft message.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Pass the message to Raft.
    Step,
    /// Drop the incoming Raft message.
    Ignore,
    /// Drop the Raft message, and notify the sender that this voter's log doesn't contain the
    /// sender's log position.
    Dispute,
    /// Stop this Raft voter with a fatal error, because its log contradicts the leader's.
    Stop(FatalError),
}

/// The properties of the local Raft log that incoming messages are checked against, to detect
/// forked or lost history.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnLog<'a> {
    pub(super) identity: &'a ClusterIdentity,
    pub(super) term: u64,
    pub(super) last_index: u64,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = |at: LogPosition| [at.cluster.0, at.generation, at.leadership, at.index];
        let numbers = [numbers(self.sender), self.disputed.map_or([0; 4], numbers)];
        numbers.into_iter().flatten().flat_map(u64::to_be_bytes).collect()
    }

    /// Decodes the header at the start of a Raft message. Returns the header and the remaining
    /// bytes.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Header, &[u8])> {
        let (sender, rest) = bytes.split_first_chunk()?;
        let (disputed, rest) = rest.split_first_chunk()?;
        // Generations start at 1.
        let disputed = Some(decode_position(disputed)).filter(|at| at.generation > 0);
        Some((Header { sender: decode_position(sender), disputed }, rest))
    }
}

fn decode_position(bytes: &[u8; POSITION_BYTES]) -> LogPosition {
    let number = |at: usize| u64::from_be_bytes(bytes.as_chunks().0[at]);
    LogPosition {
        cluster: ClusterId(number(0)),
        generation: number(1),
        leadership: number(2),
        index: number(3),
    }
}

/// Decides how to handle a Raft message from the same cluster. If the leader's and a follower's log
/// histories differ, the follower stops and keeps its data intact.
pub(super) fn check_message(own: OwnLog<'_>, header: &Header, message: &Message) -> Verdict {
    let kind = message.get_msg_type();
    // This name is for the fatal errors below, which only a message from the leader can cause.
    let leader = message.from;
    let is_from_leader = message.term >= own.term
        && matches!(
            kind,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );

    // Only the voter that is further ahead can detect a fork. If this voter has applied at least as
    // much as the sender, its log must contain the sender's position. Otherwise the logs have
    // forked: stop if the sender is the leader, and else tell the sender about the fork.
    let contains = |position: &LogPosition| own.identity.check_contains(Some(position)).is_ok();
    let applied_index = own.identity.position().map_or(0, |position| position.index);
    if header.sender.index <= applied_index && !contains(&header.sender) {
        let forked = FatalError::Forked { leader, index: header.sender.index };
        return if is_from_leader { Verdict::Stop(forked) } else { Verdict::Dispute };
    }

    // If the sender is further ahead, it has made the check above, and reports a position of this
    // voter that its own log lacks. That proves a fork if this log still contains the position.
    if let Some(disputed) = header.disputed.filter(contains) {
        let forked = FatalError::Forked { leader, index: disputed.index };
        return if is_from_leader { Verdict::Stop(forked) } else { Verdict::Ignore };
    }

    // A heartbeat's commit index is never beyond what its receiver has acknowledged. So if this log
    // is shorter, it has lost entries.
    if is_from_leader && kind == MessageType::MsgHeartbeat && message.commit > own.last_index {
        return Verdict::Stop(FatalError::LostEntries {
            leader,
            acknowledged: message.commit,
            last: own.last_index,
        });
    }

    // A follower acknowledges entries beyond the end of this leader's log, so the logs have forked.
    // Keep that message from Raft. The follower will detect the fork and stop once this leader has
    // applied its first command.
    if kind == MessageType::MsgAppendResponse
        && message.term == own.term
        && message.index > own.last_index
    {
        return Verdict::Ignore;
    }

    Verdict::Step
}
