//! The simulated agent's background jobs. Each action takes a random time, may fail or be canceled, and
//! changes the kernel atomically.

use super::copy::{Copy, Phase};
use super::receive::Receiving;
use super::{Node, Timer, exited, number_of};
use crate::fabric::{Fabric, Start};
use crate::kernel::{Container, State};
use crate::points::Point;
use agent_core::{Action, Event, Stage};
use dray_model::assignment::{CheckpointAssignment, MigrationAssignment, TaskAssignment};
use dray_model::ids::InstanceId;

/// Interval at which a task committed to this node rechecks for a valid lease.
const LEASE_RETRY_MS: u64 = 200;

/// An action in progress on one instance.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) number: u64,
    pub(super) task: Task,
}

/// The action that a job performs, with its state.
#[derive(Debug, Clone)]
pub(super) enum Task {
    Start(TaskAssignment),
    Stop,
    Remove,
    Prepare,
    Send(MigrationAssignment, Box<Copy>),
    Take(Box<CheckpointAssignment>),
    Receive(Receiving),
    Release,
    Thaw,
}

/// The next step of an agent's background job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The job's initial delay is over, and its action takes effect.
    Do,
    /// The job reaches a failpoint, where a fault may be injected.
    At(Point),
    /// The job continues after a failpoint.
    Past(Point),
    /// The checkpoint is unpacked, so the container is restored and started.
    Revive,
    /// The source scans for dirty pages.
    Scan,
    /// The source retries the freeze.
    Freeze,
    /// The source has finished the dump.
    Dumped,
    /// The deadline expires for the peer to continue after the given round.
    Late(u32),
    /// The job was asked to cancel.
    Cancelled,
}

/// Returns an action's name for the trace.
pub(super) fn name(action: &Action) -> &'static str {
    match action {
        Action::Start(_) => "start",
        Action::Stop { .. } => "stop",
        Action::Remove => "remove",
        Action::Prepare(_) => "prepare",
        Action::Send(_) => "send",
        Action::Take(_) => "checkpoint",
        Action::Release => "release",
        Action::Lend => "serve-pages",
        Action::Thaw => "thaw",
        Action::Pause => "pause",
        Action::Unpause => "unpause",
        Action::StopSidecar(_) | Action::StartSidecar(..) => "restart-sidecar",
        Action::Cancel => "cancel",
    }
}

impl Node {
    pub(super) fn begin(&mut self, id: &InstanceId, action: Action, fabric: &mut Fabric) {
        if let Action::Prepare(migration) | Action::Send(migration) = &action {
            self.agent.peers.extend(number_of(&migration.peer).map(|peer| (id.clone(), peer)));
        }
        let task = match action {
            Action::Start(task) => Task::Start(task),
            Action::Stop { .. } => Task::Stop,
            Action::Remove => Task::Remove,
            Action::Prepare(_) => Task::Prepare,
            Action::Send(migration) => {
                let copy = Box::new(Copy::new(self.next_stream(), &migration.terms, fabric.now_ms));
                Task::Send(migration, copy)
            }
            Action::Take(order) => Task::Take(order),
            Action::Release => Task::Release,
            Action::Thaw => Task::Thaw,
            Action::Pause | Action::Unpause => unreachable!("the simulated user never pauses tasks"),
            Action::StopSidecar(_) | Action::StartSidecar(..) => {
                unreachable!("simulated tasks have no sidecars")
            }
            // The simulated source always serves page requests, so there is nothing to start.
            Action::Lend => return,
            Action::Cancel => {
                let job = self.agent.jobs.get(id).map_or(0, |job| job.number);
                self.after(1, Timer::Work(id.clone(), job, Step::Cancelled), fabric);
                return;
            }
        };
        self.employ(id, task, fabric);
    }

    /// Returns a transfer stream ID that is unique across all agents and their restarts.
    fn next_stream(&self) -> u64 {
        (self.id * 1_000 + self.process) * 1_000_000 + self.agent.job
    }

    pub(super) fn next_job(&mut self) -> u64 {
        self.agent.job += 1;
        self.agent.job
    }

    pub(super) fn employ(&mut self, id: &InstanceId, task: Task, fabric: &mut Fabric) {
        let number = self.next_job();
        self.agent.jobs.insert(id.clone(), Job { number, task });
        let takes_ms = fabric.dice.delay(5..150, 1_000..15_000);
        self.after(takes_ms, Timer::Work(id.clone(), number, Step::Do), fabric);
    }

