//! This node's cache of endpoint locations. Decides which node each address is routed to, and which
//! addresses to subscribe to.
//!
//! The leader's assignment locates the tasks migrating to or from this node, and a few nodes. A
//! scheduler reports the location of every other subscribed address. Both carry a Raft log index,
//! and the higher index wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dray_model::assignment::Assignment;
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};

/// The node stops tracking the location of a remote IP address after nothing has been sent to it
/// for this long. Balances the updates for unused addresses against the lookup that delays the next
/// packet.
const ENDPOINT_IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The location of an overlay IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// The address is not resolved yet, or not in use.
    Unknown,
    /// On this node.
    Local,
    /// On the node with this underlay address.
    Remote(Ipv4Addr),
}

/// Where a scheduler reported an overlay IP address to be: the hosting node's underlay address, as
/// of a Raft log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReportedLocation {
    node: Ipv4Addr,
    index: u64,
}

/// Maps overlay IP addresses to the underlay addresses of their nodes.
#[derive(Debug)]
pub(super) struct EndpointMap {
    /// This node's underlay address.
    here: Ipv4Addr,
    /// The hosting node of each overlay IP address that this node's current assignment (desired
    /// state) mentions.
    assigned: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The Raft log index of the current assignment.
    assigned_index: u64,
    /// The overlay IP addresses whose locations this node subscribes to, with `None` until a
    /// scheduler has reported the hosting node.
    followed: BTreeMap<Ipv4Addr, Option<ReportedLocation>>,
    /// Addresses to subscribe to or unsubscribe from that have not been sent to a scheduler yet.
    unsent: EndpointSubscription,
}

impl EndpointMap {
    /// Creates a map seeded with the kernel routes that a previous agent process installed.
    pub(super) fn new(here: Ipv4Addr, directed: BTreeMap<Ipv4Addr, Ipv4Addr>) -> EndpointMap {
        let reported = |(address, node)| (address, Some(ReportedLocation { node, index: 0 }));
        let followed = directed.into_iter().map(reported).collect();
        EndpointMap {
            here,
            assigned: BTreeMap::new(),
            assigned_index: 0,
            followed,
            unsent: Default::default(),
        }
    }

    /// Looks up which node hosts an overlay IP address. If both the node's assignment and a
    /// scheduler's update locate it, the one with the higher Raft log index wins.
    pub(super) fn find(&self, address: Ipv4Addr) -> Location {
        let reported = self.followed.get(&address).copied().flatten();
        let node = match (self.assigned.get(&address), reported) {
            (Some(_), Some(reported)) if reported.index > self.assigned_index => reported.node,
            (Some(node), _) => *node,
            (None, Some(reported)) => reported.node,
            (None, None) => return Location::Unknown,
        };
        if node == self.here { Location::Local } else { Location::Remote(node) }
    }

    /// Returns all subscribed addresses, to send on a new scheduler connection, and clears the
    /// unsent subscription changes.
    pub(super) fn full_subscription(&mut self) -> EndpointSubscription {
        self.unsent = EndpointSubscription::default();
        EndpointSubscription {
            subscribe: self.followed.keys().copied().collect(),
            ..Default::default()
        }
    }

    /// Takes the subscription changes that have not been sent yet.
    pub(super) fn take_changes(&mut self) -> EndpointSubscription {
        std::mem::take(&mut self.unsent)
    }

    /// Subscribes to location updates for an overlay IP address, unless it is already subscribed.
    pub(super) fn subscribe(&mut self, address: Ipv4Addr) {
        self.followed.entry(address).or_insert_with(|| {
            self.unsent.subscribe.insert(address);
            None
        });
    }

    /// Unsubscribes from location updates for an overlay IP address.
    pub(super) fn unsubscribe(&mut self, address: Ipv4Addr) {
        if self.followed.remove(&address).is_some() {
            self.unsent.subscribe.remove(&address);
            self.unsent.unsubscribe.insert(address);
        }
    }

