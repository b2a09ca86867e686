//! Strips human-readable text from the cluster state, so that the schedulers' copies can be compared.
//!
//! Schedulers running different releases may word the same message differently. That must not count as
//! divergence, because no decision depends on the text.

use super::{EventLog, StateTables};

impl StateTables {
    /// Returns the cluster state without events, human-readable messages and cached replies, leaving only the
    /// data that the scheduler's decisions depend on.
    pub(crate) fn without_messages(self) -> StateTables {
        let mut tables = self;
        tables.events = EventLog::default();
        tables.requests.clear_replies();
        tables.tasks.values_mut().for_each(|task| task.observed.message.clear());
        let migrations = tables.migrations.records.values_mut().map(|migration| &mut migration.failure);
        let checkpoints = tables.checkpoints.values_mut().map(|checkpoint| &mut checkpoint.failure);
        migrations.chain(checkpoints).flatten().for_each(String::clear);
        tables
    }
}
