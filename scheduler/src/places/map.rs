//! An index from IP address to node, derived from the cluster state and updated incrementally.

use crate::raft::ring::Ring;
use dray_model::places::Places;
use dray_model::{LogPosition, NodeName, TaskPhase};
use scheduler_core::{Change, State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// An overlay IP address, and the underlay address of the node that hosts it.
type Place = (Ipv4Addr, Ipv4Addr);

/// The location of every overlay IP address as of one Raft log index.
#[derive(Debug, Default)]
pub(super) struct Map {
    index: u64,
    position: Option<LogPosition>,
    /// Maps each overlay address to the underlay address of its node.
    nodes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The last known location of each task and node. Needed for removed objects, which the state no longer
    /// contains.
    places: BTreeMap<Change, Place>,
}

impl Map {
    /// Returns the locations of the given addresses.
    pub(super) fn look_up(&self, addresses: BTreeSet<Ipv4Addr>) -> Places {
        let nodes = addresses.into_iter().map(|address| (address, self.nodes.get(&address).copied()));
        Places { index: self.index, position: self.position, nodes: nodes.collect(), catalog: None }
    }

    /// Applies the state changes since the last call. Returns the addresses whose node has changed.
    pub(super) fn catch_up(&mut self, state: &State, ring: &Ring) -> BTreeSet<Ipv4Addr> {
        let changed = match ring.after(self.index) {
            Ok(changes) => changes.into_iter().cloned().collect(),
            Err(_) => self.everything(state),
        };
        let mut present: BTreeMap<Change, Option<Place>> = BTreeMap::new();
        for change in changed {
            let place = place_of(state, &change);
            match &change {
                Change::Task(_) => {}
                Change::Node(name) if self.places.get(&change) != place.as_ref() => {
                    // A node's tasks change location with the node.
                    present.extend(tasks_on(state, name).map(|task| (task.clone(), place_of(state, &task))));
                }
                Change::Node(_)
                | Change::Workload(_)
                | Change::Migration(_)
                | Change::Image(_)
                | Change::Volume(_)
                | Change::Checkpoint(_)
                | Change::Event(_) => continue,
            }
            present.insert(change, place);
        }
        (self.index, self.position) = (state.applied(), state.identity().position());
        self.replace(present)
    }

    /// Returns every task and node that is in the state or still in this map.
    fn everything(&self, state: &State) -> BTreeSet<Change> {
        let tasks = state.tasks().keys().cloned().map(Change::Task);
        let nodes = state.nodes().keys().cloned().map(Change::Node);
        self.places.keys().cloned().chain(tasks).chain(nodes).collect()
    }

    /// Updates the locations of some objects and returns the moved addresses. Removes all old locations
    /// first, because an address may have passed from one object to another.
    fn replace(&mut self, present: BTreeMap<Change, Option<Place>>) -> BTreeSet<Ipv4Addr> {
        let mut before: BTreeMap<Ipv4Addr, Option<Ipv4Addr>> = BTreeMap::new();
        for object in present.keys() {
            if let Some((address, _)) = self.places.remove(object) {
                before.insert(address, self.nodes.remove(&address));
            }
        }
        for (object, place) in present {
            let Some((address, node)) = place else { continue };
            before.entry(address).or_default();
            self.nodes.insert(address, node);
            self.places.insert(object, (address, node));
        }
        let moved = before.into_iter().filter(|(address, node)| self.nodes.get(address) != node.as_ref());
        moved.map(|(address, _)| address).collect()
    }
}

fn tasks_on<'a>(state: &'a State, node: &NodeName) -> impl Iterator<Item = Change> + use<'a> {
    state.tasks_on(node).map(|task| Change::Task(task.id.clone()))
}

/// Returns the location of a task or node. Stopped and unscheduled tasks have none.
fn place_of(state: &State, object: &Change) -> Option<Place> {
    match object {
        Change::Task(id) => {
            let task = state.task(id).filter(|task| task.observed.phase != TaskPhase::Stopped)?;
            Some((task.ip, state.node(task.node.as_ref()?)?.about.underlay_ip))
        }
        Change::Node(name) => state.node(name).map(|node| (node.overlay_ip, node.about.underlay_ip)),
        Change::Workload(_)
        | Change::Migration(_)
        | Change::Image(_)
        | Change::Volume(_)
        | Change::Checkpoint(_)
        | Change::Event(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 2);
    const NODE_1: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
    const NODE_2: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);

    fn task(name: &str) -> Change {
        Change::Task(name.parse().unwrap())
    }

    #[test]
    fn only_addresses_whose_node_changes_have_moved() {
        let mut map = Map::default();
        let mut check = |present: &[(&str, Option<Place>)], moved: &[Ipv4Addr]| {
            let present = present.iter().map(|(name, place)| (task(name), *place));
            assert_eq!(map.replace(present.collect()), moved.iter().copied().collect());
        };
        check(&[("a-0", Some((ADDRESS, NODE_1))), ("a-1", None)], &[ADDRESS]);
        check(&[("a-0", Some((ADDRESS, NODE_1)))], &[]);
        check(&[("a-0", Some((ADDRESS, NODE_2)))], &[ADDRESS]);
        check(&[("a-0", None), ("a-1", Some((OTHER, NODE_2)))], &[ADDRESS, OTHER]);
        check(&[("a-0", None)], &[]);
    }

    #[test]
    fn an_address_passes_from_one_task_to_another() {
        for (old, new) in [("a-0", "b-0"), ("b-0", "a-0")] {
            let mut map = Map::default();
            map.replace([(task(old), Some((ADDRESS, NODE_1)))].into());
            let moved = map.replace([(task(old), None), (task(new), Some((ADDRESS, NODE_2)))].into());
            assert_eq!(moved, [ADDRESS].into());
            assert_eq!(map.look_up([ADDRESS].into()).nodes, [(ADDRESS, Some(NODE_2))].into());
            assert_eq!(map.replace([(task(new), None)].into()), [ADDRESS].into());
            assert_eq!(map.look_up([ADDRESS].into()).nodes, [(ADDRESS, None)].into());
        }
    }
}
