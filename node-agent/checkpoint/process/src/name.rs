//! How messages name a process.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A process, as the container's user knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    /// The process id inside the container.
    pub pid: i32,
    /// The name of its program.
    pub command: String,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} ({})", self.pid, self.command)
    }
}
