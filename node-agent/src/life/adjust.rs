//! Gives containers other limits and larger volumes while they run.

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

/// The pause before this is tried again, because the container uses more than its new limit, is being moved, or isn't there yet.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Gives a container what its assignment says, as soon as that is possible.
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
            Err(error) => format!("it keeps what it had: {error:#}"),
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

/// Returns what a user should know of it, or `None` if it is too early.
fn adjust_now(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Result<Option<String>> {
    let cgroup = machine.cgroups.instance(&runtime_id(id));
    // What is being made may still get the old limits, and the end of a copy puts an old quota back.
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
