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
use super::start::Plan;
use super::stop::choose_signal;
use super::watch::{Ended, listen, lost};
use super::{Life, lease, model_exit};
use crate::handle::Message;
use crate::instance::{ContainerName, Member, active, cause, live, members, note_cause, runtime_id};
use crate::machine::{Machine, private_dir};
use crate::probe::{Examiner, Turns, recall, standing, until_ready};
use agent_core::health::Standing;
use agent_core::several::{Cause, Finished, SidecarExit, SidecarNeed, after_exit, sidecars_survive};
use agent_core::{Event, Instance};
use anyhow::{Context as _, Result, anyhow};
use container_checkpoint::Shares;
use container_image::Files;
use container_runtime::{Adopted, Container, Event as ShimEvent, Phase, Process, ProcessId, Role, State};
use dray_model::Desired;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Template;
use dray_model::task::{ContainerStatus, Exit};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};

/// Timeout for a killed container to exit.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Configures the bundles of a multi-container task to share the main container's namespaces.
pub(super) fn join(plans: &mut [Plan], template: &Template) -> Result<()> {
    let (main, others) = plans.split_first_mut().context("task has no containers")?;
    main.bundle.role = Role::Main;
    // The containers share one user namespace, which must map the IDs of all their images.
    for Plan { bundle, .. } in others.iter() {
        let ids = used_ids(bundle.user.as_deref(), Files::new(&bundle.layers))?;
        main.bundle.idmap = main.bundle.idmap.map(|map| map.with_high(ids));
    }
    for Plan { is_init, bundle, .. } in others {
        bundle.idmap = main.bundle.idmap;
        let shares =
            if template.share_process_namespace && !*is_init { Shares::Processes } else { Shares::Network };
        bundle.role = Role::Companion { main: main.bundle.instance.clone(), shares };
    }
    Ok(())
}

/// Runs the init containers to completion, then starts the sidecars. If an init container fails, the error is
/// a [`Cause`].
pub(super) async fn start(life: &Life, task: &TaskAssignment, mut plans: Vec<Plan>) -> Result<()> {
    plans.sort_by_key(|plan| !plan.is_init);
    for plan in plans {
        let member = plan.member.clone();
        start_one(life, task, plan).await.map_err(|error| member.blame(error))?;
    }
    Ok(())
}

async fn start_one(life: &Life, task: &TaskAssignment, plan: Plan) -> Result<()> {
    let (member, is_init) = (plan.member.clone(), plan.is_init);
    let lease = lease(life, task).await?;
    let start = move |machine: &Machine| {
        let container = plan.create(machine)?;
        container.lease(lease)?;
        container.start()?;
        Ok(container)
    };
    let container = life.make(&member.instance, start).await?;
    let (_, own) = Member::named(&member.instance, task, &member.name)?;
    if is_init || task.template.is_dependency(&own.template.container().name) {
        wait_for(life, member, &container, &own).await
    } else {
        Ok(())
    }
}

/// Waits for an init container to exit, or for a sidecar that others depend on to become ready. `own` must
/// contain only this container.
async fn wait_for(life: &Life, member: Member, container: &Container, own: &TaskAssignment) -> Result<()> {
    let (id, is_init) = (member.instance.clone(), own.template.container().is_init);
    life.node.tell(Message::Containers(id.clone())).await;
    let (tell, ended) = oneshot::channel();
    listen(member.clone(), container, Run::now(life, &member)?, |_, ended| drop(tell.send(ended)))?;
    // A starting task can't migrate, so the probe needs no mutual exclusion with migrations.
    let examiner = Examiner::new(&life.machine, &life.node, &Turns::default());
    let (exit, reason) = tokio::select! {
        // Cancel-safe: dropping the future aborts a running probe. The container is watched again once the
        // task runs.
        ready = until_ready(&examiner, &member, own), if !is_init => return ready,
        ended = ended => ended?,
    };
    let note = move |machine: &Machine| {
        if exit.success() && is_init {
            return member.note_finished(machine, &Finished { exit, restart: None });
        }
        anyhow::ensure!(!exit.success(), "exited before becoming ready");
        let cause =
            cause(machine, &member.instance).unwrap_or(Cause { container: member.name, exit, reason });
        note_cause(machine, &member.instance, &cause)?;
        live(machine, &member.instance)?.0.kill_all()?;
        Err(anyhow!(cause))
    };
    life.make(&id, note).await
}

