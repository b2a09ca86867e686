//! The simulated freeze on the source node: CRIU starts, the task is frozen and dumped, and it is thawed
//! again if the migration is aborted.
//!
//! ```text
//! converged -> CRIU starts -> quota back, frozen -> dumping -> frozen (dumped) -> sent -> thaw | removed
//!                  '-> runs      ^---- runs <----- busy '-> frozen, and not dumped -> thaw
//! ```

use super::copy::Phase;
use super::work::{Job, Step, Task};
use super::{Node, Timer};
use crate::fabric::Fabric;
use crate::kernel::State;
use crate::points::Point;
use agent_core::Event;
use dray_model::ids::InstanceId;

/// Maximum number of freeze retries after a transient blocker.
const BUSY_TRIES: u32 = 3;

impl Node {
    /// Starts CRIU and freezes the task. If CRIU fails to start, the task keeps running.
    pub(super) fn freeze(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(migration, copy) = &mut job.task else { return None };
        if self.state(id) != Some(State::Running) {
            return self.failed_to_send(id, copy.phase, "container is not running");
        }
        copy.phase = Phase::Freezing;
        if fabric.dice.chance(30) {
            return self.let_go(id, "CRIU failed to start");
        }
        // Restoring the CPU quota before the freeze may fail; the thaw then restores it.
        if !fabric.dice.chance(50) {
            self.lift(id);
        }
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = State::Frozen;
            container.frozen_for = Some(migration.migration);
        }
        self.agent.jobs.insert(id.clone(), job.clone());
        let takes_ms = fabric.dice.range(1..20);
        self.come_to(id, job.number, Point::SourceDumping, takes_ms, fabric);
        None
    }

    /// Dumps the frozen task, unless a simulated half-open connection blocks the dump.
    pub(super) fn dump(&mut self, id: &InstanceId, job: &Job, fabric: &mut Fabric) -> Option<Event> {
        if fabric.dice.chance(70) {
            return self.freeze_again(id, job.clone(), fabric);
        }
        let takes_ms = fabric.dice.delay(5..100, 500..4_000);
        self.after(takes_ms, Timer::Work(id.clone(), job.number, Step::Dumped), fabric);
        None
    }

    /// Handles a transient blocker: lets the task run briefly, then retries the freeze.
    fn freeze_again(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(_, copy) = &mut job.task else { return None };
        copy.busy += 1;
        fabric.refrozen += 1;
        let gives_up = copy.busy > BUSY_TRIES || copy.cancelled;
        if fabric.dice.chance(50) {
            // The thaw fails here; the task is thawed once the abort is in the Raft log.
            self.agent.held.insert(id.clone());
            return self.failed_to_send(id, Phase::Freezing, "failed to thaw the task");
        }
        let ended = self.let_go(id, "a transient blocker prevented the dump");
        if gives_up {
            return ended;
        }
        let pause_ms = fabric.dice.range(5..40);
        self.after(pause_ms, Timer::Work(id.clone(), job.number, Step::Freeze), fabric);
        self.agent.jobs.insert(id.clone(), job);
        None
    }

    /// Restores the task's CPU quota, thaws it, and returns a transfer failure event.
    fn let_go(&mut self, id: &InstanceId, message: &str) -> Option<Event> {
        self.lift(id);
        if self.state(id) == Some(State::Frozen) {
            self.set_state(id, State::Running);
        }
        self.failed_to_send(id, Phase::Freezing, message)
    }

    /// Handles a finished dump: CRIU holds the task, and the final transfer can start.
    pub(super) fn dumped(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(_, copy) = &mut job.task else { return None };
        self.agent.held.insert(id.clone());
        copy.phase = Phase::Carrying;
        if copy.cancelled {
            return self.failed_to_send(id, Phase::Carrying, "canceled");
        }
        self.agent.jobs.insert(id.clone(), job.clone());
        self.come_to(id, job.number, Point::SourceFrozen, 0, fabric);
        Some(Event::Froze)
    }

    /// Thaws a frozen instance and restores its CPU quota. Kills the instance if it is no longer assigned or
    /// frozen.
    pub(super) fn thaw(&mut self, id: &InstanceId, now_ms: u64) -> Event {
        self.agent.held.remove(id);
        if self.assigned(id).is_some() && self.state(id) == Some(State::Frozen) {
            self.lift(id);
            self.set_state(id, State::Running);
            return Event::Thawed;
        }
        self.lose(id, now_ms)
    }
}
