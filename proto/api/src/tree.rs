//! The tree that YAML, JSON and query strings are parsed into. Scalars stay text until a field's
//! type is known, so `mode: 0440` and `value: 1.10` keep their spelling.

use std::collections::{BTreeMap, BTreeSet};

use serde_saphyr::granit_parser::{Event, Marker, Parser, ScalarStyle};

/// Maximum size of the trees of one text, in bytes, counting every expansion of a YAML alias.
const TREE_BYTES_MAX: usize = 16 << 20;
/// Maximum nesting depth of values.
const DEPTH_MAX: usize = 32;

/// A 1-based line and column, counted in characters. Both are zero for input without lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

/// What is wrong with one part of the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub position: Position,
    /// The field's path, such as `spec.template.containers[0].image`. Empty for a syntax error.
    pub field: String,
    pub text: String,
}

/// A value and where it was written. Not `Debug`, because it may be a secret.
#[derive(Clone, Default)]
pub struct Node {
    pub(crate) value: Value,
    pub(crate) position: Position,
    /// Where the value's key was written, or the value itself if it has no key.
    pub(crate) key_position: Position,
}

#[derive(Clone, Default)]
pub(crate) enum Value {
    /// Nothing was written after the key.
    #[default]
    Missing,
    Null,
    Scalar(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    pub(crate) fn new(value: Value) -> Node {
        Node { value, ..Node::default() }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Value::Scalar(text) = &self.value { Some(text) } else { None }
    }

    /// Returns where a field is written, or else its nearest parent.
    pub fn position_of(&self, field: &str) -> Position {
        let field = field.strip_prefix('.').unwrap_or(field);
        let child = match &self.value {
            Value::List(items) => field.strip_prefix('[').and_then(|rest| {
                let (index, rest) = rest.split_once(']')?;
                Some((items.get(index.parse::<usize>().ok()?)?, rest))
            }),
            // The keys of labels may contain dots, so the longest matching key wins.
            Value::Map(entries) => entries
                .iter()
                .filter_map(|(key, node)| Some((node, field.strip_prefix(key.as_str())?)))
                .filter(|(_, rest)| rest.is_empty() || rest.starts_with(['.', '[']))
                .min_by_key(|(_, rest)| rest.len()),
            Value::Missing | Value::Null | Value::Scalar(_) => None,
        };

        child.map_or(self.key_position, |(node, rest)| node.position_of(rest))
    }
}

impl From<serde_json::Value> for Node {
    fn from(json: serde_json::Value) -> Node {
        use serde_json::Value as Json;

        Node::new(match json {
            Json::Null => Value::Null,
            Json::String(text) => Value::Scalar(text),
            Json::Bool(_) | Json::Number(_) => Value::Scalar(json.to_string()),
            Json::Array(items) => Value::List(items.into_iter().map(Node::from).collect()),
            Json::Object(fields) => {
                Value::Map(fields.into_iter().map(|(key, value)| (key, value.into())).collect())
            }
        })
    }
}

/// Parses YAML or JSON into its non-empty documents, expanding aliases and `<<` merge keys.
///
/// # Errors
/// Fails on a syntax error, and if the result would be too large.
pub fn parse(text: &str) -> Result<Vec<Node>, Problem> {
    let position = |marker: &Marker| Position { line: marker.line(), column: marker.col() + 1 };
    let mut builder = Builder::default();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| {
            syntax(position(error.marker()), format!("invalid YAML: {}", error.info()))
        })?;
        builder.handle_event(&event, position(&span.start))?;
    }

    builder.documents.retain(|document| !matches!(document.value, Value::Missing | Value::Null));
    Ok(builder.documents)
}

fn syntax(position: Position, text: impl Into<String>) -> Problem {
    Problem { position, field: String::new(), text: text.into() }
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
    fn handle_event(&mut self, event: &Event<'_>, position: Position) -> Result<(), Problem> {
        let (value, bytes, depth) = match event {
            Event::Scalar(text, style, ..) => (scalar(text, *style), text.len(), 0),
            Event::Alias(id) => {
                let anchor = self
                    .anchors
                    .get(id)
                    .ok_or_else(|| syntax(position, "an alias can't be inside its anchor"))?;
                (anchor.value.clone(), anchor.bytes, anchor.depth)
            }
            Event::SequenceStart(..) => (Value::List(Vec::new()), 0, 0),
            Event::MappingStart(..) => (Value::Map(Vec::new()), 0, 0),
            Event::SequenceEnd | Event::MappingEnd => return self.close(),
            _ => return Ok(()),
        };

        let bytes_before = self.bytes;
        self.bytes += bytes + size_of::<Node>();
        if self.bytes > TREE_BYTES_MAX || self.open.len() + depth > DEPTH_MAX {
            return Err(syntax(
                position,
                "the text is too large or too deeply nested, with its aliases expanded",
            ));
        }

        let node = Node { value, position, key_position: position };
        self.open.push(PartialNode {
            node,
            children: Vec::new(),
            anchor: event.anchor_id(),
            bytes_before,
            depth,
        });

        if matches!(event, Event::Scalar(..) | Event::Alias(_)) { self.close() } else { Ok(()) }
    }

    fn close(&mut self) -> Result<(), Problem> {
        let Some(PartialNode { mut node, children, anchor, bytes_before, depth }) = self.open.pop()
        else {
            return Ok(());
        };

        match &mut node.value {
            Value::List(items) => items.extend(children),
            Value::Map(entries) => entries.extend(paired(children)?),
            Value::Missing | Value::Null | Value::Scalar(_) => {}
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

fn scalar(text: &str, style: ScalarStyle) -> Value {
    match (style, text) {
        // The parser reports an omitted value as `~`, too.
        (ScalarStyle::Plain, "" | "~") => Value::Missing,
        (ScalarStyle::Plain, "null" | "Null" | "NULL") => Value::Null,
        _ => Value::Scalar(text.into()),
    }
}

/// Pairs up a mapping's alternating keys and values. Its own keys override those that `<<` merges
/// in. Duplicate keys are kept, so that the reader can report them with their path.
fn paired(children: Vec<Node>) -> Result<Vec<(String, Node)>, Problem> {
    let mut entries = Vec::new();
    let mut inherited = Vec::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        match key.value {
            Value::Scalar(name) if name == "<<" => inherited.extend(merged(value)?),
            Value::Scalar(name) => {
                entries.push((name, Node { key_position: key.position, ..value }))
            }
            _ => return Err(syntax(key.position, "a key must be a single, non-empty value")),
        }
    }

    if !inherited.is_empty() {
        let mut known: BTreeSet<String> = entries.iter().map(|(name, _)| name.clone()).collect();
        entries.extend(inherited.into_iter().filter(|(name, _)| known.insert(name.clone())));
    }

    Ok(entries)
}

fn merged(node: Node) -> Result<Vec<(String, Node)>, Problem> {
    match node.value {
        Value::Map(entries) => Ok(entries),
        Value::List(maps) => {
            Ok(maps.into_iter().map(merged).collect::<Result<Vec<_>, _>>()?.concat())
        }
        _ => Err(syntax(node.position, "`<<` takes a mapping or a list of mappings")),
    }
}
