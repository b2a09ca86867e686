//! Stores a container's probe results in a file in its shim's run directory.

use std::path::PathBuf;
use std::time::Duration;

use dray_agent_core::health::{HealthRecord, HealthStatus};
use dray_agent_core::multi_container::combined_health;
use dray_model::ids::InstanceId;

use crate::files::{read_json, write_json};
use crate::instance::{ContainerName, InstanceContainer, list_containers};
use crate::machine::Machine;

fn path(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.instance_run_dir(id).join("health.json")
}

/// Writes a container's probe results. If the write fails, a restarted agent assumes that the
/// container is healthy.
pub(crate) fn save_health(machine: &Machine, id: &impl ContainerName, record: &HealthRecord) {
    if let Err(error) = write_json(&path(machine, id), record) {
        tracing::warn!(instance = %id, "failed to save probe results: {error:#}");
    }
}

/// Extends the start period of a container's health probes by `by`, the time for which the
/// container was paused.
pub(crate) fn extend_start_period(machine: &Machine, id: &InstanceContainer, by: Duration) {
    let Some(mut record) = load_health(machine, id) else { return };
    record.results.since_ms += u64::try_from(by.as_millis()).unwrap_or_default();
    save_health(machine, id, &record);
}

/// Reads a container's probe results. Returns `None` if the file is missing or invalid.
pub(crate) fn load_health(machine: &Machine, id: &impl ContainerName) -> Option<HealthRecord> {
    read_json(&path(machine, id)).ok()?
}

/// A task's health, aggregated from the stored probe results of all its containers.
pub(crate) fn task_health(machine: &Machine, id: &InstanceId) -> HealthStatus {
    task_health_with(machine, id, None)
}

/// Returns a task's health, aggregated over its containers. Each container's status is read from
/// its file, except for the one in `known`, whose latest probe results may not be on disk.
pub(super) fn task_health_with(
    machine: &Machine,
    id: &InstanceId,
    known: Option<(&InstanceContainer, &HealthStatus)>,
) -> HealthStatus {
    let members =
        list_containers(machine, id).unwrap_or_else(|_| vec![InstanceContainer::main(id)]);
    let mut statuses = Vec::new();
    for member in &members {
        let health_status = match member.finished(machine) {
            None => probed_health(machine, member, known),
            Some(finished) => match finished.restart {
                // An exited sidecar that waits for its restart isn't probed. Use the status that
                // was recorded with its restart backoff.
                Some(backoff) => backoff.health,
                // A container that has finished for good doesn't count.
                None => continue,
            },
        };
        statuses.push((member.name.clone(), health_status));
    }

    // The health of a single container isn't labeled with its name.
    match statuses.as_slice() {
        [(_, only)] => only.clone(),
        several => combined_health(several.iter().cloned()),
    }
}

/// Returns the result of a container's probes: `known` if that is the container's, and otherwise
/// the recorded one.
fn probed_health(
    machine: &Machine,
    member: &InstanceContainer,
    known: Option<(&InstanceContainer, &HealthStatus)>,
) -> HealthStatus {
    match known {
        Some((known_member, health_status)) if known_member.number == member.number => {
            health_status.clone()
        }
        Some(_) | None => {
            load_health(machine, member).map(|record| record.status).unwrap_or_default()
        }
    }
}
