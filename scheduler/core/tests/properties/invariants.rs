//! Invariants that must hold after every command.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::Assignment;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::migration::FreezeTrigger;
use dray_model::{
    CheckpointPhase, DesiredState, Liveness, Migration, MigrationPhase, Task, TaskPhase,
};
use dray_scheduler_core::assignment::CheckpointAssignments;
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{AffectedNodes, Lane, State, assignment};
use proptest::prelude::*;

/// Checks all invariants across one log entry.
pub(crate) fn check_all(before: &State, after: &State) -> Result<(), TestCaseError> {
    states_only_advance(before, after)?;
    commit_requires_restore(before, after)?;
    owners_and_ips_are_unique(after)?;
    capacity_holds(before, after)?;
    finished_tasks_never_restart(before, after)?;
    fences_match_migrations(after)?;
    groups_are_atomic(after)?;
    migration_limits_hold(after)?;
    groups_freeze_together(after)?;
    tasks_are_assigned_once(after)?;
    checkpoints_need_running_task(after)?;
    task_images_stay_pinned(before, after)?;
    volumes_are_with_their_tasks(after)?;
    volumes_are_never_lost(before, after)?;

    checkpoint_chains_stay_complete(before, after)
}

/// The assignments of nodes that an entry doesn't mark as affected are unchanged.
pub(crate) fn only_affected_assignments_change(
    before: &State,
    after: &State,
    concerned: &AffectedNodes,
) -> Result<(), TestCaseError> {
    if concerned.all {
        return Ok(());
    }

    let old = CheckpointAssignments::of(before);
    let new = CheckpointAssignments::of(after);
    let with_changed_checkpoints: BTreeSet<&NodeName> =
        if concerned.checkpoints { new.changed_since(&old).collect() } else { BTreeSet::new() };
    let others = after.nodes().keys().filter(|name| before.node(name).is_some());

    for node in others
        .filter(|name| !concerned.nodes.contains(name) && !with_changed_checkpoints.contains(name))
    {
        let was = without_holders(before, node);
        let is = without_holders(after, node);
        prop_assert_eq!(
            was,
            is,
            "the assignment of {} changed, but the node isn't marked as affected",
            node
        );
    }

    Ok(())
}

/// Returns a node's assignment without image holders, which are sent only along with other changes
/// or on request.
fn without_holders(state: &State, node: &NodeName) -> Assignment {
    let mut assignment = Assignment { generation: 0, ..assignment(state, node) };
    let migrating = assignment.migrations.values_mut().map(|migration| &mut migration.task);
    let tasks = assignment.tasks.values_mut().chain(migrating);
    let images = tasks.filter_map(|task| task.image.as_mut()).chain(assignment.images.values_mut());
    for image in images {
        image.holders.clear();
    }
    assignment
}

fn states_only_advance(before: &State, after: &State) -> Result<(), TestCaseError> {
    for (id, new) in after.migrations() {
        let Some(old) = before.migration(*id) else { continue };
        prop_assert!(new.phase >= old.phase, "{} went from {:?} to {:?}", id, old.phase, new.phase);
        let decided = |phase| matches!(phase, MigrationPhase::Aborted);
        let committed = !old.is_undecided() && !decided(old.phase);
        prop_assert!(!(committed && decided(new.phase)), "{} was committed, then aborted", id);
    }

    for (id, new) in after.tasks() {
        let Some(old) = before.task(id) else { continue };
        let same = old.epoch == new.epoch && old.created_ms == new.created_ms;
        let revived = old.desired == DesiredState::Stop && new.desired == DesiredState::Run;
        prop_assert!(
            !(same && revived),
            "{} was stopped and set to run again in the same epoch",
            id
        );

        let ended = old.observed.phase == TaskPhase::Stopped;
        prop_assert!(
            !(same && ended && new.observed.phase != TaskPhase::Stopped),
            "{} ran again after it had stopped",
            id
        );
    }

    prop_assert!(after.clock_ms() >= before.clock_ms());
    Ok(())
}

