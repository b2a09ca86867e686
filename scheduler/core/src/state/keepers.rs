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
        let is_ready = tables.nodes.get(name).is_some_and(Node::is_ready);
        let affected = self.rerank_images(tables, name, is_ready);
        self.rerank_checkpoints(tables, name, is_ready);
        affected
    }

    /// Updates the keepers of all images for one node. Returns the nodes that have gained or lost
    /// an image.
    fn rerank_images(
        &mut self,
        tables: &StateTables,
        name: &NodeName,
        is_ready: bool,
    ) -> BTreeSet<NodeName> {
        let mut affected = BTreeSet::new();
        for (reference, old) in &self.images.clone() {
            let Some(image) = tables.images.get(reference) else { continue };

            // A ready node can only displace a lower-ranked keeper. A keeper that is no longer
            // ready leaves a gap, which takes ranking all nodes again.
            let mut new = old.clone();
            if is_ready {
                insert_ranked(&mut new, IMAGE_COPIES, name, |node| weight(&image.digest, node));
            } else if old.contains(name) {
                new = image_keepers(&tables.nodes, image);
            }

            if new != *old {
                affected.extend(old.iter().filter(|node| !new.contains(node)).cloned());
                affected.extend(new.iter().filter(|node| !old.contains(node)).cloned());
                self.images.insert(reference.clone(), new);
            }
        }
        affected
    }

    /// Updates the keepers of all checkpoints for one node, in the same way as those of images.
    fn rerank_checkpoints(&mut self, tables: &StateTables, name: &NodeName, is_ready: bool) {
        for (checkpoint_name, old) in &self.checkpoints.clone() {
            let Some(checkpoint) = tables.checkpoints.get(checkpoint_name) else { continue };

            let mut new = old.clone();
            if is_ready && is_shared(checkpoint) {
                insert_ranked(&mut new, CHECKPOINT_COPIES, name, |node| rank(checkpoint, node));
            } else if !is_ready && old.contains(name) {
                new = checkpoint_keepers(&tables.nodes, checkpoint);
            }

            if new != *old {
                self.checkpoints.insert(checkpoint_name.clone(), new);
            }
        }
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