/// Starts watching all secondary containers of an instance that haven't finished.
pub(crate) fn watch_companions(life: &Life, id: &InstanceId) -> Result<()> {
    for member in active(&life.machine, id)?.into_iter().skip(1) {
        match life.machine.runtime.adopt(&runtime_id(&member))? {
            Adopted::Live(container, state) => {
                watch_companion(life, member, &container)?;
                // A previous agent process died while restarting this sidecar. Killing it triggers another
                // restart.
                if state.phase == Phase::Created {
                    container.kill_all()?;
                }
            }
            Adopted::Dead(state) => {
                let ended = state
                    .and_then(|state| state.exit)
                    .map_or((lost(), None), |exit| (model_exit(&exit), exit.error));
                let run = Run::now(life, &member)?;
                tokio::task::spawn_blocking(move || run.companion_ended(ended));
            }
        }
    }
    Ok(())
}

/// Watches a secondary container until it exits. The returned receiver gets all other events from its shim.
pub(crate) fn watch_companion(
    life: &Life,
    member: Member,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let run = Run::now(life, &member)?;
    listen(member, container, run, Run::companion_ended)
}

/// Kills the secondary containers of an instance whose main container is not running.
pub(crate) fn kill_companions(machine: &Machine, id: &InstanceId) {
    let kill = |member: &Member| Ok(machine.cgroups.instance(&runtime_id(member)).kill_all()?);
    if let Err(error) = active(machine, id).and_then(|all| all.iter().skip(1).try_for_each(kill)) {
        tracing::warn!(instance = %id, "failed to kill the task's secondary containers: {error:#}");
    }
}

/// Gracefully stops sidecars that outlived their main container, if their task is being stopped.
pub(super) async fn stop_survivors(life: &Life, id: &InstanceId) -> Result<()> {
    let is_stopped = life.node.task(id).is_ok_and(|task| task.desired == Desired::Stop);
    if life.survivors.take(id).is_some() && is_stopped {
        let run = Run::now(life, &Member::main(id))?;
        tokio::task::spawn_blocking(move || run.stop_companions()).await?;
    }
    Ok(())
}

/// A task's exit status: that of the container recorded as the cause, or else that of the main container.
pub(crate) fn task_exit(machine: &Machine, id: &InstanceId, main: Ended) -> Ended {
    cause(machine, id).map_or(main, |cause| (cause.exit, Some(cause.to_string())))
}

/// Refreshes the container statuses and pending sidecar actions in the node actor's view of a multi-container
/// instance.
pub(crate) fn see_containers(machine: &Machine, id: &InstanceId, instance: &mut Instance) {
    instance.see_containers(statuses(machine, id));
    let need = |(member, status): (Member, &ContainerStatus)| {
        let need = match member.finished(machine) {
            Some(finished) => SidecarNeed::StartAt(finished.restart?.until_ms),
            None if status.running && recall(machine, &member)?.restarts_alone => SidecarNeed::Stop,
            None => return None,
        };
        Some((member.name, need))
    };
    let all = members(machine, id).into_iter().flatten().zip(&instance.containers);
    instance.sidecar_needs = all.skip(1).filter_map(need).collect();
}

