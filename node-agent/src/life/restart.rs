//! Restarts one container of a task while the others keep running.
//!
//! The task's user and network namespaces live as long as any of its containers. A restarted sidecar joins those of the main
//! container, and a restarted main container those of a sidecar. Network, volumes and init containers are left alone.

use super::companions::{Run, watch_companion};
use super::remove::{Rest, delete};
use super::start::{Plan, plans};
use super::watch::lost;
use super::{Life, lease, watch_when};
use crate::instance::{Contents, Member, active, cause, live, runtime_id};
use crate::machine::Machine;
use crate::probe;
use agent_core::Event;
use agent_core::several::{Cause, SidecarExit};
use anyhow::{Context as _, Result};
use container_checkpoint::Shares;
use container_runtime::{Container, Phase, Role};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use std::time::Duration;
use tokio::sync::oneshot;

/// Delay before retrying a failed sidecar stop or restart.
const SIDECAR_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Finds a running sidecar whose namespaces the restarted main container can join. `None` means that the
/// whole task must restart.
pub(super) async fn surviving_sidecar(life: &Life, id: &InstanceId) -> Result<Option<Member>> {
    if !life.survivors.lock().contains_key(id) {
        return Ok(None);
    }
    let id = id.clone();
    let find = move |machine: &Machine| {
        let runs = |member: &Member| {
            live(machine, member)
                .is_ok_and(|(_, state)| state.phase == Phase::Running && !state.paused && !state.filling)
        };
        let sidecars = active(machine, &id)?.split_off(1);
        let all_run = cause(machine, &id).is_none() && sidecars.iter().all(runs);
        Ok(sidecars.into_iter().next().filter(|_| all_run))
    };
    life.machine.blocking(find).await
}

/// Replaces the main container. The new container's exit is not reported until `told` fires.
pub(super) async fn restart_main(
    life: &Life,
    sidecar: &Member,
    task: &TaskAssignment,
    told: oneshot::Receiver<()>,
) -> Result<()> {
    let id = &sidecar.instance;
    let mut plan = plans(life, id, task, Contents::InUse).await?.swap_remove(0);
    plan.bundle.role = Role::Companion { main: runtime_id(sidecar), shares: Shares::Network };
    let container = replace(life, task, plan).await?;
    watch_when(told, life.clone(), id.clone(), &container)?;
    life.make(id, move |_| Ok(container.start()?)).await?;
    life.survivors.take(id);
    Ok(())
}

/// Stops a sidecar that has failed its probe. Its watcher schedules the restart.
pub(crate) async fn stop_sidecar(life: &Life, id: &InstanceId, name: &str) {
    let stop = async {
        let (member, _) = Member::named(id, &life.node.task(id)?, name)?;
        let run = Run::now(life, &member)?;
        // Don't use `make`: removing the instance must not wait for the grace period.
        life.machine.blocking(move |_| run.stop(&[member])).await
    };
    if let Err(error) = stop.await {
        tracing::warn!(instance = %id, "failed to stop sidecar {name}: {error:#}");
        tokio::time::sleep(SIDECAR_RETRY_PAUSE).await;
    }
}

/// Replaces a sidecar that has exited. A failure counts as another exit, so it is retried after a longer backoff.
pub(crate) async fn restart_sidecar(life: &Life, id: &InstanceId, task: &TaskAssignment, name: &str) {
    let Ok((member, own)) = Member::named(id, task, name) else { return };
    let Some(backoff) = member.finished(&life.machine).and_then(|finished| finished.restart) else { return };
    let restart = async {
        let plans = plans(life, id, task, Contents::InUse).await?;
        let plan = plans.into_iter().find(|plan| plan.member == member).context("container not found")?;
        let container = replace(life, task, plan).await?;
        probe::admit_one(&life.machine, &member, &own).await;
        let (member, watcher) = (member.clone(), life.clone());
        let start = move |machine: &Machine| {
            member.note_earlier_exits(machine, backoff.exits_in_a_row)?;
            container.start()?;
            watch_companion(&watcher, member, &container)
        };
        life.make(id, start).await
    };
    if let Err(error) = restart.await {
        tracing::warn!(instance = %member, "failed to restart the sidecar: {error:#}");
        fail(life, member, backoff.exits_in_a_row, format!("failed to restart: {error:#}")).await;
    }
    life.node.happened(id, Event::Examined(probe::standing(&life.machine, id))).await;
}

/// Replaces a container with a newly created one, keeping the old log as the previous log.
async fn replace(life: &Life, task: &TaskAssignment, plan: Plan) -> Result<Container> {
    let (id, lease) = (plan.member.instance.clone(), lease(life, task).await?);
    let replace = move |machine: &Machine| {
        delete(machine, &plan.member, Rest::Keep)?;
        let container = plan.create(machine)?;
        container.lease(lease)?;
        Ok(container)
    };
    life.make(&id, replace).await
}

async fn fail(life: &Life, member: Member, earlier_exits: u32, reason: String) {
    let (id, watcher) = (member.instance.clone(), life.clone());
    let fail = move |machine: &Machine| {
        let _never_created = machine.cgroups.instance(&runtime_id(&member)).kill_all();
        let cause = Cause { container: member.name.clone(), exit: lost(), reason: Some(reason) };
        let exited = SidecarExit { cause, failed_probe: false, ran: Duration::ZERO, earlier_exits };
        Run::now(&watcher, &member).map(|run| run.sidecar_exited(exited))
    };
    if let Err(error) = life.make(&id, fail).await {
        tracing::warn!(instance = %id, "failed to schedule the sidecar's next restart: {error:#}");
        tokio::time::sleep(SIDECAR_RETRY_PAUSE).await;
    }
}
