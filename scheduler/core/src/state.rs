//! The replicated cluster state, and the indexes derived from it.
//!
//! Only [`crate::apply()`] modifies the state. Every write goes through a method that keeps the
//! indexes consistent and records the change for watchers. A Raft snapshot contains only the
//! [`StateTables`]; the indexes are rebuilt on load.
//!
//! Cloning a [`State`] takes constant time: every table and index that grows with the cluster is a
//! persistent collection (`imbl`), which shares its tree nodes with its clones and copies them on
//! write.

mod addresses;
mod claims;
mod comparable;
mod deleted_workloads;
mod devices;
mod epochs;
mod etags;
mod events;
mod faults;
mod footprints;
mod homes;
mod hosts;
mod identity;
mod images;
mod keepers;
mod migrations;
mod objects;
mod progress;
mod requests;
mod revisions;
mod secrets;
mod usage;
mod volumes;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use addresses::AddressPool;
use claims::ClaimIndex;
pub(crate) use claims::{Claim, tls_settings};
pub use deleted_workloads::DeletedWorkload;
use dray_model::address::ClusterCidr;
use dray_model::balancer::BalancerSettings;
use dray_model::ids::{CheckpointName, GroupId, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::image::Image;
use dray_model::maintenance::Maintenance;
use dray_model::object::StoredObject;
use dray_model::resources::ResourceAmounts;
use dray_model::secret::Secret;
use dray_model::spec::{Template, WorkloadKind};
use dray_model::workload::WorkloadSettings;
use dray_model::{
    Checkpoint, DesiredState, Liveness, Migration, Node, Task, TaskPhase, Volume, VolumeId,
    Workload,
};
pub use epochs::{EpochGrant, EpochGrants};
pub use events::EventLog;
pub use footprints::Footprint;
use footprints::Footprints;
use homes::Home;
pub use homes::LocalPath;
pub use hosts::IngressHost;
pub use identity::{ClusterHold, ClusterIdentity, HeldNode};
use imbl::{OrdMap, OrdSet};
use keepers::KeeperIndex;
pub use keepers::{CHECKPOINT_COPIES, IMAGE_COPIES};
pub use migrations::{
    FINISHED_MIGRATIONS_KEPT, FREEZE_BUCKETS_MS, MigrationResult, MigrationTotals,
    MigrationTrigger, Migrations,
};
use progress::ReconcileIndex;
pub(crate) use requests::AppliedRequest;
pub use requests::{REQUESTS_KEPT, ReplyCache};
use serde::{Deserialize, Serialize};
use usage::AllocationIndex;
pub use usage::{NodeAllocation, Reservation};
pub(crate) use usage::{ResourceClaim, disk, effective_requests, has_stopped};
pub use volumes::Volumes;

use crate::membership::Members;
use crate::outcome::{AffectedNodes, Change};
use crate::refusal::Refusal;
use crate::trust::Trust;
use crate::version::ClusterVersion;
use crate::witness::WitnessSets;

/// The persistent part of the cluster state, which is stored in a Raft snapshot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StateTables {
    pub(crate) cluster_version: ClusterVersion,
    pub(crate) applied: u64,
    pub(crate) clock_ms: u64,
    pub(crate) identity: ClusterIdentity,
    pub(crate) members: Members,
    pub(crate) trust: Trust,
    pub(crate) addresses: AddressPool,
    pub(crate) workloads: OrdMap<WorkloadName, Arc<Workload>>,
    /// Each workload's task templates by revision: the current one, those that tasks still run, and
    /// the revision history. Container images are pinned by digest.
    pub(crate) templates: OrdMap<WorkloadName, BTreeMap<u64, Arc<Template>>>,
    pub(crate) tasks: OrdMap<TaskId, Arc<Task>>,
    pub(crate) fencing_epochs: EpochGrants,
    pub(crate) nodes: OrdMap<NodeName, Node>,
    /// Each node's session ID: the Raft log index of its agent's latest registration.
    pub(crate) sessions: OrdMap<NodeName, u64>,
    pub(crate) migrations: Migrations,
    pub(crate) images: OrdMap<String, Image>,
    pub(crate) checkpoints: OrdMap<CheckpointName, Checkpoint>,
    pub(crate) witness_sets: WitnessSets,
    #[serde(default)]
    pub(crate) balancer: BalancerSettings,
    pub(crate) maintenance: Option<Arc<Maintenance>>,
    pub(crate) volumes: Volumes,
    pub(crate) service_addresses: AddressPool,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) deleted_workloads: OrdMap<WorkloadName, DeletedWorkload>,
    /// The floating IPs that tasks gave up most recently, oldest first. DNS may still point at
    /// them.
    pub(crate) released_floating_ips: Arc<Vec<(Ipv4Addr, TaskId)>>,
    /// Secrets of all kinds (including configs), keyed by `KIND/NAME`.
    pub(crate) secrets: OrdMap<String, Secret>,
    /// Declarative objects of all kinds, keyed by `KIND/NAME`.
    pub(crate) objects: OrdMap<String, StoredObject>,
    pub(crate) events: EventLog,
    pub(crate) requests: ReplyCache,
    pub(crate) footprints: Footprints,
    /// The nodes on which tasks have written to host paths before their current placement.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) homes: OrdMap<TaskId, Home>,
}

