//! Volumes on a simulated node's disk. They survive agent restarts and reboots.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::VolumeDir;
use dray_model::assignment::{ReplicaReport, ReplicationOutcome, TaskAssignment, VolumeAction};
use dray_model::ids::InstanceId;
use dray_model::migration::Side;

use super::{Node, number_of_address};
use crate::fabric::Fabric;
use crate::kernel::VolumeContents;
use crate::messages::{FromNode, PeerMessage, SnapshotPart};
use crate::names::name;

impl Node {
    /// Simulates a starting container's write to its volumes. Returns false if a volume that should
    /// exist is missing.
    pub(super) fn write_volume(&mut self, task: &TaskAssignment) -> bool {
        let has_volumes = task.template.has_volumes();
        let written = match task.volumes.first().filter(|_| has_volumes) {
            Some(volume) if volume.used && !self.volumes.contains_key(&volume.dir) => return false,
            Some(volume) => self.volumes.entry(volume.dir.clone()).or_default(),
            None if has_volumes => return false,
            None => return true,
        };
        written.0 += 1;

        // All volumes of a task get the same value, so a difference reveals an inconsistent
        // snapshot.
        let written = *written;
        self.volumes.extend(task.volumes.iter().map(|volume| (volume.dir.clone(), written)));
        true
    }

    /// Returns the volume contents of an instance that is migrating away.
    pub(super) fn volume_contents(&self, id: &InstanceId) -> Option<VolumeContents> {
        let assigned = self.assigned(id).and_then(|task| task.volumes.first());
        assigned.and_then(|volume| self.volumes.get(&volume.dir)).copied()
    }

    /// Stores the volume contents of an instance that is migrating in.
    pub(super) fn store_volumes(&mut self, id: &InstanceId, written: Option<VolumeContents>) {
        let mut incoming = self
            .assignment
            .migrations
            .values()
            .filter(|m| m.side == Side::Target && m.task.task == id.task);

        let dirs = incoming
            .next()
            .into_iter()
            .flat_map(|m| &m.task.volumes)
            .map(|volume| volume.dir.clone());
        self.volumes.extend(dirs.filter_map(|dir| Some((dir, written?))));
    }

    /// Removes the volumes that the assignment discards, unless a local container may still use
    /// them.
    pub(super) fn discard_volumes(&mut self, fabric: &mut Fabric) {
        for dir in self.removable_volumes() {
            if self.volumes.remove(&dir).is_some() {
                fabric.note(|| format!("node-{} removes volume {dir}", self.id));
            }
        }
    }

    /// Returns the discarded volumes that are safe to remove or already gone.
    pub(super) fn removable_volumes(&self) -> BTreeSet<VolumeDir> {
        let leaving = || self.kernel.containers.keys().filter(|id| self.assigned(id).is_none());
        let is_used = |dir: &VolumeDir| {
            leaving().any(|id| dir.as_str().starts_with(&format!("{}.", id.task)))
        };
        let orders = self.assignment.volumes.iter().filter(|_| self.agent.is_current);
        let orders = orders
            .filter(|(_, assignment)| **assignment == VolumeAction::Discard)
            .map(|(dir, _)| dir);
        orders.filter(|dir| !is_used(dir)).cloned().collect()
    }

    /// Sends a snapshot of each consistency group to the node that holds its replica.
    pub(super) fn replicate_volumes(&mut self, fabric: &mut Fabric) {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (dir, assignment) in &self.assignment.volumes {
            if let VolumeAction::Send {
                to,
                replica_dir,
                group,
                generation,
                idle,
                unused_size_bytes,
                ..
            } = assignment
            {
                if unused_size_bytes.is_some() && self.agent.is_current {
                    self.volumes.entry(dir.clone()).or_default();
                }

                let part = self.volumes.get(dir).map(|written| SnapshotPart {
                    replica: replica_dir.clone(),
                    written: *written,
                    idle_generation: idle.then_some(*generation),
                });
                groups.entry((group, number_of_address(to))).or_default().push(part);
            }
        }

        for ((_, to), parts) in groups {
            if let (Some(to), Some(parts)) = (to, parts.into_iter().collect()) {
                self.send_to_peer(
                    to,
                    PeerMessage::VolumeSnapshot {
                        at_ms: fabric.now_ms + fabric.wall_ahead_ms,
                        parts,
                    },
                    fabric,
                );
            }
        }
    }

    /// Commits a snapshot to the local replica and reports it. A real connection keeps snapshots in
    /// order; here a reordered, older one is dropped.
    pub(super) fn on_volume_snapshot(
        &mut self,
        from: u64,
        at_ms: u64,
        parts: Vec<SnapshotPart>,
        fabric: &mut Fabric,
    ) {
        let keeps = |part: &SnapshotPart| {
            let assignment = self.assignment.volumes.get(&part.replica);
            let is_newer =
                self.volumes.get(&part.replica).is_none_or(|written| *written <= part.written);
            is_newer
                && !self.assignment.migrates_into(&part.replica)
                && matches!(assignment, Some(VolumeAction::Keep { from: source, .. }) if *source == name(from))
        };

        if self.up && parts.iter().all(keeps) {
            self.volumes.extend(parts.iter().map(|part| (part.replica.clone(), part.written)));
            let stored = |SnapshotPart { replica, idle_generation, .. }| ReplicaReport {
                dir: replica,
                outcome: ReplicationOutcome::Stored { at_ms, idle_generation },
            };
            let copies = parts.into_iter().map(stored).collect();
            let tasks = vec![];

            let migrations = vec![];
            let checkpoints = vec![];
            let all_checkpoints = false;
            let discarded_volumes = vec![];

            let report = FromNode::Report {
                tasks,
                migrations,
                checkpoints,
                all_checkpoints,
                discarded_volumes,
                copies,
            };
            self.send_to_scheduler(report, fabric);
        }
    }
}
