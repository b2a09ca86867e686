//! Soak test results, grouped by fault and injection point.

use std::collections::BTreeMap;

use comfy_table::Table;
use comfy_table::presets::UTF8_FULL_CONDENSED;
use serde_json::{Value, json};

use super::plan::{SoakFault, SoakStep};
use crate::view::Migration;

/// Numbers of completed and aborted migrations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Count {
    completed: u64,
    aborted: u64,
}

/// A soak step that failed its checks.
#[derive(Debug, Clone)]
pub struct SoakFailure {
    /// The seed that reproduces the step.
    pub seed: u64,
    /// The error message.
    pub message: String,
}

/// The results of all soak steps so far.
#[derive(Debug, Clone, Default)]
pub struct SoakResults {
    counts: BTreeMap<(SoakFault, String), Count>,
    /// The steps that failed their checks.
    pub failures: Vec<SoakFailure>,
    longest_freeze_us: u64,
    pre_restored: u64,
}

impl SoakResults {
    /// Records a step that passed its checks. A fault that couldn't be injected counts as no fault.
    pub(super) fn record(&mut self, step: &SoakStep, injected: bool, migration: &Migration) {
        let (fault, moment) = if injected && step.fault != SoakFault::Nothing {
            (step.fault, step.trigger.to_string())
        } else {
            (SoakFault::Nothing, "-".to_owned())
        };
        let count = self.counts.entry((fault, moment)).or_default();

        if migration.phase == "cleaned" {
            count.completed += 1;
            self.pre_restored += u64::from(migration.engine == "prerestore");
            self.longest_freeze_us = self.longest_freeze_us.max(migration.freeze_us);
        } else {
            count.aborted += 1;
        }
    }

    fn sum(&self, fault: Option<SoakFault>) -> Count {
        let counts =
            self.counts.iter().filter(|((other, _), _)| fault.is_none_or(|fault| fault == *other));
        counts.fold(Count::default(), |sum, (_, count)| Count {
            completed: sum.completed + count.completed,
            aborted: sum.aborted + count.aborted,
        })
    }

    /// Returns the total number of migrations, including failures.
    #[must_use]
    pub fn total(&self) -> u64 {
        let Count { completed, aborted } = self.sum(None);
        completed + aborted + self.failures.len() as u64
    }

    /// Formats a one-line summary.
    #[must_use]
    pub fn summary(&self) -> String {
        let Count { completed, aborted } = self.sum(None);
        let failed = self.failures.len();
        format!(
            "{} migrations: {completed} completed ({} by pre-restore), {aborted} safely aborted, \
             {failed} failed checks",
            self.total(),
            self.pre_restored
        )
    }

    /// Formats a table with one row per fault.
    #[must_use]
    pub fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(UTF8_FULL_CONDENSED);
        table.set_header(["fault", "injected at (count)", "completed", "aborted"]);

        for fault in SoakFault::ALL {
            let Count { completed, aborted } = self.sum(Some(fault));
            if completed + aborted == 0 {
                continue;
            }

            let of_fault = self.counts.iter().filter(|((other, _), _)| *other == fault);
            let moments: Vec<String> = of_fault
                .map(|((_, at), count)| format!("{at} {}", count.completed + count.aborted))
                .collect();

            table.add_row([
                format!("{fault:?}"),
                moments.join(", "),
                completed.to_string(),
                aborted.to_string(),
            ]);
        }

        if let Some(column) = table.column_mut(1) {
            column.set_constraint(comfy_table::ColumnConstraint::UpperBoundary(
                comfy_table::Width::Fixed(70),
            ));
        }

        table.to_string()
    }

    /// Returns the results as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let counts = self.counts.iter().map(|((fault, moment), count)| {
            json!({ "fault": format!("{fault:?}"), "moment": moment, "moved": count.completed, "stayed": count.aborted })
        });
        let failures = self.failures.iter().map(|f| json!({ "seed": f.seed, "what": f.message }));

        json!({
            "moves": self.total(),
            "counts": counts.collect::<Vec<_>>(),
            "failures": failures.collect::<Vec<_>>(),
            "longest_freeze_us": self.longest_freeze_us,
        })
    }
}
