//! Restarts one container of a task while the others keep running.
//!
//! The task's user and network namespaces live as long as any of its containers. A restarted
//! sidecar joins those of the main container, and a restarted main container those of a sidecar.
//! Network, volumes and init containers are left alone.

use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_agent_core::multi_container::{ExitCause, SidecarExit};
use dray_migration::SharedNamespaces;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_runtime::{Container, ContainerPhase, ContainerRole};
use tokio::sync::oneshot;

use super::multi_container::watch_sidecar;
use super::plan::{ContainerPlan, plan_containers};
use super::remove::{Retention, delete};
use super::run::ContainerRun;
use super::watch::sigkill_exit;
use super::{Lifecycle, wait_for_lease, watch_after};
use crate::instance::{
    InstanceContainer, VolumeContents, active_containers, exit_cause, live_container, runtime_id,
};
use crate::machine::{Machine, blocking};
use crate::probe;

/// Delay before retrying a failed sidecar stop or restart. Balances the sidecar's outage against
/// the attempts during a lasting failure.
const SIDECAR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Finds a running sidecar whose namespaces the restarted main container can join. `None` means
/// that the whole task must restart.
pub(super) async fn surviving_sidecar(
    lifecycle: &Lifecycle,
    id: &InstanceId,
) -> Result<Option<InstanceContainer>> {
    if !lifecycle.with_surviving_sidecars.lock().contains_key(id) {
        return Ok(None);
    }

    lifecycle.machine.blocking_for(id, find_surviving_sidecar).await
}

fn find_surviving_sidecar(machine: &Machine, id: &InstanceId) -> Result<Option<InstanceContainer>> {
    let is_running = |member: &InstanceContainer| {
        live_container(machine, member).is_ok_and(|(_, state)| {
            state.phase == ContainerPhase::Running && !state.paused && !state.loading_pages
        })
    };

    // The first container is the main one.
    let sidecars = active_containers(machine, id)?.split_off(1);
    // The sidecars are kept only if all of them run, and nothing has ended the task as a whole.
    let is_task_intact = exit_cause(machine, id).is_none() && sidecars.iter().all(is_running);
    if !is_task_intact {
        return Ok(None);
    }
    Ok(sidecars.into_iter().next())
}

/// Replaces a task's main container while its sidecars keep running. The new container's exit is
/// not reported until `start_reported` fires.
pub(super) async fn restart_main(
    lifecycle: &Lifecycle,
    sidecar: &InstanceContainer,
    task: &TaskAssignment,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    let id = &sidecar.instance;
    // The first plan is the main container's.
    let mut plan =
        plan_containers(lifecycle, id, task, VolumeContents::InUse).await?.swap_remove(0);
    plan.bundle.role =
        ContainerRole::Secondary { main: runtime_id(sidecar), shares: SharedNamespaces::Network };

    let container = recreate_container(lifecycle, task, plan).await?;
    watch_after(start_reported, lifecycle.clone(), id.clone(), &container)?;
    lifecycle.run_tracked(id, move |_| Ok(container.start()?)).await?;
    lifecycle.with_surviving_sidecars.take(id);

    Ok(())
}

/// Stops a sidecar that has failed its health probe. The thread that watches for its exit schedules
/// the restart.
pub(crate) async fn stop_sidecar(lifecycle: &Lifecycle, id: &InstanceId, name: &str) {
    let stop = async {
        let (member, own) = InstanceContainer::named(id, &lifecycle.node.task(id)?, name)?;
        let run = ContainerRun::current(lifecycle, &member)?;
        probe::run_pre_stop(&lifecycle.machine, &lifecycle.node, member.clone(), own).await;
        // Don't use `run_tracked`: removing the instance must not wait for the grace period.
        blocking(move || run.stop(&[member])).await
    };
    if let Err(error) = stop.await {
        tracing::warn!(instance = %id, "failed to stop sidecar {name}: {error:#}");
        tokio::time::sleep(SIDECAR_RETRY_DELAY).await;
    }
}

