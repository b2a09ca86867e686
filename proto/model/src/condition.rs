//! Conditions: yes-or-no statements about an object that a client can wait for, as in Kubernetes.

/// One aspect of an object's state. Conditions are computed when the object is read, and never
/// stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// What the condition states, as one CamelCase word such as `Ready`.
    pub kind: &'static str,
    /// Whether the condition holds.
    pub status: bool,
    /// Whether the condition is false, and won't become true unless somebody intervenes.
    pub failed: bool,
    /// Machine-readable reason for the status, one CamelCase word.
    pub reason: &'static str,
    /// Human-readable details. May be empty, or have several lines.
    pub message: String,
}

impl Condition {
    /// Creates a condition that holds.
    pub fn met(kind: &'static str, reason: &'static str, message: impl Into<String>) -> Condition {
        Condition { kind, status: true, failed: false, reason, message: message.into() }
    }

    /// Creates a condition that doesn't hold, but may become true by itself.
    pub fn unmet(
        kind: &'static str,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Condition {
        Condition { status: false, ..Condition::met(kind, reason, message) }
    }

    /// Creates a condition that won't become true unless somebody intervenes.
    pub fn failed(
        kind: &'static str,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Condition {
        Condition { failed: true, ..Condition::unmet(kind, reason, message) }
    }
}
