//! Tables as kubectl prints them: no borders, three spaces between columns.

use super::escape::printable;
use comfy_table::{ContentArrangement, Table, presets};
use dray_proto::v1 as wire;

/// A line break in a cell would break the row, and other control characters would control the terminal.
fn flat(cell: impl AsRef<str>) -> String {
    printable(&cell.as_ref().replace(['\n', '\r', '\t'], " "), "")
}

/// Makes a table. Without titles it has no heading.
pub(crate) fn plain(heading: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !heading.is_empty() {
        table.set_header(heading.to_vec());
    }
    table.add_rows(rows.iter().map(|row| row.iter().map(flat).collect::<Vec<_>>()));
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

/// Makes a table of tasks that will move and tasks that can't. Returns `None` if there are no such tasks.
pub(crate) fn plan(moving: impl Iterator<Item = [String; 3]>, blocked: &[wire::Blocked]) -> Option<String> {
    let moving = moving.map(Vec::from);
    let blocked = blocked.iter().map(|b| vec![b.task.clone(), "can't move".into(), b.reason.clone()]);
    let rows: Vec<_> = moving.chain(blocked).collect();
    (!rows.is_empty()).then(|| plain(&["TASK", "PLAN", "WHY"], rows))
}

/// The widths that columns need for these rows. No column gets narrower than before.
pub(crate) fn widths<'c>(before: &[usize], rows: impl Iterator<Item = &'c Vec<String>>) -> Vec<usize> {
    let mut widths = before.to_vec();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    widths
}

/// Makes one more row for a table with these widths.
pub(crate) fn padded(cells: &[String], widths: &[usize]) -> String {
    let width = |i| widths.get(i).copied().unwrap_or_default();
    let cells =
        cells.iter().map(flat).enumerate().map(|(i, cell)| format!("{cell:<width$}   ", width = width(i)));
    cells.collect::<String>().trim_end().to_owned()
}

/// Labels as `key=value` pairs.
pub(crate) fn pairs(labels: &std::collections::BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}
