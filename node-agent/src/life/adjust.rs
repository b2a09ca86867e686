//! In-place resize: changes the resource limits and volume sizes of running containers.

use super::Life;
use super::bundle::limits;
use crate::instance::{Member, grow_in_use, runtime_id};
use crate::machine::Machine;
use crate::send::is_throttled;
use crate::volumes::is_carried;
use agent_core::{Event, has_the_same};
use anyhow::Result;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use std::time::Duration;

/// Delay before retrying a resize, when the container exceeds its new limit, is being migrated or doesn't
/// exist yet.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Applies the assigned resource limits and volume sizes to an instance, retrying until it succeeds.
pub(crate) async fn adjust(life: Life, id: InstanceId) {
    let mut said = String::new();
    while let Some(task) = assigned(&life, &id) {
        let (own, wanted) = (id.clone(), task.clone());
        let is_settled = !is_carried(&life.node.assignment(), &id.task);
        let adjusted = life
            .machine
            .blocking(move |machine| if is_settled { adjust_now(machine, &own, &wanted) } else { Ok(None) })
            .await;
        let message = match &adjusted {
            Ok(message) => message.clone().unwrap_or_default(),
            Err(error) => format!("failed to resize, keeping the previous resources: {error:#}"),
        };
        if message != said {
            tracing::info!(instance = %id, "{message}");
            life.node.happened(&id, Event::Adjusted { message: message.clone() }).await;
            said = message;
        }
        let is_done = matches!(adjusted, Ok(Some(_)));
        if is_done && assigned(&life, &id).is_none_or(|now| has_the_same(&now, &task)) {
            return;
        }
        if !is_done {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Attempts the resize once. Returns a status message for the user (possibly empty), or `None` if it must be
/// retried later.
fn adjust_now(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Result<Option<String>> {
    let cgroup = machine.cgroups.instance(&runtime_id(id));
    // A container being created may still get the old limits, and a throttled pre-copy restores the old CPU
    // quota when it ends.
    if !cgroup.exists() || is_throttled(machine, id) {
        return Ok(None);
    }
    let waits = grow_in_use(machine, &task.volumes)?;
    for (member, own) in
        Member::all_of(id, task).iter().filter(|(member, _)| member.finished(machine).is_none())
    {
        let (cgroup, resources) =
            (machine.cgroups.instance(&runtime_id(member)), own.template.container().resources);
        if !cgroup.exists() {
            return Ok(None);
        }
        cgroup
            .replace_limits(&limits(resources, machine.cpu_limit_millis()))
            .map_err(|error| member.blame(error.into()))?;
    }
    Ok(Some(waits.unwrap_or_default()))
}

fn assigned(life: &Life, id: &InstanceId) -> Option<TaskAssignment> {
    let assignment = life.node.assignment();
    assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch).cloned()
}
