//! One run of a container, and what its exit means for the other containers of its task.

use std::time::{Duration, Instant};

use anyhow::Result;
use dray_agent_core::InstanceEvent;
use dray_agent_core::multi_container::{
    ExitCause, ExitedContainer, SidecarExit, exit_record_if_task_continues, sidecars_survive,
};
use dray_model::DesiredState;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::task::Exit;
use dray_runtime::{Container, ContainerPhase, ProcessHandle, ProcessId, ShimState};
use tokio::runtime::Handle;

use super::Lifecycle;
use super::completion::{note_stop, record_if_complete};
use super::stop::choose_signal;
use crate::instance::{
    ContainerName, InstanceContainer, active_containers, exit_cause, list_containers,
    live_container, record_exit_cause,
};
use crate::machine::{Machine, private_dir};
use crate::probe::{load_health, task_health};

/// Timeout for a killed container to exit. Generous, because freeing much memory or finishing disk
/// I/O can take seconds.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A container's exit status, and the reason if the shim knows one.
pub(crate) type ExitInfo = (Exit, Option<String>);

/// One run of a container, as seen by its watcher thread. A restarted container reuses the name, so
/// a late watcher must check that its run is still current.
pub(super) struct ContainerRun {
    pub(super) lifecycle: Lifecycle,
    member: InstanceContainer,
    id: InstanceId,
    pub(super) is_multi_container: bool,
    /// The container's shim (parent process), which distinguishes this run of the container from
    /// later restarts. `None` in a single-container task, or if the container has no state file.
    shim: Option<ProcessId>,
}

impl ContainerRun {
    pub(super) fn current(
        lifecycle: &Lifecycle,
        member: &InstanceContainer,
    ) -> Result<ContainerRun> {
        let is_multi_container = list_containers(&lifecycle.machine, &member.instance)?.len() > 1;
        let own = if is_multi_container { lifecycle.machine.last_state(member)? } else { None };
        let id = member.instance.clone();
        let shim = own.map(|state| state.shim);
        let lifecycle = lifecycle.clone();
        let member = member.clone();
        Ok(ContainerRun { lifecycle, member, id, is_multi_container, shim })
    }

    /// Decides whether the sidecars of a main container that has exited keep running while it
    /// restarts. Returns whether there are sidecars to stop instead.
    pub(super) fn main_exited(&self, exit: &Exit) -> bool {
        let machine = &self.lifecycle.machine;
        let survive = self.is_multi_container
            && exit_cause(machine, &self.id).is_none()
            && self.lifecycle.node.task(&self.id).is_ok_and(|task| {
                task.desired == DesiredState::Run
                    && sidecars_survive(
                        &task.template,
                        exit,
                        task_health(machine, &self.id).is_unhealthy(),
                    )
            });

        if survive {
            self.lifecycle.with_surviving_sidecars.put(&self.id, ());
            return false;
        }

        self.lifecycle.with_surviving_sidecars.take(&self.id);
        // The first container is the main one.
        self.is_current() && !active_containers(machine, &self.id).is_ok_and(|all| all.len() == 1)
    }

