//! Creates containers, either to start them from their container image or to restore checkpointed
//! processes into them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_migration::restore::TcpRestoreMode;
use dray_migration::verify::VerifyMode;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_runtime::{Container, RestoreParams};
use tokio::sync::oneshot;

use super::completion::record_completions;
use super::lease::wait_for_lease;
use super::multi_container::{self, watch_sidecars};
use super::network::{connect, init_of};
use super::plan::{ContainerPlan, plan_containers};
use super::remove::{Retention, delete_containers};
use super::restart::{restart_main, surviving_sidecar};
use super::run::kill_sidecars;
use super::{Lifecycle, trial, watch_after};
use crate::instance::{
    VolumeContents, criu_logs, dump_dir, mount_used_volumes, recreate_dir, runtime_id,
};
use crate::machine::{Machine, blocking, searchable_dir};
use crate::network::floating_ips;

/// Creates and starts a task's containers from their images. Leftovers of an earlier run, except
/// running and complete sidecars, are removed first. The task's exit is not reported until
/// `start_reported` fires.
pub(crate) async fn start(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    // A sidecar may have completed unwatched: during a start that failed, or while the agent was
    // down. It must not run again.
    record_completions(lifecycle, id, task).await?;

    // If a sidecar still runs, only the main container is replaced, in that sidecar's namespaces.
    if let Some(sidecar) = surviving_sidecar(lifecycle, id).await? {
        return restart_main(lifecycle, &sidecar, task, start_reported).await;
    }

    delete_containers(lifecycle, id, Retention::for_restart(task)).await?;
    resume_replication(lifecycle, id, task).await?;

    lifecycle.machine.failpoint("starting").await?;
    floating_ips::check_unused(&lifecycle.machine, task).await?;

    // The main container is created first, because the others join its namespaces.
    let mut plans = plan_containers(lifecycle, id, task, VolumeContents::Local).await?;
    let main_plan = plans.remove(0);
    let main = lifecycle.run_tracked(id, move |machine| main_plan.create(machine)).await?;

    // The main container's init process has the task's network namespace.
    let init = init_of(&main).await?;
    connect(&lifecycle.machine, id, (task.ip, task.floating_ip), &init).await?;
    unblock_once_firewalled(lifecycle, id, task).await?;

    let started = start_containers(lifecycle, id, task, main, plans, start_reported).await;
    if let Err(error) = started {
        // The sidecars start before the main container, so they may be running without it.
        kill_sidecars(&lifecycle.machine, id);
        return Err(error);
    }

    announce_ip(lifecycle, id, task)
}

/// Mounts a task's existing volumes, so that they are replicated even if the task can't start.
async fn resume_replication(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    let instance = id.clone();
    let task = task.clone();
    lifecycle.run_tracked(id, move |machine| mount_used_volumes(machine, &instance, &task)).await
}

/// Waits until the firewall's rules cover a task, and only then lets traffic reach it.
async fn unblock_once_firewalled(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    lifecycle.policy.wait_for_firewall(id, task).await?;
    let unblocked = lifecycle.machine.network()?.unblock_ingress(&id.to_string(), task.ip).await;
    unblocked.context("failed to unblock the container's network")?;
    Ok(())
}

/// Runs a task's init containers and starts its sidecars (`secondaries`), and then starts its
/// `main` container, which is already created and connected.
async fn start_containers(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    main: Container,
    secondaries: Vec<ContainerPlan>,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    if !secondaries.is_empty() {
        // Init containers and sidecars use the network before the main container starts.
        announce_ip(lifecycle, id, task)?;
        multi_container::start(lifecycle, task, secondaries).await?;
    }

    // Start the main container last, so that a restarted agent that finds it running knows the
    // start completed. Its shim gets the lease first, so that it can freeze the container when the
    // lease expires.
    let lease = wait_for_lease(lifecycle, task).await?;
    // Watch for the container's exit from now on, but report it only after the start has been
    // reported. The agent would otherwise attribute the exit to an earlier run.
    watch_after(start_reported, lifecycle.clone(), id.clone(), &main)?;
    blocking(move || {
        main.lease(lease)?;
        Ok(main.start()?)
    })
    .await?;

    watch_sidecars(lifecycle, id)
}

fn announce_ip(lifecycle: &Lifecycle, id: &InstanceId, task: &TaskAssignment) -> Result<()> {
    if let Err(error) = lifecycle.machine.network()?.announce(task.ip) {
        tracing::warn!(
            instance = %id,
            "failed to announce the task's IP address: {:#}",
            anyhow::Error::from(error)
        );
    }
    Ok(())
}

/// Prepares a task's containers for a CRIU restore: creates everything except the processes, and
/// leaves each container's shim waiting for the checkpoint data.
pub(crate) async fn prepare_for_restore(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    connections: TcpRestoreMode,
) -> Result<()> {
    let machine = &lifecycle.machine;
    let criu = machine
        .criu
        .as_ref()
        .context("CRIU is not available on this node; run deploy/setup-host.sh")?;

    // Remove whatever an earlier attempt has left of this instance.
    delete_containers(lifecycle, id, Retention::KeepNothing).await?;
    // A trial instance never gets any traffic.
    if !trial::is_trial(id) {
        lifecycle.policy.wait_for_firewall(id, task).await?;
    }

    let verify = verify_mode(lifecycle).await;
    let assignment = lifecycle.node.assignment();
    // There is no migration, and so no downtime limit, if the task is restored from a checkpoint.
    let migration =
        assignment.migrations.values().find(|migration| migration.task.instance() == *id);
    let max_downtime =
        migration.and_then(|migration| migration.params.max_downtime_ms).map(Duration::from_millis);

    let mut plans = plan_containers(lifecycle, id, task, VolumeContents::Incoming).await?;
    if trial::is_trial(id) {
        plans = trial::isolate(lifecycle, task, plans).await?;
    }

    // Init containers have already finished, so only their logs are transferred.
    for plan in plans.into_iter().filter(|plan| !plan.is_init) {
        let (log_dir, log_level) = criu_logs(machine, &plan.member)?;
        let params = RestoreParams {
            criu: criu.program().into(),
            images_dir: dump_dir(machine, &plan.member),
            log_dir,
            log_level,
            connections,
            verify,
            max_downtime,
        };
        lifecycle
            .run_tracked(id, move |machine| prepare_container(machine, &plan, &params))
            .await?;
    }

    machine.failpoint("target-prepared").await
}

/// Creates one container without its processes, and an empty directory for CRIU's images.
fn prepare_container(
    machine: &Machine,
    plan: &ContainerPlan,
    params: &RestoreParams,
) -> Result<()> {
    let member = &plan.member;
    searchable_dir(&machine.config.run_dir.join("checkpoints"))?;
    recreate_dir(&params.images_dir)?;
    let container = machine.runtime.prepare_restore(&plan.bundle, params)?;

    member.record_io_limits(machine, plan.io)?;
    // The kernel charges CRIU's work to the container, so its limits are raised until it resumes.
    member.save_limits(machine)?;
    member.raise_limits(machine)?;

    let is_expected = container.instance() == &runtime_id(member);
    ensure!(is_expected, "the container's shim reported the ID of another container");
    Ok(())
}

/// How thoroughly restored processes are compared with the dumped ones. It is the same for
/// migrations and checkpoint restores.
async fn verify_mode(lifecycle: &Lifecycle) -> VerifyMode {
    let carrying = lifecycle.machine.failpoint("target-carrying").await;
    carrying.map_or(VerifyMode::WithoutCarrying, |()| lifecycle.machine.config.migration.verify)
}
