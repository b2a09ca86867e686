//! How a task's volumes are replicated. They are snapshotted together (a consistency group), so
//! they share one policy.

use std::time::Duration;

use crate::spec::{Template, VolumeMount};

/// The strictest replication settings among a task's volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationPolicy {
    /// Interval between the volume snapshots that are sent to the replica node.
    pub interval: Duration,
    /// Maximum replication lag at which failover to a volume replica is automatic. Defaults to
    /// three replication intervals plus one minute, because the lag also includes the transfer and
    /// the time until a node is declared lost.
    pub max_lag: Duration,
}

impl ReplicationPolicy {
    /// Creates a replication policy with the default `max_lag` for `interval`.
    pub fn with_interval(interval: Duration) -> ReplicationPolicy {
        let max_lag = interval.saturating_mul(3).saturating_add(Duration::from_secs(60));
        ReplicationPolicy { interval, max_lag }
    }
}

impl Default for ReplicationPolicy {
    fn default() -> ReplicationPolicy {
        ReplicationPolicy::with_interval(VolumeMount::default_replication_interval())
    }
}

impl Template {
    /// The replication policy for all volumes of a task. `None` if no volume asks for a replica.
    pub fn replication(&self) -> Option<ReplicationPolicy> {
        let replicated = || self.volumes().filter(|volume| volume.replicas > 1);
        let policy = ReplicationPolicy::with_interval(
            replicated().map(|volume| volume.replication_interval).min()?,
        );
        let max_lag =
            replicated().filter_map(|volume| volume.max_lag).min().unwrap_or(policy.max_lag);
        Some(ReplicationPolicy { max_lag, ..policy })
    }
}
