//! Computes a node's assignment (everything that it must run and know) as a pure function of the
//! replicated state. The scheduler daemon diffs it against the last one sent, and sends the
//! difference.
//!
//! The cost of computing an assignment depends on the node's size, not the cluster's. The daemon
//! recomputes it only if a Raft log entry affected the node ([`crate::outcome::AffectedNodes`]), or
//! to refresh the list of nodes that hold a container image that this node lacks
//! ([`lacks_images`]).
//!
//! An agent may run or thaw a task only if `tasks` lists it at its fencing epoch with `Run`, and no
//! uncommitted migration in the assignment requires it to stay frozen. A migration's source
//! therefore sees a commit as the task disappearing, and an abort as the migration disappearing
//! while the task remains.

mod checkpoints;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

pub use checkpoints::CheckpointAssignments;
use dray_model::assignment::{
    Assignment, AssignmentDiff, ImageAssignment, MigrationAssignment, PeerNode, SentAssignment,
    TaskAssignment, VolumeAction, VolumeAssignment,
};
use dray_model::ids::{Epoch, MigrationId, NodeName};
use dray_model::image::Image;
use dray_model::maintenance::{MaintenancePhase, MaintenanceStep};
use dray_model::migration::{FreezeTrigger, Side};
use dray_model::spec::{NetworkPolicy, NodeLossPolicy};
use dray_model::{
    DesiredState, Liveness, Migration, MigrationPhase, Node, Task, TaskPhase, Volume, VolumeDir,
    VolumeReplica,
};

use crate::state::{MigrationTrigger, State};
use crate::version::ClusterVersion;
use crate::volume_replication::VolumeGroup;

/// Maximum number of nodes to fetch a container image from that are listed for a node that lacks
/// it. One more than `IMAGE_COPIES`: further ones would rarely be needed, but enlarge each
/// assignment.
const IMAGE_HOLDERS_MAX: usize = 4;

/// Computes a node's assignment: everything that it must run and know. Its `generation` is the
/// index of the last applied Raft log entry; assignments that differ only in generation are
/// equivalent.
pub fn assignment(state: &State, node: &NodeName) -> Assignment {
    assignment_with(state, node, &CheckpointAssignments::of(state))
}

/// Computes everything that a node must run and know, like [`assignment`], but with the checkpoints
/// to take and keep precomputed.
pub fn assignment_with(
    state: &State,
    node: &NodeName,
    checkpoints: &CheckpointAssignments,
) -> Assignment {
    let tasks: BTreeMap<_, _> = tasks(state, node).map(|task| (task.task.clone(), task)).collect();
    let migrations = migrations(state, node);
    let task_ids = tasks.keys().chain(migrations.values().map(|migration| &migration.task.task));
    let workload_names: BTreeSet<_> = task_ids.map(|id| &id.workload).collect();
    let workloads = workload_names
        .into_iter()
        .filter_map(|name| Some((name.clone(), state.settings_of(name)?)));

    Assignment {
        generation: state.applied(),
        position: state.identity().position(),
        workloads: workloads.collect(),
        node: state.node(node).map(Node::settings),
        tasks,
        migrations,
        routes: routes(state, node),
        peers: peers(state, node),
        images: images(state, node),
        checkpoints: checkpoints.of_node(node),
        volumes: volumes(state, node),
        reservations: reservations(state, node),
        schedulers: state.members().current().values().map(|member| member.address).collect(),
        refuses_connections: refuses_connections(state, node),
    }
}

/// The diff to send to a node whose last assignment was `sent`, or `None` if nothing changed. A new
/// set of witness nodes (which agents query while there is no leader) always produces a diff, even
/// an empty one, because the leader waits for all nodes to acknowledge it.
pub fn diff_to_send(
    state: &State,
    sent: &SentAssignment,
    next: &Assignment,
) -> Option<AssignmentDiff> {
    let diff = sent.diff(next);
    let must_know = state.witnesses().since() > sent.generation;
    (!diff.is_empty() || must_know).then_some(diff)
}

/// Whether a node still lacks a container image that it should hold. Its assignment lists nodes to
/// fetch the image from, and a change of those doesn't trigger a new assignment, so the caller
/// should recompute it after a while.
pub fn lacks_images(state: &State, node: &NodeName, assignment: &Assignment) -> bool {
    let is_here =
        |reference: &str| state.images().get(reference).is_none_or(|i| i.holders.contains(node));
    assignment.images.values().any(|image| !image.unused && !is_here(&image.reference))
}

