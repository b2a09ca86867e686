//! Rolling updates: replaces a workload's tasks in batches, highest ordinal first. The next batch
//! starts only when the previous one is steady, meaning ready for `minReady`.
//!
//! ```text
//! a new revision --> replace <--> wait --all tasks are steady--> settled
//!                       |-----------'--a new task fails--> roll back to the old revision,
//!                                                          or pause the update
//! ```
//!
//! A *slot* is the place of one desired task, identified by its ordinal. The task may not exist
//! yet.
//!
//! With `order: startFirst`, extra *surge* tasks run for the duration of the update. They are
//! created first, and no other task is replaced until they are steady.
//!
//! If no earlier revision was working, there is no [`Rollout`]. A running task then counts as
//! steady, and the update can't fail.

use std::time::Duration;

use dray_model::task::TaskStatus;
use dray_model::update::{Rollout, TaskFailure, UpdatePolicy};
use dray_model::{DesiredState, MigrationReason, Task, TaskPhase, Workload};
use humantime::format_duration;

use super::Plan;
use crate::command::Op;
use crate::disruption_budget::DisruptionBudgets;
use crate::place::ClusterSnapshot;
use crate::place::replacing::{Replacement, next_replacement_step, start_constraints};
use crate::place::waiting::{PendingReasons, pending_reason};
use crate::state::State;

/// Plans the next step of each workload's rolling update.
pub(super) fn plan_updates<'a>(
    mut snapshot: ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    plan: &mut Plan,
) {
    let state = snapshot.state();
    let has_rolling_updates =
        |workload: &&Workload| !workload.deleting && !workload.spec.kind.is_job();
    for workload in state.unsettled().filter(has_rolling_updates) {
        let update = Update { state, workload, now_ms: snapshot.now_ms() };
        match update.next_action() {
            UpdateAction::Wait => {}
            UpdateAction::Replace(tasks) => {
                plan_batch(&mut snapshot, budgets, &update, tasks, plan)
            }
            UpdateAction::Settle => {
                let op = Op::CompleteUpdate {
                    workload: workload.name.clone(),
                    revision: workload.revision,
                };
                plan.push(op, "all tasks are ready");
            }
            UpdateAction::Fail(failure) => plan_failure(workload, failure, plan),
        }
    }
}

/// Plans the replacement of `tasks`, up to the first that has to keep running. The next pass tries
/// that one again, until the progress deadline fails the update.
fn plan_batch<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    update: &Update<'_>,
    tasks: Vec<&'a Task>,
    plan: &mut Plan,
) {
    for task in tasks {
        if let Err(why) = plan_replacement(snapshot, budgets, update.workload, task, plan) {
            if update.has_stalled() {
                plan_failure(update.workload, failure(task, &why), plan);
            }
            return;
        }
    }
}

/// Plans the next step in replacing a task, or returns why it has to keep running.
fn plan_replacement<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    workload: &Workload,
    task: &'a Task,
    plan: &mut Plan,
) -> Result<(), String> {
    // A task that serves is stopped only if its successor could start. Any other task is simply
    // stopped. An update has no `rollout` if there was nothing to disrupt.
    let is_serving = workload.rollout.is_some() && task.observed.phase == TaskPhase::Running;
    let careful_step =
        if is_serving { Some(next_replacement_step(snapshot, workload, task)?) } else { None };

    // Without surge tasks, a disruption budget of 0 would block every replacement, so it is
    // ignored.
    let ignores_budget = workload.spec.max_unavailable == Some(0) && workload.surge() == 0;
    if !ignores_budget && !budgets.take(task) {
        return Err("not replaced, because the disruption budget is used up".into());
    }

    let reason = MigrationReason::Update { revision: workload.revision };
    let stop = Op::StopTask { task: task.id.clone() };
    match careful_step {
        None => plan.push_for(&task.id, stop, reason.to_string()),
        Some(Replacement::Stop(node)) => {
            // Reserve the successor's place, so that no other replacement counts on it.
            snapshot.mark_leaving(task);
            start_constraints(snapshot, task, &workload.spec).reserve(snapshot, &node);
            plan.push_for(&task.id, stop, reason.to_string());
        }
        // The successor needs the task's volumes, but fits only on another node. The old task
        // migrates there first, which takes the volumes along.
        Some(Replacement::Migrate(target)) => {
            snapshot.migrate(task, &target);
            plan.push_migration(&task.id, target, reason);
        }
        // Other tasks have to leave a node first. A later pass replaces this task.
        Some(Replacement::MakeRoom(room)) => {
            room.simulate_in(snapshot);
            plan.push_room(&task.id, room);
        }
    }
    Ok(())
}

