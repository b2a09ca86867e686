//! Node scoring: ranks the feasible nodes for a task.

use super::terms::best_engine;
use super::{Constraints, Room, Tally, When};
use crate::load::NodeLoad;
use crate::refusal::Obstacle;
use crate::state::Taken;
use dray_model::Node;
use dray_model::balancer::BalancerMode;
use dray_model::ids::NodeName;
use dray_model::migration::Engine;
use dray_model::usage::millis;
use std::collections::BTreeMap;

/// A node's score for a task; lower is better. Fields are compared in order, and the node name breaks ties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score<'a> {
    /// Whether migrating to this node would freeze the task for the whole transfer (no pre-copy).
    stops: bool,
    /// See [`super::Fit::above_load`].
    rules: (usize, u64, bool),
    /// Whether no task on the node is waiting to be co-located with this task.
    is_unawaited: bool,
    /// The contention that the task would add, in hundredths of a core.
    added_cost: u64,
    /// Whether the task would bring an empty node into use in `consolidate` mode.
    wakes: bool,
    /// Number of the workload's tasks on the node. Fewer is better, to limit the impact of losing the node.
    siblings: u64,
    /// Whether the leader is currently missing the node's heartbeats.
    is_silent: bool,
    /// Free amount of the counted resources that the task needs. These are bin-packed, so that whole nodes
    /// stay free for large tasks.
    counted_free: u64,
    /// Utilization of the node's scarcest resource with the task added, in thousandths: by reservations or by
    /// usage, whichever is higher.
    load_permille: u64,
    node: &'a NodeName,
}

/// The feasible nodes for tasks with the same constraints, best first.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    pub(crate) constraints: Constraints,
    nodes: BTreeMap<Score<'a>, &'a Node>,
    tally: Tally,
}

impl<'a> Ranking<'a> {
    /// Ranks all nodes except the task's current one.
    pub(crate) fn new(room: &Room<'a>, constraints: Constraints) -> Ranking<'a> {
        let (mut fit, mut tally) = (Vec::new(), Tally::default());
        for node in room
            .state()
            .nodes()
            .values()
            .filter(|node| Some(&node.name) != constraints.needs.away_from.as_ref())
        {
            match score(room, node, &constraints) {
                Ok(score) => {
                    tally.count_fit();
                    fit.push((score, node));
                }
                Err(obstacle) => tally.count(&node.name, obstacle),
            }
        }
        Ranking { constraints, nodes: fit.into_iter().collect(), tally }
    }

    /// Returns the feasible nodes, best first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes.values().copied()
    }

    /// Reserves the best node for one task, and re-scores that node for the next task. Returns `None` if the
    /// best node is missing heartbeats: the task waits until the node responds or is marked silent in the
    /// Raft log.
    pub(crate) fn take(&mut self, room: &mut Room<'a>) -> Option<NodeName> {
        if self.nodes.first_key_value()?.0.is_silent {
            return None;
        }
        let (_, node) = self.nodes.pop_first()?;
        self.constraints.take(room, &node.name);
        if let Ok(next) = score(room, node, &self.constraints) {
            self.nodes.insert(next, node);
        }
        Some(node.name.clone())
    }

    /// Returns the reasons why the other nodes were filtered out.
    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }
}

/// Scores a node, or returns the blocker that filters it out.
fn score<'a>(room: &Room<'_>, node: &'a Node, constraints: &Constraints) -> Result<Score<'a>, Obstacle> {
    constraints.check(room, node, When::Now)?;
    let (needs, fit) = (&constraints.needs, constraints.fit(room, node));
    let moves = needs.carried.as_ref().filter(|_| needs.away_from.is_some());
    let loads = room.load(&node.name).map(|load| (load, load.with(&constraints.demand)));
    let reserved =
        room.taken(&node.name, When::Now).plus(Taken::by(needs.amounts)).permille(node.about.room());
    // A node that has just become hot has little of that in its history.
    let cost = |load: &NodeLoad| load.cost().max(load.present_cpu_cost());
    let counted = needs.counted.iter().filter(|(_, count)| **count > 0);
    Ok(Score {
        stops: moves
            .is_some_and(|carried| best_engine(&carried.source, &node.about.capabilities) == Engine::None),
        rules: fit.above_load(),
        is_unawaited: !constraints.is_awaited(room, &node.name),
        added_cost: loads.map_or(0, |(before, after)| millis(cost(&after) - cost(before)) / 10),
        wakes: room.state().balancer().mode == BalancerMode::Consolidate && !room.is_in_use(&node.name),
        siblings: fit.siblings,
        is_silent: room.is_silent(&node.name),
        counted_free: counted
            .fold(0, |sum, (name, _)| room.free_count(node, name, When::Now).saturating_add(sum)),
        load_permille: loads.map_or(0, |(_, after)| after.permille()).max(reserved),
        node: &node.name,
    })
}
