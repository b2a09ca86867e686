//! Placement: which nodes can run a task, why the others are filtered out, and which node is best.
//!
//! [`Constraints::check`] is the single feasibility check, shared by placement, drains, balancing,
//! validation and `clusterctl why`.

pub(crate) mod checkpointing;
mod constraints;
mod deadline;
mod draining;
mod migration;
mod params;
mod pinning;
mod ranking;
pub(crate) mod replacing;
pub(crate) mod room;
mod shortage;
mod snapshot;
mod tally;
mod transfer;
pub mod waiting;

use std::collections::BTreeSet;

pub(crate) use constraints::{Constraints, SoftRulePenalty, mebibytes};
pub(crate) use deadline::TimeSlot;
pub(crate) use draining::{
    Departure, departure, idle_departure, is_crashing, stop_and_move, time_slots, to_drain,
    waits_for_budget,
};
pub use draining::{DrainMethod, DrainPlan, plan_drain};
use dray_model::floating_ip::FloatingIp;
use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::node::Capabilities;
use dray_model::node_probe::NodeProbe;
use dray_model::placement::{Affinity, CountedResources, TopologySpread};
use dray_model::resources::{CpuMillis, MemoryBytes, ResourceAmounts};
use dray_model::spec::{Labels, Template, WorkloadSpec};
use dray_model::{Liveness, MigrationPhase, Node, Task, VolumeId};
pub use migration::{
    FeasibleMigration, TargetSelection, can_migrate, check_migrations, choose_targets,
    separation_warning,
};
pub(crate) use migration::{
    MigrationRequest, affinity_group, check_affinity_group, check_migration, migration_constraints,
};
pub(crate) use migration::{check_allowed, check_preflight};
pub(crate) use params::{best_tracking, checkpoint_params};
pub(crate) use pinning::host_path_node;
use pinning::{daemon_node, volume_node};
pub(crate) use ranking::Ranking;
pub(crate) use shortage::{capacity_warning, rule_warnings};
pub use snapshot::ClusterSnapshot;
pub(crate) use snapshot::Horizon;
pub use tally::FilterSummary;
pub(crate) use transfer::{LinkRates, transfer_time};
pub use transfer::{TransferEstimate, VolumeTransfer};

use crate::checkpoints::{StartSource, required_capabilities};
use crate::floating_ips;
use crate::refusal::PlacementBlocker;
use crate::state::{LocalPath, State, disk, effective_requests};
use crate::volume_replication::VolumeGroup;

/// The requirements that a node must meet to run one task.
#[derive(Debug, Clone)]
pub struct TaskRequirements {
    /// Resources that the task reserves on the node.
    pub amounts: ResourceAmounts,
    /// Labels that the node must have.
    pub selector: Labels,
    /// What the node needs to restore the task's processes. Set if the task arrives by live
    /// migration or is restored from a checkpoint.
    pub restore: Option<RestoreRequirements>,
    /// The node that the task is migrating from.
    pub source_node: Option<NodeName>,
    /// The volumes that a migrating task takes along.
    pub volumes: VolumeTransfer,
    /// Nodes that haven't finished cleaning up after an earlier migration of the task.
    pub uncleaned_sources: Vec<(NodeName, MigrationId)>,
    /// Nodes where another task has one of the device numbers that the task must keep.
    pub device_clashes: Vec<(NodeName, TaskId)>,
    /// The only node where the task can start, if its data or its daemon workload pin it to one.
    pub pinned_node: Option<PinnedNode>,
    /// A host path with the task's files. Unlike volumes, they can't move to another node.
    pub local_path: Option<LocalPath>,
    /// Host directories that the node must offer.
    pub host_paths: Vec<String>,
    /// Whether the task has an ingress or egress network policy, which requires a firewall on the
    /// node.
    pub firewall: bool,
    /// The task's floating IP, whose network the node must be on, or why the task can't get one.
    pub floating_ip: Result<Option<FloatingIp>, String>,
    /// Node affinity, and affinity and anti-affinity to other workloads.
    pub affinity: Affinity,
    pub topology_spread: Vec<TopologySpread>,
    /// Taints that the task tolerates.
    pub tolerations: BTreeSet<String>,
    /// Counted resources, such as `gpu`, that the task reserves on the node.
    pub counted: CountedResources,
}

