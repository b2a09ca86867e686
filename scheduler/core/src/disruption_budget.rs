//! Disruption budgets: how many tasks may be interrupted voluntarily by drains, rolling updates and
//! rebalancing.

use std::collections::BTreeMap;

use dray_model::ids::WorkloadName;
use dray_model::{DesiredState, Task, Workload};

use crate::refusal::Refusal;
use crate::state::State;

/// Each workload's remaining disruption budget, after the steps planned so far.
#[derive(Clone)]
pub(crate) struct DisruptionBudgets<'a> {
    state: &'a State,
    left: BTreeMap<&'a WorkloadName, u32>,
}

impl<'a> DisruptionBudgets<'a> {
    pub(crate) fn new(state: &'a State) -> DisruptionBudgets<'a> {
        DisruptionBudgets { state, left: BTreeMap::new() }
    }

    /// Returns budgets that allow everything, to find out what the real ones prevent.
    pub(crate) fn unlimited(state: &'a State) -> DisruptionBudgets<'a> {
        let left = state.workloads().keys().map(|name| (name, u32::MAX)).collect();
        DisruptionBudgets { state, left }
    }

    /// Consumes one unit of the workload's disruption budget to disrupt a task. Returns `false` if
    /// the budget is exhausted.
    pub(crate) fn take(&mut self, task: &'a Task) -> bool {
        self.left_for(task).is_none_or(|left| std::mem::replace(left, left.saturating_sub(1)) > 0)
    }

    /// Whether the workload's disruption budget allows disrupting a task.
    pub(crate) fn allows(&mut self, task: &'a Task) -> bool {
        self.left_for(task).is_none_or(|left| *left > 0)
    }

    /// Returns the remaining disruption budget of a task's workload. `None` if the task is already
    /// unavailable and so needs no budget.
    fn left_for(&mut self, task: &'a Task) -> Option<&mut u32> {
        let workload = self.state.workload(&task.id.workload)?;
        if !is_available(self.state, task) {
            return None;
        }

        Some(
            self.left
                .entry(&workload.name)
                .or_insert_with(|| remaining_budget(self.state, workload)),
        )
    }
}

/// Returns how many more tasks of a workload may become unavailable.
fn remaining_budget(state: &State, workload: &Workload) -> u32 {
    let Some(max_unavailable) = workload.spec.max_unavailable else { return u32::MAX };
    available_count(state, workload)
        .saturating_sub(desired_count(workload).saturating_sub(max_unavailable))
}

/// Checks that the disruption budget lets a drain or the balancer migrate a task, now or after
/// in-progress migrations finish.
///
/// # Errors
/// Too many of the workload's tasks are unavailable for reasons other than migration.
pub(crate) fn check_disruption_budget(state: &State, task: &Task) -> Result<(), Refusal> {
    let Some(workload) = state.workload(&task.id.workload) else { return Ok(()) };
    let Some(max_unavailable) = workload.spec.max_unavailable else { return Ok(()) };
    let is_migrating = |task: &&Task| task.migration.is_some() && task.observed.is_ready();
    let migrating = u32::try_from(state.desired_tasks_of(workload).filter(is_migrating).count())
        .unwrap_or(u32::MAX);
    let missing = desired_count(workload)
        .saturating_sub(available_count(state, workload).saturating_add(migrating));
    if missing < max_unavailable || !is_available(state, task) {
        return Ok(());
    }
    Err(Refusal::DisruptionBudgetExceeded { task: task.id.clone(), max_unavailable, missing })
}

/// Returns a workload's desired task count, excluding surge tasks.
fn desired_count(workload: &Workload) -> u32 {
    workload.wanted().saturating_sub(workload.surge())
}

fn available_count(state: &State, workload: &Workload) -> u32 {
    let serving = state.desired_tasks_of(workload).filter(|task| is_available(state, task)).count();
    u32::try_from(serving).unwrap_or(u32::MAX)
}

/// Whether a task is ready and isn't stopping or migrating.
fn is_available(state: &State, task: &Task) -> bool {
    state.is_task_ready(task)
        && task.desired == DesiredState::Run
        && task.migration.is_none()
        && !state.is_vacant(task)
}
