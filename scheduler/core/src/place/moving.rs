//! Whether a running task can move, and where to.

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

/// A move that can begin now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// From here.
    pub source: NodeName,
    /// To here.
    pub target: NodeName,
    /// How it is done.
    pub terms: Terms,
}

/// What is asked for.
#[derive(Debug, Clone, Copy)]
pub struct Wish<'a> {
    /// What moves.
    pub task: &'a TaskId,
    /// Where to; `None`: the best node there is.
    pub target: Option<&'a NodeName>,
    /// What counts instead of the workload's policy.
    pub overrides: &'a MigrationOverrides,
}

/// Whether a task can move now, to a given node or to the best there is.
///
/// # Errors
/// The first thing that is in the way.
pub fn check_move(state: &State, wish: Wish<'_>) -> Result<Move, Refusal> {
    check_move_within(&Room::new(state), wish)
}

/// [`check_move`], with measured load and with what a plan has left free.
///
/// # Errors
/// The first thing that is in the way.
pub fn check_move_within(room: &Room<'_>, wish: Wish<'_>) -> Result<Move, Refusal> {
    let (constraints, policy, source) = constraints_to_move(room, wish)?;
    let target = match wish.target {
        Some(target) => check_target(room, wish.task, &constraints, target)?,
        None => choose_target(room, wish.task, constraints)?,
    };
    let terms = terms(&policy, &source.about.capabilities, &target.about.capabilities);
    Ok(Move { source: source.name.clone(), target: target.name.clone(), terms })
}

/// What a task needs of a target, how it would migrate, and from where.
///
/// # Errors
/// What keeps it from migrating anywhere.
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

/// Where tasks are to go.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Aim<'a> {
    /// All of them to this node.
    At(&'a NodeName),
    /// Each to the node that was chosen for it before.
    Chosen(&'a BTreeMap<TaskId, NodeName>),
    /// Each to the best node there is.
    Best,
}

/// Whether all of these tasks can move there.
///
/// # Errors
/// The first thing that is in the way.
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
            return Err(Refusal::Overtaken { what: format!("no node can take {task}") });
        }
        room.state().task(task).inspect(|task| room.migrate(task, &way.target));
        Ok((task.clone(), way))
    };
    tasks.iter().map(check).collect()
}

/// The best nodes for tasks that are to move; none if not all can.
pub fn choose(
    room: Room<'_>,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
) -> BTreeMap<TaskId, NodeName> {
    let ways = check_moves(room, tasks, overrides, Aim::Best).unwrap_or_default();
    ways.into_iter().map(|(task, way)| (task, way.target)).collect()
}

/// The workload's policy with what is wanted otherwise this once.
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

/// Whether the task and its node let it go.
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

/// The best node but the one it is on.
fn choose_target<'a>(room: &Room<'a>, task: &TaskId, constraints: Constraints) -> Result<&'a Node, Refusal> {
    let ranking = Ranking::new(room, constraints);
    let best = ranking.nodes().next();
    best.ok_or_else(|| Refusal::NoTarget { task: task.clone(), tally: ranking.tally().to_string() })
}
