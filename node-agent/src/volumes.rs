//! What this node does with volumes beside running their tasks: it removes those that the log gives up, sends the changes of its
//! own to nodes that keep second copies, keeps second copies for others, and sends volumes to users and takes them back.
//!
//! ```text
//! volumes of a task -> snapshot -> send -> (network) -> receive -> replica -> (its age) -> leader
//! ```

mod chunks;
mod discard;
mod export;
mod receive;
mod send;
mod snapshot;
mod usage;

use crate::handle::NodeHandle;
use crate::instance::{sweep_imports, volume_home};
use crate::machine::Machine;
use dray_model::assignment::{Assignment, Duty, ReplicationOutcome};
use dray_model::{TaskId, VolumeDir};
use snapshot::SnapshotInput;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;

/// This node's work on volumes. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Volumes {
    machine: Machine,
    node: NodeHandle,
    /// The volumes that were removed, or weren't there, and that the log still wants removed.
    pub(crate) discarded: watch::Sender<BTreeSet<VolumeDir>>,
    /// The latest snapshot of each replica that this node keeps, and the error for each that it fails to update.
    pub(crate) copied: watch::Sender<BTreeMap<VolumeDir, ReplicationOutcome>>,
    /// Whether the disk is nearly full. `None` until it has been measured.
    pub(crate) disk_pressure: watch::Sender<Option<bool>>,
}

impl Volumes {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle) -> Volumes {
        let (machine, node) = (machine.clone(), node.clone());
        let (discarded, copied, disk_pressure) = Default::default();
        Volumes { machine, node, discarded, copied, disk_pressure }
    }

    /// Does what the assignment says, as long as the agent runs.
    pub(crate) async fn keep(&self) {
        if let Err(error) = self.machine.blocking(sweep_imports).await {
            tracing::warn!("remove imports that were interrupted: {error:#}");
        }
        tokio::join!(discard::keep(self), send::keep(self), usage::watch_pressure(self));
    }
}

pub(crate) use export::{export, import, named};
pub(crate) use receive::receive;
pub(crate) use usage::measure;

/// Whether a task is being moved or saved.
pub(crate) fn is_carried(assignment: &Assignment, task: &TaskId) -> bool {
    let takes = |duty: &Duty| matches!(duty, Duty::Take { .. });
    assignment.migrations.values().any(|migration| migration.task.task == *task)
        || assignment.checkpoints.values().any(|c| c.subject.task == *task && takes(&c.duty))
}

/// Whether the volume's task is being moved or saved. Then its volumes are frozen for that.
fn is_moving(volumes: &Volumes, dir: &VolumeDir) -> bool {
    let assignment = volumes.node.assignment();
    let mut tasks = assignment.tasks.values();
    let task = tasks.find(|task| task.volumes.iter().any(|volume| volume.dir == *dir));
    task.is_some_and(|task| is_carried(&assignment, &task.task))
}

/// A volume of this node, ready to be read.
fn snapshot_input(volumes: &Volumes, dir: &VolumeDir, sums: Vec<u64>) -> anyhow::Result<SnapshotInput> {
    let home = volume_home(&volumes.machine, dir);
    home.finish_replication()?;
    let source = home.is_mounted().then(|| home.track(&volumes.node)).transpose()?.map(Box::new);
    Ok(SnapshotInput { image: home.image(), files: home.files(), sums, source })
}
