//! Rebuilds the tables of images and checkpoints after the cluster has lost log entries.
//!
//! Each node *reports* the last assignment that it received. A node is *ahead* if that assignment
//! comes from entries that the log has lost, so its report counts for more than the log. A *holder*
//! is a node that stores an image or a checkpoint's file.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{CheckpointAction, CheckpointAssignment, ImageAssignment};
use dray_model::checkpoint::{CheckpointFile, CheckpointOrigin};
use dray_model::ids::CheckpointName;
use dray_model::image::{self, Image};
use dray_model::{Checkpoint, CheckpointPhase, NodeName};
use imbl::OrdMap;

use super::Adoption;
use crate::apply::checkpoints::checkpoint_of_file;
use crate::outcome::Change;

impl<'a> Adoption<'a> {
    /// Rebuilds the image table. The adopted assignments say which images their nodes hold, and
    /// the log says so for the other nodes. An image that no node holds is dropped.
    pub(super) fn adopt_images(&mut self) {
        let images = self.merge_images();
        let tags = self.merge_tags();

        // Store each image under its tag if that still points to it, or else under its pinned
        // reference.
        self.new.images.clear();
        for (pinned, record) in images {
            if record.holders.is_empty() {
                continue;
            }

            let tag = image::name(&pinned);
            let is_tagged = tags.get(tag).is_some_and(|digest| **digest == *record.digest);
            let reference = if is_tagged { tag.to_owned() } else { pinned };
            self.new.images.insert(reference.clone(), Image { reference, ..record });
        }

        self.note_differences(
            Change::Image,
            &image_digests(self.old.images()),
            &image_digests(&self.new.images),
        );
    }

    /// Returns the images of the log and of the assignments, with their holders, by pinned
    /// reference (name and digest).
    fn merge_images(&self) -> BTreeMap<String, Image> {
        let mut images: BTreeMap<String, Image> =
            self.old.images().values().map(|record| (record.pinned(), record.clone())).collect();
        // What the log says about a node that is ahead is outdated, so remove the node from all
        // holders, and add it back below from its assignment. It may hold more images than that
        // lists, but reports them when it connects.
        let adopted_nodes = self.nodes_with_adopted_reports();
        for record in images.values_mut() {
            record.holders.retain(|node| !adopted_nodes.contains(node));
        }

        // Go from the oldest report to the newest.
        for (node, report) in self.ahead_reports.iter().rev() {
            for ImageAssignment { reference, digest, holders: sources, .. } in
                report.images.values()
            {
                // An assignment lacks an image's size and import time, so an image that the log
                // doesn't know gets placeholders.
                let placeholder = Image {
                    reference: reference.clone(),
                    digest: digest.clone(),
                    size_bytes: 0,
                    holders: BTreeSet::new(),
                    imported_ms: self.new.clock_ms,
                    charge: None,
                    volumes: Vec::new(),
                };
                let image = images.entry(placeholder.pinned()).or_insert(placeholder);

                // Only a node that lacks an image is told where to get it, so a node without
                // sources holds the image.
                if sources.is_empty() {
                    image.holders.insert((*node).clone());
                }
            }
        }

        images
    }