/// Whether a maintenance may take a node down without counting its connections again, or is
/// counting them now.
fn refuses_connections(state: &State, node: &NodeName) -> bool {
    // If a user has uncordoned the node, its turn starts over.
    if !state.node(node).is_some_and(|node| node.draining) {
        return false;
    }
    let Some(open) = state.open_maintenance().filter(|open| open.current() == Some(node)) else {
        return false;
    };

    match open.step {
        MaintenanceStep::Connections => open.phase != MaintenancePhase::Failed,
        // Also after a failure: a command that has timed out still runs, and resuming goes straight
        // on to the reboot.
        MaintenanceStep::Command | MaintenanceStep::Rebooting => true,
        MaintenanceStep::Waiting
        | MaintenanceStep::Installing
        | MaintenanceStep::Draining
        | MaintenanceStep::Recovering
        | MaintenanceStep::Returning => false,
    }
}

/// The tasks that the node owns and hasn't stopped.
fn tasks<'a>(
    state: &'a State,
    node: &'a NodeName,
) -> impl Iterator<Item = TaskAssignment> + use<'a> {
    let live = state.tasks_on(node).filter(|task| task.observed.phase != TaskPhase::Stopped);
    live.filter_map(move |task| {
        let on_node_loss = state.epoch_grants().on_node_loss(&task.id);
        task_assignment(state, node, task, task.epoch, on_node_loss)
    })
}

/// Describes a task for the node that runs it or is to receive it. `epoch` and `on_node_loss` are
/// parameters because a migration's target gets those that will apply after the commit. Returns
/// `None` if the task's template is gone.
fn task_assignment(
    state: &State,
    node: &NodeName,
    task: &Task,
    epoch: Epoch,
    on_node_loss: NodeLossPolicy,
) -> Option<TaskAssignment> {
    let template = state.template_of(task)?;
    let image = state.image(&template.container().image);
    let mut secondary_images = BTreeMap::new();
    for container in template.secondary_containers() {
        if let Some(image) = state.image(&container.image) {
            secondary_images.insert(container.name.clone(), image_assignment(state, node, image));
        }
    }

    let network = match state.workload(&task.id.workload) {
        Some(workload) => state.network_policy(task.id.namespace(), &workload.spec),
        None => NetworkPolicy::default(),
    };

    Some(TaskAssignment {
        task: task.id.clone(),
        epoch,
        revision: task.revision,
        template: template.clone(),
        ip: task.ip,
        devices: task.devices,
        floating_ip: task.floating_ip,
        desired: task.desired,
        image: image.map(|image| image_assignment(state, node, image)),
        secondary_images,
        on_node_loss,
        lease_ms: state.epoch_grants().lease_ms(&task.id),
        restarts: task.observed.restarts,
        restore: task.restore.clone(),
        volumes: state.carried_volumes(&task.id).map(|one| volume_assignment(state, one)).collect(),
        finished: state.has_exited(task),
        final_exit: if state.has_exited(task) { task.observed.last_exit } else { None },
        paused: task.paused,
        network,
    })
}

fn volume_assignment(state: &State, volume: &Volume) -> VolumeAssignment {
    VolumeAssignment {
        name: volume.id.name.clone(),
        dir: volume.dir.clone(),
        size_bytes: volume.size_bytes,
        reserved_bytes: reserved_bytes(state, volume).unwrap_or(0),
        used: volume.used,
        created_ms: volume.created_ms,
    }
}

/// The disk space that a node must hold for the volumes and replicas on it.
fn reservations(state: &State, node: &NodeName) -> BTreeMap<VolumeDir, u64> {
    let reservation = |volume: &Volume| {
        let replica = volume.replicas().find(|replica| replica.node == *node);
        let dir = if volume.node == *node { &volume.dir } else { &replica?.dir };
        Some((dir.clone(), reserved_bytes(state, volume)?))
    };
    state.volumes().records().values().filter_map(reservation).collect()
}

fn reserved_bytes(state: &State, volume: &Volume) -> Option<u64> {
    (state.cluster_version() >= ClusterVersion::V2).then_some(volume.reserved_bytes)
}

/// A node's volume actions: directories to remove, and replicas to send or store.
fn volumes(state: &State, node: &NodeName) -> BTreeMap<VolumeDir, VolumeAction> {
    let mut actions = BTreeMap::new();
    for dir in state.volumes().discarded_on(node) {
        actions.insert(dir.clone(), VolumeAction::Discard);
    }

    for volume in state.volumes().records().values() {
        if let Some((dir, action)) = volume_action(state, node, volume) {
            actions.insert(dir.clone(), action);
        }
    }

    actions
}

