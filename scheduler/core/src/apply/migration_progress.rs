//! Advances migrations as their nodes report milestones, commits them, and finishes committed ones.

use dray_model::assignment::MigrationReport;
use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::migration::{Milestone, Side};
use dray_model::spec::NodeLossPolicy;
use dray_model::task::TaskStatus;
use dray_model::{Migration, MigrationPhase, Task, TaskPhase};

use super::abort::abort_undecided;
use crate::migration_group;
use crate::state::{MigrationResult, State};

/// Applies a node's report about a migration: merges its statistics, and acts on the milestone. The
/// report is ignored unless `node` really is the side that it claims to be.
pub(super) fn apply_report(state: &mut State, node: &NodeName, report: &MigrationReport) {
    let Some(mut migration) = state.migration(report.migration).cloned() else { return };
    let expected_reporter = match report.side {
        Side::Source => &migration.source,
        Side::Target => &migration.target,
    };
    if expected_reporter != node {
        return;
    }

    let has_new_stats = migration.stats.merge(&report.stats);
    if has_new_stats {
        migration.stats.bound();
        state.put_migration(migration.clone());
    }

    apply_milestone(state, migration, node, report);
}

/// Acts on the milestone in a report from `node`, which is one side of `migration`.
fn apply_milestone(
    state: &mut State,
    migration: Migration,
    node: &NodeName,
    report: &MigrationReport,
) {
    match (report.side, &report.milestone) {
        (Side::Target, Milestone::Prepared) => advance(state, migration, MigrationPhase::Prepared),
        (Side::Source, Milestone::PreCopy) => advance(state, migration, MigrationPhase::PreCopy),
        (Side::Source, Milestone::Converged) => {
            advance(state, migration, MigrationPhase::Converged)
        }
        (Side::Source, Milestone::Frozen) => mark_frozen(state, migration),
        (Side::Target, Milestone::Restored) => {
            // The target's report can overtake the source's report of `Frozen`. Mark the migration
            // frozen anyway, because that sets the freeze's deadline, which limits how long a
            // migration group waits for its other members.
            if migration.phase < MigrationPhase::Frozen {
                mark_frozen(state, migration);
            }
            mark_restored(state, report.migration);
        }
        (Side::Target, Milestone::Resumed) => {
            finish_target(state, &migration, MigrationPhase::Resumed)
        }
        (Side::Target, Milestone::Filled) => finish_postcopy(state, &migration),
        (Side::Source, Milestone::Cleaned) => mark_source_cleaned(state, migration),
        (Side::Source | Side::Target, Milestone::Failed { failure }) => {
            let failure = with_node_prefix(&migration, node, failure);
            abort_undecided(state, migration.id, MigrationResult::Failed, &failure);
        }
        // Nothing waits for a target that cleans up after an abort. The remaining milestones are
        // the other side's to report.
        (Side::Target, Milestone::Cleaned)
        | (Side::Target, Milestone::PreCopy | Milestone::Converged | Milestone::Frozen)
        | (
            Side::Source,
            Milestone::Prepared | Milestone::Restored | Milestone::Resumed | Milestone::Filled,
        ) => {}
    }
}

/// Prefixes a migration's error message with the node where the failure happened. An agent that
/// forwards the other node's error has already added that prefix.
fn with_node_prefix(migration: &Migration, reporter: &NodeName, failure: &str) -> String {
    let mut sides = [&migration.source, &migration.target].into_iter();
    let named = sides.find_map(|node| Some((node, failure.strip_prefix(&format!("{node}: "))?)));
    let (node, failure) = named.unwrap_or((reporter, failure));
    match failure.trim() {
        "" => format!("{node}: the agent reported no reason; check its log"),
        failure => format!("{node}: {failure}"),
    }
}

/// Advances a migration's phase. No event is emitted, because the migration records the time of
/// each phase.
fn advance(state: &mut State, mut migration: Migration, to: MigrationPhase) {
    // The report that ends this phase has the freeze time.
    let was_committed = migration.phase == MigrationPhase::Committed;
    if migration.advance(to, state.clock_ms()) {
        if was_committed {
            state.count_migration(&migration, MigrationResult::Succeeded);
        }
        state.put_migration(migration);
    }
}

