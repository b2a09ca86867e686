//! Placement: which nodes can run a task, why the others are filtered out, and which node is best.
//!
//! [`Constraints::check`] is the single feasibility check, shared by placement, drains, balancing, validation
//! and `clusterctl why`.

pub(crate) mod checkpointing;
mod constraints;
mod draining;
mod moving;
mod ranking;
mod room;
mod shortage;
mod tally;
mod terms;
pub mod waiting;

pub(crate) use constraints::{Constraints, Fit, mebibytes};
pub use draining::{DrainPlan, plan_drain};
pub(crate) use draining::{has_nothing_to_carry, to_drain};
pub(crate) use moving::{Aim, check_moves, constraints_to_move};
pub use moving::{Move, Wish, check_move, check_move_within, choose};
pub(crate) use ranking::Ranking;
pub use room::Room;
pub(crate) use room::When;
pub(crate) use shortage::{rule_warnings, shortage};
pub use tally::Tally;
pub(crate) use terms::{best_engine, checkpoint_terms};

use crate::checkpoints::{Start, needed};
use crate::refusal::Obstacle;
use crate::replication::VolumeGroup;
use crate::state::{State, disk, needs};
use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::node::Capabilities;
use dray_model::placement::{Affinity, Counted, TopologySpread};
use dray_model::resources::{Amounts, CpuMillis, MemoryBytes};
use dray_model::spec::{Labels, NodeLossPolicy, Template, WorkloadSpec};
use dray_model::{Liveness, Migration, MigrationPhase, Node, Task, VolumeId};
use std::collections::BTreeSet;

/// The requirements that a node must meet to run one task.
#[derive(Debug, Clone)]
pub struct Needs {
    /// Resources that the task reserves on the node.
    pub amounts: Amounts,
    /// Labels that the node must have.
    pub selector: Labels,
    /// Set if the task arrives by live migration or is restored from a checkpoint.
    pub carried: Option<Carried>,
    /// The node that the task is migrating from.
    pub away_from: Option<NodeName>,
    /// Nodes that haven't finished cleaning up after an earlier migration of the task.
    pub leftovers: Vec<(NodeName, MigrationId)>,
    /// The only node where the task can start, if it is pinned.
    pub home: Option<Home>,
    /// Host directories that the node must offer.
    pub host_paths: Vec<String>,
    /// Whether the task has an ingress or egress network policy, which requires a firewall on the node.
    pub packet_filter: bool,
    /// Node affinity, and affinity and anti-affinity to other workloads.
    pub affinity: Affinity,
    pub topology_spread: Vec<TopologySpread>,
    /// Taints that the task tolerates.
    pub tolerations: BTreeSet<String>,
    /// Counted resources that the task reserves on the node.
    pub counted: Counted,
}

/// The only node where a task can start, because it holds the task's volumes or the task belongs to a daemon
/// workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    pub node: NodeName,
    /// The first of the task's volumes on the node. `None` for a daemon task.
    pub volume: Option<VolumeId>,
}

/// What a node needs to restore a task from a live migration or a checkpoint.
#[derive(Debug, Clone)]
pub struct Carried {
    /// Capabilities of the migration's source node, or of the node where the checkpoint was taken.
    pub source: Capabilities,
    /// Whether the migration must use pre-copy.
    pub precopy: bool,
}

impl Needs {
    /// Returns the requirements for starting any task of a template.
    pub fn of_template(template: &Template) -> Needs {
        Needs {
            amounts: needs(template).plus(disk(wanted_bytes(template, |_| 0))),
            selector: template.node_selector.clone(),
            carried: None,
            away_from: None,
            leftovers: Vec::new(),
            home: None,
            host_paths: template
                .containers
                .iter()
                .flat_map(|container| &container.host_paths)
                .map(|host| host.path.clone())
                .collect(),
            packet_filter: false,
            affinity: template.affinity.clone(),
            topology_spread: template.topology_spread.clone(),
            tolerations: template.tolerations.clone(),
            counted: template.counted_resources.clone(),
        }
    }

    /// Returns the requirements for starting any task of a workload.
    pub(crate) fn of_spec(spec: &WorkloadSpec) -> Needs {
        let packet_filter = spec.network().needs_filter();
        Needs { packet_filter, ..Needs::of_template(&spec.template) }
    }

