//! Plans checkpoints: fails those that time out, takes those that a policy schedules, and deletes
//! those beyond retention.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dray_model::checkpoint::{CHAIN_MAX, CheckpointOrigin};
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::spec::CheckpointPolicy;
use dray_model::{Checkpoint, CheckpointPhase, DesiredState, Task, TaskPhase};

use super::Plan;
use crate::checkpoints::{chain, is_available, over_replicated};
use crate::command::{CheckpointRequest, Op};
use crate::place::checkpointing;
use crate::state::State;

/// Fails checkpoints that have exceeded their deadline.
pub(super) fn plan_timeouts(state: &State, now_ms: u64, plan: &mut Plan) {
    let taking = state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking);
    for late in taking.filter(|c| c.deadline_ms <= now_ms) {
        let limit = Duration::from_millis(late.deadline_ms.saturating_sub(late.created_ms));
        let failure =
            format!("timed out on {} after {}", late.node, humantime::format_duration(limit));
        plan.push(Op::FailCheckpoint { name: late.name.clone(), failure }, "deadline exceeded");
    }
}

/// Periodic checkpoints created by a workload's checkpoint policy, grouped by task, newest last.
type PolicyCheckpoints<'a> = BTreeMap<&'a TaskId, Vec<&'a Checkpoint>>;

/// Starts the periodic checkpoints that are due, at most one at a time per node.
pub(super) fn plan_due(state: &State, now_ms: u64, plan: &mut Plan) {
    let all = checkpoints_by_task(state);
    let mut busy = busy_nodes(state);
    for (task, policy) in tasks_with_policy(state) {
        let Some(node) = &task.node else { continue };
        let made = all.get(&task.id).map(Vec::as_slice).unwrap_or_default();
        if busy.contains(node) || !is_due(task, policy, made, now_ms) {
            continue;
        }

        if try_plan_next(state, task, policy, made, plan) {
            busy.insert(node);
        }
    }
}

/// Deletes the periodic checkpoints of deleted tasks, and those beyond the checkpoint policy's
/// `keep` count. Checkpoints that can't currently be restored don't count towards `keep`, and are
/// never deleted for exceeding it. Nor is the newest one that would survive its task's node.
pub(super) fn plan_pruning(state: &State, plan: &mut Plan) {
    let mut unwanted = Vec::new();
    for checkpoint in policy_checkpoints(state) {
        if !has_current_task(state, checkpoint) {
            unwanted
                .push((checkpoint, format!("task {} no longer exists", checkpoint.subject.task)));
        }
    }

    let by_task = checkpoints_by_task(state);
    for (task, policy) in tasks_with_policy(state) {
        let Some(oldest_first) = by_task.get(&task.id) else { continue };
        let restorable: Vec<&Checkpoint> = oldest_first
            .iter()
            .copied()
            .filter(|checkpoint| checkpoint.is_ready() && is_available(state, checkpoint))
            .collect();

        let surplus = restorable.len().saturating_sub(policy.keep as usize);
        let fallback = restorable.iter().rposition(|one| is_held_elsewhere(state, one, task));
        for (index, oldest) in restorable.into_iter().enumerate().take(surplus) {
            if Some(index) == fallback {
                continue;
            }
            let reason = format!("the workload's checkpoint policy keeps only {}", policy.keep);
            unwanted.push((oldest, reason));
        }
    }

    let being_restored: BTreeSet<_> = state.restoring().map(|(_, name)| name).collect();
    for (checkpoint, reason) in unwanted {
        if !being_restored.contains(&checkpoint.name) {
            plan.push(Op::DeleteCheckpoint { name: checkpoint.name.clone() }, reason);
        }
    }
}

/// Whether a checkpoint could be restored if the node of `task` were lost.
fn is_held_elsewhere(state: &State, checkpoint: &Checkpoint, task: &Task) -> bool {
    let is_other = |holder: &NodeName| Some(holder) != task.node.as_ref() && state.is_ready(holder);
    chain(state, checkpoint).all(|one| one.holders.iter().any(is_other))
}

