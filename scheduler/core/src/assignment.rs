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
use dray_model::migration::{FreezeTrigger, Side};
use dray_model::spec::{Container, NodeLossPolicy};
use dray_model::{
    DesiredState, Liveness, Migration, MigrationPhase, Node, Task, TaskPhase, Volume, VolumeDir,
};

use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// Maximum number of nodes to fetch a container image from that are listed for a node that lacks
/// it.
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
    assignments: &CheckpointAssignments,
) -> Assignment {
    let tasks: BTreeMap<_, _> = tasks(state, node).map(|task| (task.task.clone(), task)).collect();
    let migrations = migrations(state, node);
    let ids = tasks.keys().chain(migrations.values().map(|migration| &migration.task.task));
    let names: BTreeSet<_> = ids.map(|id| &id.workload).collect();
    let workloads =
        names.into_iter().filter_map(|name| Some((name.clone(), state.settings_of(name)?)));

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
        checkpoints: assignments.of_node(node),
        volumes: volumes(state, node),
        schedulers: state.members().current().values().map(|member| member.address).collect(),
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

fn task_assignment(
    state: &State,
    node: &NodeName,
    task: &Task,
    epoch: Epoch,
    on_node_loss: NodeLossPolicy,
) -> Option<TaskAssignment> {
    let template = state.template_of(task)?;
    let image = state.image(&template.container().image);
    let image_of = |other: &Container| {
        Some((other.name.clone(), image_assignment(state, node, state.image(&other.image)?)))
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
        secondary_images: template.secondary_containers().filter_map(image_of).collect(),
        on_node_loss,
        lease_ms: state.epoch_grants().lease_ms(&task.id),
        restarts: task.observed.restarts,
        restore: task.restore.clone(),
        volumes: state.carried_volumes(&task.id).map(volume_assignment).collect(),
        finished: state.has_exited(task),
        paused: task.paused,
        network: state
            .workload(&task.id.workload)
            .map(|w| state.network_policy(task.id.namespace(), &w.spec))
            .unwrap_or_default(),
    })
}

fn volume_assignment(volume: &Volume) -> VolumeAssignment {
    VolumeAssignment {
        name: volume.id.name.clone(),
        dir: volume.dir.clone(),
        size_bytes: volume.size_bytes,
        used: volume.used,
    }
}

/// A node's volume actions: directories to remove, and replicas to send or store.
fn volumes(state: &State, node: &NodeName) -> BTreeMap<VolumeDir, VolumeAction> {
    let discarded =
        state.volumes().discarded_on(node).map(|dir| (dir.clone(), VolumeAction::Discard));
    let copied = state.volumes().records().values().filter_map(|volume| {
        if let Some(base) = volume.base_on(node) {
            return Some((base.dir.clone(), VolumeAction::Base));
        }

        if let Some(retired) =
            volume.retired_replica.as_ref().filter(|retired| retired.node == *node)
        {
            return Some((retired.dir.clone(), VolumeAction::Retain));
        }

        let copy = volume.replica.as_ref()?;
        if copy.node == *node {
            let from = volume.node.clone();
            let size_bytes = volume.size_bytes;
            return Some((copy.dir.clone(), VolumeAction::Keep { from, size_bytes }));
        }

        let to = state.node(&copy.node).filter(|_| volume.node == *node)?.info.peer_address;
        let group = VolumeGroup::of(state, volume);
        // A volume group is only sent as a whole, and an in-sync replica needs no update.
        group.replica_node().filter(|_| !group.is_in_sync())?;

        let every = group.policy().unwrap_or_default().interval;
        // An empty image must never overwrite a replica.
        let is_unused = !volume.used && volume.replicas().all(|replica| replica.at_ms.is_none());
        let assignment = VolumeAction::Send {
            node: copy.node.clone(),
            to,
            replica_dir: copy.dir.clone(),
            interval_ms: u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
            group: group.first().dir.clone(),
            generation: volume.generation,
            idle: group.is_idle(),
            unused_size_bytes: (is_unused && group.is_idle()).then_some(volume.size_bytes),
        };

        Some((volume.dir.clone(), assignment))
    });

    discarded.chain(copied).collect()
}

/// The migrations that a node takes part in. Until the commit or abort, a migration involves both
/// source and target. After the commit, the target is involved until it has resumed the task and
/// has all its memory, and the source until it has cleaned up.
fn migrations(state: &State, node: &NodeName) -> BTreeMap<MigrationId, MigrationAssignment> {
    let mine = state.migrations().values().filter_map(|migration| {
        let side = side(migration, node)?;
        Some((migration.id, migration_assignment(state, node, migration, side)?))
    });
    mine.collect()
}