    /// Returns the requirements for starting a specific task, from its image or from a checkpoint. A
    /// checkpoint includes the task's volumes.
    pub(crate) fn to_start(state: &State, task: &TaskId, spec: &WorkloadSpec, start: &Start<'_>) -> Needs {
        let (carried, home) = match start {
            Start::Afresh | Start::Instead { .. } => {
                (None, seat(state, task).or_else(|| home(state, task, spec)))
            }
            Start::From(checkpoint) => {
                (Some(Carried { source: needed(state, checkpoint), precopy: false }), seat(state, task))
            }
        };
        let there = |name: &str| {
            // A checkpoint brings its own volumes, so existing ones don't count.
            let mut there = state.volumes().of_slot(task).filter(|_| home.is_some() && carried.is_none());
            there.find(|volume| volume.id.name == name).map_or(0, |volume| volume.reserved_bytes)
        };
        let amounts = needs(&spec.template).plus(disk(wanted_bytes(&spec.template, there)));
        Needs { leftovers: leftovers(state, task), carried, amounts, home, ..Needs::of_spec(spec) }
    }

    /// Returns the requirements for live-migrating a task.
    pub fn to_move(state: &State, task: &Task, template: &Template, carried: Carried) -> Needs {
        let workload = state.workload(&task.id.workload);
        Needs {
            carried: Some(carried),
            away_from: task.node.clone(),
            leftovers: leftovers(state, &task.id),
            packet_filter: workload.is_some_and(|workload| Needs::of_spec(&workload.spec).packet_filter),
            ..Needs::of_template(template)
        }
    }
}

/// Returns the disk space that a template's volumes need beyond what each already has reserved.
fn wanted_bytes(template: &Template, there: impl Fn(&str) -> u64) -> u64 {
    let volumes = template.volumes();
    volumes
        .map(|volume| volume.reserved_bytes().saturating_sub(there(&volume.name)))
        .fold(0, u64::saturating_add)
}

/// Returns the node that a task is pinned to by its volumes. If that node is lost, `onNodeLoss` may let the
/// task start elsewhere without them. A task with replicated volumes never starts empty: it waits for a
/// failover or for the node.
fn home(state: &State, task: &TaskId, spec: &WorkloadSpec) -> Option<Home> {
    let volume = state.volumes().of_slot(task).next().filter(|_| spec.template.has_volumes())?;
    let is_lost = state.node(&volume.node).is_none_or(|node| node.liveness == Liveness::Lost);
    let is_chosen = spec.on_node_loss.is_some_and(NodeLossPolicy::is_leased);
    let has_replica = VolumeGroup::of(state, volume).complete_replica().is_some();
    let goes_on = is_lost && is_chosen && !has_replica && spec.template.replication().is_none();
    (!goes_on).then(|| Home { node: volume.node.clone(), volume: Some(volume.id.clone()) })
}

/// Returns the node that a daemon task is pinned to.
fn seat(state: &State, task: &TaskId) -> Option<Home> {
    let node = state.workload(&task.workload)?.seats.get(&task.slot)?;
    Some(Home { node: node.clone(), volume: None })
}

fn leftovers(state: &State, task: &TaskId) -> Vec<(NodeName, MigrationId)> {
    let left = |m: &&Migration| {
        let decided = MigrationPhase::Committed <= m.phase && m.phase < MigrationPhase::Cleaned;
        m.task == *task && decided && !state.is_cleaned(m.id)
    };
    state.migrations().values().filter(left).map(|m| (m.source.clone(), m.id)).collect()
}

/// The part of [`Constraints::check`] that depends on other tasks only through the node's `free` resources.
fn feasible_with(needs: &Needs, node: &Node, free: Amounts) -> Result<(), Obstacle> {
    match &needs.home {
        // Taints and affinity don't keep a task from its volumes: it starts on their node and then migrates.
        Some(home) => check_home(home, node).and_then(|()| check_facilities(needs, node))?,
        None => check_open(node).and_then(|()| check_suits(needs, node))?,
    }
    if let Some(carried) = &needs.carried {
        terms::check_target(carried, &node.about.capabilities)?;
    }
    if let Some((_, migration)) = needs.leftovers.iter().find(|(name, _)| *name == node.name) {
        return Err(Obstacle::Leftover { migration: *migration });
    }
    check_room(needs.amounts, free)
}

/// Checks that a node has the labels and features that a task needs, and no taint that the task doesn't
/// tolerate.
pub(crate) fn check_suits(needs: &Needs, node: &Node) -> Result<(), Obstacle> {
    check_facilities(needs, node)?;
    check_affinity(&needs.affinity, node)?;
    check_taints(&needs.tolerations, node)
}

pub(crate) fn check_affinity(affinity: &Affinity, node: &Node) -> Result<(), Obstacle> {
    let unmet = affinity.required().find(|rule| !rule.selects(&node.about.labels));
    unmet.map_or(Ok(()), |rule| Err(Obstacle::Selector { selector: rule.to_string() }))
}