/// Marks a migration `Frozen`, and resets the deadline of every migration in its group to the time
/// allowed for the freeze.
fn mark_frozen(state: &mut State, migration: Migration) {
    let id = migration.id;
    advance(state, migration, MigrationPhase::Frozen);
    let frozen = state.migration(id).is_some_and(|m| m.phase == MigrationPhase::Frozen);
    if !frozen {
        return;
    }

    let members = migration_group::members_of(state, id).unwrap_or_default();
    let longest_ms =
        members.iter().map(|m| m.params.freeze_timeout_ms(m.forced)).max().unwrap_or_default();

    // A group is frozen together, so the lowest limit that a user has set applies to all members.
    let limit_ms =
        members.iter().filter_map(|m| m.params.max_downtime_ms).min().unwrap_or(longest_ms);
    let deadline_ms = Some(state.clock_ms().saturating_add(limit_ms));
    for member in members {
        state.put_migration(Migration { deadline_ms, ..member });
    }
}

/// Marks a migration `Restored` and commits it, which gives the task to the target node. A
/// migration group commits when its last member is restored.
fn mark_restored(state: &mut State, id: MigrationId) {
    let Some(mut migration) = state.migration(id).cloned() else { return };
    if !migration.advance(MigrationPhase::Restored, state.clock_ms()) {
        return;
    }

    state.put_migration(migration);
    let members = migration_group::members_of(state, id).unwrap_or_default();
    if members.iter().all(|member| may_commit(state, member)) {
        for member in members {
            commit(state, member);
        }
    }
}

fn may_commit(state: &State, migration: &Migration) -> bool {
    let fenced =
        |task: &Task| task.migration == Some(migration.id) && task.epoch == migration.epoch;
    migration.phase == MigrationPhase::Restored
        && state.task(&migration.task).is_some_and(fenced)
        && state
            .carried_volumes(&migration.task)
            .all(|volume| volume.copy_on(&migration.target).is_some())
}

/// Commits a migration: transfers ownership of the task to the target node. From this Raft log
/// entry on, the source must never thaw its frozen copy of the task.
///
/// The caller must have checked [`may_commit`], so the task exists and the migration is `Restored`.
fn commit(state: &mut State, mut migration: Migration) {
    let Some(task) = state.task(&migration.task).cloned() else { return };
    if !migration.advance(MigrationPhase::Committed, state.clock_ms()) {
        return;
    }

    // An earlier, committed migration of the task may still wait for a report from its target. That
    // node loses the task now, so stop waiting for it.
    stop_waiting_for_migration_targets(state, &task.id);
    super::failover::move_volumes_to_target(state, &migration);

    // The target owns the task at a new fencing epoch. Record that epoch with the node loss policy
    // and the lease under which the target will run the task.
    let epoch = migration.epoch.next();
    let workload = state.workload(&task.id.workload);
    let policy = workload.map_or(NodeLossPolicy::Wait, |workload| workload.spec.node_loss());
    let lease_ms = workload.map_or(0, |workload| workload.spec.lease_ms());
    state.epoch_grants_mut().assign(&task.id, epoch, policy, lease_ms);

    let id = migration.id;
    let target = migration.target.clone();
    let message = format!(
        "from {} to {target}, epoch {epoch}; {id}: {}",
        migration.source,
        migration.describe_reason()
    );
    state.info(&task.id, "Migrated", message);

    // Write the migration first: that frees the reservation that the task then takes.
    state.put_migration(migration);
    let observed = running_status(&task, state.clock_ms());
    state.put_task(Task {
        node: Some(target),
        epoch,
        observed,
        restore: None,
        nominated_node: None,
        ..task
    });
}

/// The status of a task after migration: running, with its restart count, last exit and readiness
/// preserved.
fn running_status(task: &Task, now_ms: u64) -> TaskStatus {
    let since_ms =
        if task.observed.phase == TaskPhase::Running { task.observed.since_ms } else { now_ms };
    let message = if task.observed.unready { task.observed.message.clone() } else { String::new() };
    TaskStatus { phase: TaskPhase::Running, since_ms, message, ..task.observed.clone() }
}

/// Records the end of post-copy: the target has all of the task's memory, or no longer needs it.
fn finish_postcopy(state: &mut State, migration: &Migration) {
    if migration.is_postcopy_pending() {
        finish_target(state, migration, MigrationPhase::Filled);
    }
}

/// Records the target node's last step in a migration, and finishes the migration if the source
/// node has already cleaned up.
fn finish_target(state: &mut State, migration: &Migration, to: MigrationPhase) {
    advance(state, migration.clone(), to);
    release_task(state, migration);
    if state.is_cleaned(migration.id) {
        finish(state, migration.id);
    }
}

