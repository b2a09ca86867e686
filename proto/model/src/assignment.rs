//! Assignments, the desired state of one node, and the reports that the node sends back. An
//! assignment is a pure function of the replicated state. It is sent in full first, then as diffs
//! chained by generation.

mod sent;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use sent::SentAssignment;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{CheckpointFile, CheckpointStats, CheckpointSubject};
use crate::cluster::LogPosition;
use crate::devices::DeviceRange;
use crate::floating_ip::FloatingIp;
use crate::ids::{CheckpointName, Epoch, InstanceId, MigrationId, NodeName, TaskId, WorkloadName};
use crate::migration::{
    FreezeTrigger, MigrationParams, MigrationPhase, MigrationStats, Milestone, Side,
};
use crate::node::NodeSettings;
use crate::spec::{NetworkPolicy, NodeLossPolicy, Template};
use crate::task::{ContainerStatus, DesiredState, Exit, TaskPhase, TransferPhase};
use crate::volume::VolumeDir;
use crate::workload::WorkloadSettings;

/// The complete desired state of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The assignment's version. Increases with every change that affects the node.
    pub generation: u64,
    /// The Raft log position that the assignment was computed from. `None` on a node that has never
    /// joined a cluster.
    pub position: Option<LogPosition>,
    /// The tasks that the node owns. Nothing else gives a node the right to run a task.
    pub tasks: BTreeMap<TaskId, TaskAssignment>,
    /// The unfinished migrations in which this node is the source or the target.
    pub migrations: BTreeMap<MigrationId, MigrationAssignment>,
    /// Maps a task's IP to the underlay IP of the node that runs it. Lists only tasks that are
    /// migrating to or from this node and currently belong to another; all other tasks are looked
    /// up on demand.
    pub routes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The witness nodes. While there is no leader, this node queries them before it renews the
    /// leases that let its tasks keep running.
    pub peers: BTreeMap<NodeName, PeerNode>,
    /// Container images that the node must store or delete, by reference.
    pub images: BTreeMap<String, ImageAssignment>,
    /// Checkpoints that the node must take or store.
    pub checkpoints: BTreeMap<CheckpointName, CheckpointAssignment>,
    /// Volumes on the node's disk that it must replicate, store as a replica, or delete.
    pub volumes: BTreeMap<VolumeDir, VolumeAction>,
    /// The bytes of the node's disk that each volume and replica on it has reserved, whether a task
    /// uses it or not. Empty before cluster version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reservations: BTreeMap<VolumeDir, u64>,
    /// The addresses of the cluster's schedulers.
    pub schedulers: BTreeSet<SocketAddr>,
    /// The workloads of `tasks` and `migrations`. The agent only keeps them, for a cluster that has
    /// lost its log.
    pub workloads: BTreeMap<WorkloadName, Arc<WorkloadSettings>>,
    /// Kept like `workloads`. `None` in the placeholder of a node that has had no assignment since
    /// it booted.
    pub node: Option<NodeSettings>,
    /// Whether the node must refuse new connections to its published ports, because a maintenance
    /// is about to take it down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_connections: bool,
}

/// A task that a node must run, and its right to do so at one fencing epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAssignment {
    pub task: TaskId,
    /// The task's fencing epoch (fencing token), which changes whenever a node is given the right
    /// to run the task.
    pub epoch: Epoch,
    /// The workload revision that the task's template belongs to.
    pub revision: u64,
    pub template: Arc<Template>,
    pub ip: Ipv4Addr,
    /// The device numbers with which the task's containers start.
    pub devices: DeviceRange,
    pub desired: DesiredState,
    /// The main container's image, if the cluster knows it.
    pub image: Option<ImageAssignment>,
    /// Container images of all containers except the main one, by container name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secondary_images: BTreeMap<String, ImageAssignment>,
    /// What happens to the task if its node is lost. A task that may restart elsewhere runs under a
    /// lease: it is frozen if its node can't renew the lease, so that two copies never run at once.
    pub on_node_loss: NodeLossPolicy,
    /// The task's lease, if that is longer than the node's.
    pub lease_ms: u64,
    /// Restart count so far, so that the restart back-off survives a migration.
    pub restarts: u32,
    /// The checkpoint to restore the container from, instead of starting it from its container
    /// image. Cleared once the task has run.
    pub restore: Option<CheckpointName>,
    /// All volumes of the task's slot (like a StatefulSet ordinal). Those that the task's template
    /// does not mount also migrate with the task.
    pub volumes: Vec<VolumeAssignment>,
    /// Whether the task has terminated permanently. It is never restarted at this fencing epoch,
    /// whatever remains of it on the node.
    pub finished: bool,
    /// How the task exited, if it is `finished`. The agent only keeps it, for a cluster that has
    /// lost its log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_exit: Option<Exit>,
    /// Whether a user has paused the task. The pause doesn't survive a container restart: it
    /// applies only at the restart count in `restarts`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    pub network: NetworkPolicy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ip: Option<FloatingIp>,
}

