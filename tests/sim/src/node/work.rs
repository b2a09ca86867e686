//! The simulated agent's background jobs. Each action takes a random time, may fail or be canceled,
//! and changes the kernel atomically.

use dray_agent_core::{InstanceAction, InstanceEvent, InstanceStage};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;

use super::send::{OutgoingTransfer, TransferPhase};
use super::{Job, JobKind, Node, exited};
use crate::events::{JobStep, NodeTimer};
use crate::fabric::{ContainerStart, Fabric};
use crate::failpoints::Failpoint;
use crate::kernel::{Container, ContainerState};
use crate::names::{DAEMON, number_of};

/// Interval at which a task committed to this node rechecks for a valid lease.
const LEASE_RETRY_MS: u64 = 200;

/// Returns an action's name for the trace.
pub(super) fn name(action: &InstanceAction) -> &'static str {
    match action {
        InstanceAction::Start(_) => "start",
        InstanceAction::Stop { .. } => "stop",
        InstanceAction::Remove => "remove",
        InstanceAction::Prepare(_) => "prepare",
        InstanceAction::Send(_) => "send",
        InstanceAction::Checkpoint(_) => "checkpoint",
        InstanceAction::Release => "release",
        InstanceAction::RetainFrozen => "serve-pages",
        InstanceAction::Thaw => "thaw",
        InstanceAction::Pause => "pause",
        InstanceAction::Unpause => "unpause",
        InstanceAction::StopSidecar(_) | InstanceAction::StartSidecar(..) => "restart-sidecar",
        InstanceAction::Cancel => "cancel",
    }
}

impl Node {
    pub(super) fn start_action(
        &mut self,
        id: &InstanceId,
        action: InstanceAction,
        fabric: &mut Fabric,
    ) {
        if let InstanceAction::Prepare(migration) | InstanceAction::Send(migration) = &action {
            self.agent.peers.extend(number_of(&migration.peer).map(|peer| (id.clone(), peer)));
        }

        let task = match action {
            InstanceAction::Start(task) => JobKind::Start(task),
            InstanceAction::Stop { .. } => JobKind::Stop,
            InstanceAction::Remove => JobKind::Remove,
            InstanceAction::Prepare(_) => JobKind::Prepare,
            InstanceAction::Send(migration) => {
                let copy = Box::new(OutgoingTransfer::new(
                    self.next_stream(),
                    &migration.params,
                    fabric.now_ms,
                ));
                JobKind::Send(migration, copy)
            }
            InstanceAction::Checkpoint(order) => JobKind::Take(order),
            InstanceAction::Release => JobKind::Release,
            InstanceAction::Thaw => JobKind::Thaw,
            InstanceAction::Pause | InstanceAction::Unpause => {
                unreachable!("the simulated user never pauses tasks")
            }
            InstanceAction::StopSidecar(_) | InstanceAction::StartSidecar(..) => {
                unreachable!("simulated tasks have no sidecars")
            }
            // The simulated source always serves page requests, so there is nothing to start.
            InstanceAction::RetainFrozen => return,
            InstanceAction::Cancel => {
                let job = self.agent.jobs.get(id).map_or(0, |job| job.number);
                self.after(1, NodeTimer::Work(id.clone(), job, JobStep::Cancelled), fabric);
                return;
            }
        };

        self.spawn_job(id, task, fabric);
    }

    /// Returns a transfer stream ID that is unique across all agents and their restarts.
    fn next_stream(&self) -> u64 {
        (self.id * 1_000 + self.process) * 1_000_000 + self.agent.job
    }

    pub(super) fn next_job(&mut self) -> u64 {
        self.agent.job += 1;
        self.agent.job
    }

    pub(super) fn spawn_job(&mut self, id: &InstanceId, task: JobKind, fabric: &mut Fabric) {
        let number = self.next_job();
        self.agent.jobs.insert(id.clone(), Job { number, task });
        let takes_ms = fabric.rng.delay(5..150, 1_000..15_000);
        self.after(takes_ms, NodeTimer::Work(id.clone(), number, JobStep::Perform), fabric);
    }

    /// Runs a job's next step. Does nothing if the job has been replaced.
    pub(super) fn work(
        &mut self,
        id: &InstanceId,
        number: u64,
        step: JobStep,
        fabric: &mut Fabric,
    ) {
        let Some(job) = self.agent.jobs.get(id).filter(|job| job.number == number).cloned() else {
            return;
        };

        let event = match step {
            JobStep::Perform => self.perform(id, job, fabric),
            JobStep::At(point) => self.hit_failpoint(id, job, point, fabric),
            JobStep::Past(point) => self.continue_after(id, job, point, fabric),
            JobStep::RestoreCheckpoint => self.restore_checkpoint(id, job, fabric),
            JobStep::Scan => self.scan(id, job, fabric),
            JobStep::Freeze => self.freeze(id, job, fabric),
            JobStep::Dumped => self.dumped(id, job, fabric),
            JobStep::ReportFreeze => Some(InstanceEvent::Froze),
            JobStep::Timeout(round) => self.on_timeout(id, &job.task, round),
            JobStep::Cancelled => self.cancel(id, job),
        };

        if let Some(event) = event {
            if !matches!(event, InstanceEvent::Froze | InstanceEvent::Converged) {
                self.agent.jobs.remove(id);
            }
            self.observe(id, event, fabric);
            self.repeat_exit(id, fabric);
        }
    }