    /// Runs a job's next step. Does nothing if the job has been replaced.
    pub(super) fn work(&mut self, id: &InstanceId, number: u64, step: Step, fabric: &mut Fabric) {
        let Some(job) = self.agent.jobs.get(id).filter(|job| job.number == number).cloned() else { return };
        let event = match step {
            Step::Do => self.perform(id, job, fabric),
            Step::At(point) => self.reach(id, job, point, fabric),
            Step::Past(point) => self.pass(id, job, point, fabric),
            Step::Revive => self.revive(id, job, fabric),
            Step::Scan => self.scan(id, job, fabric),
            Step::Freeze => self.freeze(id, job, fabric),
            Step::Dumped => self.dumped(id, job, fabric),
            Step::Late(round) => self.late(id, &job.task, round),
            Step::Cancelled => self.give_up(id, job),
        };
        if let Some(event) = event {
            if !matches!(event, Event::Froze | Event::Converged) {
                self.agent.jobs.remove(id);
            }
            self.happened(id, event, fabric);
            self.repeat_end(id, fabric);
        }
    }

    /// Reports a container exit again if it happened while a job was running.
    fn repeat_end(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let running = self.agent.observed.instances.get(id).is_some_and(|have| have.stage == Stage::Running);
        if running && self.state(id) == Some(State::Exited) {
            self.happened(id, exited(id, fabric.now_ms), fabric);
        }
    }

    fn perform(&mut self, id: &InstanceId, job: Job, fabric: &mut Fabric) -> Option<Event> {
        let fails = fabric.dice.chance(40);
        match job.task {
            Task::Start(_) if fails => Some(Event::StartFailed { message: "injected failure".into() }),
            Task::Start(task) if task.restore.is_some() => self.unpack(id, job.number, fabric),
            Task::Start(task) => Some(self.start_container(id, &task, fabric)),
            Task::Stop => {
                self.set_state(id, State::Exited);
                Some(exited(id, fabric.now_ms))
            }
            Task::Remove if fails => Some(Event::RemoveFailed { message: "injected failure".into() }),
            Task::Remove => self.remove(id, job.number, fabric),
            Task::Prepare if fails => Some(Event::Broken { message: "injected failure".into() }),
            Task::Prepare => {
                let waiting = Container { state: State::Waiting, ..Container::begun(0, None) };
                self.kernel.containers.insert(id.clone(), waiting);
                self.come_to(id, job.number, Point::TargetPrepared, 1, fabric);
                None
            }
            Task::Send(..) if fails => self.failed_to_send(id, Phase::Copying, "injected failure"),
            Task::Send(..) => {
                // Undo any throttling left by an earlier migration.
                self.lift(id);
                self.come_to(id, job.number, Point::SourcePreCopy, 1, fabric);
                None
            }
            Task::Take(order) => Some(self.capture(id, &order, fabric)),
            Task::Receive(_) => None,
            Task::Release => {
                self.come_to(id, job.number, Point::TargetCommitted, 0, fabric);
                None
            }
            Task::Thaw => {
                self.come_to(id, job.number, Point::SourceThawing, 0, fabric);
                None
            }
        }
    }

    /// Removes an instance. Removing the leftovers of a migration passes through a failpoint first.
    fn remove(&mut self, id: &InstanceId, number: u64, fabric: &mut Fabric) -> Option<Event> {
        let point = match self.state(id) {
            Some(State::Frozen) if self.agent.held.remove(id) => Point::SourceCommitted,
            Some(State::Waiting | State::Held) => Point::TargetRemoving,
            Some(State::Frozen | State::Running | State::Exited) | None => return Some(self.removed(id)),
        };
        self.come_to(id, number, point, 0, fabric);
        None
    }

    pub(super) fn removed(&mut self, id: &InstanceId) -> Event {
        self.kernel.containers.remove(id);
        Event::Removed
    }

    /// Returns the task's lease expiry on the local clock: `Some(None)` if it needs no lease, and `None` if
    /// the lease has expired.
    fn lease_end(&self, task: &TaskAssignment, now_ms: u64) -> Option<Option<u64>> {
        match (task.on_node_loss.is_leased(), self.remaining_ms(now_ms)) {
            (false, _) => Some(None),
            (true, 0) => None,
            (true, left_ms) => Some(Some(self.clock.local(now_ms) + left_ms)),
        }
    }

    /// Unpacks a checkpoint while a shim waits to restore it. This is slow, so the agent may crash in the
    /// meantime.
    fn unpack(&mut self, id: &InstanceId, number: u64, fabric: &mut Fabric) -> Option<Event> {
        let waiting = Container { state: State::Waiting, ..Container::begun(0, None) };
        self.kernel.containers.insert(id.clone(), waiting);
        let takes_ms = fabric.dice.delay(50..3_000, 3_000..15_000);
        self.after(takes_ms, Timer::Work(id.clone(), number, Step::Revive), fabric);
        None
    }

