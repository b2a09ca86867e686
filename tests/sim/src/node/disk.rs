//! The volumes on this machine's disk: they outlive the agent and a boot.

use super::{FromNode, Node, Peer, name, number_of_address};
use crate::fabric::Fabric;
use dray_model::VolumeDir;
use dray_model::assignment::{CopyReport, TaskAssignment, VolumeDuty};
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use std::collections::BTreeSet;

/// What is in a volume: how often a container was started with it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Written(pub u64);

impl Node {
    /// A container starts, and writes to its volume. Says whether it finds what must be there.
    pub(super) fn write_volume(&mut self, task: &TaskAssignment) -> bool {
        let has_volumes = task.template.has_volumes();
        let written = match task.volumes.first().filter(|_| has_volumes) {
            Some(volume) if volume.used && !self.volumes.contains_key(&volume.dir) => return false,
            Some(volume) => self.volumes.entry(volume.dir.clone()).or_default(),
            None if has_volumes => return false,
            None => return true,
        };
        written.0 += 1;
        true
    }

    /// What a task that leaves has in its volume.
    pub(super) fn written(&self, id: &InstanceId) -> Option<Written> {
        let assigned = self.assigned(id).and_then(|task| task.volumes.first());
        assigned.and_then(|volume| self.volumes.get(&volume.dir)).copied()
    }

    /// Puts away what a task that arrives has in its volume.
    pub(super) fn bring(&mut self, id: &InstanceId, written: Option<Written>) {
        let mut incoming =
            self.page.migrations.values().filter(|m| m.side == Side::Target && m.task.task == id.task);
        let dir = incoming.next().and_then(|m| m.task.volumes.first()).map(|volume| volume.dir.clone());
        self.volumes.extend(dir.zip(written));
    }

    /// Removes the volumes that the log gives up, unless something here may still use them.
    pub(super) fn discard_volumes(&mut self, fabric: &mut Fabric) {
        for dir in self.given_up() {
            if self.volumes.remove(&dir).is_some() {
                fabric.note(|| format!("node-{} removes volume {dir}", self.id));
            }
        }
    }

    /// The volumes that can be removed, or are gone already.
    pub(super) fn given_up(&self) -> BTreeSet<VolumeDir> {
        let leaving = || self.kernel.containers.keys().filter(|id| self.assigned(id).is_none());
        let is_used =
            |dir: &VolumeDir| leaving().any(|id| dir.as_str().starts_with(&format!("{}.", id.task)));
        let orders = self.page.volumes.iter().filter(|_| self.agent.is_current);
        let orders = orders.filter(|(_, duty)| **duty == VolumeDuty::Discard).map(|(dir, _)| dir);
        orders.filter(|dir| !is_used(dir)).cloned().collect()
    }

    /// Sends what is in its volumes to the nodes that keep second copies.
    pub(super) fn send_copies(&self, fabric: &mut Fabric) {
        for (dir, duty) in &self.page.volumes {
            if let (VolumeDuty::Send { to, copy, .. }, Some(written)) = (duty, self.volumes.get(dir))
                && let Some(to) = number_of_address(to)
            {
                self.tell(to, Peer::Copy { dir: copy.clone(), written: *written }, fabric);
            }
        }
    }

    /// Takes a new state of a second copy, and says that it has it.
    pub(super) fn take_copy(&mut self, from: u64, dir: &VolumeDir, written: Written, fabric: &mut Fabric) {
        let keeps = matches!(self.page.volumes.get(dir), Some(VolumeDuty::Keep { from: source, .. }) if *source == name(from));
        if keeps && self.up {
            self.volumes.insert(dir.clone(), written);
            let copies = vec![CopyReport { dir: dir.clone(), at_ms: fabric.now_ms }];
            let (tasks, migrations, checkpoints) = (vec![], vec![], vec![]);
            let (all_checkpoints, discarded_volumes) = (false, vec![]);
            let report = FromNode::Report {
                tasks,
                migrations,
                checkpoints,
                all_checkpoints,
                discarded_volumes,
                copies,
            };
            self.say(report, fabric);
        }
    }
}
