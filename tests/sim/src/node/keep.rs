//! Checkpoint files on a simulated node's disk. They survive agent restarts and reboots.

use super::{Node, Peer, Timer, number_of_address};
use crate::fabric::Fabric;
use crate::kernel::{Container, Memory};
use dray_model::assignment::{CheckpointAssignment, Duty};
use dray_model::ids::CheckpointName;
use std::collections::BTreeMap;

/// Interval between scans for missing checkpoint files.
const LOOK_MS: u64 = 400;

/// A simulated checkpoint file: a container's saved counter and memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Saved {
    /// Digest of the file's contents.
    pub digest: String,
    life: u64,
    counter: u64,
    memory: Memory,
}

impl Saved {
    pub(super) fn of(container: &Container, digest: String) -> Saved {
        let Container { life, counter, memory, .. } = *container;
        Saved { digest, life, counter, memory }
    }

    /// Restores a container from this checkpoint, under a fresh execution ID that has the original's memory
    /// write pattern.
    pub(super) fn again(&self, mut fresh: impl FnMut() -> u64, lease_ms: Option<u64>) -> Container {
        let mut life = fresh();
        while !Container::writes_alike(life, self.life) {
            life = fresh();
        }
        Container { counter: self.counter, memory: self.memory, ..Container::begun(life, lease_ms) }
    }
}

impl Node {
    pub(super) fn look_after_files(&mut self, fabric: &mut Fabric) {
        self.after(LOOK_MS, Timer::Keep, fabric);
        if self.agent.is_current {
            self.drop_others(fabric);
            self.fetch_missing(fabric);
            self.send_copies(fabric);
        }
    }

    /// Removes checkpoint files that the assignment doesn't list.
    pub(super) fn drop_others(&mut self, fabric: &mut Fabric) {
        let assigned = &self.page.checkpoints;
        self.kept.retain(|name, _| {
            let wanted = assigned.contains_key(name);
            if !wanted {
                fabric.note(|| format!("node-{} removes {name}", self.id));
            }
            wanted
        });
    }

    fn fetch_missing(&mut self, fabric: &mut Fabric) {
        let lacks = |order: &&CheckpointAssignment| match &order.duty {
            Duty::Keep { file } => self.kept.get(&order.checkpoint).is_none_or(|s| s.digest != file.digest),
            Duty::Take { .. } => false,
        };
        let missing: Vec<CheckpointAssignment> =
            self.page.checkpoints.values().filter(lacks).cloned().collect();
        for order in missing {
            let holders: Vec<u64> = order.holders.iter().filter_map(number_of_address).collect();
            if let Some(holder) = fabric.dice.pick(&holders).filter(|holder| *holder != self.id) {
                self.tell(holder, Peer::AskFile { name: order.checkpoint }, fabric);
            }
        }
    }

    /// Answers another agent's request for a checkpoint file.
    pub(super) fn give_file(&self, to: u64, name: CheckpointName, fabric: &mut Fabric) {
        if let Some(saved) = self.kept.get(&name).cloned() {
            self.tell(to, Peer::File { name, saved }, fabric);
        }
    }

    /// Stores a received checkpoint file if it is still assigned and its digest matches.
    pub(super) fn take_file(&mut self, name: CheckpointName, saved: Saved, fabric: &mut Fabric) {
        let wanted = self.page.checkpoints.get(&name).is_some_and(|order| match &order.duty {
            Duty::Keep { file } => file.digest == saved.digest,
            Duty::Take { .. } => false,
        });
        if wanted {
            self.kept.insert(name, saved);
            self.act(fabric);
        }
    }

    /// Returns a checkpoint's file if it and the files of all its bases are on this node.
    pub(super) fn file_of(&self, name: &CheckpointName) -> Option<&Saved> {
        let mut next = Some(name);
        while let Some(name) = next {
            let order = self.page.checkpoints.get(name)?;
            let Duty::Keep { file } = &order.duty else { return None };
            self.kept.get(name).filter(|saved| saved.digest == file.digest)?;
            next = order.subject.base.as_ref();
        }
        self.kept.get(name)
    }

    pub(super) fn digests(&self) -> BTreeMap<CheckpointName, String> {
        self.kept.iter().map(|(name, saved)| (name.clone(), saved.digest.clone())).collect()
    }
}