/// Unlinks a migration from its task once the task has resumed on the target.
fn release_task(state: &mut State, migration: &Migration) {
    let is_linked =
        state.task(&migration.task).is_some_and(|task| task.migration == Some(migration.id));
    let over = state.migration(migration.id).is_some_and(|m| m.phase >= MigrationPhase::Resumed);
    if is_linked && over {
        state.edit_task(&migration.task, |task| {
            task.migration = None;
            task.migration_history.record_success(migration.stats.freeze_us / 1000);
        });
    }
}

/// Records that a migration's source node has cleaned up. If the target isn't done yet, the
/// migration finishes with the target's report, which carries its statistics. If the target no
/// longer owns the task, no report will come and the migration finishes now.
fn mark_source_cleaned(state: &mut State, migration: Migration) {
    let epoch = migration.epoch.next();
    let is_owner = state.task(&migration.task).is_some_and(|task| task.epoch == epoch);
    match migration.phase {
        MigrationPhase::Committed if is_owner => state.mark_cleaned(migration.id),
        MigrationPhase::Committed | MigrationPhase::Resumed | MigrationPhase::Filled => {
            finish(state, migration.id);
        }
        MigrationPhase::Requested
        | MigrationPhase::Reserved
        | MigrationPhase::Prepared
        | MigrationPhase::PreCopy
        | MigrationPhase::Converged
        | MigrationPhase::Frozen
        | MigrationPhase::Restored
        | MigrationPhase::Cleaned
        | MigrationPhase::Aborted => {}
    }
}

/// Completes a deleted node's part, as source or target, in all committed migrations. The node will
/// send no more reports.
pub(super) fn forget_node(state: &mut State, node: &NodeName) {
    let open = state.migrations().values().filter(|m| !m.phase.is_final() && !m.is_undecided());
    for migration in open.cloned().collect::<Vec<_>>() {
        if migration.source == *node {
            mark_source_cleaned(state, migration);
        } else if migration.target == *node {
            finish(state, migration.id);
            release_task(state, &migration);
        }
    }
}

/// Moves a committed migration to its final phase, `Cleaned`.
fn finish(state: &mut State, id: MigrationId) {
    if let Some(migration) = state.migration(id).cloned() {
        advance(state, migration, MigrationPhase::Cleaned);
    }
}

/// Stops waiting for the target nodes of a task's committed migrations, because the task gets a new
/// owner or has none. A source node that was waiting for the target's report then continues to
/// clean up.
pub(super) fn stop_waiting_for_migration_targets(state: &mut State, task: &TaskId) {
    finish_where(state, |state, migration| {
        migration.task == *task && state.is_cleaned(migration.id)
    });
    let open = state.migrations().values().filter(|m| m.task == *task && waits_for_target(m));
    for migration in open.cloned().collect::<Vec<_>>() {
        finish_target(state, &migration, MigrationPhase::Filled);
    }
}

/// Stops waiting for the targets that no longer run their task. The source can't take the task back
/// before it has cleaned up, and it may be the only node that can: it often has the volumes'
/// replica.
pub(super) fn cancel_work_of_vacant_tasks(state: &mut State) {
    let waiting = state.migrations().values().filter(|migration| waits_for_target(migration));
    let vacant: Vec<TaskId> = waiting
        .filter_map(|migration| state.task(&migration.task))
        .filter(|task| state.is_vacant(task))
        .map(|task| task.id.clone())
        .collect();

    for task in vacant {
        stop_waiting_for_migration_targets(state, &task);
    }
}

fn waits_for_target(migration: &Migration) -> bool {
    migration.phase == MigrationPhase::Committed || migration.is_postcopy_pending()
}

/// Finishes the committed migrations of a task that is being removed. Nodes delete any leftovers
/// because their assignments no longer list them.
pub(super) fn finish_all(state: &mut State, task: &TaskId) {
    finish_where(state, |_, migration| migration.task == *task && !migration.is_undecided());
}

fn finish_where(state: &mut State, condition: impl Fn(&State, &Migration) -> bool) {
    let open = state.migrations().values().filter(|m| !m.phase.is_final() && condition(state, m));
    let ids: Vec<MigrationId> = open.map(|m| m.id).collect();
    for id in ids {
        finish(state, id);
    }
}
