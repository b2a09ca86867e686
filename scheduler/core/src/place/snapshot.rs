//! A projection of the cluster as it will be once the placements and migrations planned so far are
//! carried out.
//!
//! A migrating task reserves capacity on both source and target, because the migration may be
//! aborted. Its load counts only on the target.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::resources::ResourceAmounts;
use dray_model::spec::WorkloadKind;
use dray_model::{DesiredState, MigrationPhase, Node, Task};

use super::VolumeTransfer;
use crate::load::{ClusterLoad, Demand, NodeLoad};
use crate::state::{NodeAllocation, Reservation, ResourceClaim, State, disk};
use crate::version::ClusterVersion;

/// The cluster state and measured load, with the changes planned so far applied on top.
#[derive(Debug, Clone)]
pub struct ClusterSnapshot<'a> {
    state: &'a State,
    loads: &'a ClusterLoad,
    silent: Option<&'a BTreeSet<NodeName>>,
    /// Resource reservations that the planned placements and migrations add to each node.
    arriving: BTreeMap<NodeName, NodeAllocation>,
    /// Resource reservations about to leave each node, because of a planned step or an in-progress
    /// migration.
    leaving: BTreeMap<NodeName, NodeAllocation>,
    /// Projected load of each node that the planned steps affect.
    changed_loads: BTreeMap<NodeName, NodeLoad>,
    /// Workloads for whose pending tasks the planner has set aside node capacity that the Raft log
    /// doesn't record yet.
    pub(super) held: BTreeSet<WorkloadName>,
    has_marked_stopping: bool,
    /// The tasks that planned steps take off their nodes.
    removed: BTreeSet<TaskId>,
    /// How often no room could be made for a task.
    pub(super) failed_searches: u32,
    /// Whether a migration's target may have another release of Dray than its source.
    pub(super) ignores_releases: bool,
    now_ms: u64,
}

/// Whether a capacity query still counts tasks that are about to leave a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Horizon {
    Now,
    AfterDepartures,
}

impl<'a> ClusterSnapshot<'a> {
    /// Creates a view of the cluster with no planned changes and no usage metrics.
    pub fn new(state: &'a State) -> ClusterSnapshot<'a> {
        static UNKNOWN: ClusterLoad =
            ClusterLoad { nodes: BTreeMap::new(), tasks: Vec::new(), last_migration: None };
        ClusterSnapshot::with_loads(state, &UNKNOWN)
    }

    /// Creates the view against which a log entry's migrations are checked. Schedulers of release
    /// 1.0 accept a migration between releases, and all schedulers must apply an entry alike.
    pub(crate) fn for_apply(state: &'a State) -> ClusterSnapshot<'a> {
        let ignores_releases = state.cluster_version() < ClusterVersion::V2;
        ClusterSnapshot { ignores_releases, ..ClusterSnapshot::new(state) }
    }

    /// Creates a view of the cluster with measured node and task loads, and no planned changes.
    pub fn with_loads(state: &'a State, loads: &'a ClusterLoad) -> ClusterSnapshot<'a> {
        // Sum up, for each node, the resources reserved by the tasks that are migrating off it.
        let mut leaving = BTreeMap::<_, NodeAllocation>::new();
        for migration in state.migrations().values().filter(|m| m.is_undecided()) {
            if let Some(task) = state.task(&migration.task) {
                leaving.entry(migration.source.clone()).or_default().add(state.claim(task));
            }
        }

        let mut snapshot = ClusterSnapshot {
            state,
            loads,
            silent: None,
            arriving: BTreeMap::new(),
            leaving,
            changed_loads: BTreeMap::new(),
            held: BTreeSet::new(),
            has_marked_stopping: false,
            removed: BTreeSet::new(),
            failed_searches: 0,
            ignores_releases: false,
            now_ms: state.clock_ms(),
        };
        snapshot.move_loads_of_new_migrations();
        snapshot
    }

    /// The measured loads may be a few seconds old. Moves the load of each task whose migration has
    /// started since from its source to its target.
    fn move_loads_of_new_migrations(&mut self) {
        let state = self.state;
        let loads = self.loads;
        if loads.tasks.is_empty() {
            return;
        }

        let newest_first = state.migrations().values().rev();
        let new = newest_first.take_while(|m| loads.last_migration.is_none_or(|last| m.id > last));
        for migration in new.filter(|m| m.phase != MigrationPhase::Aborted) {
            if let Some(measured) = loads.task(&migration.task) {
                self.update_load(&migration.source, |load| load.without(&measured.demand));
                self.update_load(&migration.target, |load| load.with(&measured.demand));
            }
        }
    }

    /// Sets the nodes whose heartbeats the leader is currently missing.
    #[must_use]
    pub(crate) fn with_silent(self, silent: &'a BTreeSet<NodeName>) -> ClusterSnapshot<'a> {
        ClusterSnapshot { silent: Some(silent), ..self }
    }

    /// Sets the time, which is otherwise that of the last log entry.
    #[must_use]
    pub(crate) fn at(self, now_ms: u64) -> ClusterSnapshot<'a> {
        ClusterSnapshot { now_ms, ..self }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Whether a task is migrating, or a planned step takes it off its node.
    pub(crate) fn is_leaving(&self, task: &Task) -> bool {
        task.migration.is_some() || self.removed.contains(&task.id)
    }

    /// Returns the cluster state without planned changes.
    pub fn state(&self) -> &'a State {
        self.state
    }

    /// Returns the measured node and task loads, without planned changes.
    pub(crate) fn loads(&self) -> &'a ClusterLoad {
        self.loads
    }