    /// Applies the endpoint locations in the node's new assignment (desired state). Returns the
    /// addresses that it adds, relocates or drops.
    ///
    /// An address dropped from the assignment is subscribed to, because its migration is over and
    /// local tasks may still be talking to it. It keeps its last location until a scheduler reports
    /// a newer one. A formerly local address becomes unknown: the task may have migrated without
    /// this node seeing where to.
    pub(super) fn assign(&mut self, assignment: &Assignment) -> BTreeSet<Ipv4Addr> {
        let nodes = assignment.peers.values().map(|peer| (peer.overlay_ip, peer.underlay_ip));
        let tasks = assignment.tasks.values().map(|task| (task.ip, self.here));
        let migrating = assignment.routes.iter().map(|(address, node)| (*address, *node));
        let assigned: BTreeMap<_, _> = nodes.chain(tasks).chain(migrating).collect();
        let before = std::mem::replace(&mut self.assigned, assigned);
        // An assignment's generation is its Raft log index.
        let previous_index = std::mem::replace(&mut self.assigned_index, assignment.generation);

        for (address, node) in &before {
            if !self.assigned.contains_key(address) {
                let last_assigned = ReportedLocation { node: *node, index: previous_index };
                self.subscribe_to_dropped(*address, last_assigned);
            }
        }

        let mut changed = BTreeSet::new();
        for address in self.assigned.keys().chain(before.keys()) {
            if self.assigned.get(address) != before.get(address) {
                changed.insert(*address);
            }
        }
        changed
    }

    /// Subscribes to an address that the assignment no longer locates.
    fn subscribe_to_dropped(&mut self, address: Ipv4Addr, last_assigned: ReportedLocation) {
        let location = match self.followed.get(&address) {
            // A scheduler has reported a location that is newer than the previous assignment.
            Some(Some(reported)) if reported.index > last_assigned.index => Some(*reported),
            // The task has left this node, for an unknown one.
            _ if last_assigned.node == self.here => None,
            _ => Some(last_assigned),
        };

        let was_subscribed = self.followed.insert(address, location).is_some();
        // Subscribing again makes the scheduler repeat the location of an unknown address.
        if !was_subscribed || location.is_none() {
            self.unsent.subscribe.insert(address);
        }
    }

    /// Resets the Raft log indexes of the cached endpoint locations, so that any scheduler's update
    /// replaces them.
    pub(super) fn forget_indexes(&mut self) {
        for reported in self.followed.values_mut().flatten() {
            reported.index = 0;
        }
    }

    /// Applies a scheduler's update of endpoint locations. Addresses that are unused or on this
    /// node are unsubscribed, and the next lookup subscribes again.
    pub(super) fn apply_update(&mut self, update: &EndpointUpdate) {
        for (address, node) in &update.nodes {
            let Some(reported) = self.followed.get_mut(address) else { continue };
            // Ignore an update from a scheduler that lags behind the previous one. It will catch
            // up.
            if reported.is_some_and(|reported| reported.index > update.index) {
                continue;
            }

            match node.filter(|node| *node != self.here) {
                Some(node) => *reported = Some(ReportedLocation { node, index: update.index }),
                None => self.unsubscribe(*address),
            }
        }
    }

