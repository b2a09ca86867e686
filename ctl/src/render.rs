//! Renders cluster objects as tables, descriptions, diffs and JSON.

pub(crate) mod diff;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod view;

use crate::object::{Object, ObjectKind};
use crate::output::describe::section;
use crate::output::enum_name::title;
use crate::output::table::plain;
use crate::output::{Format, PrintOptions, Printer};

impl Printer {
    /// Prints API objects in the given format. If `single` is set, JSON and YAML print a lone object without
    /// the `kind: List` wrapper.
    pub(crate) fn objects(
        &mut self,
        objects: &[Object],
        style: PrintOptions,
        single: bool,
    ) -> anyhow::Result<()> {
        match (style.format, objects) {
            (Format::Table | Format::Wide, _) => self.bytes(table(objects, style).as_bytes())?,
            (Format::Data(encoding), [object]) if single => {
                self.data(encoding, &encoding.adapt(object.json()))?
            }
            (Format::Data(encoding), _) => {
                let list: view::List = objects.iter().map(|object| encoding.adapt(object.json())).collect();
                self.data(encoding, &list)?;
            }
            (Format::Name, _) => {
                for object in objects {
                    self.line(format_args!("{}/{}", object.kind().singular(), object.name()))?;
                }
            }
        }
        Ok(())
    }
}

/// Renders a table of API objects of one kind, or an empty string if there are none.
pub(crate) fn table(objects: &[Object], style: PrintOptions) -> String {
    let Some(first) = objects.first() else { return String::new() };
    let wide = style.format == Format::Wide;
    let mut heading = heading(first.kind(), wide);
    let mut rows: Vec<_> = objects.iter().map(|object| row(object, wide, style.now_ms)).collect();
    let remarks: Vec<_> = objects.iter().map(|object| object.remark(style.now_ms)).collect();
    if !wide && remarks.iter().any(|remark| !remark.is_empty()) {
        heading.push("MESSAGE");
        rows.iter_mut().zip(remarks).for_each(|(row, remark)| row.push(remark));
    }
    plain(if style.headers { &heading } else { &[] }, rows)
}

/// Returns the column headers for an object kind.
pub(crate) fn heading(kind: ObjectKind, wide: bool) -> Vec<&'static str> {
    let info = kind.info();
    let more = if wide { info.wide_columns } else { &[] };
    [info.columns, more].concat()
}

/// Returns an API object's table cells, with `-` for empty ones.
pub(crate) fn row(object: &Object, wide: bool, now_ms: u64) -> Vec<String> {
    let (mut cells, more) = object.cells(now_ms);
    if wide {
        cells.extend(more);
    }
    cells.iter_mut().filter(|cell| cell.is_empty()).for_each(|cell| cell.push('-'));
    cells
}

/// Renders `clusterctl describe` output: an API object, followed by one table per kind of related object.
pub(crate) fn describe(
    object: &Object,
    parts: &[(ObjectKind, Vec<Object>)],
    now_ms: u64,
) -> anyhow::Result<String> {
    let mut text = object.describe(now_ms)?;
    for (kind, objects) in parts.iter().filter(|(_, objects)| !objects.is_empty()) {
        let style = PrintOptions { format: Format::Table, headers: true, now_ms };
        text.push_str(&section(&title(kind.plural()), &table(objects, style)));
    }
    Ok(text)
}
