//! What one node is told. A pure function of the state; the host compares it
//! with what it sent before and sends the difference.
//!
//! Making an assignment costs what the node has, not what the cluster has. The host makes one anew only if an entry
//! concerned the node ([`crate::outcome::Concerned`]), and a node that lacks an image asks for a fresh list of those
//! that have it ([`lacks_images`]).
//!
//! An agent may run or thaw an instance only if `tasks` has it at its epoch
//! with `Run` and no migration in the list that is still undecided fences
//! it. So a commit shows as the task's absence at the source, and an abort as
//! the migration's absence with the task as before.

mod checkpoints;

pub use checkpoints::Duties;

use crate::replication::VolumeGroup;
use crate::state::State;
use dray_model::assignment::{
    Assignment, AssignmentDiff, ImageAssignment, MigrationAssignment, PeerNode, TaskAssignment,
    VolumeAssignment, VolumeDuty,
};
use dray_model::ids::{Epoch, MigrationId, NodeName};
use dray_model::image::Image;
use dray_model::migration::{Freeze, Side};
use dray_model::spec::{Container, NodeLossPolicy};
use dray_model::{Desired, Liveness, Migration, MigrationPhase, Node, Task, TaskPhase, Volume, VolumeDir};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

/// Of how many nodes that have an image one that lacks it is told.
const HOLDERS_TOLD: usize = 4;

/// Everything that a node must run and know. Its generation is the index of
/// the last applied entry; two that differ in nothing else are the same.
pub fn assignment(state: &State, node: &NodeName) -> Assignment {
    assignment_with(state, node, &Duties::of(state))
}

/// [`assignment`], with the duties of all nodes at hand.
pub fn assignment_with(state: &State, node: &NodeName, duties: &Duties) -> Assignment {
    Assignment {
        generation: state.applied(),
        position: state.identity().position(),
        tasks: tasks(state, node).map(|task| (task.task.clone(), task)).collect(),
        migrations: migrations(state, node),
        routes: routes(state, node),
        peers: peers(state, node),
        images: images(state, node),
        checkpoints: duties.of_node(node),
        volumes: volumes(state, node),
    }
}

/// What to tell a node that was `sent` something else; nothing if nothing has changed for it. A council is news even for
/// a node that is to ask the same nodes as before: the leader waits until all nodes have said that they know it.
pub fn news(state: &State, sent: &Assignment, next: &Assignment) -> Option<AssignmentDiff> {
    let diff = sent.diff(next);
    let must_know = state.councils().since() > sent.generation;
    (!diff.is_empty() || must_know).then_some(diff)
}

/// Whether a node lacks an image that it is to have. The nodes that it was told to have it change without being news, so
/// another assignment is worth making after a while.
pub fn lacks_images(state: &State, node: &NodeName, assignment: &Assignment) -> bool {
    let is_here = |reference: &str| state.images().get(reference).is_none_or(|i| i.holders.contains(node));
    assignment.images.values().any(|image| !image.surplus && !is_here(&image.reference))
}