fn owners_and_ips_are_unique(state: &State) -> Result<(), TestCaseError> {
    let mut seen = BTreeSet::new();
    let tasks = state.tasks().values().map(|task| task.ip);
    for ip in tasks.chain(state.nodes().values().map(|node| node.overlay_ip)) {
        prop_assert!(seen.insert(ip), "{} is allocated twice", ip);
        prop_assert!(
            state.cidr().index(ip).is_some_and(|index| index > 1),
            "{} is not a host address",
            ip
        );
    }

    for name in state.nodes().keys() {
        for task in state.tasks_on(name) {
            prop_assert_eq!(task.node.as_ref(), Some(name), "the tasks-by-node index is wrong");
        }
    }

    Ok(())
}

/// A node becomes overcommitted only if a user raises the requests of running tasks in place.
fn capacity_holds(before: &State, after: &State) -> Result<(), TestCaseError> {
    let adjusted = |task: &Task| {
        let template = |state: &State| state.template(&task.id.workload, task.revision).cloned();
        template(before).is_some_and(|then| template(after) != Some(then))
    };
    if after.tasks().values().map(AsRef::as_ref).any(adjusted) {
        return Ok(());
    }

    for node in after.nodes().values() {
        // Compare each resource separately: a node without free memory can still hold a volume
        // replica.
        let excess = |state: &State| state.used(&node.name).minus(node.info.allocatable());
        prop_assert!(
            excess(after).fits(excess(before)),
            "{} is overcommitted by {:?}",
            node.name,
            excess(after)
        );
    }

    Ok(())
}

/// A task that has exited permanently gets no new instance at the same revision.
fn finished_tasks_never_restart(before: &State, after: &State) -> Result<(), TestCaseError> {
    for (id, old) in before.tasks().iter().filter(|(_, task)| before.is_done(task)) {
        let same = |new: &&Task| (new.created_ms, new.revision) == (old.created_ms, old.revision);
        let Some(new) = after.task(id).filter(same).filter(|new| new.restore.is_none()) else {
            continue;
        };
        prop_assert!(new.epoch == old.epoch, "{} had finished but was restarted", id);
    }
    Ok(())
}

/// A task that may run has its volumes on its node, and no node is told to remove an existing
/// volume.
fn volumes_are_with_their_tasks(state: &State) -> Result<(), TestCaseError> {
    for task in state.tasks().values().filter(|task| !state.is_vacant(task)) {
        let template = state.template(&task.id.workload, task.revision);
        for volume in
            state.volumes().of_slot(&task.id).filter(|_| template.is_some_and(|t| t.has_volumes()))
        {
            prop_assert_eq!(
                Some(&volume.node),
                task.node.as_ref(),
                "{} is not on its task's node",
                volume.id
            );
        }
    }

    for node in state.nodes().keys() {
        let discarded: BTreeSet<_> = state.volumes().discarded_on(node).collect();
        let lost = state.volumes().on_node(node).find(|volume| discarded.contains(&volume.dir));
        prop_assert!(lost.is_none(), "{:?} exists but is marked for removal", lost);
    }

    Ok(())
}

/// Volumes may be renamed or migrated but never disappear, because these tests never delete one.
fn volumes_are_never_lost(before: &State, after: &State) -> Result<(), TestCaseError> {
    let made = |state: &State| -> BTreeSet<(TaskId, u64)> {
        let all = state.volumes().records().values();
        all.map(|volume| (volume.id.task.clone(), volume.created_ms)).collect()
    };
    prop_assert!(made(before).is_subset(&made(after)), "a volume disappeared");
    Ok(())
}

/// A task is fenced by its own undecided migration, and by no other.
fn fences_match_migrations(state: &State) -> Result<(), TestCaseError> {
    for migration in state.migrations().values().filter(|m| m.is_undecided()) {
        let task = state.task(&migration.task);
        let fenced = task.is_some_and(|task| {
            task.migration == Some(migration.id)
                && task.epoch == migration.epoch
                && task.node.as_ref() == Some(&migration.source)
                && task.desired == DesiredState::Run
        });
        prop_assert!(fenced, "{} doesn't fence its task", migration.id);

        let target = state.node(&migration.target);
        prop_assert!(
            target.is_some_and(|node| node.liveness == Liveness::Ready),
            "an undecided migration has a lost target"
        );
    }

    for migration in state.migrations().values().filter(|m| !m.phase.is_final()) {
        let task = state.task(&migration.task);
        prop_assert!(task.is_some(), "{} is unfinished but its task is gone", migration.id);
        let awaited = task.is_some_and(|task| task.epoch == migration.epoch.next());
        prop_assert!(
            !state.is_cleaned(migration.id) || awaited,
            "{} waits for a target that doesn't own the task",
            migration.id
        );
    }

    for task in state.tasks().values() {
        let open = task.migration.and_then(|id| state.migration(id));
        prop_assert!(task.migration.is_none() || open.is_some_and(|m| m.task == task.id));
        prop_assert!(
            open.is_none_or(|m| m.phase < MigrationPhase::Resumed),
            "a task is fenced by a finished migration"
        );
    }

    Ok(())
}

