//! What this node knows of where addresses are. Decides which address the kernel is to send where, and which ones to ask for.
//!
//! The leader's assignment names the tasks that move to or from here, and a few nodes. Of all
//! other addresses a scheduler tells those that this node follows. Both say as of which index of the log, and the later word counts.

use dray_model::assignment::Assignment;
use dray_model::places::{Places, Wish};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// How long nothing has been sent to an address that is followed no more.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

/// Where an address is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// Nobody has said it yet, or nobody has the address.
    Unknown,
    /// On this node.
    Here,
    /// On the node with this underlay address.
    There(Ipv4Addr),
}

/// What a scheduler told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Told {
    node: Ipv4Addr,
    index: u64,
}

/// Where addresses are, by their underlay addresses.
#[derive(Debug)]
pub(super) struct Map {
    /// This node.
    here: Ipv4Addr,
    /// What the assignment says.
    assigned: BTreeMap<Ipv4Addr, Ipv4Addr>,
    generation: u64,
    /// What is followed; `None`: not told yet.
    followed: BTreeMap<Ipv4Addr, Option<Told>>,
    /// What the schedulers haven't been asked yet.
    wish: Wish,
}

impl Map {
    /// Begins with the addresses that an earlier agent has directed to other nodes.
    pub(super) fn new(here: Ipv4Addr, directed: BTreeMap<Ipv4Addr, Ipv4Addr>) -> Map {
        let told = |(address, node)| (address, Some(Told { node, index: 0 }));
        let followed = directed.into_iter().map(told).collect();
        Map { here, assigned: BTreeMap::new(), generation: 0, followed, wish: Wish::default() }
    }

    /// Where an address is.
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

    /// What to ask a scheduler that knows nothing of what others were asked: everything.
    pub(super) fn whole_wish(&mut self) -> Wish {
        self.wish = Wish::default();
        Wish { follow: self.followed.keys().copied().collect(), ..Wish::default() }
    }

    /// What to ask a scheduler besides what it was asked already.
    pub(super) fn next_wish(&mut self) -> Wish {
        std::mem::take(&mut self.wish)
    }

    /// Somebody here wants to reach an address that is unknown.
    pub(super) fn follow(&mut self, address: Ipv4Addr) {
        self.followed.entry(address).or_insert_with(|| {
            self.wish.follow.insert(address);
            None
        });
    }

    /// An address needn't be followed any more.
    pub(super) fn leave(&mut self, address: Ipv4Addr) {
        if self.followed.remove(&address).is_some() {
            self.wish.follow.remove(&address);
            self.wish.leave.insert(address);
        }
    }

    /// Takes in an assignment. Returns the addresses of which it says something new.
    ///
    /// One that it names no more is followed from now on: its move is over, and somebody may be talking to it. It stays where it
    /// is until a scheduler tells more. A task that was here may have moved away while this node was told something else, so that
    /// only a scheduler can say where it is.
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

    /// Lets any scheduler's answer replace what was told so far.
    pub(super) fn forget_indexes(&mut self) {
        self.followed.values_mut().flatten().for_each(|told| told.index = 0);
    }

    /// Takes in what a scheduler tells. An address that nobody has, or this node, is followed no more: whoever wants to reach it asks
    /// again.
    pub(super) fn tell(&mut self, places: &Places) {
        for (address, node) in &places.nodes {
            let Some(told) = self.followed.get_mut(address) else { continue };
            // A scheduler that is behind the one before will come to it.
            if told.is_some_and(|told| told.index > places.index) {
                continue;
            }
            match node.filter(|node| *node != self.here) {
                Some(node) => *told = Some(Told { node, index: places.index }),
                None => self.leave(*address),
            }
        }
    }

    /// Follows no more what nobody here has sent to for a long time; `idle` says for how long. Returns these addresses.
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

    /// An assignment that names where the task is, or doesn't.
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
        assert_eq!(map.next_wish(), Wish::default(), "it was asked for already");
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
            assert_eq!(map.next_wish(), follow(), "it may have somebody by now");
        }
    }

    #[test]
    fn the_later_word_counts() {
        let check = |generation, index, place| {
            let mut map = map(&[(TASK, NODE_2)]);
            map.assign(&assigned(generation, Some(NODE_2)));
            map.tell(&told(index, Some(NODE_3)));
            assert_eq!(map.find(TASK), place, "assigned at {generation}, told at {index}");
        };
        check(5, 6, Place::There(NODE_3));
        check(7, 6, Place::There(NODE_2));
        let mut map = map(&[]);
        map.follow(TASK);
        map.tell(&told(6, Some(NODE_3)));
        map.tell(&told(5, Some(NODE_2)));
        assert_eq!(map.find(TASK), Place::There(NODE_3), "a scheduler that is behind takes nothing back");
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

    /// When a task leaves, this node forwards its last packets and enters the task's new node in the kernel. If the address
    /// weren't followed, that entry would become wrong with the task's next move.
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
        assert_eq!(map.leave_idle(&BTreeMap::new()), [].into(), "somebody waits for it");
    }
}
