//! The agent's logging. Logs go to stderr, filtered by the `RUST_LOG` environment variable.

use tracing_subscriber::EnvFilter;

/// Log filter used if `RUST_LOG` is unset. At `info`, the DNS server would log every query.
const DEFAULT_FILTER: &str = "info,hickory_server=warn";

/// Installs the global tracing subscriber.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // If a log write fails on a full disk, reporting that error would fail too, and panic.
        .log_internal_errors(false)
        .init();
}