/// Reads each container's status from its shim's state file. Empty for a single-container task.
fn statuses(machine: &Machine, id: &InstanceId) -> Vec<ContainerStatus> {
    let status = |member: Member| {
        let state = recorded(machine, &member);
        let is_there =
            |state: &State| state.init.is_some_and(|init| matches!(Process::open(init), Ok(Some(_))));
        let running = state
            .as_ref()
            .is_some_and(|state| matches!(state.phase, Phase::Running | Phase::Restoring) && is_there(state));
        let ready =
            running && recall(machine, &member).is_some_and(|known| known.standing == Standing::Ready);
        // A main container that was killed because an init container failed has never run.
        let has_run = |state: &State| state.started_at_ms.is_some() || cause(machine, id).is_none();
        let finished = member.finished(machine).map(|finished| finished.exit);
        let last_exit = finished.or_else(|| Some(model_exit(&state.filter(has_run)?.exit?)));
        ContainerStatus { name: member.name, running, ready, last_exit }
    };
    members(machine, id).into_iter().filter(|all| all.len() > 1).flatten().map(status).collect()
}

fn recorded(machine: &Machine, id: &impl ContainerName) -> Option<State> {
    machine.runtime.last_state(&runtime_id(id)).ok()?
}

/// One run of a container, as seen by its watcher thread. A restarted container reuses the name, so a late
/// watcher must check that its run is still current.
pub(super) struct Run {
    life: Life,
    member: Member,
    id: InstanceId,
    has_companions: bool,
    /// The shim process that identifies this run. `None` in a single-container task, or if the container has
    /// no state file.
    shim: Option<ProcessId>,
}

impl Run {
    pub(super) fn now(life: &Life, member: &Member) -> Result<Run> {
        let has_companions = members(&life.machine, &member.instance)?.len() > 1;
        let own = if has_companions { life.machine.runtime.last_state(&runtime_id(member))? } else { None };
        let (id, shim) = (member.instance.clone(), own.map(|state| state.shim));
        Ok(Run { life: life.clone(), member: member.clone(), id, has_companions, shim })
    }

    pub(super) fn has_companions(&self) -> bool {
        self.has_companions
    }

    /// Stops the sidecars of a main container that has exited, unless it will restart beside them.
    pub(super) fn main_exited(&self, exit: &Exit) {
        let machine = &self.life.machine;
        let survive = self.has_companions
            && cause(machine, &self.id).is_none()
            && self.life.node.task(&self.id).is_ok_and(|task| {
                task.desired == Desired::Run
                    && sidecars_survive(&task.template, exit, standing(machine, &self.id).is_ill())
            });
        if survive {
            self.life.survivors.put(&self.id, ());
        } else {
            self.life.survivors.take(&self.id);
            self.stop_companions();
        }
    }

    /// Reports to the node actor that post-copy is complete, unless another container of the task is still
    /// missing pages.
    pub(super) fn tell_filled(&self) {
        let machine = &self.life.machine;
        let is_filled = |member: &Member| {
            recorded(machine, member).is_some_and(|state| state.phase == Phase::Running && !state.filling)
        };
        if !self.has_companions() || active(machine, &self.id).is_ok_and(|all| all.iter().all(is_filled)) {
            self.tell(Event::Filled);
        }
    }

    /// Stops the secondary containers after the main container has exited, and waits for them to exit.
    fn stop_companions(&self) {
        if self.is_current()
            && let Err(error) = active(&self.life.machine, &self.id).and_then(|all| self.stop(&all[1..]))
        {
            tracing::warn!(instance = %self.id, "failed to stop the task's secondary containers: {error:#}");
            kill_companions(&self.life.machine, &self.id);
        }
    }

    fn companion_ended(&self, (exit, reason): Ended) {
        let machine = &self.life.machine;
        if !self.is_current() {
            return;
        }
        let started_at_ms = recorded(machine, &self.member).and_then(|state| state.started_at_ms);
        let failed_probe = recall(machine, &self.member).filter(|record| record.restarts_alone);
        let why = failed_probe.as_ref().and_then(|record| record.standing.why_not()).map(str::to_owned);
        self.sidecar_exited(SidecarExit {
            cause: Cause { container: self.member.name.clone(), exit, reason: why.or(reason) },
            failed_probe: failed_probe.is_some(),
            ran: Duration::from_millis(started_at_ms.map_or(0, |at_ms| exit.at_ms.saturating_sub(at_ms))),
            earlier_exits: self.member.earlier_exits(machine),
        });
    }

