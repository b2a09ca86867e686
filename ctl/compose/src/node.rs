//! A YAML tree whose values carry their source location. It represents both Compose files and the
//! generated manifests.

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use serde::{Serialize, Serializer};

/// The name and directory of a Compose file or env file, for error messages and for resolving
/// relative paths.
#[derive(Debug, Default)]
pub struct ComposeFile {
    /// The file's path as shown in error messages and warnings.
    pub name: String,
    /// The absolute directory against which the file's relative paths are resolved.
    pub(crate) dir: PathBuf,
}

/// The location of a value in a Compose file or env file.
#[derive(Debug, Clone, Default)]
pub struct SourceLocation {
    pub file: Arc<ComposeFile>,
    /// 1-based line number. Zero refers to the whole file.
    pub line: usize,
    /// 1-based column number.
    pub column: usize,
    /// Path of the value within the YAML document, such as `services.web.ports[0]`.
    pub field: String,
}

#[derive(Clone, Default)]
pub(crate) struct Node {
    pub(crate) value: Value,
    /// Where this YAML value is in its source file. For a value in a mapping, this is the position
    /// of its key.
    pub(crate) location: SourceLocation,
    pub(crate) merging: MergeMode,
}

#[derive(Clone, Default)]
pub(crate) enum Value {
    #[default]
    Null,
    Text(String),
    /// An unquoted YAML scalar: a number, a boolean or a string.
    Plain(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

/// How a YAML value is merged with the value that an earlier Compose file has for the same key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MergeMode {
    #[default]
    Merge,
    /// The YAML tag `!override`: replaces the value from an earlier Compose file.
    Override,
    /// The YAML tag `!reset`: removes the value from an earlier Compose file.
    Reset,
}

impl SourceLocation {
    /// Returns a location that refers to a whole file.
    pub(crate) fn of(path: &Path) -> SourceLocation {
        SourceLocation {
            file: Arc::new(ComposeFile { name: display_path(path), ..ComposeFile::default() }),
            ..SourceLocation::default()
        }
    }

    pub(crate) fn diagnostic(&self, text: impl Into<String>) -> Diagnostic {
        Diagnostic { location: self.clone(), text: text.into() }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file.name)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        if self.field.is_empty() { Ok(()) } else { write!(f, ": {}", self.field.escape_debug()) }
    }
}

/// Methods that read a YAML node.
impl Node {
    pub(crate) fn diagnostic(&self, text: impl Into<String>) -> Diagnostic {
        self.location.diagnostic(text)
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// Returns the value of a key in this YAML mapping, even if the value is null.
    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.entries().ok()?.iter().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    /// Returns the value at a dotted path, or `None` if it is missing or null.
    pub(crate) fn find(&self, path: &str) -> Option<&Node> {
        path.split('.').try_fold(self, Node::get).filter(|node| !node.is_null())
    }

    pub(crate) fn required(&self, key: &str) -> Result<&Node> {
        self.find(key).ok_or_else(|| self.diagnostic(format!("`{key}` is required")))
    }

    /// Returns the value at a path such as `a.b[0].c`, or its nearest existing ancestor.
    pub(crate) fn nearest(&self, path: &str) -> &Node {
        let mut node = self;
        for step in path.split(['.', '[', ']']).filter(|step| !step.is_empty()) {
            let item = || node.items().ok()?.get(step.parse::<usize>().ok()?);
            let Some(child) = node.get(step).or_else(item) else { break };
            node = child;
        }
        node
    }

    pub(crate) fn text(&self) -> Result<&str> {
        match &self.value {
            Value::Text(text) | Value::Plain(text) => Ok(text),
            Value::Null => Err(self.diagnostic("a value is required")),
            Value::List(_) | Value::Map(_) => Err(self.diagnostic("expected a single value")),
        }
    }

    pub(crate) fn items(&self) -> Result<&[Node]> {
        match &self.value {
            Value::List(items) => Ok(items),
            Value::Null => Ok(&[]),
            _ => Err(self.diagnostic("expected a list: one `- item` per line")),
        }
    }

    pub(crate) fn entries(&self) -> Result<&[(String, Node)]> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            Value::Null => Ok(&[]),
            _ => Err(self.diagnostic("expected a mapping: one `name: value` per line")),
        }
    }

    pub(crate) fn flag(&self) -> Result<bool> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(self.diagnostic("expected true or false")),
        }
    }

    pub(crate) fn number(&self) -> Result<u64> {
        self.text()?.parse().map_err(|_| self.diagnostic("expected a non-negative integer"))
    }

    /// Parses this YAML scalar as an enum value by looking it up in `table`.
    pub(crate) fn choice<T: Copy>(&self, table: &[(&str, T)]) -> Result<T> {
        let word = self.text()?;
        let found = table.iter().find(|(known, _)| *known == word).map(|(_, meaning)| *meaning);
        let known = table.iter().map(|(known, _)| *known);
        found.ok_or_else(|| {
            self.diagnostic(format!("unknown value {word:?}{}", suggestion(word, known)))
        })
    }

    /// Resolves this YAML scalar to an absolute path, relative to its Compose file's directory. `~`
    /// expands to the user's home directory.
    pub(crate) fn path(&self) -> Result<PathBuf> {
        let path = Path::new(self.text()?);
        let at_home =
            path.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
        Ok(normalize_path(&at_home.unwrap_or_else(|| self.location.file.dir.join(path))))
    }

    pub(crate) fn text_at(&self, path: &str) -> Result<Option<&str>> {
        self.find(path).map(Node::text).transpose()
    }

    pub(crate) fn items_at(&self, path: &str) -> Result<&[Node]> {
        self.find(path).map_or(Ok(&[]), Node::items)
    }

    pub(crate) fn entries_at(&self, path: &str) -> Result<&[(String, Node)]> {
        self.find(path).map_or(Ok(&[]), Node::entries)
    }

    pub(crate) fn is_on(&self, path: &str) -> Result<bool> {
        self.find(path).map_or(Ok(false), Node::flag)
    }
}

