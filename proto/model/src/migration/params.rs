//! Migration parameters, derived from the workload's policy, the request's overrides, and the
//! capabilities of both nodes.

use serde::{Deserialize, Serialize};

use crate::spec::{MigrationEngine, MigrationMode, OnTimeout, Verification};

/// The parameters of a migration, fixed when it is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationParams {
    /// The requested migration mode.
    pub mode: MigrationMode,
    /// The requested engine.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub engine: MigrationEngine,
    /// How the source tracks dirty pages while the task runs.
    pub dirty_tracking: DirtyTracking,
    /// The source freezes the task once the estimated freeze time is below this budget.
    pub downtime_budget_ms: u64,
    /// The user's limit on the freeze time. A freeze that exceeds it is aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_downtime_ms: Option<u64>,
    /// Maximum time from when the migration leaves the queue until the task is frozen.
    pub timeout_ms: u64,
    /// Whether progress restarts `timeout_ms`. Only the leader enforces it then.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_stall_timeout: bool,
    /// What happens if pre-copy hasn't converged within `timeout_ms`. The leader enforces this; the
    /// source's agent only uses it to decide how hard to push for convergence.
    pub on_timeout: OnTimeout,
    /// Limit on the rate at which the migration's source sends data. Applies only while the task is
    /// running, not frozen.
    pub bandwidth_bytes_per_s: Option<u64>,
    /// What the migration's source and target compare, to verify the restored task before the
    /// migration is committed.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub verify: Verification,
    /// See [`crate::spec::MigrationPolicy::allow_file_renumbering`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub allow_file_renumbering: bool,
}

/// How long a task may stay frozen after pre-copy has converged before the migration is aborted.
/// About three times the slowest freeze of PostgreSQL with CRIU in docs/measured.md.
const FREEZE_TIMEOUT_MS: u64 = 30_000;
/// The predicted freeze time up to which no migration is refused, unless the user has set a limit.
/// With less, large tasks couldn't be drained by default, and with more, their clients would time
/// out.
const PREDICTED_FREEZE_MS_MAX: u64 = 5_000;

/// Returns the longest predicted freeze that isn't refused. A prediction can be off by a factor of
/// two.
pub fn predicted_freeze_limit_ms(
    downtime_budget_ms: u64,
    max_downtime_ms: Option<u64>,
    on_timeout: OnTimeout,
) -> u64 {
    let far_over_budget = match on_timeout {
        OnTimeout::Cancel => downtime_budget_ms.saturating_mul(10).max(PREDICTED_FREEZE_MS_MAX),
        // The user, or a drain with a deadline, prefers a long freeze to no migration.
        OnTimeout::Force | OnTimeout::PostCopy => u64::MAX,
    };
    max_downtime_ms.map_or(far_over_budget, |limit| limit.saturating_mul(2))
}

impl MigrationParams {
    /// Whether the task may resume on the target before all of its memory has arrived. Memory in
    /// the CRIU images always arrives first.
    pub fn is_postcopy(&self) -> bool {
        let asked = self.mode == MigrationMode::PostCopy || self.on_timeout == OnTimeout::PostCopy;
        asked && self.dirty_tracking != DirtyTracking::None
    }

    /// How long the task may stay frozen before the migration is aborted. If all memory may have to
    /// be sent or read during the freeze, the default is extended to the migration's timeout.
    pub fn freeze_timeout_ms(&self, forced: bool) -> u64 {
        let reads_everything = forced
            || self.dirty_tracking == DirtyTracking::None
            || self.verify == Verification::Contents;
        let default = if reads_everything {
            self.timeout_ms.max(FREEZE_TIMEOUT_MS)
        } else {
            FREEZE_TIMEOUT_MS
        };
        self.max_downtime_ms.unwrap_or(default)
    }

    /// See [`predicted_freeze_limit_ms`].
    pub fn predicted_freeze_limit_ms(&self) -> u64 {
        predicted_freeze_limit_ms(self.downtime_budget_ms, self.max_downtime_ms, self.on_timeout)
    }

    /// How long a source may take to freeze the task once it must.
    pub fn forced_timeout_ms(&self) -> u64 {
        self.timeout_ms.max(FREEZE_TIMEOUT_MS)
    }
}

/// The mechanism that tracks the dirty pages of a running task. Ordered from worst to best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DirtyTracking {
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
    /// Don't freeze the task yet: continue pre-copy, report convergence, and wait for the other
    /// migrations in its group.
    Wait,
    /// Freeze the migrating task immediately, however much is left to send.
    Now,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_migration_is_refused_only_for_its_own_limit() {
        assert_eq!(
            predicted_freeze_limit_ms(100, None, OnTimeout::Cancel),
            PREDICTED_FREEZE_MS_MAX
        );
        assert_eq!(predicted_freeze_limit_ms(100, None, OnTimeout::Force), u64::MAX);
        assert_eq!(predicted_freeze_limit_ms(100, Some(300), OnTimeout::Force), 600);
    }

    #[test]
    fn freeze_has_separate_timeout() {
        let params = MigrationParams {
            mode: MigrationMode::Auto,
            dirty_tracking: DirtyTracking::WriteProtect,
            downtime_budget_ms: 100,
            max_downtime_ms: None,
            allow_file_renumbering: false,
            timeout_ms: 600_000,
            is_stall_timeout: false,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: None,
            engine: MigrationEngine::Criu,
            verify: Verification::State,
        };
        assert_eq!(params.freeze_timeout_ms(false), 30_000);
        assert_eq!(params.freeze_timeout_ms(true), 600_000);
        assert_eq!(
            MigrationParams { max_downtime_ms: Some(900), ..params }.freeze_timeout_ms(true),
            900
        );
        assert_eq!(
            MigrationParams { verify: Verification::Contents, ..params }.freeze_timeout_ms(false),
            600_000
        );

        assert_eq!(
            MigrationParams { dirty_tracking: DirtyTracking::None, timeout_ms: 1000, ..params }
                .freeze_timeout_ms(false),
            30_000
        );
    }
}
