//! Everything that is replicated, and indexes derived from it.
//!
//! Only [`crate::apply()`] writes here. Every write goes through a method that
//! keeps the indexes true and notes the change for those who watch; a
//! snapshot holds the [`Tables`] alone, and the indexes are made anew.

mod addresses;
mod events;
mod grants;
mod identity;
mod images;
mod migrations;
mod progress;
mod requests;
mod revisions;
mod secrets;
mod shares;
mod usage;
mod volumes;
mod words;
mod write;

pub use addresses::Addresses;
pub use events::Events;
pub use grants::{Grant, Grants};
pub use identity::{Hold, Identity};
pub use migrations::{FINISHED_KEPT, Migrations};
pub(crate) use requests::Known;
pub use requests::{REQUESTS_KEPT, Requests};
pub use shares::{CHECKPOINT_COPIES, IMAGE_COPIES};
pub(crate) use usage::{Claim, disk, has_stopped, needs};
pub use usage::{NodeUse, Taken};
pub use volumes::Volumes;

use crate::council::Councils;
use crate::level::Level;
use crate::outcome::{Change, Concerned};
use dray_model::address::ClusterCidr;
use dray_model::balancer::BalancerSettings;
use dray_model::ids::{CheckpointName, GroupId, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::image::Image;
use dray_model::resources::Amounts;
use dray_model::secret::Secret;
use dray_model::spec::{Template, WorkloadKind};
use dray_model::{Checkpoint, Liveness, Migration, Node, Task, TaskPhase, Volume, VolumeId, Workload};
use progress::Progress;
use serde::{Deserialize, Serialize};
use shares::Shares;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use usage::Usage;

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Tables {
    pub(crate) level: Level,
    pub(crate) applied: u64,
    pub(crate) clock_ms: u64,
    pub(crate) identity: Identity,
    pub(crate) addresses: Addresses,
    pub(crate) workloads: BTreeMap<WorkloadName, Workload>,
    /// Every revision's template that a task still runs, that is remembered, and the present one; pinned to one content of its
    /// image.
    pub(crate) templates: BTreeMap<WorkloadName, BTreeMap<u64, Arc<Template>>>,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    pub(crate) grants: Grants,
    pub(crate) nodes: BTreeMap<NodeName, Node>,
    /// The index at which each node last registered: its session's number.
    pub(crate) sessions: BTreeMap<NodeName, u64>,
    pub(crate) migrations: Migrations,
    pub(crate) images: BTreeMap<String, Image>,
    pub(crate) checkpoints: BTreeMap<CheckpointName, Checkpoint>,
    pub(crate) councils: Councils,
    #[serde(default)]
    pub(crate) balancer: BalancerSettings,
    pub(crate) volumes: Volumes,
    pub(crate) service_addresses: Addresses,
    /// Secrets of all kinds, by `KIND/NAME`.
    pub(crate) secrets: BTreeMap<String, Secret>,
    pub(crate) events: Events,
    pub(crate) requests: Requests,
}

/// The replicated state of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct State {
    tables: Tables,
    usage: Usage,
    shares: Shares,
    progress: Progress,
    /// The tasks that are to be restored from a checkpoint.
    restoring: BTreeSet<TaskId>,
    /// The workloads that have a `with` or an `awayFrom` rule.
    neighborly: BTreeSet<WorkloadName>,
    changes: Vec<Change>,
    concerned: Concerned,
    /// The user whose command is being applied.
    user: Option<String>,
}

impl State {
    /// An empty cluster. All voters begin with the same one.
    pub fn new(cidr: ClusterCidr) -> State {
        State::from_tables(Tables {
            level: Level::FIRST,
            applied: 0,
            clock_ms: 0,
            identity: Identity::default(),
            addresses: Addresses::new(cidr),
            workloads: BTreeMap::new(),
            templates: BTreeMap::new(),
            tasks: BTreeMap::new(),
            grants: Grants::default(),
            nodes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            migrations: Migrations::default(),
            images: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            councils: Councils::default(),
            balancer: BalancerSettings::default(),
            volumes: Volumes::default(),
            service_addresses: Addresses::new(cidr.services()),
            secrets: BTreeMap::new(),
            events: Events::default(),
            requests: Requests::default(),
        })
    }

