//! Which workloads may need something. Derived from the tables and kept true with every write, so that a plan looks only at
//! those and not at every task of the cluster.
//!
//! A workload is settled if it has as many tasks as it wants, and each of them runs the present revision on a node that is
//! there, and no update is under way. A job is settled if its run has ended, and all of its tasks have, too. A workload is looked
//! at in all other cases, also if nothing can be done about it at the moment.

use super::Tables;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::{Liveness, Task, TaskPhase, Workload};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Progress {
    counts: BTreeMap<WorkloadName, Counts>,
    unsettled: BTreeSet<WorkloadName>,
}

/// How many tasks a workload has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Counts {
    settled: u32,
    by_revision: BTreeMap<u64, u32>,
}

impl Progress {
    pub(super) fn of(tables: &Tables) -> Progress {
        let mut progress = Progress::default();
        tables.workloads.keys().for_each(|name| progress.recount(tables, name));
        progress
    }

    /// The workloads that may need something.
    pub(super) fn unsettled(&self) -> &BTreeSet<WorkloadName> {
        &self.unsettled
    }

    /// Whether a task of the workload has this revision.
    pub(super) fn has_revision(&self, name: &WorkloadName, revision: u64) -> bool {
        self.counts.get(name).is_some_and(|counts| counts.by_revision.contains_key(&revision))
    }

    /// A task is about to be written or removed: forgets what it counted for.
    pub(super) fn drop_task(&mut self, tables: &Tables, task: &Task) {
        let Some(counts) = self.counts.get_mut(&task.id.workload) else { return };
        counts.settled -= u32::from(is_settled(tables, task));
        if let Some(count) = counts.by_revision.get_mut(&task.revision) {
            *count -= 1;
            if *count == 0 {
                counts.by_revision.remove(&task.revision);
            }
        }
        self.judge(tables, &task.id.workload);
    }

    /// A task is written.
    pub(super) fn count_task(&mut self, tables: &Tables, task: &Task) {
        let counts = self.counts.entry(task.id.workload.clone()).or_default();
        counts.settled += u32::from(is_settled(tables, task));
        *counts.by_revision.entry(task.revision).or_default() += 1;
        self.judge(tables, &task.id.workload);
    }

    /// A workload was written, or a node on which it has tasks came or went.
    pub(super) fn recount(&mut self, tables: &Tables, name: &WorkloadName) {
        self.counts.remove(name);
        let first = TaskId { workload: name.clone(), slot: 0 };
        let last = TaskId { workload: name.clone(), slot: u32::MAX };
        tables.tasks.range(first..=last).for_each(|(_, task)| self.count_task(tables, task));
        self.judge(tables, name);
    }

    /// Looks again at the workloads of some tasks.
    pub(super) fn recount_all<'a>(&mut self, tables: &Tables, tasks: impl IntoIterator<Item = &'a TaskId>) {
        let names: BTreeSet<&WorkloadName> = tasks.into_iter().map(|task| &task.workload).collect();
        names.into_iter().for_each(|name| self.recount(tables, name));
    }

    fn judge(&mut self, tables: &Tables, name: &WorkloadName) {
        let nothing = Counts::default();
        let counts = self.counts.get(name).unwrap_or(&nothing);
        let tasks: u32 = counts.by_revision.values().sum();
        let settled = tables.workloads.get(name).is_none_or(|workload| {
            let wanted = if workload.is_over() { tasks } else { workload.wanted() };
            let is_done = workload.rollout.is_none() && !workload.deleting && !waits_for_time(workload);
            is_done && counts.settled == wanted && tasks == wanted
        });
        if tasks == 0 {
            self.counts.remove(name);
        }
        match settled {
            true => self.unsettled.remove(name),
            false if self.unsettled.contains(name) => false,
            false => self.unsettled.insert(name.clone()),
        };
    }
}

/// Whether something is to happen without any other change: a run has a deadline, the next one comes, or a job is deleted after a
/// while.
fn waits_for_time(workload: &Workload) -> bool {
    let is_kept_for_ever = workload.spec.job.as_ref().is_none_or(|job| job.ttl_after_finished.is_none());
    workload.is_at_work() || workload.spec.cron.is_some() || !is_kept_for_ever
}

fn is_settled(tables: &Tables, task: &Task) -> bool {
    let is_there = |node: &NodeName| tables.nodes.get(node).is_some_and(|n| n.liveness == Liveness::Ready);
    let Some(workload) = tables.workloads.get(&task.id.workload) else { return false };
    if workload.is_over() {
        return task.observed.phase == TaskPhase::Exited;
    }
    let current = workload.wants(task.id.slot) && task.revision == workload.revision;
    current
        && task.desired == dray_model::Desired::Run
        && task.node.as_ref().is_some_and(is_there)
        && task.observed.phase != TaskPhase::Stopped
}
