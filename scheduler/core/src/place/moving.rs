//! Decides whether a running task can migrate, and to which node.

use super::terms::terms;
use super::waiting::reason;
use super::{Carried, Constraints, Needs, Ranking, Room, When};
use crate::checkpoints::taking;
use crate::refusal::{Obstacle, Refusal};
use crate::state::State;
use dray_model::ids::{NodeName, TaskId};
use dray_model::migration::Terms;
use dray_model::spec::{MigrationMode, MigrationOverrides, MigrationPolicy, WorkloadKind};
use dray_model::validate::policy_violations;
use dray_model::{Desired, Liveness, Node, Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};

/// A validated migration that can start now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub source: NodeName,
    pub target: NodeName,
    pub terms: Terms,
}

/// A request to migrate one task.
#[derive(Debug, Clone, Copy)]
pub struct Wish<'a> {
    pub task: &'a TaskId,
    /// The target node. `None` selects the best node.
    pub target: Option<&'a NodeName>,
    /// Overrides of the workload's migration policy.
    pub overrides: &'a MigrationOverrides,
}

/// Checks whether a task can migrate now, to the requested node or to the best one.
///
/// # Errors
/// The first blocker found.
pub fn check_move(state: &State, wish: Wish<'_>) -> Result<Move, Refusal> {
    check_move_within(&Room::new(state), wish)
}

/// Like [`check_move`], but takes measured load and planned reservations into account.
///
/// # Errors
/// The first blocker found.
pub fn check_move_within(room: &Room<'_>, wish: Wish<'_>) -> Result<Move, Refusal> {
    let (constraints, policy, source) = constraints_to_move(room, wish)?;
    let target = match wish.target {
        Some(target) => check_target(room, wish.task, &constraints, target)?,
        None => choose_target(room, wish.task, constraints)?,
    };
    let terms = terms(&policy, &source.about.capabilities, &target.about.capabilities);
    Ok(Move { source: source.name.clone(), target: target.name.clone(), terms })
}

/// Returns the constraints on a task's target node, its effective migration policy, and its source node.
///
/// # Errors
/// The reason why the task can't migrate to any node.
pub(crate) fn constraints_to_move<'a>(
    room: &Room<'a>,
    wish: Wish<'_>,
) -> Result<(Constraints, MigrationPolicy, &'a Node), Refusal> {
    let (state, id) = (room.state(), wish.task);
    let unknown = || Refusal::UnknownTask { task: id.clone() };
    let task = state.task(id).ok_or_else(unknown)?;
    let policy = policy(state, wish)?;
    let source = check_task(state, task, &policy)?;
    let template = state.template(&id.workload, task.revision).ok_or_else(unknown)?;
    let carried = Carried {
        source: source.about.capabilities.clone(),
        precopy: matches!(policy.mode, MigrationMode::PreCopy | MigrationMode::PostCopy),
    };
    let mut constraints =
        Constraints::new(room, &id.workload, Needs::to_move(state, task, template, carried));
    constraints.demand = room.demand(task);
    Ok((constraints, policy, source))
}

