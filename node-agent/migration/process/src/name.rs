//! How error messages identify a container's process: by PID and command name.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a process as seen from inside its container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    /// PID inside the container.
    pub pid: i32,
    /// Command name (`comm`).
    pub command: String,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} ({})", self.pid, self.command)
    }
}
