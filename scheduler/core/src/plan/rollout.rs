//! Rolling updates: replaces a workload's tasks in batches, highest slot first. The next batch starts only
//! when the previous one is steady, meaning ready for `minReady`.
//!
//! ```text
//! a new revision --> replace <--> wait --all tasks are steady--> settled
//!                       |-----------'--a new task fails--> roll back to the old revision, or pause the update
//! ```
//!
//! With `order: startFirst`, surge tasks run for the duration of the update. They are created first, and no
//! other task is replaced until they are steady.
//!
//! If no earlier revision was working, there is no [`Rollout`]. A running task then counts as steady, and the
//! update can't fail.

use super::Plan;
use crate::command::Op;
use crate::place::waiting::why_waits;
use crate::spares::Spares;
use crate::state::State;
use dray_model::task::Observed;
use dray_model::update::{Failure, Rollout, UpdatePolicy};
use dray_model::{Desired, Liveness, Task, TaskPhase, Workload};
use humantime::format_duration;
use std::time::Duration;

pub(super) fn plan_updates<'a>(state: &'a State, spares: &mut Spares<'a>, now_ms: u64, plan: &mut Plan) {
    let is_updated = |workload: &&Workload| !workload.deleting && !workload.spec.kind.ends();
    for workload in state.unsettled().filter(is_updated) {
        plan_update(&Update { state, workload, now_ms }, spares, plan);
    }
}

fn plan_update<'a>(update: &Update<'a>, spares: &mut Spares<'a>, plan: &mut Plan) {
    let (name, revision) = (update.workload.name.clone(), update.workload.revision);
    // Without surge tasks, a disruption budget of 0 would block every replacement, so it is ignored.
    let may_not = update.workload.spec.max_unavailable == Some(0) && update.workload.extra() == 0;
    match update.next() {
        Next::Wait => {}
        Next::Replace(tasks) => {
            for task in tasks.into_iter().filter(|task| may_not || spares.take(task)) {
                let reason = format!("updating to revision {revision}");
                plan.push_for(&task.id, Op::StopTask { task: task.id.clone() }, reason);
            }
        }
        Next::Settle => {
            plan.push(Op::SettleUpdate { workload: name, revision }, "all tasks are ready")
        }
        Next::Fail(failure) => {
            let reason = format!("{}: {}", failure.task, failure.why);
            plan.failed_updates.insert(name.clone());
            plan.push(Op::FailUpdate { workload: name, revision, failure: Box::new(failure) }, reason);
        }
    }
}

/// The next action in a rolling update.
enum Next<'a> {
    /// Do nothing until the state changes or time passes.
    Wait,
    /// Stop these tasks, so that they are placed again at the new revision.
    Replace(Vec<&'a Task>),
    /// The update is complete.
    Settle,
    /// A task of the new revision has failed.
    Fail(Failure),
}

/// The status of one slot during a rolling update.
enum Slot<'a> {
    /// The task runs an old revision and can be replaced.
    Old { task: &'a Task, ready: bool },
    /// The task runs an old revision and is migrating. It isn't replaced until the migration finishes.
    Moving,
    /// The task is being replaced, or hasn't been ready for long enough.
    Young,
    /// The task needs no further action.
    Steady,
    /// The new revision has failed in this slot.
    Failed(Failure),
}

struct Update<'a> {
    state: &'a State,
    workload: &'a Workload,
    now_ms: u64,
}

