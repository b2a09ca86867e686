//! Tracks the agent's last contact with a leader, and the resulting lease under which containers may run.
//!
//! A lease starts when the last acknowledged heartbeat was *sent* (see [`agent_core::fence`]). All timestamps
//! are milliseconds since boot, because that clock keeps counting while the machine is suspended.

use agent_core::fence;
use dray_linux::clock::boot_ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long starting a container waits for the node's expired lease (its right to run containers) to be
/// renewed.
const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The agent's last contact with the leading scheduler, and the resulting lease (time-limited right to run
/// containers).
#[derive(Debug, Default)]
pub(crate) struct LeaderContact {
    /// When the last acknowledged heartbeat was sent. Zero if there was none.
    sent_ms: AtomicU64,
    /// When this node last confirmed a control plane outage (no node can reach a leader). Zero if never.
    outage_ms: AtomicU64,
    /// Duration of the node's lease (its right to run containers). Zero until known.
    lease_ms: AtomicU64,
    renewed: Notify,
}

impl LeaderContact {
    /// Records that a leader acknowledged the heartbeat sent at `sent_ms`, along with the lease duration.
    pub(crate) fn acknowledge(&self, sent_ms: u64, lease: Duration) {
        self.set_lease_duration(lease);
        self.sent_ms.fetch_max(sent_ms, Ordering::Relaxed);
        self.renewed.notify_waiters();
    }

    /// Returns when the node's lease expires, in milliseconds since boot. If it has expired, waits up to
    /// [`LEASE_RENEWAL_TIMEOUT`] for a renewal.
    pub(crate) async fn lease(&self) -> Option<u64> {
        let renewed = self.renewed.notified();
        if self.remaining().is_zero() {
            let _ = timeout(LEASE_RENEWAL_TIMEOUT, renewed).await;
        }
        Some(self.expires_ms()).filter(|ends_ms| *ends_ms > boot_ms())
    }

    /// How many milliseconds ago the last acknowledged heartbeat was sent.
    pub(crate) fn age_ms(&self) -> Option<u64> {
        let sent_ms = self.sent_ms.load(Ordering::Relaxed);
        (sent_ms > 0).then(|| boot_ms().saturating_sub(sent_ms))
    }

    /// Time left until the lease expires.
    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_millis(self.expires_ms().saturating_sub(boot_ms()))
    }

    /// When the node's lease expires, in milliseconds since boot. Zero if the node has not had a lease yet.
    pub(crate) fn expires_ms(&self) -> u64 {
        match self.sent_ms.load(Ordering::Relaxed).max(self.outage_ms.load(Ordering::Relaxed)) {
            0 => 0,
            sent_ms => fence::expiry_ms(self.lease_duration(), sent_ms),
        }
    }

    /// Extends the node's lease during a control plane outage, so that it counts from `outage_ms`, a time at
    /// which no node could reach a leader.
    pub(crate) fn extend(&self, outage_ms: u64) {
        self.outage_ms.store(outage_ms, Ordering::Relaxed);
    }

    /// The full duration of a lease.
    pub(crate) fn lease_duration(&self) -> Duration {
        Duration::from_millis(self.lease_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn set_lease_duration(&self, lease: Duration) {
        self.lease_ms.store(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}
