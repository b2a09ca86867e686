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
    // Record the process's start time now, for the metrics to report later.
    LazyLock::force(&STARTED);
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let mut journal = None;
    let mut journal_error = None;
    if std::env::var("DRAY_LOG").is_ok_and(|to| to == "journald") {
        match tracing_journald::layer() {
            Ok(layer) => journal = Some(layer.with_field_prefix(Some("DRAY".into()))),
            Err(error) => journal_error = Some(error),
        }
    }

    // A span's end is logged with its duration, which only somebody who debugs wants to see.
    let is_debugging = filter.max_level_hint() >= Some(LevelFilter::DEBUG);
    let span_events = if is_debugging { FmtSpan::CLOSE } else { FmtSpan::NONE };

    // Turn off `log_internal_errors`: it would report a failed write, as on a full disk, to the
    // same stderr, and panic when that write fails too.
    let text = fmt::layer()
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal())
        .log_internal_errors(false)
        .with_span_events(span_events);

    let text = if journal.is_none() { Some(text) } else { None };
    tracing_subscriber::registry().with(filter).with(text).with(journal).init();

    if let Some(error) = journal_error {
        tracing::warn!("logging to stderr, because journald is unreachable: {error}");
    }
}
