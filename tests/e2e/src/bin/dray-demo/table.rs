//! The demo's results table: one column per migration, with phase durations and statistics.

use comfy_table::{Table, presets};
use dray_e2e::view::Migration;

use crate::scenario::{ScenarioResult, TimedMigration, engine_name};

const PHASES: [&str; 6] = ["reserved", "prepared", "frozen", "committed", "resumed", "cleaned"];

/// The steps that account for most of the freeze time, as (row label, step name). Only
/// pre-restore describes processes, and only CRIU dumps them.
const STEPS: [(&str, &str); 4] = [
    ("  describe processes", "describe"),
    ("  dump processes", "dump"),
    ("  transfer state", "transfer"),
    ("  restore processes", "restore processes"),
];

/// Builds the table from the migrations of all scenarios.
pub(crate) fn build(results: &[ScenarioResult]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let row = |name: &str,
               cell: &dyn Fn(&ScenarioResult, &TimedMigration) -> String|
     -> Vec<String> {
        let cells =
            results.iter().flat_map(|act| act.migrations.iter().map(move |moved| cell(act, moved)));
        std::iter::once(name.to_owned()).chain(cells).collect()
    };
    let stat_row = |name: &str, cell: &dyn Fn(&Migration) -> String| {
        row(name, &|_, moved| cell(&moved.migration))
    };
    table.set_header(stat_row("migration", &|m| {
        format!("{} {}\n{} → {}", m.name, m.task, m.source, m.target)
    }));

    table.add_row(stat_row("engine", &|m| engine_name(m).to_owned()));
    for pair in PHASES.windows(2) {
        let took = |m: &Migration| between(m, pair[0], pair[1]).unwrap_or_else(|| "-".into());
        table.add_row(stat_row(&format!("{} → {}", pair[0], pair[1]), &took));
    }

    table.add_row(stat_row("freeze time", &|m| millis(m.freeze_us)));
    for (name, step) in STEPS {
        table.add_row(stat_row(name, &|m| step_duration(m, step)));
    }

    table.add_row(row("downtime seen by clients", &|act, moved| {
        format_latency(act.downtime_us(moved))
    }));
    table.add_row(row("max latency outside migrations", &|act, _| {
        format_latency(act.max_normal_latency_us())
    }));
    table.add_row(stat_row("memory size", &|m| mebibytes(m.memory_bytes)));
    table.add_row(stat_row("data transferred", &|m| mebibytes(m.bytes)));
    table.add_row(stat_row("  while frozen", &|m| mebibytes(m.frozen_bytes)));

    table
}

/// Formats the time from entering phase `from` to entering phase `until`.
fn between(migration: &Migration, from: &str, until: &str) -> Option<String> {
    let at = |phase: &str| {
        let entered = migration.history.iter().find(|time| time.phase == phase)?;
        humantime::parse_rfc3339_weak(&entered.at).ok()
    };
    let took = at(until)?.duration_since(at(from)?).ok()?;
    Some(format!("{} ms", took.as_millis()))
}

/// Formats the duration of the migration step named `step`.
fn step_duration(migration: &Migration, step: &str) -> String {
    let found = migration.steps.iter().find(|measured| measured.name == step);
    found.map_or_else(|| "-".into(), |step| millis(step.took_us))
}

/// Formats a client latency. Zero means below 5 ms, because shorter latencies aren't recorded.
fn format_latency(us: u64) -> String {
    if us == 0 { "< 5 ms".into() } else { millis(us) }
}

fn millis(us: u64) -> String {
    format!("{}.{} ms", us / 1000, us % 1000 / 100)
}

fn mebibytes(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes & ((1 << 20) - 1)) * 10) >> 20)
}
