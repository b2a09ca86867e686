//! Lifecycle of a multi-container task. The node actor sees it as one instance that lives as long as its main
//! container.
//!
//! ```text
//! main container is created -> init containers run in order -> sidecars start -> main container starts
//! main container exits -> it restarts beside the sidecars (`restart`); or they are stopped and the task
//! exits
//! sidecar exits -> it restarts or finishes while the task runs on; or the task is stopped, with the sidecar
//! as the cause
//! ```

use super::sandbox::used_ids;
use super::start::ContainerPlan;
use super::stop::choose_signal;
use super::watch::{ExitInfo, exit_info, listen};
use super::{Lifecycle, lease, model_exit};
use crate::handle::NodeMessage;
use crate::instance::{
    ContainerName, InstanceContainer, active_containers, exit_cause, list_containers, live, record_exit_cause,
};
use crate::machine::{Machine, private_dir};
use crate::probe::{ProbeLocks, Prober, load_health, task_health, until_ready};
use anyhow::{Context as _, Result, anyhow};
use dray_agent_core::health::HealthStatus;
use dray_agent_core::multi_container::{
    ExitCause, ExitedContainer, SidecarExit, SidecarNeed, after_exit, sidecars_survive,
};
use dray_agent_core::{Instance, InstanceEvent};
use dray_image::ImageFiles;
use dray_migration::SharedNamespaces;
use dray_model::DesiredState;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Template;
use dray_model::task::{ContainerStatus, Exit};
use dray_runtime::{
    Adopted, Container, ContainerPhase, ContainerRole, ProcessHandle, ProcessId, ShimEvent, ShimState,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};

/// Timeout for a killed container to exit.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Configures the bundles of a multi-container task to share the main container's namespaces.
pub(super) fn share_namespaces(plans: &mut [ContainerPlan], template: &Template) -> Result<()> {
    let (main, others) = plans.split_first_mut().context("task has no containers")?;
    main.bundle.role = ContainerRole::Main;
    // The containers share one user namespace, which must map the IDs of all their images.
    for ContainerPlan { bundle, .. } in others.iter() {
        let ids = used_ids(bundle.user.as_deref(), ImageFiles::new(&bundle.layers))?;
        main.bundle.idmap = main.bundle.idmap.map(|map| map.with_high(ids));
    }
    for ContainerPlan { is_init, bundle, .. } in others {
        bundle.idmap = main.bundle.idmap;
        let shares = if template.share_process_namespace && !*is_init {
            SharedNamespaces::Processes
        } else {
            SharedNamespaces::Network
        };
        bundle.role = ContainerRole::Secondary { main: main.bundle.instance.clone(), shares };
    }
    Ok(())
}

/// Runs the init containers to completion, then starts the sidecars. If an init container fails, the error is
/// an [`ExitCause`].
pub(super) async fn start(
    lifecycle: &Lifecycle,
    task: &TaskAssignment,
    mut plans: Vec<ContainerPlan>,
) -> Result<()> {
    plans.sort_by_key(|plan| !plan.is_init);
    for plan in plans {
        let member = plan.member.clone();
        start_one(lifecycle, task, plan).await.map_err(|error| member.error_context(error))?;
    }
    Ok(())
}

async fn start_one(lifecycle: &Lifecycle, task: &TaskAssignment, plan: ContainerPlan) -> Result<()> {
    let (member, is_init) = (plan.member.clone(), plan.is_init);
    let lease = lease(lifecycle, task).await?;
    let start = move |machine: &Machine| {
        let container = plan.create(machine)?;
        container.lease(lease)?;
        container.start()?;
        Ok(container)
    };
    let container = lifecycle.run_tracked(&member.instance, start).await?;
    let (_, own) = InstanceContainer::named(&member.instance, task, &member.name)?;
    if is_init || task.template.is_dependency(&own.template.container().name) {
        wait_for(lifecycle, member, &container, &own).await
    } else {
        Ok(())
    }
}

