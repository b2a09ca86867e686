//! Tracks which nodes subscribe to which IP addresses, and the updates pending for each node.
//!
//! Only the latest location of an address matters, so pending updates are a set of addresses. The memory used
//! for a slow node is therefore bounded by the size of its subscription.

use dray_model::NodeName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum number of addresses that one node may subscribe to: a quarter of the largest cluster's addresses.
pub(super) const FOLLOWED_MAX: usize = 16_384;

/// Identifies one node's endpoint stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamId(u64);

/// A node tried to subscribe to more than `FOLLOWED_MAX` addresses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{node} cannot subscribe to {asked} addresses: the limit is {FOLLOWED_MAX}; unsubscribe from unused addresses")]
pub(super) struct TooMany {
    node: NodeName,
    asked: usize,
}

/// All endpoint streams, indexed by node and by subscribed address.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// The ID of the next stream.
    next: u64,
    streams: BTreeMap<StreamId, Follower>,
    of_node: BTreeMap<NodeName, StreamId>,
    of_address: BTreeMap<Ipv4Addr, BTreeSet<StreamId>>,
}

#[derive(Debug)]
struct Follower {
    node: NodeName,
    follows: BTreeSet<Ipv4Addr>,
    /// The subscribed addresses whose location has yet to be sent.
    owed: BTreeSet<Ipv4Addr>,
    /// Notified when `owed` gains an address, and when the stream ends.
    wake: Arc<Notify>,
}

impl Follower {
    fn owe(&mut self, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        self.owed.extend(addresses);
        self.wake.notify_one();
    }
}

impl Followers {
    /// Opens a stream for a node, and closes the node's previous stream.
    pub(super) fn begin(&mut self, node: NodeName) -> (StreamId, Arc<Notify>) {
        if let Some(former) = self.of_node.get(&node).copied() {
            self.end(former);
        }
        let (stream, wake) = (StreamId(self.next), Arc::new(Notify::new()));
        self.next += 1;
        self.of_node.insert(node.clone(), stream);
        let (follows, owed) = (BTreeSet::new(), BTreeSet::new());
        self.streams.insert(stream, Follower { node, follows, owed, wake: wake.clone() });
        (stream, wake)
    }

    /// Closes a stream and drops its subscriptions. Idempotent.
    pub(super) fn end(&mut self, stream: StreamId) {
        let Some(follower) = self.streams.remove(&stream) else { return };
        self.of_node.remove(&follower.node);
        follower.follows.iter().for_each(|address| self.forget(*address, stream));
        follower.wake.notify_one();
    }

    /// Subscribes a stream to addresses. Their locations are sent now and whenever they move.
    ///
    /// # Errors
    /// Fails without changing anything if the subscription limit would be exceeded.
    pub(super) fn follow(&mut self, stream: StreamId, wanted: BTreeSet<Ipv4Addr>) -> Result<(), TooMany> {
        let Some(follower) = self.streams.get_mut(&stream) else { return Ok(()) };
        let asked = follower.follows.union(&wanted).count();
        if asked > FOLLOWED_MAX {
            return Err(TooMany { node: follower.node.clone(), asked });
        }
        if wanted.is_empty() {
            return Ok(());
        }
        for address in &wanted {
            self.of_address.entry(*address).or_default().insert(stream);
        }
        follower.follows.extend(&wanted);
        follower.owe(wanted);
        Ok(())
    }

    /// Unsubscribes a stream from addresses.
    pub(super) fn leave(&mut self, stream: StreamId, unwanted: &BTreeSet<Ipv4Addr>) {
        let Some(follower) = self.streams.get_mut(&stream) else { return };
        follower.follows.retain(|address| !unwanted.contains(address));
        follower.owed.retain(|address| !unwanted.contains(address));
        unwanted.iter().for_each(|address| self.forget(*address, stream));
    }

    fn forget(&mut self, address: Ipv4Addr, stream: StreamId) {
        if let Some(streams) = self.of_address.get_mut(&address) {
            streams.remove(&stream);
            if streams.is_empty() {
                self.of_address.remove(&address);
            }
        }
    }

    /// Queues an update for every subscriber of the moved addresses.
    pub(super) fn moved(&mut self, addresses: &BTreeSet<Ipv4Addr>) {
        for address in addresses {
            for stream in self.of_address.get(address).into_iter().flatten() {
                if let Some(follower) = self.streams.get_mut(stream) {
                    follower.owe([*address]);
                }
            }
        }
    }

    /// Takes a stream's pending addresses. Returns `None` if the stream is closed.
    pub(super) fn take_owed(&mut self, stream: StreamId) -> Option<BTreeSet<Ipv4Addr>> {
        self.streams.get_mut(&stream).map(|follower| std::mem::take(&mut follower.owed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 88, 0, 0)) + number)
    }

    fn addresses(numbers: impl IntoIterator<Item = u32>) -> BTreeSet<Ipv4Addr> {
        numbers.into_iter().map(address).collect()
    }

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    #[test]
    fn only_followers_of_an_address_are_told() {
        let mut followers = Followers::default();
        let (one, _) = followers.begin(node("node-1"));
        let (two, _) = followers.begin(node("node-2"));
        followers.follow(one, addresses([1, 2])).unwrap();
        followers.follow(two, addresses([2, 3])).unwrap();
        assert_eq!(followers.take_owed(one), Some(addresses([1, 2])), "each address is sent once on subscription");
        assert_eq!(followers.take_owed(two), Some(addresses([2, 3])));
        followers.moved(&addresses([1, 4]));
        followers.moved(&addresses([1, 2]));
        followers.leave(two, &addresses([2]));
        assert_eq!(followers.take_owed(one), Some(addresses([1, 2])));
        assert_eq!(followers.take_owed(two), Some(addresses([])));
    }

    #[test]
    fn nothing_is_left_of_a_stream_that_ended() {
        let mut followers = Followers::default();
        let (first, _) = followers.begin(node("node-1"));
        followers.follow(first, addresses([1])).unwrap();
        let (second, _) = followers.begin(node("node-1"));
        assert_eq!(followers.take_owed(first), None, "a node has one stream");
        followers.follow(second, addresses([2])).unwrap();
        followers.end(first);
        followers.moved(&addresses([1, 2]));
        assert_eq!(followers.take_owed(second), Some(addresses([2])));
        followers.end(second);
        assert!(
            followers.streams.is_empty() && followers.of_node.is_empty() && followers.of_address.is_empty()
        );
    }

    #[test]
    fn a_node_can_t_follow_everything() {
        let mut followers = Followers::default();
        let (stream, _) = followers.begin(node("node-1"));
        let most = u32::try_from(FOLLOWED_MAX).unwrap();
        followers.follow(stream, addresses(0..most)).unwrap();
        followers.follow(stream, addresses(0..most)).unwrap();
        assert!(followers.follow(stream, addresses([most])).is_err());
        followers.leave(stream, &addresses([0]));
        followers.follow(stream, addresses([most])).unwrap();
    }
}
