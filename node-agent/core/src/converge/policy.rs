//! Pre-copy limits derived from a workload's migration policy.

use std::time::Duration;

use crate::rate::transfer_time;

/// The least time before the scheduler's deadline at which the source cancels a migration that
/// hasn't converged. Generous for the report to reach the leader, so that the user gets the
/// source's reason.
const MIN_DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// The most time before the scheduler's deadline at which the source cancels. More would only take
/// time from pre-copy.
const MAX_DEADLINE_MARGIN: Duration = Duration::from_secs(2);
/// Number of pieces of migration data that may still have to enter a full send queue before a
/// cancellation takes effect. As many as the agent's `ENCODER_QUEUE_CAPACITY`.
const DEADLINE_MARGIN_ITEMS: u64 = 4;

/// The pre-copy settings of a workload's migration policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrecopyPolicy {
    /// Whether data is copied while the task runs. If not, the migration is stop-and-copy.
    pub precopy: bool,
    /// Whether to freeze the task after one pre-copy round, however much data remains.
    pub single_round: bool,
    /// Downtime budget: the freeze time to aim for.
    pub budget: Duration,
    /// Maximum duration of the pre-copy phase.
    pub timeout: Duration,
    /// Whether to freeze the task anyway when pre-copy times out, instead of canceling the
    /// migration.
    pub force: bool,
    /// Bandwidth limit in bytes per second.
    pub limit: Option<u64>,
}

impl PrecopyPolicy {
    /// Shortens the pre-copy timeout so that the source node cancels the migration before the
    /// scheduler aborts it at `deadline_ms` (Unix milliseconds on the leader's clock), because only
    /// the source can report what failed to converge. The margin includes time to enqueue a few
    /// pieces of data of up to `item_bytes` each. With too much clock skew, the scheduler aborts
    /// first. A policy that forces the freeze is returned unchanged, because the scheduler does the
    /// forcing.
    pub fn end_before(
        self,
        deadline_ms: Option<u64>,
        now_ms: u64,
        item_bytes: u64,
    ) -> PrecopyPolicy {
        if self.force {
            return self;
        }

        let Some(deadline_ms) = deadline_ms else { return self };
        let left = Duration::from_millis(deadline_ms.saturating_sub(now_ms));
        let early = (self.timeout / 20).clamp(MIN_DEADLINE_MARGIN, MAX_DEADLINE_MARGIN);
        let queue = self.limit.map_or(Duration::ZERO, |limit| {
            transfer_time(DEADLINE_MARGIN_ITEMS * item_bytes, limit)
        });
        let timeout = left.saturating_sub(early + queue).clamp(self.timeout / 4, self.timeout);
        PrecopyPolicy { timeout, ..self }
    }
}
