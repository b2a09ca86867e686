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
        tables.migrations.clear_failure_messages();
        for checkpoint in tables.checkpoints.values_mut() {
            checkpoint.failure = checkpoint.failure.take().map(|_| String::new());
        }
        tables
    }
}
