//! Requests, starts, forces and aborts migrations.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{GroupId, MigrationId, NodeName, TaskId};
use dray_model::migration::{MigrationStats, PhaseTime};
use dray_model::spec::MigrationOverrides;
use dray_model::{Migration, MigrationPhase, MigrationReason, Task};

use super::abort::abort_undecided;
use super::{stale_assumption, volume_bases};
use crate::command::{PlannedMigration, RebalanceTrigger};
use crate::migration_group::{self, LimitScope, can_start, may_be_extended, may_be_forced};
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::place::{
    ClusterSnapshot, FeasibleMigration, Horizon, TargetSelection, check_affinity_group,
    check_migrations,
};
use crate::refusal::Refusal;
use crate::state::{MigrationResult, State};

/// A migration that has passed its checks, and is about to be stored.
struct NewMigration<'a> {
    id: MigrationId,
    group: Option<GroupId>,
    task: &'a TaskId,
    feasible: FeasibleMigration,
    reason: &'a MigrationReason,
}

/// Creates a migration for each task: reserves capacity on the target nodes and marks the tasks as
/// migrating. The migrations stay queued until the leader's planner starts them.
pub(super) fn create(
    state: &mut State,
    tasks: &BTreeSet<TaskId>,
    selection: TargetSelection<'_>,
    overrides: &MigrationOverrides,
    reason: &MigrationReason,
) -> OpResult {
    if tasks.is_empty() {
        return Err(Refusal::invalid("tasks", "must not be empty"));
    }

    let checked = check_migrations(ClusterSnapshot::for_apply(state), tasks, overrides, selection)?;
    let ids = put_group(state, checked, |_| reason)?;
    Ok(Reply::Migrations { ids })
}

/// Requests the migrations of a load balancing plan, skipping those that are no longer possible.
///
/// An automatic plan is refused as stale if the balancer's mode no longer allows migrations, or if
/// none of them is possible anymore. A user's plan may come out empty.
pub(super) fn rebalance(
    state: &mut State,
    plan: &[PlannedMigration],
    trigger: RebalanceTrigger,
) -> OpResult {
    let is_automatic = trigger == RebalanceTrigger::Automatic;
    if is_automatic && !state.balancer().mode.migrates() {
        return Err(stale_assumption("the balancer is on".into()));
    }

    let mut ids = Vec::new();
    for planned in plan {
        let members = possible_migrations(state, plan, planned);
        ids.extend(put_group(state, members, |task| {
            &plan.iter().find(|other| other.task == *task).unwrap_or(planned).reason
        })?);
    }

    if is_automatic && ids.is_empty() {
        return Err(stale_assumption("the planned migrations are possible".into()));
    }

    Ok(Reply::Migrations { ids })
}

/// Returns a planned migration and those of `plan` that its task needs for `affinity.with`, or none
/// unless all of them are possible. They are followed by the possible ones that need any of them.
/// One that has been requested already isn't possible again.
fn possible_migrations(
    state: &State,
    plan: &[PlannedMigration],
    planned: &PlannedMigration,
) -> Vec<(TaskId, FeasibleMigration)> {
    let Some(task) = state.task(&planned.task) else { return Vec::new() };
    let target = &planned.target;
    let mut available: Vec<&Task> = plan
        .iter()
        .filter(|other| other.target == *target)
        .filter_map(|other| state.task(&other.task))
        .collect();

    let mut snapshot = ClusterSnapshot::for_apply(state);
    let overrides = MigrationOverrides::default();
    let mut members = Vec::new();
    let mut next = Some(task);
    while let Some(task) = next {
        let mut trial = snapshot.clone();
        if let Ok(group) = check_affinity_group(&mut trial, task, &available, target, &overrides) {
            snapshot = trial;
            members.extend(group);
        }

        available.retain(|other| {
            other.id != task.id && members.iter().all(|(member, _)| *member != other.id)
        });
        next = available.iter().copied().find(|other| {
            members.iter().any(|(member, _)| relies_on_arrival(state, other, member, target))
        });
    }

    members
}

/// Whether `task` would violate its `affinity.with` on `target`, unless `partner` migrates there.
fn relies_on_arrival(state: &State, task: &Task, partner: &TaskId, target: &NodeName) -> bool {
    let Some(template) = state.template_of(task) else { return false };
    template.affinity.with.contains(&partner.workload)
        && ClusterSnapshot::new(state).count(target, &partner.workload, Horizon::AfterDepartures)
            == 0
}

/// Stores new migrations that are committed or aborted together, and returns their IDs.
fn put_group<'a>(
    state: &mut State,
    members: Vec<(TaskId, FeasibleMigration)>,
    reason_of: impl Fn(&TaskId) -> &'a MigrationReason,
) -> Result<Vec<MigrationId>, Refusal> {
    let has_several = members.len() > 1;

    let mut group = None;
    let mut ids = Vec::new();
    for (task, feasible) in members {
        let id = state.next_migration();
        // Several tasks form a group. It takes its first member's id, which makes it unique.
        if has_several && group.is_none() {
            group = Some(GroupId(id.0));
        }

        let reason = reason_of(&task);
        put_requested(state, NewMigration { id, group, task: &task, feasible, reason })?;
        ids.push(id);
    }

    Ok(ids)
}