pub(crate) fn check_taints(tolerations: &BTreeSet<String>, node: &Node) -> Result<(), Obstacle> {
    node.taints
        .difference(tolerations)
        .next()
        .map_or(Ok(()), |taint| Err(Obstacle::Taint { taint: taint.clone() }))
}

fn check_facilities(needs: &Needs, node: &Node) -> Result<(), Obstacle> {
    check_selector(&needs.selector, node)?;
    if needs.packet_filter && !node.about.capabilities.packet_filter {
        return Err(Obstacle::NoPacketFilter);
    }
    check_host_paths(needs, &node.about.capabilities)
}

/// Checks that `node` is the task's pinned node and is ready. A pinned task starts there even if the node is
/// cordoned. If the node is draining, the task migrates as soon as it runs, unless it is a daemon task.
fn check_home(home: &Home, node: &Node) -> Result<(), Obstacle> {
    match (home.node == node.name, node.liveness, home.volume.clone()) {
        (true, Liveness::Ready, _) => Ok(()),
        (true, Liveness::Lost, Some(volume)) => {
            Err(Obstacle::VolumeLost { volume: volume.into(), node: node.name.clone() })
        }
        (true, Liveness::Lost, None) => Err(Obstacle::Lost),
        (false, _, Some(volume)) => {
            Err(Obstacle::Elsewhere { volume: volume.into(), node: home.node.clone() })
        }
        (false, _, None) => Err(Obstacle::Foreign { node: home.node.clone() }),
    }
}

/// Checks that a node offers the task's host paths. For a migration or restore, the paths must be marked as
/// shared on both nodes.
fn check_host_paths(needs: &Needs, node: &Capabilities) -> Result<(), Obstacle> {
    for path in &needs.host_paths {
        let is_shared = |offers: &Capabilities| offers.host_paths.get(path).copied();
        let shared = is_shared(node).ok_or_else(|| Obstacle::HostPath { path: path.clone() })?;
        let left = needs.carried.as_ref().and_then(|carried| is_shared(&carried.source));
        if needs.carried.is_some() && !(shared && left == Some(true)) {
            return Err(Obstacle::NotShared { path: path.clone() });
        }
    }
    Ok(())
}

fn check_open(node: &Node) -> Result<(), Obstacle> {
    match node.liveness {
        Liveness::Lost => Err(Obstacle::Lost),
        Liveness::Ready if node.draining => Err(Obstacle::Draining),
        Liveness::Ready if node.silent => Err(Obstacle::Silent),
        Liveness::Ready if node.cordoned => Err(Obstacle::Cordoned),
        Liveness::Ready if node.disk_pressure => Err(Obstacle::DiskPressure),
        Liveness::Ready => Ok(()),
    }
}

pub(crate) fn check_selector(selector: &Labels, node: &Node) -> Result<(), Obstacle> {
    let missing = selector.iter().find(|(key, value)| node.about.labels.get(*key) != Some(*value));
    match missing {
        Some((key, value)) => Err(Obstacle::Label { label: format!("{key}={value}") }),
        None => Ok(()),
    }
}

/// Checks that the requested resources fit into the free resources.
///
/// # Errors
/// The first insufficient resource, with the requested and free amounts.
pub(crate) fn check_room(needs: Amounts, free: Amounts) -> Result<(), Obstacle> {
    if needs.memory_bytes > free.memory_bytes {
        let (needs, free) = (MemoryBytes(needs.memory_bytes), MemoryBytes(free.memory_bytes));
        return Err(Obstacle::Memory { needs, free });
    }
    if needs.cpu_millis > free.cpu_millis {
        let (needs, free) = (CpuMillis(needs.cpu_millis), CpuMillis(free.cpu_millis));
        return Err(Obstacle::Cpu { needs, free });
    }
    if needs.disk_bytes > free.disk_bytes {
        // Round down to whole MiB for display.
        let free = MemoryBytes(free.disk_bytes >> 20 << 20);
        let needs = MemoryBytes(needs.disk_bytes);
        return Err(Obstacle::Disk { needs, free });
    }
    if needs.pids > free.pids {
        return Err(Obstacle::Pids { needs: needs.pids, free: free.pids });
    }
    Ok(())
}

impl VolumeGroup<'_> {
    /// Whether a node meets the placement constraints of the group's task, such as labels, taints and host
    /// paths.
    pub(crate) fn suits(&self, node: &Node) -> bool {
        self.spec().is_none_or(|spec| check_suits(&Needs::of_spec(spec), node).is_ok())
    }
}
