//! Renders the changes that `apply` would make as a unified diff of workload specs.

use dray_proto::v1 as wire;
use similar::TextDiff;

use crate::output::{Printer, TextStyle, message_yaml};

/// Returns a unified diff of two workload specs, or an empty string if they are equal.
pub(crate) fn specs(
    name: &str,
    before: Option<wire::WorkloadSpec>,
    after: Option<wire::WorkloadSpec>,
) -> anyhow::Result<String> {
    let before = text(before)?;
    let after = text(after)?;
    let diff = TextDiff::from_lines(&before, &after);
    let from = format!("workload/{name} (current)");
    let to = format!("workload/{name} (new)");
    Ok(diff.unified_diff().context_radius(3).header(&from, &to).to_string())
}

fn text(spec: Option<wire::WorkloadSpec>) -> anyhow::Result<String> {
    match spec {
        None => Ok(String::new()),
        Some(spec) => message_yaml(&spec),
    }
}

/// Prints a diff, colored on a terminal.
pub(crate) fn print(out: &mut Printer, diff: &str) -> std::io::Result<()> {
    for line in diff.lines() {
        let tint = match line.as_bytes().first() {
            _ if line.starts_with("+++") || line.starts_with("---") => Some(TextStyle::Bold),
            Some(b'+') => Some(TextStyle::Green),
            Some(b'-') => Some(TextStyle::Red),
            Some(b'@') => Some(TextStyle::Cyan),
            Some(_) | None => None,
        };
        let line = tint.map_or_else(|| line.to_owned(), |tint| out.styled(tint, line));
        out.line(line)?;
    }

    Ok(())
}
