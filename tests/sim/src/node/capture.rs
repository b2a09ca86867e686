//! Simulates taking a checkpoint: the task is frozen briefly, and the file is written completely or
//! not at all.

use dray_agent_core::InstanceEvent;
use dray_model::assignment::{CheckpointAction, CheckpointAssignment};
use dray_model::checkpoint::{CheckpointFile, CheckpointStats};
use dray_model::ids::InstanceId;

use super::Node;
use crate::fabric::Fabric;
use crate::kernel::{ContainerState, SavedCheckpoint};

impl Node {
    pub(super) fn capture(
        &mut self,
        id: &InstanceId,
        order: &CheckpointAssignment,
        fabric: &mut Fabric,
    ) -> InstanceEvent {
        let failed =
            |frozen| InstanceEvent::CaptureFailed { message: "injected failure".into(), frozen };
        let CheckpointAction::Take { leave_running, .. } = order.action else {
            return failed(false);
        };
        if self.state(id) != Some(ContainerState::Running) || fabric.rng.chance(100) {
            return failed(false);
        }

        if fabric.rng.chance(50) {
            self.set_state(id, ContainerState::Frozen);
            return failed(true);
        }

        if !leave_running {
            self.set_state(id, ContainerState::Frozen);
        }

        let Some(container) = self.kernel.containers.get(id) else { return failed(false) };
        let digest = format!("sha256:{}-{}-{}", order.checkpoint, self.id, fabric.now_ms);
        self.checkpoint_files
            .insert(order.checkpoint.clone(), SavedCheckpoint::of(container, digest.clone()));
        let file = CheckpointFile { digest, size_bytes: 1, at_ms: fabric.now_ms };
        InstanceEvent::Captured { file, stats: CheckpointStats::default(), frozen: !leave_running }
    }
}
