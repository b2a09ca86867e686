//! Strips human-readable text from the cluster state, so that the schedulers' copies can be
//! compared.
//!
//! Schedulers running different releases may word the same message differently. That must not count
//! as divergence, because no decision depends on the text.

use std::sync::Arc;

use super::{EventLog, StateTables, edit_all};

impl StateTables {
    /// Returns the cluster state without events, human-readable messages and cached replies,
    /// leaving only the data that the scheduler's decisions depend on.
    pub(crate) fn without_messages(self) -> StateTables {
        let mut tables = self;
        tables.events = EventLog::default();
        tables.requests.clear_replies();
        edit_all(&mut tables.tasks, |task| {
            // Most tasks have no message, and needn't be copied.
            if !task.observed.message.is_empty() {
                Arc::make_mut(task).observed.message.clear();
            }
        });

        edit_all(&mut tables.migrations.records, |migration| clear_text(&mut migration.failure));
        edit_all(&mut tables.checkpoints, |checkpoint| clear_text(&mut checkpoint.failure));

        tables
    }
}

fn clear_text(failure: &mut Option<String>) {
    if let Some(text) = failure {
        text.clear();
    }
}
