//! What each namespace takes of the schedulers' memory, of the cluster's addresses and of the
//! nodes' disks.
//!
//! An object is measured when a command changes it. The results are part of the snapshot, so all
//! schedulers agree on them. A workload's footprint already includes the tasks, volumes and
//! periodic checkpoints that the planner may create for it, so the planner needn't check limits.

use std::collections::BTreeSet;

use dray_model::checkpoint::CheckpointOrigin;
use dray_model::limits::stored_bytes;
use dray_model::{Checkpoint, Workload, WorkloadName, namespace};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::State;
use crate::outcome::Change;

/// What a record takes besides its spec or its values. A rough estimate, which only has to keep
/// many small records from being free.
const RECORD_BYTES: u64 = 1024;
/// The least that an image counts as. Every node's assignment considers every image, so their
/// number needs a bound too.
const IMAGE_BYTES_MIN: u64 = 64 << 20;

/// What an object or a namespace takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    pub tasks: u64,
    pub bytes: u64,
    /// The objects that exist.
    objects: u64,
    /// The objects that users have asked for. A workload's volumes and periodic checkpoints are
    /// created later.
    requested_objects: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Footprints {
    /// By `KIND/NAME`.
    objects: OrdMap<String, Footprint>,
    namespaces: OrdMap<String, Footprint>,
    cluster: Footprint,
}

impl Footprint {
    /// The number of objects that exist, or that have been asked for if those are more.
    pub fn objects(self) -> u64 {
        self.objects.max(self.requested_objects)
    }

    /// The number of objects once those that were asked for since `before` exist. `None` if there
    /// are no new ones.
    pub(crate) fn object_total_if_grown(self, before: Footprint) -> Option<u64> {
        let added = self.requested_objects.saturating_sub(before.requested_objects);
        (added > 0 || self.objects > before.objects)
            .then(|| self.objects().max(before.objects + added))
    }

    fn of_record(content_bytes: u64) -> Footprint {
        Footprint {
            tasks: 0,
            bytes: RECORD_BYTES + content_bytes,
            objects: 1,
            requested_objects: 1,
        }
    }

    fn replace(&mut self, old: Footprint, new: Footprint) {
        self.tasks = self.tasks + new.tasks - old.tasks;
        self.bytes = self.bytes + new.bytes - old.bytes;
        self.objects = self.objects + new.objects - old.objects;
        self.requested_objects =
            self.requested_objects + new.requested_objects - old.requested_objects;
    }
}

impl Footprints {
    fn record(&mut self, key: &str, new: Footprint) {
        let old = self.objects.get(key).copied().unwrap_or_default();
        if old == new {
            return;
        }

        self.cluster.replace(old, new);
        replace_in(&mut self.objects, key, old, new);
        if let Some(name) = namespace::of_object(key)
            && !key.starts_with("namespace/")
        {
            replace_in(&mut self.namespaces, name, old, new);
        }
    }
}

fn replace_in(sums: &mut OrdMap<String, Footprint>, key: &str, old: Footprint, new: Footprint) {
    let sum = sums.entry(key.into()).or_default();
    sum.replace(old, new);
    if *sum == Footprint::default() {
        sums.remove(key);
    }
}

impl State {
    pub fn namespace_footprint(&self, name: &str) -> Footprint {
        self.tables.footprints.namespaces.get(name).copied().unwrap_or_default()
    }

    pub fn cluster_footprint(&self) -> Footprint {
        self.tables.footprints.cluster
    }

    /// Returns the size of a namespace's checkpoint files, and of the images that its operators
    /// have pulled.
    pub fn artifact_bytes(&self, name: &str) -> u64 {
        let checkpoints = self
            .checkpoints()
            .values()
            .filter(|checkpoint| checkpoint.name.namespace() == name)
            .filter_map(|checkpoint| Some(checkpoint.file.as_ref()?.size_bytes));
        let images = self
            .images()
            .values()
            .filter_map(|image| image.charge.as_ref())
            .filter(|charge| charge.namespace == name)
            .map(|charge| charge.bytes.max(IMAGE_BYTES_MIN));

        checkpoints.chain(images).fold(0, u64::saturating_add)
    }

