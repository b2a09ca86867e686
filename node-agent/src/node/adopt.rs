//! Adopts the containers left by a previous agent process.
//!
//! Adoption only inspects containers, with three exceptions: it kills sidecars that outlived their
//! main container, freezes those that an interrupted pause missed, and syncs the writes of tasks
//! that have completed. Half-created instances count as failed, and are removed or recreated once a
//! leader has sent an assignment.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use dray_agent_core::observed::LocalMigration;
use dray_agent_core::{Instance, InstanceStage, ObservedState, PauseState};
use dray_host::clock::unix_ms;
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use dray_runtime::{Adopted, Container, ContainerPhase, RestoreHook, ShimState, UnsupportedShim};
use futures::future::join_all;
use tokio::time::timeout;

use super::ActionContext;
use crate::handle::NodeMessage;
use crate::instance::{
    active_containers, close_volumes_except, exit_cause, instance_of, reconnect_to_shim, runtime_id,
};
use crate::lifecycle::{
    exit_info, kill_sidecars, needs_output_sync, observe_containers, recover_pause, sync_output,
    watch, watch_sidecars,
};
use crate::machine::Machine;
use crate::probe::task_health;
use crate::receive::spawn_postcopy_fetch;
use crate::send::lift_throttle;

/// Failure message for operations that an agent restart interrupted.
const AGENT_RESTARTED: &str = "interrupted by a restart of the node agent";
/// Failure message for a container of which only the directory is left.
const NO_RECORD: &str = "the container is gone without an exit status, as after a reboot";

/// How long a restarted agent waits for a container's shim (parent process) to respond. Generous
/// for a working shim, and a small part of a lease, since a stuck one delays the agent's start.
const SHIM_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before inspecting a task's containers again when their state could not be determined.
/// Balances how long the task stays unmanaged against the attempts on a stuck shim.
const REINSPECT_DELAY: Duration = Duration::from_secs(1);

/// Inspects the containers of every task on this node and returns the observed state.
pub(crate) async fn adopt_instances(
    context: &ActionContext,
    assignment: &Assignment,
) -> Result<ObservedState> {
    // Include sidecars: the previous agent may have died while replacing their main container.
    let mut ids = BTreeSet::new();
    for name in context.lifecycle.machine.runtime.list().context("failed to list containers")? {
        match instance_of(name.as_str()) {
            Some(id) => {
                ids.insert(id);
            }
            None => {
                tracing::warn!("ignoring container {name}: its name is not a valid instance ID")
            }
        }
    }

    let instances = join_all(ids.iter().map(|id| inspect(context, id, assignment))).await;
    let observed = ObservedState { instances: ids.iter().cloned().zip(instances).collect() };

    // The previous agent may have died halfway through removing an instance. Release the veth
    // interfaces and the volumes of instances whose containers no longer exist.
    sweep_links(&context.lifecycle.machine, &observed).await;

    // Releasing deletes a partially received volume, unless the assignment still lists it.
    let kept_volumes = assignment.volumes.keys().cloned().collect();
    let close_others = move |machine: &Machine| close_volumes_except(machine, &ids, &kept_volumes);
    if let Err(error) = context.lifecycle.machine.blocking(close_others).await {
        tracing::warn!("failed to release the volumes of removed containers: {error:#}");
    }

    Ok(observed)
}

/// Determines a task instance's state from its containers' shims. If that is inconclusive, the
/// agent's main loop is notified later to inspect it again.
pub(crate) async fn inspect(
    context: &ActionContext,
    id: &InstanceId,
    assignment: &Assignment,
) -> Instance {
    let machine = &context.lifecycle.machine;
    let mut instance = adopt_from_shims(context, id, assignment).await;

    if matches!(instance.stage, InstanceStage::Exited | InstanceStage::Failed) {
        // Sidecars that have outlived their main container are killed, not adopted.
        kill_sidecars(machine, id);
        // If another container's exit or a kill by the agent ended the task, the previous agent
        // recorded that cause in a file. Report the cause instead of the main container's exit.
        if let Some(cause) = exit_cause(machine, id) {
            instance = Instance {
                stage: InstanceStage::Exited,
                last_exit: Some(cause.exit),
                message: cause.to_string(),
                has_run: true,
                ..instance
            };
        }
    }

    // A task that has completed may be reported as such only once its writes are on disk.
    let task = assignment.task(id);
    if instance.last_exit.is_some_and(|exit| needs_output_sync(machine, id, task, &exit)) {
        instance = inspect_again_after_sync(context, id, task.cloned());
    }

    // So far, `instance` describes the task as a whole. Add the status of each container.
    observe_containers(machine, id, &mut instance);
    tracing::info!(instance = %id, stage = ?instance.stage, "adopted");
    instance
}

