//! Where every address is. A copy of what the state says, by address, so that a question costs one look and a change what it touches.

use crate::raft::ring::Ring;
use dray_model::places::Places;
use dray_model::{LogPosition, NodeName, TaskPhase};
use scheduler_core::{Change, State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// An address, and the underlay address of the node that has it.
type Place = (Ipv4Addr, Ipv4Addr);

/// Where every address is, as of one index of the log.
#[derive(Debug, Default)]
pub(super) struct Map {
    index: u64,
    position: Option<LogPosition>,
    /// The underlay address of the node that has each address.
    nodes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The place of each task and node when it was last looked at. Of an object that was removed the state no longer says it.
    places: BTreeMap<Change, Place>,
}

impl Map {
    /// Where these addresses are.
    pub(super) fn look_up(&self, addresses: BTreeSet<Ipv4Addr>) -> Places {
        let nodes = addresses.into_iter().map(|address| (address, self.nodes.get(&address).copied()));
        Places { index: self.index, position: self.position, nodes: nodes.collect(), catalog: None }
    }

    /// Takes in what the state has changed since the last time. Returns the addresses whose node is another one now.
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
                    // Its tasks are wherever it is.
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

    /// Every task and node that there is or was.
    fn everything(&self, state: &State) -> BTreeSet<Change> {
        let tasks = state.tasks().keys().cloned().map(Change::Task);
        let nodes = state.nodes().keys().cloned().map(Change::Node);
        self.places.keys().cloned().chain(tasks).chain(nodes).collect()
    }

    /// Replaces the places of some objects. An address may have passed from one of them to another, so all old places go first.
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

/// The place of a task or a node. A task that has ended, or that no node has, has none.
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
