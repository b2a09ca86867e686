//! What happened, for people: kept in the replicated state, oldest dropped.

use serde::{Deserialize, Serialize};

/// One thing that happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The log index that caused it.
    pub index: u64,
    /// Unix milliseconds on the leader's clock.
    pub at_ms: u64,
    /// Whether somebody should look.
    pub level: Level,
    /// `task/redis-0`, `node/node-1`, `migration/m-3`, `workload/redis`.
    pub object: String,
    /// One CamelCase word, for machines.
    pub reason: String,
    /// One sentence, for people.
    pub message: String,
    /// The user whose request caused the event, as the certificate names them. Empty: the cluster itself.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// How often the same had happened before `at_ms`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub repeats: u64,
    /// When a repeated event happened first, in Unix milliseconds. Zero without repeats.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub first_ms: u64,
}

/// Shortens a text to `max_bytes` by taking out its middle. A reason stands at the beginning, and a log's last lines at the end.
pub fn shorten(text: &mut String, max_bytes: usize) {
    const GAP: &str = " [...] ";
    if text.len() > max_bytes {
        let half = max_bytes.saturating_sub(GAP.len()) / 2;
        let from = (0..=half).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        let to = (text.len() - half..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
        *text = [&text[..from], GAP, &text[to..]].concat();
    }
}

/// How much an event matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    /// All is well.
    Info,
    /// Somebody should look.
    Warning,
}