/// The replicated state of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct State {
    tables: StateTables,
    usage: AllocationIndex,
    keepers: KeeperIndex,
    progress: ReconcileIndex,
    /// Tasks that will be restored from a checkpoint.
    restoring: OrdSet<TaskId>,
    claims: ClaimIndex,
    hosts: OrdMap<String, IngressHost>,
    /// Each workload's settings, which the assignments of all its nodes share.
    settings: OrdMap<WorkloadName, Arc<WorkloadSettings>>,
    changes: Vec<Change>,
    affected: AffectedNodes,
    /// The user whose command is being applied.
    user: Option<String>,
    /// The workloads that the transaction in progress applies. Empty outside of a transaction.
    upcoming: BTreeSet<WorkloadName>,
}

impl State {
    /// Creates the state of an empty cluster. All Raft voters start from the same state.
    pub fn new(cidr: ClusterCidr) -> State {
        State::from_tables(StateTables {
            cluster_version: ClusterVersion::LATEST,
            applied: 0,
            clock_ms: 0,
            identity: ClusterIdentity::default(),
            members: Members::default(),
            trust: Trust::default(),
            addresses: AddressPool::new(cidr),
            workloads: OrdMap::new(),
            templates: OrdMap::new(),
            tasks: OrdMap::new(),
            fencing_epochs: EpochGrants::default(),
            nodes: OrdMap::new(),
            sessions: OrdMap::new(),
            migrations: Migrations::default(),
            images: OrdMap::new(),
            checkpoints: OrdMap::new(),
            witness_sets: WitnessSets::default(),
            balancer: BalancerSettings::default(),
            maintenance: None,
            volumes: Volumes::default(),
            service_addresses: AddressPool::new(cidr.services()),
            deleted_workloads: OrdMap::new(),
            released_floating_ips: Arc::default(),
            secrets: OrdMap::new(),
            objects: objects::initial(),
            events: EventLog::default(),
            requests: ReplyCache::default(),
            footprints: Footprints::default(),
            homes: OrdMap::new(),
        })
    }

    /// Builds the state from its persistent tables, by deriving all indexes.
    pub(crate) fn from_tables(tables: StateTables) -> State {
        let restoring = tables.tasks.values().filter(|task| task.restore.is_some());
        let mut claims = ClaimIndex::default();
        let mut hosts = OrdMap::new();
        let mut settings = OrdMap::new();
        for (name, workload) in &tables.workloads {
            claims.update(name, None, Some(workload));
            hosts::add(&mut hosts, workload);
            settings.insert(name.clone(), Arc::new(workload.settings()));
        }

        State {
            hosts,
            settings,
            usage: AllocationIndex::of(&tables),
            keepers: KeeperIndex::of(&tables),
            progress: ReconcileIndex::of(&tables),
            restoring: restoring.map(|task| task.id.clone()).collect(),
            claims,
            tables,
            changes: Vec::new(),
            affected: AffectedNodes::default(),
            user: None,
            upcoming: BTreeSet::new(),
        }
    }

    pub(crate) fn tables(&self) -> &StateTables {
        &self.tables
    }

    /// Returns the index of the last applied Raft log entry.
    pub fn applied(&self) -> u64 {
        self.tables.applied
    }

