//! The name of a container instance.
use serde::{Deserialize, Serialize};
use std::fmt;
use thiserror::Error;

/// Names one container on one node: the task and the epoch it was placed with, for example `redis-0@3`.
///
/// It is also a directory's name, so it is checked to be one plain path component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InstanceId(String);

/// A text that can't name an instance.
#[derive(Debug, Error)]
#[error(
    "{text:?} is no instance id: it must be 1 to 128 characters of [A-Za-z0-9._@-], not starting with a dot"
)]
pub struct InvalidInstanceId {
    text: String,
}

impl InstanceId {
    /// Checks and wraps `text`.
    ///
    /// # Errors
    /// When the text isn't 1 to 128 characters of `[A-Za-z0-9._@-]`, or starts with a dot.
    pub fn new(text: impl Into<String>) -> Result<Self, InvalidInstanceId> {
        let text = text.into();
        let plain = |c: char| c.is_ascii_alphanumeric() || "._@-".contains(c);
        let valid = (1..=128).contains(&text.len()) && !text.starts_with('.') && text.chars().all(plain);
        if valid { Ok(Self(text)) } else { Err(InvalidInstanceId { text }) }
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for InstanceId {
    type Error = InvalidInstanceId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::new(text)
    }
}

impl From<InstanceId> for String {
    fn from(id: InstanceId) -> Self {
        id.0
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