/// Returns a task's state as its shims report it, and starts watching the task if it is alive.
async fn adopt_from_shims(
    context: &ActionContext,
    id: &InstanceId,
    assignment: &Assignment,
) -> Instance {
    let machine = &context.lifecycle.machine;
    let query_shims = async {
        let main = reconnect_to_shim(machine, id).await?;
        let sidecars = sidecar_states(machine, id).await?;
        anyhow::Ok((main, sidecars))
    };
    match timeout(SHIM_REPLY_TIMEOUT, query_shims).await {
        Ok(Ok((Adopted::Live(container, state), sidecars))) => {
            let task_state = merge_states(*state, &sidecars);
            adopt_live(context, id, &container, &task_state, assignment)
        }
        Ok(Ok((Adopted::Dead(state), _))) => exited_instance(state.as_deref()),
        Ok(Err(error)) => failed_instance(format!("{error:#}")),
        Err(_timeout) => Instance {
            message: unsupported_shim(machine, id).map(|why| why.to_string()).unwrap_or_default(),
            ..inspect_again_later(context, id)
        },
    }
}

/// Finds a container of the task whose shim has recorded an unsupported protocol version.
fn unsupported_shim(machine: &Machine, id: &InstanceId) -> Option<UnsupportedShim> {
    let members = active_containers(machine, id).ok()?;
    members.iter().find_map(|member| machine.last_state(member).ok()??.check_protocol().err())
}

/// The states of a task's unfinished sidecars and init containers. An entry is `None` if the
/// container's shim has exited.
async fn sidecar_states(machine: &Machine, id: &InstanceId) -> Result<Vec<Option<ShimState>>> {
    let mut states = Vec::new();
    for member in active_containers(machine, id)?.iter().skip(1) {
        states.push(match reconnect_to_shim(machine, member).await? {
            Adopted::Live(_, state) => Some(*state),
            Adopted::Dead(_) => None,
        });
    }
    Ok(states)
}

/// Merges the states of a task's containers into one. The task counts as restored only when all its
/// containers are.
fn merge_states(mut main: ShimState, sidecars: &[Option<ShimState>]) -> ShimState {
    for sidecar in sidecars {
        main.loading_pages |=
            main.exit.is_none() && sidecar.as_ref().is_some_and(|state| state.loading_pages);
        if main.held == Some(RestoreHook::PostRestore) {
            main.held = match sidecar {
                Some(state) if state.started_at_ms.is_some() => main.held,
                Some(state) if state.phase == ContainerPhase::Restoring => state.held,
                // Treat this as an interrupted restore.
                Some(_) | None => Some(RestoreHook::SetupNamespaces),
            };
        }
    }

    main
}

/// Marks a task instance's state as unknown and schedules another inspection. No action may be
/// taken on the instance until then.
fn inspect_again_later(context: &ActionContext, id: &InstanceId) -> Instance {
    let lifecycle = context.lifecycle.clone();
    let id = id.clone();
    tokio::spawn(async move {
        tokio::time::sleep(REINSPECT_DELAY).await;
        // Ignore the result: the node actor inspects the instance itself.
        let _ = reconnect_to_shim(&lifecycle.machine, &id).await;
        lifecycle.node.send(NodeMessage::ShimResolved(id)).await;
    });
    Instance::new(InstanceStage::Unresponsive, unix_ms())
}

/// Marks a completed task's state as unknown until its writes are synced. That can take too long
/// for the node actor to wait.
fn inspect_again_after_sync(
    context: &ActionContext,
    id: &InstanceId,
    task: Option<TaskAssignment>,
) -> Instance {
    let lifecycle = context.lifecycle.clone();
    let id = id.clone();
    tokio::spawn(async move {
        if let Err(error) = sync_output(&lifecycle, &id, task.as_ref()).await {
            tracing::warn!(instance = %id, "failed to sync the task's writes; retrying: {error:#}");
            tokio::time::sleep(REINSPECT_DELAY).await;
        }
        lifecycle.node.send(NodeMessage::ShimResolved(id)).await;
    });
    Instance::new(InstanceStage::Unresponsive, unix_ms())
}

/// Starts watching a task whose main container's shim responds, and returns its observed state.
/// `state` is merged from all its containers. Its `held` is the CRIU hook in which a restore waits;
/// at `PostRestore` the processes are complete, and wait for the commit.
fn adopt_live(
    context: &ActionContext,
    id: &InstanceId,
    container: &Container,
    state: &ShimState,
    assignment: &Assignment,
) -> Instance {
    if state.phase == ContainerPhase::Restoring && state.held.is_none() {
        // CRIU continues without the agent. Soon it will either wait in its last hook, or the
        // container will be running.
        return inspect_again_later(context, id);
    }

    if let Err(error) = watch_containers(context, id, container, state) {
        tracing::warn!(instance = %id, "{error:#}");
        return inspect_again_later(context, id);
    }

    // The previous agent may have died while it throttled the task for a pre-copy. A container that
    // CRIU is restoring gets its limits when it resumes.
    if state.held.is_none()
        && let Err(error) = lift_throttle(&context.lifecycle.machine, id)
    {
        tracing::warn!(instance = %id, "{error:#}");
    }

    let mut instance = instance_in_phase(&context.lifecycle.machine, id, state, assignment);
    instance.health = task_health(&context.lifecycle.machine, id);
    instance.filling_memory = state.loading_pages;
    instance.has_run |= state.phase == ContainerPhase::Running;

    // Continue an interrupted post-copy.
    if state.loading_pages {
        spawn_postcopy_fetch(&context.target, id);
    }

    instance
}

