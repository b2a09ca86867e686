//! Sums up the state of an object in a few words and a level.
//!
//! The schedulers put these summaries into their responses, and clients only show them, so that no
//! two clients disagree. A summary follows from the rest of its message. `clusterctl` can therefore
//! complete the response of a scheduler that an upgrade hasn't reached yet.

pub mod cluster;
pub mod node;
pub mod task;
pub mod workload;

use dray_proto::v1::{Condition, StatusLevel, StatusSummary};

/// Sums up a state that one condition describes.
pub fn of_condition(condition: Condition) -> StatusSummary {
    let level = match (condition.status, condition.failed) {
        (true, _) => StatusLevel::Ok,
        (false, false) => StatusLevel::Warning,
        (false, true) => StatusLevel::Critical,
    };
    StatusSummary { status: condition.reason, level: level.into(), message: condition.message }
}

fn new(status: impl Into<String>, level: StatusLevel) -> StatusSummary {
    StatusSummary { status: status.into(), level: level.into(), message: String::new() }
}

/// Appends a word to a summary, and raises the summary's level to at least `level`.
fn qualify(summary: &mut StatusSummary, word: &str, level: StatusLevel) {
    summary.status = format!("{},{word}", summary.status);
    summary.set_level(summary.level().max(level));
}

/// Formats a summary for a test's table, like `Ok Ready`.
#[cfg(test)]
fn spelled(summary: &StatusSummary) -> String {
    format!("{:?} {}", summary.level(), summary.status)
}
