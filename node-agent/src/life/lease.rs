//! Until when a container may run without a leader. The container's shim is told, and freezes it at that moment.

use super::Life;
use crate::instance::{Member, active, runtime_id};
use anyhow::{Context as _, Result};
use container_runtime::Adopted;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

/// Until when a task may run, in boot milliseconds. `None` means for ever: the task never restarts on another node.
/// If the lease has ended, this waits a while for a new one.
pub(crate) async fn lease(life: &Life, task: &TaskAssignment) -> Result<Option<u64>> {
    if !task.on_node_loss.is_leased() {
        return Ok(None);
    }
    let lease = life.contact.lease().await;
    Ok(Some(lease.context("this node hasn't heard from a scheduler for too long")?))
}

/// Tells the end of the lease to an instance's shim.
pub(crate) async fn renew(life: Life, id: InstanceId) {
    let (name, contact) = (id.clone(), life.contact.clone());
    let renewed = life.machine.blocking(move |machine| {
        let renew = |member: &Member| {
            if let Adopted::Live(container, _) = machine.runtime.adopt(&runtime_id(member))? {
                container.lease(Some(contact.ends_ms()))?;
            }
            Ok(())
        };
        // One shim that fails must not cost the others their lease.
        let renewed: Vec<Result<()>> = active(machine, &name)?.iter().map(renew).collect();
        renewed.into_iter().collect::<Result<()>>()
    });
    if let Err(error) = renewed.await {
        tracing::debug!(instance = %id, "renew the lease: {error:#}");
    }
}
