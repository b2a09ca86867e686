//! What must be true after every command.

use dray_model::assignment::Assignment;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::migration::Freeze;
use dray_model::{CheckpointPhase, Desired, Liveness, Migration, MigrationPhase, Task, TaskPhase};
use proptest::prelude::*;
use scheduler_core::assignment::Duties;
use scheduler_core::plan::Config;
use scheduler_core::{Concerned, State, assignment};
use std::collections::{BTreeMap, BTreeSet};

/// Everything that one entry may not break.
pub(crate) fn hold(before: &State, after: &State) -> Result<(), TestCaseError> {
    states_only_advance(before, after)?;
    only_what_is_restored_is_committed(before, after)?;
    one_owner_and_one_address(after)?;
    capacity_holds(before, after)?;
    what_is_done_is_not_done_again(before, after)?;
    fences_are_true(after)?;
    groups_share_their_fate(after)?;
    no_node_is_in_too_many_moves(after)?;
    nobody_freezes_alone(after)?;
    at_most_one_node_is_told_to_run(after)?;
    only_what_runs_is_being_kept(after)?;
    files_stay_the_same(before, after)?;
    volumes_are_with_their_tasks(after)?;
    volumes_stay(before, after)?;
    what_is_needed_stays(before, after)
}

/// Nodes that an entry doesn't concern are to do and know what they were.
pub(crate) fn only_the_concerned_have_news(
    before: &State,
    after: &State,
    concerned: &Concerned,
) -> Result<(), TestCaseError> {
    if concerned.everyone {
        return Ok(());
    }
    let (old, new) = (Duties::of(before), Duties::of(after));
    let told_of_duties: BTreeSet<&NodeName> =
        if concerned.duties { new.changed_since(&old).collect() } else { BTreeSet::new() };
    let others = after.nodes().keys().filter(|name| before.node(name).is_some());
    for node in others.filter(|name| !concerned.nodes.contains(name) && !told_of_duties.contains(name)) {
        let (was, is) = (without_holders(before, node), without_holders(after, node));
        prop_assert_eq!(was, is, "{} has news that doesn't concern it", node);
    }
    Ok(())
}

/// Who else has an image is told along with other news, or when a node asks.
fn without_holders(state: &State, node: &NodeName) -> Assignment {
    let mut assignment = Assignment { generation: 0, ..assignment(state, node) };
    let migrating = assignment.migrations.values_mut().map(|migration| &mut migration.task);
    let tasks = assignment.tasks.values_mut().chain(migrating);
    let images = tasks.filter_map(|task| task.image.as_mut()).chain(assignment.images.values_mut());
    images.for_each(|image| image.holders.clear());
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
        let revived = old.desired == Desired::Stop && new.desired == Desired::Run;
        prop_assert!(!(same && revived), "{} was stopped and told to run at one epoch", id);
        let ended = old.observed.phase == TaskPhase::Stopped;
        prop_assert!(
            !(same && ended && new.observed.phase != TaskPhase::Stopped),
            "{} ran after its end",
            id
        );
    }
    prop_assert!(after.clock_ms() >= before.clock_ms());
    Ok(())
}

fn one_owner_and_one_address(state: &State) -> Result<(), TestCaseError> {
    let mut seen = BTreeSet::new();
    let tasks = state.tasks().values().map(|task| task.ip);
    for ip in tasks.chain(state.nodes().values().map(|node| node.overlay_ip)) {
        prop_assert!(seen.insert(ip), "{} is given twice", ip);
        prop_assert!(state.cidr().index(ip).is_some_and(|index| index > 1), "{} is not a host", ip);
    }
    for name in state.nodes().keys() {
        for task in state.tasks_on(name) {
            prop_assert_eq!(task.node.as_ref(), Some(name), "the index by node is wrong");
        }
    }
    Ok(())
}

/// Only a user who gives tasks more while they run can have a node promise more than it has.
fn capacity_holds(before: &State, after: &State) -> Result<(), TestCaseError> {
    let adjusted = |task: &Task| {
        let template = |state: &State| state.template(&task.id.workload, task.revision).cloned();
        template(before).is_some_and(|then| template(after) != Some(then))
    };
    if after.tasks().values().any(adjusted) {
        return Ok(());
    }
    for node in after.nodes().values() {
        // Each resource by itself: a node without free memory can still keep a replica of a volume.
        let excess = |state: &State| state.used(&node.name).minus(node.about.room());
        prop_assert!(
            excess(after).fits(excess(before)),
            "{} is overcommitted by {:?}",
            node.name,
            excess(after)
        );
    }
    Ok(())
}