/// What the node owns and has not ended.
fn tasks<'a>(state: &'a State, node: &'a NodeName) -> impl Iterator<Item = TaskAssignment> + use<'a> {
    let live = state.tasks_on(node).filter(|task| task.observed.phase != TaskPhase::Stopped);
    live.filter_map(move |task| {
        let on_node_loss = state.grants().on_node_loss(&task.id);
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
    let template = state.template(&task.id.workload, task.revision)?;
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
        desired: task.desired,
        image: image.map(|image| image_assignment(state, node, image)),
        companion_images: template.companions().filter_map(image_of).collect(),
        on_node_loss,
        restarts: task.observed.restarts,
        restore: task.restore.clone(),
        volumes: state.carried_volumes(&task.id).map(volume_assignment).collect(),
        ended: state.has_ended(task),
        paused: task.paused,
        network: state.workload(&task.id.workload).map(|w| w.spec.network()).unwrap_or_default(),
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

/// What a node does with volumes beside running their tasks: it removes some, and sends or keeps second copies.
fn volumes(state: &State, node: &NodeName) -> BTreeMap<VolumeDir, VolumeDuty> {
    let discarded = state.volumes().discarded_on(node).map(|dir| (dir.clone(), VolumeDuty::Discard));
    let copied = state.volumes().records().values().filter_map(|volume| {
        let copy = volume.copy.as_ref()?;
        if copy.node == *node {
            let (from, size_bytes) = (volume.node.clone(), volume.size_bytes);
            return Some((copy.dir.clone(), VolumeDuty::Keep { from, size_bytes }));
        }
        let to = state.node(&copy.node).filter(|_| volume.node == *node)?.about.peer_address;
        let group = VolumeGroup::of(state, volume);
        // A part of a group is never sent alone, and a replica that is in sync needs nothing.
        group.replica_node().filter(|_| !group.is_in_sync())?;
        let every = group.policy().unwrap_or_default().interval;
        let duty = VolumeDuty::Send {
            node: copy.node.clone(),
            to,
            copy: copy.dir.clone(),
            every_ms: u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
            group: group.first().dir.clone(),
            generation: volume.generation,
            idle: group.is_idle(),
        };
        Some((volume.dir.clone(), duty))
    });
    discarded.chain(copied).collect()
}

/// Undecided ones concern both sides; later the target works until it has
/// resumed the task and has all of its memory, and the source until it has nothing left of it.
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
        // As long as there may be memory at the source only, the target asks for it.
        MigrationPhase::Resumed => (true, migration.lends()),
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
    let (task, peer) = (state.task(&migration.task)?, state.node(peer)?);
    let on_node_loss = state.workload(&task.id.workload)?.spec.node_loss();
    let incoming = Task { desired: Desired::Run, restore: None, ..task.clone() };
    let incoming = task_assignment(state, node, &incoming, migration.epoch.next(), on_node_loss)?;
    // As long as the log hasn't decided, the volumes are the source's, and the target writes copies of its own.
    let copy = |volume: VolumeAssignment| VolumeAssignment { dir: volume.dir.moved(migration.id), ..volume };
    let volumes = match migration.is_undecided() {
        true => incoming.volumes.into_iter().map(copy).collect(),
        false => incoming.volumes,
    };
    Some(MigrationAssignment {
        migration: migration.id,
        side,
        phase: migration.phase,
        task: TaskAssignment { volumes, ..incoming },
        peer: peer.name.clone(),
        peer_address: peer.about.peer_address,
        terms: migration.terms,
        freeze: freeze(state, migration),
        peer_lost: peer.liveness == Liveness::Lost,
        deadline_ms: migration.deadline_ms,
    })
}

/// A group is frozen together: each member waits until all have converged.
fn freeze(state: &State, migration: &Migration) -> Freeze {
    if migration.forced {
        return Freeze::Now;
    }
    let Some(group) = migration.group else { return Freeze::WhenReady };
    let ready = state.group(group).all(|member| member.phase >= MigrationPhase::Converged);
    if ready { Freeze::Now } else { Freeze::Wait }
}

/// Where frames go for the tasks that move to or from here. The node asks for any other task
/// when somebody here wants to reach it.
fn routes(state: &State, here: &NodeName) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
    let elsewhere = |task: &Task| {
        let owner = task.node.as_ref().filter(|owner| *owner != here)?;
        Some((task.ip, state.node(owner)?.about.underlay_ip))
    };
    let moving = state.migrations().values().filter(|migration| side(migration, here).is_some());
    moving.filter_map(|migration| elsewhere(state.task(&migration.task)?)).collect()
}

/// The nodes that are asked when there is no leader: the council.
fn peers(state: &State, here: &NodeName) -> BTreeMap<NodeName, PeerNode> {
    let peer = |node: &Node| PeerNode {
        peer_address: node.about.peer_address,
        underlay_ip: node.about.underlay_ip,
        overlay_ip: node.overlay_ip,
    };
    let members = state.councils().present().filter_map(|name| state.node(name));
    let others = members.filter(|node| node.name != *here);
    others.map(|node| (node.name.clone(), peer(node))).collect()
}

/// Every image the node should hold: those it runs or is about to, and its
/// share of all, so that an image outlives the loss of a node; and those it
/// should drop.
fn images(state: &State, node: &NodeName) -> BTreeMap<String, ImageAssignment> {
    let run = state.tasks_on(node).map(|task| (task, task.revision));
    let incoming = state.migrations().values().filter(|m| m.is_undecided() && m.target == *node);
    let incoming = incoming.filter_map(|m| state.task(&m.task)).map(|task| (task, task.revision));
    let templates = run.chain(incoming).filter_map(|(task, r)| state.template(&task.id.workload, r));
    let used = templates.flat_map(|template| template.images()).filter_map(|image| state.image(image));
    let former = state.former_images();
    let is_needed = |image: &&Image| !image.is_former() || former.contains(image.reference.as_str());
    let (needed, surplus): (Vec<&Image>, Vec<&Image>) = state.images().values().partition(is_needed);
    let kept = needed.into_iter().filter(|image| state.keepers(image).contains(node));
    let dropped = surplus.into_iter().filter(|image| image.holders.contains(node));
    let held = used.chain(kept).map(|image| image_assignment(state, node, image));
    let dropped =
        dropped.map(|image| ImageAssignment { surplus: true, ..image_assignment(state, node, image) });
    held.chain(dropped).map(|image| (image.reference.clone(), image)).collect()
}

/// An image, and some nodes from which this one can fetch it if it hasn't got it. Each node is told of others, so that not
/// all ask the same.
fn image_assignment(state: &State, here: &NodeName, image: &Image) -> ImageAssignment {
    let holders = if image.holders.contains(here) { Vec::new() } else { holders(state, here, image) };
    let (reference, digest) = (image.reference.clone(), image.digest.clone());
    ImageAssignment { reference, digest, holders, surplus: false }
}

fn holders(state: &State, here: &NodeName, image: &Image) -> Vec<SocketAddr> {
    let after = image.holders.range::<NodeName, _>(here..).chain(image.holders.range::<NodeName, _>(..here));
    let ready = after.filter_map(|name| state.node(name)).filter(|node| node.liveness == Liveness::Ready);
    ready.take(HOLDERS_TOLD).map(|node| node.about.peer_address).collect()
}
