//! Opens additional connections for a migrating task's memory during a pre-copy round, for as long
//! as each one increases throughput.

use std::time::Instant;

use dray_agent_core::connections::ConnectionScaler;
use dray_model::assignment::MigrationAssignment;

use super::stream::MigrationStream;
use crate::machine::Machine;

/// Measures how fast memory is sent during one pre-copy round, and opens more parallel gRPC streams
/// to the target node when that helps.
pub(super) struct StreamScaler<'a> {
    pub(super) machine: &'a Machine,
    pub(super) migration: &'a MigrationAssignment,
    pub(super) stream: &'a MigrationStream,
    pub(super) connections: &'a mut ConnectionScaler,
    /// Time of the last throughput sample, and the bytes of memory sent up to then.
    pub(super) since: (Instant, u64),
}

impl StreamScaler<'_> {
    /// Samples the throughput and opens another parallel stream for memory pages if it is likely to
    /// help.
    pub(super) fn sample(&mut self) {
        let now = Instant::now();
        let sent = self.stream.outbox.sent().memory;
        let (before, sent_before) = std::mem::replace(&mut self.since, (now, sent));
        if !self.connections.record_sent(sent.saturating_sub(sent_before), now - before) {
            return;
        }

        let opening = self.stream.open_memory_stream(self.machine, self.migration);
        match self.stream.outbox.block_on(opening).flatten() {
            Ok(()) => tracing::info!("opened parallel memory stream"),
            Err(error) => {
                tracing::warn!("failed to open parallel memory stream: {error:#}");
                self.connections.record_open_failure();
            }
        }
    }
}