    pub(super) fn is_silent(&self, node: &NodeName) -> bool {
        self.silent.is_some_and(|silent| silent.contains(node))
    }

    /// Adds a task's reservations and load to a node, in this projection of the cluster.
    pub(crate) fn add(&mut self, node: &NodeName, claim: ResourceClaim<'_>, demand: &Demand) {
        self.arriving.entry(node.clone()).or_default().add(claim);
        self.update_load(node, |load| load.with(demand));
    }

    /// Marks a task's reservations as leaving its node and subtracts its load, in this projection
    /// of the cluster.
    pub(crate) fn mark_leaving(&mut self, task: &Task) {
        let Some(node) = &task.node else { return };
        self.removed.insert(task.id.clone());
        self.leaving.entry(node.clone()).or_default().add(self.state.claim(task));
        if let Some(measured) = self.loads.task(&task.id) {
            self.update_load(node, |load| load.without(&measured.demand));
        }
    }

    /// Applies a planned migration of `task` to this projection of the cluster.
    pub(crate) fn migrate(&mut self, task: &Task, target: &NodeName) {
        let amounts =
            self.state.needs(&task.id).minus(disk(self.volumes(task).reserved_bytes_on(target)));
        let claim = ResourceClaim { amounts, ..self.state.claim(task) };
        self.add(target, claim, &self.demand(task));
        self.mark_leaving(task);
    }

    /// Counts all stopping tasks as leaving their nodes. Idempotent.
    pub(crate) fn mark_stopping_as_leaving(&mut self) {
        if std::mem::replace(&mut self.has_marked_stopping, true) {
            return;
        }

        let state = self.state;
        for task in state.unsettled().flat_map(|workload| state.tasks_of(&workload.name)) {
            if task.desired == DesiredState::Stop
                && !state.is_vacant(task)
                && !state.has_exited(task)
            {
                self.mark_leaving(task);
            }
        }
    }

    /// Reserves disk space on a node for a volume replica.
    pub(crate) fn reserve_disk(&mut self, node: &NodeName, bytes: u64) {
        let amounts = &mut self.arriving.entry(node.clone()).or_default().reserved.amounts;
        *amounts = amounts.plus(disk(bytes));
    }

    fn update_load(&mut self, node: &NodeName, change: impl FnOnce(NodeLoad) -> NodeLoad) {
        if let Some(load) = self.load(node).copied() {
            self.changed_loads.insert(node.clone(), change(load));
        }
    }

    /// Returns a node's projected load, or `None` if the node has no recent metrics.
    pub fn load(&self, node: &NodeName) -> Option<&NodeLoad> {
        self.changed_loads.get(node).or_else(|| self.loads.nodes.get(node))
    }