    /// Returns the cluster version: the version of the rules by which all schedulers apply Raft
    /// commands.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.tables.cluster_version
    }

    /// Returns the load balancer's settings.
    pub fn balancer(&self) -> &BalancerSettings {
        &self.tables.balancer
    }

    /// Returns the latest rolling maintenance.
    pub fn maintenance(&self) -> Option<&Maintenance> {
        self.tables.maintenance.as_deref()
    }

    /// Returns the rolling maintenance that is running, paused or failed.
    pub fn open_maintenance(&self) -> Option<&Maintenance> {
        self.maintenance().filter(|maintenance| !maintenance.is_finished())
    }

    /// Returns the workloads that have an `affinity.with` or `affinity.awayFrom` rule.
    pub(crate) fn workloads_with_affinity(&self) -> impl Iterator<Item = &Workload> {
        self.claimants(&Claim::Affinity)
    }

    /// Returns the witness nodes, which a node agent asks before it renews its own tasks' leases
    /// while there is no Raft leader.
    pub fn witnesses(&self) -> &WitnessSets {
        &self.tables.witness_sets
    }

    /// Returns the state machine's clock: the latest timestamp that a leader put on any applied
    /// Raft command, in Unix milliseconds. Never decreases.
    pub fn clock_ms(&self) -> u64 {
        self.tables.clock_ms
    }

    /// Returns the cluster's ID and Raft log history, including whether changes are on hold because
    /// the log has lost entries.
    pub fn identity(&self) -> &ClusterIdentity {
        &self.tables.identity
    }

    /// Returns the cluster's schedulers.
    pub fn members(&self) -> &Members {
        &self.tables.members
    }

    /// Returns the join tokens, the nodes' keys, and the number of the cluster key.
    pub fn trust(&self) -> &Trust {
        &self.tables.trust
    }

    /// Returns the cluster's IP address range.
    pub fn cidr(&self) -> ClusterCidr {
        self.tables.addresses.cidr()
    }

    pub fn workloads(&self) -> &OrdMap<WorkloadName, Arc<Workload>> {
        &self.tables.workloads
    }

    pub fn workload(&self, name: &WorkloadName) -> Option<&Workload> {
        self.tables.workloads.get(name).map(Arc::as_ref)
    }

    pub(crate) fn settings_of(&self, name: &WorkloadName) -> Option<Arc<WorkloadSettings>> {
        self.settings.get(name).cloned()
    }

    /// Whether a workload exists, or will exist once the transaction in progress has been applied.
    pub(crate) fn expects_workload(&self, name: &WorkloadName) -> bool {
        self.workload(name).is_some() || self.is_upcoming(name)
    }

    /// Whether the transaction in progress applies a workload.
    pub(crate) fn is_upcoming(&self, name: &WorkloadName) -> bool {
        self.upcoming.contains(name)
    }

    /// Returns the workload that a command names.
    ///
    /// # Errors
    /// [`Refusal::UnknownWorkload`] if there is none.
    pub fn require_workload(&self, name: &WorkloadName) -> Result<&Workload, Refusal> {
        self.workload(name).ok_or_else(|| Refusal::UnknownWorkload { name: name.clone() })
    }

    /// Returns the template of the workload revision that a task runs.
    pub fn template_of(&self, task: &Task) -> Option<&Arc<Template>> {
        self.template(&task.id.workload, task.revision)
    }

    /// Returns the template of a workload revision, if it is still stored.
    pub fn template(&self, name: &WorkloadName, revision: u64) -> Option<&Arc<Template>> {
        self.tables.templates.get(name)?.get(&revision)
    }

    pub(crate) fn priority_of(&self, task: &Task) -> i32 {
        self.workload(&task.id.workload).map_or(0, |workload| workload.spec.priority)
    }

    pub fn tasks(&self) -> &OrdMap<TaskId, Arc<Task>> {
        &self.tables.tasks
    }

    pub fn task(&self, id: &TaskId) -> Option<&Task> {
        self.tables.tasks.get(id).map(Arc::as_ref)
    }

    /// Returns the task that a command names.
    ///
    /// # Errors
    /// [`Refusal::UnknownTask`] if there is none.
    pub fn require_task(&self, id: &TaskId) -> Result<&Task, Refusal> {
        self.task(id).ok_or_else(|| Refusal::UnknownTask { task: id.clone() })
    }

    /// Returns a workload's tasks, ordered by slot (replica ordinal).
    pub fn tasks_of(
        &self,
        name: &WorkloadName,
    ) -> impl DoubleEndedIterator<Item = &Task> + use<'_> {
        self.tables.tasks.range(TaskId::all_of(name)).map(|(_, task)| task.as_ref())
    }

    /// Returns the tasks that a node owns, including exited ones.
    pub fn tasks_on(&self, node: &NodeName) -> impl Iterator<Item = &Task> + use<'_> {
        let ids = self.usage.of_node(node).tasks.iter();
        ids.filter_map(|id| self.task(id))
    }

    /// Returns the tasks whose migration to a node is neither committed nor aborted yet.
    pub(crate) fn incoming_tasks<'a>(
        &'a self,
        node: &'a NodeName,
    ) -> impl Iterator<Item = &'a Task> {
        let incoming =
            self.migrations().values().filter(move |m| m.is_undecided() && m.target == *node);
        incoming.filter_map(|migration| self.task(&migration.task))
    }

    /// Returns the tasks that will be restored from a checkpoint, each with the checkpoint's name.
    pub(crate) fn restoring(&self) -> impl Iterator<Item = (&Task, &CheckpointName)> {
        let tasks = self.restoring.iter().filter_map(|id| self.task(id));
        tasks.filter_map(|task| Some((task, task.restore.as_ref()?)))
    }

    /// Whether the task has a migration that is neither committed nor aborted yet, and so may still
    /// change which node owns the task.
    pub fn is_fenced(&self, task: &Task) -> bool {
        task.migration.and_then(|id| self.migration(id)).is_some_and(Migration::is_undecided)
    }

    /// Whether no node has the right to run the task, so that it can be placed. That is the case if
    /// the task was never placed, its node reported it stopped, or its node is lost and its lease
    /// has expired. It is never the case while the task's migration is neither committed nor
    /// aborted, because the target node may be about to own it.
    pub fn is_vacant(&self, task: &Task) -> bool {
        let Some(owner) = &task.node else { return true };
        let has_ended = task.observed.phase == TaskPhase::Stopped;
        (has_ended || self.has_lease_expired(task, owner)) && !self.is_fenced(task)
    }

    fn has_lease_expired(&self, task: &Task, owner: &NodeName) -> bool {
        let node = self.node(owner);
        // The usual case, in which the task's grant needn't be looked up.
        if node.is_some_and(Node::is_ready) {
            return false;
        }

        let grants = self.epoch_grants();
        grants.on_node_loss(&task.id).is_leased()
            && node.is_none_or(|node| node.has_expired(grants.lease_ms(&task.id)))
    }

    /// Whether a task has reported that it is ready, and its node is still reachable.
    pub fn is_task_ready(&self, task: &Task) -> bool {
        task.observed.is_ready() && self.node_of(task).is_some_and(Node::is_reachable)
    }

    /// Whether a task has exited permanently. Its container won't be restarted, even if its node is
    /// lost.
    pub fn has_exited(&self, task: &Task) -> bool {
        task.observed.phase == TaskPhase::Exited && task.restore.is_none()
    }

    /// Whether a task [has exited](Self::has_exited), except for sidecars that are being stopped.
    pub fn is_finishing(&self, task: &Task) -> bool {
        task.observed.is_finishing
            && task.observed.phase == TaskPhase::Stopping
            && task.desired == DesiredState::Run
            && task.restore.is_none()
    }

    /// Whether a task [is done](Self::is_done), or will be once its sidecars have stopped.
    pub fn is_done_or_finishing(&self, task: &Task) -> bool {
        self.has_current_revision(task) && (self.has_exited(task) || self.is_finishing(task))
    }

    /// Whether a task has exited permanently at its workload's current revision.
    pub fn is_done(&self, task: &Task) -> bool {
        self.has_exited(task) && self.has_current_revision(task)
    }

    fn has_current_revision(&self, task: &Task) -> bool {
        self.workload(&task.id.workload).is_some_and(|workload| workload.revision == task.revision)
    }

    /// Whether a task belongs to a daemon workload and is therefore pinned to its node.
    pub fn is_daemon_task(&self, task: &Task) -> bool {
        self.workload(&task.id.workload)
            .is_some_and(|workload| workload.spec.kind == WorkloadKind::Daemon)
    }

    /// Whether the task's workload wants a task with this slot (replica ordinal), meaning that it
    /// isn't surplus.
    pub(crate) fn is_wanted(&self, slot: &TaskId) -> bool {
        self.workload(&slot.workload).is_some_and(|workload| workload.wants(slot.slot))
    }

    /// Whether a task is pending: its workload wants it to run, but no node has the right to run it
    /// yet.
    pub fn is_waiting(&self, task: &Task) -> bool {
        self.is_wanted(&task.id) && self.is_vacant(task) && !self.is_done(task)
    }

    /// Whether a deleted node's record can be removed: the node is lost and no migration still
    /// depends on it.
    pub(crate) fn is_removable(&self, node: &Node) -> bool {
        if !node.deleting || node.liveness != Liveness::Lost {
            return false;
        }

        let is_involved = self.migrations().values().any(|migration| {
            if migration.is_undecided() {
                migration.source == node.name || migration.target == node.name
            } else {
                // The post-copy target has yet to report that the remaining memory is lost.
                migration.source == node.name && migration.is_postcopy_pending()
            }
        });
        !is_involved
    }

    /// Returns each task's fencing epoch (a token that changes whenever a node gets the right to
    /// run the task) and node loss policy.
    pub fn epoch_grants(&self) -> &EpochGrants {
        &self.tables.fencing_epochs
    }

    pub fn nodes(&self) -> &OrdMap<NodeName, Node> {
        &self.tables.nodes
    }

    pub fn node(&self, name: &NodeName) -> Option<&Node> {
        self.tables.nodes.get(name)
    }

    /// Returns the node that a command names.
    ///
    /// # Errors
    /// [`Refusal::UnknownNode`] if there is none.
    pub fn require_node(&self, name: &NodeName) -> Result<&Node, Refusal> {
        self.node(name).ok_or_else(|| Refusal::UnknownNode { node: name.clone() })
    }

    /// Returns the node that a task is assigned to.
    pub fn node_of(&self, task: &Task) -> Option<&Node> {
        self.node(task.node.as_ref()?)
    }

    /// Returns the nodes that aren't lost.
    pub fn ready_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes().values().filter(|node| node.is_ready())
    }

    /// Returns the ID of a node agent's latest session: the Raft log index of its registration.
    pub fn session(&self, name: &NodeName) -> Option<u64> {
        self.tables.sessions.get(name).copied()
    }

    /// Returns the resources reserved on a node by its tasks and by incoming migrations.
    pub fn used(&self, node: &NodeName) -> ResourceAmounts {
        self.usage.of_node(node).reserved.amounts
    }

    /// Returns the resources that a task requests.
    pub fn needs(&self, task: &TaskId) -> ResourceAmounts {
        usage::needs_of(&self.tables, task)
    }

    /// Returns the resources that a task reserves on its node.
    pub(crate) fn claim<'a>(&'a self, task: &'a Task) -> ResourceClaim<'a> {
        ResourceClaim::of(&self.tables, task)
    }

    /// Returns a node's reservations and the tasks that hold them.
    pub fn usage(&self, node: &NodeName) -> &NodeAllocation {
        self.usage.of_node(node)
    }

    /// Returns a node's unreserved resources.
    pub fn free(&self, node: &Node) -> ResourceAmounts {
        node.info.allocatable().minus(self.used(&node.name))
    }

    /// Returns all in-progress migrations and the most recently finished ones.
    pub fn migrations(&self) -> &OrdMap<MigrationId, Migration> {
        &self.tables.migrations.records
    }

    pub fn migration(&self, id: MigrationId) -> Option<&Migration> {
        self.tables.migrations.records.get(&id)
    }

    /// Returns the members of a migration group (migrations that commit or abort together), ordered
    /// by ID.
    pub fn group(&self, group: GroupId) -> impl Iterator<Item = &Migration> {
        self.migrations().values().filter(move |migration| migration.group == Some(group))
    }

    /// Whether a migration's source has already cleaned up, although the target hasn't resumed the
    /// task yet.
    pub fn is_cleaned(&self, id: MigrationId) -> bool {
        self.tables.migrations.cleaned.contains(&id)
    }

    /// Returns the cluster's container images, keyed by reference.
    pub fn images(&self) -> &OrdMap<String, Image> {
        &self.tables.images
    }

    /// Returns all checkpoints, including deleted ones that incremental checkpoints still build on.
    pub fn checkpoints(&self) -> &OrdMap<CheckpointName, Checkpoint> {
        &self.tables.checkpoints
    }

    pub fn checkpoint(&self, name: &CheckpointName) -> Option<&Checkpoint> {
        self.tables.checkpoints.get(name)
    }

    /// Returns all volumes, and the volume data that nodes have yet to remove.
    pub fn volumes(&self) -> &Volumes {
        &self.tables.volumes
    }

    pub fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.tables.volumes.records().get(id)
    }

    /// Returns the volume that a command names.
    ///
    /// # Errors
    /// [`Refusal::UnknownVolume`] if there is none.
    pub fn require_volume(&self, id: &VolumeId) -> Result<&Volume, Refusal> {
        self.volume(id).ok_or_else(|| Refusal::UnknownVolume { id: id.clone() })
    }

    /// Returns the volumes that migrate with a task: all volumes under the task's name, if its
    /// template declares any.
    pub(crate) fn carried_volumes(&self, id: &TaskId) -> impl Iterator<Item = &Volume> + use<'_> {
        self.tables.carried_volumes(id)
    }

    /// Whether a node exists and isn't lost.
    pub(crate) fn is_ready(&self, node: &NodeName) -> bool {
        self.node(node).is_some_and(Node::is_ready)
    }

    /// Returns the task that uses a volume: the task that the volume is named after, as long as its
    /// workload wants that task or a node may still run it. A pending task counts too, because it
    /// relies on the data.
    pub fn user_of_volume<'v>(&self, volume: &'v Volume) -> Option<&'v TaskId> {
        if volume.id.is_detached() {
            return None;
        }

        let slot = &volume.id.task;
        let is_used =
            self.is_wanted(slot) || self.task(slot).is_some_and(|task| !self.is_vacant(task));
        if is_used { Some(slot) } else { None }
    }

    /// Returns the nodes designated to store a checkpoint for redundancy, whether or not their
    /// tasks need it.
    pub(crate) fn checkpoint_keepers(&self, checkpoint: &CheckpointName) -> &[NodeName] {
        self.keepers.of_checkpoint(checkpoint)
    }

    /// Returns the nodes designated to store a container image for redundancy, whether or not their
    /// tasks need it.
    pub(crate) fn image_keepers(&self, image: &Image) -> &[NodeName] {
        self.keepers.of_image(&image.reference)
    }

    /// Returns the workloads that may need reconciliation. All others are in their desired state.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &Workload> {
        self.progress.unsettled().iter().filter_map(|name| self.workload(name))
    }

    /// Returns all pending tasks: those that are desired but that no node may run yet.
    pub fn waiting(&self) -> impl Iterator<Item = &Task> {
        self.unsettled().flat_map(|workload| self.waiting_of(workload))
    }

    /// Returns a workload's pending tasks.
    pub(crate) fn waiting_of<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl Iterator<Item = &'a Task> {
        self.desired_tasks_of(workload).filter(|task| self.is_vacant(task) && !self.is_done(task))
    }

    /// Returns the tasks that a workload wants to keep, excluding surplus tasks such as those left
    /// by a scale-down.
    pub(crate) fn desired_tasks_of<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl DoubleEndedIterator<Item = &'a Task> {
        self.tasks_of(&workload.name).filter(|task| workload.wants(task.id.slot))
    }

    /// Whether a recent request with this ID has succeeded.
    pub fn has_applied(&self, request_id: &str) -> bool {
        self.tables.requests.contains(request_id)
    }

    /// Returns the cluster's recent events.
    pub fn events(&self) -> &EventLog {
        &self.tables.events
    }
}

/// Edits every value of a table. A persistent map has no mutable iterator, so the table is rebuilt.
fn edit_all<K: Ord + Clone, V: Clone>(table: &mut OrdMap<K, V>, edit: impl Fn(&mut V)) {
    for (key, mut value) in std::mem::take(table) {
        edit(&mut value);
        table.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use crate::codec::{decode_state, encode_state};
    use crate::command::Op;
    use crate::testing::{cluster, run};

    #[test]
    fn clone_shares_tables_but_not_writes() {
        let mut state = cluster(40);
        let clone = state.clone();
        let encoded = encode_state(&state).unwrap();
        assert!(clone.nodes().ptr_eq(state.nodes()));
        run(&mut state, Op::Cordon { node: "node-7".parse().unwrap() }).unwrap();
        assert!(clone.nodes() != state.nodes());
        assert!(clone == decode_state(&encoded).unwrap());
    }
}