/// The only node where a task can start, because it holds the task's data or the task belongs to a
/// daemon workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedNode {
    pub node: NodeName,
    /// The first of the task's volumes on the node. `None` if no volume pins the task.
    pub volume: Option<VolumeId>,
}

/// What a node needs to restore a task from a live migration or a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequirements {
    /// Capabilities of the migration's source node, or of the node where the checkpoint was taken.
    pub source: Capabilities,
    /// Whether the migration must use pre-copy.
    pub precopy: bool,
}

impl TaskRequirements {
    /// Returns the requirements for starting any task of a template.
    pub fn of_template(template: &Template) -> TaskRequirements {
        let host_paths = template.containers.iter().flat_map(|container| &container.host_paths);
        TaskRequirements {
            amounts: effective_requests(template).plus(disk(total_volume_bytes(template))),
            selector: template.node_selector.clone(),
            restore: None,
            source_node: None,
            volumes: VolumeTransfer::default(),
            uncleaned_sources: Vec::new(),
            device_clashes: Vec::new(),
            pinned_node: None,
            local_path: None,
            host_paths: host_paths.map(|host| host.path.clone()).collect(),
            firewall: false,
            floating_ip: Ok(None),
            affinity: template.affinity.clone(),
            topology_spread: template.topology_spread.clone(),
            tolerations: template.tolerations.clone(),
            counted: template.counted_resources.clone(),
        }
    }

    /// Returns the requirements for starting any task of a workload.
    pub(crate) fn of_spec(spec: &WorkloadSpec) -> TaskRequirements {
        let firewall = spec.network(None).needs_firewall();
        TaskRequirements { firewall, ..TaskRequirements::of_template(&spec.template) }
    }

    /// Returns the node requirements for starting a specific task, from its container image or from
    /// a checkpoint. A checkpoint includes the task's volumes.
    pub(crate) fn to_start(
        state: &State,
        task: &TaskId,
        spec: &WorkloadSpec,
        start: &StartSource<'_>,
    ) -> TaskRequirements {
        let restore = start.checkpoint().map(|checkpoint| RestoreRequirements {
            source: required_capabilities(state, checkpoint),
            precopy: false,
        });

        // A daemon's task is pinned to its node, and any other task to the node of its volumes. A
        // checkpoint brings its own volumes, so the existing ones don't pin a restored task.
        let keeps_volumes = restore.is_none();
        let mut pinned_node = daemon_node(state, task);
        if pinned_node.is_none() && keeps_volumes {
            pinned_node = volume_node(state, task, spec);
        }

        let local_path = host_path_node(state, task, spec);

        // On its pinned node, the task's existing volumes have their space reserved already.
        // Anywhere else, they need all of it.
        let volume_bytes = if pinned_node.is_some() && keeps_volumes {
            extra_volume_bytes(&spec.template, |name| reserved_bytes(state, task, name))
        } else {
            total_volume_bytes(&spec.template)
        };

        TaskRequirements {
            uncleaned_sources: uncleaned_sources(state, task),
            restore,
            amounts: effective_requests(&spec.template).plus(disk(volume_bytes)),
            pinned_node: pinned_node.or_else(|| {
                Some(PinnedNode { node: local_path.as_ref()?.node.clone(), volume: None })
            }),
            local_path,
            floating_ip: floating_ips::choose(state, task, spec),
            firewall: state.network_policy(task.namespace(), spec).needs_firewall(),
            ..TaskRequirements::of_template(&spec.template)
        }
    }