    pub(crate) fn from_tables(tables: Tables) -> State {
        State {
            usage: Usage::of(&tables),
            shares: Shares::of(&tables),
            progress: Progress::of(&tables),
            restoring: tables
                .tasks
                .values()
                .filter(|task| task.restore.is_some())
                .map(|t| t.id.clone())
                .collect(),
            neighborly: tables
                .workloads
                .values()
                .filter(|w| w.spec.template.affinity.names_workloads())
                .map(|w| w.name.clone())
                .collect(),
            tables,
            changes: Vec::new(),
            concerned: Concerned::default(),
            user: None,
        }
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The index of the last entry that was applied.
    pub fn applied(&self) -> u64 {
        self.tables.applied
    }

    /// The rules that the cluster goes by.
    pub fn level(&self) -> Level {
        self.tables.level
    }

    /// How load is balanced.
    pub fn balancer(&self) -> &BalancerSettings {
        &self.tables.balancer
    }

    /// The workloads that have a `with` or an `awayFrom` rule.
    pub(crate) fn with_neighbor_rules(&self) -> impl Iterator<Item = &Workload> {
        self.neighborly.iter().filter_map(|name| self.workload(name))
    }

    /// The nodes that answer for all when there is no leader.
    pub fn councils(&self) -> &Councils {
        &self.tables.councils
    }

    /// The latest leader's time that any command carried, in Unix
    /// milliseconds. Never goes back.
    pub fn clock_ms(&self) -> u64 {
        self.tables.clock_ms
    }

    /// Which cluster this is, and whether it is on hold.
    pub fn identity(&self) -> &Identity {
        &self.tables.identity
    }

    /// The cluster's address range.
    pub fn cidr(&self) -> ClusterCidr {
        self.tables.addresses.cidr()
    }

    /// All workloads.
    pub fn workloads(&self) -> &BTreeMap<WorkloadName, Workload> {
        &self.tables.workloads
    }

    /// One workload.
    pub fn workload(&self, name: &WorkloadName) -> Option<&Workload> {
        self.tables.workloads.get(name)
    }

    /// The template of a revision that is present or still run.
    pub fn template(&self, name: &WorkloadName, revision: u64) -> Option<&Arc<Template>> {
        self.tables.templates.get(name)?.get(&revision)
    }

    /// All tasks.
    pub fn tasks(&self) -> &BTreeMap<TaskId, Task> {
        &self.tables.tasks
    }

    /// One task.
    pub fn task(&self, id: &TaskId) -> Option<&Task> {
        self.tables.tasks.get(id)
    }

    /// A workload's tasks, by slot.
    pub fn tasks_of(&self, name: &WorkloadName) -> impl DoubleEndedIterator<Item = &Task> + use<'_> {
        let from = TaskId { workload: name.clone(), slot: 0 };
        let to = TaskId { workload: name.clone(), slot: u32::MAX };
        self.tables.tasks.range(from..=to).map(|(_, task)| task)
    }