/// Waits for an init container to exit, or for a sidecar that others depend on to become ready. `own` is the
/// task with its template reduced to this one container.
async fn wait_for(
    lifecycle: &Lifecycle,
    member: InstanceContainer,
    container: &Container,
    own: &TaskAssignment,
) -> Result<()> {
    let (id, is_init) = (member.instance.clone(), own.template.container().is_init);
    lifecycle.node.send(NodeMessage::ContainersChanged(id.clone())).await;
    let (sender, ended) = oneshot::channel();
    listen(member.clone(), container, ContainerRun::current(lifecycle, &member)?, |_, ended| {
        drop(sender.send(ended))
    })?;
    // A starting task can't migrate, so the probe needs no mutual exclusion with migrations.
    let prober = Prober::new(&lifecycle.machine, &lifecycle.node, &ProbeLocks::default());
    let (exit, reason) = tokio::select! {
        // Cancel-safe: dropping the future aborts a running probe. The container is watched again once the
        // task runs.
        ready = until_ready(&prober, &member, own), if !is_init => return ready,
        ended = ended => ended?,
    };
    let note = move |machine: &Machine| {
        if exit.success() && is_init {
            return member.record_finished(machine, &ExitedContainer { exit, restart: None });
        }
        anyhow::ensure!(!exit.success(), "the sidecar exited before becoming ready");
        let own = ExitCause { container: member.name, exit, reason };
        let cause = exit_cause(machine, &member.instance).unwrap_or(own);
        record_exit_cause(machine, &member.instance, &cause)?;
        live(machine, &member.instance)?.0.kill_all()?;
        Err(anyhow!(cause))
    };
    lifecycle.run_tracked(&id, note).await
}

/// Starts watching a task's unfinished sidecars and init containers for their exit.
pub(crate) fn watch_sidecars(lifecycle: &Lifecycle, id: &InstanceId) -> Result<()> {
    for member in active_containers(&lifecycle.machine, id)?.into_iter().skip(1) {
        match lifecycle.machine.adopt(&member)? {
            Adopted::Live(container, state) => {
                watch_sidecar(lifecycle, member, &container)?;
                // A previous agent process died while restarting this sidecar. Killing it triggers another
                // restart.
                if state.phase == ContainerPhase::Created {
                    container.kill_all()?;
                }
            }
            Adopted::Dead(state) => {
                let ended = exit_info(state.and_then(|state| state.exit));
                let run = ContainerRun::current(lifecycle, &member)?;
                tokio::task::spawn_blocking(move || run.handle_sidecar_exit(ended));
            }
        }
    }
    Ok(())
}

/// Watches a sidecar or init container until it exits. The returned receiver gets all other events from its
/// shim (parent process).
pub(crate) fn watch_sidecar(
    lifecycle: &Lifecycle,
    member: InstanceContainer,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let run = ContainerRun::current(lifecycle, &member)?;
    listen(member, container, run, ContainerRun::handle_sidecar_exit)
}

/// Kills the sidecars and init containers of a task whose main container is not running.
pub(crate) fn kill_sidecars(machine: &Machine, id: &InstanceId) {
    let kill = |member: &InstanceContainer| Ok(machine.cgroup(member).kill_all()?);
    if let Err(error) = active_containers(machine, id).and_then(|all| all.iter().skip(1).try_for_each(kill)) {
        tracing::warn!(instance = %id, "failed to kill the task's secondary containers: {error:#}");
    }
}

/// Gracefully stops sidecars that outlived their main container, if their task is being stopped.
pub(super) async fn stop_survivors(lifecycle: &Lifecycle, id: &InstanceId) -> Result<()> {
    let is_stopped = lifecycle.node.task(id).is_ok_and(|task| task.desired == DesiredState::Stop);
    if lifecycle.survivors.take(id).is_some() && is_stopped {
        let run = ContainerRun::current(lifecycle, &InstanceContainer::main(id))?;
        tokio::task::spawn_blocking(move || run.stop_sidecars()).await?;
    }
    Ok(())
}

/// A task's exit status: that of the container recorded as the cause, or else that of the main container.
pub(crate) fn task_exit(machine: &Machine, id: &InstanceId, main: ExitInfo) -> ExitInfo {
    exit_cause(machine, id).map_or(main, |cause| (cause.exit, Some(cause.to_string())))
}

/// Refreshes the container statuses of a multi-container task, and which of its sidecars must be started or
/// stopped, in the agent's observed state `instance`.
pub(crate) fn observe_containers(machine: &Machine, id: &InstanceId, instance: &mut Instance) {
    instance.update_containers(statuses(machine, id));
    let need = |(member, status): (InstanceContainer, &ContainerStatus)| {
        let need = match member.finished(machine) {
            Some(finished) => SidecarNeed::StartAt(finished.restart?.until_ms),
            None if status.running && load_health(machine, &member)?.restarts_alone => SidecarNeed::Stop,
            None => return None,
        };
        Some((member.name, need))
    };
    let all = list_containers(machine, id).into_iter().flatten().zip(&instance.containers);
    instance.sidecar_needs = all.skip(1).filter_map(need).collect();
}