    /// Whether another pending task of the same workload needs the same of a node.
    pub(crate) fn equals_sibling(&self, sibling: &TaskRequirements) -> bool {
        self.uncleaned_sources == sibling.uncleaned_sources
            && self.restore == sibling.restore
            && self.pinned_node == sibling.pinned_node
            && self.local_path == sibling.local_path
            && self.floating_ip == sibling.floating_ip
    }

    /// Whether the task suffers if a probe fails on its node.
    pub(crate) fn depends_on(&self, probe: &NodeProbe) -> bool {
        match probe {
            NodeProbe::Disk
            | NodeProbe::Overlay
            | NodeProbe::Dns
            | NodeProbe::Forwarding
            | NodeProbe::Catalog => true,
            NodeProbe::Link(link) => {
                matches!(self.floating_ip, Ok(Some(ip)) if ip.network.contains(&link.addr()))
            }
            NodeProbe::SharedPath(path) => self.host_paths.contains(path),
            NodeProbe::Ports => false,
        }
    }

    /// Returns the requirements for live-migrating a task.
    pub fn to_migrate(
        state: &State,
        task: &Task,
        template: &Template,
        restore: RestoreRequirements,
    ) -> TaskRequirements {
        let workload = state.workload(&task.id.workload);
        let clashes = state.device_clashes(&task.id, task.devices);
        TaskRequirements {
            restore: Some(restore),
            source_node: task.node.clone(),
            floating_ip: Ok(task.floating_ip),
            uncleaned_sources: uncleaned_sources(state, &task.id),
            device_clashes: clashes.map(|(node, other)| (node.clone(), other.clone())).collect(),
            firewall: workload.is_some_and(|workload| {
                state.network_policy(task.id.namespace(), &workload.spec).needs_firewall()
            }),
            ..TaskRequirements::of_template(template)
        }
    }
}

/// Returns the disk capacity that a task's existing volume of this name reserves.
fn reserved_bytes(state: &State, task: &TaskId, name: &str) -> u64 {
    let volume = state.volumes().of_slot(task).find(|volume| volume.id.name == name);
    volume.map_or(0, |volume| volume.reserved_bytes)
}

fn total_volume_bytes(template: &Template) -> u64 {
    template.volumes().map(|volume| volume.reserved_bytes()).fold(0, u64::saturating_add)
}

/// Returns the disk space that a template's volumes need beyond what each already has reserved.
fn extra_volume_bytes(template: &Template, there: impl Fn(&str) -> u64) -> u64 {
    let volumes = template.volumes();
    volumes
        .map(|volume| volume.reserved_bytes().saturating_sub(there(&volume.name)))
        .fold(0, u64::saturating_add)
}

/// Returns the committed migrations of a task whose source has yet to clean up, each with that
/// source.
fn uncleaned_sources(state: &State, task: &TaskId) -> Vec<(NodeName, MigrationId)> {
    let committed = MigrationPhase::Committed..MigrationPhase::Cleaned;

    state
        .migrations()
        .values()
        .filter(|migration| migration.task == *task && committed.contains(&migration.phase))
        .filter(|migration| !state.is_cleaned(migration.id))
        .map(|migration| (migration.source.clone(), migration.id))
        .collect()
}

