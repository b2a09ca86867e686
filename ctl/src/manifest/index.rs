//! Maps each field of a YAML document to its line and column.
//!
//! Aliases aren't expanded here, so a small file can't blow up in memory. A field that the document omits
//! gets the position of its parent.

use super::problem::{ManifestProblem, SourcePosition};
use super::source::ManifestFile;
use serde_saphyr::granit_parser::{Event, Marker, Parser, Span};
use std::ops::Range;

/// Maximum number of YAML values in one file.
const NODES_MAX: usize = 100_000;

/// The field positions of one YAML document.
#[derive(Debug, Clone, Default)]
pub(super) struct FieldIndex {
    /// The YAML document's byte range in its file.
    pub(super) bytes: Range<usize>,
    /// The line of the file on which the YAML document starts (1-based).
    pub(super) line: usize,
    /// All YAML values, root first and every parent before its children.
    nodes: Vec<Node>,
}

/// A YAML value with its position and parent.
#[derive(Debug, Clone)]
struct Node {
    parent: usize,
    step: PathSegment,
    key: Option<SourcePosition>,
    value: SourcePosition,
    null: bool,
}

/// The key or list index that leads from a parent to a value.
#[derive(Debug, Clone, PartialEq)]
enum PathSegment {
    Root,
    Key(String),
    Item(usize),
}

impl FieldIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.iter().all(|node| node.step == PathSegment::Root && node.null)
    }

    /// Returns the position of a field's key, or of its value if it has no key. Falls back to the nearest
    /// parent if the field is absent.
    pub(super) fn position(&self, field: &str) -> SourcePosition {
        let (mut at, mut rest) = (0, field);
        while let Some((child, left)) = self.descend(at, rest) {
            (at, rest) = (child, left);
        }
        self.nodes
            .get(at)
            .map_or(SourcePosition { line: self.line, column: 1 }, |node| node.key.unwrap_or(node.value))
    }

    /// Follows the first segment of the field path `path` from YAML node `at`. Returns the child node and the
    /// remaining path.
    fn descend<'p>(&self, at: usize, path: &'p str) -> Option<(usize, &'p str)> {
        let path = path.strip_prefix('.').unwrap_or(path);
        let children = self.nodes.iter().enumerate().filter(|(i, node)| node.parent == at && *i != at);
        let matching = children.filter_map(|(i, node)| {
            let rest = match &node.step {
                PathSegment::Root => None,
                PathSegment::Key(key) => path.strip_prefix(key.as_str()),
                PathSegment::Item(n) => path.strip_prefix(&format!("[{n}]")),
            };
            rest.filter(|rest| rest.is_empty() || rest.starts_with(['.', '['])).map(|rest| (i, rest))
        });
        // Label keys may contain dots, so the longest matching key wins.
        matching.min_by_key(|(_, rest)| rest.len())
    }

    /// Returns the path of the field whose value starts at `position`, or else of the field whose key does.
    pub(super) fn field_of_value(&self, position: SourcePosition) -> Option<String> {
        let value = self.nodes.iter().position(|node| node.value == position);
        value.map(|i| self.path(i)).or_else(|| self.field_of_key(position))
    }

    /// Returns the path of the field whose key starts at `position`.
    pub(super) fn field_of_key(&self, position: SourcePosition) -> Option<String> {
        // Of two duplicate keys, report the later one.
        self.nodes.iter().rposition(|node| node.key == Some(position)).map(|i| self.path(i))
    }

    /// Returns the field path and source position of every key in the YAML document.
    pub(super) fn keys(&self) -> impl Iterator<Item = (String, SourcePosition)> {
        self.nodes.iter().enumerate().filter_map(|(i, node)| Some((self.path(i), node.key?)))
    }

    fn path(&self, mut at: usize) -> String {
        let mut path = String::new();
        loop {
            match &self.nodes[at].step {
                PathSegment::Root => break,
                PathSegment::Key(key) => path.insert_str(0, &format!(".{key}")),
                PathSegment::Item(n) => path.insert_str(0, &format!("[{n}]")),
            }
            at = self.nodes[at].parent;
        }
        path.strip_prefix('.').unwrap_or(&path).to_owned()
    }
}

/// Returns the path of a field's parent. Label keys may contain dots, but have no nested fields, so the last
/// segment is never a label key.
pub(super) fn parent(path: &str) -> &str {
    path.rfind(['.', '[']).map_or("", |end| &path[..end])
}