impl TaskAssignment {
    /// The ID of the task at this fencing epoch.
    pub fn instance(&self) -> InstanceId {
        InstanceId { task: self.task.clone(), epoch: self.epoch }
    }
}

/// A volume that belongs to a task.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VolumeAssignment {
    /// The volume's name in the task's template.
    pub name: String,
    /// The volume's directory on the node.
    pub dir: VolumeDir,
    /// The desired size of the volume's file system.
    pub size_bytes: u64,
    /// How much of the node's disk the volume has reserved. Zero before cluster version 2.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub reserved_bytes: u64,
    /// Whether the volume must already exist on the node. If it is missing, its data is lost, and
    /// the node does not create an empty replacement.
    pub used: bool,
    /// The volume's creation time in Unix milliseconds, which identifies its backups. The agent
    /// only keeps it, for a cluster that has lost its log.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub created_ms: u64,
}

/// What a node must do with a volume on its disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeAction {
    /// Delete the volume. A node never deletes a volume for any other reason.
    Discard,
    /// Send the volume's changes to the node that stores its replica.
    Send {
        /// The node that stores the volume's replica.
        node: NodeName,
        /// Agent address of the node that stores the volume's replica.
        to: SocketAddr,
        /// The volume replica's directory on the node that stores it.
        replica_dir: VolumeDir,
        /// Interval between the volume snapshots sent to the replica, in milliseconds.
        interval_ms: u64,
        /// Identifies the consistency group: all volumes of a task, which are sent together as one
        /// volume snapshot.
        group: VolumeDir,
        /// The volume's generation, a counter that is incremented before a task can write to an
        /// idle volume again; see [`crate::volume::Volume`].
        generation: u64,
        /// Whether the volume is idle: no task can write to it until the leader increments
        /// `generation`. One more snapshot then brings its replica up to date.
        idle: bool,
        /// Set if no task has started with the volume. If it has no image yet, an empty one of this
        /// size is sent.
        unused_size_bytes: Option<u64>,
    },
    /// Store a replica of the volume, and accept its changes.
    Keep {
        /// The node that has the primary volume.
        from: NodeName,
        /// Maximum size of the volume.
        size_bytes: u64,
    },
    /// Store a retired replica, which accepts no changes, until its successor is complete.
    Retain,
    /// Store a [`crate::volume::VolumeBase`].
    Base,
}

impl VolumeAction {
    /// Whether the directory is a replica of another node's volume.
    pub fn is_replica(&self) -> bool {
        matches!(self, Self::Keep { .. } | Self::Retain)
    }

    /// Whether the directory is the volume's current copy.
    pub fn is_primary(&self) -> bool {
        matches!(self, Self::Send { .. })
    }
}

/// What a node reports about the replica of one volume. The reports for all volumes of a task are
/// sent together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The volume replica's directory.
    pub dir: VolumeDir,
    pub outcome: ReplicationOutcome,
}

/// The result of an attempt to update a volume replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationOutcome {
    /// The node that stores the volume replica has committed a new snapshot of the volume.
    Stored {
        /// When the volume snapshot was taken, in Unix milliseconds; see
        /// [`crate::volume::VolumeReplica`].
        at_ms: u64,
        /// Set if no task could write to the volume when the snapshot started: its generation at
        /// that time, a counter that is incremented before a task can write to it again.
        idle_generation: Option<u64>,
    },
    /// The volume's node failed to send a snapshot to the volume's replica.
    Failed { reason: String },
    /// The node that should store the volume replica has none on its disk.
    Missing,
}