/// Returns the directory of `node`'s copy of a volume, and what the node must do with that copy.
/// Returns `None` if the node has nothing to do for the volume.
///
/// Besides the volume itself, a copy can be its replica, a *retired* replica, which is kept until
/// its successor is complete, or a *base*: an incomplete or outdated copy that saves a later
/// transfer some blocks.
fn volume_action<'v>(
    state: &State,
    node: &NodeName,
    volume: &'v Volume,
) -> Option<(&'v VolumeDir, VolumeAction)> {
    if let Some(base) = volume.base_on(node) {
        return Some((&base.dir, VolumeAction::Base));
    }
    if let Some(retired) = &volume.retired_replica
        && retired.node == *node
    {
        return Some((&retired.dir, VolumeAction::Retain));
    }

    let replica = volume.replica.as_ref()?;
    if replica.node == *node {
        let keep = VolumeAction::Keep { from: volume.node.clone(), size_bytes: volume.size_bytes };
        Some((&replica.dir, keep))
    } else if volume.node == *node {
        Some((&volume.dir, send_action(state, volume, replica)?))
    } else {
        None
    }
}

/// Returns the action by which a volume's node updates its replica, or `None` if there is nothing
/// to send.
fn send_action(state: &State, volume: &Volume, replica: &VolumeReplica) -> Option<VolumeAction> {
    let to = state.node(&replica.node)?.info.peer_address;

    // A task's volumes form a group that is only sent as a whole, so nothing is sent until the
    // whole group has a replica node. Replicas that are in sync need no update.
    let group = VolumeGroup::of(state, volume);
    if group.replica_node().is_none() || group.is_in_sync() {
        return None;
    }

    let interval = group.policy().unwrap_or_default().interval;
    // No task can write to an idle group, so one more snapshot brings its replicas up to date.
    let idle = group.is_idle();
    // A volume with which no task has started may have no disk image yet. Given its size, the node
    // sends an empty image instead. That must never stand in for real data, so the size is given
    // only if no task can be writing to the volume, and no replica has received a snapshot.
    let may_send_empty_image =
        !volume.used && idle && volume.replicas().all(|replica| replica.at_ms.is_none());

    Some(VolumeAction::Send {
        node: replica.node.clone(),
        to,
        replica_dir: replica.dir.clone(),
        interval_ms: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        // The directory of the first volume identifies the group.
        group: group.first().dir.clone(),
        generation: volume.generation,
        idle,
        unused_size_bytes: if may_send_empty_image { Some(volume.size_bytes) } else { None },
    })
}

/// The migrations that a node takes part in. Until the commit or abort, a migration involves both
/// source and target. After the commit, the target is involved until it has resumed the task and
/// has all its memory, and the source until it has cleaned up.
fn migrations(state: &State, node: &NodeName) -> BTreeMap<MigrationId, MigrationAssignment> {
    let mine = state.migrations().values().filter_map(|migration| {
        let side = side_of(migration, node)?;
        Some((migration.id, migration_assignment(state, node, migration, side)?))
    });
    mine.collect()
}

/// Returns the part that `node` plays in a migration, or `None` if it has none in the current
/// phase.
fn side_of(migration: &Migration, node: &NodeName) -> Option<Side> {
    let (source_involved, target_involved) = match migration.phase {
        MigrationPhase::Requested => (false, false),
        MigrationPhase::Reserved
        | MigrationPhase::Prepared
        | MigrationPhase::PreCopy
        | MigrationPhase::Converged
        | MigrationPhase::Frozen
        | MigrationPhase::Restored
        | MigrationPhase::Committed => (true, true),
        // The source takes part until it has cleaned up. The target is done once it has resumed the
        // task, unless post-copy still has to fetch memory from the source.
        MigrationPhase::Resumed => (true, migration.is_postcopy_pending()),
        MigrationPhase::Filled => (true, false),
        MigrationPhase::Cleaned | MigrationPhase::Aborted => (false, false),
    };

    if source_involved && migration.source == *node {
        Some(Side::Source)
    } else if target_involved && migration.target == *node {
        Some(Side::Target)
    } else {
        None
    }
}

/// Describes a migration for `node`, which is its `side`. Returns `None` if the task, its workload
/// or the other node is gone.
fn migration_assignment(
    state: &State,
    node: &NodeName,
    migration: &Migration,
    side: Side,
) -> Option<MigrationAssignment> {
    let peer_name = match side {
        Side::Source => &migration.target,
        Side::Target => &migration.source,
    };
    let task = state.task(&migration.task)?;
    let peer = state.node(peer_name)?;
    let spec = &state.workload(&task.id.workload)?.spec;

    // Both sides get the task as the target will run it after the commit: at the next epoch, and
    // from the migrated processes, never from a checkpoint.
    let migrated = Task { desired: DesiredState::Run, restore: None, ..task.clone() };
    let incoming =
        task_assignment(state, node, &migrated, migration.epoch.next(), spec.node_loss())?;

    // Until the commit, the volumes belong to the source, and the target updates its copies.
    let volumes = if migration.is_undecided() {
        let carried = state.carried_volumes(&task.id);
        carried
            .filter_map(|volume| assignment_of_copy_on(state, volume, &migration.target))
            .collect()
    } else {
        incoming.volumes
    };

    Some(MigrationAssignment {
        migration: migration.id,
        side,
        phase: migration.phase,
        // `incoming` has the source's lease, but the commit grants the one in the current spec.
        task: TaskAssignment { volumes, lease_ms: spec.lease_ms(), ..incoming },
        peer: peer.name.clone(),
        peer_address: peer.info.peer_address,
        params: migration.params,
        freeze: freeze_trigger(state, migration),
        peer_lost: peer.liveness == Liveness::Lost,
        deadline_ms: migration.deadline_ms,
        is_optional: MigrationTrigger::of(migration) == MigrationTrigger::Balancer,
    })
}

