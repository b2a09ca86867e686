//! Container leases: how long a container may run without leader contact. The shim freezes the container when
//! its lease expires.

use super::Life;
use crate::instance::{Member, active, runtime_id};
use anyhow::{Context as _, Result};
use container_runtime::Adopted;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

/// Returns a task's lease expiry in milliseconds since boot, or `None` if the task needs no lease because it
/// never restarts on another node. If the lease has expired, waits briefly for a renewal.
pub(crate) async fn lease(life: &Life, task: &TaskAssignment) -> Result<Option<u64>> {
    if !task.on_node_loss.is_leased() {
        return Ok(None);
    }
    let lease = life.contact.lease().await;
    Ok(Some(lease.context("node lease expired: no recent contact with a scheduler")?))
}

/// Sends the current lease expiry to the shims of an instance.
pub(crate) async fn renew(life: Life, id: InstanceId) {
    let (name, contact) = (id.clone(), life.contact.clone());
    let renewed = life.machine.blocking(move |machine| {
        let renew = |member: &Member| {
            if let Adopted::Live(container, _) = machine.runtime.adopt(&runtime_id(member))? {
                container.lease(Some(contact.ends_ms()))?;
            }
            Ok(())
        };
        // Renew all leases before checking for errors, so that one failing shim doesn't affect the others.
        let renewed: Vec<Result<()>> = active(machine, &name)?.iter().map(renew).collect();
        renewed.into_iter().collect::<Result<()>>()
    });
    if let Err(error) = renewed.await {
        tracing::debug!(instance = %id, "failed to renew lease: {error:#}");
    }
}