fn side(migration: &Migration, node: &NodeName) -> Option<Side> {
    let (source, target) = match migration.phase {
        MigrationPhase::Requested => (false, false),
        MigrationPhase::Reserved
        | MigrationPhase::Prepared
        | MigrationPhase::PreCopy
        | MigrationPhase::Converged
        | MigrationPhase::Frozen
        | MigrationPhase::Restored
        | MigrationPhase::Committed => (true, true),
        // During post-copy the target still fetches memory from the source.
        MigrationPhase::Resumed => (true, migration.is_postcopy_pending()),
        MigrationPhase::Filled => (true, false),
        MigrationPhase::Cleaned | MigrationPhase::Aborted => (false, false),
    };

    if source && migration.source == *node {
        Some(Side::Source)
    } else if target && migration.target == *node {
        Some(Side::Target)
    } else {
        None
    }
}

fn migration_assignment(
    state: &State,
    node: &NodeName,
    migration: &Migration,
    side: Side,
) -> Option<MigrationAssignment> {
    let peer = match side {
        Side::Source => &migration.target,
        Side::Target => &migration.source,
    };
    let task = state.task(&migration.task)?;
    let peer = state.node(peer)?;
    let spec = &state.workload(&task.id.workload)?.spec;

    let incoming = Task { desired: DesiredState::Run, restore: None, ..task.clone() };
    let incoming =
        task_assignment(state, node, &incoming, migration.epoch.next(), spec.node_loss())?;

    // Until the commit, the volumes belong to the source, and the target updates its copies.
    let copy = |volume: &Volume| {
        Some(VolumeAssignment {
            dir: volume.copy_on(&migration.target)?.clone(),
            ..volume_assignment(volume)
        })
    };

    let volumes = if migration.is_undecided() {
        state.carried_volumes(&task.id).filter_map(copy).collect()
    } else {
        incoming.volumes
    };

    Some(MigrationAssignment {
        migration: migration.id,
        side,
        phase: migration.phase,
        task: TaskAssignment { volumes, lease_ms: spec.lease_ms(), ..incoming },
        peer: peer.name.clone(),
        peer_address: peer.info.peer_address,
        params: migration.params,
        freeze: freeze(state, migration),
        peer_lost: peer.liveness == Liveness::Lost,
        deadline_ms: migration.deadline_ms,
        is_optional: crate::state::MigrationTrigger::of(migration)
            == crate::state::MigrationTrigger::Balancer,
    })
}

/// When a migration's source should freeze the task. Members of a migration group wait until
/// pre-copy has converged for all of them.
fn freeze(state: &State, migration: &Migration) -> FreezeTrigger {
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
    let elsewhere = |task: &Task| {
        let owner = task.node.as_ref().filter(|owner| *owner != here)?;
        Some((task.ip, state.node(owner)?.info.underlay_ip))
    };
    let moving = state.migrations().values().filter(|migration| side(migration, here).is_some());
    moving.filter_map(|migration| elsewhere(state.task(&migration.task)?)).collect()
}

/// The witness nodes: those that this node's agent queries before renewing its own leases while
/// there is no Raft leader.
fn peers(state: &State, here: &NodeName) -> BTreeMap<NodeName, PeerNode> {
    let peer = |node: &Node| PeerNode {
        peer_address: node.info.peer_address,
        underlay_ip: node.info.underlay_ip,
        overlay_ip: node.overlay_ip,
    };

    let members = state.witnesses().current().filter_map(|name| state.node(name));
    let others = members.filter(|node| node.name != *here);
    others.map(|node| (node.name.clone(), peer(node))).collect()
}

/// The container images that a node should hold or remove. It holds those of its current and
/// incoming tasks, plus its share of all images so that each survives a node loss.
fn images(state: &State, node: &NodeName) -> BTreeMap<String, ImageAssignment> {
    let templates = state
        .tasks_on(node)
        .chain(state.incoming_tasks(node))
        .filter_map(|task| state.template_of(task));
    let used =
        templates.flat_map(|template| template.images()).filter_map(|image| state.image(image));
    let former = state.superseded_images_in_use();
    let is_needed =
        |image: &&Image| !image.is_superseded() || former.contains(image.reference.as_str());
    let (needed, surplus): (Vec<&Image>, Vec<&Image>) =
        state.images().values().partition(is_needed);
    let kept = needed.into_iter().filter(|image| state.image_keepers(image).contains(node));

    let dropped = surplus.into_iter().filter(|image| image.holders.contains(node));
    let held = used.chain(kept).map(|image| image_assignment(state, node, image));
    let dropped = dropped
        .map(|image| ImageAssignment { unused: true, ..image_assignment(state, node, image) });
    held.chain(dropped).map(|image| (image.reference.clone(), image)).collect()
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