/// Plans the release of surplus copies of checkpoint files, on nodes that no longer need to store
/// them.
pub(super) fn plan_releases(state: &State, plan: &mut Plan) {
    if !over_replicated(state).is_empty() {
        plan.push(Op::ReleaseFiles, "all intended holders have the checkpoint files");
    }
}

fn tasks_with_policy(state: &State) -> impl Iterator<Item = (&Task, CheckpointPolicy)> {
    let workloads = state.workloads().values().filter(|workload| !workload.deleting);
    let policies = workloads.filter_map(|workload| Some((workload, workload.spec.checkpoint?)));
    policies.flat_map(|(workload, policy)| {
        state.tasks_of(&workload.name).map(move |task| (task, policy))
    })
}

fn policy_checkpoints(state: &State) -> impl Iterator<Item = &Checkpoint> {
    state.checkpoints().values().filter(|c| c.reason == CheckpointOrigin::Policy && !c.deleted)
}

/// Whether the checkpoint's task still exists and hasn't been replaced by a newer task of the same
/// name.
fn has_current_task(state: &State, checkpoint: &Checkpoint) -> bool {
    state
        .task(&checkpoint.subject.task)
        .is_some_and(|task| task.created_ms <= checkpoint.created_ms)
}

fn checkpoints_by_task(state: &State) -> PolicyCheckpoints<'_> {
    let mut made = PolicyCheckpoints::new();
    let own = policy_checkpoints(state).filter(|c| has_current_task(state, c));
    for c in own {
        made.entry(&c.subject.task).or_default().push(c);
    }

    for all in made.values_mut() {
        all.sort_unstable_by_key(|c| (c.created_ms, &c.name));
    }

    made
}

/// Returns the nodes that are currently taking a periodic checkpoint.
fn busy_nodes(state: &State) -> BTreeSet<&NodeName> {
    let taking = state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking);
    taking.filter(|c| c.reason == CheckpointOrigin::Policy).map(|c| &c.node).collect()
}

/// Whether the checkpoint interval has elapsed since the last attempt or, if there was none, since
/// the task started running.
fn is_due(task: &Task, policy: CheckpointPolicy, made: &[&Checkpoint], now_ms: u64) -> bool {
    let runs = task.desired == DesiredState::Run && task.observed.phase == TaskPhase::Running;
    let every_ms = u64::try_from(policy.interval.as_millis()).unwrap_or(u64::MAX);
    let since_ms = made.last().map_or(task.observed.since_ms, |last| last.created_ms);
    runs && since_ms.saturating_add(every_ms) <= now_ms
}

/// Plans a task's next periodic checkpoint. Returns `false` if none can be taken now.
/// `earlier` has its periodic checkpoints so far, newest last.
fn try_plan_next(
    state: &State,
    task: &Task,
    policy: CheckpointPolicy,
    earlier: &[&Checkpoint],
    plan: &mut Plan,
) -> bool {
    let base = incremental_base(state, task, policy, earlier);
    if checkpointing::check(state, &task.id, base.as_ref()).is_err() {
        return false;
    }

    let op = Op::CreateCheckpoint(CheckpointRequest {
        task: task.id.clone(),
        name: None,
        leave_running: true,
        base,
        origin: CheckpointOrigin::Policy,
    });
    plan.push_for(&task.id, op, "due by the workload's checkpoint policy");

    true
}

/// Returns the checkpoint that the next incremental checkpoint builds on: the last ready one, if it
/// has the task's current revision and node, and its chain of incremental checkpoints isn't too
/// long.
fn incremental_base(
    state: &State,
    task: &Task,
    policy: CheckpointPolicy,
    made: &[&Checkpoint],
) -> Option<CheckpointName> {
    let last = made.iter().rev().find(|c| c.phase == CheckpointPhase::Ready)?;
    let here =
        task.node.as_ref().is_some_and(|node| last.node == *node && last.holders.contains(node));
    let same = last.subject.revision == task.revision;
    let short = chain(state, last).count() < CHAIN_MAX.min(policy.keep as usize);
    (here && same && short).then(|| last.name.clone())
}
