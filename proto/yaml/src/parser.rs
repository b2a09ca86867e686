//! Builds trees from the events of a YAML parser, within limits on their size and depth.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde_saphyr::granit_parser::{Event, Marker, Parser, ScalarStyle, Tag};

use crate::node::{Diagnostic, MergeMode};

/// Maximum size of the trees of one text, in bytes, counting every expansion of a YAML alias. That
/// is room for a quarter of a million values.
const TREE_BYTES_MAX: usize = 18 << 20;
/// Maximum nesting depth of values. It bounds the recursion of every function on a tree. Several
/// times the depth of a manifest.
const DEPTH_MAX: usize = 32;

type Node = crate::node::Node<Positions>;
type Value = crate::node::Value<Positions>;
type Result<T> = std::result::Result<T, Diagnostic<Position>>;

/// A 1-based line and column, counted in characters. Both are zero for input without lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

/// Where a value is in its text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Positions {
    /// The start of the value's key, or of the value if it has no key.
    pub key: Position,
    pub value: Position,
}

/// Parses YAML or JSON into its non-empty documents, expanding aliases and `<<` merge keys.
///
/// # Errors
/// Fails on a syntax error, and if the result would be too large.
pub fn parse(text: &str) -> Result<Vec<Node>> {
    parse_with_cost(text).map(|(documents, _)| documents)
}

/// Like [`parse`], and also returns how many bytes of values were built. That can far exceed the
/// size of the documents, because merge keys drop duplicates.
///
/// # Errors
/// Fails on a syntax error, and if the result would be too large.
pub fn parse_with_cost(text: &str) -> Result<(Vec<Node>, usize)> {
    let mut builder = Builder::default();
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|error| syntax_error(text, position(error.marker()), error.info()))?;
        builder.handle_event(&event, position(&span.start))?;
    }

    builder.documents.retain(|document| !document.is_null());
    Ok((builder.documents, builder.bytes))
}

fn position(marker: &Marker) -> Position {
    Position { line: marker.line(), column: marker.col() + 1 }
}

fn error_at(position: Position, text: impl Into<String>) -> Diagnostic<Position> {
    Diagnostic { location: position, text: text.into() }
}

fn syntax_error(text: &str, position: Position, cause: impl Display) -> Diagnostic<Position> {
    // JSON may be indented with tabs.
    let is_json = text.trim_start().starts_with('{');
    if !is_json && let Some(tab) = tab_near(text, position.line) {
        return error_at(tab, "this line is indented with a tab; YAML allows only spaces");
    }

    error_at(position, format!("invalid YAML: {cause}"))
}

/// Looks for a tab in the indentation of the line of a syntax error. The next line is checked too,
/// because the parser may report the error at the value that precedes the tab.
fn tab_near(text: &str, error_line: usize) -> Option<Position> {
    let mut lines = text.lines().zip(1..).skip(error_line.saturating_sub(1)).take(2);
    lines.find_map(|(text, line)| {
        let index = text.chars().take_while(|c| c.is_whitespace()).position(|c| c == '\t')?;
        Some(Position { line, column: index + 1 })
    })
}

#[derive(Default)]
struct Builder {
    documents: Vec<Node>,
    open: Vec<PartialNode>,
    anchors: BTreeMap<usize, Anchor>,
    bytes: usize,
}

/// A value that is still being parsed.
struct PartialNode {
    node: Node,
    /// The items of a list, or the alternating keys and values of a mapping.
    children: Vec<Node>,
    anchor: Option<usize>,
    bytes_before: usize,
    /// The nesting depth of the value itself.
    depth: usize,
}

/// The value of a YAML anchor (`&name`).
struct Anchor {
    value: Value,
    bytes: usize,
    depth: usize,
}

impl Builder {
    /// Adds one event of the YAML parser to the tree. Every value is first pushed on the stack of
    /// open values. A list or a mapping stays there until its end event, and any other is closed at
    /// once.
    fn handle_event(&mut self, event: &Event<'_>, position: Position) -> Result<()> {
        // An alias counts with the whole size and depth of the value that it copies.
        let (value, bytes, depth) = match event {
            Event::Scalar { value: text, style, .. } => (scalar(text, style), text.len(), 0),
            Event::Alias { anchor_id, .. } => {
                // An anchor is recorded only once its value is closed.
                let Some(anchor) = self.anchors.get(anchor_id) else {
                    return Err(error_at(position, "an alias can't be inside its anchor"));
                };
                (anchor.value.clone(), anchor.bytes, anchor.depth)
            }
            Event::SequenceStart { .. } => (Value::List(Vec::new()), 0, 0),
            Event::MappingStart { .. } => (Value::Map(Vec::new()), 0, 0),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return self.close_value(),
            // The other events only delimit documents and the stream.
            _ => return Ok(()),
        };

        let bytes_before = self.bytes;
        self.bytes += bytes + size_of::<Node>();
        if self.bytes > TREE_BYTES_MAX || self.open.len() + depth > DEPTH_MAX {
            return Err(error_at(
                position,
                "the text is too large or too deeply nested, with its aliases expanded",
            ));
        }

        let location = Positions { key: position, value: position };
        self.open.push(PartialNode {
            node: Node { value, location, merging: merge_mode(event.tag()) },
            children: Vec::new(),
            anchor: event.anchor_id(),
            bytes_before,
            depth,
        });

        if matches!(event, Event::Scalar { .. } | Event::Alias { .. }) {
            self.close_value()
        } else {
            Ok(())
        }
    }