/// Splits a file into YAML documents and records the line and column of each field.
pub(super) fn documents(source: &ManifestFile) -> Result<Vec<FieldIndex>, ManifestProblem> {
    let mut builder = Builder::default();
    for event in Parser::new_from_str(&source.text) {
        let (event, span) = event.map_err(|error| {
            let problem = format!("invalid YAML: {}", error.info());
            ManifestProblem::at(source, marker_position(error.marker()), "", &problem)
        })?;
        builder.event(&event, &span);
        if builder.count > NODES_MAX {
            let problem = format!("file exceeds the limit of {NODES_MAX} YAML values");
            return Err(ManifestProblem::at(source, marker_position(&span.start), "", &problem));
        }
    }
    Ok(builder.finish(source.text.len()))
}

/// Converts a parser marker to a 1-based line and column, as editors show them.
fn marker_position(marker: &Marker) -> SourcePosition {
    SourcePosition { line: marker.line(), column: marker.col() + 1 }
}

/// Builds a [`FieldIndex`] (field positions) per YAML document from parser events.
#[derive(Default)]
struct Builder {
    documents: Vec<FieldIndex>,
    /// Stack of YAML sequences and mappings that haven't been closed yet.
    open: Vec<OpenCollection>,
    count: usize,
}

/// A YAML sequence or mapping that is still being parsed.
enum OpenCollection {
    /// A YAML sequence: its index in the node list, and the index of its next item.
    Items(usize, usize),
    /// A YAML mapping: its index in the node list, and the key whose value comes next.
    Fields(usize, Option<(String, SourcePosition)>),
    /// A YAML sequence or mapping that is itself used as a mapping key. Its contents have no field path.
    Key,
}

impl Builder {
    fn event(&mut self, event: &Event<'_>, span: &Span) {
        match event {
            Event::DocumentStart(..) => self.document(span),
            Event::Scalar(text, _, _, _) => self.scalar(text, span),
            Event::Alias(_) => self.scalar("*", span),
            Event::SequenceStart(..) => {
                let node = self.node(span, false);
                self.open.push(node.map_or(OpenCollection::Key, |node| OpenCollection::Items(node, 0)));
            }
            Event::MappingStart(..) => {
                let node = self.node(span, false);
                self.open.push(node.map_or(OpenCollection::Key, |node| OpenCollection::Fields(node, None)));
            }
            Event::SequenceEnd | Event::MappingEnd => {
                self.open.pop();
            }
            _ => {}
        }
    }

    fn document(&mut self, span: &Span) {
        let first = self.documents.is_empty();
        let start = if first { 0 } else { span.start.byte_offset().unwrap_or_default() };
        if let Some(previous) = self.documents.last_mut() {
            previous.bytes.end = start;
        }
        let line = if first { 1 } else { span.start.line() };
        self.documents.push(FieldIndex { bytes: start..start, line, nodes: Vec::new() });
    }

    fn scalar(&mut self, text: &str, span: &Span) {
        if let Some(OpenCollection::Fields(_, key @ None)) = self.open.last_mut() {
            *key = Some((text.to_owned(), marker_position(&span.start)));
            return;
        }
        self.node(span, text.is_empty() || matches!(text, "~" | "null"));
    }

    /// Adds a YAML value and returns its index in the node list, or `None` if the value is (part of) a
    /// mapping key.
    fn node(&mut self, span: &Span, null: bool) -> Option<usize> {
        self.count += 1;
        let (parent, step, key) = match self.open.last_mut() {
            None => (0, PathSegment::Root, None),
            Some(OpenCollection::Items(parent, next)) => {
                *next += 1;
                (*parent, PathSegment::Item(*next - 1), None)
            }
            Some(OpenCollection::Fields(parent, key @ Some(_))) => {
                let (name, position) = key.take()?;
                (*parent, PathSegment::Key(name), Some(position))
            }
            Some(OpenCollection::Fields(_, key @ None)) => {
                // A sequence or mapping as a key: its value follows.
                *key = Some(("?".into(), marker_position(&span.start)));
                return None;
            }
            Some(OpenCollection::Key) => return None,
        };
        let nodes = &mut self.documents.last_mut()?.nodes;
        nodes.push(Node { parent, step, key, value: marker_position(&span.start), null });
        Some(nodes.len() - 1)
    }

    fn finish(mut self, end: usize) -> Vec<FieldIndex> {
        if let Some(last) = self.documents.last_mut() {
            last.bytes.end = end;
        }
        self.documents
    }
}
