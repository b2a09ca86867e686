//! Container leases: how long a container may run without leader contact. The shim freezes the container when
//! its lease expires.

use super::Lifecycle;
use crate::instance::{InstanceContainer, active_containers};
use anyhow::{Context as _, Result};
use container_runtime::Adopted;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

/// Returns a task's lease expiry in milliseconds since boot, or `None` if the task needs no lease because it
/// never restarts on another node. If the lease has expired, waits briefly for a renewal.
pub(crate) async fn lease(lifecycle: &Lifecycle, task: &TaskAssignment) -> Result<Option<u64>> {
    if !task.on_node_loss.is_leased() {
        return Ok(None);
    }
    let lease = lifecycle.contact.lease(task.lease_ms).await;
    Ok(Some(lease.context("node lease expired: no recent contact with a scheduler")?))
}

/// Sends the node's current lease expiry to the shims of a task's containers. A shim freezes its container
/// when the lease expires.
pub(crate) async fn renew(lifecycle: Lifecycle, id: InstanceId, expires_ms: u64) {
    let renewed = lifecycle.machine.blocking_for(&id, move |machine, id| {
        let renew = |member: &InstanceContainer| {
            if let Adopted::Live(container, _) = machine.adopt(member)? {
                container.lease(Some(expires_ms))?;
            }
            Ok(())
        };
        // Renew all leases before checking for errors, so that one failing shim doesn't affect the others.
        let renewed: Vec<Result<()>> = active_containers(machine, id)?.iter().map(renew).collect();
        renewed.into_iter().collect::<Result<()>>()
    });
    if let Err(error) = renewed.await {
        tracing::debug!(instance = %id, "failed to renew lease: {error:#}");
    }
}