/// A task that has ended for good gets no other instance for the same revision.
fn what_is_done_is_not_done_again(before: &State, after: &State) -> Result<(), TestCaseError> {
    for (id, old) in before.tasks().iter().filter(|(_, task)| before.is_done(task)) {
        let same = |new: &&Task| (new.created_ms, new.revision) == (old.created_ms, old.revision);
        let Some(new) = after.task(id).filter(same).filter(|new| new.restore.is_none()) else { continue };
        prop_assert!(new.epoch == old.epoch, "{} had ended, and was started again", id);
    }
    Ok(())
}

/// A task that may run has its volumes on its node, and no node is told to remove a volume that there is.
fn volumes_are_with_their_tasks(state: &State) -> Result<(), TestCaseError> {
    for task in state.tasks().values().filter(|task| !state.is_vacant(task)) {
        let template = state.template(&task.id.workload, task.revision);
        for volume in state.volumes().of_slot(&task.id).filter(|_| template.is_some_and(|t| t.has_volumes()))
        {
            prop_assert_eq!(Some(&volume.node), task.node.as_ref(), "{} is elsewhere", volume.id);
        }
    }
    for node in state.nodes().keys() {
        let discarded: BTreeSet<_> = state.volumes().discarded_on(node).collect();
        let lost = state.volumes().on_node(node).find(|volume| discarded.contains(&volume.dir));
        prop_assert!(lost.is_none(), "{:?} is to be removed", lost);
    }
    Ok(())
}

/// Volumes change names and nodes, but no entry of these tests may make one disappear: no user deletes any.
fn volumes_stay(before: &State, after: &State) -> Result<(), TestCaseError> {
    let made = |state: &State| -> BTreeSet<(TaskId, u64)> {
        let all = state.volumes().records().values();
        all.map(|volume| (volume.id.task.clone(), volume.created_ms)).collect()
    };
    prop_assert!(made(before).is_subset(&made(after)), "a volume is gone");
    Ok(())
}

/// A task is fenced by exactly its own undecided migration.
fn fences_are_true(state: &State) -> Result<(), TestCaseError> {
    for migration in state.migrations().values().filter(|m| m.is_undecided()) {
        let task = state.task(&migration.task);
        let fenced = task.is_some_and(|task| {
            task.migration == Some(migration.id)
                && task.epoch == migration.epoch
                && task.node.as_ref() == Some(&migration.source)
                && task.desired == Desired::Run
        });
        prop_assert!(fenced, "{} doesn't fence its task", migration.id);
        let target = state.node(&migration.target);
        prop_assert!(target.is_some_and(|node| node.liveness == Liveness::Ready), "a lost target");
    }
    for migration in state.migrations().values().filter(|m| !m.phase.is_final()) {
        let task = state.task(&migration.task);
        prop_assert!(task.is_some(), "{} goes on without its task", migration.id);
        let awaited = task.is_some_and(|task| task.epoch == migration.epoch.next());
        prop_assert!(!state.is_cleaned(migration.id) || awaited, "{} waits for nobody", migration.id);
    }
    for task in state.tasks().values() {
        let open = task.migration.and_then(|id| state.migration(id));
        prop_assert!(task.migration.is_none() || open.is_some_and(|m| m.task == task.id));
        prop_assert!(open.is_none_or(|m| m.phase < MigrationPhase::Resumed), "fenced by what is over");
    }
    Ok(())
}

/// The members of a group are undecided, committed or aborted, all of them,
/// after every entry.
fn groups_share_their_fate(state: &State) -> Result<(), TestCaseError> {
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
        prop_assert!(fates.len() == 1, "{:?} is torn: {:?}", name, fates);
    }
    Ok(())
}

