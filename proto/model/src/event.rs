//! Human-readable cluster events. They are kept in the replicated state, where the oldest are
//! dropped first.

use serde::{Deserialize, Serialize};

use crate::ids::TaskId;

/// A record of something that happened to an object in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Index of the Raft log entry that caused the event.
    pub index: u64,
    /// When the event occurred, in Unix milliseconds on the leader's clock.
    pub at_ms: u64,
    pub level: EventLevel,
    /// The object that the event is about, such as `task/redis-0`, `node/node-1` or
    /// `migration/m-3`.
    pub object: String,
    /// Machine-readable reason, one CamelCase word.
    pub reason: String,
    /// Human-readable description, one sentence.
    pub message: String,
    /// The user whose request caused the event, as named in their certificate. Empty if the cluster
    /// caused it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// How often the same event occurred before `at_ms`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub repeats: u64,
    /// When a repeated event first occurred, in Unix milliseconds. Zero if it has not repeated.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub first_ms: u64,
}

/// A warning from a node's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentWarning {
    /// One CamelCase word.
    pub reason: String,
    pub message: String,
    /// The task that gets the event instead of the node.
    pub task: Option<TaskId>,
}

/// Truncates a message to `max_bytes` by removing its middle. This keeps the reason at the start
/// and any log tail at the end.
pub fn shorten(text: &mut String, max_bytes: usize) {
    const GAP: &str = " [...] ";

    if text.len() > max_bytes {
        let half = max_bytes.saturating_sub(GAP.len()) / 2;
        let from = (0..=half).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        let to = (text.len() - half..text.len())
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(text.len());
        *text = [&text[..from], GAP, &text[to..]].concat();
    }
}

/// The severity of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventLevel {
    /// The event is part of normal operation.
    Info,
    /// The event may need an operator's attention.
    Warning,
}