    /// Reports a container exit again if it happened while a job was running.
    fn repeat_exit(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let running = self
            .agent
            .observed
            .instances
            .get(id)
            .is_some_and(|have| have.stage == InstanceStage::Running);
        if running && self.state(id) == Some(ContainerState::Exited) {
            self.observe(id, exited(id, fabric.now_ms), fabric);
        }
    }

    fn perform(&mut self, id: &InstanceId, job: Job, fabric: &mut Fabric) -> Option<InstanceEvent> {
        let fails = fabric.rng.chance(40);
        match job.task {
            JobKind::Start(_)
                if fails || (self.is_broken && id.task.workload.as_str() == DAEMON) =>
            {
                Some(InstanceEvent::StartFailed { message: "injected failure".into() })
            }
            JobKind::Start(task) if task.restore.is_some() => self.unpack(id, job.number, fabric),
            JobKind::Start(task) => Some(self.start_container(id, &task, fabric)),
            JobKind::Stop => {
                self.set_state(id, ContainerState::Exited);
                Some(exited(id, fabric.now_ms))
            }
            JobKind::Remove if fails => {
                Some(InstanceEvent::RemoveFailed { message: "injected failure".into() })
            }
            JobKind::Remove => self.remove(id, job.number, fabric),
            JobKind::Prepare if fails => {
                Some(InstanceEvent::Broken { message: "injected failure".into() })
            }
            JobKind::Prepare => {
                let waiting =
                    Container { state: ContainerState::Waiting, ..Container::new(0, None) };
                self.kernel.containers.insert(id.clone(), waiting);
                self.schedule_failpoint(id, job.number, Failpoint::TargetPrepared, 1, fabric);
                None
            }
            JobKind::Send(..) if fails => {
                self.failed_to_send(id, TransferPhase::Copying, "injected failure")
            }
            JobKind::Send(..) => {
                // Undo any throttling left by an earlier migration.
                self.unthrottle(id);
                self.schedule_failpoint(id, job.number, Failpoint::SourcePreCopy, 1, fabric);
                None
            }
            JobKind::Take(order) => Some(self.capture(id, &order, fabric)),
            JobKind::Receive(_) => None,
            JobKind::Release => {
                self.schedule_failpoint(id, job.number, Failpoint::TargetCommitted, 0, fabric);
                None
            }
            JobKind::Thaw => {
                self.schedule_failpoint(id, job.number, Failpoint::SourceThawing, 0, fabric);
                None
            }
        }
    }

    /// Removes an instance. Removing the leftovers of a migration passes through a failpoint first.
    fn remove(
        &mut self,
        id: &InstanceId,
        number: u64,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let point = match self.state(id) {
            Some(ContainerState::Frozen) if self.agent.held.remove(id) => {
                Failpoint::SourceCommitted
            }
            Some(ContainerState::Waiting | ContainerState::Held) => Failpoint::TargetRemoving,
            Some(ContainerState::Frozen | ContainerState::Running | ContainerState::Exited)
            | None => {
                return Some(self.removed(id));
            }
        };
        self.schedule_failpoint(id, number, point, 0, fabric);

        None
    }

    pub(super) fn removed(&mut self, id: &InstanceId) -> InstanceEvent {
        self.kernel.containers.remove(id);
        InstanceEvent::Removed
    }

    /// Returns the task's lease expiry on the local clock: `Some(None)` if it needs no lease, and
    /// `None` if the lease has expired.
    fn lease_end(&self, task: &TaskAssignment, now_ms: u64) -> Option<Option<u64>> {
        if !task.on_node_loss.is_leased() {
            return Some(None);
        }

        let expiry_ms = self.lease.expiry_ms(task.lease_ms);
        (expiry_ms > self.clock.local(now_ms)).then_some(Some(expiry_ms))
    }

    /// Unpacks a checkpoint while a shim waits to restore it. This is slow, so the agent may crash
    /// in the meantime.
    fn unpack(
        &mut self,
        id: &InstanceId,
        number: u64,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let waiting = Container { state: ContainerState::Waiting, ..Container::new(0, None) };
        self.kernel.containers.insert(id.clone(), waiting);
        let takes_ms = fabric.rng.delay(50..3_000, 3_000..15_000);
        self.after(
            takes_ms,
            NodeTimer::Work(id.clone(), number, JobStep::RestoreCheckpoint),
            fabric,
        );
        None
    }

