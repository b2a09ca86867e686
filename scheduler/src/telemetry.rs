//! Bridges the `raft` crate's logs to `tracing`.

pub mod instruments;

use slog::{Drain, Filter, Logger, Record};
use tracing_slog::TracingSlogDrain;

/// Returns the slog logger for the `raft` crate. Filters by level, because the bridge to `tracing`
/// doesn't.
pub fn raft_logger() -> Logger {
    Logger::root(Filter::new(TracingSlogDrain, is_enabled).fuse(), slog::o!())
}

fn is_enabled(record: &Record<'_>) -> bool {
    match record.level() {
        slog::Level::Critical | slog::Level::Error => true,
        slog::Level::Warning => tracing::enabled!(target: "raft", tracing::Level::WARN),
        slog::Level::Info => tracing::enabled!(target: "raft", tracing::Level::INFO),
        slog::Level::Debug => tracing::enabled!(target: "raft", tracing::Level::DEBUG),
        slog::Level::Trace => tracing::enabled!(target: "raft", tracing::Level::TRACE),
    }
}
