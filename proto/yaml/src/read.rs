//! Reads a node as the type that the caller expects. A mismatch is a diagnostic at the node's
//! location, which never quotes the value.

use crate::node::{Diagnostic, Node, Value};

impl<L: Clone> Node<L> {
    /// Returns an error or warning about this value.
    pub fn diagnostic(&self, text: impl Into<String>) -> Diagnostic<L> {
        Diagnostic { location: self.location.clone(), text: text.into() }
    }

    /// Returns the value at a dotted path.
    ///
    /// # Errors
    /// Fails if the value is missing or null.
    pub fn required(&self, path: &str) -> Result<&Self, Diagnostic<L>> {
        self.find(path).ok_or_else(|| self.diagnostic(format!("`{path}` is required")))
    }

    /// Returns a scalar as it was written.
    ///
    /// # Errors
    /// Fails for null, a list or a mapping.
    pub fn text(&self) -> Result<&str, Diagnostic<L>> {
        match &self.value {
            Value::Text(text) | Value::Plain(text) => Ok(text),
            Value::Missing | Value::Null => Err(self.diagnostic("a value is required")),
            Value::List(_) | Value::Map(_) => Err(self.diagnostic("expected a single value")),
        }
    }

    /// Returns the items of a list. Null has none.
    ///
    /// # Errors
    /// Fails for a scalar or a mapping.
    pub fn items(&self) -> Result<&[Self], Diagnostic<L>> {
        match &self.value {
            Value::List(items) => Ok(items),
            Value::Missing | Value::Null => Ok(&[]),
            _ => Err(self.diagnostic("expected a list: one `- item` per line")),
        }
    }

    /// Returns the entries of a mapping. Null has none.
    ///
    /// # Errors
    /// Fails for a scalar or a list.
    pub fn entries(&self) -> Result<&[(String, Self)], Diagnostic<L>> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            Value::Missing | Value::Null => Ok(&[]),
            _ => Err(self.diagnostic("expected a mapping: one `name: value` per line")),
        }
    }

    /// Reads a boolean, in any spelling of YAML 1.1.
    ///
    /// # Errors
    /// Fails for any other value.
    pub fn flag(&self) -> Result<bool, Diagnostic<L>> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(self.diagnostic("expected true or false")),
        }
    }

    /// Reads a non-negative decimal integer.
    ///
    /// # Errors
    /// Fails for any other value.
    pub fn number(&self) -> Result<u64, Diagnostic<L>> {
        self.text()?.parse().map_err(|_| self.diagnostic("expected a non-negative integer"))
    }

    /// Returns the scalar at a dotted path, or `None` if it is missing or null.
    ///
    /// # Errors
    /// Fails if the value is a list or a mapping.
    pub fn text_at(&self, path: &str) -> Result<Option<&str>, Diagnostic<L>> {
        self.find(path).map(Self::text).transpose()
    }

    /// Returns the items of the list at a dotted path. A missing list has none.
    ///
    /// # Errors
    /// Fails if the value is a scalar or a mapping.
    pub fn items_at(&self, path: &str) -> Result<&[Self], Diagnostic<L>> {
        self.find(path).map_or(Ok(&[]), Self::items)
    }

    /// Returns the entries of the mapping at a dotted path. A missing mapping has none.
    ///
    /// # Errors
    /// Fails if the value is a scalar or a list.
    pub fn entries_at(&self, path: &str) -> Result<&[(String, Self)], Diagnostic<L>> {
        self.find(path).map_or(Ok(&[]), Self::entries)
    }

    /// Reads the boolean at a dotted path. A missing one is false.
    ///
    /// # Errors
    /// Fails if the value isn't a boolean.
    pub fn is_on(&self, path: &str) -> Result<bool, Diagnostic<L>> {
        self.find(path).map_or(Ok(false), Self::flag)
    }
}
