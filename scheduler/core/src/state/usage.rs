//! Index of the resources reserved on each node. It is derived from the cluster state and updated
//! on every write, so that no decision has to sum over all tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_model::devices::DeviceRange;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::placement::CountedResources;
use dray_model::resources::{Quantities, ResourceAmounts};
use dray_model::spec::{Container, Template};
use dray_model::{Migration, Task, TaskPhase, Volume};

use super::StateTables;
use super::devices::DeviceIndex;

/// The resources that tasks reserve on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reservation {
    /// Sum of the tasks' resource requests.
    pub amounts: ResourceAmounts,
    /// The tasks' resource requests as used for node scoring: a task that requests no CPU or memory
    /// counts with default values.
    pub(crate) weight: ResourceAmounts,
}

/// Default CPU and memory used for scoring a task that requests none. The CPU is kube-scheduler's
/// default for that purpose; the memory is a judgment.
const DEFAULT_SCORING_REQUESTS: ResourceAmounts =
    ResourceAmounts { cpu_millis: 100, memory_bytes: 64 << 20, pids: 0, disk_bytes: 0 };

impl Reservation {
    /// Returns the reservation of one task with the given requests.
    pub(crate) fn of_requests(needs: ResourceAmounts) -> Reservation {
        let or = |requested: u64, default: u64| if requested == 0 { default } else { requested };
        let weight = ResourceAmounts {
            cpu_millis: or(needs.cpu_millis, DEFAULT_SCORING_REQUESTS.cpu_millis),
            memory_bytes: or(needs.memory_bytes, DEFAULT_SCORING_REQUESTS.memory_bytes),
            pids: needs.pids,
            disk_bytes: 0,
        };
        Reservation { amounts: needs, weight }
    }

    #[must_use]
    pub(crate) fn plus(self, other: Reservation) -> Reservation {
        Reservation {
            amounts: self.amounts.plus(other.amounts),
            weight: self.weight.plus(other.weight),
        }
    }

    #[must_use]
    pub(crate) fn minus(self, other: Reservation) -> Reservation {
        Reservation {
            amounts: self.amounts.minus(other.amounts),
            weight: self.weight.minus(other.weight),
        }
    }

    /// Returns the reserved fraction of a node's CPU or memory, whichever is higher, in
    /// thousandths.
    pub(crate) fn permille(self, capacity: ResourceAmounts) -> u64 {
        let share = |taken: u64, has: u64| taken.saturating_mul(1000).checked_div(has).unwrap_or(0);
        let cpu = share(self.weight.cpu_millis, capacity.cpu_millis);
        cpu.max(share(self.weight.memory_bytes, capacity.memory_bytes))
    }
}

/// The resources reserved on one node, and the tasks that reserve them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAllocation {
    /// Resources reserved by the node's tasks that haven't stopped, and by incoming migrations that
    /// are neither committed nor aborted yet.
    pub reserved: Reservation,
    /// All tasks that the node owns, including stopped ones.
    pub tasks: BTreeSet<TaskId>,
    /// Counted resources (like Kubernetes' extended resources) reserved by the node's tasks and
    /// incoming migrations.
    pub counted: CountedResources,
    /// Number of tasks that reserve resources on the node, including those migrating to it, per
    /// workload.
    pub workloads: BTreeMap<WorkloadName, u64>,
}

/// The resources that one task reserves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResourceClaim<'a> {
    pub(crate) workload: &'a WorkloadName,
    pub(crate) amounts: ResourceAmounts,
    pub(crate) counted: &'a CountedResources,
}

impl<'a> ResourceClaim<'a> {
    /// Returns the resources that a task reserves on its current node. Its volumes are accounted
    /// for separately.
    pub(super) fn of(tables: &'a StateTables, task: &'a Task) -> ResourceClaim<'a> {
        static NOTHING: CountedResources = CountedResources::new();

        let template =
            tables.templates.get(&task.id.workload).and_then(|all| all.get(&task.revision));
        ResourceClaim {
            workload: &task.id.workload,
            amounts: template.map(|template| effective_requests(template)).unwrap_or_default(),
            counted: template.map_or(&NOTHING, |template| &template.counted_resources),
        }
    }

    /// Returns the resources that a task reserves on a migration's target node.
    fn on_target(tables: &'a StateTables, id: &TaskId) -> Option<ResourceClaim<'a>> {
        Some(ResourceClaim::of(tables, tables.tasks.get(id)?))
    }
}

impl NodeAllocation {
    pub(crate) fn add(&mut self, claim: ResourceClaim<'_>) {
        self.reserved = self.reserved.plus(Reservation::of_requests(claim.amounts));
        self.recount(claim, u64::saturating_add);
    }

    fn remove(&mut self, claim: ResourceClaim<'_>) {
        self.reserved = self.reserved.minus(Reservation::of_requests(claim.amounts));
        self.recount(claim, u64::saturating_sub);
    }

    fn recount(&mut self, claim: ResourceClaim<'_>, change: fn(u64, u64) -> u64) {
        fn recount<K: Ord + Clone>(
            counts: &mut BTreeMap<K, u64>,
            key: &K,
            change: impl Fn(u64) -> u64,
        ) {
            match change(counts.get(key).copied().unwrap_or(0)) {
                0 => counts.remove(key),
                count => counts.insert(key.clone(), count),
            };
        }

        recount(&mut self.workloads, claim.workload, |count| change(count, 1));
        for (name, amount) in claim.counted {
            recount(&mut self.counted, name, |count| change(count, *amount));
        }
    }
}

