//! Describes the failure of a health check of any kind.

use dray_agent_core::health::ProbeFailure;

/// A probe failure with a message but no command output.
pub(super) fn failure(summary: String) -> ProbeFailure {
    ProbeFailure { summary, output: String::new() }
}
