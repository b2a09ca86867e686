//! Records of in-progress and recently finished migrations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dray_model::ids::MigrationId;
use dray_model::{Migration, MigrationReason};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Number of finished migrations retained. A judgment, between the history that users see and the
/// size of each snapshot.
pub const FINISHED_MIGRATIONS_KEPT: usize = 200;

/// The table of in-progress and recently finished migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    /// Total number of migrations ever created.
    pub(super) count: u64,
    pub(super) records: OrdMap<MigrationId, Migration>,
    /// Finished migrations, in order of completion.
    finished: VecDeque<MigrationId>,
    /// Committed migrations whose source cleaned up before the target resumed the task. They finish
    /// when the target resumes it.
    pub(super) cleaned: BTreeSet<MigrationId>,
    pub(super) totals: MigrationTotals,
}

/// Upper bounds of the histogram of freeze times.
pub const FREEZE_BUCKETS_MS: [u64; 12] =
    [25, 50, 75, 100, 150, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000];

/// Statistics of all migrations that the cluster has finished. They are replicated, so they survive
/// an election.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationTotals {
    counts: [[u64; MigrationResult::ALL.len()]; MigrationTrigger::ALL.len()],
    /// The freezes in each of [`FREEZE_BUCKETS_MS`], and the longer ones.
    pub freezes: [u64; FREEZE_BUCKETS_MS.len() + 1],
    pub freeze_us: u64,
    pub sent_bytes: u64,
}

/// What has started a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationTrigger {
    User,
    Drain,
    Balancer,
}

/// How a migration has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationResult {
    Succeeded,
    /// A node found a blocker, or a step failed.
    Failed,
    TimedOut,
    NodeLost,
    /// The migration became impossible while it was queued.
    Infeasible,
    /// By a user, or because the task was stopped.
    Cancelled,
}

impl MigrationTrigger {
    pub const ALL: [MigrationTrigger; 3] = [Self::User, Self::Drain, Self::Balancer];

    pub fn of(migration: &Migration) -> MigrationTrigger {
        match &migration.reason {
            MigrationReason::User => MigrationTrigger::User,
            MigrationReason::Drain { .. } => MigrationTrigger::Drain,
            MigrationReason::Capacity { .. }
            | MigrationReason::Contention { .. }
            | MigrationReason::Placement { .. }
            | MigrationReason::Consolidation { .. }
            | MigrationReason::Eviction { .. }
            | MigrationReason::Update { .. }
            | MigrationReason::Adopted => MigrationTrigger::Balancer,
        }
    }
}

impl MigrationResult {
    pub const ALL: [MigrationResult; 6] = [
        Self::Succeeded,
        Self::Failed,
        Self::TimedOut,
        Self::NodeLost,
        Self::Infeasible,
        Self::Cancelled,
    ];
}

impl MigrationTotals {
    pub fn count(&self, trigger: MigrationTrigger, result: MigrationResult) -> u64 {
        self.counts[trigger as usize][result as usize]
    }

    pub(super) fn record(&mut self, migration: &Migration, result: MigrationResult) {
        self.counts[MigrationTrigger::of(migration) as usize][result as usize] += 1;
        let stats = &migration.stats;
        // A target that is lost after the commit reports no freeze time.
        if result == MigrationResult::Succeeded && stats.freeze_us > 0 {
            self.freezes[FREEZE_BUCKETS_MS.partition_point(|ms| ms * 1000 < stats.freeze_us)] += 1;
            self.freeze_us = self.freeze_us.saturating_add(stats.freeze_us);
            self.sent_bytes = self.sent_bytes.saturating_add(stats.bytes.total());
        }
    }
}

impl Migrations {
    /// Stores a migration that nodes report as unfinished, whatever this table says about its ID.
    pub(crate) fn reopen(&mut self, migration: Migration) {
        self.finished.retain(|id| *id != migration.id);
        self.count = self.count.max(migration.id.0);
        self.records.insert(migration.id, migration);
    }

    /// Removes a namespace's finished migrations, and returns their IDs.
    pub(super) fn forget(&mut self, namespace: &str) -> Vec<MigrationId> {
        let (forgotten, kept): (Vec<_>, Vec<_>) = self.finished.iter().copied().partition(|id| {
            self.records.get(id).is_some_and(|migration| migration.task.namespace() == namespace)
        });

        self.finished = kept.into();
        for id in &forgotten {
            self.records.remove(id);
        }
        forgotten
    }

    /// Stores a migration record. Returns the ID of the finished migration that was evicted as a
    /// result, if any.
    pub(crate) fn put(&mut self, migration: Migration) -> Option<MigrationId> {
        let id = migration.id;
        let ended = migration.phase.is_final();
        let had_ended = self.records.get(&id).is_some_and(|old| old.phase.is_final());
        self.records.insert(id, migration);
        if ended && !had_ended {
            self.finished.push_back(id);
            self.cleaned.remove(&id);
        }
        if self.finished.len() <= FINISHED_MIGRATIONS_KEPT {
            return None;
        }

        let namespace =
            |id| self.records.get(id).map(|migration: &Migration| migration.task.namespace());
        let namespaces: Vec<_> = self.finished.iter().map(namespace).collect();
        let forgotten = self.finished.remove(first_of_most_frequent(&namespaces)?)?;
        self.records.remove(&forgotten);
        Some(forgotten)
    }
}

/// Chooses the record to evict, so that a busy namespace doesn't push out the records of the
/// others.
fn first_of_most_frequent<T: Ord>(owners: &[T]) -> Option<usize> {
    let mut counts: BTreeMap<&T, usize> = BTreeMap::new();
    for owner in owners {
        *counts.entry(owner).or_default() += 1;
    }

    let most = counts.values().max()?;
    owners.iter().position(|owner| counts[owner] == *most)
}

impl super::State {
    pub fn migration_totals(&self) -> &MigrationTotals {
        &self.tables.migrations.totals
    }

    pub(crate) fn count_migration(&mut self, migration: &Migration, result: MigrationResult) {
        self.tables.migrations.totals.record(migration, result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_namespace_loses_its_oldest_record() {
        assert_eq!(first_of_most_frequent(&["quiet", "busy", "other", "busy"]), Some(1));
        assert_eq!(first_of_most_frequent(&["old", "new"]), Some(0));
    }
}
