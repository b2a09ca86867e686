//! Which containers get other limits or larger volumes while they run.

use crate::observed::Observed;
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::InstanceId;

/// The instances that may have other limits or smaller volumes than they should from now on: those whose assignment has changed,
/// those that have just come from another node, and all after the agent was started, because an earlier agent may not have done it.
pub fn adjusted(old: &Assignment, new: &Assignment, observed: &Observed) -> Vec<InstanceId> {
    let knows = |task: &&TaskAssignment| {
        let before = old.tasks.get(&task.task).filter(|before| before.epoch == task.epoch);
        old.generation > 0 && before.is_some_and(|before| has_the_same(before, task))
    };
    let changed = new.tasks.values().filter(|task| !knows(task));
    let instances = changed.map(|task| InstanceId { task: task.task.clone(), epoch: task.epoch });
    instances.filter(|id| observed.instances.contains_key(id)).collect()
}

/// Whether two assignments of a task give it the same limits and volumes.
pub fn has_the_same(one: &TaskAssignment, other: &TaskAssignment) -> bool {
    let sizes =
        |task: &TaskAssignment| task.volumes.iter().map(|volume| volume.size_bytes).collect::<Vec<_>>();
    let limits =
        |task: &TaskAssignment| task.template.containers.iter().map(|one| one.resources).collect::<Vec<_>>();
    limits(one) == limits(other) && sizes(one) == sizes(other)
}