/// After every entry, the migrations of a group are all undecided, all committed or all aborted.
fn groups_are_atomic(state: &State) -> Result<(), TestCaseError> {
    let mut fates: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for migration in state.migrations().values() {
        let fate = match migration.phase {
            MigrationPhase::Aborted => "aborted",
            _ if migration.is_undecided() => "undecided",
            _ => "committed",
        };
        fates.entry(migration.group.ok_or(migration.id)).or_default().insert(fate);
    }

    for (name, fates) in fates {
        prop_assert!(fates.len() == 1, "{:?} has mixed outcomes: {:?}", name, fates);
    }

    Ok(())
}

/// A migration is committed only after every migration in its group has been restored.
fn commit_requires_restore(before: &State, after: &State) -> Result<(), TestCaseError> {
    let restored =
        |m: &Migration| m.history.iter().any(|time| time.phase == MigrationPhase::Restored);
    for new in after.migrations().values().filter(|m| !m.is_undecided()) {
        let was_open = before.migration(new.id).is_some_and(Migration::is_undecided);
        if was_open && new.phase != MigrationPhase::Aborted {
            let all = after
                .migrations()
                .values()
                .filter(|m| m.id == new.id || (m.group.is_some() && m.group == new.group));
            prop_assert!(all.into_iter().all(restored), "{} was committed too early", new.id);
        }
    }

    Ok(())
}

/// No node exceeds its limit of concurrent migrations in any lane. A migration group counts as one.
fn migration_limits_hold(state: &State) -> Result<(), TestCaseError> {
    let mut moves: BTreeMap<(Lane<'_>, &NodeName), BTreeSet<String>> = BTreeMap::new();
    for m in state.migrations().values().filter(|m| m.is_in_progress()) {
        let name = m.group.map_or_else(|| m.id.to_string(), |group| group.to_string());
        for node in [&m.source, &m.target] {
            moves.entry((Lane::of(m), node)).or_default().insert(name.clone());
        }
    }

    let most = PlannerConfig::default().migrations_per_node as usize;
    for ((_, node), moves) in moves {
        prop_assert!(moves.len() <= most, "{} exceeds its migration limit: {:?}", node, moves);
    }

    Ok(())
}

/// Queued migrations aren't sent to any node. A group member may be frozen only once all members
/// have converged or been forced.
fn groups_freeze_together(state: &State) -> Result<(), TestCaseError> {
    for name in state.nodes().keys() {
        for (id, part) in assignment(state, name).migrations {
            let Some(migration) = state.migration(id) else { continue };
            prop_assert!(
                migration.phase > MigrationPhase::Requested,
                "{} was sent to a node while still queued",
                id
            );

            let Some(group) = migration.group else {
                prop_assert!(
                    part.freeze != FreezeTrigger::Wait,
                    "{} waits to freeze but has no group",
                    id
                );
                continue;
            };

            let ready =
                state.group(group).all(|m| m.phase >= MigrationPhase::Converged || m.forced);
            prop_assert_eq!(
                part.freeze == FreezeTrigger::Now,
                ready,
                "{} has the wrong freeze trigger {:?}",
                id,
                part.freeze
            );
        }
    }

    Ok(())
}

fn tasks_are_assigned_once(state: &State) -> Result<(), TestCaseError> {
    let mut assigned = BTreeSet::new();
    for name in state.nodes().keys() {
        for task in assignment(state, name).tasks.into_keys() {
            prop_assert!(assigned.insert(task.clone()), "{} is assigned twice", task);
        }
    }
    Ok(())
}

/// A checkpoint is taken only of a task that its node may run and that isn't migrating.
fn checkpoints_need_running_task(state: &State) -> Result<(), TestCaseError> {
    let mut seen = BTreeSet::new();
    for checkpoint in state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking) {
        let name = &checkpoint.name;
        let id = &checkpoint.subject.task;
        prop_assert!(seen.insert(id), "two checkpoints of {} are in progress", id);

        let runs = state.task(id).is_some_and(|task| {
            task.node.as_ref() == Some(&checkpoint.node)
                && task.epoch == checkpoint.epoch
                && task.desired == DesiredState::Run
                && task.migration.is_none()
        });
        prop_assert!(runs, "{} is in progress but its task doesn't run on that node", name);

        let ready =
            state.node(&checkpoint.node).is_some_and(|node| node.liveness == Liveness::Ready);
        prop_assert!(ready, "{} is in progress on a lost node", name);
        let assigned = assignment(state, &checkpoint.node).checkpoints.contains_key(name);
        prop_assert!(assigned, "no node is assigned to take {}", name);
    }

    for task in state.tasks().values() {
        let both = task.restore.is_some() && task.suspended.is_some();
        prop_assert!(!both, "{} is both being restored and suspended", task.id);
        let waits = task.suspended.is_none() || task.desired == DesiredState::Stop;
        prop_assert!(waits, "{} is suspended but set to run", task.id);
    }

    Ok(())
}

