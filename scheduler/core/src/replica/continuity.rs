//! Detects a peer of another cluster, and a data directory that was restored from an old copy.
//!
//! Raft assumes that disks never forget. When one has, raft-rs panics, or joins two histories that use the same terms and indexes.
//! So every message has a header with its sender's log position, and is checked before Raft sees it.

use super::Fatal;
use crate::state::Identity;
use dray_model::{ClusterId, LogPosition};
use raft::prelude::{Message, MessageType};

const POSITION_BYTES: usize = 32;

/// What precedes every Raft message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The last command that the sender has applied.
    pub(super) sender: LogPosition,
    /// A position that the receiver has sent, and that the sender's log lacks. Only the voter that is further ahead can tell.
    pub(super) disputed: Option<LogPosition>,
}

/// What to do with a message.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Hand it to Raft.
    Step,
    /// Drop it.
    Ignore,
    /// Drop it, and tell the sender that its position isn't in this log.
    Dispute,
    /// This voter must stop.
    Stop(Fatal),
}

/// What a voter knows of its own log.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnLog<'a> {
    pub(super) identity: &'a Identity,
    pub(super) term: u64,
    pub(super) last_index: u64,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = |at: LogPosition| [at.cluster.0, at.generation, at.leadership, at.index];
        let numbers = [numbers(self.sender), self.disputed.map_or([0; 4], numbers)];
        numbers.into_iter().flatten().flat_map(u64::to_be_bytes).collect()
    }

    /// Returns the header and the rest.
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

/// Decides on a message from the same cluster. If two histories differ, the voter that doesn't lead stops, with its data intact.
pub(super) fn judge(own: OwnLog<'_>, header: &Header, message: &Message) -> Verdict {
    let (kind, leader) = (message.get_msg_type(), message.from);
    let is_from_leader = message.term >= own.term
        && matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot);
    let contains = |position: &LogPosition| own.identity.check_contains(Some(position)).is_ok();
    let applied = own.identity.position().map_or(0, |position| position.index);
    let is_foreign = header.sender.index <= applied && !contains(&header.sender);
    let fork = if is_foreign { Some(header.sender) } else { header.disputed.filter(contains) };
    match fork {
        Some(position) if is_from_leader => Verdict::Stop(Fatal::Forked { leader, index: position.index }),
        Some(_) if is_foreign => Verdict::Dispute,
        Some(_) => Verdict::Ignore,
        // A heartbeat's commit index is never beyond what its receiver has acknowledged.
        None if is_from_leader && kind == MessageType::MsgHeartbeat && message.commit > own.last_index => {
            Verdict::Stop(Fatal::LostEntries { leader, acknowledged: message.commit, last: own.last_index })
        }
        // The follower has committed more than this leader has ever held. This leader's first command will show it the fork.
        None if kind == MessageType::MsgAppendResponse
            && message.term == own.term
            && message.index > own.last_index =>
        {
            Verdict::Ignore
        }
        None => Verdict::Step,
    }
}
