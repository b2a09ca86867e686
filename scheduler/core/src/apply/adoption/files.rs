//! Adopts the nodes' images and checkpoints.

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
    pub(super) fn adopt_images(&mut self) {
        // By pinned reference. A node reports the images that it has beyond its assignment when it
        // connects.
        let mut images: BTreeMap<String, Image> =
            self.old.images().values().map(|one| (one.pinned(), one.clone())).collect();
        for one in images.values_mut() {
            one.holders.retain(|node| !self.ahead_nodes.contains(node));
        }

        let mut tags: BTreeMap<&str, &str> =
            self.old.images().values().map(|one| (&*one.reference, &*one.digest)).collect();
        for (node, report) in self.ahead.iter().rev() {
            for ImageAssignment { reference, digest, holders, .. } in report.images.values() {
                let new = Image {
                    reference: reference.clone(),
                    digest: digest.clone(),
                    size_bytes: 0,
                    holders: BTreeSet::new(),
                    imported_ms: self.new.clock_ms,
                    charge: None,
                };

                let image = images.entry(new.pinned()).or_insert(new);

                // Only a node that lacks an image is told where to get it.
                if holders.is_empty() {
                    image.holders.insert((*node).clone());
                }
                tags.insert(reference, digest);
            }
        }

        self.new.images.clear();
        for (pinned, one) in images {
            if one.holders.is_empty() {
                continue;
            }

            let tag = image::name(&pinned);
            let is_tagged = tags.get(tag).is_some_and(|digest| **digest == *one.digest);
            let reference = if is_tagged { tag.to_owned() } else { pinned };
            self.new.images.insert(reference.clone(), Image { reference, ..one });
        }

        self.describe(
            Change::Image,
            &image_digests(self.old.images()),
            &image_digests(&self.new.images),
        );
    }

    pub(super) fn adopt_checkpoints(&mut self) {
        let mut kept = BTreeSet::new();
        for (node, report) in self.ahead.clone().into_iter().rev() {
            for assigned in report.checkpoints.values() {
                if let CheckpointAction::Keep { file } = &assigned.action {
                    kept.insert(&assigned.checkpoint);
                    self.adopt_checkpoint(node, assigned, file);
                }
            }
        }

        for one in self.old.checkpoints().values().filter(|one| !kept.contains(&one.name)) {
            let is_gone = match one.phase {
                CheckpointPhase::Taking => self.ahead_nodes.contains(&one.node),
                CheckpointPhase::Ready => {
                    !one.holders.is_empty()
                        && one.holders.iter().all(|node| self.ahead_nodes.contains(node))
                }
                CheckpointPhase::Failed => false,
            };
            if is_gone {
                self.new.checkpoints.remove(&one.name);
            }
        }

        let old = checkpoint_digests(self.old.checkpoints());
        let new = checkpoint_digests(&self.new.checkpoints);
        self.describe(Change::Checkpoint, &old, &new);
    }

    fn adopt_checkpoint(
        &mut self,
        node: &NodeName,
        assigned: &CheckpointAssignment,
        file: &CheckpointFile,
    ) {
        let known = self
            .new
            .checkpoints
            .get(&assigned.checkpoint)
            .filter(|known| known.file.as_ref().is_some_and(|own| own.digest == file.digest));

        let mut checkpoint = match known {
            Some(known) => known.clone(),
            // A user's checkpoint is never pruned.
            None => Checkpoint {
                reason: CheckpointOrigin::User,
                ..checkpoint_of_file(&assigned.checkpoint, assigned.subject.clone(), node, file)
            },
        };

        // A node that lacks the file says so when it connects.
        checkpoint.holders.insert(node.clone());
        self.new.checkpoints.insert(checkpoint.name.clone(), checkpoint);
    }

    /// Notes the differences between two maps from name to digest.
    fn describe<K: Ord + Clone>(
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