    /// Returns the nodes whose assignments replace what the log says about their files.
    fn nodes_with_adopted_reports(&self) -> BTreeSet<&'a NodeName> {
        self.ahead_reports.iter().map(|(node, _)| *node).collect()
    }

    /// Returns the digest that each tag points to. The newest report decides, or else the log.
    fn merge_tags(&self) -> BTreeMap<&'a str, &'a str> {
        let mut tags = BTreeMap::new();
        for record in self.old.images().values() {
            tags.insert(record.reference.as_str(), record.digest.as_str());
        }

        for &(_, report) in self.ahead_reports.iter().rev() {
            for assigned in report.images.values() {
                tags.insert(assigned.reference.as_str(), assigned.digest.as_str());
            }
        }

        tags
    }

    /// Adopts the checkpoints that the nodes that are ahead are told to keep. Drops any other
    /// checkpoint that only such nodes held or were taking.
    pub(super) fn adopt_checkpoints(&mut self) {
        let mut kept = BTreeSet::new();
        // The newest report is applied last.
        for (node, report) in self.ahead_reports.clone().into_iter().rev() {
            for assigned in report.checkpoints.values() {
                if let CheckpointAction::Keep { file } = &assigned.action {
                    kept.insert(&assigned.checkpoint);
                    self.adopt_checkpoint(node, assigned, file);
                }
            }
        }

        let adopted_nodes = self.nodes_with_adopted_reports();
        for logged in self.old.checkpoints().values().filter(|logged| !kept.contains(&logged.name))
        {
            let is_gone = match logged.phase {
                // `ahead_nodes` also has the nodes whose reports are ignored. Their tasks will be
                // stopped, which ends the checkpoints too.
                CheckpointPhase::Taking => self.ahead_nodes.contains(&logged.node),
                // Every holder's report has been adopted, and none of them keeps the file.
                CheckpointPhase::Ready => {
                    !logged.holders.is_empty()
                        && logged.holders.iter().all(|node| adopted_nodes.contains(node))
                }
                CheckpointPhase::Failed => false,
            };
            if is_gone {
                self.new.checkpoints.remove(&logged.name);
            }
        }

        let old = checkpoint_digests(self.old.checkpoints());
        let new = checkpoint_digests(&self.new.checkpoints);
        self.note_differences(Change::Checkpoint, &old, &new);
    }

    /// Records `node` as a holder of a checkpoint. If no checkpoint has that name and digest, its
    /// record is rebuilt from the assignment.
    fn adopt_checkpoint(
        &mut self,
        node: &NodeName,
        assigned: &CheckpointAssignment,
        file: &CheckpointFile,
    ) {
        let known = self.new.checkpoints.get(&assigned.checkpoint).filter(|known| {
            known.file.as_ref().is_some_and(|known_file| known_file.digest == file.digest)
        });

        let mut checkpoint = match known {
            Some(known) => known.clone(),
            // The assignment doesn't say why the checkpoint was taken. Treat it as a user's,
            // because those are never pruned.
            None => Checkpoint {
                reason: CheckpointOrigin::User,
                ..checkpoint_of_file(&assigned.checkpoint, assigned.subject.clone(), node, file)
            },
        };

        // Assume that the node has the file. If it doesn't, it says so when it connects.
        checkpoint.holders.insert(node.clone());
        self.new.checkpoints.insert(checkpoint.name.clone(), checkpoint);
    }

    /// Notes the differences between two maps from name to digest.
    fn note_differences<K: Ord + Clone>(
        &mut self,
        object: fn(K) -> Change,
        old: &BTreeMap<K, String>,
        new: &BTreeMap<K, String>,
    ) {
        for name in old.keys().chain(new.keys()) {
            let change = match (old.get(name), new.get(name)) {
                (None, _) => "new",
                (_, None) => "no longer on any node",
                (Some(old), Some(new)) if old != new => "has other contents",
                (Some(_), Some(_)) => continue,
            };
            self.note(&object(name.clone()), change);
        }
    }
}

/// Maps each tag to its digest.
fn image_digests(images: &OrdMap<String, Image>) -> BTreeMap<String, String> {
    images
        .values()
        .filter(|image| !image.is_superseded())
        .map(|image| (image.reference.clone(), image.digest.clone()))
        .collect()
}

fn checkpoint_digests(
    checkpoints: &OrdMap<CheckpointName, Checkpoint>,
) -> BTreeMap<CheckpointName, String> {
    let mut digests = BTreeMap::new();
    for checkpoint in checkpoints.values() {
        if let Some(file) = &checkpoint.file {
            digests.insert(checkpoint.name.clone(), file.digest.clone());
        }
    }
    digests
}
