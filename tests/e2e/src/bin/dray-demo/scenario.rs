//! The results of one demo scenario: an application's migrations and what its clients observed.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::background::Background;
use dray_e2e::client::{ClientStats, now_us};
use dray_e2e::cluster::Cluster;
use dray_e2e::view::Migration;

/// How long the clients run undisturbed before, between and after migrations.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// A migration with the times at which it was requested and completed.
pub(crate) struct TimedMigration {
    pub(crate) migration: Migration,
    pub(crate) from_us: u64,
    pub(crate) until_us: u64,
}

impl TimedMigration {
    /// Runs `action`, which performs a migration, and records its start and end times.
    pub(crate) fn record(action: impl FnOnce() -> Result<Migration>) -> Result<TimedMigration> {
        let from_us = now_us();
        Ok(TimedMigration { migration: action()?, from_us, until_us: now_us() })
    }
}

/// The results of the demo for one application.
pub(crate) struct ScenarioResult {
    pub(crate) migrations: Vec<TimedMigration>,
    pub(crate) tally: ClientStats,
    /// Display name of the application.
    pub(crate) application: &'static str,
    /// Text comparing the clients' count with the count stored in the application.
    pub(crate) counts: String,
    /// Sentences describing what the scenario demonstrated.
    pub(crate) summary: String,
}

impl ScenarioResult {
    /// Returns the downtime of one migration: the longest that a client waited for a reply.
    pub(crate) fn downtime_us(&self, moved: &TimedMigration) -> u64 {
        self.tally.max_latency_us(moved.from_us, moved.until_us)
    }

    /// Returns the highest client latency outside of all migrations.
    pub(crate) fn max_normal_latency_us(&self) -> u64 {
        let apart = |at_us: u64, took_us: u64| {
            self.migrations
                .iter()
                .all(|moved| at_us > moved.until_us || at_us + took_us < moved.from_us)
        };
        let outside = self.tally.stalls.iter().filter(|stall| apart(stall.at_us, stall.took_us));
        outside.map(|stall| stall.took_us).max().unwrap_or(0)
    }

    /// Formats the counts and errors as one line, printed below the table.
    pub(crate) fn counts_line(&self) -> String {
        format!("{}: {}; errors {}", self.application, self.counts, self.tally.errors.len())
    }

    /// Formats the scenario's bullet point for the closing summary.
    pub(crate) fn summary_item(&self) -> String {
        let longest =
            self.migrations.iter().map(|moved| self.downtime_us(moved)).max().unwrap_or(0);
        format!(
            "- {}\n  The longest downtime seen by a client was {} ms.",
            self.summary,
            longest / 1000
        )
    }

    /// Checks that clients saw no errors, no write was lost, and every migration reported
    /// statistics.
    pub(crate) fn verify(&self) -> Result<()> {
        let ClientStats { requests, last, errors, .. } = &self.tally;
        let program = self.application;
        ensure!(errors.is_empty(), "a {program} client saw errors: {}", errors.join("; "));
        ensure!(
            last == requests,
            "clients received {requests} replies, but the counter in {program} is {last}"
        );

        for TimedMigration { migration, .. } in &self.migrations {
            ensure!(
                migration.freeze_us > 0 && migration.bytes > 0,
                "migration {} reported no statistics",
                migration.name
            );
        }

        Ok(())
    }
}

/// Returns the name of the engine that has performed a migration, as the documentation spells it.
pub(crate) fn engine_name(migration: &Migration) -> &str {
    match migration.engine.as_str() {
        "prerestore" => "pre-restore",
        "criu" => "CRIU",
        other => other,
    }
}

/// Runs `clusterctl ui` until the result is dropped, and prints its link. The demo also works
/// without the console.
pub(crate) fn serve_console(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<Background> {
    let mut ui =
        Background::spawn(&cluster.command(&["ui", "--no-browser"])?, std::process::Stdio::null())?;
    match ui.first_line() {
        Ok(link) => log(&format!("watch this cluster in the web console: {link}")),
        Err(_) => log("no web console; `make console` builds it"),
    }
    Ok(ui)
}
