//! Soak test results, grouped by fault and injection point.

use super::plan::{Fault, Step};
use crate::view::Migration;
use comfy_table::Table;
use comfy_table::presets::UTF8_FULL_CONDENSED;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Numbers of completed and aborted migrations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Count {
    moved: u64,
    stayed: u64,
}

/// A soak step that failed its checks.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The seed that reproduces the step.
    pub seed: u64,
    /// The error message.
    pub what: String,
}

/// The results of all soak steps so far.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    counts: BTreeMap<(Fault, String), Count>,
    /// The steps that failed their checks.
    pub failures: Vec<Failure>,
    longest_freeze_us: u64,
}

impl Tally {
    /// Records a step that passed its checks. A fault that couldn't be injected counts as no fault.
    pub(super) fn count(&mut self, step: &Step, struck: bool, migration: &Migration) {
        let (fault, moment) = if struck && step.fault != Fault::Nothing {
            (step.fault, step.moment.to_string())
        } else {
            (Fault::Nothing, "-".to_owned())
        };
        let count = self.counts.entry((fault, moment)).or_default();
        if migration.phase == "cleaned" {
            count.moved += 1;
            self.longest_freeze_us = self.longest_freeze_us.max(migration.freeze_us);
        } else {
            count.stayed += 1;
        }
    }

    fn sum(&self, fault: Option<Fault>) -> Count {
        let counts = self.counts.iter().filter(|((other, _), _)| fault.is_none_or(|fault| fault == *other));
        counts.fold(Count::default(), |sum, (_, count)| Count {
            moved: sum.moved + count.moved,
            stayed: sum.stayed + count.stayed,
        })
    }

    /// Returns the total number of migrations, including failures.
    #[must_use]
    pub fn moves(&self) -> u64 {
        let Count { moved, stayed } = self.sum(None);
        moved + stayed + self.failures.len() as u64
    }

    /// Formats a one-line summary.
    #[must_use]
    pub fn line(&self) -> String {
        let Count { moved, stayed } = self.sum(None);
        let failed = self.failures.len();
        format!("{} migrations: {moved} completed, {stayed} safely aborted, {failed} failed checks", self.moves())
    }

    /// Formats a table with one row per fault.
    #[must_use]
    pub fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(UTF8_FULL_CONDENSED);
        table.set_header(["fault", "injected at (count)", "completed", "aborted"]);
        for fault in Fault::ALL {
            let Count { moved, stayed } = self.sum(Some(fault));
            if moved + stayed == 0 {
                continue;
            }
            let of_fault = self.counts.iter().filter(|((other, _), _)| *other == fault);
            let moments: Vec<String> =
                of_fault.map(|((_, at), count)| format!("{at} {}", count.moved + count.stayed)).collect();
            table.add_row([format!("{fault:?}"), moments.join(", "), moved.to_string(), stayed.to_string()]);
        }
        if let Some(column) = table.column_mut(1) {
            column
                .set_constraint(comfy_table::ColumnConstraint::UpperBoundary(comfy_table::Width::Fixed(70)));
        }
        table.to_string()
    }

    /// Returns the results as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let counts = self.counts.iter().map(|((fault, moment), count)| {
            json!({ "fault": format!("{fault:?}"), "moment": moment, "moved": count.moved, "stayed": count.stayed })
        });
        let failures = self.failures.iter().map(|f| json!({ "seed": f.seed, "what": f.what }));
        json!({
            "moves": self.moves(),
            "counts": counts.collect::<Vec<_>>(),
            "failures": failures.collect::<Vec<_>>(),
            "longest_freeze_us": self.longest_freeze_us,
        })
    }
}
