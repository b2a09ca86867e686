//! Logging to stderr, filtered by `RUST_LOG`. The default level is `info`, and `warn` for the `raft` target.

use slog::{Drain, Filter, Logger, Record};
use std::io::IsTerminal;
use tracing_slog::TracingSlogDrain;
use tracing_subscriber::EnvFilter;

/// Installs the global tracing subscriber. Call once, at startup.
pub fn install() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,raft=warn"));
    let ansi = std::io::stderr().is_terminal();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(ansi)
        // Write errors, such as a full disk, would be reported to stderr too, which would panic.
        .log_internal_errors(false)
        .init();
}

/// Returns the slog logger for the `raft` crate. Filters by level, because the bridge to `tracing` doesn't.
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