    fn workload_footprint(&self, name: &WorkloadName) -> Footprint {
        self.tables.footprints.objects.get(&format!("workload/{name}")).copied().unwrap_or_default()
    }

    /// Measures the objects that the current command has changed.
    pub(crate) fn update_footprints(&mut self) {
        // Tasks count as part of their workload. Events, nodes and migrations have no footprint.
        let mut to_measure = BTreeSet::new();
        let mut with_changed_tasks = BTreeSet::new();
        for change in &self.changes {
            if let Change::Task(task) = change {
                with_changed_tasks.insert(&task.workload);
            } else if !matches!(change, Change::Event(_) | Change::Node(_) | Change::Migration(_)) {
                to_measure.insert(change.clone());
            }
        }

        // A task's change affects its workload's footprint only if the number of tasks has changed.
        for workload in with_changed_tasks.into_iter().filter_map(|name| self.workload(name)) {
            if self.counted_tasks(workload) != self.workload_footprint(&workload.name).tasks {
                to_measure.insert(Change::Workload(workload.name.clone()));
            }
        }

        for object in to_measure {
            // A deleted object has an empty footprint.
            let footprint = self.measure(&object).unwrap_or_default();
            self.tables.footprints.record(&object.to_string(), footprint);
        }
    }

    fn measure(&self, object: &Change) -> Option<Footprint> {
        match object {
            Change::Workload(name) => Some(self.measure_workload(self.workload(name)?)),
            Change::Secret(id) => Some(Footprint::of_record(stored_bytes(self.secret(id)?))),
            Change::Object(key) => {
                Some(Footprint::of_record(stored_bytes(&self.objects().get(key)?.definition)))
            }
            Change::Checkpoint(name) => self.checkpoint(name).map(measure_checkpoint),
            Change::Volume(id) => self
                .volume(id)
                .map(|_| Footprint { requested_objects: 0, ..Footprint::of_record(0) }),
            Change::Image(reference) => {
                self.images().get(reference).map(|_| Footprint::of_record(0))
            }
            Change::Task(_) | Change::Node(_) | Change::Migration(_) | Change::Event(_) => None,
        }
    }

    /// Returns a workload's footprint, including the tasks, volumes and periodic checkpoints that
    /// it will create.
    fn measure_workload(&self, workload: &Workload) -> Footprint {
        let Workload { name, labels, spec, .. } = workload;
        let templates =
            self.tables.templates.get(name).into_iter().flat_map(|revisions| revisions.values());
        let revision_bytes: Vec<u64> = templates.clone().map(stored_bytes).collect();
        // A rollback brings an earlier revision's volumes back, so the revision with the most
        // counts.
        let volumes_per_task =
            templates.map(|template| template.volumes().count()).max().unwrap_or(0) as u64;

        // The workload's record has a copy of the spec. So do the record of each checkpoint and the
        // assignment of each task. A copy may be of any revision, so count it as the largest one.
        let spec_bytes = stored_bytes(labels) + stored_bytes(spec);
        let copy_bytes = RECORD_BYTES + revision_bytes.iter().copied().fold(spec_bytes, u64::max);
        let tasks = self.counted_tasks(workload);
        let checkpoints = tasks * spec.checkpoint.map_or(0, |policy| u64::from(policy.keep));

        // The workload is one object, and each of its ingress routes is another.
        // Checkpoints and volumes count only as requested here. They get a footprint of their own
        // once they exist.
        let objects = 1 + spec.ingress.len() as u64;
        Footprint {
            tasks,
            bytes: (1 + tasks + checkpoints) * copy_bytes + revision_bytes.iter().sum::<u64>(),
            objects,
            requested_objects: objects + checkpoints + tasks * volumes_per_task,
        }
    }

    /// Surplus tasks count until they have stopped.
    fn counted_tasks(&self, workload: &Workload) -> u64 {
        workload.most_slots().max(self.progress.task_count(&workload.name)).into()
    }
}

fn measure_checkpoint(checkpoint: &Checkpoint) -> Footprint {
    Footprint {
        requested_objects: (checkpoint.reason != CheckpointOrigin::Policy).into(),
        ..Footprint::of_record(stored_bytes(&checkpoint.subject))
    }
}
