//! Why a task did not converge, for whoever has to do something about it.

use super::{Estimate, Measured, Part};
use std::time::Duration;

/// What was too much, with figures, and what would help.
pub(super) fn not_converged(budget: Duration, measured: &Measured, estimate: &Estimate) -> String {
    explain(budget, measured, estimate, " or timeout")
}

/// Why a move is called off before its time is up. More time wouldn't help.
pub(super) fn stuck(budget: Duration, measured: &Measured, estimate: &Estimate) -> String {
    format!("slowing the task down doesn't help; {}", explain(budget, measured, estimate, ""))
}

fn explain(budget: Duration, measured: &Measured, estimate: &Estimate, or_timeout: &str) -> String {
    let (most, help) = match estimate.most() {
        Part::Memory => (
            format!(
                "memory: {} to send at {}/s, and it changes {}/s",
                size(measured.memory_bytes),
                size(estimate.bandwidth),
                size(estimate.dirty_rate)
            ),
            "raise bandwidth or downtimeBudget",
        ),
        Part::Files => (
            format!(
                "files: {} that changed or may have, to read at {}/s, {} of them to send at {}/s",
                size(measured.files.read_bytes),
                size(estimate.reading),
                size(measured.files.send_bytes),
                size(estimate.bandwidth)
            ),
            // Volumes move by their changed blocks, and aren't read again.
            match measured.files.read_bytes > measured.files.send_bytes {
                true => "keep files that change much in a volume, raise downtimeBudget",
                false => "raise downtimeBudget",
            },
        ),
    };
    format!(
        "not converged in {}: a freeze would take {} ({} of it fixed), the budget is {}; most of it is for {most}; \
         {help}{or_timeout}, lower the load, or have it frozen all the same (--on-timeout force)",
        span(measured.elapsed),
        span(estimate.freeze),
        span(estimate.fixed),
        span(budget),
    )
}

fn size(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let unit = units.into_iter().find(|(unit, _)| bytes >= *unit);
    unit.map_or_else(|| format!("{bytes} bytes"), |(unit, name)| tenths(bytes, unit, name))
}

fn span(time: Duration) -> String {
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    if ms < 1000 { format!("{ms} ms") } else { tenths(ms, 1000, "s") }
}

/// With one decimal.
fn tenths(value: u64, unit: u64, name: &str) -> String {
    let (whole, part) = (value / unit, value % unit);
    format!("{whole}.{} {name}", part * 10 / unit)
}