    /// Returns the projected node loads that differ from the measured ones.
    pub(crate) fn into_changed_loads(self) -> BTreeMap<NodeName, NodeLoad> {
        self.changed_loads
    }

    /// Returns a task's measured resource usage, or an estimate from its resource requests if it
    /// has no metrics.
    pub(crate) fn demand(&self, task: &Task) -> Demand {
        let guess =
            || Demand::steady(Reservation::of_requests(self.state.claim(task).amounts).weight);
        self.loads.task(&task.id).map_or_else(guess, |measured| measured.demand)
    }

    /// Returns the space in use in a task's writable layers, or zero if it has no metrics.
    pub(crate) fn layer_bytes(&self, task: &Task) -> u64 {
        self.loads.task(&task.id).map_or(0, |measured| measured.layer_bytes)
    }

    pub(crate) fn volumes(&self, task: &Task) -> VolumeTransfer {
        VolumeTransfer::of(
            self.state,
            &task.id,
            self.loads.task(&task.id).map_or(0, |measured| measured.volume_bytes),
        )
    }

    /// Returns the nodes that tasks are about to leave.
    pub(crate) fn nodes_with_departures(&self) -> impl Iterator<Item = &'a Node> {
        self.leaving.keys().filter_map(|name| self.state.node(name))
    }

    /// Returns a node's unreserved resources.
    pub(crate) fn free(&self, node: &Node, when: Horizon) -> ResourceAmounts {
        node.info.allocatable().minus(self.reserved(&node.name, when).amounts)
    }

    /// Returns a node's reserved resources.
    pub(crate) fn reserved(&self, node: &NodeName, when: Horizon) -> Reservation {
        let [present, arriving, leaving] = self.parts(node, when, |part| part.reserved);
        present.plus(arriving).minus(leaving)
    }

    /// Returns the free amount of a counted resource (like a Kubernetes extended resource) on a
    /// node.
    pub(super) fn free_count(&self, node: &Node, resource: &str, when: Horizon) -> u64 {
        let offered = node.info.capabilities.counted.get(resource).copied().unwrap_or(0);
        offered
            .saturating_sub(self.sum(&node.name, when, |part| part.counted.get(resource).copied()))
    }

    /// Counts a workload's tasks on a node.
    pub(crate) fn count(&self, node: &NodeName, workload: &WorkloadName, when: Horizon) -> u64 {
        self.sum(node, when, |part| part.workloads.get(workload).copied())
    }

    /// Returns the workloads that will have a task on a node once the tasks that are leaving it
    /// have gone. May contain duplicates.
    pub(crate) fn workloads_on(&self, node: &NodeName) -> impl Iterator<Item = &WorkloadName> {
        let parts = [self.state.usage(node)].into_iter().chain(self.arriving.get(node));
        parts
            .flat_map(|part| part.workloads.keys())
            .filter(|name| self.count(node, name, Horizon::AfterDepartures) > 0)
    }

    /// Whether the steps planned so far add a task of `workload` to any node.
    pub(super) fn adds(&self, workload: &WorkloadName) -> bool {
        self.arriving.values().any(|part| part.workloads.contains_key(workload))
    }

    /// Whether a node runs any task other than daemon tasks.
    pub(crate) fn is_in_use(&self, node: &NodeName) -> bool {
        let workloads = self.workloads_on(node).filter_map(|name| self.state.workload(name));
        workloads.into_iter().any(|workload| workload.spec.kind != WorkloadKind::Daemon)
    }

    fn sum(
        &self,
        node: &NodeName,
        when: Horizon,
        count: impl Fn(&NodeAllocation) -> Option<u64>,
    ) -> u64 {
        let [present, arriving, leaving] = self.parts(node, when, |part| count(part).unwrap_or(0));
        present.saturating_add(arriving).saturating_sub(leaving)
    }

    fn parts<T: Default>(
        &self,
        node: &NodeName,
        when: Horizon,
        read: impl Fn(&NodeAllocation) -> T,
    ) -> [T; 3] {
        let leaving = if when == Horizon::AfterDepartures { self.leaving.get(node) } else { None };
        [Some(self.state.usage(node)), self.arriving.get(node), leaving]
            .map(|part| part.map(&read).unwrap_or_default())
    }
}
