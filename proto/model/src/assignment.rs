//! What one node must run and know. A pure function of the replicated state;
//! sent as a full set first and then as diffs chained by generation.

use crate::checkpoint::{CheckpointFigures, CheckpointFile, Subject};
use crate::cluster::LogPosition;
use crate::ids::{CheckpointName, Epoch, MigrationId, NodeName, TaskId};
use crate::migration::{Figures, Freeze, MigrationPhase, Milestone, Side, Terms};
use crate::spec::{NetworkPolicy, NodeLossPolicy, Template};
use crate::task::{ContainerStatus, Desired, Exit, Motion, TaskPhase};
use crate::volume::VolumeDir;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Everything one node must run and know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// Grows with every change that concerns the node.
    pub generation: u64,
    /// The position of the log that it was computed from. `None` on a node that has never joined a cluster.
    pub position: Option<LogPosition>,
    /// What it owns. The right to run, and the only one.
    pub tasks: BTreeMap<TaskId, TaskAssignment>,
    /// Its part in migrations that aren't over.
    pub migrations: BTreeMap<MigrationId, MigrationAssignment>,
    /// Which node's underlay address frames for a task's address go to. Holds
    /// all placed tasks of the cluster but those on this node.
    pub routes: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// Every other node of the cluster.
    pub peers: BTreeMap<NodeName, PeerNode>,
    /// Images it should hold, or drop, by reference.
    pub images: BTreeMap<String, ImageAssignment>,
    /// Checkpoints it should take or keep.
    pub checkpoints: BTreeMap<CheckpointName, CheckpointAssignment>,
    /// Volumes on its disk for which it has to do something beside running their tasks.
    pub volumes: BTreeMap<VolumeDir, VolumeDuty>,
}

/// The right to run one task at one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAssignment {
    /// The task.
    pub task: TaskId,
    /// Fencing number.
    pub epoch: Epoch,
    /// The template's revision.
    pub revision: u64,
    /// What to run.
    pub template: Arc<Template>,
    /// The task's address.
    pub ip: Ipv4Addr,
    /// Run or stop.
    pub desired: Desired,
    /// The image, if the cluster knows it.
    pub image: Option<ImageAssignment>,
    /// The images of the containers beside the main one, by the containers' names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub companion_images: BTreeMap<String, ImageAssignment>,
    /// Whether it may be restarted elsewhere: then it runs under a lease.
    pub on_node_loss: NodeLossPolicy,
    /// Restarts counted before, so that back-off survives a move.
    pub restarts: u32,
    /// What its container is made from instead of the image, until it has run.
    pub restore: Option<CheckpointName>,
    /// All volumes of its slot, also those that its template doesn't use: they move with it.
    pub volumes: Vec<VolumeAssignment>,
    /// Whether it has ended for good: it is never started again at this epoch, whatever is left of it here.
    pub ended: bool,
    /// Whether a user wants its container frozen. This holds only for the run that `restarts` counts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Who reaches it, and whom it reaches.
    pub network: NetworkPolicy,
}

/// A volume that belongs to a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAssignment {
    /// Its name in the template.
    pub name: String,
    /// Where it is on the node's disk.
    pub dir: VolumeDir,
    /// The size that its file system should have.
    pub size_bytes: u64,
    /// Whether the node must have it already. If the node can't find it, its contents are lost, and nothing is made in
    /// its place.
    pub used: bool,
}

/// What a node does with a volume on its disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeDuty {
    /// Removes it. Nothing else ever lets a node remove a volume.
    Discard,
    /// Sends its changes to the node that keeps the second copy.
    Send {
        /// That node.
        node: NodeName,
        /// Where its agent serves.
        to: SocketAddr,
        /// The copy's directory there.
        copy: VolumeDir,
        /// How long after one state the next is sent, in milliseconds.
        every_ms: u64,
        /// Volumes with the same value are one consistency group, and are sent as one snapshot.
        group: VolumeDir,
        /// As in [`crate::volume::Volume`].
        generation: u64,
        /// Whether no task can write to the volume until `generation` rises. One more snapshot is then enough.
        idle: bool,
    },
    /// Keeps a second copy, and takes its changes.
    Keep {
        /// The node that has the volume.
        from: NodeName,
        /// How large the volume may be.
        size_bytes: u64,
    },
}

/// What a node reports about the replica of one volume. The reports for a consistency group are sent together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The copy.
    pub dir: VolumeDir,
    /// How the last attempt to update the replica ended.
    pub outcome: ReplicationOutcome,
}

/// How an attempt to update a replica ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationOutcome {
    /// The replica's node has committed a snapshot.
    Stored {
        /// As in [`crate::volume::VolumeCopy`].
        at_ms: u64,
        /// The volume's generation, if the volume was idle when the snapshot began.
        idle_generation: Option<u64>,
    },
    /// The volume's node can't deliver a snapshot.
    Failed {
        /// The error message.
        reason: String,
    },
}

