//! Parses YAML into a tree, expanding aliases and `<<` merge keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_saphyr::granit_parser::{Event, Marker, Parser, ScalarStyle, Tag};

use crate::node::{ComposeFile, MergeMode, Node, Result, SourceLocation, Value};

/// Maximum size of a parsed YAML tree in bytes, counting every expansion of a YAML alias.
const TREE_BYTES_MAX: usize = 16 << 20;
/// Maximum nesting depth of YAML values.
const DEPTH_MAX: usize = 32;

/// Parses a file into its non-empty YAML documents.
pub(super) fn documents(file: &Arc<ComposeFile>, text: &str) -> Result<Vec<Node>> {
    let location = |marker: &Marker| SourceLocation {
        file: Arc::clone(file),
        line: marker.line(),
        column: marker.col() + 1,
        field: String::new(),
    };

    let mut builder = Builder::default();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| {
            let location = location(error.marker());
            match tab_near(&location, text) {
                Some(tab) => {
                    tab.diagnostic("this line is indented with a tab; YAML allows only spaces")
                }
                None => location.diagnostic(format!("invalid YAML: {}", error.info())),
            }
        })?;
        builder.handle_event(&event, location(&span.start))?;
    }

    builder.documents.retain(|document| !document.is_null());
    for document in builder.documents.iter_mut() {
        name_fields(document, "", 0)?;
    }

    Ok(builder.documents)
}

/// Looks for a tab in the indentation of the line of a YAML syntax error. The next line is checked
/// too, because the parser may report the error at the value that precedes the tab.
fn tab_near(location: &SourceLocation, text: &str) -> Option<SourceLocation> {
    let mut lines = text.lines().zip(1..).skip(location.line.saturating_sub(1)).take(2);
    lines.find_map(|(text, line)| {
        let at = text.chars().take_while(|c| c.is_whitespace()).position(|c| c == '\t')?;
        Some(SourceLocation { line, column: at + 1, ..location.clone() })
    })
}

#[derive(Default)]
struct Builder {
    documents: Vec<Node>,
    open: Vec<PartialNode>,
    /// The values of YAML anchors (`&name`) and their sizes in bytes, by anchor ID.
    anchors: BTreeMap<usize, (Node, usize)>,
    bytes: usize,
}

/// A YAML value that is still being parsed.
struct PartialNode {
    node: Node,
    /// The items of a list, or the alternating keys and values of a map.
    children: Vec<Node>,
    anchor: Option<usize>,
    bytes_before: usize,
}

impl Builder {
    fn handle_event(&mut self, event: &Event<'_>, location: SourceLocation) -> Result {
        let (value, bytes) = match event {
            Event::Scalar(text, style, ..) => (scalar(text, *style), text.len()),
            Event::Alias(anchor) => {
                let (node, bytes) = self.anchors.get(anchor).ok_or_else(|| {
                    location.diagnostic("an alias cannot appear inside its own anchor")
                })?;
                (node.value.clone(), *bytes)
            }
            Event::SequenceStart(..) => (Value::List(Vec::new()), 0),
            Event::MappingStart(..) => (Value::Map(Vec::new()), 0),
            Event::SequenceEnd | Event::MappingEnd => return self.close(),
            _ => return Ok(()),
        };

        let bytes_before = self.bytes;
        self.bytes += bytes + size_of::<Node>();
        if self.bytes > TREE_BYTES_MAX || self.open.len() > DEPTH_MAX {
            return Err(location
                .diagnostic("file is too large or too deeply nested after expanding aliases"));
        }

        let node = Node { value, merging: merging(event.tag(), &location)?, location };
        self.open.push(PartialNode {
            node,
            children: Vec::new(),
            anchor: event.anchor_id(),
            bytes_before,
        });

        if matches!(event, Event::Scalar(..) | Event::Alias(_)) { self.close() } else { Ok(()) }
    }

    fn close(&mut self) -> Result {
        let Some(PartialNode { mut node, children, anchor, bytes_before }) = self.open.pop() else {
            return Ok(());
        };

        match &mut node.value {
            Value::List(items) => items.extend(children),
            Value::Map(entries) => entries.extend(paired(children)?),
            Value::Null | Value::Text(_) | Value::Plain(_) => {}
        }

        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (node.clone(), self.bytes - bytes_before));
        }

        self.open.last_mut().map_or(&mut self.documents, |parent| &mut parent.children).push(node);
        Ok(())
    }
}

fn scalar(text: &str, style: ScalarStyle) -> Value {
    match (style, text) {
        (ScalarStyle::Plain, "" | "~" | "null" | "Null" | "NULL") => Value::Null,
        (ScalarStyle::Plain, _) => Value::Plain(text.into()),
        _ => Value::Text(text.into()),
    }
}

fn merging(tag: Option<&Tag>, location: &SourceLocation) -> Result<MergeMode> {
    match tag.filter(|tag| tag.handle() == "!").map(Tag::suffix) {
        None => Ok(MergeMode::Merge),
        Some("reset") => Ok(MergeMode::Reset),
        Some("override") => Ok(MergeMode::Override),
        Some(_) => Err(location.diagnostic(
            "unknown YAML tag; use !reset or !override, or quote a string that starts with !",
        )),
    }
}

/// Pairs up a YAML mapping's alternating keys and values. Explicit keys override those merged in
/// with `<<`.
fn paired(children: Vec<Node>) -> Result<Vec<(String, Node)>> {
    let mut entries = Vec::new();
    let mut inherited = Vec::new();
    let mut lines = BTreeMap::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        let name = key.text()?.to_owned();
        if name == "<<" {
            for map in value.items().unwrap_or(std::slice::from_ref(&value)) {
                inherited.extend_from_slice(map.entries()?);
            }
        } else if let Some(first) = lines.insert(name.clone(), key.location.line) {
            return Err(
                key.diagnostic(format!("duplicate key {name:?}, first defined on line {first}"))
            );
        } else {
            entries.push((name, Node { location: key.location, ..value }));
        }
    }

    entries
        .extend(inherited.into_iter().filter(|(name, _)| lines.insert(name.clone(), 0).is_none()));
    Ok(entries)
}

fn name_fields(node: &mut Node, field: &str, depth: usize) -> Result {
    const FIELD_CHARS_MAX: usize = 200;

    node.location.field = field.trim_start_matches('.').chars().take(FIELD_CHARS_MAX).collect();
    let field = &node.location.field;
    match &mut node.value {
        _ if depth > DEPTH_MAX => Err(node.location.diagnostic("value is nested too deeply")),
        Value::List(items) => items
            .iter_mut()
            .zip(0..)
            .try_for_each(|(item, i)| name_fields(item, &format!("{field}[{i}]"), depth + 1)),
        Value::Map(entries) => entries
            .iter_mut()
            .try_for_each(|(key, value)| name_fields(value, &format!("{field}.{key}"), depth + 1)),
        Value::Null | Value::Text(_) | Value::Plain(_) => Ok(()),
    }
}
