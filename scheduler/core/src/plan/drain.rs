//! Drains nodes: live-migrates running tasks, and restarts tasks that aren't running on other
//! nodes. Also removes deleted nodes.
//!
//! Without a deadline, the largest task goes first, while there is still capacity for it. A task
//! whose migration fails is retried a few times and then left on the node, unless it may restart.
//!
//! A drain lists the tasks that must leave as [`TimeSlot`]s, in the order in which they go. A slot
//! has the task, its estimated transfer time, and the settings for its migration.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::checkpoint::CheckpointOrigin;
use dray_model::ids::{NodeName, TaskId};
use dray_model::{DesiredState, Liveness, Migration, MigrationPhase, MigrationReason, Node};

use super::{Plan, PlannerConfig};
use crate::command::{CheckpointRequest, Op};
use crate::disruption_budget::DisruptionBudgets;
use crate::migration_group::{Lane, LimitScope, failed_since};
use crate::outcome::BlockedTask;
use crate::place::{
    ClusterSnapshot, Departure, DrainPlan, TimeSlot, departure, idle_departure, plan_drain,
    time_slots, to_drain,
};
use crate::refusal::Refusal;
use crate::state::{MigrationTrigger, State};

/// Number of concurrent migrations of a drain with a deadline. A judgment: more would overlap the
/// fixed costs of small tasks better, but they all share the node's link and CPUs.
pub(super) const DEADLINE_MIGRATIONS: u8 = 4;
/// Delay before a drain with a deadline retries a failed migration. Short, because time is running
/// out.
const DEADLINE_RETRY_MS: u64 = 1000;
/// For how long a failed migration confirms a blocker. It must outlast the delay before a retry,
/// but an older failure says little about the task now.
const CONFIRMED_MS: u64 = 60_000;

/// Plans the next steps of all drains.
pub(super) fn plan_drains<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    now_ms: u64,
    config: &PlannerConfig,
    plan: &mut Plan,
) {
    let state = snapshot.state();
    // A drain may move a task by stopping it with a checkpoint. Such a task must be restored even
    // if its node is no longer draining, so this step is outside the loop over the nodes.
    plan_restores_from_checkpoints(state, plan);

    let draining: Vec<&Node> = state.nodes().values().filter(|node| node.draining).collect();
    let in_progress =
        draining.iter().flat_map(|node| migrations_leaving(state, &node.name)).collect();
    let mut planner = DrainPlanner {
        snapshot,
        budgets,
        now_ms,
        config,
        in_progress,
        planned_sources: Vec::new(),
    };

    for node in draining {
        plan_restarts_elsewhere(planner.snapshot, node, plan);
        plan_drain_result(planner.snapshot, node, plan);
        plan_aborts_of_user_migrations(state, node, plan);
        planner.plan_departures(node, plan);
    }
}

/// What the drains of one planning pass share.
struct DrainPlanner<'a, 'p> {
    snapshot: &'p mut ClusterSnapshot<'a>,
    budgets: &'p mut DisruptionBudgets<'a>,
    now_ms: u64,
    config: &'p PlannerConfig,
    /// The migrations off draining nodes that were in progress before this pass.
    in_progress: Vec<&'a Migration>,
    /// The source of each migration that this pass has planned.
    planned_sources: Vec<&'a NodeName>,
}

/// How many migrations off draining nodes a task has to wait for.
struct MigrationsAhead {
    on_node: usize,
    in_cluster: usize,
}

