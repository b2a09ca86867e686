//! Builds and modifies trees. A node that is derived from another inherits its location, so an
//! error in a generated value points to what the user wrote.

use crate::node::{MergeMode, Node, Value};

impl<L: Default> Node<L> {
    /// Returns a node that has no location.
    pub fn new(value: Value<L>) -> Self {
        Node { value, location: L::default(), merging: MergeMode::Merge }
    }
}

impl<L: Clone> Node<L> {
    /// Returns another value at this node's location.
    pub fn with(&self, value: Value<L>) -> Self {
        Node { value, location: self.location.clone(), merging: MergeMode::Merge }
    }

    /// Returns a string at this node's location.
    pub fn with_text(&self, text: impl Into<String>) -> Self {
        self.with(Value::Text(text.into()))
    }

    /// Returns a number or boolean at this node's location.
    pub fn with_plain(&self, value: impl ToString) -> Self {
        self.with(Value::Plain(value.to_string()))
    }

    /// Returns a list of strings at this node's location.
    pub fn with_texts(&self, texts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let items = texts.into_iter().map(|text| self.with_text(text));
        self.with(Value::List(items.collect()))
    }

    /// Returns a mapping of strings at this node's location.
    pub fn with_keys(&self, entries: &[(&str, &str)]) -> Self {
        let entries = entries.iter().map(|&(key, text)| (key.to_owned(), self.with_text(text)));
        self.with(Value::Map(entries.collect()))
    }

    /// Sets the value at a dotted path such as `a.b.c`.
    pub fn set(&mut self, path: &str, node: Self) {
        *self.slot_at(path) = node;
    }

    /// Appends an item to the list at a dotted path. A new list is located at its first item.
    pub fn push(&mut self, path: &str, item: Self) {
        let list = self.slot_at(path);
        if let Value::List(items) = &mut list.value {
            items.push(item);
        } else {
            *list = item.with(Value::Null);
            list.value = Value::List(vec![item]);
        }
    }

    /// Returns the value at a dotted path, after creating the keys that are missing.
    pub fn slot_at(&mut self, path: &str) -> &mut Self {
        path.split('.').fold(self, Self::slot)
    }

    /// Returns the value of a key, after inserting null if the key is missing. A node that isn't a
    /// mapping becomes one.
    pub fn slot(&mut self, key: &str) -> &mut Self {
        let null = self.with(Value::Null);
        if !matches!(self.value, Value::Map(_)) {
            self.value = Value::Map(Vec::new());
        }
        let Value::Map(entries) = &mut self.value else {
            unreachable!("the value was just set to a map")
        };

        let index = entries.iter().position(|(name, _)| name == key).unwrap_or(entries.len());
        if index == entries.len() {
            entries.push((key.into(), null));
        }

        &mut entries[index].1
    }

    /// Removes a key from this mapping, and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<Self> {
        let Value::Map(entries) = &mut self.value else { return None };
        let index = entries.iter().position(|(name, _)| name == key)?;
        Some(entries.remove(index).1)
    }

    /// Returns the items of a list, or the values of a mapping.
    pub fn children_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(entries) => entries.iter_mut().map(|(_, node)| node).collect(),
            Value::Missing | Value::Null | Value::Text(_) | Value::Plain(_) => Vec::new(),
        }
    }
}
