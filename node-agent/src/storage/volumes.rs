//! Background volume management: deletes the volumes that the cluster has discarded, replicates
//! this node's volumes to other nodes, stores replicas for other nodes, and exports and imports
//! volumes for users.
//!
//! ```text
//! task's volumes -> snapshot -> send -> (network) -> receive -> replica
//!                -> (snapshot time) -> leader
//! ```

mod discard;
mod export;
mod missing;
mod receive;
mod reservations;
mod send;
mod snapshot;
mod usage;

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{Assignment, CheckpointAction, ReplicationOutcome};
use dray_model::{TaskId, VolumeDir};
use snapshot::SnapshotInput;
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::instance::{LocalVolume, local_volume, sweep_imports};
use crate::machine::Machine;
use crate::machine::volume_links::SenderGuard;

/// Shared state for this node's volume deletion, replication and export. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct VolumeService {
    machine: Machine,
    node: NodeHandle,
    /// Volumes that the scheduler has told this node to delete, and that are now gone.
    pub(crate) discarded: watch::Sender<BTreeSet<VolumeDir>>,
    /// Volume replication status: the latest snapshot of each volume replica stored on this node,
    /// and the error for each replica on another node that this node fails to update.
    pub(crate) replicated: watch::Sender<BTreeMap<VolumeDir, ReplicationOutcome>>,
    /// Whether the node's disk is nearly full. `None` until first measured.
    pub(crate) disk_pressure: watch::Sender<Option<bool>>,
}

impl VolumeService {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle) -> VolumeService {
        let machine = machine.clone();
        let node = node.clone();
        let (discarded, replicated, disk_pressure) = Default::default();
        VolumeService { machine, node, discarded, replicated, disk_pressure }
    }

    /// Deletes and replicates volumes as assigned, and monitors disk pressure. Runs until the agent
    /// exits.
    pub(crate) async fn run(&self) {
        if let Err(error) = self.machine.blocking(sweep_imports).await {
            tracing::warn!("failed to remove interrupted imports: {error:#}");
        }

        tokio::join!(
            discard::run(self),
            send::run(self),
            missing::run(self),
            reservations::run(self),
            usage::watch_pressure(self)
        );
    }
}

pub(crate) use export::{export, import};
pub(crate) use receive::receive;
pub(crate) use usage::measure;

/// Returns whether a task is being migrated or checkpointed.
pub(crate) fn is_in_transfer(assignment: &Assignment, task: &TaskId) -> bool {
    let takes = |action: &CheckpointAction| matches!(action, CheckpointAction::Take { .. });
    assignment.migrations.values().any(|migration| migration.task.task == *task)
        || assignment.checkpoints.values().any(|c| c.subject.task == *task && takes(&c.action))
}

/// Returns whether the volume's task is being migrated or checkpointed, which freezes its volumes.
fn is_volume_in_transfer(volumes: &VolumeService, dir: &VolumeDir) -> bool {
    let assignment = volumes.node.assignment();
    let mut tasks = assignment.tasks.values();
    let task = tasks.find(|task| task.volumes.iter().any(|volume| volume.dir == *dir));
    task.is_some_and(|task| is_in_transfer(&assignment, &task.task))
}

/// Prepares a local volume for a snapshot. `track` is called if it is mounted.
fn snapshot_input(
    volumes: &VolumeService,
    dir: &VolumeDir,
    track: impl FnOnce(&LocalVolume) -> anyhow::Result<SenderGuard>,
) -> anyhow::Result<SnapshotInput> {
    let local = local_volume(&volumes.machine, dir);
    local.finish_replication()?;
    // Nobody could tell that a copy of a half-resized image needs a repair.
    dray_volume::repair_unfinished_resize(&local.image())?;

    let source = if local.is_mounted() { Some(track(&local)?) } else { None };
    Ok(SnapshotInput { image: local.image(), files: local.mount_point(), source })
}