/// Replaces a sidecar that has exited. A failure counts as another exit, so it is retried after a
/// longer backoff.
pub(crate) async fn restart_sidecar(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    name: &str,
) {
    let Ok((sidecar, container_task)) = InstanceContainer::named(id, task, name) else { return };
    // Only a sidecar that has exited and is waiting out its backoff is restarted.
    let Some(backoff) = sidecar.finished(&lifecycle.machine).and_then(|finished| finished.restart)
    else {
        return;
    };
    let earlier_exits = backoff.consecutive_exits;

    let restarted =
        try_restart_sidecar(lifecycle, task, &sidecar, &container_task, earlier_exits).await;
    if let Err(error) = restarted {
        tracing::warn!(instance = %sidecar, "failed to restart the sidecar: {error:#}");
        let reason = format!("failed to restart: {error:#}");
        record_failed_restart(lifecycle, sidecar, earlier_exits, reason).await;
    }

    let health = probe::task_health(&lifecycle.machine, id);
    lifecycle.node.send_event(id, InstanceEvent::HealthChanged(health)).await;
}

/// Creates a sidecar again, starts it and watches it. `container_task` is the task with its
/// template reduced to this one container.
async fn try_restart_sidecar(
    lifecycle: &Lifecycle,
    task: &TaskAssignment,
    member: &InstanceContainer,
    container_task: &TaskAssignment,
    earlier_exits: u32,
) -> Result<()> {
    let id = &member.instance;
    let plans = plan_containers(lifecycle, id, task, VolumeContents::InUse).await?;
    let plan = plans
        .into_iter()
        .find(|plan| plan.member == *member)
        .context("the task has no such sidecar")?;
    let container = recreate_container(lifecycle, task, plan).await?;
    probe::init_container_health(&lifecycle.machine, member, container_task).await;

    let sidecar = member.clone();
    let thread_lifecycle = lifecycle.clone();
    let start = move |machine: &Machine| {
        // Carry the number of consecutive exits over to the new container, so that the backoff
        // keeps growing if it exits again.
        sidecar.record_earlier_exits(machine, earlier_exits)?;
        container.start()?;
        watch_sidecar(&thread_lifecycle, sidecar, &container)
    };
    lifecycle.run_tracked(id, start).await?;
    Ok(())
}

/// Replaces a container with a newly created one, keeping the old log as the previous log.
async fn recreate_container(
    lifecycle: &Lifecycle,
    task: &TaskAssignment,
    plan: ContainerPlan,
) -> Result<Container> {
    let id = plan.member.instance.clone();
    let lease = wait_for_lease(lifecycle, task).await?;
    let retention = Retention::for_restart(task);
    let replace = move |machine: &Machine| {
        delete(machine, &plan.member, retention)?;
        let container = plan.create(machine)?;
        container.lease(lease)?;
        Ok(container)
    };
    lifecycle.run_tracked(&id, replace).await
}

/// Records a failed restart as another exit of the sidecar, which schedules the next attempt.
/// `earlier_exits` is the number of consecutive exits before it.
async fn record_failed_restart(
    lifecycle: &Lifecycle,
    member: InstanceContainer,
    earlier_exits: u32,
    reason: String,
) {
    let id = member.instance.clone();
    let thread_lifecycle = lifecycle.clone();
    let record_exit =
        move |_: &Machine| kill_and_record_exit(&thread_lifecycle, &member, earlier_exits, reason);
    if let Err(error) = lifecycle.run_tracked(&id, record_exit).await {
        tracing::warn!(instance = %id, "failed to schedule the sidecar's next restart: {error:#}");
        // No new backoff was recorded, so wait here, or the restart would be retried at once.
        tokio::time::sleep(SIDECAR_RETRY_DELAY).await;
    }
}

fn kill_and_record_exit(
    lifecycle: &Lifecycle,
    member: &InstanceContainer,
    earlier_exits: u32,
    reason: String,
) -> Result<()> {
    // Kill whatever has started. This fails if the restart never created the cgroup.
    let _ = lifecycle.machine.cgroup(member).kill_all();

    // There is no exit status to record, so the sidecar counts as killed by SIGKILL.
    let cause =
        ExitCause { container: member.name.clone(), exit: sigkill_exit(), reason: Some(reason) };
    let exited = SidecarExit {
        cause,
        failed_probe: false,
        stopped_with_task: false,
        ran: Duration::ZERO,
        earlier_exits,
    };
    ContainerRun::current(lifecycle, member)?.continue_or_stop_task(exited);
    Ok(())
}
