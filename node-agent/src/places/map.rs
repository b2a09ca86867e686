//! This node's cache of endpoint locations. Decides which node each address is routed to, and which addresses
//! to subscribe to.
//!
//! The leader's assignment locates the tasks migrating to or from this node, and a few nodes. A scheduler
//! reports the location of every other subscribed address. Both carry a Raft log index, and the higher index
//! wins.

use dray_model::assignment::Assignment;
use dray_model::places::{Places, Wish};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// An address is unsubscribed after nothing has been sent to it for this long.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// The location of an overlay IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The address is not resolved yet, or not in use.
    Unknown,
    /// On this node.
    Here,
    /// On the node with this underlay address.
    There(Ipv4Addr),
}

/// A location reported by a scheduler: the node's underlay address, as of a Raft log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Told {
    node: Ipv4Addr,
    index: u64,
}

/// Maps overlay IP addresses to the underlay addresses of their nodes.
#[derive(Debug)]
pub(super) struct Map {
    /// This node's underlay address.
    here: Ipv4Addr,
    /// Locations from the current assignment.
    assigned: BTreeMap<Ipv4Addr, Ipv4Addr>,
    generation: u64,
    /// Subscribed addresses, with `None` until a scheduler has reported the location.
    followed: BTreeMap<Ipv4Addr, Option<Told>>,
    /// Subscription changes not yet sent to a scheduler.
    wish: Wish,
}

impl Map {
    /// Creates a map seeded with the kernel routes that a previous agent process installed.
    pub(super) fn new(here: Ipv4Addr, directed: BTreeMap<Ipv4Addr, Ipv4Addr>) -> Map {
        let told = |(address, node)| (address, Some(Told { node, index: 0 }));
        let followed = directed.into_iter().map(told).collect();
        Map { here, assigned: BTreeMap::new(), generation: 0, followed, wish: Wish::default() }
    }

    /// Looks up an address. If the assignment and a scheduler both locate it, the higher log index wins.
    pub(super) fn find(&self, address: Ipv4Addr) -> Place {
        let told = self.followed.get(&address).copied().flatten();
        let node = match (self.assigned.get(&address), told) {
            (Some(_), Some(told)) if told.index > self.generation => told.node,
            (Some(node), _) => *node,
            (None, Some(told)) => told.node,
            (None, None) => return Place::Unknown,
        };
        if node == self.here { Place::Here } else { Place::There(node) }
    }

    /// Returns the complete subscription for a new scheduler connection, and clears the pending changes.
    pub(super) fn whole_wish(&mut self) -> Wish {
        self.wish = Wish::default();
        Wish { follow: self.followed.keys().copied().collect(), ..Wish::default() }
    }

    /// Takes the subscription changes that have not been sent yet.
    pub(super) fn next_wish(&mut self) -> Wish {
        std::mem::take(&mut self.wish)
    }

    /// Subscribes to an address, unless it is already subscribed.
    pub(super) fn follow(&mut self, address: Ipv4Addr) {
        self.followed.entry(address).or_insert_with(|| {
            self.wish.follow.insert(address);
            None
        });
    }

    /// Unsubscribes from an address.
    pub(super) fn leave(&mut self, address: Ipv4Addr) {
        if self.followed.remove(&address).is_some() {
            self.wish.follow.remove(&address);
            self.wish.leave.insert(address);
        }
    }

    /// Applies a new assignment. Returns the addresses that it adds, relocates or drops.
    ///
    /// An address dropped from the assignment is subscribed to, because its migration is over and local tasks
    /// may still be talking to it. It keeps its last location until a scheduler reports a newer one. A
    /// formerly local address becomes unknown: the task may have migrated without this node seeing where to.
    pub(super) fn assign(&mut self, assignment: &Assignment) -> BTreeSet<Ipv4Addr> {
        let nodes = assignment.peers.values().map(|peer| (peer.overlay_ip, peer.underlay_ip));
        let tasks = assignment.tasks.values().map(|task| (task.ip, self.here));
        let elsewhere = assignment.routes.iter().map(|(address, node)| (*address, *node));
        let assigned: BTreeMap<_, _> = nodes.chain(tasks).chain(elsewhere).collect();
        let before = std::mem::replace(&mut self.assigned, assigned);
        let index = std::mem::replace(&mut self.generation, assignment.generation);
        for (address, node) in &before {
            if self.assigned.contains_key(address) {
                continue;
            }
            let later = self.followed.get(address).copied().flatten().filter(|told| told.index > index);
            let told = later.or((*node != self.here).then_some(Told { node: *node, index }));
            let is_followed = self.followed.insert(*address, told).is_some();
            if !is_followed || told.is_none() {
                self.wish.follow.insert(*address);
            }
        }
        let is_new = |(address, node): &(&Ipv4Addr, &Ipv4Addr)| before.get(*address) != Some(*node);
        let gone = before.keys().filter(|address| !self.assigned.contains_key(*address));
        self.assigned.iter().filter(is_new).map(|(address, _)| address).chain(gone).copied().collect()
    }

    /// Resets the stored log indexes, so that any scheduler's update replaces the cached locations.
    pub(super) fn forget_indexes(&mut self) {
        self.followed.values_mut().flatten().for_each(|told| told.index = 0);
    }

    /// Applies a scheduler's update. Addresses that are unused or local are unsubscribed, and the next lookup
    /// subscribes again.
    pub(super) fn tell(&mut self, places: &Places) {
        for (address, node) in &places.nodes {
            let Some(told) = self.followed.get_mut(address) else { continue };
            // Ignore an update from a scheduler that lags behind the previous one. It will catch up.
            if told.is_some_and(|told| told.index > places.index) {
                continue;
            }
            match node.filter(|node| *node != self.here) {
                Some(node) => *told = Some(Told { node, index: places.index }),
                None => self.leave(*address),
            }
        }
    }

