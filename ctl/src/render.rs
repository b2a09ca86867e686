//! Renders cluster objects as tables, descriptions, diffs and JSON.

pub(crate) mod diff;
pub(crate) mod secret;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod view;

use dray_model::namespace::absolute;

use crate::object::{Namespacing, Object, ObjectKind};
use crate::output::describe::section;
use crate::output::enum_name::title;
use crate::output::table::plain;
use crate::output::{self, Format, PrintOptions, Printer, Scope};

/// The columns, besides NAME, whose cells are full names or `KIND/NAME`, separated by commas.
const NAME_COLUMNS: [&str; 4] = ["WORKLOAD", "TASK", "USED BY", "BASE"];

impl Printer {
    /// Prints API objects in the given format. JSON and YAML print a lone object without the
    /// `kind: List` wrapper.
    pub(crate) fn objects(
        &mut self,
        objects: &[Object],
        style: PrintOptions<'_>,
    ) -> anyhow::Result<()> {
        match (style.format, objects) {
            (Format::Data(encoding), [object]) => {
                self.data(encoding, &encoding.adapt(object.json()))
            }
            _ => self.object_list(objects, style),
        }
    }

    /// Prints API objects in the given format. JSON and YAML print a `kind: List`, even of one.
    pub(crate) fn object_list(
        &mut self,
        objects: &[Object],
        style: PrintOptions<'_>,
    ) -> anyhow::Result<()> {
        match style.format {
            Format::Table | Format::Wide => self.bytes(table(objects, style).as_bytes())?,
            Format::Data(encoding) => {
                let list: view::List =
                    objects.iter().map(|object| encoding.adapt(object.json())).collect();
                self.data(encoding, &list)?;
            }
            Format::Name => {
                for object in objects {
                    self.line(format_args!("{}", reference(object, style.scope)))?;
                }
            }
        }

        Ok(())
    }
}

/// Returns an object's `KIND/NAME` for `-o name`. After `-A`, it must be valid whichever namespace
/// is current.
pub(crate) fn reference(object: &Object, scope: Scope<'_>) -> String {
    let name = match scope {
        _ if object.kind().namespacing() != Namespacing::InName => object.name(),
        Scope::One(current) => absolute(&object.name(), current),
        Scope::All => absolute(&object.name(), ""),
    };
    format!("{}/{name}", object.kind().singular())
}

/// Renders a table of API objects of one kind, or an empty string if there are none.
pub(crate) fn table(objects: &[Object], style: PrintOptions<'_>) -> String {
    let Some(first) = objects.first() else { return String::new() };
    let wide = style.format == Format::Wide;
    let mut heading = heading(first.kind(), style);
    let mut rows: Vec<_> = objects.iter().map(|object| row(object, style)).collect();
    let remarks: Vec<_> = objects.iter().map(|object| object.remark(style.now_ms)).collect();

    if !wide && remarks.iter().any(|remark| !remark.is_empty()) {
        heading.push("MESSAGE");
        for (row, remark) in rows.iter_mut().zip(remarks) {
            row.push(remark);
        }
    }

    plain(if style.headers { &heading } else { &[] }, rows)
}

/// Returns the column headers for an object kind.
pub(crate) fn heading(kind: ObjectKind, style: PrintOptions<'_>) -> Vec<&'static str> {
    let info = kind.info();
    let is_namespaced = kind.namespacing() != Namespacing::None;
    let first = if is_namespaced { style.scope.namespace_column() } else { None };
    let more = if style.format == Format::Wide { info.wide_columns } else { &[] };
    let labels = has_labels_column(kind, style).then_some("LABELS");
    [first.as_slice(), info.columns, more, labels.as_slice()].concat()
}

/// Whether `--show-labels` adds a column. With `-o wide`, some kinds have one already.
fn has_labels_column(kind: ObjectKind, style: PrintOptions<'_>) -> bool {
    let is_wide_column = kind.info().wide_columns.contains(&"LABELS");
    style.labels && !(style.format == Format::Wide && is_wide_column)
}

/// Returns an API object's table cells, with `-` for empty ones.
pub(crate) fn row(object: &Object, style: PrintOptions<'_>) -> Vec<String> {
    let (mut cells, wide_cells) = object.cells(style.now_ms);
    if style.format == Format::Wide {
        cells.extend(wide_cells);
    }

    // The cells have full names, which are displayed relative to the listed namespace.
    if object.kind().namespacing() != Namespacing::None {
        if style.scope.namespace_column().is_some() {
            cells.insert(0, object.namespace().to_owned());
        }

        for (title, cell) in heading(object.kind(), style).into_iter().zip(&mut cells) {
            if title == "NAME" {
                *cell = object.name_in(style.scope);
            } else if NAME_COLUMNS.contains(&title) && !cell.is_empty() {
                *cell = relative_names(cell, style.scope);
            }
        }
    }

    if has_labels_column(object.kind(), style) {
        let labels = object.metadata().labels.iter().map(|(key, value)| format!("{key}={value}"));
        cells.push(labels.collect::<Vec<_>>().join(","));
    }

    for cell in cells.iter_mut().filter(|cell| cell.is_empty()) {
        cell.push('-');
    }

    cells
}

/// Spells the full names in a cell of one of the [`NAME_COLUMNS`] relative to `scope`.
fn relative_names(cell: &str, scope: Scope<'_>) -> String {
    let mut items = Vec::new();
    for item in cell.split(',') {
        items.push(match item.split_once('/') {
            Some((kind, name)) => format!("{kind}/{}", scope.spell(name)),
            None => scope.spell(item),
        });
    }
    items.join(",")
}

/// Renders `clusterctl describe` output: an API object, followed by one table per kind of related
/// object.
pub(crate) fn describe(
    object: &Object,
    parts: &[(ObjectKind, Vec<Object>)],
    now_ms: u64,
) -> anyhow::Result<String> {
    let mut text = object.describe(now_ms)?;
    for (kind, objects) in parts.iter().filter(|(_, objects)| !objects.is_empty()) {
        let style = PrintOptions { now_ms, ..output::style(Format::Table) };
        text.push_str(&section(&title(kind.plural()), &table(objects, style)));
    }
    Ok(text)
}
