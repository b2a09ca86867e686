//! Tells from the events how a task came to its node.

use dray_model::Task;
use dray_model::event::Event;

use super::Line;
use crate::state::State;

/// Returns the event that put a task on its node, the loss of a node and the failover that led to
/// it, and any later preemptions. An aborted migration is included only if it is newer than all of
/// those.
pub(super) fn placement_history(state: &State, task: &Task) -> Vec<Line> {
    let own = format!("task/{}", task.id);
    let volumes = format!("volume/{}/", task.id);
    // Events from before the task's creation are about an earlier task of the same name.
    let events: Vec<&Event> = state
        .events()
        .iter()
        .filter(|event| event.object == own || event.object.starts_with(&volumes))
        .filter(|event| event.at_ms >= task.created_ms)
        .collect();

    let is_arrival =
        |event: &&Event| event.object == own && matches!(&*event.reason, "Migrated" | "Placed");
    let (before, since) = events.split_at(events.iter().rposition(is_arrival).unwrap_or(0));

    let leading_up = before.rsplit(is_arrival).next().unwrap_or_default();
    let mut lines: Vec<Line> = leading_up.iter().filter_map(|event| failover(event)).collect();
    let has_failed_over = !lines.is_empty();

    let mut aborted = None;
    for event in since {
        let message = event.message.clone();
        let line = match event.reason.as_str() {
            _ if event.object != own => failover(event),
            "Placed" if has_failed_over => {
                Some(("Placed", format!("{message}: the node had the replica of its volumes")))
            }
            "Placed" => Some(("Placed", format!("{message}: {}", choice(state, task, event)))),
            "Rescheduled" => Some(("Rescheduled", message)),
            "Migrated" => Some(("Migrated", message)),
            "Preempted" => Some(("Preempted", message)),
            "MigrationAborted" => {
                aborted = Some(("Aborted", message));
                None
            }
            _ => None,
        };

        if let Some(line) = line {
            lines.push(line);
            aborted = None;
        }
    }

    lines.extend(aborted);
    lines
}

fn failover(event: &Event) -> Option<Line> {
    let text = || format!("{} {}", event.object, event.message);
    (event.reason == "FailedOver").then(|| ("Failover", text()))
}

/// Says what decided on the node in the event `placed`.
fn choice(state: &State, task: &Task, placed: &Event) -> &'static str {
    let mut volumes = state.carried_volumes(&task.id);
    if state.is_daemon_task(task) {
        "a daemon has one task on each eligible node"
    } else if volumes.any(|volume| volume.created_ms < placed.at_ms) {
        "the node had its volumes"
    } else {
        "the best feasible node by placement rules, spread and load"
    }
}