/// What a node must do in a migration, as its source or its target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationAssignment {
    pub migration: MigrationId,
    /// Whether this node is the migration's source or target.
    pub side: Side,
    /// The migration's phase, as recorded in the Raft log.
    pub phase: MigrationPhase,
    /// The task as it will run on the migration's target. Its fencing epoch is one higher than on
    /// the source.
    pub task: TaskAssignment,
    /// The node on the other side of the migration.
    pub peer: NodeName,
    /// Address of the agent on the other side of the migration.
    pub peer_address: SocketAddr,
    pub params: MigrationParams,
    /// When the migration's source node may freeze the task.
    pub freeze: FreezeTrigger,
    /// Whether the other node in the migration has been declared lost.
    pub peer_lost: bool,
    /// When the leader aborts or forces the migration, in Unix milliseconds on the leader's clock.
    pub deadline_ms: Option<u64>,
    /// Whether the balancer started the migration. It then gives way to `exec` commands and other
    /// transient blockers.
    #[serde(default)]
    pub is_optional: bool,
}

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// The address at which the node's agent serves other agents.
    pub peer_address: SocketAddr,
    /// The node's VXLAN tunnel endpoint.
    pub underlay_ip: Ipv4Addr,
    /// The node's own IP in the cluster CIDR.
    pub overlay_ip: Ipv4Addr,
}

/// A container image, and the nodes that it can be fetched from.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ImageAssignment {
    /// The container image's name in the cluster.
    pub reference: String,
    /// `sha256:<hex>` of the container image's manifest.
    pub digest: String,
    /// Agent addresses of the nodes that have the container image.
    pub holders: Vec<SocketAddr>,
    /// The container image is no longer needed, so the node deletes it.
    pub unused: bool,
}

/// A checkpoint that a node must take or store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointAssignment {
    pub checkpoint: CheckpointName,
    pub subject: CheckpointSubject,
    pub action: CheckpointAction,
    /// Agent addresses of the nodes that have the checkpoint file.
    pub holders: Vec<SocketAddr>,
    /// The nodes that are allowed to fetch the checkpoint file.
    pub readers: BTreeSet<NodeName>,
}

/// What a node must do for a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckpointAction {
    /// Take the checkpoint of a task that runs on this node.
    Take {
        /// The fencing epoch of the task to checkpoint.
        epoch: Epoch,
        /// Whether the task keeps running after the checkpoint. If false, it stays frozen.
        leave_running: bool,
        /// Parameters for the pre-copy of the task's memory.
        params: MigrationParams,
        /// Deadline for taking the checkpoint, in Unix milliseconds on the leader's clock.
        deadline_ms: u64,
    },
    /// Store the checkpoint file, and fetch it if it is missing.
    Keep { file: CheckpointFile },
}

/// The changes from one assignment (a node's desired state) to the next. In each map, a `None`
/// value means that the entry was removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentDiff {
    /// The generation (version) of the node's assignment that the diff applies to.
    pub base: u64,
    /// The generation (version) of the node's assignment after the diff is applied.
    pub generation: u64,
    /// The Raft log position of the node's assignment after the diff is applied.
    pub position: Option<LogPosition>,
    pub tasks: BTreeMap<TaskId, Option<TaskAssignment>>,
    pub migrations: BTreeMap<MigrationId, Option<MigrationAssignment>>,
    pub routes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
    pub peers: BTreeMap<NodeName, Option<PeerNode>>,
    pub images: BTreeMap<String, Option<ImageAssignment>>,
    pub checkpoints: BTreeMap<CheckpointName, Option<CheckpointAssignment>>,
    pub volumes: BTreeMap<VolumeDir, Option<VolumeAction>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reservations: BTreeMap<VolumeDir, Option<u64>>,
    /// The addresses of all schedulers, or none if they are unchanged.
    pub schedulers: BTreeSet<SocketAddr>,
    pub workloads: BTreeMap<WorkloadName, Option<Arc<WorkloadSettings>>>,
    /// `None` if unchanged.
    pub node: Option<NodeSettings>,
    /// `None` if unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refuses_connections: Option<bool>,
}