fn plan_failure(workload: &Workload, failure: TaskFailure, plan: &mut Plan) {
    let reason = format!("{}: {}", failure.task, failure.reason);
    plan.failed_updates.insert(workload.name.clone());
    plan.push(
        Op::FailUpdate {
            workload: workload.name.clone(),
            revision: workload.revision,
            failure: Box::new(failure),
        },
        reason,
    );
}

/// The next action in a rolling update.
enum UpdateAction<'a> {
    /// The rolling update does nothing until the cluster state changes or time passes.
    Wait,
    /// Stop these tasks, so that they are placed again at the new revision.
    Replace(Vec<&'a Task>),
    /// The rolling update is complete.
    Settle,
    /// A task of the new revision has failed.
    Fail(TaskFailure),
}

/// The status of one of a workload's tasks during a rolling update.
enum SlotStatus {
    /// The task runs an old revision and can be replaced.
    Old,
    /// The task runs an old revision and is migrating. It isn't replaced until the migration
    /// finishes.
    Migrating,
    /// The task is being replaced by the rolling update, or hasn't been ready for `minReady` yet.
    Progressing,
    /// The rolling update has nothing more to do for this task.
    Steady,
    /// The task has failed at the workload's new revision.
    Failed(TaskFailure),
}

/// How far a rolling update has come, among the tasks that it waits for.
struct UpdateProgress<'a> {
    /// The tasks that have yet to be replaced, highest ordinal first.
    old: Vec<&'a Task>,
    /// The slots whose task is being replaced, isn't steady yet, or doesn't exist yet.
    progressing: u32,
    /// The steady tasks, without surge tasks.
    steady: u32,
    /// A task that runs the new revision, but isn't steady yet.
    running_but_unsteady: Option<&'a Task>,
}

struct Update<'a> {
    state: &'a State,
    workload: &'a Workload,
    now_ms: u64,
}

impl<'a> Update<'a> {
    /// Decides what the rolling update does now.
    fn next_action(&self) -> UpdateAction<'a> {
        if self.workload.rollout.is_some_and(|rollout| rollout.paused) {
            return UpdateAction::Wait;
        }

        // Skip the tasks that lack a node for reasons unrelated to this update. Waiting for them
        // would block the update, or fail a revision that works.
        let mut pending_reasons = PendingReasons::new(self.state);
        let (skipped, awaited): (Vec<&Task>, Vec<&Task>) =
            self.state.desired_tasks_of(self.workload).rev().partition(|task| {
                self.is_unavailable_daemon(task)
                    || (self.was_pending_before_update(task) && pending_reasons.is_stuck(task))
            });
        let awaited_slots = self.workload.wanted() - u32::try_from(skipped.len()).unwrap_or(0);

        // If no task can be placed at all, the update can't succeed, and fails at its deadline. A
        // daemon just waits for its nodes.
        if awaited_slots == 0
            && let Some(task) = skipped.first()
            && !self.state.is_daemon_task(task)
        {
            return self.deadline_failure(task).map_or(UpdateAction::Wait, UpdateAction::Fail);
        }

        let progress = match self.progress(awaited, awaited_slots) {
            Ok(progress) => progress,
            Err(failure) => return UpdateAction::Fail(failure),
        };

        // `awaited_slots` includes the surge tasks, but `progress.steady` doesn't count them.
        let all_are_steady = progress.steady == awaited_slots - self.workload.surge();
        // If tasks were skipped, at least one other must show that the revision works.
        let is_proven = progress.steady > 0 || skipped.is_empty();
        // Settling ends the `Rollout`, so without one there is nothing to settle.
        if all_are_steady && is_proven && self.workload.rollout.is_some() {
            return UpdateAction::Settle;
        }

        let batch = self.next_batch(&progress);
        if !batch.is_empty() {
            return UpdateAction::Replace(batch);
        }