/// Reads each container's status from its shim's state file. Empty for a single-container task.
fn statuses(machine: &Machine, id: &InstanceId) -> Vec<ContainerStatus> {
    let status = |member: InstanceContainer| {
        let state = recorded_state(machine, &member);
        let is_there = |state: &ShimState| {
            state.init.is_some_and(|init| matches!(ProcessHandle::open(init), Ok(Some(_))))
        };
        let running = state.as_ref().is_some_and(|state| {
            matches!(state.phase, ContainerPhase::Running | ContainerPhase::Restoring) && is_there(state)
        });
        let ready =
            running && load_health(machine, &member).is_some_and(|known| known.status == HealthStatus::Ready);
        // A main container that was killed because an init container failed has never run.
        let has_run = |state: &ShimState| state.started_at_ms.is_some() || exit_cause(machine, id).is_none();
        let finished = member.finished(machine).map(|finished| finished.exit);
        let last_exit = finished.or_else(|| Some(model_exit(&state.filter(has_run)?.exit?)));
        ContainerStatus { name: member.name, running, ready, last_exit }
    };
    list_containers(machine, id).into_iter().filter(|all| all.len() > 1).flatten().map(status).collect()
}

fn recorded_state(machine: &Machine, id: &impl ContainerName) -> Option<ShimState> {
    machine.last_state(id).ok()?
}

/// One run of a container, as seen by its watcher thread. A restarted container reuses the name, so a late
/// watcher must check that its run is still current.
pub(super) struct ContainerRun {
    pub(super) lifecycle: Lifecycle,
    member: InstanceContainer,
    id: InstanceId,
    pub(super) is_multi_container: bool,
    /// The container's shim (parent process), which distinguishes this run of the container from later
    /// restarts. `None` in a single-container task, or if the container has no state file.
    shim: Option<ProcessId>,
}

impl ContainerRun {
    pub(super) fn current(lifecycle: &Lifecycle, member: &InstanceContainer) -> Result<ContainerRun> {
        let is_multi_container = list_containers(&lifecycle.machine, &member.instance)?.len() > 1;
        let own = if is_multi_container { lifecycle.machine.last_state(member)? } else { None };
        let (id, shim) = (member.instance.clone(), own.map(|state| state.shim));
        let (lifecycle, member) = (lifecycle.clone(), member.clone());
        Ok(ContainerRun { lifecycle, member, id, is_multi_container, shim })
    }

    /// Stops the sidecars of a main container that has exited, unless they are to keep running while it
    /// restarts.
    pub(super) fn main_exited(&self, exit: &Exit) {
        let machine = &self.lifecycle.machine;
        let survive = self.is_multi_container
            && exit_cause(machine, &self.id).is_none()
            && self.lifecycle.node.task(&self.id).is_ok_and(|task| {
                task.desired == DesiredState::Run
                    && sidecars_survive(&task.template, exit, task_health(machine, &self.id).is_unhealthy())
            });
        if survive {
            self.lifecycle.survivors.put(&self.id, ());
        } else {
            self.lifecycle.survivors.take(&self.id);
            self.stop_sidecars();
        }
    }

    /// Reports to the node actor that post-copy is complete, unless another container of the task is still
    /// missing pages.
    pub(super) fn report_filled(&self) {
        let machine = &self.lifecycle.machine;
        let is_filled = |member: &InstanceContainer| {
            recorded_state(machine, member)
                .is_some_and(|state| state.phase == ContainerPhase::Running && !state.loading_pages)
        };
        if !self.is_multi_container
            || active_containers(machine, &self.id).is_ok_and(|all| all.iter().all(is_filled))
        {
            self.send_event(InstanceEvent::Filled);
        }
    }

    /// Stops the sidecars and init containers after the main container has exited, and waits for them to
    /// exit.
    fn stop_sidecars(&self) {
        if self.is_current()
            && let Err(error) =
                active_containers(&self.lifecycle.machine, &self.id).and_then(|all| self.stop(&all[1..]))
        {
            tracing::warn!(instance = %self.id, "failed to stop the task's secondary containers: {error:#}");
            kill_sidecars(&self.lifecycle.machine, &self.id);
        }
    }

