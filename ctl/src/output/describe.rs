//! Renders the output of `clusterctl describe`.

use super::escape::printable_except;
use super::table::plain;
use super::text::{age, rfc3339};

/// Renders aligned `Name:  value` lines, omitting empty values.
pub(crate) fn fields(fields: &[(&str, String)]) -> String {
    let rows = fields.iter().filter(|(_, value)| !value.is_empty());
    plain(&[], rows.map(|(name, value)| vec![format!("{name}:"), value.clone()]).collect())
}

/// Renders a heading with indented text below it.
pub(crate) fn section(heading: &str, text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("  {line}\n")).collect();
    format!("{heading}:\n{lines}")
}

/// Formats a timestamp and its age. Returns an empty string for 0, which means unknown.
pub(crate) fn timestamp_with_age(ms: u64, now_ms: u64) -> String {
    if ms == 0 { String::new() } else { format!("{} ({} ago)", rfc3339(ms), age(ms, now_ms)) }
}

/// Renders the log excerpt that follows the first line of a failure message, if there is one.
pub(crate) fn failure_log(failure: &str) -> String {
    let log: Vec<&str> = failure.lines().skip(1).collect();
    if log.is_empty() {
        String::new()
    } else {
        section("Log", &printable_except(&log.join("\n"), "\n\t"))
    }
}
