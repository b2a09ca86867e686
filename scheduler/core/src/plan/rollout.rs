//! New revisions: a workload's tasks are replaced a few at a time, the highest slot first, and the next ones only when those
//! before have been ready for a while.
//!
//! ```text
//! a new revision --> replace <--> wait --all tasks are steady--> settled
//!                       |-----------'--a new task fails--> the old revision comes back, or the update stops
//! ```
//!
//! With `order: startFirst` there are some more tasks as long as the update goes on. They are made first, and none of the others is
//! replaced before they are steady.
//!
//! Where nothing worked before there is no [`Rollout`]: then a task
//! that runs counts as steady, and no update fails.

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
    // Without tasks beside them, this would mean that none is ever replaced.
    let may_not = update.workload.spec.max_unavailable == Some(0) && update.workload.extra() == 0;
    match update.next() {
        Next::Wait => {}
        Next::Replace(tasks) => {
            for task in tasks.into_iter().filter(|task| may_not || spares.take(task)) {
                let reason = format!("revision {revision} is wanted");
                plan.push_for(&task.id, Op::StopTask { task: task.id.clone() }, reason);
            }
        }
        Next::Settle => {
            plan.push(Op::SettleUpdate { workload: name, revision }, "all of its tasks are ready")
        }
        Next::Fail(failure) => {
            let reason = format!("{}: {}", failure.task, failure.why);
            plan.failed_updates.insert(name.clone());
            plan.push(Op::FailUpdate { workload: name, revision, failure: Box::new(failure) }, reason);
        }
    }
}

/// What to do next about an update.
enum Next<'a> {
    /// Nothing until something changes, or time has passed.
    Wait,
    /// Ask these tasks to end: they are placed again, at the new revision.
    Replace(Vec<&'a Task>),
    /// It is through.
    Settle,
    /// A task of the new revision has failed.
    Fail(Failure),
}

/// How a slot of a workload stands in an update.
enum Slot<'a> {
    /// Its task is of an old revision, and can be replaced.
    Old { task: &'a Task, ready: bool },
    /// Its task is of an old revision, serves, and is moving: it is left alone until its migration is over.
    Moving,
    /// Its task is on its way to the new revision, or hasn't been ready for long enough.
    Young,
    /// Nothing more is expected of its task.
    Steady,
    /// The new revision doesn't work in it.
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
                // A task that is there only for the time of the update needn't be steady in the end.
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

    /// Whether a task of the new revision runs, and is to go on.
    fn is_tried(&self, task: &Task) -> bool {
        let is_new = task.revision == self.workload.revision && task.desired == Desired::Run;
        is_new && task.observed.phase == TaskPhase::Running
    }

    /// Whether the update has stood still for too long, because a task is ready again and again, but never for long enough.
    fn flaps(&self, task: &Task) -> Option<Failure> {
        let UpdatePolicy { progress_deadline, min_ready, .. } = self.policy();
        let new = self.state.wanted_of(self.workload).filter(|task| task.revision == self.workload.revision);
        let began = new.map(|task| task.observed.since_ms).max()?.max(self.workload.rollout?.since_ms);
        (self.passed(began) >= progress_deadline.saturating_add(min_ready)).then(|| {
            let (within, min_ready) = (format_duration(progress_deadline), format_duration(min_ready));
            failure(task, &format!("not ready for {min_ready} at a time within {within}"))
        })
    }

    /// Chooses what to replace. What has ended serves nobody: all of it goes at once. What runs goes one after the other, that
    /// which isn't ready first: it may only be overloaded.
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

    /// Whether a task is there only for the time of the update.
    fn is_extra(&self, task: &Task) -> bool {
        self.workload.extra() > 0 && task.id.slot >= self.workload.spec.replicas
    }

    /// Whether the node of a daemon's task is lost, or never had room for it. The other nodes don't wait for that.
    fn is_away(&self, task: &Task) -> bool {
        let Some(seat) = self.workload.seats.get(&task.id.slot) else { return false };
        let is_lost = self.state.node(seat).is_none_or(|node| node.liveness == Liveness::Lost);
        is_lost || (self.state.is_vacant(task) && task.observed.phase == TaskPhase::Pending)
    }

    fn stand(&self, task: &'a Task) -> Slot<'a> {
        let vacant = self.state.is_vacant(task) && !self.state.is_done(task);
        if task.suspended.is_some() {
            // It was stopped by a checkpoint: nothing more will happen.
            return if task.observed.phase == TaskPhase::Stopped { Slot::Steady } else { Slot::Young };
        }
        if task.desired == Desired::Stop && !vacant {
            return Slot::Young;
        }
        match (vacant, task.revision == self.workload.revision) {
            // It was replaced, or is to be there before another one ends, and finds no node. What else never had a node, or has
            // lost it, says nothing about the revision.
            (true, _) if task.observed.phase == TaskPhase::Stopped || self.is_extra(task) => {
                self.late(task).map_or(Slot::Young, Slot::Failed)
            }
            (true, _) => Slot::Young,
            (false, false) if task.migration.is_some() => Slot::Moving,
            (false, false) => Slot::Old { task, ready: task.observed.is_ready() },
            (false, true) => self.judge(task),
        }
    }

    /// How a task of the new revision does.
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
            // Its node hadn't said that it ended before it ran again.
            TaskPhase::Running if task.observed.restarts > 0 && has_ended => {
                let code = last_exit.map_or(0, |exit| exit.code);
                Slot::Failed(failure(task, &format!("exited with code {code}, and was started again")))
            }
            TaskPhase::Running if task.observed.is_ready() => match self.passed(*turned_ms) >= min_ready {
                true => Slot::Steady,
                false => Slot::Young,
            },
            // What failed before a user has let the update go on doesn't count.
            TaskPhase::BackOff if *turned_ms >= rollout.since_ms => Slot::Failed(failure(task, message)),
            TaskPhase::Exited if last_exit.is_none_or(|exit| exit.success()) => Slot::Steady,
            TaskPhase::Exited => Slot::Failed(failure(task, message)),
            // The node tries again: it may only have lacked something for a moment.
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
            // Its node is lost, which says nothing about the revision.
            TaskPhase::Unknown => Slot::Young,
        }
    }

    /// Whether a task has had its time to be ready.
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

    /// How long ago something was.
    fn passed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms.saturating_sub(since_ms))
    }

    fn policy(&self) -> UpdatePolicy {
        self.workload.spec.update
    }
}

/// How a task of the present revision does where nobody counts how long it has been ready.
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
