//! Tracks which nodes subscribe to which IP addresses, and the updates pending for each node.
//!
//! Only the latest location of an address matters, so pending updates are a set of addresses. The
//! memory used for a slow node is therefore bounded by the size of its subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use dray_model::NodeName;
use tokio::sync::Notify;

/// Maximum number of IP addresses whose location (hosting node) one node may subscribe to: a
/// quarter of the largest cluster's addresses.
pub(super) const SUBSCRIPTIONS_MAX: usize = 16_384;

/// Identifies the gRPC stream on which one node receives endpoint locations (which node hosts which
/// IP address).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamId(u64);

/// A node tried to subscribe to the locations of more than `SUBSCRIPTIONS_MAX` IP addresses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{node} cannot subscribe to {requested} addresses: the limit is {SUBSCRIPTIONS_MAX}; \
     unsubscribe from unused addresses"
)]
pub(super) struct TooManySubscriptions {
    node: NodeName,
    requested: usize,
}

/// All streams on which nodes receive endpoint locations, indexed by node and by subscribed IP
/// address.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    /// The ID for the next stream of endpoint locations that a node opens.
    next: u64,
    streams: BTreeMap<StreamId, Subscriber>,
    by_node: BTreeMap<NodeName, StreamId>,
    by_address: BTreeMap<Ipv4Addr, BTreeSet<StreamId>>,
}

#[derive(Debug)]
struct Subscriber {
    node: NodeName,
    addresses: BTreeSet<Ipv4Addr>,
    /// The subscribed IP addresses whose location (hosting node) has yet to be sent to the
    /// subscriber.
    pending: BTreeSet<Ipv4Addr>,
    /// Notified when a subscribed IP address has a location update to send, and when the
    /// subscriber's stream ends.
    wake: Arc<Notify>,
}

impl Subscriber {
    fn mark_pending(&mut self, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        self.pending.extend(addresses);
        self.wake.notify_one();
    }
}

impl Subscribers {
    /// Opens a stream of endpoint locations for a node, and closes the node's previous stream.
    pub(super) fn open(&mut self, node: NodeName) -> (StreamId, Arc<Notify>) {
        if let Some(former) = self.by_node.get(&node).copied() {
            self.close(former);
        }

        let stream = StreamId(self.next);
        let wake = Arc::new(Notify::new());
        self.next += 1;
        self.by_node.insert(node.clone(), stream);

        let addresses = BTreeSet::new();
        let pending = BTreeSet::new();
        self.streams.insert(stream, Subscriber { node, addresses, pending, wake: wake.clone() });

        (stream, wake)
    }

    /// Closes a node's stream of endpoint locations and drops its subscriptions. Idempotent.
    pub(super) fn close(&mut self, stream: StreamId) {
        let Some(subscriber) = self.streams.remove(&stream) else { return };
        self.by_node.remove(&subscriber.node);
        for address in subscriber.addresses.iter() {
            self.forget(*address, stream);
        }
        subscriber.wake.notify_one();
    }

    /// Subscribes a node's stream to IP addresses. Which node hosts each address is sent now, and
    /// again whenever the address moves.
    ///
    /// # Errors
    /// Fails without changing anything if the subscription limit would be exceeded.
    pub(super) fn subscribe(
        &mut self,
        stream: StreamId,
        wanted: BTreeSet<Ipv4Addr>,
    ) -> Result<(), TooManySubscriptions> {
        // The stream may have been closed meanwhile, for example because its node opened a new one.
        let Some(subscriber) = self.streams.get_mut(&stream) else { return Ok(()) };
        let total = subscriber.addresses.union(&wanted).count();
        if total > SUBSCRIPTIONS_MAX {
            return Err(TooManySubscriptions { node: subscriber.node.clone(), requested: total });
        }
        if wanted.is_empty() {
            return Ok(());
        }

        for address in &wanted {
            self.by_address.entry(*address).or_default().insert(stream);
        }

        subscriber.addresses.extend(&wanted);
        subscriber.mark_pending(wanted);
        Ok(())
    }

    /// Stops sending location updates for the given IP addresses on a node's stream.
    pub(super) fn unsubscribe(&mut self, stream: StreamId, unwanted: &BTreeSet<Ipv4Addr>) {
        let Some(subscriber) = self.streams.get_mut(&stream) else { return };
        subscriber.addresses.retain(|address| !unwanted.contains(address));
        subscriber.pending.retain(|address| !unwanted.contains(address));
        for address in unwanted.iter() {
            self.forget(*address, stream);
        }
    }

    fn forget(&mut self, address: Ipv4Addr, stream: StreamId) {
        if let Some(streams) = self.by_address.get_mut(&address) {
            streams.remove(&stream);
            if streams.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }

    /// Queues an update for every node that subscribes to one of these IP addresses, whose hosting
    /// node has changed.
    pub(super) fn moved(&mut self, addresses: &BTreeSet<Ipv4Addr>) {
        for address in addresses {
            for stream in self.by_address.get(address).into_iter().flatten() {
                if let Some(subscriber) = self.streams.get_mut(stream) {
                    subscriber.mark_pending([*address]);
                }
            }
        }
    }

    /// Takes the IP addresses whose location has yet to be sent on a node's stream. Returns `None`
    /// if the stream is closed.
    pub(super) fn take_pending(&mut self, stream: StreamId) -> Option<BTreeSet<Ipv4Addr>> {
        self.streams.get_mut(&stream).map(|subscriber| std::mem::take(&mut subscriber.pending))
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
    fn only_subscribers_are_notified() {
        let mut followers = Subscribers::default();
        let (one, _) = followers.open(node("node-1"));
        let (two, _) = followers.open(node("node-2"));
        followers.subscribe(one, addresses([1, 2])).unwrap();
        followers.subscribe(two, addresses([2, 3])).unwrap();

        assert_eq!(
            followers.take_pending(one),
            Some(addresses([1, 2])),
            "each address is sent once on subscription"
        );

        assert_eq!(followers.take_pending(two), Some(addresses([2, 3])));
        followers.moved(&addresses([1, 4]));
        followers.moved(&addresses([1, 2]));
        followers.unsubscribe(two, &addresses([2]));
        assert_eq!(followers.take_pending(one), Some(addresses([1, 2])));

        assert_eq!(followers.take_pending(two), Some(addresses([])));
    }

    #[test]
    fn closed_stream_leaves_no_state() {
        let mut followers = Subscribers::default();
        let (first, _) = followers.open(node("node-1"));
        followers.subscribe(first, addresses([1])).unwrap();

        let (second, _) = followers.open(node("node-1"));
        assert_eq!(followers.take_pending(first), None, "a node has one stream");
        followers.subscribe(second, addresses([2])).unwrap();
        followers.close(first);
        followers.moved(&addresses([1, 2]));
        assert_eq!(followers.take_pending(second), Some(addresses([2])));
        followers.close(second);

        assert!(
            followers.streams.is_empty()
                && followers.by_node.is_empty()
                && followers.by_address.is_empty()
        );
    }

    #[test]
    fn subscriptions_are_limited() {
        let mut followers = Subscribers::default();
        let (stream, _) = followers.open(node("node-1"));
        let most = u32::try_from(SUBSCRIPTIONS_MAX).unwrap();
        followers.subscribe(stream, addresses(0..most)).unwrap();
        followers.subscribe(stream, addresses(0..most)).unwrap();
        assert!(followers.subscribe(stream, addresses([most])).is_err());
        followers.unsubscribe(stream, &addresses([0]));
        followers.subscribe(stream, addresses([most])).unwrap();
    }
}
