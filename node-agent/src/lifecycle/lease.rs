//! Container leases: how long a container may run without leader contact. The shim freezes the
//! container when its lease expires.

use anyhow::{Context as _, Result};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

use super::Lifecycle;
use crate::instance::{active_containers, runtime_id};
use crate::machine::Machine;

/// Returns a task's lease expiry in milliseconds since boot, or `None` if the task needs no lease
/// because it never restarts on another node. If the lease has expired, waits briefly for a
/// renewal.
pub(crate) async fn wait_for_lease(
    lifecycle: &Lifecycle,
    task: &TaskAssignment,
) -> Result<Option<u64>> {
    if !task.on_node_loss.is_leased() {
        return Ok(None);
    }
    let lease = lifecycle.contact.lease(task.lease_ms).await;
    Ok(Some(lease.context("node lease expired: no recent contact with a scheduler")?))
}

/// Sends the node's current lease expiry to the shims of a task's containers. A shim freezes its
/// container when the lease expires.
pub(crate) fn renew(machine: &Machine, id: &InstanceId, expires_ms: u64) {
    let members = match active_containers(machine, id) {
        Ok(members) => members,
        Err(error) => return tracing::debug!(instance = %id, "failed to renew lease: {error:#}"),
    };
    for member in members {
        if let Err(error) = machine.runtime.renew_lease(&runtime_id(&member), expires_ms) {
            tracing::debug!(instance = %member, "failed to renew lease: {error}");
        }
    }
}