    /// Completes the innermost open value, and adds it to its parent, or else to the documents.
    fn close_value(&mut self) -> Result<()> {
        let Some(partial) = self.open.pop() else { return Ok(()) };
        let PartialNode { mut node, children, anchor, bytes_before, depth } = partial;

        match &mut node.value {
            Value::List(items) => items.extend(children),
            Value::Map(entries) => entries.extend(pair_entries(children)?),
            Value::Missing | Value::Null | Value::Text(_) | Value::Plain(_) => {}
        }

        if let Some(id) = anchor {
            let bytes = self.bytes - bytes_before;
            // The anchor's own copy counts too: nested anchors would otherwise multiply the memory.
            self.bytes += bytes;
            self.anchors.insert(id, Anchor { value: node.value.clone(), bytes, depth });
        }

        match self.open.last_mut() {
            Some(parent) => {
                parent.depth = parent.depth.max(depth + 1);
                parent.children.push(node);
            }
            None => self.documents.push(node),
        }

        Ok(())
    }
}

fn scalar(text: &str, style: &ScalarStyle) -> Value {
    match (style, text) {
        // The parser reports an omitted value as `~`, too.
        (ScalarStyle::Plain { .. }, "" | "~") => Value::Missing,
        (ScalarStyle::Plain { .. }, "null" | "Null" | "NULL") => Value::Null,
        (ScalarStyle::Plain { .. }, _) => Value::Plain(text.into()),
        _ => Value::Text(text.into()),
    }
}

fn merge_mode(tag: Option<&Tag>) -> MergeMode {
    match tag.filter(|tag| tag.handle() == "!").map(Tag::suffix) {
        None => MergeMode::Merge,
        Some("override") => MergeMode::Override,
        Some("reset") => MergeMode::Reset,
        Some(_) => MergeMode::Unknown,
    }
}

/// Pairs up a mapping's alternating keys and values. Its own keys override those that `<<` merges
/// in. Duplicate keys are kept, so that the reader can report them with their path.
fn pair_entries(children: Vec<Node>) -> Result<Vec<(String, Node)>> {
    let mut entries = Vec::new();
    let mut inherited = Vec::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(mut value)) = (children.next(), children.next()) {
        let (Value::Text(name) | Value::Plain(name)) = key.value else {
            return Err(error_at(key.location.value, "a key must be a single, non-empty value"));
        };

        if name == "<<" {
            collect_merged(value, &mut inherited)?;
        } else {
            value.location.key = key.location.value;
            entries.push((name, value));
        }
    }

    if !inherited.is_empty() {
        let mut known: BTreeSet<String> = entries.iter().map(|(name, _)| name.clone()).collect();
        for (name, value) in inherited {
            if known.insert(name.clone()) {
                entries.push((name, value));
            }
        }
    }

    Ok(entries)
}

/// Appends the entries that the value of a `<<` key merges in to `inherited`.
fn collect_merged(node: Node, inherited: &mut Vec<(String, Node)>) -> Result<()> {
    match node.value {
        Value::Map(entries) => inherited.extend(entries),
        Value::List(maps) => {
            for map in maps {
                collect_merged(map, inherited)?;
            }
        }
        _ => {
            return Err(error_at(
                node.location.value,
                "`<<` takes a mapping or a list of mappings",
            ));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_the_positions_of_their_keys_and_their_own() {
        let documents = parse("a:\n  b.c: [x, 010]\n").unwrap();

        let list = documents[0].nearest("a.b.c[2].d").location;
        assert_eq!(list.key, Position { line: 2, column: 3 });
        assert_eq!(list.value, Position { line: 2, column: 8 });

        assert_eq!(documents[0].nearest("a.b.c[1]").text(), Ok("010"));
    }

    #[test]
    fn own_keys_override_merged_ones() {
        let documents = parse("base: &base {a: 1, b: 2}\nown: {<<: *base, a: 3}").unwrap();
        let expected = parse("{a: 3, b: 2}").unwrap();

        assert!(documents[0].get("own") == expected.first());
    }

    #[test]
    fn first_merged_key_wins_and_dropped_ones_have_a_cost() {
        let text = format!("<<: [[{{a: 1}}], [[{{a: {}, b: 2}}]]]", "x".repeat(10_000));
        let (documents, bytes) = parse_with_cost(&text).unwrap();

        assert!(documents == parse("{a: 1, b: 2}").unwrap());
        assert!(bytes > 10_000);
    }

    #[test]
    fn byte_order_mark_is_no_content() {
        for text in ["a: 1\nb: 2", "{\"a\": 1}", "# c\n---\na: 1"] {
            assert!(parse(&format!("\u{feff}{text}")).unwrap() == parse(text).unwrap(), "{text}");
        }
    }

    #[test]
    fn tabs_are_blamed_only_in_yaml() {
        let error = |text: &str| parse(text).err().unwrap().text;

        assert!(error("a:\n\tb: 1").contains("indented with a tab"));
        assert!(error("{\n\t\"a\": ]\n}").starts_with("invalid YAML"));
    }

    #[test]
    fn depth_counts_the_values_of_aliases() {
        let nested = |value: &str| format!("{}{value}{}", "[".repeat(20), "]".repeat(20));
        let anchor = format!("a: &a {}\n", nested("x"));

        assert!(parse(&anchor).is_ok());
        assert!(parse(&format!("{anchor}b: {}", nested("*a"))).is_err());
    }
}
