//! When the agent was last in touch with a leader, and until when containers may run by that.
//!
//! A lease is counted from the moment at which the last acknowledged heartbeat was *sent* (see
//! [`agent_core::fence`]). All moments are boot time in milliseconds, because that clock goes on while the machine is
//! suspended.

use agent_core::fence;
use dray_linux::clock::boot_ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long to wait for a new lease before a container is started.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The last contact with a leader, and the lease that follows from it.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// When the last acknowledged heartbeat was sent. Zero if there was none.
    sent_ms: AtomicU64,
    /// When this node last found that no node hears from a leader. Zero if that never was.
    outage_ms: AtomicU64,
    /// How long a lease lasts. Zero while that is unknown.
    lease_ms: AtomicU64,
    renewed: Notify,
}

impl Contact {
    /// Notes that a leader has acknowledged a heartbeat, and how long leases last.
    pub(crate) fn acknowledge(&self, sent_ms: u64, lease: Duration) {
        self.remember(lease);
        self.sent_ms.fetch_max(sent_ms, Ordering::Relaxed);
        self.renewed.notify_waiters();
    }

    /// When the lease ends. If it has ended, this waits a while for a new one.
    pub(crate) async fn lease(&self) -> Option<u64> {
        let renewed = self.renewed.notified();
        if self.remaining().is_zero() {
            let _ = timeout(LEASE_TIMEOUT, renewed).await;
        }
        Some(self.ends_ms()).filter(|ends_ms| *ends_ms > boot_ms())
    }

    /// How many milliseconds ago the last acknowledged heartbeat was sent.
    pub(crate) fn age_ms(&self) -> Option<u64> {
        let sent_ms = self.sent_ms.load(Ordering::Relaxed);
        (sent_ms > 0).then(|| boot_ms().saturating_sub(sent_ms))
    }

    /// How much is left of the lease.
    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_millis(self.ends_ms().saturating_sub(boot_ms()))
    }

    /// When the lease ends. Zero if there was none yet.
    pub(crate) fn ends_ms(&self) -> u64 {
        match self.sent_ms.load(Ordering::Relaxed).max(self.outage_ms.load(Ordering::Relaxed)) {
            0 => 0,
            sent_ms => fence::ends_ms(self.full(), sent_ms),
        }
    }

    /// Notes that no node heard from a leader at that moment. The lease counts from then.
    pub(crate) fn extend(&self, outage_ms: u64) {
        self.outage_ms.store(outage_ms, Ordering::Relaxed);
    }

    /// How long a whole lease lasts.
    pub(crate) fn full(&self) -> Duration {
        Duration::from_millis(self.lease_ms.load(Ordering::Relaxed))
    }

    /// Notes how long leases last.
    pub(crate) fn remember(&self, lease: Duration) {
        self.lease_ms.store(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}