#[expect(
    clippy::disallowed_types,
    reason = "the map is never iterated, and placement looks up every node"
)]
type ByNode = imbl::HashMap<NodeName, Arc<NodeAllocation>>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AllocationIndex {
    nodes: ByNode,
    pub(super) devices: DeviceIndex,
    empty: NodeAllocation,
}

/// Returns a template's effective requests: per resource, the sum over the containers that run
/// together, or the largest init container's request if that is higher.
pub(crate) fn effective_requests(template: &Template) -> ResourceAmounts {
    let mut requests = ResourceAmounts::default();
    for container in template.containers.iter().filter(|container| !container.is_init) {
        requests = requests.plus(container_requests(container));
    }

    for init in template.containers.iter().filter(|container| container.is_init) {
        let excess = container_requests(init).minus(requests);
        requests = requests.plus(excess);
    }

    requests
}

/// Returns a container's resource requests. A missing request defaults to the limit.
fn container_requests(container: &Container) -> ResourceAmounts {
    let resources = container.resources;
    let requests = resources.requests;
    let limits = resources.limits;
    ResourceAmounts::from(Quantities {
        cpu: requests.cpu.or(limits.cpu),
        memory: requests.memory.or(limits.memory),
        pids: requests.pids.or(limits.pids),
    })
}

impl AllocationIndex {
    pub(super) fn of(tables: &StateTables) -> AllocationIndex {
        let mut usage = AllocationIndex::default();
        for task in tables.tasks.values() {
            usage.count_task(tables, task);
            usage.devices.update(&task.id, DeviceRange::default(), task.devices);
        }

        for m in tables.migrations.records.values() {
            usage.count_migration(tables, m);
        }

        for volume in tables.volumes.records().values() {
            usage.count_volume(volume);
        }

        usage
    }

    pub(super) fn of_node(&self, node: &NodeName) -> &NodeAllocation {
        self.nodes.get(node).map_or(&self.empty, Arc::as_ref)
    }

    fn of_node_mut(&mut self, node: &NodeName) -> &mut NodeAllocation {
        Arc::make_mut(self.nodes.entry(node.clone()).or_default())
    }

    pub(super) fn count_task(&mut self, tables: &StateTables, task: &Task) {
        let Some(node) = &task.node else { return };
        let entry = self.of_node_mut(node);
        entry.tasks.insert(task.id.clone());
        if !has_stopped(task) {
            entry.add(ResourceClaim::of(tables, task));
        }
    }

    pub(super) fn drop_task(&mut self, tables: &StateTables, task: &Task) {
        let Some(entry) = task.node.as_ref().and_then(|node| self.nodes.get_mut(node)) else {
            return;
        };

        let entry = Arc::make_mut(entry);
        entry.tasks.remove(&task.id);
        if !has_stopped(task) {
            entry.remove(ResourceClaim::of(tables, task));
        }

        self.remove_if_empty(task.node.as_ref());
    }

    pub(super) fn count_migration(&mut self, tables: &StateTables, migration: &Migration) {
        if migration.is_undecided()
            && let Some(claim) = ResourceClaim::on_target(tables, &migration.task)
        {
            self.of_node_mut(&migration.target).add(claim);
        }
    }

    pub(super) fn drop_migration(&mut self, tables: &StateTables, migration: &Migration) {
        if migration.is_undecided()
            && let Some(claim) = ResourceClaim::on_target(tables, &migration.task)
            && let Some(entry) = self.nodes.get_mut(&migration.target).map(Arc::make_mut)
        {
            entry.remove(claim);
            self.remove_if_empty(Some(&migration.target));
        }
    }

    /// Reserves disk space on the nodes that hold a volume and its replicas, each at the volume's
    /// full reserved size, regardless of actual usage.
    pub(super) fn count_volume(&mut self, volume: &Volume) {
        for node in volume.reserving_nodes() {
            let entry = self.of_node_mut(node);
            entry.reserved.amounts = entry.reserved.amounts.plus(disk(volume.reserved_bytes));
        }
    }

    pub(super) fn drop_volume(&mut self, volume: &Volume) {
        for node in volume.reserving_nodes() {
            if let Some(entry) = self.nodes.get_mut(node).map(Arc::make_mut) {
                entry.reserved.amounts = entry.reserved.amounts.minus(disk(volume.reserved_bytes));
            }
            self.remove_if_empty(Some(node));
        }
    }

    /// Removes a node from the index of reserved resources if nothing is recorded for it, so that
    /// equivalent cluster states compare equal.
    fn remove_if_empty(&mut self, node: Option<&NodeName>) {
        if let Some(node) = node
            && *self.of_node(node) == self.empty
        {
            self.nodes.remove(node);
        }
    }
}

/// Returns a resource amount that consists only of disk space.
pub(crate) fn disk(bytes: u64) -> ResourceAmounts {
    ResourceAmounts { disk_bytes: bytes, ..ResourceAmounts::default() }
}

/// Whether a task's node has reported that the task no longer runs. This frees the task's reserved
/// resources, so the task can't run again until it is rescheduled, under a new fencing epoch.
pub(crate) fn has_stopped(task: &Task) -> bool {
    matches!(task.observed.phase, TaskPhase::Stopped | TaskPhase::Exited)
}

/// Returns the resources that a task needs on a migration target, including its volumes.
pub(super) fn needs_of(tables: &StateTables, id: &TaskId) -> ResourceAmounts {
    let volumes = tables.carried_volumes(id).map(|volume| volume.reserved_bytes).sum();
    ResourceClaim::on_target(tables, id)
        .map(|claim| claim.amounts.plus(disk(volumes)))
        .unwrap_or_default()
}