/// Starts the threads that watch a task's containers, unless they have nothing to watch.
fn watch_containers(
    context: &ActionContext,
    id: &InstanceId,
    main: &Container,
    state: &ShimState,
) -> Result<()> {
    // A start or restore that was interrupted earlier counts as failed, so its sidecars need no
    // watchers.
    let is_started =
        state.phase == ContainerPhase::Running || state.held == Some(RestoreHook::PostRestore);
    if is_started {
        watch_sidecars(&context.lifecycle, id)?;
    }

    if state.phase != ContainerPhase::Exited {
        watch(context.lifecycle.clone(), id.clone(), main)?;
    }
    Ok(())
}

/// Returns the observed state that follows from the phase of a task's containers. Also completes a
/// pause that the previous agent has begun.
fn instance_in_phase(
    machine: &Machine,
    id: &InstanceId,
    state: &ShimState,
    assignment: &Assignment,
) -> Instance {
    match state.phase {
        ContainerPhase::Running => {
            // The shim's `paused` means that the agent holds the freezer, for whatever reason.
            let is_frozen_by_agent = state.paused;
            let is_paused_by_user = recover_pause(machine, id, is_frozen_by_agent);
            if is_paused_by_user {
                let running = Instance::new(InstanceStage::Running, unix_ms());
                Instance { pause: PauseState::On, ..running }
            } else if is_frozen_by_agent {
                // The container was frozen for a migration or checkpoint. The leader's next
                // assignment decides whether it is thawed.
                Instance::new(InstanceStage::Frozen, unix_ms())
            } else {
                Instance::new(InstanceStage::Running, state.started_at_ms.unwrap_or_else(unix_ms))
            }
        }
        // The restore is complete, and waits for the commit.
        ContainerPhase::Restoring if state.held == Some(RestoreHook::PostRestore) => {
            incoming_instance(InstanceStage::Held, id, assignment, None)
        }
        // The agent's restart interrupted the preparation or the restore, and neither is continued.
        ContainerPhase::Restoring | ContainerPhase::Prepared | ContainerPhase::Empty => {
            incoming_instance(InstanceStage::Broken, id, assignment, Some(AGENT_RESTARTED))
        }
        // The previous agent created the container, but died before starting it.
        ContainerPhase::Created => failed_instance(AGENT_RESTARTED.into()),
        ContainerPhase::Exited => exited_instance(Some(state)),
    }
}

/// The observed state of a task instance that was migrating to this node when the agent restarted.
fn incoming_instance(
    stage: InstanceStage,
    id: &InstanceId,
    assignment: &Assignment,
    failure: Option<&str>,
) -> Instance {
    let mut instance = Instance::new(stage, unix_ms());
    let migration =
        assignment.migrations.values().find(|m| m.side == Side::Target && m.task.task == id.task);
    let failure = failure.map(Into::into);
    instance.migration =
        migration.map(|m| LocalMigration { failure, ..LocalMigration::new(m.migration) });
    instance
}

/// The observed state of a task instance whose container, or its shim (parent process), has exited.
fn exited_instance(state: Option<&ShimState>) -> Instance {
    let Some(state) = state else { return failed_instance(NO_RECORD.into()) };
    let (exit, reason) = exit_info(state.exit.clone());
    let mut instance = Instance::new(InstanceStage::Exited, exit.at_ms);
    instance.last_exit = Some(exit);
    instance.message = reason.unwrap_or_default();
    instance.consecutive_exits = 1;
    instance.has_run = state.started_at_ms.is_some();
    instance
}

fn failed_instance(message: String) -> Instance {
    Instance { message, ..Instance::new(InstanceStage::Failed, unix_ms()) }
}

/// Deletes the veth interfaces of task instances that no longer exist.
async fn sweep_links(machine: &Machine, observed: &ObservedState) {
    let Ok(network) = machine.network() else { return };
    let known: BTreeSet<String> =
        observed.instances.keys().map(|id| runtime_id(id).to_string()).collect();
    let ends = network.host_ends().await.unwrap_or_default();
    for end in
        ends.iter().filter(|end| end.instance.as_ref().is_none_or(|name| !known.contains(name)))
    {
        if let Err(error) = network.delete_host_end(end).await {
            tracing::warn!(
                link = end.link,
                "failed to delete stale veth link: {:#}",
                anyhow!(error)
            );
        }
    }
}