    fn restore_checkpoint(
        &mut self,
        id: &InstanceId,
        job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Start(task) = job.task else { return None };
        Some(self.start_container(id, &task, fabric))
    }

    fn start_container(
        &mut self,
        id: &InstanceId,
        task: &TaskAssignment,
        fabric: &mut Fabric,
    ) -> InstanceEvent {
        let Some(lease_ms) = self.lease_end(task, fabric.now_ms) else {
            return InstanceEvent::StartFailed { message: "no lease".into() };
        };

        let saved = match &task.restore {
            Some(name) => match self.file_of(name) {
                Some(saved) => Some(saved.clone()),
                None => {
                    return InstanceEvent::StartFailed {
                        message: "checkpoint is not on this node yet".into(),
                    };
                }
            },
            None => None,
        };

        if !self.write_volume(task) {
            return InstanceEvent::StartFailed {
                message: "volume is no longer on this node".into(),
            };
        }

        fabric.started(ContainerStart {
            instance: id.clone(),
            had_exited: self.exited_instances.contains(id),
            restored: saved.is_some(),
        });

        let mut fresh = || {
            self.executions += 1;
            self.id * 1_000_000 + self.executions
        };
        let container = match saved {
            Some(saved) => saved.restore(fresh, lease_ms),
            None => Container::new(fresh(), lease_ms),
        };
        self.kernel.containers.insert(id.clone(), container);

        InstanceEvent::Started
    }

    pub(super) fn set_state(&mut self, id: &InstanceId, state: ContainerState) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = state;
        }
    }

    pub(super) fn state(&self, id: &InstanceId) -> Option<ContainerState> {
        self.kernel.containers.get(id).map(|container| container.state)
    }

    /// Resumes a task that was committed to this node. Without a valid lease it waits rather than
    /// fails, because this is the task's only copy. Safe to repeat if the task already runs.
    pub(super) fn release(
        &mut self,
        id: &InstanceId,
        number: u64,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let there = matches!(self.state(id), Some(ContainerState::Held | ContainerState::Running));
        let Some(task) = self.assigned(id).filter(|_| there) else {
            return Some(self.lose(id, fabric.now_ms));
        };

        let Some(lease_ms) = self.lease_end(task, fabric.now_ms) else {
            self.after(
                LEASE_RETRY_MS,
                NodeTimer::Work(id.clone(), number, JobStep::Past(Failpoint::TargetCommitted)),
                fabric,
            );
            return None;
        };

        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = ContainerState::Running;
            container.lease_ms = lease_ms;
        }

        self.schedule_failpoint(id, number, Failpoint::TargetFilling, 1, fabric);
        None
    }

    pub(super) fn assigned(&self, id: &InstanceId) -> Option<&TaskAssignment> {
        self.assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch)
    }

    /// Kills an instance that can't be resumed, and returns its exit event.
    pub(super) fn lose(&mut self, id: &InstanceId, now_ms: u64) -> InstanceEvent {
        self.set_state(id, ContainerState::Exited);
        exited(id, now_ms)
    }

    /// Fails a transfer if the peer hasn't continued after `round` in time.
    fn on_timeout(&mut self, id: &InstanceId, task: &JobKind, round: u32) -> Option<InstanceEvent> {
        match task {
            JobKind::Send(_, copy) if copy.waits_for(round) => {
                self.failed_to_send(id, copy.phase, "timed out waiting for the target")
            }
            JobKind::Receive(receiving)
                if receiving.round == round && receiving.arrived.is_none() =>
            {
                Some(InstanceEvent::Broken { message: "timed out waiting for the source".into() })
            }
            JobKind::Send(..)
            | JobKind::Take(_)
            | JobKind::Receive(_)
            | JobKind::Start(_)
            | JobKind::Stop
            | JobKind::Remove
            | JobKind::Prepare
            | JobKind::Release
            | JobKind::Thaw => None,
        }
    }

    fn cancel(&mut self, id: &InstanceId, mut job: Job) -> Option<InstanceEvent> {
        let message = || "canceled".to_owned();
        match &mut job.task {
            JobKind::Start(_) => Some(InstanceEvent::StartFailed { message: message() }),
            JobKind::Take(_) => {
                Some(InstanceEvent::CaptureFailed { message: message(), frozen: false })
            }
            JobKind::Prepare | JobKind::Receive(_) => {
                Some(InstanceEvent::Broken { message: message() })
            }
            JobKind::Send(_, copy) if copy.phase == TransferPhase::Freezing => {
                copy.cancelled = true;
                self.agent.jobs.insert(id.clone(), job);
                None
            }
            JobKind::Send(_, copy) => self.failed_to_send(id, copy.phase, "canceled"),
            JobKind::Stop | JobKind::Remove | JobKind::Release | JobKind::Thaw => None,
        }
    }
}
