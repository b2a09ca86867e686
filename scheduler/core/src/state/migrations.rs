//! Records of in-progress and recently finished migrations.

use dray_model::Migration;
use dray_model::ids::MigrationId;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// Number of finished migrations retained.
pub const FINISHED_MIGRATIONS_KEPT: usize = 200;

/// The table of in-progress and recently finished migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    /// Total number of migrations ever created.
    pub(super) count: u64,
    pub(super) records: OrdMap<MigrationId, Migration>,
    /// Finished migrations, in order of completion.
    finished: VecDeque<MigrationId>,
    /// Committed migrations whose source cleaned up before the target resumed the task. They finish when the
    /// target resumes it.
    pub(super) cleaned: BTreeSet<MigrationId>,
}

impl Migrations {
    /// Stores a migration that nodes report as unfinished, whatever this table says about its ID.
    pub(crate) fn reopen(&mut self, migration: Migration) {
        self.finished.retain(|id| *id != migration.id);
        self.count = self.count.max(migration.id.0);
        self.records.insert(migration.id, migration);
    }

    /// Stores a migration record. Returns the ID of the finished migration that was evicted as a result, if
    /// any.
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
        let forgotten = self.finished.pop_front()?;
        self.records.remove(&forgotten);
        Some(forgotten)
    }
}
