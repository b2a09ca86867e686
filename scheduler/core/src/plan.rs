//! What to do next: the distance between what is wanted and what is.
//!
//! [`plan`] is pure. The leader proposes its steps in order and calls it
//! again once they are applied, until nothing is left to do; a step that the
//! state has overtaken is refused by `apply` and does no harm.

mod checkpoints;
mod copies;
mod deadlines;
mod drain;
mod jobs;
mod placement;
mod queue;
mod replicas;
mod rollout;

pub(crate) use placement::{by_priority, due};

use crate::command::Op;
use crate::load::Loads;
use crate::moves::Site;
use crate::place::Room;
use crate::spares::Spares;
use crate::state::State;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How eagerly to plan.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Most steps of one plan.
    pub steps_max: usize,
    /// Most migrations that draining one node keeps under way.
    pub moves_per_drain: usize,
    /// Most migrations that all drains together keep under way.
    pub moves_max: usize,
    /// Most moves that a node takes part in at a time, as source or target;
    /// the others wait for their turn.
    pub moves_per_node: u32,
    /// Nodes for which that is another number.
    pub moves_of_node: BTreeMap<NodeName, u32>,
    /// Most moves between the same two nodes at a time, either way; none: as
    /// many as these nodes take part in.
    pub moves_per_link: Option<u32>,
    /// How long a drain waits after a failed migration of a task before it
    /// tries that task again.
    pub retry_ms: u64,
    /// Nodes that the leader doesn't hear from at the moment. A new task whose
    /// best node is among them waits.
    pub silent: BTreeSet<NodeName>,
    /// The load as of the last balancing round.
    pub loads: Arc<Loads>,
    /// How long a lost node may take to come back before the second copies of its volumes are used, and others are made.
    pub give_up_ms: u64,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            steps_max: 1000,
            moves_per_drain: 1,
            moves_max: 4,
            moves_per_node: 2,
            moves_of_node: BTreeMap::new(),
            moves_per_link: None,
            retry_ms: 10_000,
            silent: BTreeSet::new(),
            loads: Arc::default(),
            give_up_ms: 300_000,
        }
    }
}

impl Config {
    /// How many moves have a place at a site at a time.
    fn limit(&self, site: Site<'_>) -> u32 {
        match site {
            Site::Node(node) => self.moves_of_node.get(node).copied().unwrap_or(self.moves_per_node),
            Site::Link(..) => self.moves_per_link.unwrap_or(u32::MAX),
        }
    }
}

/// Ordered commands and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// To be proposed in this order.
    pub steps: Vec<Step>,
    /// The tasks that the steps are about.
    tasks: BTreeSet<TaskId>,
    /// The workloads whose update the plan fails. A rollback changes the template that later steps would be based on.
    failed_updates: BTreeSet<WorkloadName>,
    steps_max: usize,
}

/// One command and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// What to propose.
    pub op: Op,
    /// Why, for logs and people.
    pub reason: String,
}

impl Plan {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether it has as many steps as it may have. The rest follows in the
    /// next plan, so that none takes long.
    fn is_full(&self) -> bool {
        self.steps.len() >= self.steps_max
    }

    fn push(&mut self, op: Op, reason: impl Into<String>) {
        if !self.is_full() {
            self.steps.push(Step { op, reason: reason.into() });
        }
    }

    /// Adds a step about a task, unless there is one already: the first
    /// planner to decide about a task is the only one in this plan.
    fn push_for(&mut self, task: &TaskId, op: Op, reason: impl Into<String>) {
        if !self.failed_updates.contains(&task.workload) && self.tasks.insert(task.clone()) {
            self.push(op, reason);
        }
    }
}

/// What to do next. A plan has at most one step about any task, so that its
/// steps don't contradict each other.
pub fn plan(state: &State, now_ms: u64, config: &Config) -> Plan {
    let mut plan = Plan { steps_max: config.steps_max, ..Plan::default() };
    deadlines::plan_ends(state, now_ms, &mut plan);
    checkpoints::plan_ends(state, now_ms, &mut plan);
    // Before their workload is removed, by which some are forgotten.
    checkpoints::plan_surplus(state, &mut plan);
    checkpoints::plan_releases(state, &mut plan);
    drain::plan_removals(state, &mut plan);
    queue::plan_turns(state, config, &mut plan);
    // Before placing: a task is placed where its volumes are.
    copies::plan_failovers(state, now_ms, config, &mut plan);
    jobs::plan_runs(state, now_ms, &mut plan);
    replicas::plan_slots(state, &mut plan);
    let mut spares = Spares::new(state);
    rollout::plan_updates(state, &mut spares, now_ms, &mut plan);
    let mut room = Room::with_loads(state, &config.loads).with_silent(&config.silent);
    placement::plan_placements(&mut room, &mut plan);
    drain::plan_moves(&mut room, &mut spares, now_ms, config, &mut plan);
    // After placing and moving: tasks come first for disk capacity.
    copies::plan_copies(&mut room, now_ms, config, &mut plan);
    // After the moves: neither keeps the other from ever happening.
    checkpoints::plan_due(state, now_ms, &mut plan);
    plan
}