/// Stores a new migration in the phase `Requested`, and links its task to it. Reserves what the
/// target needs for a commit: the task's next fencing epoch, and a copy of each volume.
fn put_requested(state: &mut State, new: NewMigration<'_>) -> Result<(), Refusal> {
    let NewMigration { id, group, task, feasible, reason } = new;
    let epoch = state.require_task(task)?.epoch;
    let message = format!("{task} from {} to {}: {reason}", feasible.source, feasible.target);
    state.epoch_grants_mut().reserve(task, epoch.next());

    let migration = Migration {
        id,
        group,
        task: task.clone(),
        source: feasible.source,
        target: feasible.target,
        epoch,
        params: feasible.params,
        phase: MigrationPhase::Requested,
        forced: false,
        reason: reason.clone(),
        by: state.user().map(str::to_owned),
        failure: None,
        history: vec![PhaseTime { phase: MigrationPhase::Requested, at_ms: state.clock_ms() }],
        stats: MigrationStats::default(),
        deadline_ms: None,
        progress_bytes: 0,
    };
    // Give the target a copy of each volume to receive into, and reserve its disk space.
    volume_bases::claim(state, &migration);
    state.put_migration(migration);

    let now_ms = state.clock_ms();
    let is_manual = state.user().is_some();
    state.edit_task(task, |task| {
        task.migration = Some(id);
        task.migration_history.record_request(now_ms);
        task.migration_history.is_manual = is_manual;
    });
    state.info(&id, "Requested", message);

    Ok(())
}

/// Starts a queued migration or migration group, whose timeout runs from now. `limits` has the
/// maximum number of concurrent migrations for each node involved, and `link_limit` the maximum
/// between two nodes. Refused as stale if the migration can no longer start within them.
pub(super) fn reserve(
    state: &mut State,
    id: MigrationId,
    limits: &BTreeMap<NodeName, u32>,
    link_limit: Option<u32>,
) -> OpResult {
    let members = migration_group::members_of(state, id).ok_or(Refusal::UnknownMigration { id })?;
    let is_next = can_start(state, &members, |scope| match scope {
        LimitScope::Node(node) => limits.get(node).copied().unwrap_or(0),
        LimitScope::Link(..) => link_limit.unwrap_or(u32::MAX),
    });
    if !is_next {
        return Err(stale_assumption(format!("migration {id} is next in the queue")));
    }

    let now_ms = state.clock_ms();
    for mut migration in members {
        migration.advance(MigrationPhase::Reserved, now_ms);
        migration.deadline_ms = Some(now_ms.saturating_add(migration.params.timeout_ms));

        state.put_migration(migration);
    }

    Ok(Reply::Done)
}

/// Restarts the timeout of a migration that makes progress, and of those in its group that wait for
/// it.
pub(super) fn extend(state: &mut State, id: MigrationId, progress_bytes: u64) -> OpResult {
    if !state.migration(id).is_some_and(|migration| may_be_extended(state, migration)) {
        return Err(stale_assumption(format!("{id} can be extended")));
    }

    for mut member in migration_group::members_of(state, id).unwrap_or_default() {
        if member.id == id {
            member.progress_bytes = progress_bytes;
        }
        if may_be_extended(state, &member) {
            member.deadline_ms = Some(state.clock_ms().saturating_add(member.params.timeout_ms));
            state.put_migration(member);
        }
    }
    Ok(Reply::Done)
}

/// Forces a migration: the source nodes freeze the tasks although pre-copy hasn't converged. The
/// migration's deadline is reset to the time allowed for the freeze.
pub(super) fn force(state: &mut State, id: MigrationId) -> OpResult {
    let members = migration_group::members_of(state, id).ok_or(Refusal::UnknownMigration { id })?;
    if !may_be_forced(state, &members) {
        return Err(stale_assumption(format!("{id} can be forced")));
    }

    let now_ms = state.clock_ms();
    for mut migration in members {
        migration.forced = true;
        migration.deadline_ms = Some(now_ms.saturating_add(migration.params.forced_timeout_ms()));
        let message = format!("freezing {} although pre-copy has not converged", migration.task);
        state.warn(&migration.id, "Forced", message);
        state.put_migration(migration);
    }

    Ok(Reply::Done)
}

pub(super) fn abort(state: &mut State, id: MigrationId, failure: &str) -> OpResult {
    let migration = state.migration(id).ok_or(Refusal::UnknownMigration { id })?;
    let phase = migration.phase;
    let result = if state.user().is_some() {
        MigrationResult::Cancelled
    } else if phase == MigrationPhase::Requested {
        MigrationResult::Infeasible
    } else if state.is_ready(&migration.source) {
        MigrationResult::TimedOut
    } else {
        MigrationResult::NodeLost
    };

    if abort_undecided(state, id, result, failure) {
        Ok(Reply::Done)
    } else {
        Err(Refusal::MigrationDecided { id, phase })
    }
}
