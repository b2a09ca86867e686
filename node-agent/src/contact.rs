//! Holds the node's lease ([`dray_agent_core::fence`]), and saves it for the agent's next start.
//!
//! Times are milliseconds since boot, because that clock keeps counting while the machine is
//! suspended.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use dray_agent_core::fence::NodeLease;
use dray_linux::clock::boot_ms;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::files::{read_json, remove_file, write_json};
use crate::machine::Config;

/// How long a container's start waits for an expired lease to be renewed. Three default heartbeat
/// intervals.
const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The agent's last contact with the leading scheduler, and the resulting lease.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    lease: watch::Sender<NodeLease>,
    path: PathBuf,
    boot_id: String,
    is_assignment_saved: AtomicBool,
}

impl LeaderContact {
    /// Takes over the lease of the previous agent, if that ran since the machine booted.
    pub(crate) fn open(config: &Config) -> Result<LeaderContact> {
        let path = config.run_dir.join("lease.json");
        let boot_id = config.boot_id()?;
        let lease = match read_json::<(String, NodeLease)>(&path) {
            Ok(Some((boot, lease))) if boot == boot_id => lease,
            Ok(_) | Err(_) => NodeLease { heard_ms: boot_ms(), ..NodeLease::default() },
        };

        Ok(LeaderContact {
            lease: watch::Sender::new(lease),
            path,
            boot_id,
            is_assignment_saved: true.into(),
        })
    }

    pub(crate) fn current(&self) -> NodeLease {
        *self.lease.borrow()
    }

    /// Records a leader's welcome.
    pub(crate) fn record_welcome(&self, duration_ms: u64) {
        self.update(|lease| *lease = NodeLease { duration_ms, heard_ms: boot_ms(), ..*lease });
    }

    /// Records that a leader has acknowledged the heartbeat sent at `sent_ms`.
    pub(crate) fn acknowledge(&self, sent_ms: u64) {
        self.update(|lease| {
            lease.heard_ms = boot_ms();
            lease.renew(sent_ms);
        });
    }

    /// Renews the lease from a time at which the cluster had no leader.
    pub(crate) fn extend(&self, outage_ms: u64) {
        self.update(|lease| lease.renew(outage_ms));
    }

    /// The next agent must not use the lease for the tasks of an outdated assignment.
    pub(crate) fn set_assignment_saved(&self, is_saved: bool) {
        if self.is_assignment_saved.swap(is_saved, Ordering::Relaxed) != is_saved {
            self.update(|_| {});
        }
    }

    /// Returns when a task's lease expires. If it has, waits briefly for a renewal.
    pub(crate) async fn lease(&self, task_lease_ms: u64) -> Option<u64> {
        let mut leases = self.lease.subscribe();
        let valid = leases.wait_for(|lease| lease.expiry_ms(task_lease_ms) > boot_ms());
        let lease = timeout(LEASE_RENEWAL_TIMEOUT, valid).await.ok()?.ok()?;

        Some(lease.expiry_ms(task_lease_ms))
    }

    /// Whether the node's own lease is valid. A task's lease may last longer.
    pub(crate) fn is_node_lease_valid(&self) -> bool {
        self.is_valid(0)
    }

    pub(crate) fn is_valid(&self, task_lease_ms: u64) -> bool {
        self.current().expiry_ms(task_lease_ms) > boot_ms()
    }

    /// For how long at least the node hasn't heard from a leader.
    pub(crate) fn silence_ms(&self) -> u64 {
        self.current().silence_ms(boot_ms())
    }

    fn update(&self, change: impl FnOnce(&mut NodeLease)) {
        self.lease.send_modify(|lease| {
            change(lease);

            let is_saved = self.is_assignment_saved.load(Ordering::Relaxed)
                && write_json(&self.path, &(&self.boot_id, *lease)).is_ok();
            if !is_saved && let Err(error) = remove_file(&self.path) {
                tracing::error!("failed to discard the saved lease: {error:#}");
            }
        });
    }
}
