//! The steps of a simulated migration, named after the agents' failpoints: what follows each step,
//! and what happens if it fails.

use dray_agent_core::InstanceEvent;
use dray_model::ids::InstanceId;
use dray_model::migration::MigrationStats;

use super::send::TransferPhase;
use super::{Job, JobKind, Node};
use crate::events::{JobStep, NodeTimer};
use crate::fabric::Fabric;
use crate::failpoints::{Failpoint, FaultAction};
use crate::names::number_of;

/// Error message of a step that an injected fault made fail.
const INJECTED_FAILURE: &str = "injected failure at failpoint";

impl Node {
    /// Schedules a job to reach `point` after `ms` milliseconds.
    pub(super) fn schedule_failpoint(
        &self,
        id: &InstanceId,
        number: u64,
        point: Failpoint,
        ms: u64,
        fabric: &mut Fabric,
    ) {
        self.after(ms, NodeTimer::Work(id.clone(), number, JobStep::At(point)), fabric);
    }

    /// Handles a job reaching a failpoint. Depending on the armed injection, the job continues, is
    /// delayed, or fails.
    pub(super) fn hit_failpoint(
        &mut self,
        id: &InstanceId,
        job: Job,
        point: Failpoint,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let strike = self.peer_of(id).and_then(|peer| fabric.injector.hit(point, self.id, peer));
        let Some(strike) = strike else { return self.continue_after(id, job, point, fabric) };
        fabric.note(|| format!("node-{} {id}: {strike:?} at {}", self.id, point.name()));

        let wait_ms = match strike {
            FaultAction::Fail => return self.fail_at(id, &job.task, point, fabric),
            FaultAction::Pause => fabric.rng.delay(50..2_500, 3_000..14_000),
            // Delay the step so that it is still in progress when the fault hits.
            FaultAction::Kill
            | FaultAction::KillPeer
            | FaultAction::KillLeader
            | FaultAction::Partition => fabric.rng.range(1..400),
        };
        self.after(wait_ms, NodeTimer::Work(id.clone(), job.number, JobStep::Past(point)), fabric);

        None
    }

    /// Returns the node at the other end of an instance's migration.
    fn peer_of(&self, id: &InstanceId) -> Option<u64> {
        let assigned = || {
            let mine = self.assignment.migrations.values().find(|m| m.task.task == id.task);
            mine.and_then(|m| number_of(&m.peer))
        };
        self.agent.peers.get(id).copied().or_else(assigned)
    }

    /// Runs the migration step that follows a failpoint.
    pub(super) fn continue_after(
        &mut self,
        id: &InstanceId,
        job: Job,
        point: Failpoint,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        match point {
            Failpoint::SourcePreCopy => self.scan(id, job, fabric),
            Failpoint::SourceThrottled => self.send_round(id, job, fabric),
            Failpoint::SourceConverged => self.freeze(id, job, fabric),
            Failpoint::SourceDumping => self.dump(id, &job, fabric),
            Failpoint::SourceFrozen => self.next(id, &job, Failpoint::SourceSending, 1, fabric),
            Failpoint::SourceSending => self.send_final(id, job, fabric),
            Failpoint::SourceSent => Some(InstanceEvent::Sent { stats: MigrationStats::default() }),
            Failpoint::SourceCommitted | Failpoint::TargetRemoving => Some(self.removed(id)),
            Failpoint::SourceThawing => Some(self.thaw(id, fabric.now_ms)),
            Failpoint::TargetPrepared => Some(InstanceEvent::Prepared),
            Failpoint::TargetReceivingPages => self.store_round(id, job, fabric),
            Failpoint::TargetSealed => self.received(id, &job, fabric),
            Failpoint::TargetReceived => {
                let takes_ms = fabric.rng.delay(5..150, 1_000..15_000);
                self.next(id, &job, Failpoint::TargetJoining, takes_ms, fabric)
            }
            Failpoint::TargetJoining => self.restore(id, &job, fabric),
            Failpoint::TargetRestored => Some(InstanceEvent::Restored { steps: Vec::new() }),
            Failpoint::TargetCommitted => self.release(id, job.number, fabric),
            Failpoint::TargetFilling => {
                Some(InstanceEvent::Released { steps: Vec::new(), freeze_us: 1 })
            }
        }
    }

    fn next(
        &self,
        id: &InstanceId,
        job: &Job,
        point: Failpoint,
        ms: u64,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        self.schedule_failpoint(id, job.number, point, ms, fabric);
        None
    }

    /// Returns the event for a step that fails at `point`. A failure before the freeze leaves the
    /// task untouched. Steps after the commit or abort are retried.
    fn fail_at(
        &mut self,
        id: &InstanceId,
        task: &JobKind,
        point: Failpoint,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let message = INJECTED_FAILURE.to_owned();
        match point {
            Failpoint::SourcePreCopy | Failpoint::SourceThrottled | Failpoint::SourceConverged => {
                self.failed_to_send(id, TransferPhase::Copying, INJECTED_FAILURE)
            }
            Failpoint::SourceDumping => {
                self.agent.held.insert(id.clone());
                self.failed_to_send(id, TransferPhase::Freezing, INJECTED_FAILURE)
            }
            Failpoint::SourceFrozen | Failpoint::SourceSending | Failpoint::SourceSent => {
                self.failed_to_send(id, TransferPhase::FinalTransfer, INJECTED_FAILURE)
            }
            // A failed thaw or release returns the instance to its frozen or held stage.
            Failpoint::SourceThawing => Some(InstanceEvent::ThawFailed { message }),
            Failpoint::TargetCommitted | Failpoint::TargetFilling => {
                Some(InstanceEvent::Restored { steps: Vec::new() })
            }
            Failpoint::SourceCommitted | Failpoint::TargetRemoving => {
                Some(InstanceEvent::RemoveFailed { message })
            }
            Failpoint::TargetReceivingPages | Failpoint::TargetSealed => {
                self.refuse(task, fabric);
                Some(InstanceEvent::Broken { message })
            }
            Failpoint::TargetPrepared
            | Failpoint::TargetReceived
            | Failpoint::TargetJoining
            | Failpoint::TargetRestored => Some(InstanceEvent::Broken { message }),
        }
    }
}
