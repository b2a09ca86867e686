//! The best of the nodes that will do.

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

/// How good a node is for a task; the least is best. The fields' order is
/// their weight, and the name makes every choice unambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score<'a> {
    /// Whether a running task would have to be frozen for all of the copying.
    stops: bool,
    /// See [`super::Fit::above_load`].
    rules: (usize, u64, bool),
    /// Whether no task there waits to run with this one.
    is_unawaited: bool,
    /// The contention that the task would add, in hundredths of a core.
    added_cost: u64,
    /// Whether the task would take an empty node into use while the cluster consolidates.
    wakes: bool,
    /// Tasks of the same workload there: a lost node should cost few.
    siblings: u64,
    /// Whether the leader doesn't hear from it at the moment.
    is_silent: bool,
    /// How much is free of the counted resources that the task needs. They are packed, so that whole nodes stay free for large tasks.
    counted_free: u64,
    /// How full it would be, by reservations or by usage, in thousandths of its scarcest resource.
    load_permille: u64,
    /// The node.
    node: &'a NodeName,
}

/// The nodes that will do for tasks with the same constraints, best first.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    pub(crate) constraints: Constraints,
    nodes: BTreeMap<Score<'a>, &'a Node>,
    tally: Tally,
}

impl<'a> Ranking<'a> {
    /// Ranks all nodes but the one that the task is on.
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

    /// The nodes that will do, best first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes.values().copied()
    }

    /// Takes the best node for one task, and ranks it again for the next. One that isn't heard from couldn't begin: the task waits
    /// until that node is heard, or counts as silent.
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

    /// Why the others won't do.
    pub(crate) fn tally(&self) -> &Tally {
        &self.tally
    }
}

/// How good a node is, if it will do.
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