impl<'a> DrainPlanner<'a, '_> {
    /// Plans a migration, or a fallback such as a restart, for each task that may leave `node` now,
    /// within the limits on concurrent migrations and its workload's disruption budget.
    fn plan_departures(&mut self, node: &'a Node, plan: &mut Plan) {
        let state = self.snapshot.state();
        let now_ms = self.now_ms;
        let (node_limit, retry_ms) = concurrency_and_retry_ms(state, node, self.config);
        let slots = time_slots(self.snapshot, &node.name, now_ms);
        let mut is_sending_large =
            slots.iter().any(|slot| is_large_and_sent_at_full_speed(state, slot));

        for slot in slots {
            let ahead = self.migrations_ahead(&slot.task.id, &node.name);
            let is_node_busy = ahead.on_node >= node_limit;
            let is_cluster_busy = ahead.in_cluster >= self.config.drain_migrations_max;
            // A drain with a deadline ignores the cluster's limit. It obeys the node's limit only
            // for migrations, below, so that its fallbacks never wait.
            if node.drain_deadline.is_none() && (is_node_busy || is_cluster_busy) {
                continue;
            }

            let awaits_retry =
                has_failed_since(state, &slot.task.id, now_ms.saturating_sub(retry_ms));
            if awaits_retry || !self.budgets.allows(slot.task) {
                continue;
            }

            // Choose between a migration and a fallback. Skip a task that can't leave now.
            let Ok((how, target)) = confirmed_departure(self.snapshot, &slot, now_ms) else {
                continue;
            };
            if matches!(how, Departure::Migrate | Departure::MakeRoom(_)) {
                // Large tasks go one at a time. If they shared the node's network link, none of
                // them might finish.
                let awaits_link = slot.is_large() && is_sending_large;
                // A task that misses the deadline anyway must not slow down the others.
                let yields_to_others = slot.is_late && ahead.on_node > 0;
                if is_node_busy || awaits_link || yields_to_others {
                    continue;
                }

                self.planned_sources.push(&node.name);
                is_sending_large |= slot.is_large();
            }

            self.budgets.take(slot.task);
            // Show the departure in the snapshot, so that the next tasks don't count on the same
            // capacity.
            how.simulate_in(self.snapshot, slot.task, &target);
            let reason = MigrationReason::Drain { node: node.name.clone() };
            plan_departure(&slot, how, target, &reason, plan);
        }
    }

    /// Counts the migrations that a task on `node` has to wait for: those just planned, and those
    /// in progress that it doesn't overtake.
    fn migrations_ahead(&self, task: &TaskId, node: &NodeName) -> MigrationsAhead {
        let lane = Lane { is_drain: true, namespace: task.namespace() };
        let sources = self
            .in_progress
            .iter()
            .filter(|other| !lane.overtakes(other, self.now_ms))
            .map(|other| &other.source)
            .chain(self.planned_sources.iter().copied());

        let mut ahead = MigrationsAhead { on_node: 0, in_cluster: 0 };
        for source in sources {
            ahead.in_cluster += 1;
            if source == node {
                ahead.on_node += 1;
            }
        }
        ahead
    }
}

/// A user's migration doesn't count: it may have been aborted by this drain, or canceled to hold
/// the drain up.
fn has_failed_since(state: &State, task: &TaskId, since_ms: u64) -> bool {
    failed_since(state, task, since_ms)
        .any(|failed| MigrationTrigger::of(failed) != MigrationTrigger::User)
}

/// Returns how many migrations a node's drain runs at once, and after how many milliseconds it
/// retries one.
fn concurrency_and_retry_ms(state: &State, node: &Node, config: &PlannerConfig) -> (usize, u64) {
    if node.drain_deadline.is_some() {
        return (DEADLINE_MIGRATIONS.into(), DEADLINE_RETRY_MS);
    }

    // For each frozen task, the next is being prepared.
    let fitting = node.info.capabilities.concurrent_freezes().saturating_mul(2);
    (config.limit(state, LimitScope::Node(&node.name)).min(fitting) as usize, config.retry_ms)
}

/// Whether a large task is being sent at full speed.
fn is_large_and_sent_at_full_speed(state: &State, slot: &TimeSlot<'_>) -> bool {
    let migration = slot.task.migration.and_then(|id| state.migration(id));
    slot.is_large()
        && migration.is_some_and(|running| running.params.bandwidth_bytes_per_s.is_none())
}

/// Aborts the users' migrations that hold up a node's drain, which then starts its own.
fn plan_aborts_of_user_migrations(state: &State, node: &Node, plan: &mut Plan) {
    for migration in migrations_leaving(state, &node.name)
        .filter(|migration| holds_up_drain(state, node, migration))
    {
        let why = if node.drain_deadline.is_some() { "has a deadline" } else { "isn't throttled" };
        let failure = format!("the drain of {} {why}, and migrates the task itself", node.name);
        plan.push_for(
            &migration.task,
            Op::AbortMigration { id: migration.id, failure },
            format!("a drain {why}"),
        );
    }
}

