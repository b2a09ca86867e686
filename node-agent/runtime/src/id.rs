//! The name of a container instance.
use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Identifies a container on a node by its task and its fencing epoch (which changes whenever a
/// node is given the right to run the task), for example `redis-0@3`.
///
/// The ID is also used as a directory name, so it is validated to be a single path component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InstanceId(String);

/// The error for a string that is not a valid [`InstanceId`].
#[derive(Debug, Error)]
#[error(
    "invalid instance ID {text:?}: must be 1 to 224 characters of [A-Za-z0-9._@-], not starting \
     with a dot"
)]
pub struct InvalidInstanceId {
    text: String,
}

impl InstanceId {
    /// Validates `text` as the ID of a container instance, such as `redis-0@3`.
    ///
    /// # Errors
    /// Fails unless `text` is 1 to 224 characters of `[A-Za-z0-9._@-]` and does not start with a
    /// dot.
    pub fn new(text: impl Into<String>) -> Result<Self, InvalidInstanceId> {
        let text = text.into();
        let plain = |c: char| c.is_ascii_alphanumeric() || "._@-".contains(c);
        let valid =
            (1..=224).contains(&text.len()) && !text.starts_with('.') && text.chars().all(plain);
        if valid { Ok(Self(text)) } else { Err(InvalidInstanceId { text }) }
    }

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
