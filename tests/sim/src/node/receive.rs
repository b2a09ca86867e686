//! The target side of a simulated migration: it stores each round of pages, then restores the task and holds
//! it until the commit.

use super::copy::{PATIENCE_MS, Round};
use super::work::{Job, Step, Task};
use super::{Node, Peer, Timer, Written};
use crate::fabric::Fabric;
use crate::kernel::{Container, PAGES, State};
use crate::points::Point;
use agent_core::{Event, Stage};
use dray_model::ids::InstanceId;
use dray_model::migration::Engine;

/// The target's state of a migration transfer.
#[derive(Debug, Clone, Default)]
pub(super) struct Receiving {
    /// ID of the source's transfer stream.
    stream: u64,
    /// Number of the last round that was stored.
    pub(super) round: u32,
    /// A round that has arrived but isn't stored yet.
    pub(super) arrived: Option<Arrived>,
    /// The frozen task, once the final round is stored.
    last: Option<Frozen>,
}

/// A received round, with its sender and, in the final round, the frozen task.
#[derive(Debug, Clone)]
pub(super) struct Arrived {
    from: u64,
    round: Round,
    last: Option<Frozen>,
}

/// The state of a frozen task, excluding its memory pages, which are sent in rounds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Frozen {
    pub life: u64,
    /// The execution's progress when it was frozen.
    pub counter: u64,
    /// Bitmask of the pages left for post-copy.
    pub missing: u16,
    /// Contents of the task's volumes, if it has any.
    pub written: Option<Written>,
}

impl Node {
    /// Handles an incoming round, which may include the frozen task. Accepts the next expected round, ignores
    /// duplicates, and rejects all others.
    pub(super) fn arrived(&mut self, from: u64, round: Round, last: Option<Frozen>, fabric: &mut Fabric) {
        if self.has_round(&round) {
            // A duplicate delivered by the network.
            return;
        }
        let arrived = Arrived { from, round, last };
        match self.awaits(&arrived.round) {
            Some(id) => self.take(&id, arrived, fabric),
            None => self.tell_received(&arrived, false, fabric),
        }
    }

    fn tell_received(&self, arrived: &Arrived, taken: bool, fabric: &mut Fabric) {
        let Arrived { from, round: Round { stream, number, .. }, .. } = *arrived;
        self.tell(from, Peer::Received { stream, round: number, taken }, fabric);
    }

    /// Rejects the pending round, so that the source learns that the target has failed.
    pub(super) fn refuse(&self, task: &Task, fabric: &mut Fabric) {
        if let Task::Receive(Receiving { arrived: Some(arrived), .. }) = task {
            self.tell_received(arrived, false, fabric);
        }
    }

    fn has_round(&self, round: &Round) -> bool {
        let known = |known: &Receiving| {
            let under_way = known.arrived.as_ref().map_or(0, |arrived| arrived.round.number);
            known.stream == round.stream && round.number <= known.round.max(under_way)
        };
        self.agent.jobs.values().filter_map(|job| receiving(&job.task)).any(known)
    }

    /// Returns the instance that expects this round. The target must be prepared for the migration, and
    /// rounds must arrive in order.
    fn awaits(&self, round: &Round) -> Option<InstanceId> {
        let assigned = self.page.migrations.get(&round.migration).filter(|_| self.up)?;
        let id = InstanceId { task: assigned.task.task.clone(), epoch: assigned.task.epoch };
        let have = self.agent.observed.instances.get(&id)?;
        let ours = have.part.as_ref().is_some_and(|part| part.migration == round.migration);
        let before = match self.agent.jobs.get(&id).map(|job| receiving(&job.task)) {
            None if have.stage == Stage::Waiting => Some(0),
            Some(Some(Receiving { stream, round: before, arrived: None, last: None })) => {
                Some(*before).filter(|_| *stream == round.stream && have.stage == Stage::Restoring)
            }
            None | Some(_) => None,
        };
        (ours && before.is_some_and(|before| round.number == before + 1)).then_some(id)
    }

    fn take(&mut self, id: &InstanceId, arrived: Arrived, fabric: &mut Fabric) {
        let known = self.agent.jobs.get(id).map(|job| (job.number, receiving(&job.task).map(|r| r.round)));
        let (number, round) = known.unwrap_or_else(|| (self.next_job(), None));
        let follows = self.page.migrations.get(&arrived.round.migration).is_some_and(|m| {
            // Otherwise the final transfer carries all memory.
            m.terms.engine != Engine::None && !arrived.round.pages.is_empty()
        });
        let first = round.is_none();
        let (stream, round) = (arrived.round.stream, round.unwrap_or(0));
        let task = Task::Receive(Receiving { stream, round, arrived: Some(arrived), last: None });
        self.agent.jobs.insert(id.clone(), Job { number, task });
        if first {
            self.happened(id, Event::Receiving, fabric);
        }
        let step = if first && follows {
            Step::At(Point::TargetReceivingPages)
        } else {
            Step::Past(Point::TargetReceivingPages)
        };
        self.after(0, Timer::Work(id.clone(), number, step), fabric);
    }

    /// Stores a received round, then waits for the next one unless it was the final round.
    pub(super) fn put(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Receive(receiving) = &mut job.task else { return None };
        let arrived = receiving.arrived.clone()?;
        let waiting = self.kernel.containers.get_mut(id).filter(|c| c.state == State::Waiting)?;
        for (page, count) in &arrived.round.pages {
            *waiting.memory.get_mut(*page)? = *count;
        }
        receiving.round = arrived.round.number;
        receiving.last = arrived.last;
        if receiving.last.is_some() {
            self.come_to(id, job.number, Point::TargetSealed, 1, fabric);
        } else {
            receiving.arrived = None;
            self.tell_received(&arrived, true, fabric);
            let late = Timer::Work(id.clone(), job.number, Step::Late(receiving.round));
            self.after(2 * PATIENCE_MS, late, fabric);
        }
        self.agent.jobs.insert(id.clone(), job);
        None
    }

    /// Acknowledges the final round to the source.
    pub(super) fn received(&mut self, id: &InstanceId, job: &Job, fabric: &mut Fabric) -> Option<Event> {
        if let Some(Receiving { arrived: Some(arrived), .. }) = receiving(&job.task) {
            self.tell_received(arrived, true, fabric);
        }
        self.come_to(id, job.number, Point::TargetReceived, 1, fabric);
        None
    }

    pub(super) fn restore(&mut self, id: &InstanceId, job: &Job, fabric: &mut Fabric) -> Option<Event> {
        let Frozen { life, counter, missing, written } = receiving(&job.task)?.last?;
        if fabric.dice.chance(40) {
            return Some(Event::Broken { message: "injected failure".into() });
        }
        let memory = self.kernel.containers.get(id).map_or([0; PAGES], |waiting| waiting.memory);
        let held = Container { counter, memory, missing, state: State::Held, ..Container::begun(life, None) };
        self.kernel.containers.insert(id.clone(), held);
        self.bring(id, written);
        if missing != 0 {
            self.happened(id, Event::Filling, fabric);
            self.after(1, Timer::Fetch(id.clone()), fabric);
        }
        self.come_to(id, job.number, Point::TargetRestored, 1, fabric);
        None
    }
}

/// Returns the transfer state if the job is receiving a migration.
fn receiving(task: &Task) -> Option<&Receiving> {
    match task {
        Task::Receive(receiving) => Some(receiving),
        Task::Start(_)
        | Task::Stop
        | Task::Remove
        | Task::Prepare
        | Task::Send(..)
        | Task::Take(_)
        | Task::Release
        | Task::Thaw => None,
    }
}
