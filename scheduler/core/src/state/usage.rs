//! Index of the resources reserved on each node. It is derived from the tables and updated on every write, so
//! that no decision has to sum over all tasks.

use super::Tables;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::placement::Counted;
use dray_model::resources::{Amounts, Quantities};
use dray_model::spec::{Container, Template};
use dray_model::{Migration, Task, TaskPhase, Volume};
use std::collections::{BTreeMap, BTreeSet};

/// The resources that tasks reserve on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Taken {
    /// Sum of the tasks' resource requests.
    pub amounts: Amounts,
    /// The amounts used for node scoring, in which a task without requests counts with default values.
    pub(crate) weight: Amounts,
}

/// Default CPU and memory used for scoring a task that requests none.
const UNASKED: Amounts = Amounts { cpu_millis: 100, memory_bytes: 64 << 20, pids: 0, disk_bytes: 0 };

impl Taken {
    /// Returns the reservation of one task with the given requests.
    pub(crate) fn by(needs: Amounts) -> Taken {
        let or = |asked: u64, unasked: u64| if asked == 0 { unasked } else { asked };
        let weight = Amounts {
            cpu_millis: or(needs.cpu_millis, UNASKED.cpu_millis),
            memory_bytes: or(needs.memory_bytes, UNASKED.memory_bytes),
            pids: needs.pids,
            disk_bytes: 0,
        };
        Taken { amounts: needs, weight }
    }

    #[must_use]
    pub(crate) fn plus(self, other: Taken) -> Taken {
        Taken { amounts: self.amounts.plus(other.amounts), weight: self.weight.plus(other.weight) }
    }

    #[must_use]
    pub(crate) fn minus(self, other: Taken) -> Taken {
        Taken { amounts: self.amounts.minus(other.amounts), weight: self.weight.minus(other.weight) }
    }

    /// Returns the reserved fraction of a node's CPU or memory, whichever is higher, in thousandths.
    pub(crate) fn permille(self, capacity: Amounts) -> u64 {
        let share = |taken: u64, has: u64| taken.saturating_mul(1000).checked_div(has).unwrap_or(0);
        let cpu = share(self.weight.cpu_millis, capacity.cpu_millis);
        cpu.max(share(self.weight.memory_bytes, capacity.memory_bytes))
    }
}

/// The reservations on one node, and the tasks that hold them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeUse {
    /// Resources reserved by the node's tasks that haven't stopped, and by undecided migrations to the node.
    pub taken: Taken,
    /// All tasks that the node owns, including stopped ones.
    pub tasks: BTreeSet<TaskId>,
    /// Counted resources reserved by the tasks included in `taken`.
    pub counted: Counted,
    /// Number of tasks included in `taken`, per workload.
    pub workloads: BTreeMap<WorkloadName, u64>,
}

/// The resources that one task reserves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub(crate) workload: &'a WorkloadName,
    pub(crate) amounts: Amounts,
    pub(crate) counted: &'a Counted,
}

impl<'a> Claim<'a> {
    /// Returns a task's claim on its current node. Its volumes are accounted for separately.
    pub(super) fn of(tables: &'a Tables, task: &'a Task) -> Claim<'a> {
        static NOTHING: Counted = Counted::new();
        let template = tables.templates.get(&task.id.workload).and_then(|all| all.get(&task.revision));
        Claim {
            workload: &task.id.workload,
            amounts: template.map(|template| needs(template)).unwrap_or_default(),
            counted: template.map_or(&NOTHING, |template| &template.counted_resources),
        }
    }

    /// Returns a task's claim on a migration target, including its volumes.
    fn on_target(tables: &'a Tables, id: &TaskId) -> Option<Claim<'a>> {
        let claim = Claim::of(tables, tables.tasks.get(id)?);
        let volumes = tables.carried_volumes(id).map(|volume| volume.reserved_bytes).sum();
        Some(Claim { amounts: claim.amounts.plus(disk(volumes)), ..claim })
    }
}

impl NodeUse {
    pub(crate) fn add(&mut self, claim: Claim<'_>) {
        self.taken = self.taken.plus(Taken::by(claim.amounts));
        self.recount(claim, u64::saturating_add);
    }

    fn remove(&mut self, claim: Claim<'_>) {
        self.taken = self.taken.minus(Taken::by(claim.amounts));
        self.recount(claim, u64::saturating_sub);
    }

