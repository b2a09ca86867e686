//! The best of the nodes that will do.

use super::terms::best_engine;
use super::{Needs, Tally, feasible_with};
use crate::refusal::Obstacle;
use crate::state::{State, Taken};
use dray_model::ids::{NodeName, WorkloadName};
use dray_model::migration::Engine;
use dray_model::resources::Amounts;
use dray_model::{Node, Task};
use std::collections::{BTreeMap, BTreeSet};

/// How good a node is for a task; the least is best. The fields' order is
/// their weight, and the name makes every choice unambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score<'a> {
    /// Whether a running task would have to be frozen for all of the copying.
    stops: bool,
    /// Tasks of the same workload there: a lost node should cost few.
    siblings: usize,
    /// Whether the leader doesn't hear from it at the moment.
    is_silent: bool,
    /// How full it would be, in thousandths of its scarcest resource.
    load_permille: u64,
    /// The node.
    node: &'a NodeName,
}

/// What is free on each node once the steps planned so far are done.
#[derive(Debug, Clone)]
pub struct Room<'a> {
    state: &'a State,
    silent: Option<&'a BTreeSet<NodeName>>,
    planned: BTreeMap<NodeName, Taken>,
}

impl<'a> Room<'a> {
    /// Nothing is planned yet.
    pub fn new(state: &'a State) -> Room<'a> {
        Room { state, silent: None, planned: BTreeMap::new() }
    }

    /// Nothing is planned yet, and these nodes aren't heard from.
    pub fn with_silent(state: &'a State, silent: &'a BTreeSet<NodeName>) -> Room<'a> {
        Room { silent: Some(silent), ..Room::new(state) }
    }

    /// The state as it is.
    pub fn state(&self) -> &'a State {
        self.state
    }

    /// Notes a planned step.
    pub fn take(&mut self, node: &NodeName, amounts: Amounts) {
        let planned = self.planned.entry(node.clone()).or_default();
        *planned = planned.plus(Taken::by(amounts));
    }

    /// What will be free on a node.
    pub(crate) fn free(&self, node: &Node) -> Amounts {
        node.about.room().minus(self.taken(node).amounts)
    }

    /// What will be taken of a node.
    fn taken(&self, node: &Node) -> Taken {
        let planned = self.planned.get(&node.name).copied().unwrap_or_default();
        self.state.usage(&node.name).taken.plus(planned)
    }
}

/// The nodes that will do for tasks with the same needs, best first.
#[derive(Debug, Clone)]
pub struct Ranking<'a> {
    needs: Needs,
    nodes: BTreeMap<Score<'a>, &'a Node>,
    tally: Tally,
}

impl<'a> Ranking<'a> {
    /// Ranks all nodes for tasks of one workload.
    pub fn new(room: &Room<'a>, workload: &WorkloadName, needs: Needs) -> Ranking<'a> {
        let state = room.state;
        let siblings = siblings(state, workload);
        let (mut fit, mut tally) = (Vec::new(), Tally::default());
        for node in state.nodes().values().filter(|node| Some(&node.name) != needs.away_from.as_ref()) {
            let there = siblings.get(&node.name).copied().unwrap_or(0);
            match score(room, node, &needs, there) {
                Ok(score) => {
                    tally.count_fit();
                    fit.push((score, node));
                }
                Err(obstacle) => tally.count(&node.name, obstacle),
            }
        }
        Ranking { needs, nodes: fit.into_iter().collect(), tally }
    }

    /// The best node, if any will do.
    pub fn best(&self) -> Option<&NodeName> {
        self.nodes.first_key_value().map(|(score, _)| score.node)
    }

    /// Takes the best node for one task, and ranks it anew for the next. One that isn't heard from couldn't begin: the task waits
    /// until that node is heard or lost.
    pub fn take(&mut self, room: &mut Room<'a>) -> Option<NodeName> {
        if self.nodes.first_key_value()?.0.is_silent {
            return None;
        }
        let (taken, node) = self.nodes.pop_first()?;
        room.take(&node.name, self.needs.amounts);
        if let Ok(next) = score(room, node, &self.needs, taken.siblings + 1) {
            self.nodes.insert(next, node);
        }
        Some(node.name.clone())
    }

    /// Why the others won't do.
    pub fn tally(&self) -> &Tally {
        &self.tally
    }
}

/// How many tasks of a workload are on each node, or on their way there.
pub(crate) fn siblings<'a>(state: &'a State, workload: &WorkloadName) -> BTreeMap<&'a NodeName, usize> {
    let mut count = BTreeMap::new();
    let placed = state.tasks_of(workload).filter(|task| !state.is_vacant(task));
    for node in placed.filter_map(|task| destination(state, task)) {
        *count.entry(node).or_insert(0) += 1;
    }
    count
}

/// Where a task will be once its migration has ended, if it is in one.
fn destination<'a>(state: &'a State, task: &'a Task) -> Option<&'a NodeName> {
    let migration = task.migration.and_then(|id| state.migration(id)).filter(|m| m.is_undecided());
    migration.map(|m| &m.target).or(task.node.as_ref())
}

/// How good a node is, if it will do.
fn score<'a>(room: &Room<'_>, node: &'a Node, needs: &Needs, siblings: usize) -> Result<Score<'a>, Obstacle> {
    let (taken, capacity) = (room.taken(node), node.about.room());
    feasible_with(needs, node, capacity.minus(taken.amounts))?;
    let moves = needs.carried.as_ref().filter(|_| needs.away_from.is_some());
    let stops =
        moves.is_some_and(|carried| best_engine(&carried.source, &node.about.capabilities) == Engine::None);
    let load_permille = taken.plus(Taken::by(needs.amounts)).permille(capacity);
    let is_silent = room.silent.is_some_and(|silent| silent.contains(&node.name));
    Ok(Score { stops, siblings, is_silent, load_permille, node: &node.name })
}
