//! Simulates taking a checkpoint: the task is frozen briefly, and the file is written completely or not at
//! all.

use super::{Node, Saved};
use crate::fabric::Fabric;
use crate::kernel::State;
use agent_core::Event;
use dray_model::assignment::{CheckpointAssignment, Duty};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile};
use dray_model::ids::InstanceId;

impl Node {
    pub(super) fn capture(
        &mut self,
        id: &InstanceId,
        order: &CheckpointAssignment,
        fabric: &mut Fabric,
    ) -> Event {
        let failed = |frozen| Event::CaptureFailed { message: "injected failure".into(), frozen };
        let Duty::Take { leave_running, .. } = order.duty else { return failed(false) };
        if self.state(id) != Some(State::Running) || fabric.dice.chance(100) {
            return failed(false);
        }
        if fabric.dice.chance(50) {
            self.set_state(id, State::Frozen);
            return failed(true);
        }
        if !leave_running {
            self.set_state(id, State::Frozen);
        }
        let Some(container) = self.kernel.containers.get(id) else { return failed(false) };
        let digest = format!("sha256:{}-{}-{}", order.checkpoint, self.id, fabric.now_ms);
        self.kept.insert(order.checkpoint.clone(), Saved::of(container, digest.clone()));
        let file = CheckpointFile { digest, size_bytes: 1, at_ms: fabric.now_ms };
        Event::Captured { file, figures: CheckpointFigures::default(), frozen: !leave_running }
    }
}
