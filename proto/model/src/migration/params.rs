//! Migration parameters, derived from the workload's policy, the request's overrides, and the capabilities of
//! both nodes.

use crate::spec::{MigrationMode, OnTimeout, Verification};
use serde::{Deserialize, Serialize};

/// The parameters of a migration, fixed when it is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationParams {
    /// The requested migration mode.
    pub mode: MigrationMode,
    /// How the source tracks dirty pages while the task runs.
    pub engine: TrackingEngine,
    /// The source freezes the task once the estimated freeze time is below this budget.
    pub downtime_budget_ms: u64,
    /// Maximum time from when the migration leaves the queue until the task is frozen.
    pub timeout_ms: u64,
    /// What happens if pre-copy hasn't converged within `timeout_ms`. The leader enforces this; the source's
    /// agent only uses it to decide how hard to push for convergence.
    pub on_timeout: OnTimeout,
    /// Limit on the rate at which the migration's source sends data. Applies only while the task is running,
    /// not frozen.
    pub bandwidth_bytes_per_s: Option<u64>,
    /// What the migration's source and target compare, to verify the restored task before the migration is
    /// committed.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub verify: Verification,
}

/// How long a task may stay frozen after pre-copy has converged before the migration is aborted.
const FREEZE_TIMEOUT_MS: u64 = 30_000;

impl MigrationParams {
    /// Whether the task may resume on the target before all of its memory has arrived. Memory in the CRIU
    /// images always arrives first.
    pub fn is_postcopy(&self) -> bool {
        let asked = self.mode == MigrationMode::PostCopy || self.on_timeout == OnTimeout::PostCopy;
        asked && self.engine != TrackingEngine::None
    }

    /// How long the task may stay frozen before the migration is aborted. If all memory may have to be sent
    /// or read during the freeze, this is extended to the migration's timeout.
    pub fn freeze_timeout_ms(&self, forced: bool) -> u64 {
        let reads_everything =
            forced || self.engine == TrackingEngine::None || self.verify == Verification::Contents;
        if reads_everything { self.timeout_ms.max(FREEZE_TIMEOUT_MS) } else { FREEZE_TIMEOUT_MS }
    }
}

/// The mechanism that tracks the dirty pages of a running task. Ordered from worst to best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrackingEngine {
    /// No dirty page tracking: all memory is sent while the task is frozen.
    #[default]
    None,
    /// Tracks dirty pages with the soft-dirty bits in the page tables.
    SoftDirty,
    /// Tracks dirty pages with userfaultfd's asynchronous write protection.
    WriteProtect,
}

/// When a migration's source node may freeze the task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeTrigger {
    /// Freeze as soon as pre-copy has converged.
    #[default]
    WhenReady,
    /// Don't freeze the task yet: continue pre-copy, report convergence, and wait for the other migrations in
    /// its group.
    Wait,
    /// Freeze the migrating task immediately, however much is left to send.
    Now,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freeze_has_separate_timeout() {
        let params = MigrationParams {
            mode: MigrationMode::Auto,
            engine: TrackingEngine::WriteProtect,
            downtime_budget_ms: 100,
            timeout_ms: 600_000,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: None,
            verify: Verification::State,
        };
        assert_eq!(params.freeze_timeout_ms(false), 30_000);
        assert_eq!(params.freeze_timeout_ms(true), 600_000);
        assert_eq!(
            MigrationParams { verify: Verification::Contents, ..params }.freeze_timeout_ms(false),
            600_000
        );
        assert_eq!(
            MigrationParams { engine: TrackingEngine::None, timeout_ms: 1000, ..params }
                .freeze_timeout_ms(false),
            30_000
        );
    }
}