    fn handle_sidecar_exit(&self, (exit, reason): ExitInfo) {
        let machine = &self.lifecycle.machine;
        if !self.is_current() {
            return;
        }
        let started_at_ms = recorded_state(machine, &self.member).and_then(|state| state.started_at_ms);
        let failed_probe = load_health(machine, &self.member).filter(|record| record.restarts_alone);
        let why = failed_probe.as_ref().and_then(|record| record.status.unready_reason()).map(str::to_owned);
        self.sidecar_exited(SidecarExit {
            cause: ExitCause { container: self.member.name.clone(), exit, reason: why.or(reason) },
            failed_probe: failed_probe.is_some(),
            ran: Duration::from_millis(started_at_ms.map_or(0, |at_ms| exit.at_ms.saturating_sub(at_ms))),
            earlier_exits: self.member.earlier_exits(machine),
        });
    }

    /// Handles a sidecar's exit: records that the task continues without it, or stops the task.
    pub(super) fn sidecar_exited(&self, exited: SidecarExit) {
        let Lifecycle { machine, node, .. } = &self.lifecycle;
        let task = node.task(&self.id).ok().filter(|_| exit_cause(machine, &self.id).is_none());
        let handled = match task.and_then(|task| after_exit(&task.template, &exited)) {
            // Without the exit record the sidecar would never restart, so restart the whole task instead.
            Some(finished) => self
                .continue_without_sidecar(&finished)
                .or_else(|error| self.stop_task(exited.cause).and(Err(error))),
            None => self.stop_task(exited.cause),
        };
        if let Err(error) = handled {
            tracing::warn!(instance = %self.member, "failed to handle the sidecar's exit: {error:#}");
        }
    }

    fn continue_without_sidecar(&self, finished: &ExitedContainer) -> Result<()> {
        let machine = &self.lifecycle.machine;
        if self.shim.is_none() {
            // A restart removed the old container but failed to create the new one.
            private_dir(&machine.instance_dir(&self.member))?;
        }
        self.member.record_finished(machine, finished)?;
        self.send_event(InstanceEvent::HealthChanged(task_health(machine, &self.id)));
        self.report_filled();
        Ok(())
    }

    fn stop_task(&self, cause: ExitCause) -> Result<()> {
        let machine = &self.lifecycle.machine;
        let Some(main) = recorded_state(machine, &self.id).filter(|main| main.exit.is_none()) else {
            return Ok(());
        };
        // With a shared PID namespace, an exiting init kills the sidecars before its own exit is visible. Its
        // namespaces are gone by then.
        let init = main.init.and_then(|init| ProcessHandle::open(init).ok()?);
        let main_lives = init.is_some_and(|init| init.open_netns().is_ok());
        let noted = if main_lives { record_exit_cause(machine, &self.id, &cause) } else { Ok(()) };
        self.stop(&[InstanceContainer::main(&self.id)]).and(noted)
    }

    /// Sends containers their stop signal and kills them after the grace period. A task no longer assigned to
    /// this node gets no grace period.
    pub(super) fn stop(&self, members: &[InstanceContainer]) -> Result<()> {
        let (machine, task) = (&self.lifecycle.machine, self.lifecycle.node.task(&self.id).ok());
        let deadline = Instant::now()
            + task.as_ref().map_or(Duration::ZERO, |task| task.template.termination_grace_period);
        let mut signaled = Vec::new();
        for member in members {
            let Some((container, state)) = live(machine, member).ok().filter(|_| self.is_current()) else {
                continue;
            };
            let Some(init) = state.init.map_or(Ok(None), ProcessHandle::open)? else { continue };
            let named = task.as_ref().map(|task| InstanceContainer::named(&self.id, task, &member.name));
            if let Some(Ok((_, own))) = named {
                let signal = choose_signal(machine, own.template.effective_stop_signal(), own.image.as_ref());
                // Signaling fails if the container has just exited. Otherwise it is killed below.
                let _ended = container.signal(signal);
            }
            signaled.push((container, init));
        }
        for (container, init) in signaled {
            if !init.wait(deadline.saturating_duration_since(Instant::now()))? {
                container.kill_all()?;
                init.wait(KILL_TIMEOUT)?;
            }
            // A shim records the exit before it responds, so this request waits for the record.
            let _removed = container.status();
        }
        Ok(())
    }

    /// Whether the task has several containers and this container has not been restarted or replaced since
    /// its watcher started.
    fn is_current(&self) -> bool {
        self.is_multi_container
            && recorded_state(&self.lifecycle.machine, &self.member).map(|state| state.shim) == self.shim
    }

    fn send_event(&self, event: InstanceEvent) {
        Handle::current().block_on(self.lifecycle.node.send_event(&self.id, event));
    }
}
