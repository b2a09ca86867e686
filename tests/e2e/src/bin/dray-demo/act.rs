//! The results of one demo scenario: an application's migrations and what its clients observed.

use anyhow::{Result, ensure};
use dray_e2e::client::{Tally, now_us};
use dray_e2e::view::Migration;
use std::time::Duration;

/// How long the clients run undisturbed before, between and after migrations.
pub(crate) const UNDISTURBED: Duration = Duration::from_secs(2);

/// A migration with the times at which it was requested and completed.
pub(crate) struct Moved {
    pub(crate) migration: Migration,
    pub(crate) from_us: u64,
    pub(crate) until_us: u64,
}

impl Moved {
    /// Runs `action`, which performs a migration, and records its start and end times.
    pub(crate) fn by(action: impl FnOnce() -> Result<Migration>) -> Result<Moved> {
        let from_us = now_us();
        Ok(Moved { migration: action()?, from_us, until_us: now_us() })
    }
}

/// The results of the demo for one application.
pub(crate) struct Act {
    pub(crate) moves: Vec<Moved>,
    pub(crate) tally: Tally,
    /// Display name of the application.
    pub(crate) program: &'static str,
    /// Text comparing the clients' count with the count stored in the application.
    pub(crate) counted: String,
    /// Sentences describing what the scenario demonstrated.
    pub(crate) shown: String,
}

impl Act {
    /// Returns the downtime of one migration: the longest that a client waited for a reply.
    pub(crate) fn longest_wait_us(&self, moved: &Moved) -> u64 {
        self.tally.longest_stall_us(moved.from_us, moved.until_us)
    }

    /// Returns the highest client latency outside of all migrations.
    pub(crate) fn usual_wait_us(&self) -> u64 {
        let apart = |at_us: u64, took_us: u64| {
            self.moves.iter().all(|moved| at_us > moved.until_us || at_us + took_us < moved.from_us)
        };
        let outside = self.tally.stalls.iter().filter(|stall| apart(stall.at_us, stall.took_us));
        outside.map(|stall| stall.took_us).max().unwrap_or(0)
    }

    /// Formats the counts and errors as one line, printed below the table.
    pub(crate) fn counted(&self) -> String {
        format!("{}: {}; errors {}", self.program, self.counted, self.tally.errors.len())
    }

    /// Formats the scenario's bullet point for the closing summary.
    pub(crate) fn shown(&self) -> String {
        let longest = self.moves.iter().map(|moved| self.longest_wait_us(moved)).max().unwrap_or(0);
        format!("- {}\n  The longest downtime seen by a client was {} ms.", self.shown, longest / 1000)
    }

    /// Checks that clients saw no errors, no write was lost, and every migration reported statistics.
    pub(crate) fn judge(&self) -> Result<()> {
        let Tally { requests, last, errors, .. } = &self.tally;
        let program = self.program;
        ensure!(errors.is_empty(), "a {program} client saw errors: {}", errors.join("; "));
        ensure!(last == requests, "clients received {requests} replies, but the counter in {program} is {last}");
        for Moved { migration, .. } in &self.moves {
            ensure!(migration.freeze_us > 0 && migration.bytes > 0, "migration {} reported no statistics", migration.name);
        }
        Ok(())
    }
}
