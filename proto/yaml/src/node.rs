//! The tree, and how to find a value in it.

use std::fmt;

use serde::{Serialize, Serializer};

/// A value, and its location `L` in the input. Not `Debug`, because the value may be a secret.
#[derive(Clone, Default)]
pub struct Node<L> {
    pub value: Value<L>,
    pub location: L,
    pub merging: MergeMode,
}

/// The content of a [`Node`].
#[derive(Clone, Default)]
pub enum Value<L> {
    /// Nothing was written after the key.
    #[default]
    Missing,
    Null,
    /// A scalar that can only be a string, such as a quoted one.
    Text(String),
    /// An unquoted scalar: a number, a boolean or a string.
    Plain(String),
    List(Vec<Node<L>>),
    /// The entries in the order of the input. A key may occur twice.
    Map(Vec<(String, Node<L>)>),
}

/// How a value's YAML tag asks to merge it with the value that an earlier Compose file has for the
/// same key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum MergeMode {
    #[default]
    Merge,
    /// `!override` replaces the earlier value.
    Override,
    /// `!reset` removes the earlier value.
    Reset,
    /// Any other tag that starts with one `!`.
    Unknown,
}

/// An error or warning about a location in the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic<L> {
    pub location: L,
    /// What is wrong, and how to fix it.
    pub text: String,
}

impl<L> Node<L> {
    /// Whether the value is `null` or was left out.
    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Missing | Value::Null)
    }

    /// Returns the value of a key in this mapping, even if the value is null.
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    /// Returns the value at a path such as `a.b.c`, or `None` if it is missing or null.
    pub fn find(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, Self::get).filter(|node| !node.is_null())
    }

    /// Returns the value at a path such as `a.b[0].c`, or its nearest existing ancestor.
    pub fn nearest(&self, path: &str) -> &Self {
        let path = path.strip_prefix('.').unwrap_or(path);
        match self.first_step(path) {
            Some((child, rest)) => child.nearest(rest),
            None => self,
        }
    }

    /// Returns the child with which `path` starts, and the rest of the path.
    fn first_step<'p>(&self, path: &'p str) -> Option<(&Self, &'p str)> {
        match &self.value {
            Value::List(items) => {
                let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
                Some((items.get(index.parse::<usize>().ok()?)?, rest))
            }
            // The keys of labels may contain dots, so the longest matching key wins.
            Value::Map(entries) => entries
                .iter()
                .filter_map(|(key, node)| Some((node, path.strip_prefix(key.as_str())?)))
                .filter(|(_, rest)| rest.is_empty() || rest.starts_with(['.', '[']))
                .min_by_key(|(_, rest)| rest.len()),
            Value::Missing | Value::Null | Value::Text(_) | Value::Plain(_) => None,
        }
    }
}

impl<L> PartialEq for Node<L> {
    /// Compares the values, ignoring their locations and quoting.
    fn eq(&self, other: &Self) -> bool {
        match (&self.value, &other.value) {
            (Value::Missing | Value::Null, Value::Missing | Value::Null) => true,
            (Value::Text(a) | Value::Plain(a), Value::Text(b) | Value::Plain(b)) => a == b,
            (Value::List(a), Value::List(b)) => a == b,
            (Value::Map(a), Value::Map(b)) => a == b,
            _ => false,
        }
    }
}

impl<L> Serialize for Node<L> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.value {
            Value::Missing | Value::Null => to.serialize_none(),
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

impl<L: fmt::Display> fmt::Display for Diagnostic<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.text)
    }
}