/// How target nodes are selected for a set of migrations.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Aim<'a> {
    /// All tasks migrate to the given node.
    At(&'a NodeName),
    /// Each task migrates to the node already chosen for it.
    Chosen(&'a BTreeMap<TaskId, NodeName>),
    /// Each task migrates to the best available node.
    Best,
}

/// Checks that all `tasks` can migrate together to the selected targets.
///
/// # Errors
/// The first blocker found.
pub(crate) fn check_moves(
    mut room: Room<'_>,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
    aim: Aim<'_>,
) -> Result<Vec<(TaskId, Move)>, Refusal> {
    let check = |task: &TaskId| {
        let target = match aim {
            Aim::At(target) => Some(target),
            Aim::Chosen(chosen) => chosen.get(task),
            Aim::Best => None,
        };
        let way = check_move_within(&room, Wish { task, target, overrides })?;
        if let (Aim::Chosen(_), None) = (aim, target) {
            return Err(Refusal::Overtaken { what: format!("no node can run {task}") });
        }
        room.state().task(task).inspect(|task| room.migrate(task, &way.target));
        Ok((task.clone(), way))
    };
    tasks.iter().map(check).collect()
}

/// Chooses the best target node for each task. Returns an empty map unless all tasks can migrate.
pub fn choose(
    room: Room<'_>,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
) -> BTreeMap<TaskId, NodeName> {
    let ways = check_moves(room, tasks, overrides, Aim::Best).unwrap_or_default();
    ways.into_iter().map(|(task, way)| (task, way.target)).collect()
}

/// Returns the workload's migration policy with the request's overrides applied.
fn policy(state: &State, wish: Wish<'_>) -> Result<MigrationPolicy, Refusal> {
    let unknown = || Refusal::UnknownTask { task: wish.task.clone() };
    let workload = state.workload(&wish.task.workload).ok_or_else(unknown)?;
    let mut policy = workload.spec.migration.with(wish.overrides);
    if workload.spec.kind == WorkloadKind::Daemon {
        policy.mode = MigrationMode::Never;
    }
    let violations = policy_violations("policy.", &policy);
    if violations.is_empty() { Ok(policy) } else { Err(Refusal::Invalid { violations }) }
}

/// Checks that a task and its source node are in a state that allows migration.
fn check_task<'a>(state: &'a State, task: &Task, policy: &MigrationPolicy) -> Result<&'a Node, Refusal> {
    let id = || task.id.clone();
    if policy.mode == MigrationMode::Never {
        return Err(Refusal::NeverMoves { task: id() });
    }
    let Some(source) = &task.node else {
        return Err(Refusal::NotPlaced { task: id(), why: reason(state, task) });
    };
    if task.desired == Desired::Stop {
        return Err(Refusal::Stopping { task: id() });
    }
    if task.paused {
        return Err(Refusal::Paused { task: id() });
    }
    if let Some(migration) = task.migration {
        return Err(Refusal::AlreadyMoving { task: id(), migration });
    }
    if let Some(taking) = taking(state, &task.id) {
        return Err(Refusal::BeingCheckpointed { task: id(), checkpoint: taking.name.clone() });
    }
    let source = check_source(state, task, source)?;
    if task.observed.phase != TaskPhase::Running {
        return Err(Refusal::NotRunning { task: id(), phase: task.observed.phase });
    }
    Ok(source)
}

fn check_source<'a>(state: &'a State, task: &Task, source: &NodeName) -> Result<&'a Node, Refusal> {
    let node = state.node(source).ok_or_else(|| Refusal::UnknownNode { node: source.clone() })?;
    let obstacle = match node.liveness {
        Liveness::Lost => Obstacle::Lost,
        Liveness::Ready if node.about.capabilities.criu.is_empty() => Obstacle::NoCriu,
        Liveness::Ready => return Ok(node),
    };
    Err(Refusal::SourceUnfit { task: task.id.clone(), node: source.clone(), obstacle })
}

fn check_target<'a>(
    room: &Room<'a>,
    task: &TaskId,
    constraints: &Constraints,
    target: &NodeName,
) -> Result<&'a Node, Refusal> {
    let node = room.state().node(target).ok_or_else(|| Refusal::UnknownNode { node: target.clone() })?;
    if constraints.needs.away_from.as_ref() == Some(target) {
        return Err(Refusal::AlreadyThere { task: task.clone(), node: target.clone() });
    }
    let unfit = |obstacle| Refusal::TargetUnfit { task: task.clone(), node: target.clone(), obstacle };
    constraints.check(room, node, When::Now).map_err(unfit)?;
    Ok(node)
}

/// Chooses the best node other than the task's current one.
fn choose_target<'a>(room: &Room<'a>, task: &TaskId, constraints: Constraints) -> Result<&'a Node, Refusal> {
    let ranking = Ranking::new(room, constraints);
    let best = ranking.nodes().next();
    best.ok_or_else(|| Refusal::NoTarget { task: task.clone(), tally: ranking.tally().to_string() })
}
