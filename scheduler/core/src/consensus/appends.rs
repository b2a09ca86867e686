//! Merges a leader's consecutive appends to one follower, so that a batch of proposals takes one
//! round trip.
//!
//! raft-rs has `batch_append` for this, but it adds entries to an empty append without comparing
//! their positions.

use raft::prelude::{Message, MessageType};

/// The entries of one message have at most this size, unless there is only one. etcd has the same
/// limit.
pub(super) const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Keeps the order of the messages to each follower.
pub(super) fn merge(messages: Vec<Message>) -> Vec<Message> {
    let mut merged: Vec<Message> = Vec::new();
    for message in messages {
        match merged.iter_mut().rfind(|earlier| earlier.to == message.to) {
            Some(earlier) if continues(earlier, &message) => {
                earlier.commit = message.commit;
                earlier.entries.extend(message.entries);
            }
            Some(_) | None => merged.push(message),
        }
    }
    merged
}

/// Whether `second` appends right behind the entries of `first`, and both fit into one message.
fn continues(first: &Message, second: &Message) -> bool {
    let are_appends = first.get_msg_type() == MessageType::MsgAppend
        && second.get_msg_type() == MessageType::MsgAppend;
    let end_of_first = match first.entries.last() {
        Some(last) => (last.index, last.term),
        None => (first.index, first.log_term),
    };

    are_appends
        && first.term == second.term
        && end_of_first == (second.index, second.log_term)
        && entry_bytes(first) + entry_bytes(second) <= MESSAGE_BYTES_MAX
}

fn entry_bytes(message: &Message) -> u64 {
    message.entries.iter().map(|entry| entry.data.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use raft::prelude::Entry;

    use super::*;

    /// Returns an append of `count` entries behind `index`.
    fn append(to: u64, index: u64, count: u64) -> Message {
        let entries =
            (1..=count).map(|i| Entry { index: index + i, term: 1, ..Entry::default() }).collect();
        let mut message =
            Message { to, term: 1, index, log_term: 1, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message
    }

    #[test]
    fn adjacent_appends_to_one_follower_are_merged() {
        let commit = |message| Message { commit: 6, ..message };
        let messages =
            vec![append(2, 5, 1), append(3, 5, 1), append(2, 6, 2), commit(append(2, 8, 0))];

        assert_eq!(merge(messages), [commit(append(2, 5, 3)), append(3, 5, 1)]);
    }

    #[test]
    fn other_appends_stay_apart() {
        let mut large = append(2, 5, 1);
        large.entries[0].data = vec![0; 2 << 20];

        for second in
            [append(2, 3, 1), append(2, 6, 1), Message { term: 2, ..append(2, 5, 1) }, large]
        {
            let messages = vec![append(2, 5, 0), second];
            assert_eq!(merge(messages.clone()), messages);
        }
    }
}
