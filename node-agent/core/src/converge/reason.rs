//! User-facing messages that explain why pre-copy did not converge.

use std::time::Duration;

use super::{FreezeEstimate, RoundMeasurement};

/// Explains a pre-copy timeout: what exceeded the downtime budget, by how much, and what would
/// help.
pub(super) fn not_converged(
    budget: Duration,
    measured: &RoundMeasurement,
    estimate: &FreezeEstimate,
) -> String {
    explain(budget, measured, estimate, LongerTimeout::MayHelp)
}

/// Explains why a migration was canceled before its timeout. Doesn't suggest a longer timeout,
/// which wouldn't help.
pub(super) fn stuck(
    budget: Duration,
    measured: &RoundMeasurement,
    estimate: &FreezeEstimate,
) -> String {
    let explanation = explain(budget, measured, estimate, LongerTimeout::WouldNotHelp);
    format!("throttling the task did not help; {explanation}")
}

/// Whether pre-copy could converge if it had more time.
#[derive(Clone, Copy)]
enum LongerTimeout {
    MayHelp,
    WouldNotHelp,
}

/// Says by how much the freeze would miss its budget, whether files or memory dominate it, and what
/// would help.
fn explain(
    budget: Duration,
    measured: &RoundMeasurement,
    estimate: &FreezeEstimate,
    longer_timeout: LongerTimeout,
) -> String {
    let main_cost = if estimate.is_mostly_files() {
        format!(
            "files: {} possibly changed, to read at {}/s, with {} to send at {}/s",
            size(measured.files.read_bytes),
            size(estimate.read_rate),
            size(measured.files.send_bytes),
            size(estimate.bandwidth)
        )
    } else {
        format!(
            "memory: {} to send at {}/s, dirtied at {}/s",
            size(measured.memory_bytes),
            size(estimate.bandwidth),
            size(estimate.dirty_rate)
        )
    };

    let advice = if !estimate.is_mostly_files() {
        "raise bandwidth or downtimeBudget"
    } else if measured.files.read_bytes > measured.files.send_bytes {
        // Volumes migrate by changed blocks, so they don't have to be read again.
        "keep frequently changing files in a volume, raise downtimeBudget"
    } else {
        "raise downtimeBudget"
    };
    let or_timeout = match longer_timeout {
        LongerTimeout::MayHelp => " or timeout",
        LongerTimeout::WouldNotHelp => "",
    };

    format!(
        "not converged in {}: the freeze would take {} ({} of it fixed), but the budget is {}; \
         most of it is for {main_cost}; {advice}{or_timeout}, reduce the load, or force the freeze \
         (--on-timeout force)",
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

/// Formats `value` in the given unit with one decimal place.
fn tenths(value: u64, unit: u64, name: &str) -> String {
    let whole = value / unit;
    let part = value % unit;
    format!("{whole}.{} {name}", part * 10 / unit)
}
