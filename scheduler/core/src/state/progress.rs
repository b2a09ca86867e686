//! Index of the workloads that may need reconciliation. It is derived from the cluster state and
//! updated on every write, so that the planner doesn't scan every task in the cluster.
//!
//! A workload is settled if it has its desired number of tasks, each runs the current revision on a
//! ready node, and no rolling update is in progress. A job is settled if its run has finished and
//! all its tasks have exited. The planner examines every other workload, even if it can't currently
//! act on it.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::{Task, TaskPhase, Workload};
use imbl::{OrdMap, OrdSet};

use super::StateTables;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ReconcileIndex {
    counts: OrdMap<WorkloadName, TaskCounts>,
    unsettled: OrdSet<WorkloadName>,
}

/// How many of one workload's tasks are in their desired state, and how many are at each revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct TaskCounts {
    settled: u32,
    by_revision: BTreeMap<u64, u32>,
}

impl TaskCounts {
    fn add(&mut self, tables: &StateTables, task: &Task) {
        self.settled += u32::from(is_settled(tables, task));
        *self.by_revision.entry(task.revision).or_default() += 1;
    }
}

impl ReconcileIndex {
    pub(super) fn of(tables: &StateTables) -> ReconcileIndex {
        let mut progress = ReconcileIndex::default();
        for name in tables.workloads.keys() {
            progress.recount(tables, name);
        }
        progress
    }

    /// Returns the workloads that may need reconciliation.
    pub(super) fn unsettled(&self) -> &OrdSet<WorkloadName> {
        &self.unsettled
    }

    /// Whether any task of a workload is at the given revision.
    pub(super) fn has_revision(&self, name: &WorkloadName, revision: u64) -> bool {
        self.counts.get(name).is_some_and(|counts| counts.by_revision.contains_key(&revision))
    }

    pub(super) fn task_count(&self, name: &WorkloadName) -> u32 {
        self.counts.get(name).map_or(0, |counts| counts.by_revision.values().sum())
    }

    /// Removes a task from its workload's task counts, before the task's record is overwritten or
    /// removed.
    pub(super) fn drop_task(&mut self, tables: &StateTables, task: &Task) {
        let Some(counts) = self.counts.get_mut(&task.id.workload) else { return };
        counts.settled -= u32::from(is_settled(tables, task));
        if let Some(count) = counts.by_revision.get_mut(&task.revision) {
            *count -= 1;
            if *count == 0 {
                counts.by_revision.remove(&task.revision);
            }
        }
        self.update_settled(tables, &task.id.workload);
    }

    /// Adds a newly written task record to its workload's task counts.
    pub(super) fn count_task(&mut self, tables: &StateTables, task: &Task) {
        self.counts.entry(task.id.workload.clone()).or_default().add(tables, task);
        self.update_settled(tables, &task.id.workload);
    }

    /// Recounts a workload's tasks, after the workload was written or one of its nodes changed
    /// liveness.
    pub(super) fn recount(&mut self, tables: &StateTables, name: &WorkloadName) {
        let mut counts = TaskCounts::default();
        for (_, task) in tables.tasks.range(TaskId::all_of(name)) {
            counts.add(tables, task);
        }

        if *self.counts.get(name).unwrap_or(&TaskCounts::default()) != counts {
            self.counts.insert(name.clone(), counts);
        }
        self.update_settled(tables, name);
    }

    /// Recounts the workloads that the given tasks belong to.
    pub(super) fn recount_all<'a>(
        &mut self,
        tables: &StateTables,
        tasks: impl IntoIterator<Item = &'a TaskId>,
    ) {
        let names: BTreeSet<&WorkloadName> = tasks.into_iter().map(|task| &task.workload).collect();
        for name in names {
            self.recount(tables, name);
        }
    }

    /// Adds a workload to the `unsettled` set or removes it, according to its task counts. A
    /// workload that no longer exists is settled.
    fn update_settled(&mut self, tables: &StateTables, name: &WorkloadName) {
        let no_tasks = TaskCounts::default();
        let counts = self.counts.get(name).unwrap_or(&no_tasks);
        let task_count: u32 = counts.by_revision.values().sum();
        let settled = tables.workloads.get(name).is_none_or(|workload| {
            // A finished job needs no particular number of tasks, but all that it has must be
            // settled.
            let wanted = if workload.is_finished() { task_count } else { workload.wanted() };
            // A workload with a deadline, schedule or TTL never settles, because the planner must
            // act on it when time passes, even without a write.
            let is_idle = workload.rollout.is_none() && !workload.deleting && !has_timer(workload);
            is_idle && counts.settled == wanted && task_count == wanted
        });

        // Drop empty counts, so that a deleted workload leaves no entry behind.
        if task_count == 0 && self.counts.contains_key(name) {
            self.counts.remove(name);
        }

        // The set shares its tree nodes with clones of the state, and any write copies those nodes.
        // So the set is written only if the workload's membership changes.
        let was_settled = !self.unsettled.contains(name);
        if settled && !was_settled {
            self.unsettled.remove(name);
        } else if !settled && was_settled {
            self.unsettled.insert(name.clone());
        }
    }
}

/// Whether a workload may need reconciliation just because time passes: a job run's deadline, a
/// cron schedule, or a job's TTL.
fn has_timer(workload: &Workload) -> bool {
    let is_kept_for_ever =
        workload.spec.job.as_ref().is_none_or(|job| job.ttl_after_finished.is_none());
    workload.has_active_run() || workload.spec.cron.is_some() || !is_kept_for_ever
}

fn is_settled(tables: &StateTables, task: &Task) -> bool {
    let is_there = |node: &NodeName| tables.nodes.get(node).is_some_and(|n| n.is_ready());
    let Some(workload) = tables.workloads.get(&task.id.workload) else { return false };
    if workload.is_finished() {
        return task.observed.phase == TaskPhase::Exited;
    }

    let current = workload.wants(task.id.slot) && task.revision == workload.revision;
    current
        && task.desired == dray_model::DesiredState::Run
        && task.node.as_ref().is_some_and(is_there)
        && task.observed.phase != TaskPhase::Stopped
}
