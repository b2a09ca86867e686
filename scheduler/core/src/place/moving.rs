//! Whether a running task can move, and where to.

use super::terms::terms;
use super::{Carried, Needs, Ranking, Room, check_open, feasible_with, leftovers};
use crate::checkpoints::taking;
use crate::moves::given_up;
use crate::refusal::{Obstacle, Refusal};
use crate::replication::VolumeGroup;
use crate::spares::check_serving;
use crate::state::State;
use crate::waiting::reason;
use dray_model::ids::{NodeName, TaskId};
use dray_model::migration::Terms;
use dray_model::resources::Amounts;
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
    /// What it takes there.
    pub amounts: Amounts,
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

/// [`check_move`], with what a plan has left free.
pub(crate) fn check_move_within(room: &Room<'_>, wish: Wish<'_>) -> Result<Move, Refusal> {
    let (state, id) = (room.state(), wish.task);
    let unknown = || Refusal::UnknownTask { task: id.clone() };
    let task = state.task(id).ok_or_else(unknown)?;
    let policy = policy(state, wish)?;
    let source = check_task(state, task, &policy)?;
    let template = state.template(&id.workload, task.revision).ok_or_else(unknown)?;
    let capabilities = |node: &Node| node.about.capabilities.clone();
    let carried = Carried {
        source: state.node(&source).map(capabilities).unwrap_or_default(),
        precopy: matches!(policy.mode, MigrationMode::PreCopy | MigrationMode::PostCopy),
    };
    let needs = Needs::to_move(state, task, template, carried.clone());
    let amounts = needs.amounts;
    let target = match wish.target {
        Some(target) => check_target(room, task, &needs, target)?,
        None => choose_target(room, task, needs)?,
    };
    let terms = terms(&policy, &carried.source, &state.node(&target).map(capabilities).unwrap_or_default());
    Ok(Move { source, target, amounts, terms })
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
    state: &State,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
    aim: Aim<'_>,
) -> Result<Vec<(TaskId, Move)>, Refusal> {
    let mut room = Room::new(state);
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
        room.take(&way.target, way.amounts);
        Ok((task.clone(), way))
    };
    tasks.iter().map(check).collect()
}

/// The best nodes for tasks that are to move; none if not all can.
pub fn choose(
    state: &State,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
) -> BTreeMap<TaskId, NodeName> {
    let ways = check_moves(state, tasks, overrides, Aim::Best).unwrap_or_default();
    ways.into_iter().map(|(task, way)| (task, way.target)).collect()
}

/// The tasks that a drain has to take away: all but those that have ended, and those that belong to the node.
pub(crate) fn to_drain<'a>(state: &'a State, node: &NodeName) -> impl Iterator<Item = &'a Task> + use<'a> {
    let has_ended = |task: &Task| matches!(task.observed.phase, TaskPhase::Exited | TaskPhase::Stopped);
    state.tasks_on(node).filter(move |task| !has_ended(task) && !state.is_seated(task))
}

/// The slots with volumes on a draining node that no running task carries away, each with what keeps them there, if anything.
pub(crate) fn idle_volumes_to_drain(state: &State, node: &NodeName) -> Vec<(TaskId, Option<String>)> {
    let idle = VolumeGroup::on_node(state, node).filter(|group| group.is_idle() && group.must_leave());
    let blocker = |group: &VolumeGroup<'_>| {
        let why = if !state.is_ready(node) {
            "its node is lost"
        } else if !state.nodes().values().any(|other| group.may_move_to(other)) {
            "no open node has the disk capacity and the labels for it"
        } else {
            group.first().replication_error.as_deref()?
        };
        Some(format!("volume {} can't be moved: {why}", group.first().id))
    };
    idle.map(|group| (group.first().id.task.clone(), blocker(&group))).collect()
}

/// Whether draining its node takes a task away from it, now or later; takes the room that it will need.
///
/// # Errors
/// What keeps it there.
pub(crate) fn check_leaves(room: &mut Room<'_>, task: &Task) -> Result<(), Refusal> {
    if has_nothing_to_carry(room.state(), task) {
        return Ok(());
    }
    if let Some(failed) = given_up(room.state(), task) {
        return Err(failed);
    }
    check_serving(room.state(), task)?;
    let overrides = MigrationOverrides::default();
    match check_move_within(room, Wish { task: &task.id, target: None, overrides: &overrides }) {
        Ok(way) => {
            room.take(&way.target, way.amounts);
            Ok(())
        }
        // All of this is over some time; then the task is gone, or moves.
        Err(
            Refusal::AlreadyMoving { .. }
            | Refusal::Stopping { .. }
            | Refusal::BeingCheckpointed { .. }
            | Refusal::NotRunning { phase: TaskPhase::Preparing, .. },
        ) => Ok(()),
        Err(Refusal::NoTarget { .. }) if is_being_cleaned_up(room.state(), task) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Whether a node that is open for the task has yet to clean up after its last stay there.
fn is_being_cleaned_up(state: &State, task: &Task) -> bool {
    let open = |name: &NodeName| state.node(name).is_some_and(|node| check_open(node).is_ok());
    leftovers(state, &task.id).iter().any(|(name, _)| open(name))
}

/// Whether a task loses nothing by being started anew on another node: it has failed, or waits to be started again, and has no
/// volumes.
pub(crate) fn has_nothing_to_carry(state: &State, task: &Task) -> bool {
    match task.observed.phase {
        TaskPhase::BackOff | TaskPhase::Failed => state.carried_volumes(&task.id).next().is_none(),
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::Running
        | TaskPhase::Stopping
        | TaskPhase::Exited
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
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
fn check_task(state: &State, task: &Task, policy: &MigrationPolicy) -> Result<NodeName, Refusal> {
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
    check_source(state, task, source)?;
    if task.observed.phase != TaskPhase::Running {
        return Err(Refusal::NotRunning { task: id(), phase: task.observed.phase });
    }
    Ok(source.clone())
}

fn check_source(state: &State, task: &Task, source: &NodeName) -> Result<(), Refusal> {
    let node = state.node(source).ok_or_else(|| Refusal::UnknownNode { node: source.clone() })?;
    let obstacle = match node.liveness {
        Liveness::Lost => Obstacle::Lost,
        Liveness::Ready if node.about.capabilities.criu.is_empty() => Obstacle::NoCriu,
        Liveness::Ready => return Ok(()),
    };
    Err(Refusal::SourceUnfit { task: task.id.clone(), node: source.clone(), obstacle })
}

fn check_target(room: &Room<'_>, task: &Task, needs: &Needs, target: &NodeName) -> Result<NodeName, Refusal> {
    let node = room.state().node(target).ok_or_else(|| Refusal::UnknownNode { node: target.clone() })?;
    if task.node.as_ref() == Some(target) {
        return Err(Refusal::AlreadyThere { task: task.id.clone(), node: target.clone() });
    }
    let unfit = |obstacle| Refusal::TargetUnfit { task: task.id.clone(), node: target.clone(), obstacle };
    feasible_with(needs, node, room.free(node)).map_err(unfit)?;
    Ok(target.clone())
}

/// The best node but the one it is on.
fn choose_target(room: &Room<'_>, task: &Task, needs: Needs) -> Result<NodeName, Refusal> {
    let ranking = Ranking::new(room, &task.id.workload, needs);
    let tally = || ranking.tally().to_string();
    ranking.best().cloned().ok_or_else(|| Refusal::NoTarget { task: task.id.clone(), tally: tally() })
}
