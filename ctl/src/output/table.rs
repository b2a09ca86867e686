//! Renders tables in kubectl's style: no borders, three spaces between columns.

use comfy_table::{ContentArrangement, Table, presets};
use dray_proto::v1 as wire;

use super::escape::printable;

/// Sanitizes a table cell: line breaks would break the row, and other control characters could
/// manipulate the terminal.
fn sanitize_cell(cell: impl AsRef<str>) -> String {
    printable(&cell.as_ref().replace(['\n', '\r', '\t'], " "))
}

/// Renders a table. If `heading` is empty, the header row is omitted.
pub(crate) fn plain(heading: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !heading.is_empty() {
        table.set_header(heading.to_vec());
    }

    table.add_rows(rows.iter().map(|row| row.iter().map(sanitize_cell).collect::<Vec<_>>()));
    table.discover_columns();
    for column in table.column_iter_mut() {
        column.set_padding((0, 3));
    }

    let mut text = String::new();
    for line in table.lines() {
        text.push_str(line.trim_end());
        text.push('\n');
    }

    text
}

/// Renders a table of the tasks that will be migrated and those that are blocked. Returns `None` if
/// there are neither.
pub(crate) fn plan(
    moving: impl Iterator<Item = [String; 3]>,
    blocked: &[wire::BlockedTask],
) -> Option<String> {
    let moving = moving.map(Vec::from);
    let blocked = blocked.iter().map(|b| vec![b.task.clone(), "blocked".into(), b.reason.clone()]);
    let rows: Vec<_> = moving.chain(blocked).collect();
    (!rows.is_empty()).then(|| plain(&["TASK", "PLAN", "REASON"], rows))
}

/// Returns the column widths needed for `rows`, never narrower than `before`.
pub(crate) fn widths<'c>(
    before: &[usize],
    rows: impl Iterator<Item = &'c Vec<String>>,
) -> Vec<usize> {
    let mut widths = before.to_vec();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    widths
}

/// Renders one row padded to the given column widths.
pub(crate) fn padded(cells: &[String], widths: &[usize]) -> String {
    let width = |i| widths.get(i).copied().unwrap_or_default();
    let cells = cells
        .iter()
        .map(sanitize_cell)
        .enumerate()
        .map(|(i, cell)| format!("{cell:<width$}   ", width = width(i)));
    cells.collect::<String>().trim_end().to_owned()
}

/// Formats labels as comma-separated `key=value` pairs.
pub(crate) fn pairs(labels: &std::collections::BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}
