//! Decides whether a task that is stopped could start again, and what has to happen first.

use dray_model::ids::NodeName;
use dray_model::spec::WorkloadSpec;
use dray_model::{Task, Workload};

use super::room::Room;
use super::{
    ClusterSnapshot, Constraints, Horizon, MigrationRequest, Ranking, TaskRequirements,
    check_migration, check_preflight,
};
use crate::checkpoints::StartSource;
use crate::volume_replication::VolumeGroup;

/// The next step in replacing a running task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// The new task fits on this node, or gets there by preemption or with its volumes.
    Stop(NodeName),
    /// The task takes its volumes along to where its successor fits.
    Migrate(NodeName),
    MakeRoom(Room),
}

/// Decides the next step in replacing a running task with its *successor*, a task of the workload's
/// current revision. The task is stopped only if the successor has a way to start.
///
/// # Errors
/// Why no node could run the new task.
pub(crate) fn next_replacement_step(
    snapshot: &ClusterSnapshot<'_>,
    workload: &Workload,
    task: &Task,
) -> Result<Replacement, String> {
    let state = snapshot.state();
    let mut without_task = snapshot.clone();
    without_task.mark_leaving(task);

    let constraints = start_constraints(&without_task, task, &workload.spec);
    // Best case: the successor fits somewhere once the task has stopped. Its own node is tried
    // first.
    let mut nodes = state.node_of(task).into_iter().chain(state.nodes().values());
    if let Some(node) =
        nodes.find(|node| constraints.check(&without_task, node, Horizon::AfterDepartures).is_ok())
    {
        return Ok(Replacement::Stop(node.name.clone()));
    }

    // The successor may fit on another node if the volumes go there. A migration takes them along
    // while the task runs. Otherwise they move after it has stopped.
    if let Some(target) = volume_destination(&without_task, task, &workload.spec) {
        let request = MigrationRequest { target: Some(&target), ..MigrationRequest::new(&task.id) };
        let can_migrate = check_migration(snapshot, request).is_ok()
            && check_preflight(task).is_ok()
            && task.migration_history.backoff_ms(snapshot.now_ms()) == 0;

        return Ok(if can_migrate {
            Replacement::Migrate(target)
        } else {
            Replacement::Stop(target)
        });
    }

    // The successor fits only if other tasks leave a node. If migrating them is enough, do that
    // while the task still runs. If some must be preempted (`victims`), only stop the task: its
    // successor preempts them once it is pending.
    match Room::find(&mut without_task, task, &constraints) {
        Some(room) if room.victims.is_empty() => Ok(Replacement::MakeRoom(room)),
        Some(room) => Ok(Replacement::Stop(room.node)),
        None => Err(format!(
            "not replaced, because its successor couldn't start: {}",
            Ranking::new(&without_task, constraints).tally()
        )),
    }
}

/// Returns what a node must offer for a task to start from its image.
pub(crate) fn start_constraints(
    snapshot: &ClusterSnapshot<'_>,
    task: &Task,
    spec: &WorkloadSpec,
) -> Constraints {
    let needs = TaskRequirements::to_start(snapshot.state(), &task.id, spec, &StartSource::Image);
    Constraints::new(snapshot, &task.id.workload, needs)
}

/// Returns another node on which a task could start if its volumes were there. Prefers the node to
/// which the volumes are already moving, or else the node that has their replica.
pub(crate) fn volume_destination(
    snapshot: &ClusterSnapshot<'_>,
    task: &Task,
    spec: &WorkloadSpec,
) -> Option<NodeName> {
    let state = snapshot.state();
    // A daemon's task belongs to its node.
    if state.is_daemon_task(task) {
        return None;
    }

    let group = VolumeGroup::of_slot(state, &task.id)?;
    let volume = group.first();
    // A lost node can't send the volumes anywhere.
    if !state.is_ready(&volume.node) {
        return None;
    }

    let mut constraints = start_constraints(snapshot, task, spec);
    // Rank the nodes as if the volumes didn't pin the task.
    let was_pinned = constraints.needs.pinned_node.take().is_some();
    if !was_pinned {
        // The task can start elsewhere without its volumes, so they needn't move.
        return None;
    }

    let ranking = Ranking::new(snapshot, constraints);
    let candidates =
        ranking.nodes().filter(|node| node.name != volume.node && group.fits_disk_of(node));
    let preferred = group.destination().or(group.replica_node());

    // `false` sorts first, so this is the preferred node if it is a candidate, and else the best
    // one.
    Some(candidates.min_by_key(|node| Some(&node.name) != preferred)?.name.clone())
}
