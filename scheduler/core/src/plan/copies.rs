//! Second copies of volumes: finds nodes for those that are wanted, gives up those that aren't, and lets tasks go on from them when
//! their nodes don't come back.

use super::{Config, Plan};
use crate::command::Op;
use crate::state::State;
use dray_model::ids::{NodeName, TaskId};
use dray_model::spec::NodeLossPolicy;
use dray_model::{Liveness, Node, Task, Volume, VolumeCopy};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn plan_copies(state: &State, now_ms: u64, config: &Config, plan: &mut Plan) {
    let copied = |volume: &&Volume| volume.copy.is_some() || wants_copy(state, volume);
    let mut kept: Option<BTreeMap<&NodeName, usize>> = None;
    for volume in state.volumes().records().values().filter(copied) {
        match &volume.copy {
            Some(copy) if !wants_copy(state, volume) => end(volume, copy, "one copy is wanted", plan),
            Some(copy) if is_given_up(state, copy, now_ms, config) => {
                end(volume, copy, "its node is lost", plan);
            }
            Some(_) => {}
            None => {
                let kept = kept.get_or_insert_with(|| count(state));
                if let Some(node) = choose(state, volume, kept) {
                    *kept.entry(node).or_default() += 1;
                    let op = Op::CopyVolume { id: volume.id.clone(), node: node.clone() };
                    plan.push(op, "two copies are wanted");
                }
            }
        }
    }
    plan_heirs(state, now_ms, config, plan);
}

fn end(volume: &Volume, copy: &VolumeCopy, reason: &str, plan: &mut Plan) {
    plan.push(Op::EndCopy { id: volume.id.clone() }, format!("{reason}; it is on {}", copy.node));
}

/// Whether the volume's workload asks for a second copy.
fn wants_copy(state: &State, volume: &Volume) -> bool {
    let workload = state.workload(&volume.id.task.workload).filter(|_| !volume.id.is_left_behind());
    let mut wanted = workload.into_iter().flat_map(|workload| workload.spec.template.volumes());
    wanted.any(|wanted| wanted.name == volume.id.name && wanted.copies > 1)
}

/// Whether another node should keep the copy.
fn is_given_up(state: &State, copy: &VolumeCopy, now_ms: u64, config: &Config) -> bool {
    state.node(&copy.node).is_none_or(|node| is_lost_for_good(node, now_ms, config))
}

fn is_lost_for_good(node: &Node, now_ms: u64, config: &Config) -> bool {
    node.liveness == Liveness::Lost && now_ms.saturating_sub(node.since_ms) >= config.give_up_ms
}

/// How many copies each node keeps.
fn count(state: &State) -> BTreeMap<&NodeName, usize> {
    let mut kept = BTreeMap::new();
    for copy in state.volumes().records().values().filter_map(|volume| volume.copy.as_ref()) {
        *kept.entry(&copy.node).or_default() += 1;
    }
    kept
}

/// The node that is to keep a copy: the one that has those of the slot's other volumes, or else the one with the fewest.
fn choose<'a>(
    state: &'a State,
    volume: &Volume,
    kept: &BTreeMap<&'a NodeName, usize>,
) -> Option<&'a NodeName> {
    let mut others = state.volumes().of_slot(&volume.id.task).filter_map(|other| other.copy.as_ref());
    if let Some(copy) = others.next() {
        let node = state.node(&copy.node).filter(|node| node.name != volume.node);
        return node.filter(|node| state.free(node).disk_bytes >= volume.size_bytes).map(|node| &node.name);
    }
    let has_room = |node: &&Node| state.free(node).disk_bytes >= volume.size_bytes;
    let open =
        state.nodes().values().filter(|node| node.is_open() && node.name != volume.node).filter(has_room);
    open.min_by_key(|node| (kept.get(&node.name).copied().unwrap_or(0), &node.name)).map(|node| &node.name)
}

/// Lets tasks go on from second copies. Whoever has chosen `restart` doesn't want to wait for the node to come back.
fn plan_heirs(state: &State, now_ms: u64, config: &Config, plan: &mut Plan) {
    let lost = state.nodes().values().filter(|node| node.liveness == Liveness::Lost);
    for node in lost {
        // Also those that aren't on the node any more, but wait for it because their volumes are there.
        let slots: BTreeSet<&TaskId> =
            state.volumes().on_node(&node.name).map(|volume| &volume.id.task).collect();
        let waits = |task: &&Task| state.is_waiting(task) && state.heir(&task.id).is_some();
        for task in slots.into_iter().filter_map(|slot| state.task(slot)).filter(waits) {
            let chosen = state.workload(&task.id.workload).and_then(|workload| workload.spec.on_node_loss);
            if chosen == Some(NodeLossPolicy::Restart) || is_lost_for_good(node, now_ms, config) {
                take_over(&task.id, node, plan);
            }
        }
    }
}

fn take_over(task: &TaskId, node: &Node, plan: &mut Plan) {
    plan.push_for(task, Op::TakeOver { task: task.clone() }, format!("{} is lost", node.name));
}
