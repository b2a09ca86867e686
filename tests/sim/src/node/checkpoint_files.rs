//! Checkpoint files on a simulated node's disk. They survive agent restarts and reboots.

use std::collections::BTreeMap;

use dray_model::assignment::{CheckpointAction, CheckpointAssignment};
use dray_model::ids::CheckpointName;

use super::{Node, number_of_address};
use crate::events::NodeTimer;
use crate::fabric::Fabric;
use crate::kernel::SavedCheckpoint;
use crate::messages::PeerMessage;

/// Interval between scans for missing checkpoint files.
const FILE_SYNC_INTERVAL_MS: u64 = 400;

impl Node {
    pub(super) fn sync_files(&mut self, fabric: &mut Fabric) {
        self.after(FILE_SYNC_INTERVAL_MS, NodeTimer::SyncFiles, fabric);
        if self.agent.is_current {
            self.remove_unassigned_files(fabric);
            self.fetch_missing(fabric);
            self.replicate_volumes(fabric);
        }
    }

    /// Removes checkpoint files that the assignment doesn't list.
    pub(super) fn remove_unassigned_files(&mut self, fabric: &mut Fabric) {
        let assigned = &self.assignment.checkpoints;
        self.checkpoint_files.retain(|name, _| {
            let wanted = assigned.contains_key(name);
            if !wanted {
                fabric.note(|| format!("node-{} removes {name}", self.id));
            }
            wanted
        });
    }

    fn fetch_missing(&mut self, fabric: &mut Fabric) {
        let lacks = |order: &&CheckpointAssignment| match &order.action {
            CheckpointAction::Keep { file } => {
                self.checkpoint_files.get(&order.checkpoint).is_none_or(|s| s.digest != file.digest)
            }
            CheckpointAction::Take { .. } => false,
        };
        let missing: Vec<CheckpointAssignment> =
            self.assignment.checkpoints.values().filter(lacks).cloned().collect();

        for order in missing {
            let holders: Vec<u64> = order.holders.iter().filter_map(number_of_address).collect();
            if let Some(holder) = fabric.rng.pick(&holders).filter(|holder| *holder != self.id) {
                self.send_to_peer(
                    holder,
                    PeerMessage::FileRequest { name: order.checkpoint },
                    fabric,
                );
            }
        }
    }

    /// Answers another agent's request for a checkpoint file.
    pub(super) fn serve_file(&self, to: u64, name: CheckpointName, fabric: &mut Fabric) {
        if let Some(saved) = self.checkpoint_files.get(&name).cloned() {
            self.send_to_peer(to, PeerMessage::File { name, saved }, fabric);
        }
    }

    /// Stores a received checkpoint file if it is still assigned and its digest matches.
    pub(super) fn store_file(
        &mut self,
        name: CheckpointName,
        saved: SavedCheckpoint,
        fabric: &mut Fabric,
    ) {
        let wanted =
            self.assignment.checkpoints.get(&name).is_some_and(|order| match &order.action {
                CheckpointAction::Keep { file } => file.digest == saved.digest,
                CheckpointAction::Take { .. } => false,
            });
        if wanted {
            self.checkpoint_files.insert(name, saved);
            self.act(fabric);
        }
    }

    /// Returns a checkpoint's file if it and the files of all its bases are on this node.
    pub(super) fn file_of(&self, name: &CheckpointName) -> Option<&SavedCheckpoint> {
        let mut next = Some(name);
        while let Some(name) = next {
            let order = self.assignment.checkpoints.get(name)?;
            let CheckpointAction::Keep { file } = &order.action else { return None };
            self.checkpoint_files.get(name).filter(|saved| saved.digest == file.digest)?;
            next = order.subject.base.as_ref();
        }
        self.checkpoint_files.get(name)
    }

    pub(super) fn digests(&self) -> BTreeMap<CheckpointName, String> {
        self.checkpoint_files
            .iter()
            .map(|(name, saved)| (name.clone(), saved.digest.clone()))
            .collect()
    }
}
