//! The only place where a migration becomes `Aborted`. For the other outcome, commit, see
//! [`super::migration_progress`].

use dray_model::ids::MigrationId;
use dray_model::{Migration, MigrationPhase, Task};

use super::volume_bases;
use crate::migration_group;
use crate::state::{MigrationResult, State};

/// Aborts a migration, and the others in its migration group, unless they are already committed or
/// aborted. Returns whether it did. The source nodes keep ownership of the tasks.
pub(super) fn abort_undecided(
    state: &mut State,
    id: MigrationId,
    result: MigrationResult,
    failure: &str,
) -> bool {
    let members = migration_group::members_of(state, id).unwrap_or_default();
    // A group aborts atomically, just as it commits.
    if members.is_empty() || !members.iter().all(Migration::is_undecided) {
        return false;
    }

    for member in members {
        let failure = if member.id == id {
            failure.to_owned()
        } else {
            format!("group member {id} failed: {failure}")
        };
        abort_one(state, member, result, failure);
    }

    true
}

/// Aborts one member of a migration group, and records the failure in its task's history and as
/// events. Does nothing if the migration can no longer be aborted.
fn abort_one(
    state: &mut State,
    mut migration: Migration,
    result: MigrationResult,
    failure: String,
) {
    if !migration.advance(MigrationPhase::Aborted, state.clock_ms()) {
        return;
    }

    state.count_migration(&migration, result);
    let id = migration.id;
    let task = migration.task.clone();
    let reason = failure.lines().next().unwrap_or_default();
    // The task gets an event now, and the migration gets one at the end.
    let migration_message = format!("{task} stays on {}: {reason}", migration.source);
    state.warn(&task, "MigrationAborted", format!("{id} was aborted: {reason}"));

    migration.failure = Some(failure);
    // The target keeps the volume data that it has received, so that the next attempt sends less.
    volume_bases::keep_received_copies(state, &migration);

    // Storing the aborted migration frees its reservation on the target. The amount is computed
    // from the task's record, so do this before the task is edited.
    state.put_migration(migration);
    let now_ms = state.clock_ms();
    state.edit_task(&task, |task| {
        task.migration = None;
        task.migration_history.record_failure(now_ms);
        // A cancellation, or an abort that the state of the cluster caused, isn't counted as a
        // fault.
        if matches!(result, MigrationResult::Failed | MigrationResult::TimedOut) {
            task.migration_history.faults += 1;
        }
    });

    state.warn(&id, "Aborted", migration_message);
}

/// Aborts the task's migration, if it has one that is neither committed nor aborted yet.
pub(super) fn abort_of_task(state: &mut State, task: &Task, failure: &str) {
    if let Some(id) = task.migration {
        abort_undecided(state, id, MigrationResult::Cancelled, failure);
    }
}

/// Aborts all migrations that satisfy a condition and are neither committed nor aborted yet.
pub(super) fn abort_where(
    state: &mut State,
    result: MigrationResult,
    failure: &str,
    condition: impl Fn(&Migration) -> bool,
) {
    let open = state.migrations().values().filter(|m| m.is_undecided() && condition(m));
    let ids: Vec<MigrationId> = open.map(|m| m.id).collect();
    for id in ids {
        abort_undecided(state, id, result, failure);
    }
}