    /// The tasks that a node owns, ended ones included.
    pub fn tasks_on(&self, node: &NodeName) -> impl Iterator<Item = &Task> + use<'_> {
        let ids = self.usage.of_node(node).tasks.iter();
        ids.filter_map(|id| self.tables.tasks.get(id))
    }

    /// The tasks that are to be restored from a checkpoint, each with the checkpoint's name.
    pub(crate) fn restoring(&self) -> impl Iterator<Item = (&Task, &CheckpointName)> {
        let tasks = self.restoring.iter().filter_map(|id| self.task(id));
        tasks.filter_map(|task| Some((task, task.restore.as_ref()?)))
    }

    /// Whether a migration may still change the task's owner.
    pub fn is_fenced(&self, task: &Task) -> bool {
        task.migration.and_then(|id| self.migration(id)).is_some_and(Migration::is_undecided)
    }

    /// Whether no node may run the task, so that it can be given to one: it
    /// was never placed, or its owner said that nothing is left of it, or its
    /// owner is lost and ran it under a lease that has run out. A fenced task
    /// is never vacant: its target may be about to own it.
    pub fn is_vacant(&self, task: &Task) -> bool {
        let Some(owner) = &task.node else { return true };
        let ended = task.observed.phase == TaskPhase::Stopped;
        let leased = self.grants().on_node_loss(&task.id).is_leased();
        let lost = self.node(owner).is_none_or(|node| node.liveness == Liveness::Lost);
        (ended || (lost && leased)) && !self.is_fenced(task)
    }

    /// Whether a task has ended for good: its container isn't started again, also if its node is lost.
    pub fn has_ended(&self, task: &Task) -> bool {
        task.observed.phase == TaskPhase::Exited && task.restore.is_none()
    }

    /// Whether nothing more runs in a task's slot at this revision.
    pub fn is_done(&self, task: &Task) -> bool {
        let current = self.workload(&task.id.workload).is_some_and(|w| w.revision == task.revision);
        current && self.has_ended(task)
    }

    /// Whether a task belongs to its node: its workload is a daemon.
    pub fn is_seated(&self, task: &Task) -> bool {
        self.workload(&task.id.workload).is_some_and(|workload| workload.spec.kind == WorkloadKind::Daemon)
    }

    /// Whether a workload wants a task in this slot.
    pub(crate) fn is_wanted(&self, slot: &TaskId) -> bool {
        self.workload(&slot.workload).is_some_and(|workload| workload.wants(slot.slot))
    }

    /// Whether a task waits for a node: its workload wants it, and nobody may run it.
    pub fn is_waiting(&self, task: &Task) -> bool {
        self.is_wanted(&task.id) && self.is_vacant(task) && !self.is_done(task)
    }

    /// Whether a node was deleted and can be forgotten: nothing that may come of what it did is still open.
    pub(crate) fn has_left(&self, node: &Node) -> bool {
        let open = |m: &Migration| match m.is_undecided() {
            true => m.source == node.name || m.target == node.name,
            // The target is about to say that the memory is lost.
            false => m.source == node.name && m.lends(),
        };
        node.deleting && node.liveness == Liveness::Lost && !self.migrations().values().any(open)
    }

    /// What was said and promised along with the right to run a task.
    pub fn grants(&self) -> &Grants {
        &self.tables.grants
    }

    /// All nodes.
    pub fn nodes(&self) -> &BTreeMap<NodeName, Node> {
        &self.tables.nodes
    }

    /// One node.
    pub fn node(&self, name: &NodeName) -> Option<&Node> {
        self.tables.nodes.get(name)
    }

    /// The number of a node's last session.
    pub fn session(&self, name: &NodeName) -> Option<u64> {
        self.tables.sessions.get(name).copied()
    }

    /// What is taken of a node: by the tasks it owns and by migrations that
    /// may come to it.
    pub fn used(&self, node: &NodeName) -> Amounts {
        self.usage.of_node(node).taken.amounts
    }

    /// What a task takes.
    pub fn needs(&self, task: &TaskId) -> Amounts {
        usage::needs_of(&self.tables, task)
    }

    /// What a task reserves of its node.
    pub(crate) fn claim<'a>(&'a self, task: &'a Task) -> Claim<'a> {
        Claim::of(&self.tables, task)
    }

    /// What is taken of a node, and by which tasks.
    pub fn usage(&self, node: &NodeName) -> &NodeUse {
        self.usage.of_node(node)
    }

    /// What is free on a node.
    pub fn free(&self, node: &Node) -> Amounts {
        node.about.room().minus(self.used(&node.name))
    }

    /// All migrations that are under way, and the last that ended.
    pub fn migrations(&self) -> &BTreeMap<MigrationId, Migration> {
        self.tables.migrations.records()
    }

    /// One migration.
    pub fn migration(&self, id: MigrationId) -> Option<&Migration> {
        self.tables.migrations.records().get(&id)
    }

    /// The members of a group, in the order of their numbers.
    pub fn group(&self, group: GroupId) -> impl Iterator<Item = &Migration> {
        self.migrations().values().filter(move |migration| migration.group == Some(group))
    }

    /// Whether a migration's source has nothing left of the task, though its
    /// target has not resumed it yet.
    pub fn is_cleaned(&self, id: MigrationId) -> bool {
        self.tables.migrations.is_cleaned(id)
    }

    /// The images the cluster has, by reference.
    pub fn images(&self) -> &BTreeMap<String, Image> {
        &self.tables.images
    }

    /// All checkpoints, those included that were deleted while others build
    /// on them.
    pub fn checkpoints(&self) -> &BTreeMap<CheckpointName, Checkpoint> {
        &self.tables.checkpoints
    }

    /// One checkpoint.
    pub fn checkpoint(&self, name: &CheckpointName) -> Option<&Checkpoint> {
        self.tables.checkpoints.get(name)
    }

    /// All volumes, and what nodes still have to remove of them.
    pub fn volumes(&self) -> &Volumes {
        &self.tables.volumes
    }

    /// One volume.
    pub fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.tables.volumes.records().get(id)
    }

    /// The volumes that go wherever a task goes: all of its slot, if its template has any.
    pub(crate) fn carried_volumes(&self, id: &TaskId) -> impl Iterator<Item = &Volume> + use<'_> {
        self.tables.carried_volumes(id)
    }

    /// Whether a node is in the cluster and isn't lost.
    pub(crate) fn is_ready(&self, node: &NodeName) -> bool {
        self.node(node).is_some_and(|node| node.liveness == Liveness::Ready)
    }

    /// The task that uses a volume: that of its slot, as long as some node may run it or its workload wants it. A task that waits
    /// for a node counts on its data, too.
    pub fn user_of_volume<'v>(&self, volume: &'v Volume) -> Option<&'v TaskId> {
        let slot = &volume.id.task;
        let wanted = self.is_wanted(slot);
        let runs = || self.task(slot).is_some_and(|task| !self.is_vacant(task));
        Some(slot).filter(|_| !volume.id.is_left_behind() && (wanted || runs()))
    }

    /// The nodes that are to have a checkpoint for its own sake.
    pub(crate) fn share(&self, checkpoint: &CheckpointName) -> &[NodeName] {
        self.shares.of_checkpoint(checkpoint)
    }

    /// The nodes that are to have an image for its own sake.
    pub(crate) fn keepers(&self, image: &Image) -> &[NodeName] {
        self.shares.of_image(&image.reference)
    }

    /// The workloads that may need something: all others have what they want.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &Workload> {
        self.progress.unsettled().iter().filter_map(|name| self.workload(name))
    }

    /// The tasks that nobody may run and that are wanted: those that wait for a node.
    pub fn waiting(&self) -> impl Iterator<Item = &Task> {
        self.unsettled().flat_map(|workload| self.waiting_of(workload))
    }

    /// The tasks of a workload that wait for a node.
    pub(crate) fn waiting_of<'a>(&'a self, workload: &'a Workload) -> impl Iterator<Item = &'a Task> {
        self.wanted_of(workload).filter(|task| self.is_vacant(task) && !self.is_done(task))
    }

    /// The tasks that a workload has and wants. Those that are surplus are left out.
    pub(crate) fn wanted_of<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl DoubleEndedIterator<Item = &'a Task> {
        self.tasks_of(&workload.name).filter(|task| workload.wants(task.id.slot))
    }

    /// What happened lately.
    pub fn events(&self) -> &Events {
        &self.tables.events
    }
}
