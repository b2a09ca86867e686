//! Index of the keepers of each container image and checkpoint: the nodes that store it for
//! redundancy, so that it survives the loss of a node.
//!
//! The index is derived from the cluster state and updated on every write. Keepers are chosen by
//! rendezvous hashing: each node has a rank for each object, and the top-ranked nodes store it.
//! Adding or removing a node therefore changes few assignments, and costs one comparison per
//! object.

use std::collections::BTreeSet;

use dray_model::ids::{CheckpointName, NodeName};
use dray_model::image::Image;
use dray_model::{Checkpoint, CheckpointPhase, Node};
use imbl::OrdMap;

use super::StateTables;
use crate::hash::digest;

/// Number of nodes that store each container image, if the cluster has that many. An image then
/// survives the loss of any two nodes.
pub const IMAGE_COPIES: usize = 3;

/// Number of nodes that store each checkpoint, if the cluster has that many. A checkpoint then
/// survives the loss of its task's node.
pub const CHECKPOINT_COPIES: usize = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeeperIndex {
    images: OrdMap<String, Vec<NodeName>>,
    checkpoints: OrdMap<CheckpointName, Vec<NodeName>>,
}

impl KeeperIndex {
    pub(super) fn of(tables: &StateTables) -> KeeperIndex {
        let images =
            tables.images.values().map(|i| (i.reference.clone(), image_keepers(&tables.nodes, i)));
        let checkpoints = tables
            .checkpoints
            .values()
            .map(|c| (c.name.clone(), checkpoint_keepers(&tables.nodes, c)));
        KeeperIndex { images: images.collect(), checkpoints: checkpoints.collect() }
    }

    pub(super) fn of_image(&self, reference: &str) -> &[NodeName] {
        self.images.get(reference).map(Vec::as_slice).unwrap_or_default()
    }

    pub(super) fn of_checkpoint(&self, name: &CheckpointName) -> &[NodeName] {
        self.checkpoints.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Recomputes which nodes store a container image for redundancy, after its record was written
    /// or removed.
    pub(super) fn update_image(&mut self, tables: &StateTables, reference: &str) {
        match tables.images.get(reference) {
            Some(image) => {
                self.images.insert(reference.to_owned(), image_keepers(&tables.nodes, image))
            }
            None => self.images.remove(reference),
        };
    }

    /// Recomputes which nodes store a checkpoint for redundancy, after its record was written or
    /// removed.
    pub(super) fn update_checkpoint(&mut self, tables: &StateTables, name: &CheckpointName) {
        match tables.checkpoints.get(name) {
            Some(checkpoint) => {
                self.checkpoints.insert(name.clone(), checkpoint_keepers(&tables.nodes, checkpoint))
            }
            None => self.checkpoints.remove(name),
        };
    }

    /// Recomputes which nodes store each container image and checkpoint for redundancy, after a
    /// node became ready, was lost or was removed. Returns the nodes whose set of images changed.
    pub(super) fn update_node(
        &mut self,
        tables: &StateTables,
        name: &NodeName,
    ) -> BTreeSet<NodeName> {
        // A ready node can only displace a lower-ranked keeper. A keeper that is no longer ready
        // leaves a gap, which takes ranking all nodes again.
        let ready = tables.nodes.get(name).is_some_and(Node::is_ready);
        let mut affected = BTreeSet::new();
        for (reference, old_keepers) in &self.images.clone() {
            let Some(image) = tables.images.get(reference) else { continue };
            let mut keepers = old_keepers.clone();
            match ready {
                true => insert_ranked(&mut keepers, IMAGE_COPIES, name, |node| {
                    weight(&image.digest, node)
                }),
                false if keepers.contains(name) => keepers = image_keepers(&tables.nodes, image),
                false => {}
            }

            let dropped = old_keepers.iter().filter(|node| !keepers.contains(node));
            affected.extend(
                dropped.chain(keepers.iter().filter(|node| !old_keepers.contains(node))).cloned(),
            );
            if keepers != *old_keepers {
                self.images.insert(reference.clone(), keepers);
            }
        }

        for (reference, old_keepers) in &self.checkpoints.clone() {
            let Some(checkpoint) = tables.checkpoints.get(reference) else { continue };
            let mut keepers = old_keepers.clone();
            match ready {
                true if is_shared(checkpoint) => {
                    insert_ranked(&mut keepers, CHECKPOINT_COPIES, name, |node| {
                        rank(checkpoint, node)
                    });
                }
                false if keepers.contains(name) => {
                    keepers = checkpoint_keepers(&tables.nodes, checkpoint)
                }
                true | false => {}
            }

            if keepers != *old_keepers {
                self.checkpoints.insert(reference.clone(), keepers);
            }
        }

        affected
    }
}

/// Inserts a node into a ranked list, and truncates the list to `copies` entries.
fn insert_ranked<R: Ord>(
    best: &mut Vec<NodeName>,
    copies: usize,
    name: &NodeName,
    rank: impl Fn(&NodeName) -> R,
) {
    if !best.contains(name) {
        let at = best.partition_point(|other| rank(other) < rank(name));
        best.insert(at, name.clone());
        best.truncate(copies);
    }
}

/// Returns the `copies` top-ranked ready nodes.
fn top_ranked<R: Ord>(
    nodes: &OrdMap<NodeName, Node>,
    copies: usize,
    rank: impl Fn(&NodeName) -> R,
) -> Vec<NodeName> {
    let ready = nodes.values().filter(|node| node.is_ready());
    let mut ranked: Vec<_> = ready.map(|node| (rank(&node.name), &node.name)).collect();
    ranked.sort_unstable();
    ranked.into_iter().take(copies).map(|(_, name)| name.clone()).collect()
}

fn weight(object: &str, node: &NodeName) -> u64 {
    digest(format!("{object} {node}").as_bytes())
}

fn image_keepers(nodes: &OrdMap<NodeName, Node>, image: &Image) -> Vec<NodeName> {
    top_ranked(nodes, IMAGE_COPIES, |node| weight(&image.digest, node))
}

/// Returns a node's rank among the candidates for storing a copy of a checkpoint. The node that
/// took the checkpoint ranks first.
fn rank(checkpoint: &Checkpoint, node: &NodeName) -> (bool, u64) {
    (*node != checkpoint.node, weight(checkpoint.name.as_str(), node))
}

fn is_shared(checkpoint: &Checkpoint) -> bool {
    checkpoint.phase == CheckpointPhase::Ready && !checkpoint.deleted
}

fn checkpoint_keepers(nodes: &OrdMap<NodeName, Node>, checkpoint: &Checkpoint) -> Vec<NodeName> {
    match checkpoint.phase {
        CheckpointPhase::Taking => vec![checkpoint.node.clone()],
        CheckpointPhase::Ready if is_shared(checkpoint) => {
            top_ranked(nodes, CHECKPOINT_COPIES, |node| rank(checkpoint, node))
        }
        CheckpointPhase::Ready | CheckpointPhase::Failed => Vec::new(),
    }
}