impl<'a> Update<'a> {
    fn next(&self) -> Next<'a> {
        if self.workload.rollout.is_some_and(|rollout| rollout.paused) {
            return Next::Wait;
        }
        let extra = self.workload.extra();
        let (away, there): (Vec<&Task>, Vec<&Task>) =
            self.state.wanted_of(self.workload).rev().partition(|task| self.is_away(task));
        let expected = self.workload.wanted() - u32::try_from(away.len()).unwrap_or(0);
        let mut old = Vec::new();
        let (mut young, mut steady) = (expected, 0);
        let mut unsteady = None;
        for task in there {
            match self.stand(task) {
                Slot::Failed(failure) => return Next::Fail(failure),
                Slot::Old { task, ready } => old.push((task, ready)),
                Slot::Moving => {}
                // A surge task doesn't need to be steady for the update to complete.
                Slot::Steady if !self.is_extra(task) => steady += 1,
                Slot::Steady => {}
                Slot::Young => {
                    unsteady = Some(task).filter(|task| self.is_tried(task)).or(unsteady);
                    continue;
                }
            }
            young -= 1;
        }
        let is_through = steady == expected - extra && (steady > 0 || away.is_empty());
        let next = match self.workload.rollout.is_some() && is_through {
            true => Next::Settle,
            false if old.is_empty() => Next::Wait,
            false => self.replace(&old, young),
        };
        let stuck = unsteady.filter(|_| matches!(next, Next::Wait)).and_then(|task| self.flaps(task));
        stuck.map_or(next, Next::Fail)
    }

    /// Whether a task is running the new revision and isn't being stopped.
    fn is_tried(&self, task: &Task) -> bool {
        let is_new = task.revision == self.workload.revision && task.desired == Desired::Run;
        is_new && task.observed.phase == TaskPhase::Running
    }

    /// Returns a failure if the update has made no progress for too long because a task's readiness keeps
    /// flapping.
    fn flaps(&self, task: &Task) -> Option<Failure> {
        let UpdatePolicy { progress_deadline, min_ready, .. } = self.policy();
        let new = self.state.wanted_of(self.workload).filter(|task| task.revision == self.workload.revision);
        let began = new.map(|task| task.observed.since_ms).max()?.max(self.workload.rollout?.since_ms);
        (self.passed(began) >= progress_deadline.saturating_add(min_ready)).then(|| {
            let (within, min_ready) = (format_duration(progress_deadline), format_duration(min_ready));
            failure(task, &format!("did not stay ready for {min_ready} within the deadline of {within}"))
        })
    }

    /// Chooses the tasks to replace. Tasks that aren't running serve no traffic and are all replaced at once.
    /// Running tasks are replaced in batches, unready ones first, but not all at once because they may only
    /// be overloaded.
    fn replace(&self, old: &[(&'a Task, bool)], young: u32) -> Next<'a> {
        let ended: Vec<&Task> = old
            .iter()
            .map(|(task, _)| *task)
            .filter(|task| task.observed.phase != TaskPhase::Running)
            .collect();
        if !ended.is_empty() {
            return Next::Replace(ended);
        }
        let missing = old.iter().filter(|(_, ready)| !ready).count();
        let room = usize::try_from(self.policy().parallelism.saturating_sub(young)).unwrap_or(usize::MAX);
        let of = |wanted: bool| old.iter().filter(move |(_, ready)| *ready == wanted).map(|(task, _)| *task);
        let chosen: Vec<&Task> = match missing {
            0 => of(true).take(room).collect(),
            _ => of(false).take(room).collect(),
        };
        if chosen.is_empty() { Next::Wait } else { Next::Replace(chosen) }
    }

    /// Whether a task is a surge task, which exists only during the update.
    fn is_extra(&self, task: &Task) -> bool {
        self.workload.extra() > 0 && task.id.slot >= self.workload.spec.replicas
    }

    /// Whether a daemon task's node is lost or has never had capacity for it. The update doesn't wait for
    /// such tasks.
    fn is_away(&self, task: &Task) -> bool {
        let Some(seat) = self.workload.seats.get(&task.id.slot) else { return false };
        let is_lost = self.state.node(seat).is_none_or(|node| node.liveness == Liveness::Lost);
        is_lost || (self.state.is_vacant(task) && task.observed.phase == TaskPhase::Pending)
    }

    fn stand(&self, task: &'a Task) -> Slot<'a> {
        let vacant = self.state.is_vacant(task) && !self.state.is_done(task);
        if task.suspended.is_some() {
            // The task was suspended by a checkpoint and won't make progress.
            return if task.observed.phase == TaskPhase::Stopped { Slot::Steady } else { Slot::Young };
        }
        if task.desired == Desired::Stop && !vacant {
            return Slot::Young;
        }
        match (vacant, task.revision == self.workload.revision) {
            // The task was replaced or is a surge task, and has no node yet. Other tasks without a node say
            // nothing about the revision's health.
            (true, _) if task.observed.phase == TaskPhase::Stopped || self.is_extra(task) => {
                self.late(task).map_or(Slot::Young, Slot::Failed)
            }
            (true, _) => Slot::Young,
            (false, false) if task.migration.is_some() => Slot::Moving,
            (false, false) => Slot::Old { task, ready: task.observed.is_ready() },
            (false, true) => self.judge(task),
        }
    }

    /// Evaluates the health of a task of the new revision.
    fn judge(&self, task: &Task) -> Slot<'a> {
        let Some(rollout) = self.workload.rollout else { return legacy(task) };
        let Observed { phase, turned_ms, message, last_exit, .. } = &task.observed;
        let min_ready = self.policy().min_ready;
        let has_ended = last_exit.is_some_and(|exit| exit.at_ms >= rollout.since_ms);
        // A sidecar restarts without its task leaving `Running`.
        let crashed = task.observed.containers.iter().find_map(|container| {
            let exit = container.last_exit.filter(|exit| exit.at_ms >= rollout.since_ms)?;
            (container.running || !exit.success()).then_some((&container.name, exit.code))
        });
        match phase {
            TaskPhase::Running if let Some((name, code)) = crashed => {
                Slot::Failed(failure(task, &format!("container {name} exited with code {code}")))
            }
            // The task exited and restarted before its node reported the exit.
            TaskPhase::Running if task.observed.restarts > 0 && has_ended => {
                let code = last_exit.map_or(0, |exit| exit.code);
                Slot::Failed(failure(task, &format!("exited with code {code} and was restarted")))
            }
            TaskPhase::Running if task.observed.is_ready() => match self.passed(*turned_ms) >= min_ready {
                true => Slot::Steady,
                false => Slot::Young,
            },
            // Failures from before the user resumed the update don't count.
            TaskPhase::BackOff if *turned_ms >= rollout.since_ms => Slot::Failed(failure(task, message)),
            TaskPhase::Exited if last_exit.is_none_or(|exit| exit.success()) => Slot::Steady,
            TaskPhase::Exited => Slot::Failed(failure(task, message)),
            // Give the node time to retry, because the failure may be transient.
            TaskPhase::Failed if self.passed(rollout.since_ms.max(*turned_ms)) >= min_ready => {
                Slot::Failed(failure(task, message))
            }
            TaskPhase::Pending
            | TaskPhase::Preparing
            | TaskPhase::Running
            | TaskPhase::BackOff
            | TaskPhase::Stopping
            | TaskPhase::Failed
            | TaskPhase::Stopped => self.late(task).map_or(Slot::Young, Slot::Failed),
            // The task's node is lost, which says nothing about the revision's health.
            TaskPhase::Unknown => Slot::Young,
        }
    }

    /// Returns a failure if a task hasn't become ready within the progress deadline.
    fn late(&self, task: &Task) -> Option<Failure> {
        let Rollout { since_ms, .. } = self.workload.rollout?;
        let deadline = self.policy().progress_deadline;
        let waits = self.passed(task.observed.turned_ms.max(since_ms));
        (waits >= deadline).then(|| {
            let within = format_duration(deadline);
            let why = why_waits(self.state, task).unwrap_or_else(|| task.observed.message.clone());
            failure(task, &format!("not ready within {within}: {why}"))
        })
    }

    /// Returns the time elapsed since `since_ms`.
    fn passed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms.saturating_sub(since_ms))
    }

    fn policy(&self) -> UpdatePolicy {
        self.workload.spec.update
    }
}

/// Returns the status of a task of the current revision when no [`Rollout`] tracks readiness.
fn legacy(task: &Task) -> Slot<'static> {
    match task.observed.phase {
        TaskPhase::Running | TaskPhase::Exited => Slot::Steady,
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::BackOff
        | TaskPhase::Stopping
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => Slot::Young,
    }
}

fn failure(task: &Task, why: &str) -> Failure {
    Failure { task: task.id.clone(), why: why.to_owned(), said: String::new() }
}