/// One side's part in a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationAssignment {
    /// The migration.
    pub migration: MigrationId,
    /// Which side this node is.
    pub side: Side,
    /// What the log says.
    pub phase: MigrationPhase,
    /// As it is to run on the target: at the source's epoch plus one.
    pub task: TaskAssignment,
    /// The other side.
    pub peer: NodeName,
    /// Where the other side's agent serves.
    pub peer_address: SocketAddr,
    /// How it is done.
    pub terms: Terms,
    /// When the source may freeze the task.
    pub freeze: Freeze,
    /// Whether the other side is given up for lost.
    pub peer_lost: bool,
    /// By when the next decision must have been made, in Unix ms by the
    /// leader's clock; then the log ends the move, or has it forced.
    pub deadline_ms: Option<u64>,
}

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// Where its agent serves other agents.
    pub peer_address: SocketAddr,
    /// Where tunnelled frames for it go.
    pub underlay_ip: Ipv4Addr,
    /// Its own address in the cluster's range.
    pub overlay_ip: Ipv4Addr,
}

/// An image and who has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageAssignment {
    /// What the cluster calls it.
    pub reference: String,
    /// `sha256:<hex>` of its manifest.
    pub digest: String,
    /// Peer addresses of nodes that have it.
    pub holders: Vec<SocketAddr>,
    /// Nothing needs it any more: the node drops it.
    pub surplus: bool,
}

/// A checkpoint that a node takes or keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointAssignment {
    /// The checkpoint.
    pub checkpoint: CheckpointName,
    /// What it is of.
    pub subject: Subject,
    /// Take it, or keep its file.
    pub duty: Duty,
    /// Peer addresses of nodes that have its file.
    pub holders: Vec<SocketAddr>,
    /// The nodes that may have its file.
    pub readers: BTreeSet<NodeName>,
}

/// What a node does for a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Duty {
    /// Takes it of the task that runs here.
    Take {
        /// The task's epoch.
        epoch: Epoch,
        /// Whether the task goes on after it. If not it is left frozen.
        leave_running: bool,
        /// How its memory is copied beforehand.
        terms: Terms,
        /// By when, in Unix milliseconds by the leader's clock.
        deadline_ms: u64,
    },
    /// Keeps its file; fetches it if it isn't here.
    Keep {
        /// The file.
        file: CheckpointFile,
    },
}

/// The changes from one assignment to the next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentDiff {
    /// The generation it applies to.
    pub base: u64,
    /// The generation it makes.
    pub generation: u64,
    /// The position of the assignment that it makes.
    pub position: Option<LogPosition>,
    /// `None`: removed.
    pub tasks: BTreeMap<TaskId, Option<TaskAssignment>>,
    /// `None`: removed.
    pub migrations: BTreeMap<MigrationId, Option<MigrationAssignment>>,
    /// `None`: removed.
    pub routes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
    /// `None`: removed.
    pub peers: BTreeMap<NodeName, Option<PeerNode>>,
    /// `None`: removed.
    pub images: BTreeMap<String, Option<ImageAssignment>>,
    /// `None`: removed.
    pub checkpoints: BTreeMap<CheckpointName, Option<CheckpointAssignment>>,
    /// `None`: removed.
    pub volumes: BTreeMap<VolumeDir, Option<VolumeDuty>>,
}

/// A diff that doesn't apply to the assignment at hand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the diff applies to generation {base}, but this is generation {generation}")]
pub struct WrongBase {
    /// What the diff applies to.
    pub base: u64,
    /// What there is.
    pub generation: u64,
}

impl Assignment {
    /// The changes that make `next` of `self`.
    pub fn diff(&self, next: &Assignment) -> AssignmentDiff {
        AssignmentDiff {
            base: self.generation,
            generation: next.generation,
            position: next.position,
            tasks: diff_map(&self.tasks, &next.tasks),
            migrations: diff_map(&self.migrations, &next.migrations),
            routes: diff_map(&self.routes, &next.routes),
            peers: diff_map(&self.peers, &next.peers),
            images: diff_map(&self.images, &next.images),
            checkpoints: diff_map(&self.checkpoints, &next.checkpoints),
            volumes: diff_map(&self.volumes, &next.volumes),
        }
    }

    /// Makes the next assignment of this one.
    ///
    /// # Errors
    /// The diff belongs to another generation; nothing has changed then.
    pub fn apply(&mut self, diff: AssignmentDiff) -> Result<(), WrongBase> {
        if diff.base != self.generation {
            return Err(WrongBase { base: diff.base, generation: self.generation });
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
        Ok(())
    }
}

impl AssignmentDiff {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        let AssignmentDiff { base, generation, position, .. } = *self;
        *self == AssignmentDiff { base, generation, position, ..AssignmentDiff::default() }
    }
}

