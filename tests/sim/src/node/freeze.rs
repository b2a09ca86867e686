//! The simulated freeze on the source node: CRIU starts, the task is frozen and dumped, and it is
//! thawed again if the migration is aborted.
//!
//! ```text
//! converged -> CRIU starts -> quota back, frozen -> dumping -> frozen (dumped) -> sent -> thaw | removed
//!                  '-> runs      ^---- runs <----- busy '-> frozen, and not dumped -> thaw
//! ```

use dray_agent_core::InstanceEvent;
use dray_model::ids::InstanceId;

use super::send::TransferPhase;
use super::{Job, JobKind, Node};
use crate::events::{JobStep, NodeTimer};
use crate::fabric::Fabric;
use crate::failpoints::Failpoint;
use crate::kernel::ContainerState;

/// Maximum number of freeze retries after a transient blocker.
const FREEZE_RETRIES_MAX: u32 = 3;

impl Node {
    /// Starts CRIU and freezes the task. If CRIU fails to start, the task keeps running.
    pub(super) fn freeze(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(migration, copy) = &mut job.task else { return None };
        if self.state(id) != Some(ContainerState::Running) {
            return self.failed_to_send(id, copy.phase, "container is not running");
        }

        copy.phase = TransferPhase::Freezing;
        if fabric.rng.chance(30) {
            return self.undo_freeze(id, "CRIU failed to start");
        }

        // Restoring the CPU quota before the freeze may fail; the thaw then restores it.
        if !fabric.rng.chance(50) {
            self.unthrottle(id);
        }

        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.state = ContainerState::Frozen;
            container.frozen_for = Some(migration.migration);
        }

        self.agent.jobs.insert(id.clone(), job.clone());
        let takes_ms = fabric.rng.range(1..20);
        self.schedule_failpoint(id, job.number, Failpoint::SourceDumping, takes_ms, fabric);

        None
    }

    /// Dumps the frozen task, unless a simulated half-open connection blocks the dump.
    pub(super) fn dump(
        &mut self,
        id: &InstanceId,
        job: &Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        if fabric.rng.chance(70) {
            return self.freeze_again(id, job.clone(), fabric);
        }
        let takes_ms = fabric.rng.delay(5..100, 500..4_000);
        self.after(takes_ms, NodeTimer::Work(id.clone(), job.number, JobStep::Dumped), fabric);
        None
    }

    /// Handles a transient blocker: lets the task run briefly, then retries the freeze.
    fn freeze_again(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(_, copy) = &mut job.task else { return None };
        copy.busy += 1;
        fabric.refrozen += 1;

        let gives_up = copy.busy > FREEZE_RETRIES_MAX || copy.cancelled;
        if fabric.rng.chance(50) {
            // The thaw fails here; the task is thawed once the abort is in the Raft log.
            self.agent.held.insert(id.clone());
            return self.failed_to_send(id, TransferPhase::Freezing, "failed to thaw the task");
        }

        let ended = self.undo_freeze(id, "a transient blocker prevented the dump");
        if gives_up {
            return ended;
        }

        let pause_ms = fabric.rng.range(5..40);
        self.after(pause_ms, NodeTimer::Work(id.clone(), job.number, JobStep::Freeze), fabric);
        self.agent.jobs.insert(id.clone(), job);

        None
    }

    /// Restores the task's CPU quota, thaws it, and returns a transfer failure event.
    fn undo_freeze(&mut self, id: &InstanceId, message: &str) -> Option<InstanceEvent> {
        self.unthrottle(id);
        if self.state(id) == Some(ContainerState::Frozen) {
            self.set_state(id, ContainerState::Running);
        }
        self.failed_to_send(id, TransferPhase::Freezing, message)
    }

    /// Handles a finished dump: CRIU holds the task, and the final transfer can start.
    pub(super) fn dumped(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(_, copy) = &mut job.task else { return None };
        self.agent.held.insert(id.clone());
        copy.phase = TransferPhase::FinalTransfer;
        if copy.cancelled {
            return self.failed_to_send(id, TransferPhase::FinalTransfer, "canceled");
        }

        self.agent.jobs.insert(id.clone(), job.clone());
        self.schedule_failpoint(id, job.number, Failpoint::SourceFrozen, 0, fabric);

        // A transfer that ends first is reported without its freeze.
        let report = NodeTimer::Work(id.clone(), job.number, JobStep::ReportFreeze);
        self.after(fabric.rng.range(0..60), report, fabric);
        None
    }

    /// Thaws a frozen instance and restores its CPU quota. Kills the instance if it is no longer
    /// assigned or frozen.
    pub(super) fn thaw(&mut self, id: &InstanceId, now_ms: u64) -> InstanceEvent {
        self.agent.held.remove(id);
        if self.assigned(id).is_some() && self.state(id) == Some(ContainerState::Frozen) {
            self.unthrottle(id);
            self.set_state(id, ContainerState::Running);
            return InstanceEvent::Thawed;
        }
        self.lose(id, now_ms)
    }
}
