//! Finds the tasks on this node whose resource limits or volume sizes must be updated in place.

use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::InstanceId;

use crate::observed::ObservedState;

/// Returns the task instances whose resource limits or volume sizes may be out of date: those whose
/// assigned values changed, those that just migrated here, and all of them after an agent restart,
/// because the previous agent process may not have applied an update.
pub fn instances_to_resize(
    old: &Assignment,
    new: &Assignment,
    observed: &ObservedState,
) -> Vec<InstanceId> {
    let is_unchanged = |task: &&TaskAssignment| {
        let before = old.tasks.get(&task.task).filter(|before| before.epoch == task.epoch);
        old.generation > 0 && before.is_some_and(|before| has_same_resources(before, task))
    };
    let changed = new.tasks.values().filter(|task| !is_unchanged(task));
    let instances = changed.map(TaskAssignment::instance);
    instances.filter(|id| observed.instances.contains_key(id)).collect()
}

/// Whether two assignments of a task have the same resource limits and volume sizes.
pub fn has_same_resources(one: &TaskAssignment, other: &TaskAssignment) -> bool {
    let sizes = |task: &TaskAssignment| {
        task.volumes.iter().map(|volume| volume.size_bytes).collect::<Vec<_>>()
    };
    let limits = |task: &TaskAssignment| {
        task.template.containers.iter().map(|one| one.resources).collect::<Vec<_>>()
    };
    limits(one) == limits(other) && sizes(one) == sizes(other)
}
