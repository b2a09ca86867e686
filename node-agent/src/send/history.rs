//! Measurements from earlier migrations, used to estimate the next migration's freeze time.

use agent_core::converge::ASSUMED_FREEZE_OVERHEAD;
use dray_model::NodeName;
use dray_model::ids::TaskId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of tasks whose past freeze times are remembered. The least recently frozen task is evicted
/// first.
const TASKS_MAX: usize = 256;

/// Bandwidth and freeze times of earlier migrations. Kept only in memory, since they are quickly measured
/// again. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct MigrationHistory(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Last measured bandwidth to each node, in bytes per second.
    bandwidth: BTreeMap<NodeName, u64>,
    /// Each task's freeze time in past migrations, excluding the transfer of memory and files. Ordered from
    /// least to most recently frozen.
    fixed: VecDeque<(TaskId, Duration)>,
}

/// The expected costs of a migration, based on earlier migrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PastCosts {
    /// Last measured bandwidth to the migration's target node, in bytes per second, if any.
    pub(crate) bandwidth: Option<u64>,
    /// Freeze time excluding the transfer of memory and files.
    pub(crate) fixed: Duration,
    /// Whether the freeze time in `fixed` was measured for this same task, not another one. If so, it
    /// includes the time to handle the task's shared memory.
    pub(crate) measured_for_task: bool,
}

impl State {
    /// Returns a task's expected freeze time, excluding the transfer of memory and files. For a task never
    /// frozen on this node, uses the lowest time of any task, because higher times are due to those tasks'
    /// own shared memory or file descriptors.
    fn fixed(&self, task: &TaskId) -> Duration {
        let known = self.fixed.iter().find(|(known, _)| known == task);
        let known = known.or_else(|| self.fixed.iter().min_by_key(|(_, fixed)| *fixed));
        known.map_or(ASSUMED_FREEZE_OVERHEAD, |(_, fixed)| *fixed)
    }

    /// Removes a task from the migration history and returns its recorded freeze time (excluding data
    /// transfer).
    fn take(&mut self, task: &TaskId) -> Option<Duration> {
        let at = self.fixed.iter().position(|(known, _)| known == task)?;
        self.fixed.remove(at).map(|(_, fixed)| fixed)
    }
}

impl MigrationHistory {
    /// Returns the expected costs of migrating `task` to `node`.
    pub(crate) fn costs(&self, task: &TaskId, node: &NodeName) -> PastCosts {
        let state = self.0.lock();
        let measured_for_task = state.fixed.iter().any(|(known, _)| known == task);
        let bandwidth = state.bandwidth.get(node).copied();
        PastCosts { bandwidth, fixed: state.fixed(task), measured_for_task }
    }

    /// Records the bandwidth to a node, in bytes per second.
    pub(crate) fn record_bandwidth(&self, node: &NodeName, bandwidth: u64) {
        self.0.lock().bandwidth.insert(node.clone(), bandwidth);
    }

    /// Records a task's freeze time, excluding the time spent waiting for memory and files to be sent.
    pub(crate) fn record_freeze(&self, task: &TaskId, took: Duration) {
        let mut state = self.0.lock();
        let fixed = state.take(task).map_or(took, |before| (before * 3 + took) / 4);
        if state.fixed.len() == TASKS_MAX {
            state.fixed.pop_front();
        }
        state.fixed.push_back((task.clone(), fixed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    fn task(name: &str) -> TaskId {
        name.parse().unwrap()
    }

    fn froze(history: &MigrationHistory, name: &str, ms: u64) {
        history.record_freeze(&task(name), Duration::from_millis(ms));
    }

    #[track_caller]
    fn check(history: &MigrationHistory, name: &str, ms: u64) {
        assert_eq!(history.costs(&task(name), &node("b")).fixed, Duration::from_millis(ms));
    }

    #[test]
    fn keeps_last_bandwidth_per_node() {
        let history = MigrationHistory::default();
        history.record_bandwidth(&node("b"), 1_000);
        history.record_bandwidth(&node("b"), 2_000);
        let bandwidth = |to: &str| history.costs(&task("web-0"), &node(to)).bandwidth;
        assert_eq!((bandwidth("b"), bandwidth("c")), (Some(2_000), None));
    }

    #[test]
    fn freeze_cost_is_a_moving_average() {
        let history = MigrationHistory::default();
        froze(&history, "web-0", 40);
        froze(&history, "web-0", 80);
        check(&history, "web-0", 50);
    }

    #[test]
    fn unknown_task_gets_lowest_known_cost() {
        let history = MigrationHistory::default();
        check(&history, "web-0", 50);
        froze(&history, "web-0", 70);
        froze(&history, "postgres-0", 3_000);
        check(&history, "web-0", 70);
        check(&history, "postgres-0", 3_000);
        check(&history, "new-0", 70);
        let is_own = |name| history.costs(&task(name), &node("b")).measured_for_task;
        assert_eq!((is_own("web-0"), is_own("new-0")), (true, false));
    }

    #[test]
    fn evicts_least_recently_frozen_task() {
        let history = MigrationHistory::default();
        froze(&history, "old-0", 900);
        froze(&history, "web-0", 900);
        froze(&history, "cheap-0", 20);
        for slot in 0..TASKS_MAX - 2 {
            froze(&history, "web-0", 900);
            froze(&history, &format!("more-{slot}"), 500);
        }
        check(&history, "old-0", 20);
        check(&history, "web-0", 900);
        assert_eq!(history.0.lock().fixed.len(), TASKS_MAX);
    }
}
