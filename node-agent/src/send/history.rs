//! Measurements from earlier migrations, used to estimate the next migration's freeze time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dray_migration::preflight::{Blocker, ObjectCounts};
use dray_model::NodeName;
use dray_model::ids::TaskId;
use dray_model::spec::MigrationEngine;
use parking_lot::Mutex;

/// Maximum number of tasks whose past freeze times are remembered. The least recently frozen task
/// is evicted first.
const TASKS_MAX: usize = 256;
/// The factor before the node's first migration. The costs of kernel objects were measured with
/// idle processes; the busy applications of `make programs` take about this much longer.
const INITIAL_FACTOR: f64 = 1.8;
/// A pre-restore's freeze takes a third to a sixth of CRIU's (docs/measured.md).
const INITIAL_PRE_RESTORE_FACTOR: f64 = INITIAL_FACTOR / 4.0;

/// Bandwidth and freeze times of earlier migrations. Kept only in memory, since they are quickly
/// measured again. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct MigrationHistory(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Last measured bandwidth to each node, in bytes per second.
    bandwidth: BTreeMap<NodeName, u64>,
    /// Ordered from least to most recently frozen.
    factors: VecDeque<FreezeFactor>,
}

/// A task's measured freeze time with one engine, divided by the one predicted for CRIU.
#[derive(Debug)]
struct FreezeFactor {
    task: TaskId,
    engine: MigrationEngine,
    value: f64,
}

/// The expected costs of a migration, based on earlier migrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PastCosts {
    /// Last measured bandwidth to the migration's target node, in bytes per second, if any.
    pub(crate) bandwidth: Option<u64>,
    /// Freeze time excluding the transfer of memory and files.
    pub(crate) fixed: Duration,
}

impl State {
    /// Returns a task's own factor, or else the median of all tasks.
    fn factor(&self, task: &TaskId, engine: MigrationEngine) -> f64 {
        let known = || self.factors.iter().filter(|factor| factor.engine == engine);
        if let Some(own) = known().find(|factor| factor.task == *task) {
            return own.value;
        }

        let initial = if engine == MigrationEngine::PreRestore {
            INITIAL_PRE_RESTORE_FACTOR
        } else {
            INITIAL_FACTOR
        };
        let mut all: Vec<f64> = known().map(|factor| factor.value).collect();
        all.sort_by(f64::total_cmp);
        all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(initial)
    }
}

impl MigrationHistory {
    /// Returns a task's expected freeze time, excluding the transfer of memory and files.
    pub(crate) fn freeze_time(
        &self,
        task: &TaskId,
        engine: MigrationEngine,
        counts: &ObjectCounts,
    ) -> Duration {
        counts.freeze_time().mul_f64(self.0.lock().factor(task, engine))
    }

    /// Returns the last measured bandwidth to a node, in bytes per second.
    pub(crate) fn bandwidth(&self, node: &NodeName) -> Option<u64> {
        self.0.lock().bandwidth.get(node).copied()
    }

    /// Returns a blocker if a task's predicted freeze exceeds the limit. Slow past freezes don't
    /// count: a refused task would never get the chance to correct them.
    pub(crate) fn check_freeze(
        &self,
        task: &TaskId,
        counts: &ObjectCounts,
        limit_ms: u64,
    ) -> Option<Blocker> {
        let predicted = counts
            .freeze_time()
            .mul_f64(self.0.lock().factor(task, MigrationEngine::Criu).min(1.0));
        let predicted_ms = u64::try_from(predicted.as_millis()).unwrap_or(u64::MAX);
        (predicted_ms > limit_ms)
            .then(|| Blocker::LongFreeze { predicted_ms, costliest: counts.costliest() })
    }

    /// Records the bandwidth to a node, in bytes per second.
    pub(crate) fn record_bandwidth(&self, node: &NodeName, bandwidth: u64) {
        self.0.lock().bandwidth.insert(node.clone(), bandwidth);
    }