/// A diff to a node's assignment (desired state) is based on a different generation (version) than
/// the one that the node has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "assignment diff is based on generation {base}, but the current generation is {generation}"
)]
pub struct GenerationMismatch {
    /// The generation (version) of the node's assignment that the diff applies to.
    pub base: u64,
    /// The generation (version) of the assignment that the node currently has.
    pub generation: u64,
}

impl Assignment {
    /// The task of an instance, unless it was unassigned or reassigned with another fencing epoch.
    pub fn task(&self, id: &InstanceId) -> Option<&TaskAssignment> {
        self.tasks.get(&id.task).filter(|task| task.epoch == id.epoch)
    }

    /// Whether an undecided migration writes to `dir` on its target.
    pub fn migrates_into(&self, dir: &VolumeDir) -> bool {
        let undecided = self
            .migrations
            .values()
            .filter(|migration| migration.phase < MigrationPhase::Committed);
        undecided.flat_map(|migration| &migration.task.volumes).any(|volume| volume.dir == *dir)
    }

    /// The tasks that the node owns, followed by those that are migrating to it.
    pub fn owned_and_incoming(&self) -> impl Iterator<Item = &TaskAssignment> {
        let incoming = self.migrations.values().filter(|migration| migration.side == Side::Target);
        self.tasks.values().chain(incoming.map(|migration| &migration.task))
    }

    /// Applies a diff to this assignment.
    ///
    /// # Errors
    /// Fails, leaving the assignment unchanged, if the diff is based on another generation.
    pub fn apply(&mut self, diff: AssignmentDiff) -> Result<(), GenerationMismatch> {
        if diff.base != self.generation {
            return Err(GenerationMismatch { base: diff.base, generation: self.generation });
        }

        self.generation = diff.generation;
        self.position = diff.position;
        apply_map(&mut self.tasks, diff.tasks);
        apply_map(&mut self.migrations, diff.migrations);
        apply_map(&mut self.routes, diff.routes);
        apply_map(&mut self.peers, diff.peers);
        apply_map(&mut self.images, diff.images);
        apply_map(&mut self.checkpoints, diff.checkpoints);
        apply_map(&mut self.volumes, diff.volumes);
        apply_map(&mut self.reservations, diff.reservations);
        apply_map(&mut self.workloads, diff.workloads);

        // A diff leaves out the node's settings and the schedulers if they are unchanged.
        if diff.node.is_some() {
            self.node = diff.node;
        }
        if !diff.schedulers.is_empty() {
            self.schedulers = diff.schedulers;
        }
        if let Some(refuses_connections) = diff.refuses_connections {
            self.refuses_connections = refuses_connections;
        }

        Ok(())
    }
}

impl AssignmentDiff {
    /// Whether the diff adds, changes and removes no entries.
    pub fn is_empty(&self) -> bool {
        let AssignmentDiff { base, generation, position, .. } = *self;
        *self == AssignmentDiff { base, generation, position, ..AssignmentDiff::default() }
    }
}

