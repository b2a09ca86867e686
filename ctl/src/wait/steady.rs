//! Waits a little after a workload's tasks are ready: a program that dies a second later hasn't worked.
//!
//! The scheduler does this for an update. Where nothing worked before there is no update, so the command does it.

use super::{Seen, Wanted};
use crate::object::is_job;
use dray_model::update::UpdatePolicy;
use std::time::Duration;

/// How long the tasks must stay ready, unless the workload's `minReady` is shorter.
const STEADY_MAX: Duration = Duration::from_secs(5);

/// For how long one workload's tasks have been ready.
#[derive(Debug, Default)]
pub(super) struct Steady {
    has_looked: bool,
    /// Whether the scheduler judges this revision.
    is_update: bool,
    /// The sum of the tasks' restarts, and how long the command must have waited if that sum stays.
    due: Option<(u64, Duration)>,
}

impl Steady {
    /// Whether the workload has had what is wanted for long enough. `waited` is the time since the waiting began.
    pub(super) fn look(&mut self, wanted: &Wanted, seen: &Seen, waited: Duration, now_ms: u64) -> bool {
        let is_first = !std::mem::replace(&mut self.has_looked, true);
        let workload = seen.workloads.get(&wanted.workload);
        self.is_update |= workload.is_some_and(|workload| workload.rollout.is_some());
        if !wanted.is_met(seen) {
            self.due = None;
            return false;
        }
        let tasks = || seen.tasks.values().filter(|task| task.workload == wanted.workload);
        let workload = workload.filter(|workload| wanted.stays && !self.is_update && !is_job(workload));
        let Some((workload, started_ms)) = workload.zip(tasks().map(|task| task.since_ms).max()) else {
            return true;
        };
        let policy = workload.spec.as_ref().and_then(|spec| UpdatePolicy::try_from(spec.update?).ok());
        let needed = policy.unwrap_or_default().min_ready.min(STEADY_MAX);
        // A node's clock is compared with ours only for tasks that were ready before the waiting began.
        let passed = Duration::from_millis(if is_first { now_ms.saturating_sub(started_ms) } else { 0 });
        let restarts = tasks().map(|task| u64::from(task.restarts)).sum();
        self.due.take_if(|(before, _)| *before != restarts);
        waited >= self.due.get_or_insert((restarts, waited + needed.saturating_sub(passed))).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::v1::{Task, TaskPhase, Workload};

    /// Each look has its second, the task's restarts, and whether the waiting ends.
    fn check(age_ms: u64, looks: &[(u64, u32, bool)]) {
        let wanted = Wanted { workload: String::new(), revision: 0, replicas: 1, stays: true };
        let mut steady = Steady::default();
        for &(second, restarts, ends) in looks {
            let task = Task { phase: TaskPhase::Running.into(), restarts, ..Task::default() };
            let seen = Seen {
                tasks: [(String::new(), task)].into(),
                workloads: [(String::new(), Workload::default())].into(),
                ..Seen::default()
            };
            assert_eq!(steady.look(&wanted, &seen, Duration::from_secs(second), age_ms), ends, "at {second}");
        }
    }

    #[test]
    fn a_task_must_stay_ready_without_a_restart() {
        check(60_000, &[(0, 0, true)]);
        check(0, &[(0, 0, false), (4, 0, false), (5, 0, true)]);
        check(0, &[(0, 0, false), (3, 1, false), (7, 1, false), (8, 1, true)]);
    }
}