/// Describes the copy of a volume on `node`, if it has one.
fn assignment_of_copy_on(
    state: &State,
    volume: &Volume,
    node: &NodeName,
) -> Option<VolumeAssignment> {
    let dir = volume.copy_on(node)?.clone();
    Some(VolumeAssignment { dir, ..volume_assignment(state, volume) })
}

/// When a migration's source should freeze the task. Members of a migration group wait until
/// pre-copy has converged for all of them.
fn freeze_trigger(state: &State, migration: &Migration) -> FreezeTrigger {
    if migration.forced {
        return FreezeTrigger::Now;
    }
    let Some(group) = migration.group else { return FreezeTrigger::WhenReady };
    let ready = state.group(group).all(|member| member.phase >= MigrationPhase::Converged);
    if ready { FreezeTrigger::Now } else { FreezeTrigger::Wait }
}

/// Maps the IP of each task that migrates to or from this node to the underlay IP of the node that
/// owns the task. The node looks up routes to all other tasks on demand.
fn routes(state: &State, here: &NodeName) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
    let mut routes = BTreeMap::new();
    for migration in state.migrations().values() {
        if side_of(migration, here).is_some()
            && let Some(task) = state.task(&migration.task)
            && let Some(owner) = state.node_of(task)
            && owner.name != *here
        {
            routes.insert(task.ip, owner.info.underlay_ip);
        }
    }
    routes
}

/// The witness nodes: those that this node's agent queries before renewing its own leases while
/// there is no Raft leader.
fn peers(state: &State, here: &NodeName) -> BTreeMap<NodeName, PeerNode> {
    let mut peers = BTreeMap::new();
    for name in state.witnesses().current().filter(|name| *name != here) {
        let Some(node) = state.node(name) else { continue };
        let peer = PeerNode {
            peer_address: node.info.peer_address,
            underlay_ip: node.info.underlay_ip,
            overlay_ip: node.overlay_ip,
        };
        peers.insert(node.name.clone(), peer);
    }
    peers
}

/// The container images that a node should hold or remove. It holds those of its current and
/// incoming tasks, plus its share of all images so that each survives a node loss.
fn images(state: &State, node: &NodeName) -> BTreeMap<String, ImageAssignment> {
    let used = state
        .tasks_on(node)
        .chain(state.incoming_tasks(node))
        .filter_map(|task| state.template_of(task))
        .flat_map(|template| template.images())
        .filter_map(|reference| state.image(reference));

    let mut images = BTreeMap::new();
    for image in used {
        images.insert(image.reference.clone(), image_assignment(state, node, image));
    }

    // An image is superseded once its tag points elsewhere, and is then needed only while something
    // uses it. Keepers are the nodes that should store an image, and holders those that do.
    let superseded_in_use = state.superseded_images_in_use();
    for image in state.images().values() {
        let is_needed =
            !image.is_superseded() || superseded_in_use.contains(image.reference.as_str());
        if is_needed && state.image_keepers(image).contains(node) {
            images.insert(image.reference.clone(), image_assignment(state, node, image));
        } else if !is_needed && image.holders.contains(node) {
            let unused = ImageAssignment { unused: true, ..image_assignment(state, node, image) };
            images.insert(image.reference.clone(), unused);
        }
    }

    images
}

/// Describes a container image for a node's assignment, with some nodes to fetch it from if this
/// node lacks it. Different nodes get different sources, to spread the load.
fn image_assignment(state: &State, here: &NodeName, image: &Image) -> ImageAssignment {
    let holders =
        if image.holders.contains(here) { Vec::new() } else { holders(state, here, image) };
    let reference = image.reference.clone();
    let digest = image.digest.clone();
    ImageAssignment { reference, digest, holders, unused: false }
}

fn holders(state: &State, here: &NodeName, image: &Image) -> Vec<SocketAddr> {
    let after = image
        .holders
        .range::<NodeName, _>(here..)
        .chain(image.holders.range::<NodeName, _>(..here));
    let ready = after.filter_map(|name| state.node(name)).filter(|node| node.is_ready());
    ready.take(IMAGE_HOLDERS_MAX).map(|node| node.info.peer_address).collect()
}