    /// Handles a sidecar's exit: records that the task continues without it, or stops the task.
    pub(super) fn sidecar_exited(&self, exited: SidecarExit) {
        let task =
            self.life.node.task(&self.id).ok().filter(|_| cause(&self.life.machine, &self.id).is_none());
        let handled = match task.and_then(|task| after_exit(&task.template, &exited)) {
            // Without the exit record the sidecar would never restart, so restart the whole task instead.
            Some(finished) => {
                self.run_on(&finished).or_else(|error| self.end_task(exited.cause).and(Err(error)))
            }
            None => self.end_task(exited.cause),
        };
        if let Err(error) = handled {
            tracing::warn!(instance = %self.member, "failed to handle the sidecar's exit: {error:#}");
        }
    }

    fn run_on(&self, finished: &Finished) -> Result<()> {
        let machine = &self.life.machine;
        if self.shim.is_none() {
            // A restart removed the old container but failed to create the new one.
            private_dir(&machine.runtime.instance_dir(&runtime_id(&self.member)))?;
        }
        self.member.note_finished(machine, finished)?;
        self.tell(Event::Examined(standing(machine, &self.id)));
        self.tell_filled();
        Ok(())
    }

    fn end_task(&self, cause: Cause) -> Result<()> {
        let machine = &self.life.machine;
        let Some(main) = recorded(machine, &self.id).filter(|main| main.exit.is_none()) else {
            return Ok(());
        };
        // With a shared PID namespace, an exiting init kills the sidecars before its own exit is visible. Its
        // namespaces are gone by then.
        let main_lives =
            main.init.and_then(|init| Process::open(init).ok()?).is_some_and(|init| init.network().is_ok());
        let noted = if main_lives { note_cause(machine, &self.id, &cause) } else { Ok(()) };
        self.stop(&[Member::main(&self.id)]).and(noted)
    }

    /// Sends containers their stop signal and kills them after the grace period. A task no longer assigned to
    /// this node gets no grace period.
    pub(super) fn stop(&self, members: &[Member]) -> Result<()> {
        let (machine, task) = (&self.life.machine, self.life.node.task(&self.id).ok());
        let deadline = Instant::now()
            + task.as_ref().map_or(Duration::ZERO, |task| task.template.termination_grace_period);
        let mut asked = Vec::new();
        for member in members {
            let Some((container, state)) = live(machine, member).ok().filter(|_| self.is_current()) else {
                continue;
            };
            let Some(init) = state.init.map_or(Ok(None), Process::open)? else { continue };
            if let Some((_, own)) =
                task.as_ref().and_then(|task| Member::named(&self.id, task, &member.name).ok())
            {
                // Signaling fails if the container has just exited. Otherwise it is killed below.
                let _ended = container.signal(choose_signal(
                    machine,
                    own.template.stop_signal.clone(),
                    own.image.as_ref(),
                ));
            }
            asked.push((container, init));
        }
        for (container, init) in asked {
            if !init.wait(deadline.saturating_duration_since(Instant::now()))? {
                container.kill_all()?;
                init.wait(KILL_TIMEOUT)?;
            }
            // A shim records the exit before it responds, so this request waits for the record.
            let _removed = container.status();
        }
        Ok(())
    }

    /// Whether the task is multi-container and the container has not been replaced since this run started.
    fn is_current(&self) -> bool {
        self.has_companions && recorded(&self.life.machine, &self.member).map(|state| state.shim) == self.shim
    }

    fn tell(&self, event: Event) {
        Handle::current().block_on(self.life.node.happened(&self.id, event));
    }
}
