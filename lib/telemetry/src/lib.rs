//! Logs and Prometheus metrics of the daemons.

#![forbid(unsafe_code)]

mod scrape;

use std::io::{IsTerminal, stderr};
use std::sync::LazyLock;
use std::time::SystemTime;

pub use scrape::{CONTENT_TYPE, Labels, Rows, Scrape, Value, seconds, task_labels};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

static STARTED: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);

/// Sends logs to stderr, or with `DRAY_LOG=journald` to journald as structured records. `RUST_LOG`
/// overrides `default_filter`. Call once, at startup.
pub fn install(default_filter: &str) {
    LazyLock::force(&STARTED);
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let journal =
        std::env::var("DRAY_LOG").is_ok_and(|to| to == "journald").then(tracing_journald::layer);
    let (journal, error) =
        journal.transpose().map_or_else(|error| (None, Some(error)), |layer| (layer, None));
    let journal = journal.map(|layer| layer.with_field_prefix(Some("DRAY".into())));

    // A span's end is logged with its duration, which only somebody who debugs wants to see.
    let is_debugging = filter.max_level_hint() >= Some(LevelFilter::DEBUG);
    let span_events = if is_debugging { FmtSpan::CLOSE } else { FmtSpan::NONE };

    // A write error, such as a full disk, would be reported to stderr too, which would panic.
    let text = fmt::layer()
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal())
        .log_internal_errors(false)
        .with_span_events(span_events);

    tracing_subscriber::registry()
        .with(filter)
        .with(journal.is_none().then_some(text))
        .with(journal)
        .init();
    if let Some(error) = error {
        tracing::warn!("logging to stderr, because journald is unreachable: {error}");
    }
}