/// Whether a drain should abort a user's migration, and migrate the task itself.
///
/// A drain without a deadline aborts a migration that both predates it and is throttled more than
/// the workload asks. With a deadline, either is enough, if the migration may run past the
/// deadline. A migration that has frozen its task is nearly done, and is always left alone.
fn holds_up_drain(state: &State, node: &Node, migration: &Migration) -> bool {
    if MigrationTrigger::of(migration) != MigrationTrigger::User
        || migration.phase >= MigrationPhase::Frozen
    {
        return false;
    }

    // A migration that was requested after the drain began may be the user's way to move a task
    // that the drain can't, so it isn't aborted as readily as an older one.
    let predates_drain = migration
        .history
        .first()
        .is_some_and(|requested| requested.at_ms <= node.draining_since_ms);
    let workload_limit = state
        .workload(&migration.task.workload)
        .and_then(|workload| workload.spec.migration.bandwidth);
    // No bandwidth limit counts as the highest one.
    let is_throttled = migration.params.bandwidth_bytes_per_s.unwrap_or(u64::MAX)
        < workload_limit.map_or(u64::MAX, |limit| limit.0);

    match node.drain_deadline {
        Some(deadline) => {
            let may_be_late = migration.deadline_ms.is_none_or(|end_ms| end_ms > deadline.at_ms);
            may_be_late && (predates_drain || is_throttled)
        }
        None => predates_drain && is_throttled,
    }
}

/// Like [`departure`], but restarts no task on the word of a periodic preflight check alone, which
/// may be out of date.
fn confirmed_departure(
    snapshot: &mut ClusterSnapshot<'_>,
    slot: &TimeSlot<'_>,
    now_ms: u64,
) -> Result<(Departure, NodeName), Refusal> {
    let has_failed =
        failed_since(snapshot.state(), &slot.task.id, now_ms.saturating_sub(CONFIRMED_MS))
            .next()
            .is_some();
    match departure(snapshot, slot)? {
        (Departure::Restart(_) | Departure::Stop(_), _) if !slot.is_late && !has_failed => {
            departure(snapshot, &TimeSlot { heeds_preflight_blocker: false, ..slot.clone() })
        }
        decided => Ok(decided),
    }
}

/// Adds the commands by which a task leaves its node in the way that has been decided.
fn plan_departure(
    slot: &TimeSlot<'_>,
    how: Departure,
    target: NodeName,
    reason: &MigrationReason,
    plan: &mut Plan,
) {
    let task = slot.task.id.clone();
    let op = match how {
        Departure::MakeRoom(room) => return plan.push_room(&task, room),
        Departure::Migrate => Op::CreateMigration {
            tasks: BTreeSet::from([task]),
            target: Some(target),
            overrides: Box::new(slot.overrides.clone()),
            reason: reason.clone(),
            chosen: None,
        },
        Departure::Checkpoint(base) => Op::CreateCheckpoint(CheckpointRequest {
            task,
            name: None,
            leave_running: false,
            base: Some(base),
            origin: CheckpointOrigin::Policy,
        }),
        Departure::Restart(why) => {
            stop_with_event(task, format!("{reason}: restarting on another node, because {why}"))
        }
        Departure::Stop(why) => stop_with_event(
            task,
            format!("{reason}: stopping during the maintenance, because {why}"),
        ),
    };

    plan.push_for(&slot.task.id, op, reason.to_string());
}

fn stop_with_event(task: TaskId, message: String) -> Op {
    let event =
        Op::RecordEvent { object: format!("task/{task}"), reason: "DrainFallback".into(), message };
    Op::Batch { steps: vec![event, Op::StopTask { task }] }
}

/// Restores the tasks that a drain has stopped with a checkpoint, even if the drain has been
/// canceled since.
fn plan_restores_from_checkpoints(state: &State, plan: &mut Plan) {
    for checkpoint in state.checkpoints().values().filter(|checkpoint| checkpoint.is_by_drain()) {
        let task = &checkpoint.subject.task;
        let name = &checkpoint.name;
        if state.task(task).is_some_and(|task| task.suspended.as_ref() == Some(name))
            && crate::checkpoints::restorable(state, name).is_ok()
        {
            plan.push_for(
                task,
                Op::RestoreCheckpoint {
                    name: name.clone(),
                    as_workload: None,
                    allow_file_renumbering: false,
                },
                "stopped by a drain",
            );
        }
    }
}