    /// Records how a task's freeze time `took` compares with the time predicted from its object
    /// `counts`. Later predictions for this task and engine are multiplied by that factor. `took`
    /// excludes the time spent waiting for memory and files to be sent.
    pub(crate) fn record_freeze(
        &self,
        task: &TaskId,
        engine: MigrationEngine,
        counts: &ObjectCounts,
        took: Duration,
    ) {
        let measured_factor = took.div_duration_f64(counts.freeze_time());
        let factors = &mut self.0.lock().factors;

        // The entry is removed and appended again, which keeps the most recent ones at the back.
        let index = factors.iter().position(|old| old.task == *task && old.engine == engine);
        let value = match index.and_then(|index| factors.remove(index)) {
            // A moving average, so that one outlier has only a quarter of the weight.
            Some(previous) => (previous.value * 3.0 + measured_factor) / 4.0,
            None => measured_factor,
        };

        if factors.len() == TASKS_MAX {
            factors.pop_front();
        }
        factors.push_back(FreezeFactor { task: task.clone(), engine, value });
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

    const COUNTS: ObjectCounts = ObjectCounts {
        processes: 10,
        threads: 10,
        mappings: 0,
        descriptors: 0,
        sockets: 0,
        zombies: 0,
        orphaned_sessions: 0,
        multicast_groups: 0,
    };

    fn froze(history: &MigrationHistory, name: &str, percent: u32) {
        history.record_freeze(
            &task(name),
            MigrationEngine::Criu,
            &COUNTS,
            COUNTS.freeze_time() * percent / 100,
        );
    }

    /// Checks the expected freeze time, in percent of the prediction.
    #[track_caller]
    fn check(history: &MigrationHistory, name: &str, percent: f64) {
        let fixed = history.freeze_time(&task(name), MigrationEngine::Criu, &COUNTS);
        assert_eq!((fixed.div_duration_f64(COUNTS.freeze_time()) * 100.0).round(), percent);
    }

    #[test]
    fn keeps_last_bandwidth_per_node() {
        let history = MigrationHistory::default();
        history.record_bandwidth(&node("b"), 1_000);
        history.record_bandwidth(&node("b"), 2_000);
        let bandwidth = |to: &str| history.bandwidth(&node(to));
        assert_eq!((bandwidth("b"), bandwidth("c")), (Some(2_000), None));
    }

    #[test]
    fn freeze_cost_is_a_moving_average() {
        let history = MigrationHistory::default();
        froze(&history, "web-0", 40);
        froze(&history, "web-0", 80);
        check(&history, "web-0", 50.0);
    }

    #[test]
    fn unknown_task_gets_the_median() {
        let history = MigrationHistory::default();
        check(&history, "web-0", 180.0);
        for (name, took) in [("web-0", 70), ("db-0", 3_000), ("tiny-0", 10)].iter() {
            froze(&history, name, *took);
        }
        check(&history, "db-0", 3_000.0);
        check(&history, "new-0", 70.0);
    }

    #[test]
    fn only_fast_freezes_change_what_is_refused() {
        let history = MigrationHistory::default();
        let predicted_ms = COUNTS.freeze_time().as_millis().try_into().unwrap();
        froze(&history, "slow-0", 900);
        froze(&history, "fast-0", 20);

        let is_refused =
            |name, limit_ms| history.check_freeze(&task(name), &COUNTS, limit_ms).is_some();
        assert!(!is_refused("slow-0", predicted_ms) && is_refused("slow-0", predicted_ms / 2));

        assert!(!is_refused("fast-0", predicted_ms / 2));
    }

    #[test]
    fn evicts_least_recently_frozen_task() {
        let history = MigrationHistory::default();
        froze(&history, "old-0", 900);
        for slot in 0..TASKS_MAX - 1 {
            froze(&history, "web-0", 900);
            froze(&history, &format!("more-{slot}"), 500);
        }

        check(&history, "old-0", 500.0);
        check(&history, "web-0", 900.0);
        assert_eq!(history.0.lock().factors.len(), TASKS_MAX);
    }

    #[test]
    fn engines_are_measured_apart() {
        let history = MigrationHistory::default();
        history.record_freeze(
            &task("web-0"),
            MigrationEngine::PreRestore,
            &COUNTS,
            COUNTS.freeze_time() / 8,
        );

        check(&history, "web-0", 180.0);
        assert_eq!(
            history.freeze_time(&task("web-0"), MigrationEngine::PreRestore, &COUNTS),
            COUNTS.freeze_time() / 8
        );
    }
}
