//! In-place resize: changes the resource limits and volume sizes of running containers.

use std::time::Duration;

use anyhow::Result;
use dray_agent_core::{InstanceEvent, has_same_resources};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

use super::Lifecycle;
use super::bundle::{limits, oom_score_adj};
use crate::instance::{InstanceContainer, grow_mounted_volumes, update_oom_score};
use crate::machine::Machine;
use crate::send::is_throttled;
use crate::storage::volumes::is_in_transfer;

/// Delay before retrying a resize, when the container exceeds its new limit, is being migrated or
/// doesn't exist yet. Long, because none of these passes quickly, and an attempt may make the
/// kernel reclaim memory.
const RESIZE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The outcome of an attempt to resize a task, other than a failure.
enum ResizeOutcome {
    /// `note` tells the user of a volume that grows only when the task restarts.
    Applied {
        note: Option<String>,
    },
    RetryLater,
}

/// Applies the assigned resource limits and volume sizes to a running task, retrying until it
/// succeeds.
pub(crate) async fn resize(lifecycle: Lifecycle, id: InstanceId) {
    let mut last_message = String::new();
    while let Ok(task) = lifecycle.node.task(&id) {
        // A migration or checkpoint changes the limits itself, so the attempt must wait for its
        // end.
        let outcome = if is_in_transfer(&lifecycle.node.assignment(), &id.task) {
            Ok(ResizeOutcome::RetryLater)
        } else {
            let task = task.clone();
            lifecycle
                .machine
                .blocking_for(&id, move |machine, id| try_resize(machine, id, &task))
                .await
        };

        // An empty message clears the one that the task's status shows.
        let message = match &outcome {
            Ok(ResizeOutcome::Applied { note }) => note.clone().unwrap_or_default(),
            Ok(ResizeOutcome::RetryLater) => String::new(),
            Err(error) => format!("failed to resize, keeping the previous resources: {error:#}"),
        };
        if message != last_message {
            tracing::info!(instance = %id, "{message}");
            lifecycle
                .node
                .send_event(&id, InstanceEvent::Resized { message: message.clone() })
                .await;
            last_message = message;
        }

        if !matches!(outcome, Ok(ResizeOutcome::Applied { .. })) {
            tokio::time::sleep(RESIZE_RETRY_DELAY).await;
            continue;
        }

        // If the resources have changed again during the attempt, the next one follows at once.
        let has_changed_again =
            lifecycle.node.task(&id).is_ok_and(|latest| !has_same_resources(&latest, &task));
        if !has_changed_again {
            return;
        }
    }
}

/// Makes one attempt to apply a task's new resource limits and volume sizes.
fn try_resize(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Result<ResizeOutcome> {
    let cgroup = machine.cgroup(id);
    // Retry later if the new limits could be overwritten: a container that has no cgroup yet may
    // still be created with the old limits, and a throttled pre-copy restores the old CPU quota
    // when it ends.
    if !cgroup.exists() || is_throttled(machine, id) {
        return Ok(ResizeOutcome::RetryLater);
    }

    let needs_restart_note = grow_mounted_volumes(machine, &task.volumes)?;

    let containers = InstanceContainer::containers(id, task);
    let unfinished =
        containers.iter().filter(|(container, _)| container.finished(machine).is_none());
    for (container, spec) in unfinished {
        let cgroup = machine.cgroup(container);
        if !cgroup.exists() {
            return Ok(ResizeOutcome::RetryLater);
        }

        cgroup
            .replace_limits(&limits(spec.resources, machine.cpu_limit_millis()))
            .map_err(|error| container.error_context(error.into()))?;

        // Limits that an earlier migration has saved would otherwise be restored over the new ones.
        container.forget_saved_limits(machine)?;

        // The new limits apply even if the node may not lower a score.
        let score = oom_score_adj(spec.resources, machine.about.capacity.memory_bytes);
        if let Err(error) = update_oom_score(machine, container, score) {
            tracing::warn!(instance = %container, "failed to update the OOM score: {error:#}");
        }
    }

    Ok(ResizeOutcome::Applied { note: needs_restart_note })
}