        // A task whose readiness flaps never misses a deadline of its own, and would hold the
        // update up forever.
        match progress.running_but_unsteady.and_then(|task| self.flapping_failure(task)) {
            Some(failure) => UpdateAction::Fail(failure),
            None => UpdateAction::Wait,
        }
    }

    /// Sums up the status of `tasks`, which are the existing tasks of `slot_count` slots. Returns
    /// the first failure instead, if there is one.
    fn progress(
        &self,
        tasks: Vec<&'a Task>,
        slot_count: u32,
    ) -> Result<UpdateProgress<'a>, TaskFailure> {
        let mut old = Vec::new();
        let mut steady = 0;
        let mut running_but_unsteady = None;
        // A slot without a task is progressing too, so count the slots that aren't.
        let mut not_progressing = 0;

        for task in tasks {
            match self.slot_status(task) {
                SlotStatus::Failed(failure) => return Err(failure),
                SlotStatus::Progressing => {
                    if self.runs_new_revision(task) {
                        running_but_unsteady = Some(task);
                    }
                }
                SlotStatus::Migrating => not_progressing += 1,
                SlotStatus::Old => {
                    not_progressing += 1;
                    old.push(task);
                }
                SlotStatus::Steady => {
                    not_progressing += 1;
                    // A surge task doesn't need to be steady for the update to complete.
                    if !self.is_surge(task) {
                        steady += 1;
                    }
                }
            }
        }

        let progressing = slot_count - not_progressing;
        Ok(UpdateProgress { old, progressing, steady, running_but_unsteady })
    }

    /// Whether a task lacks a node for a reason other than this update.
    fn was_pending_before_update(&self, task: &Task) -> bool {
        let is_outdated =
            |other: &Task| other.revision != self.workload.revision && !self.state.is_vacant(other);
        let is_candidate =
            self.state.is_waiting(task) && !self.is_surge(task) && task.suspended.is_none();

        is_candidate
            && match self.workload.rollout {
                Some(rollout) => {
                    task.observed.phase != TaskPhase::Stopped
                        || task.observed.last_transition_ms < rollout.since_ms
                }
                None => self.state.tasks_of(&self.workload.name).next().is_some_and(is_outdated),
            }
    }

    /// Whether no task of the new revision has started for longer than the progress deadline.
    fn has_stalled(&self) -> bool {
        let Some(rollout) = self.workload.rollout else { return false };
        let UpdatePolicy { progress_deadline, min_ready, .. } = self.policy();
        let new = self
            .state
            .desired_tasks_of(self.workload)
            .filter(|task| task.revision == self.workload.revision);
        let started_ms = new.map(|task| task.observed.since_ms).fold(rollout.since_ms, u64::max);

        self.elapsed(started_ms) >= progress_deadline.saturating_add(min_ready)
    }

    /// Whether a task is running the new revision and isn't being stopped.
    fn runs_new_revision(&self, task: &Task) -> bool {
        let is_new = task.revision == self.workload.revision && task.desired == DesiredState::Run;
        is_new && task.observed.phase == TaskPhase::Running
    }

    /// Returns a failure if the update has made no progress for too long because a task's readiness
    /// keeps flapping.
    fn flapping_failure(&self, task: &Task) -> Option<TaskFailure> {
        let UpdatePolicy { progress_deadline, min_ready, .. } = self.policy();
        self.has_stalled().then(|| {
            let within = format_duration(progress_deadline);
            let min_ready = format_duration(min_ready);
            failure(
                task,
                &format!("did not stay ready for {min_ready} within the deadline of {within}"),
            )
        })
    }

    /// Chooses the tasks that a rolling update replaces next. Tasks that aren't running serve no
    /// traffic and are all replaced at once. Running tasks are replaced in batches, unready ones
    /// first. Even those go in batches, because they may only be overloaded and still serve
    /// traffic.
    fn next_batch(&self, progress: &UpdateProgress<'a>) -> Vec<&'a Task> {
        let old = progress.old.iter().copied();
        let not_running: Vec<&Task> =
            old.clone().filter(|task| task.observed.phase != TaskPhase::Running).collect();
        if !not_running.is_empty() {
            return not_running;
        }

        let free_turns = self.policy().parallelism.saturating_sub(progress.progressing);
        let batch_size = usize::try_from(free_turns).unwrap_or(usize::MAX);
        if old.clone().all(|task| task.observed.is_ready()) {
            old.take(batch_size).collect()
        } else {
            old.filter(|task| !task.observed.is_ready()).take(batch_size).collect()
        }
    }

    /// Whether a task is a surge task: an extra replica that exists only during a rolling update.
    fn is_surge(&self, task: &Task) -> bool {
        self.workload.surge() > 0 && task.id.slot >= self.workload.spec.replicas
    }

    /// Whether a daemon task's node is lost or has never had capacity for it. A rolling update
    /// doesn't wait for such tasks.
    fn is_unavailable_daemon(&self, task: &Task) -> bool {
        let Some(node) = self.workload.daemon_slots.get(&task.id.slot) else { return false };
        let is_lost = !self.state.is_ready(node);
        is_lost || (self.state.is_vacant(task) && task.observed.phase == TaskPhase::Pending)
    }

    /// Classifies a task for the rolling update.
    fn slot_status(&self, task: &Task) -> SlotStatus {
        if task.suspended.is_some() {
            // A checkpoint has suspended the task, so the update waits only until it has stopped.
            return if task.observed.phase == TaskPhase::Stopped {
                SlotStatus::Steady
            } else {
                SlotStatus::Progressing
            };
        }

        let needs_node = self.state.is_vacant(task) && !self.state.is_done(task);
        if needs_node {
            // Only a task that this update has left without a node can miss the progress deadline:
            // one that was stopped for its replacement, or a surge task. Other tasks without a node
            // say nothing about the revision's health.
            let has_deadline = task.observed.phase == TaskPhase::Stopped || self.is_surge(task);
            if has_deadline && let Some(failure) = self.deadline_failure(task) {
                return SlotStatus::Failed(failure);
            }
            return SlotStatus::Progressing;
        }

        if task.desired == DesiredState::Stop {
            SlotStatus::Progressing
        } else if task.revision == self.workload.revision {
            self.new_task_status(task)
        } else if task.migration.is_some() {
            SlotStatus::Migrating
        } else {
            SlotStatus::Old
        }
    }

    /// Evaluates the health of a task of the new revision.
    fn new_task_status(&self, task: &Task) -> SlotStatus {
        let Some(rollout) = self.workload.rollout else { return status_without_rollout(task) };
        let TaskStatus { phase, last_transition_ms, message, last_exit, .. } = &task.observed;
        let min_ready = self.policy().min_ready;
        match phase {
            TaskPhase::Running if let Some(why) = crash_since(task, rollout.since_ms) => {
                SlotStatus::Failed(failure(task, &why))
            }
            TaskPhase::Running if task.observed.is_ready() => {
                if self.elapsed(*last_transition_ms) >= min_ready {
                    SlotStatus::Steady
                } else {
                    SlotStatus::Progressing
                }
            }
            // A crash fails the update only if it came after `since_ms`, when the update was
            // started or last resumed. After an older crash, the task has until the progress
            // deadline.
            TaskPhase::BackOff if *last_transition_ms >= rollout.since_ms => {
                SlotStatus::Failed(failure(task, message))
            }
            // An exited task isn't restarted, so it will never be ready. Its exit status decides.
            TaskPhase::Exited if last_exit.is_none_or(|exit| exit.success()) => {
                crate::conditions::down_sidecar(self.state, self.workload, task)
                    .map_or(SlotStatus::Steady, |why| SlotStatus::Failed(failure(task, &why)))
            }
            TaskPhase::Exited => SlotStatus::Failed(failure(task, message)),
            // Give the node time to retry, because the failure may be transient.
            TaskPhase::Failed
                if self.elapsed(rollout.since_ms.max(*last_transition_ms)) >= min_ready =>
            {
                SlotStatus::Failed(failure(task, message))
            }
            TaskPhase::Pending
            | TaskPhase::Preparing
            | TaskPhase::Running
            | TaskPhase::BackOff
            | TaskPhase::Stopping
            | TaskPhase::Failed
            | TaskPhase::Stopped => {
                self.deadline_failure(task).map_or(SlotStatus::Progressing, SlotStatus::Failed)
            }
            // The task's node is lost, which says nothing about the revision's health.
            TaskPhase::Unknown => SlotStatus::Progressing,
        }
    }

    /// Returns a failure if a task hasn't become ready within the progress deadline.
    fn deadline_failure(&self, task: &Task) -> Option<TaskFailure> {
        let Rollout { since_ms, .. } = self.workload.rollout?;
        let deadline = self.policy().progress_deadline;
        let waits = self.elapsed(task.observed.last_transition_ms.max(since_ms));
        (waits >= deadline).then(|| {
            let within = format_duration(deadline);
            let why =
                pending_reason(self.state, task).unwrap_or_else(|| task.observed.message.clone());
            failure(task, &format!("not ready within {within}: {why}"))
        })
    }

    /// Returns the time elapsed since `since_ms`.
    fn elapsed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms.saturating_sub(since_ms))
    }

    fn policy(&self) -> UpdatePolicy {
        self.workload.spec.update
    }
}

/// Describes a crash that a running task has had since `since_ms`.
fn crash_since(task: &Task, since_ms: u64) -> Option<String> {
    // A sidecar restarts without its task leaving `Running`.
    for container in &task.observed.containers {
        if let Some(exit) = container.last_exit
            && exit.at_ms >= since_ms
            && (container.running || !exit.success())
        {
            return Some(format!("container {} exited with code {}", container.name, exit.code));
        }
    }

    // The task may have exited and restarted before its node reported the exit.
    let exit = task.observed.last_exit?;
    if task.observed.restarts > 0 && exit.at_ms >= since_ms {
        return Some(format!("exited with code {} and was restarted", exit.code));
    }

    None
}

/// Returns the update status of a task of the current revision if the workload has no [`Rollout`]
/// record, in which case readiness is ignored and running is enough.
fn status_without_rollout(task: &Task) -> SlotStatus {
    match task.observed.phase {
        TaskPhase::Running | TaskPhase::Exited => SlotStatus::Steady,
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::BackOff
        | TaskPhase::Stopping
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => SlotStatus::Progressing,
    }
}

fn failure(task: &Task, why: &str) -> TaskFailure {
    TaskFailure { task: task.id.clone(), reason: why.to_owned(), last_logs: String::new() }
}
