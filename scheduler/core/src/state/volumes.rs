//! The cluster's volumes, and the volume directories that nodes have yet to remove.

use std::collections::BTreeSet;

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::{Volume, VolumeDir, VolumeId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::StateTables;

/// The records of all volumes, and of the volume directories that nodes have yet to remove.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    pub(crate) records: OrdMap<VolumeId, Volume>,
    /// Volume directories that each node must remove. A node never removes a volume for any other
    /// reason.
    pub(crate) discarded: OrdMap<NodeName, BTreeSet<VolumeDir>>,
}

impl Volumes {
    /// Returns all volumes, keyed by ID.
    pub fn records(&self) -> &OrdMap<VolumeId, Volume> {
        &self.records
    }

    /// Returns the volumes of a slot (a task name such as `db-0`), excluding detached ones. They
    /// are all on the same node.
    pub fn of_slot(&self, slot: &TaskId) -> impl Iterator<Item = &Volume> + use<'_> {
        self.all_of_slot(slot).filter(|volume| !volume.id.is_detached())
    }

    /// Returns the volumes of a slot (a task name such as `db-0`), including those that were
    /// detached from it.
    pub fn all_of_slot(&self, slot: &TaskId) -> impl Iterator<Item = &Volume> + use<'_> {
        let slot = slot.clone();
        let first = VolumeId { task: slot.clone(), name: String::new() };
        self.records
            .range(first..)
            .map(|(_, volume)| volume)
            .take_while(move |volume| volume.id.task == slot)
    }

    /// Returns the volumes of all of a workload's slots, including detached ones.
    pub(crate) fn of_workload(&self, name: &WorkloadName) -> impl Iterator<Item = &Volume> {
        let first =
            VolumeId { task: TaskId { workload: name.clone(), slot: 0 }, name: String::new() };
        let rest = self.records.range(first..).map(|(_, volume)| volume);
        rest.take_while(move |volume| volume.id.task.workload == *name)
    }

    /// Returns the volumes on a node.
    pub fn on_node(&self, node: &NodeName) -> impl Iterator<Item = &Volume> + use<'_> {
        let node = node.clone();
        self.records.values().filter(move |volume| volume.node == node)
    }

    /// Returns the volume directories that a node must remove.
    pub fn discarded_on(&self, node: &NodeName) -> impl Iterator<Item = &VolumeDir> + use<'_> {
        self.discarded.get(node).into_iter().flatten()
    }
}

impl StateTables {
    /// Returns the volumes that migrate with a task: all volumes under the task's name, if its
    /// template declares any.
    pub(super) fn carried_volumes(&self, id: &TaskId) -> impl Iterator<Item = &Volume> + use<'_> {
        let revisions = self.templates.get(&id.workload);
        let template = self.tasks.get(id).and_then(|task| revisions?.get(&task.revision));
        let carries = template.is_some_and(|template| template.has_volumes());
        let volumes = if carries { Some(self.volumes.of_slot(id)) } else { None };
        volumes.into_iter().flatten()
    }
}