/// Checks whether a node can run a task, given the node's `free` resources. This is the part of
/// [`Constraints::check`] that doesn't depend on which other tasks run there.
fn check_node_and_capacity(
    needs: &TaskRequirements,
    node: &Node,
    free: ResourceAmounts,
) -> Result<(), PlacementBlocker> {
    if let Some(local) = &needs.local_path {
        check_local_path(local, node)?;
    }

    match &needs.pinned_node {
        // A pinned task can run only on one node: that of its volumes, or a daemon task's own.
        // Cordons, taints and affinity are therefore not checked. A task with volumes starts there,
        // and can then migrate.
        Some(pinned) => {
            check_pinned_node(pinned, node)?;
            check_node_features(needs, node)?;
        }
        None => {
            check_schedulable(node)?;
            check_node_matches(needs, node)?;
        }
    }

    if let Some(restore) = &needs.restore {
        if needs.source_node.is_some() {
            params::check_release(&restore.source, &node.info.capabilities)?;
        }
        params::check_target(restore, &node.info.capabilities)?;
    }
    // A task can't return to a node that has yet to clean up after migrating it away.
    if let Some((_, migration)) =
        needs.uncleaned_sources.iter().find(|(name, _)| *name == node.name)
    {
        return Err(PlacementBlocker::Leftover { migration: *migration });
    }

    // A replica of the task's volumes on this node has its disk space reserved already.
    let reserved_bytes = needs.volumes.reserved_bytes_on(&node.name);
    check_capacity(needs.amounts.minus(disk(reserved_bytes)), free)
}

/// Checks that a node has the labels and features that a task needs, and no taint that the task
/// doesn't tolerate.
pub(crate) fn check_node_matches(
    needs: &TaskRequirements,
    node: &Node,
) -> Result<(), PlacementBlocker> {
    check_node_features(needs, node)?;
    check_affinity(&needs.affinity, node)?;
    check_taints(&needs.tolerations, node)
}

pub(crate) fn check_affinity(affinity: &Affinity, node: &Node) -> Result<(), PlacementBlocker> {
    let unmet = affinity.required().find(|rule| !rule.selects(&node.info.labels));
    unmet.map_or(Ok(()), |rule| Err(PlacementBlocker::Selector { selector: rule.to_string() }))
}

pub(crate) fn check_taints(
    tolerations: &BTreeSet<String>,
    node: &Node,
) -> Result<(), PlacementBlocker> {
    let untolerated = node.taints.difference(tolerations).next();
    untolerated.map_or(Ok(()), |taint| Err(PlacementBlocker::Taint { taint: taint.clone() }))
}

fn check_node_features(needs: &TaskRequirements, node: &Node) -> Result<(), PlacementBlocker> {
    check_selector(&needs.selector, node)?;
    if needs.firewall && !node.info.capabilities.firewall {
        return Err(PlacementBlocker::NoFirewall);
    }

    let floating_ip =
        needs.floating_ip.clone().map_err(|why| PlacementBlocker::NoFloatingIp { why })?;
    if let Some(FloatingIp { network, .. }) =
        floating_ip.filter(|ip| !node.info.capabilities.is_on(ip.network))
    {
        return Err(PlacementBlocker::NotOnNetwork { network });
    }

    check_host_paths(needs, &node.info.capabilities)
}

/// Checks that `node` is the task's pinned node and is ready. A pinned task starts there even if
/// the node is cordoned. If the node is draining, the task migrates as soon as it runs, unless it
/// is a daemon task.
fn check_pinned_node(pinned: &PinnedNode, node: &Node) -> Result<(), PlacementBlocker> {
    match (pinned.node == node.name, node.liveness, pinned.volume.clone()) {
        (true, Liveness::Ready, Some(_)) if node.outage.is_some() => {
            Err(PlacementBlocker::Maintenance)
        }
        (true, Liveness::Ready, _) => Ok(()),
        (true, Liveness::Lost, Some(volume)) => {
            Err(PlacementBlocker::VolumeLost { volume: volume.into(), node: node.name.clone() })
        }
        (true, Liveness::Lost, None) => Err(PlacementBlocker::Lost),
        (false, _, Some(volume)) => Err(PlacementBlocker::VolumeOnOtherNode {
            volume: volume.into(),
            node: pinned.node.clone(),
        }),
        (false, _, None) => Err(PlacementBlocker::BoundToOtherNode { node: pinned.node.clone() }),
    }
}