    fn recount(&mut self, claim: Claim<'_>, change: fn(u64, u64) -> u64) {
        fn recount<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, change: impl Fn(u64) -> u64) {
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

#[expect(clippy::disallowed_types, reason = "the map is never iterated, and placement looks up every node")]
type ByNode = std::collections::HashMap<NodeName, NodeUse>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Usage {
    nodes: ByNode,
    nothing: NodeUse,
}

/// Returns a template's effective requests: per resource, the sum over the containers that run together, or
/// the largest init container's request if that is higher.
pub(crate) fn needs(template: &Template) -> Amounts {
    let of = |init| template.containers.iter().filter(move |one| one.is_init == init).map(needs_of_container);
    let together = of(false).fold(Amounts::default(), Amounts::plus);
    of(true).fold(together, |most, init| most.plus(init.minus(most)))
}

/// Returns a container's resource requests. A missing request defaults to the limit.
fn needs_of_container(container: &Container) -> Amounts {
    let resources = container.resources;
    let (asked, most) = (resources.requests, resources.limits);
    Amounts::from(Quantities {
        cpu: asked.cpu.or(most.cpu),
        memory: asked.memory.or(most.memory),
        pids: asked.pids.or(most.pids),
    })
}

impl Usage {
    pub(super) fn of(tables: &Tables) -> Usage {
        let mut usage = Usage::default();
        tables.tasks.values().for_each(|task| usage.count_task(tables, task));
        tables.migrations.records().values().for_each(|m| usage.count_migration(tables, m));
        tables.volumes.records().values().for_each(|volume| usage.count_volume(volume));
        usage
    }

    pub(super) fn of_node(&self, node: &NodeName) -> &NodeUse {
        self.nodes.get(node).unwrap_or(&self.nothing)
    }

    pub(super) fn count_task(&mut self, tables: &Tables, task: &Task) {
        let Some(node) = &task.node else { return };
        let entry = self.nodes.entry(node.clone()).or_default();
        entry.tasks.insert(task.id.clone());
        if !has_stopped(task) {
            entry.add(Claim::of(tables, task));
        }
    }

    pub(super) fn drop_task(&mut self, tables: &Tables, task: &Task) {
        let Some(entry) = task.node.as_ref().and_then(|node| self.nodes.get_mut(node)) else { return };
        entry.tasks.remove(&task.id);
        if !has_stopped(task) {
            entry.remove(Claim::of(tables, task));
        }
        self.tidy(task.node.as_ref());
    }

    pub(super) fn count_migration(&mut self, tables: &Tables, migration: &Migration) {
        if migration.is_undecided()
            && let Some(claim) = Claim::on_target(tables, &migration.task)
        {
            self.nodes.entry(migration.target.clone()).or_default().add(claim);
        }
    }

    pub(super) fn drop_migration(&mut self, tables: &Tables, migration: &Migration) {
        if migration.is_undecided()
            && let Some(claim) = Claim::on_target(tables, &migration.task)
            && let Some(entry) = self.nodes.get_mut(&migration.target)
        {
            entry.remove(claim);
            self.tidy(Some(&migration.target));
        }
    }

    /// Accounts for a volume and each of its replicas at the full reserved size, regardless of actual usage.
    pub(super) fn count_volume(&mut self, volume: &Volume) {
        for node in places(volume) {
            let entry = self.nodes.entry(node.clone()).or_default();
            entry.taken.amounts = entry.taken.amounts.plus(disk(volume.reserved_bytes));
        }
    }

    pub(super) fn drop_volume(&mut self, volume: &Volume) {
        for node in places(volume) {
            if let Some(entry) = self.nodes.get_mut(node) {
                entry.taken.amounts = entry.taken.amounts.minus(disk(volume.reserved_bytes));
            }
            self.tidy(Some(node));
        }
    }

    /// Removes a node's entry if it is empty, so that equivalent states compare equal.
    fn tidy(&mut self, node: Option<&NodeName>) {
        if let Some(node) = node
            && self.nodes.get(node) == Some(&self.nothing)
        {
            self.nodes.remove(node);
        }
    }
}

/// Returns the nodes that hold a volume or one of its replicas.
fn places(volume: &Volume) -> impl Iterator<Item = &NodeName> {
    [&volume.node].into_iter().chain(volume.replicas().map(|replica| &replica.node))
}

/// Returns a resource amount that consists only of disk space.
pub(crate) fn disk(bytes: u64) -> Amounts {
    Amounts { disk_bytes: bytes, ..Amounts::default() }
}

/// Whether a task's node has reported that the task no longer runs. This frees the task's reservation, so it
/// is final for the epoch.
pub(crate) fn has_stopped(task: &Task) -> bool {
    matches!(task.observed.phase, TaskPhase::Stopped | TaskPhase::Exited)
}

/// Returns the resources that a task needs on a migration target, including its volumes.
pub(super) fn needs_of(tables: &Tables, id: &TaskId) -> Amounts {
    Claim::on_target(tables, id).map(|claim| claim.amounts).unwrap_or_default()
}