    fn revive(&mut self, id: &InstanceId, job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Start(task) = job.task else { return None };
        Some(self.start_container(id, &task, fabric))
    }

    fn start_container(&mut self, id: &InstanceId, task: &TaskAssignment, fabric: &mut Fabric) -> Event {
        let Some(lease_ms) = self.lease_end(task, fabric.now_ms) else {
            return Event::StartFailed { message: "no lease".into() };
        };
        let saved = match &task.restore {
            Some(name) => match self.file_of(name) {
                Some(saved) => Some(saved.clone()),
                None => return Event::StartFailed { message: "checkpoint is not on this node yet".into() },
            },
            None => None,
        };
        if !self.write_volume(task) {
            return Event::StartFailed { message: "volume is no longer on this node".into() };
        }
        fabric.started(Start {
            instance: id.clone(),
            fell: self.fell.contains(id),
            restored: saved.is_some(),
        });
        let mut fresh = || {
            self.lives += 1;
            self.id * 1_000_000 + self.lives
        };
        let container = match saved {
            Some(saved) => saved.again(fresh, lease_ms),
            None => Container::begun(fresh(), lease_ms),
        };
        self.kernel.containers.insert(id.clone(), container);
        Event::Started
    }

    pub(super) fn set_state(&mut self, id: &InstanceId, state: State) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = state;
        }
    }

    pub(super) fn state(&self, id: &InstanceId) -> Option<State> {
        self.kernel.containers.get(id).map(|container| container.state)
    }

    /// Resumes a task that was committed to this node. Without a valid lease it waits rather than fails,
    /// because this is the task's only copy. Safe to repeat if the task already runs.
    pub(super) fn release(&mut self, id: &InstanceId, number: u64, fabric: &mut Fabric) -> Option<Event> {
        let there = matches!(self.state(id), Some(State::Held | State::Running));
        let Some(task) = self.assigned(id).filter(|_| there) else {
            return Some(self.lose(id, fabric.now_ms));
        };
        let Some(lease_ms) = self.lease_end(task, fabric.now_ms) else {
            self.after(
                LEASE_RETRY_MS,
                Timer::Work(id.clone(), number, Step::Past(Point::TargetCommitted)),
                fabric,
            );
            return None;
        };
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = State::Running;
            container.lease_ms = lease_ms;
        }
        self.come_to(id, number, Point::TargetFilling, 1, fabric);
        None
    }

    pub(super) fn assigned(&self, id: &InstanceId) -> Option<&TaskAssignment> {
        self.page.tasks.get(&id.task).filter(|task| task.epoch == id.epoch)
    }

    /// Kills an instance that can't be resumed, and returns its exit event.
    pub(super) fn lose(&mut self, id: &InstanceId, now_ms: u64) -> Event {
        self.set_state(id, State::Exited);
        exited(id, now_ms)
    }

    /// Fails a transfer if the peer hasn't continued after `round` in time.
    fn late(&mut self, id: &InstanceId, task: &Task, round: u32) -> Option<Event> {
        match task {
            Task::Send(_, copy) if copy.waits_for(round) => {
                self.failed_to_send(id, copy.phase, "timed out waiting for the target")
            }
            Task::Receive(receiving) if receiving.round == round && receiving.arrived.is_none() => {
                Some(Event::Broken { message: "timed out waiting for the source".into() })
            }
            Task::Send(..)
            | Task::Take(_)
            | Task::Receive(_)
            | Task::Start(_)
            | Task::Stop
            | Task::Remove
            | Task::Prepare
            | Task::Release
            | Task::Thaw => None,
        }
    }

    fn give_up(&mut self, id: &InstanceId, mut job: Job) -> Option<Event> {
        let message = || "canceled".to_owned();
        match &mut job.task {
            Task::Start(_) => Some(Event::StartFailed { message: message() }),
            Task::Take(_) => Some(Event::CaptureFailed { message: message(), frozen: false }),
            Task::Prepare | Task::Receive(_) => Some(Event::Broken { message: message() }),
            Task::Send(_, copy) if copy.phase == Phase::Freezing => {
                copy.cancelled = true;
                self.agent.jobs.insert(id.clone(), job);
                None
            }
            Task::Send(_, copy) => self.failed_to_send(id, copy.phase, "canceled"),
            Task::Stop | Task::Remove | Task::Release | Task::Thaw => None,
        }
    }
}