    /// Unsubscribes from addresses idle for [`ENDPOINT_IDLE_TIMEOUT`] and returns them. `idle` has
    /// the time since each address was last used.
    pub(super) fn unsubscribe_idle(
        &mut self,
        idle: &BTreeMap<Ipv4Addr, Duration>,
    ) -> BTreeSet<Ipv4Addr> {
        let is_idle = |address: &Ipv4Addr| {
            idle.get(address).is_none_or(|idle| *idle >= ENDPOINT_IDLE_TIMEOUT)
        };
        let known = self.followed.iter().filter(|(_, reported)| reported.is_some());
        let left: BTreeSet<_> = known.map(|(address, _)| *address).filter(is_idle).collect();
        for address in left.iter() {
            self.unsubscribe(*address);
        }
        left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
    const NODE_2: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
    const NODE_3: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 3);
    const TASK: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);

    fn map(directed: &[(Ipv4Addr, Ipv4Addr)]) -> EndpointMap {
        EndpointMap::new(HERE, directed.iter().copied().collect())
    }

    /// An assignment that locates the test task on `node`, or doesn't mention it.
    fn assigned(generation: u64, node: Option<Ipv4Addr>) -> Assignment {
        let routes = node.map(|node| (TASK, node)).into_iter().collect();
        Assignment { generation, routes, ..Assignment::default() }
    }

    fn update(index: u64, node: Option<Ipv4Addr>) -> EndpointUpdate {
        EndpointUpdate { index, position: None, nodes: [(TASK, node)].into(), catalog: None }
    }

    fn follow() -> EndpointSubscription {
        EndpointSubscription { subscribe: [TASK].into(), ..EndpointSubscription::default() }
    }

    fn leave() -> EndpointSubscription {
        EndpointSubscription { unsubscribe: [TASK].into(), ..EndpointSubscription::default() }
    }

    #[test]
    fn first_lookup_subscribes() {
        let mut map = map(&[]);
        assert_eq!(map.find(TASK), Location::Unknown);
        map.subscribe(TASK);
        assert_eq!(
            (map.take_changes(), map.take_changes()),
            (follow(), EndpointSubscription::default())
        );
        map.subscribe(TASK);
        assert_eq!(map.take_changes(), EndpointSubscription::default(), "already subscribed");

        for node in [NODE_2, NODE_3] {
            map.apply_update(&update(5, Some(node)));
            assert_eq!(
                (map.find(TASK), map.take_changes()),
                (Location::Remote(node), EndpointSubscription::default())
            );
        }

        assert_eq!(map.full_subscription(), follow());
    }

    #[test]
    fn unused_or_local_address_is_unsubscribed() {
        for node in [None, Some(HERE)] {
            let mut map = map(&[]);
            map.subscribe(TASK);
            map.take_changes();
            map.apply_update(&update(5, node));
            assert_eq!((map.find(TASK), map.take_changes()), (Location::Unknown, leave()));
            map.subscribe(TASK);
            assert_eq!(map.take_changes(), follow(), "the address may be in use by now");
        }
    }

    #[test]
    fn higher_log_index_wins() {
        let check = |generation, index, place| {
            let mut map = map(&[(TASK, NODE_2)]);
            map.assign(&assigned(generation, Some(NODE_2)));
            map.apply_update(&update(index, Some(NODE_3)));
            assert_eq!(map.find(TASK), place, "assigned at {generation}, reported at {index}");
        };
        check(5, 6, Location::Remote(NODE_3));
        check(7, 6, Location::Remote(NODE_2));

        let mut map = map(&[]);
        map.subscribe(TASK);
        map.apply_update(&update(6, Some(NODE_3)));
        map.apply_update(&update(5, Some(NODE_2)));

        assert_eq!(
            map.find(TASK),
            Location::Remote(NODE_3),
            "a lagging scheduler must not revert the location"
        );
    }

    #[test]
    fn subscribes_after_migration() {
        let mut map = map(&[]);
        assert_eq!(map.assign(&assigned(5, Some(NODE_2))), [TASK].into());
        assert_eq!(
            (map.find(TASK), map.take_changes()),
            (Location::Remote(NODE_2), EndpointSubscription::default())
        );
        assert_eq!(map.assign(&assigned(6, Some(NODE_2))), [].into());
        assert_eq!(map.assign(&assigned(7, None)), [TASK].into());
        assert_eq!((map.find(TASK), map.take_changes()), (Location::Remote(NODE_2), follow()));
    }

    /// When a task migrates away, this node forwards its last packets and adds a kernel entry for
    /// its new node. Without a subscription, that entry would go stale at the task's next
    /// migration.
    #[test]
    fn subscribes_to_departed_task_after_missed_migration() {
        for known in [&[][..], &[(TASK, NODE_3)]] {
            let mut map = map(known);
            map.assign(&assigned(5, Some(HERE)));
            assert_eq!(
                (map.find(TASK), map.take_changes()),
                (Location::Local, EndpointSubscription::default())
            );
            assert_eq!(map.assign(&assigned(7, None)), [TASK].into());
            assert_eq!((map.find(TASK), map.take_changes()), (Location::Unknown, follow()));
            map.apply_update(&update(7, Some(NODE_2)));
            assert_eq!(map.find(TASK), Location::Remote(NODE_2));
        }
    }

    #[test]
    fn kernel_entries_stay_subscribed_until_idle() {
        let mut map = map(&[(TASK, NODE_2)]);
        assert_eq!((map.find(TASK), map.full_subscription()), (Location::Remote(NODE_2), follow()));
        assert_eq!(map.unsubscribe_idle(&[(TASK, Duration::from_secs(599))].into()), [].into());
        assert_eq!(map.unsubscribe_idle(&[(TASK, Duration::from_secs(600))].into()), [TASK].into());
        assert_eq!((map.find(TASK), map.take_changes()), (Location::Unknown, leave()));
        map.subscribe(TASK);
        assert_eq!(map.unsubscribe_idle(&BTreeMap::new()), [].into(), "a lookup is still pending");
    }
}
