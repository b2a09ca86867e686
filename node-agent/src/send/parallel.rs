//! Adds parallel memory streams during a pre-copy round, for as long as each one increases throughput.

use super::stream::MigrationStream;
use crate::machine::Machine;
use agent_core::connections::ConnectionScaler;
use dray_model::assignment::MigrationAssignment;
use std::cell::{Cell, RefCell};
use std::time::Instant;
use tokio::runtime::Handle;

/// Measures memory throughput during one round and opens more streams when that helps.
pub(super) struct StreamScaler<'a> {
    machine: &'a Machine,
    migration: &'a MigrationAssignment,
    stream: &'a MigrationStream,
    connections: RefCell<&'a mut ConnectionScaler>,
    /// Time of the last sample, and the bytes sent up to then.
    since: Cell<(Instant, u64)>,
}

impl<'a> StreamScaler<'a> {
    pub(super) fn new(
        machine: &'a Machine,
        migration: &'a MigrationAssignment,
        stream: &'a MigrationStream,
        connections: &'a mut ConnectionScaler,
    ) -> StreamScaler<'a> {
        let since = Cell::new((Instant::now(), stream.outbox.sent().memory));
        StreamScaler { machine, migration, stream, connections: RefCell::new(connections), since }
    }

    /// Samples the throughput and opens another stream if it is likely to help. Always returns `true`, so
    /// that the round continues.
    pub(super) fn sample(&self) -> bool {
        let (now, sent) = (Instant::now(), self.stream.outbox.sent().memory);
        let (before, sent_before) = self.since.replace((now, sent));
        let mut connections = self.connections.borrow_mut();
        if connections.record_sent(sent.saturating_sub(sent_before), now - before) {
            match Handle::current().block_on(self.stream.open_memory_stream(self.machine, self.migration)) {
                Ok(()) => {
                    tracing::info!(migration = %self.migration.migration, "opened parallel memory stream")
                }
                Err(error) => {
                    tracing::warn!(migration = %self.migration.migration, "failed to open parallel memory stream: {error:#}");
                    connections.record_open_failure();
                }
            }
        }
        true
    }
}
