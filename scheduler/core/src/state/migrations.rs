//! Records of in-progress and recently finished migrations.

use dray_model::Migration;
use dray_model::ids::MigrationId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of finished migrations retained.
pub const FINISHED_MIGRATIONS_KEPT: usize = 200;

/// The table of in-progress and recently finished migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    /// Total number of migrations ever created.
    count: u64,
    records: BTreeMap<MigrationId, Migration>,
    /// Finished migrations, in order of completion.
    finished: VecDeque<MigrationId>,
    /// Committed migrations whose source cleaned up before the target resumed the task. They finish when the
    /// target resumes it.
    cleaned: BTreeSet<MigrationId>,
}

impl Migrations {
    /// Returns the migrations, keyed by ID.
    pub fn records(&self) -> &BTreeMap<MigrationId, Migration> {
        &self.records
    }

    /// Whether a migration's source has already cleaned up, although the target hasn't finished.
    pub fn is_cleaned(&self, id: MigrationId) -> bool {
        self.cleaned.contains(&id)
    }

    pub(super) fn skip_below(&mut self, floor: u64) {
        self.count = self.count.max(floor);
    }

    pub(super) fn mark_cleaned(&mut self, id: MigrationId) {
        self.cleaned.insert(id);
    }

    /// Clears the failure messages, but keeps which migrations failed.
    pub(super) fn clear_failure_messages(&mut self) {
        for migration in self.records.values_mut() {
            migration.failure = migration.failure.take().map(|_| String::new());
        }
    }

    /// Allocates a new migration ID.
    pub(super) fn next_id(&mut self) -> MigrationId {
        self.count += 1;
        MigrationId(self.count)
    }

    /// Stores a migration record. Returns the ID of the finished migration that was evicted as a result, if
    /// any.
    pub(super) fn put(&mut self, migration: Migration) -> Option<MigrationId> {
        let id = migration.id;
        let ended = migration.phase.is_final();
        let had_ended = self.records.get(&id).is_some_and(|old| old.phase.is_final());
        self.records.insert(id, migration);
        if ended && !had_ended {
            self.finished.push_back(id);
            self.cleaned.remove(&id);
        }
        let surplus = self.finished.len() > FINISHED_MIGRATIONS_KEPT;
        let forgotten = if surplus { self.finished.pop_front() } else { None };
        if let Some(id) = forgotten {
            self.records.remove(&id);
        }
        forgotten
    }
}