    /// Unsubscribes from addresses idle for [`IDLE_MAX`] and returns them. `idle` has the time since each
    /// address was last used.
    pub(super) fn leave_idle(&mut self, idle: &BTreeMap<Ipv4Addr, Duration>) -> BTreeSet<Ipv4Addr> {
        let is_idle = |address: &Ipv4Addr| idle.get(address).is_none_or(|idle| *idle >= IDLE_MAX);
        let known = self.followed.iter().filter(|(_, told)| told.is_some());
        let left: BTreeSet<_> = known.map(|(address, _)| *address).filter(is_idle).collect();
        left.iter().for_each(|address| self.leave(*address));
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

    fn map(directed: &[(Ipv4Addr, Ipv4Addr)]) -> Map {
        Map::new(HERE, directed.iter().copied().collect())
    }

    /// An assignment that locates the test task on `node`, or doesn't mention it.
    fn assigned(generation: u64, node: Option<Ipv4Addr>) -> Assignment {
        let routes = node.map(|node| (TASK, node)).into_iter().collect();
        Assignment { generation, routes, ..Assignment::default() }
    }

    fn told(index: u64, node: Option<Ipv4Addr>) -> Places {
        Places { index, position: None, nodes: [(TASK, node)].into(), catalog: None }
    }

    fn follow() -> Wish {
        Wish { follow: [TASK].into(), ..Wish::default() }
    }

    fn leave() -> Wish {
        Wish { leave: [TASK].into(), ..Wish::default() }
    }

    #[test]
    fn an_address_is_followed_from_the_first_question_on() {
        let mut map = map(&[]);
        assert_eq!(map.find(TASK), Place::Unknown);
        map.follow(TASK);
        assert_eq!((map.next_wish(), map.next_wish()), (follow(), Wish::default()));
        map.follow(TASK);
        assert_eq!(map.next_wish(), Wish::default(), "already subscribed");
        for node in [NODE_2, NODE_3] {
            map.tell(&told(5, Some(node)));
            assert_eq!((map.find(TASK), map.next_wish()), (Place::There(node), Wish::default()));
        }
        assert_eq!(map.whole_wish(), follow());
    }

    #[test]
    fn what_nobody_has_or_this_node_isn_t_followed() {
        for node in [None, Some(HERE)] {
            let mut map = map(&[]);
            map.follow(TASK);
            map.next_wish();
            map.tell(&told(5, node));
            assert_eq!((map.find(TASK), map.next_wish()), (Place::Unknown, leave()));
            map.follow(TASK);
            assert_eq!(map.next_wish(), follow(), "the address may be in use by now");
        }
    }

    #[test]
    fn the_later_word_counts() {
        let check = |generation, index, place| {
            let mut map = map(&[(TASK, NODE_2)]);
            map.assign(&assigned(generation, Some(NODE_2)));
            map.tell(&told(index, Some(NODE_3)));
            assert_eq!(map.find(TASK), place, "assigned at {generation}, reported at {index}");
        };
        check(5, 6, Place::There(NODE_3));
        check(7, 6, Place::There(NODE_2));
        let mut map = map(&[]);
        map.follow(TASK);
        map.tell(&told(6, Some(NODE_3)));
        map.tell(&told(5, Some(NODE_2)));
        assert_eq!(map.find(TASK), Place::There(NODE_3), "a lagging scheduler must not revert the location");
    }

    #[test]
    fn after_a_move_an_address_is_followed() {
        let mut map = map(&[]);
        assert_eq!(map.assign(&assigned(5, Some(NODE_2))), [TASK].into());
        assert_eq!((map.find(TASK), map.next_wish()), (Place::There(NODE_2), Wish::default()));
        assert_eq!(map.assign(&assigned(6, Some(NODE_2))), [].into());
        assert_eq!(map.assign(&assigned(7, None)), [TASK].into());
        assert_eq!((map.find(TASK), map.next_wish()), (Place::There(NODE_2), follow()));
    }

    /// When a task migrates away, this node forwards its last packets and adds a kernel entry for its new
    /// node. Without a subscription, that entry would go stale at the task's next migration.
    #[test]
    fn who_has_left_is_followed_even_if_nothing_was_heard_of_its_move() {
        for known in [&[][..], &[(TASK, NODE_3)]] {
            let mut map = map(known);
            map.assign(&assigned(5, Some(HERE)));
            assert_eq!((map.find(TASK), map.next_wish()), (Place::Here, Wish::default()));
            assert_eq!(map.assign(&assigned(7, None)), [TASK].into());
            assert_eq!((map.find(TASK), map.next_wish()), (Place::Unknown, follow()));
            map.tell(&told(7, Some(NODE_2)));
            assert_eq!(map.find(TASK), Place::There(NODE_2));
        }
    }

    #[test]
    fn what_the_kernel_knows_is_followed_until_nobody_uses_it() {
        let mut map = map(&[(TASK, NODE_2)]);
        assert_eq!((map.find(TASK), map.whole_wish()), (Place::There(NODE_2), follow()));
        assert_eq!(map.leave_idle(&[(TASK, Duration::from_secs(599))].into()), [].into());
        assert_eq!(map.leave_idle(&[(TASK, Duration::from_secs(600))].into()), [TASK].into());
        assert_eq!((map.find(TASK), map.next_wish()), (Place::Unknown, leave()));
        map.follow(TASK);
        assert_eq!(map.leave_idle(&BTreeMap::new()), [].into(), "a lookup is still pending");
    }
}
