//! Builds the objects of `-o json` and `-o yaml`, whose schema scripts rely on.
//!
//! Field names are camelCase, as in manifests. Enums are strings. Timestamps are RFC 3339 in UTC. Durations
//! and sizes are numbers, with the unit as a suffix of the field name. Fields that don't apply are omitted.
//! Fields may be added, but never renamed.

use serde::{Serialize, Serializer};

/// A JSON or YAML object. Unlike `serde_json::json!`, it prints its fields in the order in which they were
/// added, and can omit fields.
#[derive(Default)]
pub(crate) struct View<'a>(Vec<(&'static str, Box<dyn erased_serde::Serialize + 'a>)>);

impl<'a> View<'a> {
    pub(crate) fn field(mut self, name: &'static str, value: impl Serialize + 'a) -> Self {
        self.0.push((name, Box::new(value)));
        self
    }

    /// Adds a field unless its value is `None`.
    pub(crate) fn optional(self, name: &'static str, value: Option<impl Serialize + 'a>) -> Self {
        if let Some(value) = value { self.field(name, value) } else { self }
    }

    /// Adds a field unless its value is empty, zero or false, like Go's `omitempty`.
    pub(crate) fn omit_empty<T>(self, name: &'static str, value: &T) -> Self
    where
        T: Serialize + Clone + Default + PartialEq + 'a,
    {
        self.optional(name, (*value != T::default()).then(|| value.clone()))
    }

    pub(crate) fn list(self, name: &'static str, items: impl Iterator<Item = View<'a>>) -> Self {
        self.field(name, items.collect::<Vec<_>>())
    }

    /// Adds all fields of `other`.
    pub(crate) fn merge(mut self, other: View<'a>) -> Self {
        self.0.extend(other.0);
        self
    }
}

impl Serialize for View<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}