fn diff_map<K: Ord + Clone, V: PartialEq + Clone>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let removed = old.keys().filter(|key| !new.contains_key(key)).map(|key| (key.clone(), None));
    let changed = new.iter().filter(|(key, value)| old.get(key) != Some(value));
    removed.chain(changed.map(|(key, value)| (key.clone(), Some(value.clone())))).collect()
}

fn apply_map<K: Ord, V>(map: &mut BTreeMap<K, V>, diff: BTreeMap<K, Option<V>>) {
    for (key, change) in diff {
        match change {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

/// What a node says of one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    /// The task.
    pub task: TaskId,
    /// The epoch it is about; reports about others are ignored.
    pub epoch: Epoch,
    /// Where it stands.
    pub phase: TaskPhase,
    /// Why it isn't running or can't serve, for a person.
    pub message: String,
    /// Restarts on this placement.
    pub restarts: u32,
    /// How its container last ended.
    pub last_exit: Option<Exit>,
    /// Since when, in Unix milliseconds.
    pub since_ms: u64,
    /// Whether it runs and can't serve. Not written if it can, as before anybody asked it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// Each container, if the task has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerStatus>,
    /// Whether it is frozen because a user wants that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// What a move or a checkpoint does to the task at the moment.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub motion: Motion,
    /// When the task is started again, in Unix milliseconds. Zero: it doesn't wait for that.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retry_ms: u64,
}

impl TaskReport {
    /// A report of a phase, with nothing else to say.
    pub fn new(task: TaskId, epoch: Epoch, phase: TaskPhase, since_ms: u64) -> TaskReport {
        TaskReport {
            task,
            epoch,
            phase,
            message: String::new(),
            restarts: 0,
            last_exit: None,
            since_ms,
            unready: false,
            containers: Vec::new(),
            paused: false,
            motion: Motion::default(),
            retry_ms: 0,
        }
    }
}

/// What one side says of its part in a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReport {
    /// The migration.
    pub migration: MigrationId,
    /// Who says so.
    pub side: Side,
    /// What was reached.
    pub milestone: Milestone,
    /// What this side measured so far.
    pub figures: Figures,
}

/// What a node says of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReport {
    /// The name that workloads use.
    pub reference: String,
    /// `sha256:<hex>` of its manifest.
    pub digest: String,
    /// Bytes of all its blobs.
    pub size_bytes: u64,
    /// Whether the node no longer has it.
    pub removed: bool,
}

/// What a node says of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointReport {
    /// The checkpoint.
    pub checkpoint: CheckpointName,
    /// What there is to say.
    pub news: CheckpointNews,
}

/// What a node may say of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckpointNews {
    /// It was taken, and its file is on this node's disk. A task that doesn't go on is frozen until the log has it.
    Taken {
        /// The file.
        file: CheckpointFile,
        /// What was measured.
        figures: CheckpointFigures,
    },
    /// It can't be taken. The task runs on.
    Failed {
        /// Why, for a person.
        failure: String,
    },
    /// The file with this digest is on this node's disk.
    Held {
        /// As in [`CheckpointFile`].
        digest: String,
    },
    /// The file isn't here any more.
    Dropped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_makes_the_next_assignment() {
        let mut old = Assignment { generation: 4, ..Default::default() };
        old.routes.insert(Ipv4Addr::new(10, 88, 0, 1), Ipv4Addr::new(10, 77, 0, 1));
        old.routes.insert(Ipv4Addr::new(10, 88, 0, 2), Ipv4Addr::new(10, 77, 0, 1));
        let mut new = Assignment { generation: 5, ..Default::default() };
        new.routes.insert(Ipv4Addr::new(10, 88, 0, 2), Ipv4Addr::new(10, 77, 0, 2));
        let diff = old.diff(&new);
        assert_eq!(diff.routes.len(), 2);
        old.apply(diff.clone()).unwrap();
        assert_eq!(old, new);
        assert_eq!(old.apply(diff), Err(WrongBase { base: 4, generation: 5 }));
    }

    #[test]
    fn a_node_that_joins_is_news_by_itself() {
        let ip = Ipv4Addr::new(10, 77, 0, 2);
        let peer = PeerNode { peer_address: (ip, 7100).into(), underlay_ip: ip, overlay_ip: ip };
        let old = Assignment::default();
        let mut new = Assignment { generation: 5, ..Default::default() };
        assert!(old.diff(&new).is_empty());
        new.peers.insert("node-2".parse().unwrap(), peer);
        assert!(!old.diff(&new).is_empty());
    }
}
