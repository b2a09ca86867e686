//! What the leader remembers of the assignment that it has last sent to a node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use siphasher::sip128::{Hasher128, SipHasher};

use super::{
    Assignment, AssignmentDiff, CheckpointAssignment, ImageAssignment, MigrationAssignment,
    PeerNode, TaskAssignment, VolumeAction,
};
use crate::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use crate::node::NodeSettings;
use crate::spec::Template;
use crate::volume::VolumeDir;
use crate::workload::WorkloadSettings;

/// An [`Assignment`] as the base of the next diff. The leader has one for each node, and an
/// assignment's small trees are mostly empty space, so their entries are kept in slices.
#[derive(Debug, Default)]
pub struct SentAssignment {
    pub generation: u64,
    tasks: Entries<TaskId, SentTask>,
    migrations: Entries<MigrationId, MigrationAssignment>,
    routes: Entries<Ipv4Addr, Ipv4Addr>,
    peers: Entries<NodeName, PeerNode>,
    images: Entries<String, ImageAssignment>,
    checkpoints: Entries<CheckpointName, CheckpointAssignment>,
    volumes: Entries<VolumeDir, VolumeAction>,
    reservations: Entries<VolumeDir, u64>,
    workloads: Entries<WorkloadName, Arc<WorkloadSettings>>,
    schedulers: Box<[SocketAddr]>,
    node: Option<NodeSettings>,
    refuses_connections: bool,
}

/// The entries of a map, sorted by key.
type Entries<K, V> = Box<[(K, V)]>;

/// Enough of a [`TaskAssignment`] to tell whether it has changed, in a tenth of the space.
#[derive(Debug, PartialEq, Eq)]
struct SentTask {
    /// Shared with the cluster state, and too large to hash for each diff.
    template: Arc<Template>,
    /// A 128-bit hash of the other fields.
    digest: [u8; 16],
}

impl SentAssignment {
    /// Returns the diff that turns this assignment into `next`.
    pub fn diff(&self, next: &Assignment) -> AssignmentDiff {
        let has_new_schedulers = !self.schedulers.iter().eq(&next.schedulers);

        AssignmentDiff {
            base: self.generation,
            generation: next.generation,
            position: next.position,
            tasks: diff_map_by(&self.tasks, &next.tasks, |sent, task| *sent == task.into()),
            migrations: diff_map(&self.migrations, &next.migrations),
            routes: diff_map(&self.routes, &next.routes),
            peers: diff_map(&self.peers, &next.peers),
            images: diff_map(&self.images, &next.images),
            checkpoints: diff_map(&self.checkpoints, &next.checkpoints),
            volumes: diff_map(&self.volumes, &next.volumes),
            reservations: diff_map(&self.reservations, &next.reservations),
            workloads: diff_map(&self.workloads, &next.workloads),
            schedulers: if has_new_schedulers { next.schedulers.clone() } else { BTreeSet::new() },
            node: if self.node == next.node { None } else { next.node.clone() },
            refuses_connections: (self.refuses_connections != next.refuses_connections)
                .then_some(next.refuses_connections),
        }
    }
}

impl From<Assignment> for SentAssignment {
    fn from(assignment: Assignment) -> SentAssignment {
        let tasks = assignment.tasks.iter().map(|(id, task)| (id.clone(), task.into()));

        SentAssignment {
            generation: assignment.generation,
            tasks: entries(tasks),
            migrations: entries(assignment.migrations),
            routes: entries(assignment.routes),
            peers: entries(assignment.peers),
            images: entries(assignment.images),
            checkpoints: entries(assignment.checkpoints),
            volumes: entries(assignment.volumes),
            reservations: entries(assignment.reservations),
            workloads: entries(assignment.workloads),
            schedulers: assignment.schedulers.into_iter().collect(),
            node: assignment.node,
            refuses_connections: assignment.refuses_connections,
        }
    }
}

impl From<&TaskAssignment> for SentTask {
    fn from(assignment: &TaskAssignment) -> SentTask {
        // Every field is named, so that the compiler reports a new one.
        let TaskAssignment {
            task,
            epoch,
            revision,
            template,
            ip,
            devices,
            desired,
            image,
            secondary_images,
            on_node_loss,
            lease_ms,
            restarts,
            restore,
            volumes,
            finished,
            final_exit,
            paused,
            network,
            floating_ip,
        } = assignment;

        // The template is too large to hash for each diff, so it is kept. The other fields are
        // hashed in several tuples, because `Hash` exists only for tuples of up to 12 items.
        let mut hasher = SipHasher::new();
        (task, epoch, revision, desired, restarts, restore, finished, paused).hash(&mut hasher);
        (image, secondary_images, volumes, devices, final_exit).hash(&mut hasher);
        (ip, floating_ip, network, on_node_loss, lease_ms).hash(&mut hasher);

        SentTask { template: template.clone(), digest: hasher.finish128().as_bytes() }
    }
}

fn entries<K, V>(
    map: impl IntoIterator<Item = (K, V), IntoIter: ExactSizeIterator>,
) -> Entries<K, V> {
    let map = map.into_iter();

    // `collect` would allocate room for at least four entries, and shrink that afterwards.
    let mut entries = Vec::with_capacity(map.len());
    entries.extend(map);
    entries.into_boxed_slice()
}

/// Returns the entries that are new or have changed, and `None` for each key that is gone.
fn diff_map<K: Ord + Clone, V: PartialEq + Clone>(
    old: &[(K, V)],
    new: &BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    diff_map_by(old, new, V::eq)
}

/// Returns the entries of `new` that are added or changed, and `None` for each key that is removed.
/// `old` must be sorted by key.
fn diff_map_by<K: Ord + Clone, S, V: Clone>(
    old: &[(K, S)],
    new: &BTreeMap<K, V>,
    is_unchanged: fn(&S, &V) -> bool,
) -> BTreeMap<K, Option<V>> {
    let mut diff = BTreeMap::new();

    for (key, _) in old {
        if !new.contains_key(key) {
            diff.insert(key.clone(), None);
        }
    }

    for (key, value) in new {
        let position = old.binary_search_by_key(&key, |(key, _)| key);
        let old_entry = position.ok().map(|position| &old[position]);
        if old_entry.is_none_or(|(_, sent)| !is_unchanged(sent, value)) {
            diff.insert(key.clone(), Some(value.clone()));
        }
    }

    diff
}