/// Records in the Raft log, once, that a drain has finished, along with the tasks that can't leave
/// the node. Keeps the record of those that only measured load blocks up to date.
fn plan_drain_result(snapshot: &ClusterSnapshot<'_>, node: &Node, plan: &mut Plan) {
    let state = snapshot.state();
    let arrives = state.migrations().values().any(|m| m.target == node.name && m.is_undecided());
    if node.liveness == Liveness::Lost || arrives || outgoing_migrations(state, &node.name) > 0 {
        return;
    }

    let DrainPlan { leaving, blocked, .. } = plan_drain(snapshot.clone(), &node.name);

    let tasks =
        if blocked.is_empty() { BTreeMap::new() } else { blocked_by_load(snapshot, &node.name) };
    // The reasons aren't compared, because they contain measurements, which change all the time.
    if !tasks.keys().eq(node.blocked_by_load.keys()) {
        let reason = if tasks.is_empty() {
            "load no longer blocks the drain"
        } else {
            "load blocks the drain"
        };
        plan.push(Op::RecordBlockedByLoad { node: node.name.clone(), tasks }, reason);
    }

    if leaving.is_empty()
        && node.left_by_drain != Some(blocked.iter().map(|one| one.task.clone()).collect())
    {
        plan.push(
            Op::RecordDrainResult { node: node.name.clone(), blocked },
            "no more tasks can migrate",
        );
    }
}

/// Returns the tasks that could leave a node but for measured load, with the reasons, once no other
/// task can leave. The steps planned so far are ignored, because their effects on the drain will
/// show in the state.
fn blocked_by_load(snapshot: &ClusterSnapshot<'_>, node: &NodeName) -> BTreeMap<TaskId, String> {
    let state = snapshot.state();
    let measured = plan_drain(ClusterSnapshot::with_loads(state, snapshot.loads()), node);
    if !measured.leaving.is_empty() {
        return BTreeMap::new();
    }

    let unmeasured = plan_drain(ClusterSnapshot::new(state), node);
    measured
        .blocked
        .into_iter()
        .filter(|blocked| unmeasured.leaving.contains(&blocked.task))
        .map(|BlockedTask { task, reason }| (task, reason))
        .collect()
}

/// Removes the records of deleted nodes.
pub(super) fn plan_removals(state: &State, plan: &mut Plan) {
    for node in state.nodes().values().filter(|node| state.is_removable(node)) {
        plan.push(Op::RemoveNode { node: node.name.clone() }, "the node was deleted and is lost");
    }
}

/// Counts the in-progress migrations off a node.
pub(super) fn outgoing_migrations(state: &State, node: &NodeName) -> usize {
    migrations_leaving(state, node).count()
}

fn migrations_leaving<'a>(
    state: &'a State,
    node: &'a NodeName,
) -> impl Iterator<Item = &'a Migration> {
    state
        .migrations()
        .values()
        .filter(move |m| m.source == *node && m.phase < MigrationPhase::Resumed)
}

/// Stops tasks that have failed or are in restart backoff. They have no state to migrate, and are
/// placed on another node once stopped.
fn plan_restarts_elsewhere(snapshot: &ClusterSnapshot<'_>, node: &Node, plan: &mut Plan) {
    for task in to_drain(snapshot.state(), &node.name) {
        if task.desired == DesiredState::Run
            && task.migration.is_none()
            && let Some(op) = idle_departure(snapshot, task)
        {
            plan.push_for(&task.id, op, format!("drain of {}; the task isn't running", node.name));
        }
    }
}

/// Whether tasks have been preempted for one that has yet to leave a draining node.
pub(super) fn has_preempted(state: &State) -> bool {
    let draining = state.nodes().values().filter(|node| node.draining);
    draining.flat_map(|node| state.tasks_on(&node.name)).any(|task| task.nominated_node.is_some())
}
