//! Selects the objects to describe and the task logs to include in a support bundle, failures
//! first. Does no I/O.

use dray_proto::v1::Task;

use crate::object::{DebugPriority, Object};

/// Maximum number of cluster objects of each kind whose `describe` output goes into a support
/// bundle. Each takes several requests, and more examples of one problem add little.
pub(super) const MAX_DESCRIBED_PER_KIND: usize = 100;
/// Maximum number of tasks whose logs go into a support bundle. At `MAX_LOG_BYTES` each, that many
/// logs take 50 MiB.
pub(super) const MAX_TASK_LOGS: usize = 200;

/// Selects the failed or unfinished cluster objects whose `describe` output goes into a support
/// bundle. Also returns how many were omitted because of the per-kind limit.
pub(super) fn objects_to_describe(objects: &[Object]) -> (Vec<&Object>, usize) {
    // Among equally ranked objects, the newest come first.
    let ranked = objects.iter().rev().map(|object| (object.debug_priority(), object));
    take_top(
        ranked.filter(|(priority, _)| *priority != DebugPriority::Settled).collect(),
        MAX_DESCRIBED_PER_KIND,
    )
}

/// Selects the tasks whose logs go into a support bundle. Also returns how many were omitted
/// because of `MAX_TASK_LOGS`. Unscheduled tasks have no logs.
pub(super) fn tasks_to_log(tasks: &[Object]) -> (Vec<&Task>, usize) {
    let placed = tasks.iter().filter_map(|object| match object {
        Object::Task(task) if !task.node.is_empty() => Some((object.debug_priority(), task)),
        _ => None,
    });
    take_top(placed.collect(), MAX_TASK_LOGS)
}

fn take_top<T>(mut ranked: Vec<(DebugPriority, T)>, limit: usize) -> (Vec<T>, usize) {
    ranked.sort_by_key(|(priority, _)| *priority);
    let left_out = ranked.len().saturating_sub(limit);
    (ranked.into_iter().take(limit).map(|(_, item)| item).collect(), left_out)
}

#[cfg(test)]
mod tests {
    use dray_api::Object as _;
    use dray_proto::v1::{Exit, Metadata, Migration, MigrationPhase, TaskPhase};

    use super::*;

    fn named(name: &str) -> Option<Metadata> {
        Some(Metadata { name: name.into(), ..Default::default() })
    }

    fn task(id: &str, phase: TaskPhase, code: i32) -> Object {
        let last_exit = Some(Exit { code, ..Default::default() });
        Object::Task(Task {
            metadata: named(id),
            node: "n".into(),
            phase: phase.into(),
            ready: phase == TaskPhase::Running,
            last_exit,
            ..Default::default()
        })
    }

    fn names(chosen: &(Vec<&Object>, usize)) -> String {
        chosen.0.iter().map(|object| object.name()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn failures_rank_first_and_settled_tasks_are_not_described() {
        let tasks = [
            task("runs", TaskPhase::Running, 0),
            task("stopped", TaskPhase::Stopped, 0),
            task("done", TaskPhase::Exited, 0),
            task("broken", TaskPhase::Exited, 1),
            task("waits", TaskPhase::Pending, 0),
            task("loops", TaskPhase::BackOff, 1),
        ];
        assert_eq!(names(&objects_to_describe(&tasks)), "loops broken waits runs");
        let logs: Vec<&str> = tasks_to_log(&tasks).0.iter().map(|task| task.name()).collect();
        assert_eq!(logs, ["broken", "loops", "waits", "runs", "stopped", "done"]);
    }

    #[test]
    fn describes_failed_and_active_migrations_newest_first() {
        let migration = |name: &str, phase: MigrationPhase| {
            Object::Migration(Migration {
                metadata: named(name),
                phase: phase.into(),
                ..Default::default()
            })
        };

        let all = [
            migration("m-1", MigrationPhase::Aborted),
            migration("m-2", MigrationPhase::Cleaned),
            migration("m-3", MigrationPhase::PreCopy),
            migration("m-4", MigrationPhase::Aborted),
        ];
        assert_eq!(names(&objects_to_describe(&all)), "m-4 m-1 m-3");

        let many: Vec<Object> = (0..MAX_DESCRIBED_PER_KIND + 7)
            .map(|n| migration(&format!("m-{n}"), MigrationPhase::Aborted))
            .collect();
        let (chosen, left_out) = objects_to_describe(&many);
        assert_eq!(
            (chosen.len(), left_out, chosen[0].name().as_str()),
            (MAX_DESCRIBED_PER_KIND, 7, "m-106")
        );
    }
}