/// Methods that build and modify YAML nodes. A node derived from another inherits its source
/// location.
impl Node {
    pub(crate) fn with(&self, value: Value) -> Node {
        Node { value, location: self.location.clone(), merging: MergeMode::Merge }
    }

    pub(crate) fn with_text(&self, text: impl Into<String>) -> Node {
        self.with(Value::Text(text.into()))
    }

    pub(crate) fn with_plain(&self, value: impl ToString) -> Node {
        self.with(Value::Plain(value.to_string()))
    }

    pub(crate) fn with_texts(&self, texts: impl IntoIterator<Item = impl Into<String>>) -> Node {
        self.with(Value::List(texts.into_iter().map(|text| self.with_text(text)).collect()))
    }

    pub(crate) fn with_keys(&self, entries: &[(&str, &str)]) -> Node {
        self.with(Value::Map(
            entries.iter().map(|(key, text)| ((*key).into(), self.with_text(*text))).collect(),
        ))
    }

    /// Sets the YAML value at a dotted path such as `a.b.c`.
    pub(crate) fn set(&mut self, path: &str, node: Node) {
        *self.slot_at(path) = node;
    }

    /// Appends an item to the list at a dotted path.
    pub(crate) fn push(&mut self, path: &str, item: Node) {
        let list = self.slot_at(path);
        match &mut list.value {
            Value::List(items) => items.push(item),
            _ => {
                *list =
                    Node { location: item.location.clone(), ..list.with(Value::List(vec![item])) }
            }
        }
    }

    pub(crate) fn slot_at(&mut self, path: &str) -> &mut Node {
        path.split('.').fold(self, Node::slot)
    }

    /// Returns a mutable reference to the value of a key in this YAML mapping, inserting null if
    /// the key is missing.
    pub(crate) fn slot(&mut self, key: &str) -> &mut Node {
        let null = self.with(Value::Null);
        if !matches!(self.value, Value::Map(_)) {
            self.value = Value::Map(Vec::new());
        }

        let Value::Map(entries) = &mut self.value else {
            unreachable!("the value was just set to a map")
        };

        let at = entries.iter().position(|(name, _)| name == key).unwrap_or_else(|| {
            entries.push((key.into(), null));
            entries.len() - 1
        });
        &mut entries[at].1
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Node> {
        let Value::Map(entries) = &mut self.value else { return None };
        let at = entries.iter().position(|(name, _)| name == key)?;
        Some(entries.remove(at).1)
    }

    pub(crate) fn children_mut(&mut self) -> Vec<&mut Node> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(entries) => entries.iter_mut().map(|(_, node)| node).collect(),
            Value::Null | Value::Text(_) | Value::Plain(_) => Vec::new(),
        }
    }
}

impl PartialEq for Node {
    /// Compares YAML values, ignoring source location and quoting.
    fn eq(&self, other: &Node) -> bool {
        match (&self.value, &other.value) {
            (Value::Null, Value::Null) => true,
            (Value::Text(a) | Value::Plain(a), Value::Text(b) | Value::Plain(b)) => a == b,
            (Value::List(a), Value::List(b)) => a == b,
            (Value::Map(a), Value::Map(b)) => a == b,
            _ => false,
        }
    }
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        match &self.value {
            Value::Null => to.serialize_none(),
            Value::Text(text) => to.serialize_str(text),
            Value::Plain(text) => match (text.parse(), text.parse()) {
                (Ok(number), _) => to.serialize_u64(number),
                (_, Ok(flag)) => to.serialize_bool(flag),
                _ => to.serialize_str(text),
            },
            Value::List(items) => to.collect_seq(items),
            Value::Map(entries) => to.collect_map(entries.iter().map(|(key, node)| (key, node))),
        }
    }
}

/// Normalizes an absolute path lexically, removing `.`, `..` and a trailing slash. Symlinks aren't
/// followed.
pub(crate) fn normalize_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(clean.pop()),
            other => clean.push(other),
        }
    }
    clean
}

/// Formats a path for messages, relative to the working directory if possible.
pub(crate) fn display_path(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(here).unwrap_or(path).display().to_string()
}

/// The result of a step of the Compose conversion that stops at its first error.
pub(crate) type Result<T = ()> = std::result::Result<T, Diagnostic>;

/// An error or warning about a location in a Compose file.
#[derive(Debug, Clone)]
pub struct Diagnostic {
    pub location: SourceLocation,
    /// The message: what is wrong and how to fix it.
    pub text: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.text)
    }
}

/// Returns a suffix for an error about an unknown name. It suggests the closest known name, or
/// lists the known names if there are few.
pub(crate) fn suggestion<'k>(written: &str, known: impl IntoIterator<Item = &'k str>) -> String {
    let known: Vec<&str> = known.into_iter().collect();
    let nearest = known.iter().map(|name| (strsim::osa_distance(written, name), name)).min();
    match nearest {
        Some((distance, name)) if distance <= 1 + written.len() / 4 => {
            format!("; did you mean {name:?}?")
        }
        Some(_) if known.len() <= 12 => format!("; expected one of: {}", known.join(", ")),
        Some(_) | None => String::new(),
    }
}