fn apply_map<K: Ord, V>(map: &mut BTreeMap<K, V>, diff: BTreeMap<K, Option<V>>) {
    for (key, change) in diff {
        match change {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

/// A node's status report for one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    pub task: TaskId,
    /// The task's fencing epoch that this report applies to. Reports for any but the current epoch
    /// are ignored.
    pub epoch: Epoch,
    pub phase: TaskPhase,
    /// Human-readable reason why the task is not running or not ready.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub message: String,
    /// Number of restarts since the task was placed.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub restarts: u32,
    /// How the task's container last exited.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub last_exit: Option<Exit>,
    /// Whether the main container has exited permanently, and the task is `Stopping` only until its
    /// sidecars have exited too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_finishing: bool,
    /// When the task entered its phase, in Unix milliseconds.
    pub since_ms: u64,
    /// Whether the task is running but not ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// Per-container status, for multi-container tasks only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerStatus>,
    /// Whether the task is frozen because a user paused it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// How a migration or a checkpoint currently affects the task.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub transfer_phase: TransferPhase,
    /// When the task will be restarted, in Unix milliseconds. Zero if no restart is pending.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retry_ms: u64,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub migratability: crate::task::Migratability,
}

impl TaskReport {
    /// Creates a task report with only a phase; all other fields have their defaults.
    pub fn new(task: TaskId, epoch: Epoch, phase: TaskPhase, since_ms: u64) -> TaskReport {
        TaskReport {
            task,
            epoch,
            phase,
            message: String::new(),
            restarts: 0,
            last_exit: None,
            is_finishing: false,
            since_ms,
            unready: false,
            containers: Vec::new(),
            paused: false,
            transfer_phase: TransferPhase::default(),
            retry_ms: 0,
            migratability: Default::default(),
        }
    }
}

/// A report from a migration's source or target node on its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReport {
    pub migration: MigrationId,
    /// Whether the migration's source or its target sent this report.
    pub side: Side,
    pub milestone: Milestone,
    /// The migration statistics that the reporting node has collected so far.
    pub stats: MigrationStats,
}

/// A node's report that it has stored or removed a container image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReport {
    /// The name by which workloads refer to the container image.
    pub reference: String,
    /// `sha256:<hex>` of the container image's manifest.
    pub digest: String,
    /// Total size of the container image's blobs.
    pub size_bytes: u64,
    /// Whether the node no longer has the container image.
    pub removed: bool,
    /// The image's [`crate::image_volumes::mountable_paths`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// A node's report about a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointReport {
    pub checkpoint: CheckpointName,
    pub event: CheckpointEvent,
}

/// A change in a checkpoint's state on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckpointEvent {
    /// The checkpoint was taken, and its file is on this node's disk. A task that is to stop
    /// afterwards stays frozen until the Raft log records this event.
    Taken { file: CheckpointFile, stats: CheckpointStats },
    /// Taking the checkpoint failed. The task keeps running.
    Failed {
        /// Why taking the checkpoint failed.
        failure: String,
    },
    /// The checkpoint file with this digest is on this node's disk.
    Held {
        /// The checkpoint file's digest, `sha256:<hex>`.
        digest: String,
    },
    /// The checkpoint file is no longer on this node.
    Dropped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_applies_only_to_its_base() {
        let mut old = Assignment { generation: 4, ..Default::default() };
        old.routes.insert(Ipv4Addr::new(10, 88, 0, 1), Ipv4Addr::new(10, 77, 0, 1));
        old.routes.insert(Ipv4Addr::new(10, 88, 0, 2), Ipv4Addr::new(10, 77, 0, 1));

        let mut new = Assignment { generation: 5, ..Default::default() };
        new.routes.insert(Ipv4Addr::new(10, 88, 0, 2), Ipv4Addr::new(10, 77, 0, 2));
        let diff = SentAssignment::from(old.clone()).diff(&new);
        assert_eq!(diff.routes.len(), 2);
        old.apply(diff.clone()).unwrap();
        assert_eq!(old, new);

        assert_eq!(old.apply(diff), Err(GenerationMismatch { base: 4, generation: 5 }));
    }

    #[test]
    fn diff_starts_and_ends_the_refusal_of_connections() {
        let mut current = Assignment::default();
        for refuses_connections in [true, true, false] {
            let next = Assignment { refuses_connections, ..Default::default() };
            let diff = SentAssignment::from(current.clone()).diff(&next);
            assert_eq!(diff.is_empty(), current == next);

            current.apply(diff).unwrap();
            assert_eq!(current, next);
        }
    }

    #[test]
    fn new_peer_makes_diff_non_empty() {
        let ip = Ipv4Addr::new(10, 77, 0, 2);
        let peer = PeerNode { peer_address: (ip, 7100).into(), underlay_ip: ip, overlay_ip: ip };
        let old = SentAssignment::default();
        let mut new = Assignment { generation: 5, ..Default::default() };
        assert!(old.diff(&new).is_empty());
        new.peers.insert("node-2".parse().unwrap(), peer);
        assert!(!old.diff(&new).is_empty());
    }
}
