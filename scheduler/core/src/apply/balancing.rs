//! Applies the commands that configure automatic load balancing and that preempt lower-priority
//! tasks.

use dray_model::balancer::{BalancerMode, BalancerSettings, QuietHours};
use dray_model::{DesiredState, TaskId};

use super::{stale_assumption, tasks};
use crate::command::Preemption;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::{State, has_stopped};

/// Changes the balancer's settings. Those that are `None` stay as they are. `quiet_hours` has at
/// most one item, and an empty list removes the quiet hours.
pub(super) fn configure(
    state: &mut State,
    mode: Option<BalancerMode>,
    eagerness: Option<u32>,
    quiet_hours: Option<&[QuietHours]>,
) -> OpResult {
    let old = state.balancer();
    let quiet_hours = match quiet_hours {
        Some(given) => given.first().cloned(),
        None => old.quiet_hours.clone(),
    };
    let new = BalancerSettings {
        mode: mode.unwrap_or(old.mode),
        eagerness: eagerness.unwrap_or(old.eagerness),
        quiet_hours,
    };

    let range = BalancerSettings::EAGERNESS;
    if !range.contains(&new.eagerness) {
        let problem = format!("must be between {} and {}", range.start(), range.end());
        return Err(Refusal::invalid("eagerness", problem));
    }

    if new != *old {
        let quiet = new.quiet_hours.as_ref().map_or("none".into(), ToString::to_string);
        let message =
            format!("mode: {}, eagerness: {}, quiet hours: {quiet}", new.mode, new.eagerness);
        state.info(&"cluster/balancer".to_owned(), "Configured", message);
        state.set_balancer(new);
    }

    Ok(Reply::Done)
}

/// Stops all the tasks chosen for preemption, or none if the plan is outdated. They are rescheduled
/// wherever there is capacity.
pub(super) fn preempt(state: &mut State, preemption: &Preemption) -> OpResult {
    let Preemption { pending, node, victims } = preemption;
    if !is_still_valid(state, preemption) {
        return Err(stale_assumption(format!("{pending} needs capacity on {node}")));
    }

    let mode = state.balancer().mode;
    let why = if mode.migrates() {
        "no migration could free enough capacity".into()
    } else {
        format!("the balancer doesn't migrate tasks in mode `{mode}`")
    };

    for victim in victims {
        let message = format!("preempted by higher-priority task {pending} on {node}; {why}");
        state.warn(victim, "Preempted", message);
        tasks::stop(state, victim)?;
        state.edit_task(victim, |task| task.preempted_by = Some(pending.clone()));
    }

    state.edit_task(pending, |task| task.nominated_node = Some(node.clone()));
    Ok(Reply::Done)
}

/// Whether the pending task still needs room, and all victims still run on the node with a lower
/// priority.
fn is_still_valid(state: &State, preemption: &Preemption) -> bool {
    let Some(pending) = state.task(&preemption.pending) else { return false };
    let needs_room =
        state.is_waiting(pending) || state.node_of(pending).is_some_and(|node| node.draining);

    needs_room
        && preemption.victims.iter().all(|id| {
            let Some(victim) = state.task(id) else { return false };
            victim.desired == DesiredState::Run
                && victim.node.as_ref() == Some(&preemption.node)
                && !has_stopped(victim)
                && !state.is_finishing(victim)
                && priority(state, id) < priority(state, &pending.id)
        })
}

fn priority(state: &State, task: &TaskId) -> Option<i32> {
    state.workload(&task.workload).map(|workload| workload.spec.priority)
}
