//! Strips human-readable text from the state, so that Raft replicas can be compared.
//!
//! Replicas running different versions may word the same message differently. That must not count as
//! divergence, because no decision depends on the text.

use super::{Events, Tables};

impl Tables {
    /// Returns the tables without events, messages and cached replies, leaving only the data that decisions
    /// depend on.
    pub(crate) fn without_words(self) -> Tables {
        let mut tables = self;
        tables.events = Events::default();
        tables.requests.forget_replies();
        tables.tasks.values_mut().for_each(|task| task.observed.message.clear());
        tables.migrations.forget_failures();
        for checkpoint in tables.checkpoints.values_mut() {
            checkpoint.failure = checkpoint.failure.take().map(|_| String::new());
        }
        tables
    }
}
