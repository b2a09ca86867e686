//! The steps of a simulated migration, named after the agents' failpoints: what follows each step, and what
//! happens if it fails.

use super::copy::Phase;
use super::work::{Job, Step, Task};
use super::{Node, Timer, number_of};
use crate::fabric::Fabric;
use crate::points::{Point, Strike};
use agent_core::Event;
use dray_model::ids::InstanceId;
use dray_model::migration::Figures;

/// Error message of a step that an injected fault made fail.
const STRUCK: &str = "injected failure at failpoint";

impl Node {
    /// Schedules a job to reach `point` after `ms` milliseconds.
    pub(super) fn come_to(&self, id: &InstanceId, number: u64, point: Point, ms: u64, fabric: &mut Fabric) {
        self.after(ms, Timer::Work(id.clone(), number, Step::At(point)), fabric);
    }

    /// Handles a job reaching a failpoint. Depending on the armed injection, the job continues, is delayed,
    /// or fails.
    pub(super) fn reach(
        &mut self,
        id: &InstanceId,
        job: Job,
        point: Point,
        fabric: &mut Fabric,
    ) -> Option<Event> {
        let strike = self.peer_of(id).and_then(|peer| fabric.traps.reach(point, self.id, peer));
        let Some(strike) = strike else { return self.pass(id, job, point, fabric) };
        fabric.note(|| format!("node-{} {id}: {strike:?} at {}", self.id, point.name()));
        let wait_ms = match strike {
            Strike::Fail => return self.fail_at(id, &job.task, point, fabric),
            Strike::Pause => fabric.dice.delay(50..2_500, 3_000..14_000),
            // Delay the step so that it is still in progress when the fault hits.
            Strike::Kill | Strike::KillPeer | Strike::KillLeader | Strike::Cut => fabric.dice.range(1..400),
        };
        self.after(wait_ms, Timer::Work(id.clone(), job.number, Step::Past(point)), fabric);
        None
    }

    /// Returns the node at the other end of an instance's migration.
    fn peer_of(&self, id: &InstanceId) -> Option<u64> {
        let assigned = || {
            let mine = self.page.migrations.values().find(|m| m.task.task == id.task);
            mine.and_then(|m| number_of(&m.peer))
        };
        self.agent.peers.get(id).copied().or_else(assigned)
    }

    /// Runs the migration step that follows a failpoint.
    pub(super) fn pass(
        &mut self,
        id: &InstanceId,
        job: Job,
        point: Point,
        fabric: &mut Fabric,
    ) -> Option<Event> {
        match point {
            Point::SourcePreCopy => self.scan(id, job, fabric),
            Point::SourceThrottled => self.send_round(id, job, fabric),
            Point::SourceConverged => self.freeze(id, job, fabric),
            Point::SourceDumping => self.dump(id, &job, fabric),
            Point::SourceFrozen => self.next(id, &job, Point::SourceSending, 1, fabric),
            Point::SourceSending => self.carry(id, job, fabric),
            Point::SourceSent => Some(Event::Sent { figures: Figures::default() }),
            Point::SourceCommitted | Point::TargetRemoving => Some(self.removed(id)),
            Point::SourceThawing => Some(self.thaw(id, fabric.now_ms)),
            Point::TargetPrepared => Some(Event::Prepared),
            Point::TargetReceivingPages => self.put(id, job, fabric),
            Point::TargetSealed => self.received(id, &job, fabric),
            Point::TargetReceived => {
                let takes_ms = fabric.dice.delay(5..150, 1_000..15_000);
                self.next(id, &job, Point::TargetJoining, takes_ms, fabric)
            }
            Point::TargetJoining => self.restore(id, &job, fabric),
            Point::TargetRestored => Some(Event::Restored { steps: Vec::new() }),
            Point::TargetCommitted => self.release(id, job.number, fabric),
            Point::TargetFilling => Some(Event::Released { steps: Vec::new(), freeze_us: 1 }),
        }
    }

    fn next(&self, id: &InstanceId, job: &Job, point: Point, ms: u64, fabric: &mut Fabric) -> Option<Event> {
        self.come_to(id, job.number, point, ms, fabric);
        None
    }

    /// Returns the event for a step that fails at `point`. A failure before the freeze leaves the task
    /// untouched. Steps after the commit or abort are retried.
    fn fail_at(&mut self, id: &InstanceId, task: &Task, point: Point, fabric: &mut Fabric) -> Option<Event> {
        let message = STRUCK.to_owned();
        match point {
            Point::SourcePreCopy | Point::SourceThrottled | Point::SourceConverged => {
                self.failed_to_send(id, Phase::Copying, STRUCK)
            }
            Point::SourceDumping => {
                self.agent.held.insert(id.clone());
                self.failed_to_send(id, Phase::Freezing, STRUCK)
            }
            Point::SourceFrozen | Point::SourceSending | Point::SourceSent => {
                self.failed_to_send(id, Phase::Carrying, STRUCK)
            }
            // A failed thaw or release returns the instance to its frozen or held stage.
            Point::SourceThawing => Some(Event::ThawFailed { message }),
            Point::TargetCommitted | Point::TargetFilling => Some(Event::Restored { steps: Vec::new() }),
            Point::SourceCommitted | Point::TargetRemoving => Some(Event::RemoveFailed { message }),
            Point::TargetReceivingPages | Point::TargetSealed => {
                self.refuse(task, fabric);
                Some(Event::Broken { message })
            }
            Point::TargetPrepared | Point::TargetReceived | Point::TargetJoining | Point::TargetRestored => {
                Some(Event::Broken { message })
            }
        }
    }
}