/// A task keeps the image that it was started with, even if the image's tag changes, and that image
/// isn't deleted.
fn task_images_stay_pinned(before: &State, after: &State) -> Result<(), TestCaseError> {
    let image = |state: &State, task: &Task| {
        state
            .template(&task.id.workload, task.revision)
            .map(|template| template.container().image.clone())
    };

    for (id, task) in after.tasks() {
        let same = |old: &&Task| (old.revision, old.created_ms) == (task.revision, task.created_ms);
        let Some(old) = before.task(id).filter(same) else { continue };
        let then = image(before, old).unwrap_or_default();
        let now = image(after, task).unwrap_or_default();

        // A workload applied to a cluster without nodes waits for its image, and isn't pinned yet.
        if !then.contains('@') {
            prop_assert!(before.image(&then).is_none(), "{} isn't pinned to {}", id, then);
            continue;
        }

        prop_assert!(then == now, "the image of {} changed from {} to {}", id, then, now);
        // A deleted node may have been the image's only holder.
        let kept = after.image(&now).is_some() || before.image(&then).is_none();
        prop_assert!(
            kept || after.nodes().len() < before.nodes().len(),
            "the image of {} is gone",
            id
        );
    }

    Ok(())
}

/// Every checkpoint that isn't deleted has its whole base chain, and no node is told to drop a
/// checkpoint's last file.
fn checkpoint_chains_stay_complete(before: &State, state: &State) -> Result<(), TestCaseError> {
    let mut needed: BTreeSet<&CheckpointName> = BTreeSet::new();
    for checkpoint in state.checkpoints().values().filter(|c| !c.deleted) {
        let mut next = Some(checkpoint);
        while let Some(one) = next {
            needed.insert(&one.name);
            next = match &one.subject.base {
                Some(base) => {
                    let found = state.checkpoint(base);
                    let forgotten = one.phase == CheckpointPhase::Failed;
                    prop_assert!(
                        found.is_some() || forgotten,
                        "{} lacks its base {}",
                        one.name,
                        base
                    );
                    found.filter(|_| !forgotten)
                }
                None => None,
            };
        }
    }

    for checkpoint in state.checkpoints().values() {
        let name = &checkpoint.name;
        let old = before.checkpoint(&checkpoint.name);
        prop_assert!(
            old.is_none_or(|old| old.phase <= checkpoint.phase),
            "the phase of {} regressed",
            name
        );

        prop_assert!(
            !checkpoint.deleted || needed.contains(&checkpoint.name),
            "{} is deleted and unused but still stored",
            name
        );
        if checkpoint.phase != CheckpointPhase::Ready || checkpoint.holders.is_empty() {
            continue;
        }

        let keeps = |node: &NodeName| assignment(state, node).checkpoints.contains_key(name);
        prop_assert!(checkpoint.holders.iter().any(keeps), "the last file of {} is dropped", name);
    }

    Ok(())
}
