//! Keeps one task in each of a workload's slots (replica ordinals): creates missing tasks, stops
//! surplus ones, and removes them once stopped.

use dray_model::ids::TaskId;
use dray_model::spec::WorkloadKind;
use dray_model::{DesiredState, Task, TaskPhase, Workload};

use super::Plan;
use crate::command::Op;
use crate::state::State;

pub(super) fn plan_slots(state: &State, plan: &mut Plan) {
    // Steps that would be refused must not fill every plan.
    let mut free_addresses = state.tables().addresses.free();

    for workload in state.unsettled() {
        plan_surplus(state, workload, plan);
        plan_missing(state, workload, &mut free_addresses, plan);
        if workload.deleting && state.tasks_of(&workload.name).next().is_none() {
            let op = Op::RemoveWorkload { name: workload.name.clone() };
            plan.push(op, "the workload was deleted and has no tasks left");
        }
    }
}

fn plan_surplus(state: &State, workload: &Workload, plan: &mut Plan) {
    let reason = surplus_reason(workload);
    // Keep the exited tasks of a finished job for their logs.
    let is_kept = |task: &Task| workload.is_finished() && task.observed.phase == TaskPhase::Exited;
    let surplus = state.tasks_of(&workload.name).rev().filter(|task| !workload.wants(task.id.slot));
    for task in surplus.filter(|task| !is_kept(task)) {
        plan_removal(state, task, &reason, plan);
    }
}

fn plan_missing(state: &State, workload: &Workload, free_addresses: &mut usize, plan: &mut Plan) {
    let slots = workload.slots();
    let mut filled = state.tasks_of(&workload.name).map(|task| task.id.slot).peekable();
    for &slot in &slots {
        while filled.next_if(|other| *other < slot).is_some() {}
        let is_filled = filled.next_if_eq(&slot).is_some();
        if !is_filled && !plan.is_full() && *free_addresses > 0 {
            *free_addresses -= 1;
            let id = TaskId { workload: workload.name.clone(), slot };
            let op = Op::CreateTask { workload: workload.name.clone(), slot };
            plan.push_for(&id, op, format!("desired task count is {}", slots.len()));
        }
    }
}

fn surplus_reason(workload: &Workload) -> String {
    match workload.spec.kind {
        _ if workload.deleting => "the workload is being deleted".into(),
        WorkloadKind::Service => format!("desired task count is only {}", workload.wanted()),
        WorkloadKind::Daemon => "the daemon workload no longer applies to the node".into(),
        WorkloadKind::Job | WorkloadKind::Cron => "the job has finished".into(),
    }
}

/// Removes a surplus task's record if no node has the right to run the task. Otherwise asks its
/// node to stop it first.
fn plan_removal(state: &State, task: &Task, reason: &str, plan: &mut Plan) {
    if state.is_vacant(task) {
        plan.push_for(&task.id, Op::RemoveTask { task: task.id.clone() }, reason);
    } else if task.desired == DesiredState::Run {
        plan.push_for(&task.id, Op::StopTask { task: task.id.clone() }, reason);
    }
}
