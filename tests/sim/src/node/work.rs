//! The agent's workers: each action takes a while, may fail, may be told to
//! give up, and changes the kernel at one moment.

use super::copy::{Copy, Phase};
use super::receive::Receiving;
use super::{Node, Timer, exited, number_of};
use crate::fabric::{Fabric, Start};
use crate::kernel::{Container, State};
use crate::points::Point;
use agent_core::{Action, Event, Stage};
use dray_model::assignment::{CheckpointAssignment, MigrationAssignment, TaskAssignment};
use dray_model::ids::InstanceId;

/// How soon a committed task asks again for its lease.
const LEASE_RETRY_MS: u64 = 200;

/// What a worker is at.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) number: u64,
    pub(super) task: Task,
}

/// What a worker does.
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

/// How far a worker has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// At the moment that matters.
    Do,
    /// At a point, where something may strike.
    At(Point),
    /// Past it.
    Past(Point),
    /// All that a checkpoint has is there; it is restored and runs.
    Revive,
    /// Source: it is time to look what was written.
    Scan,
    /// Source: CRIU is to begin once more.
    Freeze,
    /// Source: the dump is made.
    Dumped,
    /// The other side should have gone on from a round by now.
    Late(u32),
    /// It was told to give up.
    Cancelled,
}

/// An action's name, for people.
pub(super) fn name(action: &Action) -> &'static str {
    match action {
        Action::Start(_) => "to start",
        Action::Stop { .. } => "to stop",
        Action::Remove => "to remove",
        Action::Prepare(_) => "to prepare",
        Action::Send(_) => "to send",
        Action::Take(_) => "to take a checkpoint",
        Action::Release => "to release",
        Action::Lend => "to lend",
        Action::Thaw => "to thaw",
        Action::Pause => "to pause",
        Action::Unpause => "to unpause",
        Action::StopSidecar(_) | Action::StartSidecar(..) => "to restart a sidecar",
        Action::Cancel => "to give up",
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
            Action::Pause | Action::Unpause => unreachable!("the simulated user pauses no task"),
            Action::StopSidecar(_) | Action::StartSidecar(..) => {
                unreachable!("simulated tasks have no sidecars")
            }
            // Whoever asks for memory is answered from now on, as before.
            Action::Lend => return,
            Action::Cancel => {
                let job = self.agent.jobs.get(id).map_or(0, |job| job.number);
                self.after(1, Timer::Work(id.clone(), job, Step::Cancelled), fabric);
                return;
            }
        };
        self.employ(id, task, fabric);
    }

    /// A number that no other worker of any agent has.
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

    /// A worker has come so far; one that was replaced is no more.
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

    /// An end that came while a worker was busy is told again after it.
    fn repeat_end(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let running = self.agent.observed.instances.get(id).is_some_and(|have| have.stage == Stage::Running);
        if running && self.state(id) == Some(State::Exited) {
            self.happened(id, exited(id, fabric.now_ms), fabric);
        }
    }

    fn perform(&mut self, id: &InstanceId, job: Job, fabric: &mut Fabric) -> Option<Event> {
        let fails = fabric.dice.chance(40);
        match job.task {
            Task::Start(_) if fails => Some(Event::StartFailed { message: "no luck".into() }),
            Task::Start(task) if task.restore.is_some() => self.unpack(id, job.number, fabric),
            Task::Start(task) => Some(self.start_container(id, &task, fabric)),
            Task::Stop => {
                self.set_state(id, State::Exited);
                Some(exited(id, fabric.now_ms))
            }
            Task::Remove if fails => Some(Event::RemoveFailed { message: "no luck".into() }),
            Task::Remove => self.remove(id, job.number, fabric),
            Task::Prepare if fails => Some(Event::Broken { message: "no luck".into() }),
            Task::Prepare => {
                let waiting = Container { state: State::Waiting, ..Container::begun(0, None) };
                self.kernel.containers.insert(id.clone(), waiting);
                self.come_to(id, job.number, Point::TargetPrepared, 1, fabric);
                None
            }
            Task::Send(..) if fails => self.failed_to_send(id, Phase::Copying, "no luck"),
            Task::Send(..) => {
                // What an earlier move has left.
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

    /// Removes an instance. What a move has left is a step of its own.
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

    /// Until when a task may run: for ever without a lease; `None`: not at all.
    fn lease_end(&self, task: &TaskAssignment, now_ms: u64) -> Option<Option<u64>> {
        match (task.on_node_loss.is_leased(), self.remaining_ms(now_ms)) {
            (false, _) => Some(None),
            (true, 0) => None,
            (true, left_ms) => Some(Some(self.clock.local(now_ms) + left_ms)),
        }
    }

    /// What a checkpoint has is put beside a shim that waits: that takes long, and the agent may end meanwhile.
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
                None => return Event::StartFailed { message: "its checkpoint isn't here yet".into() },
            },
            None => None,
        };
        if !self.write_volume(task) {
            return Event::StartFailed { message: "its volume isn't here any more".into() };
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

    /// A task that was committed to this node waits for its lease: it is all
    /// there is of it. One that runs already needs no more.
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

    /// It can't be set running: what is left is ended.
    pub(super) fn lose(&mut self, id: &InstanceId, now_ms: u64) -> Event {
        self.set_state(id, State::Exited);
        exited(id, now_ms)
    }

    /// The other side has not gone on from where it was.
    fn late(&mut self, id: &InstanceId, task: &Task, round: u32) -> Option<Event> {
        match task {
            Task::Send(_, copy) if copy.waits_for(round) => {
                self.failed_to_send(id, copy.phase, "the target didn't answer")
            }
            Task::Receive(receiving) if receiving.round == round && receiving.arrived.is_none() => {
                Some(Event::Broken { message: "the source fell silent".into() })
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
        let message = || "no longer wanted".to_owned();
        match &mut job.task {
            Task::Start(_) => Some(Event::StartFailed { message: message() }),
            Task::Take(_) => Some(Event::CaptureFailed { message: message(), frozen: false }),
            Task::Prepare | Task::Receive(_) => Some(Event::Broken { message: message() }),
            Task::Send(_, copy) if copy.phase == Phase::Freezing => {
                copy.cancelled = true;
                self.agent.jobs.insert(id.clone(), job);
                None
            }
            Task::Send(_, copy) => self.failed_to_send(id, copy.phase, "no longer wanted"),
            Task::Stop | Task::Remove | Task::Release | Task::Thaw => None,
        }
    }
}