/// What is committed was restored before, in all of its group.
fn only_what_is_restored_is_committed(before: &State, after: &State) -> Result<(), TestCaseError> {
    let restored = |m: &Migration| m.history.iter().any(|time| time.phase == MigrationPhase::Restored);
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

/// No node works on more moves than it has places; a group is one move.
fn no_node_is_in_too_many_moves(state: &State) -> Result<(), TestCaseError> {
    let mut moves: BTreeMap<&NodeName, BTreeSet<String>> = BTreeMap::new();
    for m in state.migrations().values().filter(|m| m.is_under_way()) {
        let name = m.group.map_or_else(|| m.id.to_string(), |group| group.to_string());
        for node in [&m.source, &m.target] {
            moves.entry(node).or_default().insert(name.clone());
        }
    }
    let most = Config::default().moves_per_node as usize;
    for (node, moves) in moves {
        prop_assert!(moves.len() <= most, "{} takes part in {:?}", node, moves);
    }
    Ok(())
}

/// What waits for its turn is told to nobody; a member of a group may be
/// frozen when all have converged, or by force.
fn nobody_freezes_alone(state: &State) -> Result<(), TestCaseError> {
    for name in state.nodes().keys() {
        for (id, part) in assignment(state, name).migrations {
            let Some(migration) = state.migration(id) else { continue };
            prop_assert!(migration.phase > MigrationPhase::Requested, "{} was told too early", id);
            let Some(group) = migration.group else {
                prop_assert!(part.freeze != Freeze::Wait, "{} waits for nobody", id);
                continue;
            };
            let ready = state.group(group).all(|m| m.phase >= MigrationPhase::Converged || m.forced);
            prop_assert_eq!(part.freeze == Freeze::Now, ready, "{} is told {:?}", id, part.freeze);
        }
    }
    Ok(())
}

fn at_most_one_node_is_told_to_run(state: &State) -> Result<(), TestCaseError> {
    let mut told = BTreeSet::new();
    for name in state.nodes().keys() {
        for task in assignment(state, name).tasks.into_keys() {
            prop_assert!(told.insert(task.clone()), "{} is assigned twice", task);
        }
    }
    Ok(())
}

/// A checkpoint is taken of what its node may run, and of nothing that is about to change hands.
fn only_what_runs_is_being_kept(state: &State) -> Result<(), TestCaseError> {
    let mut seen = BTreeSet::new();
    for checkpoint in state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking) {
        let (name, id) = (&checkpoint.name, &checkpoint.subject.task);
        prop_assert!(seen.insert(id), "two are taken of {}", id);
        let runs = state.task(id).is_some_and(|task| {
            task.node.as_ref() == Some(&checkpoint.node)
                && task.epoch == checkpoint.epoch
                && task.desired == Desired::Run
                && task.migration.is_none()
        });
        prop_assert!(runs, "{} is taken of what doesn't run there", name);
        let ready = state.node(&checkpoint.node).is_some_and(|node| node.liveness == Liveness::Ready);
        prop_assert!(ready, "{} is taken on a lost node", name);
        let told = assignment(state, &checkpoint.node).checkpoints.contains_key(name);
        prop_assert!(told, "nobody is told to take {}", name);
    }
    for task in state.tasks().values() {
        let both = task.restore.is_some() && task.suspended.is_some();
        prop_assert!(!both, "{} is to go on and to wait", task.id);
        let waits = task.suspended.is_none() || task.desired == Desired::Stop;
        prop_assert!(waits, "{} is suspended and told to run", task.id);
    }
    Ok(())
}

/// A task has the files of the image that it was started with, whatever the image's name leads to; nobody drops them.
fn files_stay_the_same(before: &State, after: &State) -> Result<(), TestCaseError> {
    let image = |state: &State, task: &Task| {
        state.template(&task.id.workload, task.revision).map(|template| template.container().image.clone())
    };
    for (id, task) in after.tasks() {
        let same = |old: &&Task| (old.revision, old.created_ms) == (task.revision, task.created_ms);
        let Some(old) = before.task(id).filter(same) else { continue };
        let (then, now) = (image(before, old).unwrap_or_default(), image(after, task).unwrap_or_default());
        // A workload that was applied to a cluster without nodes waits for an image of its name, and has no files yet.
        if !then.contains('@') {
            prop_assert!(before.image(&then).is_none(), "{} isn't pinned to {}", id, then);
            continue;
        }
        prop_assert!(then == now, "{} had {}, and has {}", id, then, now);
        // A node that was deleted may have been the only one that had it.
        let kept = after.image(&now).is_some() || before.image(&then).is_none();
        prop_assert!(kept || after.nodes().len() < before.nodes().len(), "the image of {} is gone", id);
    }
    Ok(())
}

/// What is wanted has all that it builds on, and no node that is there is told to drop the last file of it.
fn what_is_needed_stays(before: &State, state: &State) -> Result<(), TestCaseError> {
    let mut needed: BTreeSet<&CheckpointName> = BTreeSet::new();
    for checkpoint in state.checkpoints().values().filter(|c| !c.deleted) {
        let mut next = Some(checkpoint);
        while let Some(one) = next {
            needed.insert(&one.name);
            next = match &one.subject.base {
                Some(base) => {
                    let found = state.checkpoint(base);
                    let forgotten = one.phase == CheckpointPhase::Failed;
                    prop_assert!(found.is_some() || forgotten, "{} lacks its base {}", one.name, base);
                    found.filter(|_| !forgotten)
                }
                None => None,
            };
        }
    }
    for checkpoint in state.checkpoints().values() {
        let (name, old) = (&checkpoint.name, before.checkpoint(&checkpoint.name));
        prop_assert!(old.is_none_or(|old| old.phase <= checkpoint.phase), "{} went back", name);
        prop_assert!(!checkpoint.deleted || needed.contains(&checkpoint.name), "nobody needs {}", name);
        if checkpoint.phase != CheckpointPhase::Ready || checkpoint.holders.is_empty() {
            continue;
        }
        let keeps = |node: &NodeName| assignment(state, node).checkpoints.contains_key(name);
        prop_assert!(checkpoint.holders.iter().any(keeps), "the last file of {} is dropped", name);
    }
    Ok(())
}
