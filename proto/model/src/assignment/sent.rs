//! What the leader remembers of the assignment that it has last sent to a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use super::{
    Assignment, AssignmentDiff, CheckpointAssignment, ImageAssignment, MigrationAssignment,
    PeerNode, TaskAssignment, VolumeAction,
};
use crate::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use crate::node::NodeSettings;
use crate::volume::VolumeDir;
use crate::workload::WorkloadSettings;

/// An [`Assignment`] as the base of the next diff. The leader has one for each node, and an
/// assignment's small trees are mostly empty space, so their entries are kept in slices.
#[derive(Debug, Default)]
pub struct SentAssignment {
    pub generation: u64,
    tasks: Entries<TaskId, TaskAssignment>,
    migrations: Entries<MigrationId, MigrationAssignment>,
    routes: Entries<Ipv4Addr, Ipv4Addr>,
    peers: Entries<NodeName, PeerNode>,
    images: Entries<String, ImageAssignment>,
    checkpoints: Entries<CheckpointName, CheckpointAssignment>,
    volumes: Entries<VolumeDir, VolumeAction>,
    workloads: Entries<WorkloadName, Arc<WorkloadSettings>>,
    schedulers: Box<[SocketAddr]>,
    node: Option<NodeSettings>,
}

/// The entries of a map, sorted by key.
type Entries<K, V> = Box<[(K, V)]>;

impl SentAssignment {
    /// Returns the diff that turns this assignment into `next`.
    pub fn diff(&self, next: &Assignment) -> AssignmentDiff {
        let has_new_schedulers = !self.schedulers.iter().eq(&next.schedulers);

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
            workloads: diff_map(&self.workloads, &next.workloads),
            schedulers: if has_new_schedulers { next.schedulers.clone() } else { BTreeSet::new() },
            node: if self.node == next.node { None } else { next.node.clone() },
        }
    }
}

impl From<Assignment> for SentAssignment {
    fn from(assignment: Assignment) -> SentAssignment {
        SentAssignment {
            generation: assignment.generation,
            tasks: entries(assignment.tasks),
            migrations: entries(assignment.migrations),
            routes: entries(assignment.routes),
            peers: entries(assignment.peers),
            images: entries(assignment.images),
            checkpoints: entries(assignment.checkpoints),
            volumes: entries(assignment.volumes),
            workloads: entries(assignment.workloads),
            schedulers: assignment.schedulers.into_iter().collect(),
            node: assignment.node,
        }
    }
}

fn entries<K, V>(map: BTreeMap<K, V>) -> Entries<K, V> {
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
    let mut diff = BTreeMap::new();

    for (key, _) in old {
        if !new.contains_key(key) {
            diff.insert(key.clone(), None);
        }
    }

    for (key, value) in new {
        let position = old.binary_search_by_key(&key, |(key, _)| key);
        if !position.is_ok_and(|position| old[position].1 == *value) {
            diff.insert(key.clone(), Some(value.clone()));
        }
    }

    diff
}
