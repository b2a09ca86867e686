//! Checks that a workload's tasks stay ready for a short period, to catch applications that crash right after
//! startup.
//!
//! The scheduler enforces this during a rolling update. A new workload has no rollout, so the client checks
//! it.

use super::{ObservedState, WaitGoal};
use crate::object::is_job;
use dray_model::update::UpdatePolicy;
use std::time::Duration;

/// How long the tasks must stay ready, unless the workload's `minReady` is shorter.
const MIN_READY_LIMIT: Duration = Duration::from_secs(5);

/// Tracks how long one workload's tasks have been continuously ready.
#[derive(Debug, Default)]
pub(super) struct MinReadyTracker {
    has_checked: bool,
    /// Whether a rollout was observed, in which case the scheduler enforces `minReady`.
    is_update: bool,
    /// The tasks' total restart count, and the time since the wait started at which they will have been ready
    /// for long enough, unless that count changes.
    due: Option<(u64, Duration)>,
}

impl MinReadyTracker {
    /// Records the workload's observed state, and returns whether its tasks have been ready for long enough.
    /// `waited` is the time since the wait started.
    pub(super) fn observe(
        &mut self,
        wanted: &WaitGoal,
        seen: &ObservedState,
        waited: Duration,
        now_ms: u64,
    ) -> bool {
        let is_first = !std::mem::replace(&mut self.has_checked, true);
        let workload = seen.workloads.get(&wanted.workload);
        self.is_update |= workload.is_some_and(|workload| workload.rollout.is_some());
        if !wanted.is_met(seen) {
            self.due = None;
            return false;
        }
        let tasks = || seen.tasks.values().filter(|task| task.workload == wanted.workload);
        let workload =
            workload.filter(|workload| wanted.must_stay_ready && !self.is_update && !is_job(workload));
        let Some((workload, started_ms)) = workload.zip(tasks().map(|task| task.since_ms).max()) else {
            return true;
        };
        let policy = workload.spec.as_ref().and_then(|spec| UpdatePolicy::try_from(spec.update?).ok());
        let needed = policy.unwrap_or_default().min_ready.min(MIN_READY_LIMIT);
        // Compare the node's clock with the local one only for tasks that were already ready when the wait
        // started.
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

    /// Each sample is the elapsed seconds, the task's restart count, and whether the wait should finish.
    fn check(age_ms: u64, samples: &[(u64, u32, bool)]) {
        let wanted = WaitGoal { workload: String::new(), revision: 0, replicas: 1, must_stay_ready: true };
        let mut steady = MinReadyTracker::default();
        for &(second, restarts, ends) in samples {
            let task = Task { phase: TaskPhase::Running.into(), restarts, ..Task::default() };
            let seen = ObservedState {
                tasks: [(String::new(), task)].into(),
                workloads: [(String::new(), Workload::default())].into(),
                ..ObservedState::default()
            };
            assert_eq!(
                steady.observe(&wanted, &seen, Duration::from_secs(second), age_ms),
                ends,
                "at {second}"
            );
        }
    }

    #[test]
    fn restart_resets_min_ready_period() {
        check(60_000, &[(0, 0, true)]);
        check(0, &[(0, 0, false), (4, 0, false), (5, 0, true)]);
        check(0, &[(0, 0, false), (3, 1, false), (7, 1, false), (8, 1, true)]);
    }
}