    /// Reports to the node actor that post-copy is complete, unless another container of the task
    /// is still missing pages.
    pub(super) fn report_if_filled(&self) {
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

    /// Stops the sidecars and init containers after the main container has exited, and waits for
    /// them to exit.
    pub(super) fn stop_sidecars(&self) {
        if self.is_current()
            && let Err(error) = active_containers(&self.lifecycle.machine, &self.id)
                .and_then(|all| self.stop(&all[1..]))
        {
            tracing::warn!(
                instance = %self.id,
                "failed to stop the task's secondary containers: {error:#}"
            );
            kill_sidecars(&self.lifecycle.machine, &self.id);
        }
    }

    /// Handles the exit that a sidecar's watcher has seen. Does nothing if the sidecar has been
    /// replaced since this run.
    pub(super) fn handle_sidecar_exit(&self, (exit, reason): ExitInfo) {
        if !self.is_current() {
            return;
        }

        if self.record_if_complete() {
            self.report_sidecar_exit();
            return;
        }
        // The task may have restarted meanwhile.
        if !self.is_current() {
            return;
        }

        self.continue_or_stop_task(self.describe_sidecar_exit(exit, reason));
    }

    /// Gathers what is known about a sidecar's exit.
    fn describe_sidecar_exit(&self, exit: Exit, shim_reason: Option<String>) -> SidecarExit {
        let machine = &self.lifecycle.machine;
        let started_at_ms =
            recorded_state(machine, &self.member).and_then(|state| state.started_at_ms);
        let ran_ms = started_at_ms.map_or(0, |at_ms| exit.at_ms.saturating_sub(at_ms));

        // `restarts_alone` marks a sidecar that the agent stops because its probe has failed. The
        // probe then explains the exit better than the shim does.
        let failed_probe =
            load_health(machine, &self.member).filter(|record| record.restarts_alone);
        let probe_reason = failed_probe
            .as_ref()
            .and_then(|record| record.status.unready_reason())
            .map(str::to_owned);
        let reason = probe_reason.or(shim_reason);

        SidecarExit {
            cause: ExitCause { container: self.member.name.clone(), exit, reason },
            failed_probe: failed_probe.is_some(),
            stopped_with_task: !self.keeps_sidecars(),
            ran: Duration::from_millis(ran_ms),
            earlier_exits: self.member.earlier_exits(machine),
        }
    }

    /// Whether the sidecar's exit needs no other handling, because it has completed the sidecar.
    fn record_if_complete(&self) -> bool {
        let Ok(task) = self.lifecycle.node.task(&self.id) else { return false };
        let record = record_if_complete(&self.lifecycle, &self.member, &task);

        Handle::current().block_on(record).unwrap_or_else(|error| {
            tracing::warn!(
                instance = %self.member,
                "failed to record the sidecar's completion: {error:#}"
            );
            false
        })
    }

    /// Whether the task's sidecars are meant to run: the main container hasn't exited, or they have
    /// outlived it.
    fn keeps_sidecars(&self) -> bool {
        if self.lifecycle.with_surviving_sidecars.lock().contains_key(&self.id) {
            return true;
        }

        // A shim that was killed has recorded no exit.
        recorded_state(&self.lifecycle.machine, &self.id).is_some_and(|main| {
            main.exit.is_none() && matches!(ProcessHandle::open(main.shim), Ok(Some(_)))
        })
    }

    /// Handles a sidecar's exit: records that the task continues without it, or stops the task.
    pub(super) fn continue_or_stop_task(&self, exited: SidecarExit) {
        let Lifecycle { machine, node, .. } = &self.lifecycle;
        // The task can continue only if it is still assigned, and nothing has ended it as a whole.
        let has_ended = exit_cause(machine, &self.id).is_some();
        let task = if has_ended { None } else { node.task(&self.id).ok() };
        let record = task.and_then(|task| exit_record_if_task_continues(&task.template, &exited));
        let handled = match record {
            // Without the exit record the sidecar would never restart, so restart the whole task
            // instead.
            Some(finished) => self
                .continue_without_sidecar(&finished)
                .or_else(|error| self.stop_task(exited.cause).and(Err(error))),
            None => self.stop_task(exited.cause),
        };

        if let Err(error) = handled {
            tracing::warn!(
                instance = %self.member,
                "failed to handle the sidecar's exit: {error:#}"
            );
        }
    }

    fn continue_without_sidecar(&self, finished: &ExitedContainer) -> Result<()> {
        let machine = &self.lifecycle.machine;
        if self.shim.is_none() {
            // A restart removed the old container but failed to create the new one.
            private_dir(&machine.instance_dir(&self.member))?;
        }

        self.member.record_finished(machine, finished)?;
        self.report_sidecar_exit();

        Ok(())
    }

    fn report_sidecar_exit(&self) {
        let health = task_health(&self.lifecycle.machine, &self.id);
        self.send_event(InstanceEvent::HealthChanged(health));
        self.report_if_filled();
    }

    fn stop_task(&self, cause: ExitCause) -> Result<()> {
        let machine = &self.lifecycle.machine;
        let Some(main) = recorded_state(machine, &self.id).filter(|main| main.exit.is_none())
        else {
            return Ok(());
        };

        // With a shared PID namespace, an exiting init kills the sidecars before its own exit is
        // visible. Its namespaces are gone by then.
        let init = main.init.and_then(|init| ProcessHandle::open(init).ok()?);
        let main_lives = init.is_some_and(|init| init.open_netns().is_ok());
        let noted = if main_lives { record_exit_cause(machine, &self.id, &cause) } else { Ok(()) };
        self.stop(&[InstanceContainer::main(&self.id)]).and(noted)
    }

    /// Sends containers their stop signal and kills them after the grace period. A task no longer
    /// assigned to this node gets no grace period.
    pub(super) fn stop(&self, members: &[InstanceContainer]) -> Result<()> {
        let machine = &self.lifecycle.machine;
        let task = self.lifecycle.node.task(&self.id).ok();
        let grace =
            task.as_ref().map_or(Duration::ZERO, |task| task.template.termination_grace_period);
        let deadline = Instant::now() + grace;

        // Signal all containers before waiting for any, so that they share one grace period.
        let mut signaled = Vec::new();
        for member in members {
            // Skip a container whose shim has exited or can't be reached.
            let Ok((container, state)) = live_container(machine, member) else { continue };
            // A restarted container reuses its name. If this run's container has been restarted
            // meanwhile, `member` may name a newer container, which must not be stopped.
            if !self.is_current() {
                continue;
            }
            // A container without an init process has nothing to stop.
            let Some(init_id) = state.init else { continue };
            let Some(init) = ProcessHandle::open(init_id)? else { continue };

            // Record that the agent stops a sidecar, or its exit could pass for a completion.
            note_stop(machine, member);
            if let Some(task) = &task {
                self.send_stop_signal(task, member, &container);
            }
            signaled.push((container, init));
        }

        for (container, init) in signaled {
            if !init.wait(deadline.saturating_duration_since(Instant::now()))? {
                container.kill_all()?;
                init.wait(KILL_TIMEOUT)?;
            }
            // Wait until the shim has recorded the exit. It does so before it responds to a
            // request, so the response itself doesn't matter.
            let _ = container.status();
        }

        Ok(())
    }

    /// Sends a container the stop signal of its template or image. Failures are ignored: either the
    /// container has just exited, or it is killed after the grace period.
    fn send_stop_signal(
        &self,
        task: &TaskAssignment,
        member: &InstanceContainer,
        container: &Container,
    ) {
        let Ok((_, container_task)) = InstanceContainer::named(&self.id, task, &member.name) else {
            return;
        };
        let signal = choose_signal(
            &self.lifecycle.machine,
            container_task.template.effective_stop_signal(),
            container_task.image.as_ref(),
        );
        let _ = container.signal(signal);
    }

    /// Whether the task has several containers and this container has not been restarted or
    /// replaced since its watcher started.
    fn is_current(&self) -> bool {
        self.is_multi_container
            && recorded_state(&self.lifecycle.machine, &self.member).map(|state| state.shim)
                == self.shim
    }

    pub(super) fn send_event(&self, event: InstanceEvent) {
        Handle::current().block_on(self.lifecycle.node.send_event(&self.id, event));
    }
}

/// Kills the sidecars and init containers of a task whose main container is not running.
pub(crate) fn kill_sidecars(machine: &Machine, id: &InstanceId) {
    if let Err(error) = try_kill_sidecars(machine, id) {
        tracing::warn!(instance = %id, "failed to kill the task's secondary containers: {error:#}");
    }
}

fn try_kill_sidecars(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in active_containers(machine, id)?.iter().skip(1) {
        // A shell whose child is killed first may still exit with code 0.
        note_stop(machine, member);
        machine.cgroup(member).kill_all()?;
    }
    Ok(())
}

pub(super) fn recorded_state(machine: &Machine, id: &impl ContainerName) -> Option<ShimState> {
    machine.last_state(id).ok()?
}
