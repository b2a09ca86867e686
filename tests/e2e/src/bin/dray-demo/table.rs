//! The demo's results table: one column per migration, with phase durations and statistics.

use crate::act::{Act, Moved};
use comfy_table::{Table, presets};
use dray_e2e::view::Migration;

const PHASES: [&str; 6] = ["reserved", "prepared", "frozen", "committed", "resumed", "cleaned"];

/// The steps that account for most of the freeze time, as (row label, step name).
const STEPS: [(&str, &str); 3] =
    [("  dump processes", "dump"), ("  transfer state", "transfer"), ("  restore processes", "restore processes")];

/// Builds the table from the migrations of all scenarios.
pub(crate) fn of(acts: &[Act]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let row = |name: &str, cell: &dyn Fn(&Act, &Moved) -> String| -> Vec<String> {
        let cells = acts.iter().flat_map(|act| act.moves.iter().map(move |moved| cell(act, moved)));
        std::iter::once(name.to_owned()).chain(cells).collect()
    };
    let figure =
        |name: &str, cell: &dyn Fn(&Migration) -> String| row(name, &|_, moved| cell(&moved.migration));
    table.set_header(figure("migration", &|m| format!("{} {}\n{} → {}", m.name, m.task, m.source, m.target)));
    for pair in PHASES.windows(2) {
        let took = |m: &Migration| between(m, pair[0], pair[1]).unwrap_or_else(|| "-".into());
        table.add_row(figure(&format!("{} → {}", pair[0], pair[1]), &took));
    }
    table.add_row(figure("freeze time", &|m| millis(m.freeze_us)));
    for (name, step) in STEPS {
        table.add_row(figure(name, &|m| took(m, step)));
    }
    table.add_row(row("downtime seen by clients", &|act, moved| wait(act.longest_wait_us(moved))));
    table.add_row(row("max latency outside migrations", &|act, _| wait(act.usual_wait_us())));
    table.add_row(figure("memory size", &|m| mebibytes(m.memory_bytes)));
    table.add_row(figure("data transferred", &|m| mebibytes(m.bytes)));
    table.add_row(figure("  while frozen", &|m| mebibytes(m.frozen_bytes)));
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
fn took(migration: &Migration, step: &str) -> String {
    let found = migration.steps.iter().find(|measured| measured.name == step);
    found.map_or_else(|| "-".into(), |step| millis(step.took_us))
}

/// Formats a client latency. Zero means below 5 ms, because shorter latencies aren't recorded.
fn wait(us: u64) -> String {
    if us == 0 { "< 5 ms".into() } else { millis(us) }
}

fn millis(us: u64) -> String {
    format!("{}.{} ms", us / 1000, us % 1000 / 100)
}

fn mebibytes(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes & ((1 << 20) - 1)) * 10) >> 20)
}