fn check_local_path(local: &LocalPath, node: &Node) -> Result<(), PlacementBlocker> {
    if local.node != node.name {
        let LocalPath { node, path } = local.clone();
        return Err(PlacementBlocker::HostPathOnOtherNode { path, node });
    }
    if node.outage.is_some() { Err(PlacementBlocker::Maintenance) } else { Ok(()) }
}

/// Checks that a node offers the task's host paths. For a migration or restore, both nodes must
/// have the same share at each path.
fn check_host_paths(needs: &TaskRequirements, node: &Capabilities) -> Result<(), PlacementBlocker> {
    for path in &needs.host_paths {
        if node.unmounted_paths().any(|unmounted| unmounted == path) {
            return Err(PlacementBlocker::NotMounted { path: path.clone() });
        }
        if !node.host_paths.contains_key(path) {
            return Err(PlacementBlocker::HostPath { path: path.clone() });
        }

        let Some(restore) = &needs.restore else { continue };
        let (Some(source), Some(target)) = (restore.source.share_at(path), node.share_at(path))
        else {
            return Err(PlacementBlocker::NotShared { path: path.clone() });
        };
        if source != target {
            return Err(PlacementBlocker::OtherShare {
                path: path.clone(),
                expected: source.clone(),
            });
        }
    }

    Ok(())
}

fn check_schedulable(node: &Node) -> Result<(), PlacementBlocker> {
    match node.liveness {
        Liveness::Lost => Err(PlacementBlocker::Lost),
        Liveness::Ready if node.draining => Err(PlacementBlocker::Draining),
        Liveness::Ready if node.silent => Err(PlacementBlocker::Silent),
        Liveness::Ready if node.cordoned => Err(PlacementBlocker::Cordoned),
        Liveness::Ready if node.disk_pressure => Err(PlacementBlocker::DiskPressure),
        Liveness::Ready => Ok(()),
    }
}

pub(crate) fn check_selector(selector: &Labels, node: &Node) -> Result<(), PlacementBlocker> {
    let missing = selector.iter().find(|(key, value)| node.info.labels.get(*key) != Some(*value));
    missing.map_or(Ok(()), |(key, value)| {
        Err(PlacementBlocker::Label { label: format!("{key}={value}") })
    })
}

/// Checks that the requested resources fit into the free resources.
///
/// # Errors
/// The first insufficient resource, with the requested and free amounts.
pub(crate) fn check_capacity(
    needs: ResourceAmounts,
    free: ResourceAmounts,
) -> Result<(), PlacementBlocker> {
    if needs.memory_bytes > free.memory_bytes {
        let needs = MemoryBytes(needs.memory_bytes);
        let free = MemoryBytes(free.memory_bytes);
        return Err(PlacementBlocker::Memory { needs, free });
    }

    if needs.cpu_millis > free.cpu_millis {
        let needs = CpuMillis(needs.cpu_millis);
        let free = CpuMillis(free.cpu_millis);
        return Err(PlacementBlocker::Cpu { needs, free });
    }

    if needs.disk_bytes > free.disk_bytes {
        // Round down to whole MiB for display.
        let free = MemoryBytes(free.disk_bytes >> 20 << 20);
        let needs = MemoryBytes(needs.disk_bytes);
        return Err(PlacementBlocker::Disk { needs, free });
    }

    if needs.pids > free.pids {
        return Err(PlacementBlocker::Pids { needs: needs.pids, free: free.pids });
    }

    Ok(())
}

impl VolumeGroup<'_> {
    /// Whether a node meets the placement constraints of the task that owns these volumes, such as
    /// labels, taints, host paths and size.
    pub(crate) fn task_could_run_on(&self, node: &Node) -> bool {
        let Some(spec) = self.spec() else { return true };
        let needs = TaskRequirements {
            floating_ip: Ok(self.floating_ip()),
            ..TaskRequirements::of_spec(spec)
        };

        check_node_matches(&needs, node).is_ok() && needs.amounts.fits(node.info.allocatable())
    }
}
