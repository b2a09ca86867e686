//! An index from IP address to node, derived from the cluster state and updated incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dray_model::endpoints::EndpointUpdate;
use dray_model::{LogPosition, NodeName, TaskPhase};
use dray_scheduler_core::{Change, State};

use crate::raft::ring::ChangeRing;

/// An overlay IP address, and the underlay address of the node that hosts it.
type Location = (Ipv4Addr, Ipv4Addr);

/// Which node hosts each overlay IP address, as of one Raft log index.
#[derive(Debug, Default)]
pub(super) struct EndpointMap {
    index: u64,
    position: Option<LogPosition>,
    /// Maps each overlay address to the underlay address of its node.
    nodes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The last known overlay and underlay address of each task and node. Needed to find the
    /// address of a removed task or node, which the cluster state no longer contains.
    locations: BTreeMap<Change, Location>,
}

impl EndpointMap {
    /// Returns which node hosts each of the given overlay IP addresses.
    pub(super) fn look_up(&self, addresses: BTreeSet<Ipv4Addr>) -> EndpointUpdate {
        let nodes =
            addresses.into_iter().map(|address| (address, self.nodes.get(&address).copied()));
        EndpointUpdate {
            index: self.index,
            position: self.position,
            nodes: nodes.collect(),
            catalog: None,
        }
    }

    /// Applies the cluster state changes since the last call. Returns the overlay IP addresses
    /// whose node has changed.
    pub(super) fn catch_up(&mut self, state: &State, ring: &ChangeRing) -> BTreeSet<Ipv4Addr> {
        // If the ring no longer reaches back to the last call, every task and node counts as
        // changed.
        let changed = match ring.after(self.index) {
            Ok(changes) => changes.into_iter().cloned().collect(),
            Err(_) => self.all_tasks_and_nodes(state),
        };

        // Here a `Change` just names a task or a node. `None` removes its location.
        let mut new_locations: BTreeMap<Change, Option<Location>> = BTreeMap::new();
        for object in changed {
            let location = location_of(state, &object);
            if matches!(object, Change::Task(_)) {
                new_locations.insert(object, location);
            } else if let Change::Node(name) = &object
                && self.locations.get(&object) != location.as_ref()
            {
                // A node's tasks change location with the node.
                for task in tasks_on(state, name) {
                    let task_location = location_of(state, &task);
                    new_locations.insert(task, task_location);
                }
                new_locations.insert(object, location);
            }
        }

        self.index = state.applied();
        self.position = state.identity().position();
        self.set_locations(new_locations)
    }

    /// Returns every task and node that is in the cluster state, or whose address is still in this
    /// endpoint map.
    fn all_tasks_and_nodes(&self, state: &State) -> BTreeSet<Change> {
        let tasks = state.tasks().keys().cloned().map(Change::Task);
        let nodes = state.nodes().keys().cloned().map(Change::Node);
        self.locations.keys().cloned().chain(tasks).chain(nodes).collect()
    }

    /// Updates the addresses of some tasks and nodes, and returns the overlay IP addresses whose
    /// node has changed. Removes all old entries first, because an address may have passed from one
    /// task or node to another.
    fn set_locations(&mut self, present: BTreeMap<Change, Option<Location>>) -> BTreeSet<Ipv4Addr> {
        let mut before: BTreeMap<Ipv4Addr, Option<Ipv4Addr>> = BTreeMap::new();
        for object in present.keys() {
            if let Some((address, _)) = self.locations.remove(object) {
                before.insert(address, self.nodes.remove(&address));
            }
        }

        for (object, location) in present {
            let Some((address, node)) = location else { continue };
            before.entry(address).or_default();
            self.nodes.insert(address, node);
            self.locations.insert(object, (address, node));
        }

        let moved =
            before.into_iter().filter(|(address, node)| self.nodes.get(address) != node.as_ref());
        moved.map(|(address, _)| address).collect()
    }
}

fn tasks_on<'a>(state: &'a State, node: &NodeName) -> impl Iterator<Item = Change> + use<'a> {
    state.tasks_on(node).map(|task| Change::Task(task.id.clone()))
}

/// Returns the overlay IP address of a task or node, and the underlay address of the node that
/// hosts it. Stopped and unscheduled tasks have none.
fn location_of(state: &State, object: &Change) -> Option<Location> {
    match object {
        Change::Task(id) => {
            let task = state.task(id).filter(|task| task.observed.phase != TaskPhase::Stopped)?;
            Some((task.ip, state.node_of(task)?.info.underlay_ip))
        }
        Change::Node(name) => state.node(name).map(|node| (node.overlay_ip, node.info.underlay_ip)),
        Change::Workload(_)
        | Change::Migration(_)
        | Change::Image(_)
        | Change::Volume(_)
        | Change::Checkpoint(_)
        | Change::Secret(_)
        | Change::Object(_)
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
    fn set_locations_reports_only_moved_addresses() {
        let mut map = EndpointMap::default();
        let mut check = |present: &[(&str, Option<Location>)], moved: &[Ipv4Addr]| {
            let present = present.iter().map(|(name, location)| (task(name), *location));
            assert_eq!(map.set_locations(present.collect()), moved.iter().copied().collect());
        };
        check(&[("a-0", Some((ADDRESS, NODE_1))), ("a-1", None)], &[ADDRESS]);
        check(&[("a-0", Some((ADDRESS, NODE_1)))], &[]);
        check(&[("a-0", Some((ADDRESS, NODE_2)))], &[ADDRESS]);
        check(&[("a-0", None), ("a-1", Some((OTHER, NODE_2)))], &[ADDRESS, OTHER]);
        check(&[("a-0", None)], &[]);
    }

    #[test]
    fn address_can_be_reused_by_another_task() {
        for (old, new) in [("a-0", "b-0"), ("b-0", "a-0")] {
            let mut map = EndpointMap::default();
            map.set_locations([(task(old), Some((ADDRESS, NODE_1)))].into());
            let moved =
                map.set_locations([(task(old), None), (task(new), Some((ADDRESS, NODE_2)))].into());
            assert_eq!(moved, [ADDRESS].into());
            assert_eq!(map.look_up([ADDRESS].into()).nodes, [(ADDRESS, Some(NODE_2))].into());
            assert_eq!(map.set_locations([(task(new), None)].into()), [ADDRESS].into());
            assert_eq!(map.look_up([ADDRESS].into()).nodes, [(ADDRESS, None)].into());
        }
    }
}
