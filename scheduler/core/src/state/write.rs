//! All mutations of the cluster state. Each one keeps the indexes consistent, records the change
//! for watchers, and marks the affected nodes, whose assignments (what each must run and know) must
//! be sent again.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use dray_model::balancer::BalancerSettings;
use dray_model::devices::DeviceRange;
use dray_model::event::{Event, EventLevel};
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::image::Image;
use dray_model::maintenance::Maintenance;
use dray_model::spec::Template;
use dray_model::workload::WorkloadSettings;
use dray_model::{
    Checkpoint, DesiredState, Migration, Node, Task, TaskPhase, Volume, VolumeDir, VolumeId,
    Workload,
};
use imbl::OrdMap;

use super::events::EventObject;
use super::{AddressPool, ClusterIdentity, EpochGrants, ReplyCache, State, StateTables, hosts};
use crate::membership::Members;
use crate::outcome::{AffectedNodes, Change};
use crate::trust::Trust;
use crate::version::ClusterVersion;
use crate::witness::WitnessSets;

impl State {
    /// Sets the user to whom subsequent events are attributed.
    pub(crate) fn set_user(&mut self, user: Option<String>) {
        self.user = user;
    }

    /// Returns the user whose command is being applied.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Sets the workloads that the transaction in progress applies; see
    /// [`State::expects_workload`].
    pub(crate) fn set_upcoming(&mut self, workloads: BTreeSet<WorkloadName>) {
        self.upcoming = workloads;
    }

    pub(crate) fn begin(&mut self, index: u64, now_ms: u64) {
        self.tables.applied = index;
        self.tables.clock_ms = self.tables.clock_ms.max(now_ms);
    }

    /// Returns the objects that the current command has changed so far, possibly with duplicates.
    pub(crate) fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.sort();
        changes.dedup();
        changes
    }

    /// Returns the nodes whose assignments must be sent again, because of changes to the cluster
    /// state since the last call.
    pub(crate) fn take_affected(&mut self) -> AffectedNodes {
        std::mem::take(&mut self.affected)
    }

    pub(crate) fn set_cluster_version(&mut self, version: ClusterVersion) {
        self.tables.cluster_version = version;
        self.affected = AffectedNodes::all();
    }

    /// Edits the set of witness nodes, which a node agent asks before it renews its own tasks'
    /// leases while there is no Raft leader.
    pub(crate) fn edit_witnesses(&mut self, edit: impl FnOnce(&mut WitnessSets)) {
        let before = self.witnesses().since();
        edit(&mut self.tables.witness_sets);
        self.affected.all |= self.witnesses().since() != before;
    }

    pub(crate) fn set_members(&mut self, members: Members) {
        self.tables.members = members;
        self.affected.all = true;
    }

    pub(crate) fn trust_mut(&mut self) -> &mut Trust {
        &mut self.tables.trust
    }

    pub(crate) fn set_balancer(&mut self, settings: BalancerSettings) {
        self.tables.balancer = settings;
    }

    pub(crate) fn set_maintenance(&mut self, maintenance: Maintenance) {
        // The step decides whether the node refuses connections. No turn starts with a refusal, so
        // the next node is unaffected.
        let node = self.open_maintenance().and_then(Maintenance::current).cloned();
        self.affected.nodes.extend(node);
        self.tables.maintenance = Some(maintenance.into());
    }

    pub(crate) fn identity_mut(&mut self) -> &mut ClusterIdentity {
        &mut self.tables.identity
    }

    /// Ensures that all future fencing epochs, migration IDs and volume generations are above
    /// `floor`.
    pub(crate) fn skip_ids_below(&mut self, floor: u64) {
        self.tables.fencing_epochs.skip_below(floor);
        self.tables.migrations.count = self.tables.migrations.count.max(floor);
        super::edit_all(&mut self.tables.volumes.records, |volume| {
            volume.generation = volume.generation.max(floor)
        });
    }

    /// Replaces the tables, and rebuilds the indexes. Adoption uses this when it merges the nodes'
    /// reports into a restored state. Watchers are told what differs, and every node is sent its
    /// assignment again.
    pub(crate) fn replace_tables(&mut self, tables: StateTables) {
        let old = &self.tables;
        let mut changes = std::mem::take(&mut self.changes);
        changes.extend(changed_keys(&old.workloads, &tables.workloads).map(Change::Workload));
        changes.extend(changed_keys(&old.tasks, &tables.tasks).map(Change::Task));
        changes.extend(changed_keys(&old.nodes, &tables.nodes).map(Change::Node));
        changes.extend(
            changed_keys(&old.migrations.records, &tables.migrations.records)
                .map(Change::Migration),
        );
        changes.extend(changed_keys(&old.images, &tables.images).map(Change::Image));
        changes.extend(changed_keys(&old.checkpoints, &tables.checkpoints).map(Change::Checkpoint));
        changes.extend(
            changed_keys(&old.volumes.records, &tables.volumes.records)
                .map(|id| Change::Volume(Box::new(id))),
        );
        changes.extend(changed_keys(&old.objects, &tables.objects).map(Change::Object));

        let user = self.user.take();
        let affected = AffectedNodes::all();
        *self = State { changes, affected, user, ..State::from_tables(tables) };
    }

    pub(crate) fn addresses_mut(&mut self) -> &mut AddressPool {
        &mut self.tables.addresses
    }

    /// Allocates a service IP, or returns `None` if the range is exhausted. A recreated workload
    /// gets its previous IP, because clients cache it.
    pub(crate) fn allocate_service_ip(&mut self, name: &WorkloadName) -> Option<Ipv4Addr> {
        self.tables.service_addresses.allocate_for(name.as_str())
    }

    pub(crate) fn epoch_grants_mut(&mut self) -> &mut EpochGrants {
        &mut self.tables.fencing_epochs
    }

    pub(crate) fn requests_mut(&mut self) -> &mut ReplyCache {
        &mut self.tables.requests
    }

    /// Creates or updates a workload. A new revision's template is pinned to the current image
    /// digests and secret values.
    pub(crate) fn put_workload(&mut self, mut workload: Workload) {
        let name = workload.name.clone();
        self.store_template_if_new(&workload);
        // Only the revision's template is pinned to secret values. A spec restored from a
        // checkpoint arrives with such pins, so strip them. Its image digests stay.
        workload.spec.template = workload.spec.template.without_pins();
        self.reindex_claims_and_hosts(&workload);

        let settings = Arc::new(workload.settings());
        let replication = workload.spec.template.replication();
        let replaced = self.tables.workloads.insert(name.clone(), workload.into());
        if replaced.as_ref().and_then(|old| old.spec.template.replication()) != replication {
            self.affect_volume_nodes(&name);
        }
        self.put_workload_settings(&name, settings);

        self.progress.recount(&self.tables, &name);
        self.prune_templates(&name);

        // Migration targets receive the workload's node loss policy, which may have changed.
        self.affect_migration_nodes(|migration| migration.task.workload == name);
        // A pruned template may have been the last user of an image whose name now refers to other
        // content. The nodes that store such an image need a new assignment to drop it.
        self.affect_superseded_image_holders();
        self.changes.push(Change::Workload(name));
    }

    /// Stores the template of a workload's revision, pinned to the current image digests and secret
    /// values, unless the revision already has one.
    fn store_template_if_new(&mut self, workload: &Workload) {
        if self.template(&workload.name, workload.revision).is_some() {
            return;
        }

        let template = self.with_images_pinned(&self.with_secrets_pinned(&workload.spec.template));
        self.put_template(&workload.name, workload.revision, template.into());
    }

    /// Updates the indexes that derive from a workload's spec. The old workload must still be in
    /// the table.
    fn reindex_claims_and_hosts(&mut self, workload: &Workload) {
        let old = self.tables.workloads.get(&workload.name).map(Arc::as_ref);
        self.claims.update(&workload.name, old, Some(workload));
        if let Some(old) = old {
            hosts::remove(&mut self.hosts, old);
        }
        hosts::add(&mut self.hosts, workload);
    }

    /// Stores the settings that the assignments of a workload's nodes share, and marks those nodes
    /// if the settings have changed.
    fn put_workload_settings(&mut self, name: &WorkloadName, settings: Arc<WorkloadSettings>) {
        if self.settings.get(name) == Some(&settings) {
            return;
        }

        self.settings.insert(name.clone(), settings);
        let nodes: Vec<NodeName> =
            self.tasks_of(name).filter_map(|task| task.node.clone()).collect();
        self.affected.nodes.extend(nodes);
    }

    /// Gives a workload's tasks on ready nodes at least this lease.
    pub(crate) fn lengthen_leases(&mut self, name: &WorkloadName, lease_ms: u64) {
        let reachable =
            self.tasks_of(name).filter(|task| self.node_of(task).is_some_and(Node::is_ready));
        for task in reachable.cloned().collect::<Vec<_>>() {
            if self.tables.fencing_epochs.lengthen(&task.id, lease_ms) {
                self.affect_task(&task);
            }
        }
    }

    /// Stores or replaces the template of a workload revision, with the pins that it already has.
    /// For a new revision, call this before [`Self::put_workload`], which would otherwise pin the
    /// current image digests and secret values.
    pub(crate) fn put_template(
        &mut self,
        name: &WorkloadName,
        revision: u64,
        template: Arc<Template>,
    ) {
        self.tables.templates.entry(name.clone()).or_default().insert(revision, template);
    }

    /// Updates a revision's template in place, without restarting its tasks.
    pub(crate) fn update_template_in_place(
        &mut self,
        name: &WorkloadName,
        revision: u64,
        to: &Template,
    ) {
        let Some(current) = self.template(name, revision) else { return };
        let updated = current.updated_in_place(to);

        let tasks: Vec<Task> =
            self.tasks_of(name).filter(|task| task.revision == revision).cloned().collect();
        let migrations =
            self.migrations().values().filter(|migration| migration.task.workload == *name);
        let migrations: Vec<Migration> = migrations.cloned().collect();

        // What tasks and migrations reserve on a node is computed from the template. It is
        // therefore subtracted under the old template, and added again under the new one.
        for task in &tasks {
            self.usage.drop_task(&self.tables, task);
        }
        for migration in &migrations {
            self.usage.drop_migration(&self.tables, migration);
        }

        self.put_template(name, revision, updated.into());

        for task in &tasks {
            self.usage.count_task(&self.tables, task);
        }
        for migration in &migrations {
            self.usage.count_migration(&self.tables, migration);
        }

        for task in &tasks {
            self.affect_task(task);
        }
    }

    pub(crate) fn remove_workload(&mut self, name: &WorkloadName) {
        self.reserve_name(name);
        let removed =
            self.tables.workloads.remove(name).inspect(|old| hosts::remove(&mut self.hosts, old));
        self.claims.update(name, removed.as_deref(), None);
        if let Some(ip) = removed.and_then(|workload| workload.service_ip) {
            self.tables.service_addresses.retain_for(name.as_str(), ip);
        }

        self.tables.templates.remove(name);
        self.settings.remove(name);
        self.affect_volume_nodes(name);
        self.progress.recount(&self.tables, name);
        self.affect_superseded_image_holders();

        self.changes.push(Change::Workload(name.clone()));
    }

    fn prune_templates(&mut self, name: &WorkloadName) {
        let Some(templates) = self.tables.templates.get(name) else { return };
        let unused: Vec<u64> = templates
            .keys()
            .copied()
            .filter(|revision| !self.needs_template(name, *revision))
            .collect();

        // Only a real change is written, because any write copies the tree nodes that a clone
        // shares.
        if !unused.is_empty()
            && let Some(templates) = self.tables.templates.get_mut(name)
        {
            templates.retain(|revision, _| !unused.contains(revision));
        }
    }

    /// Whether a revision is current, is in the workload's history, or still has a task.
    fn needs_template(&self, name: &WorkloadName, revision: u64) -> bool {
        let is_known = self.workload(name).is_some_and(|workload| {
            workload.revision == revision || workload.revisions.contains_key(&revision)
        });
        is_known || self.progress.has_revision(name, revision)
    }

    /// Creates or updates a task.
    pub(crate) fn put_task(&mut self, mut task: Task) {
        let stored = self.tables.tasks.get(&task.id).cloned();
        let old = stored.as_deref();
        self.intern_names(&mut task);
        self.set_derived_fields(&mut task, old);
        self.reindex_task(old, &task);

        if let Some(old) = old
            && old.floating_ip != task.floating_ip
        {
            self.release_floating_ip(old);
        }

        // A status change that only confirms the assignment doesn't affect any node.
        if old.is_none_or(|old| assignment_fields(old) != assignment_fields(&task)) {
            if let Some(old) = old {
                self.affect_task(old);
            }
            self.affect_task(&task);
        }

        let id = task.id.clone();
        let is_new_revision = old.is_some_and(|old| old.revision != task.revision);
        self.tables.tasks.insert(id.clone(), task.into());

        // The task may have been the last user of its old revision's template and images.
        if is_new_revision {
            self.prune_templates(&id.workload);
            self.affect_superseded_image_holders();
        }

        self.changes.push(Change::Task(id));
    }

    /// Sets the fields of a task that follow from how it differs from its previous record.
    fn set_derived_fields(&self, task: &mut Task, old: Option<&Task>) {
        // A user's pause ends with the processes that it has paused.
        let keeps_pause = old.is_some_and(|old| task.keeps_pause_of(old));
        task.paused &= keeps_pause;

        // `stop_index` is the log index at which the task was first told to stop, or zero.
        task.stop_index = match task.desired {
            DesiredState::Stop if task.stop_index == 0 => self.tables.applied,
            DesiredState::Stop => task.stop_index,
            DesiredState::Run => 0,
        };

        task.observed.last_transition_ms = match old {
            Some(old) if !is_transition(old, task) => old.observed.last_transition_ms,
            Some(_) | None => self.tables.clock_ms,
        };
    }

    /// Replaces the old record's share of each index with the new one's.
    fn reindex_task(&mut self, old: Option<&Task>, new: &Task) {
        if let Some(old) = old {
            self.usage.drop_task(&self.tables, old);
            self.progress.drop_task(&self.tables, old);
        }

        let old_devices = old.map(|old| old.devices).unwrap_or_default();
        self.usage.devices.update(&new.id, old_devices, new.devices);
        self.usage.count_task(&self.tables, new);
        self.progress.count_task(&self.tables, new);

        if new.restore.is_some() {
            self.restoring.insert(new.id.clone());
        } else {
            self.restoring.remove(&new.id);
        }
    }

    /// Replaces the names that a task has from a command by equal ones from the tables, so that a
    /// name is in memory once, and not once for each task.
    fn intern_names(&self, task: &mut Task) {
        if let Some(workload) = self.workload(&task.id.workload) {
            task.id.workload = workload.name.clone();
        }
        if let Some(node) = self.node_of(task) {
            task.node = Some(node.name.clone());
        }
    }

    /// Edits a task. Does nothing if the task doesn't exist.
    pub(crate) fn edit_task(&mut self, id: &TaskId, edit: impl FnOnce(&mut Task)) {
        if let Some(mut task) = self.task(id).cloned() {
            edit(&mut task);
            self.put_task(task);
        }
    }

    /// Removes a task, frees its IP address, and ensures that its fencing epochs are never reused.
    pub(crate) fn remove_task(&mut self, id: &TaskId) {
        let Some(task) = self.task(id).cloned() else { return };
        self.usage.drop_task(&self.tables, &task);
        self.progress.drop_task(&self.tables, &task);
        self.affect_task(&task);
        self.tables.tasks.remove(id);
        self.restoring.remove(id);
        self.usage.devices.update(id, task.devices, DeviceRange::default());
        self.tables.addresses.release(task.ip);
        self.release_floating_ip(&task);
        self.tables.fencing_epochs.retire(id);
        self.prune_templates(&id.workload);
        self.affect_superseded_image_holders();

        self.changes.push(Change::Task(id.clone()));
    }

    fn release_floating_ip(&mut self, task: &Task) {
        /// More would give more returning tasks their old address, but each release searches the
        /// list.
        const REMEMBERED_MAX: usize = 256;

        let Some(ip) = task.floating_ip else { return };
        let released = Arc::make_mut(&mut self.tables.released_floating_ips);
        released.retain(|(address, _)| *address != ip.address);
        released.push((ip.address, task.id.clone()));
        if released.len() > REMEMBERED_MAX {
            released.remove(0);
        }
    }

    /// Creates or updates a node.
    pub(crate) fn put_node(&mut self, node: Node) {
        let name = node.name.clone();
        let liveness = node.liveness;
        let addresses = addresses_of(&node);
        let old = self.tables.nodes.insert(name.clone(), node);
        if old.as_ref().is_none_or(|old| old.liveness != liveness) {
            self.reindex_node(&name);
        }

        if old.is_none_or(|old| addresses_of(&old) != addresses) {
            self.affect_replication_sources(&name);
            self.affected.all |= self.witnesses().contains(&name);
            self.affected.checkpoints = true;
        }

        self.affect_node(&name);
        self.changes.push(Change::Node(name));
    }

    /// Tells watchers that a node's tasks look different, although their records haven't changed.
    pub(crate) fn announce_tasks_on(&mut self, name: &NodeName) {
        self.changes.extend(self.usage.of_node(name).tasks.iter().cloned().map(Change::Task));
    }

    /// Edits a node. Does nothing if the node doesn't exist.
    pub(crate) fn edit_node(&mut self, name: &NodeName, edit: impl FnOnce(&mut Node)) {
        if let Some(mut node) = self.node(name).cloned() {
            edit(&mut node);
            self.put_node(node);
        }
    }

    pub(crate) fn remove_node(&mut self, node: &Node) {
        self.tables.nodes.remove(&node.name);
        self.tables.sessions.remove(&node.name);
        self.tables.addresses.retain_for(node.name.as_str(), node.overlay_ip);
        self.reindex_node(&node.name);
        self.affected.all |= self.witnesses().contains(&node.name);
        self.affect_node(&node.name);
        self.changes.push(Change::Node(node.name.clone()));
    }

    /// Updates the cluster state's indexes after a node's liveness changed or it was removed. Other
    /// nodes may have to take over storing its container images and checkpoints.
    fn reindex_node(&mut self, name: &NodeName) {
        self.progress.recount_all(&self.tables, &self.usage.of_node(name).tasks);
        let affected = self.keepers.update_node(&self.tables, name);
        self.affected.nodes.extend(affected);
        self.affected.checkpoints = true;
    }

    /// Starts a new session for a node's agent when it registers. The session ID is the current
    /// Raft log index.
    pub(crate) fn start_session(&mut self, name: &NodeName) -> u64 {
        let session = self.tables.applied;
        self.tables.sessions.insert(name.clone(), session);
        session
    }

    pub(crate) fn next_migration(&mut self) -> MigrationId {
        self.tables.migrations.count += 1;
        MigrationId(self.tables.migrations.count)
    }

    /// Creates or updates a migration.
    pub(crate) fn put_migration(&mut self, migration: Migration) {
        if let Some(old) = self.migration(migration.id).cloned() {
            self.usage.drop_migration(&self.tables, &old);
        }

        self.usage.count_migration(&self.tables, &migration);
        self.changes.push(Change::Migration(migration.id));
        let id = migration.id;
        let group = migration.group;
        self.affected.nodes.extend([migration.source.clone(), migration.target.clone()]);

        let forgotten = self.tables.migrations.put(migration);
        self.changes.extend(forgotten.map(Change::Migration));

        // A migration group is frozen together, so the nodes of every member need this update.
        self.affect_migration_nodes(|other| {
            other.id == id || (group.is_some() && other.group == group)
        });
    }

    pub(crate) fn mark_cleaned(&mut self, id: MigrationId) {
        self.tables.migrations.cleaned.insert(id);
    }

    /// Creates or updates a container image's record. Task templates that refer to the image
    /// without a digest are pinned to its digest.
    pub(crate) fn put_image(&mut self, image: Image) {
        for (name, revisions) in &self.tables.templates.clone() {
            let uses = |template: &Template| template.images().any(|used| used == image.reference);
            for (revision, template) in revisions.iter().filter(|(_, template)| uses(template)) {
                let mut template = Template::clone(template);
                let containers = template.containers.iter_mut();
                for one in containers.filter(|one| one.image == image.reference) {
                    one.image = image.pinned();
                }
                self.put_template(name, *revision, template.into());
            }
        }

        let reference = image.reference.clone();
        self.tables.images.insert(reference.clone(), image);
        self.keepers.update_image(&self.tables, &reference);
        self.affected.all = true;

        self.changes.push(Change::Image(reference));
    }

    /// Records whether a node holds a container image. Only that node's assignment is sent again,
    /// unless no node holds the image anymore, in which case the image is removed.
    pub(crate) fn set_holder(&mut self, reference: &str, node: &NodeName, has: bool) {
        let Some(image) = self.tables.images.get_mut(reference) else { return };
        let changed =
            if has { image.holders.insert(node.clone()) } else { image.holders.remove(node) };
        if image.holders.is_empty() {
            // No node could fetch the image anymore.
            self.remove_image(reference);
        } else if changed {
            self.affected.nodes.insert(node.clone());
            self.changes.push(Change::Image(reference.to_owned()));
        }
    }

    pub(crate) fn remove_image(&mut self, reference: &str) {
        self.tables.images.remove(reference);
        self.keepers.update_image(&self.tables, reference);
        self.affected.all = true;
        self.changes.push(Change::Image(reference.to_owned()));
    }

    /// Creates or updates a volume.
    pub(crate) fn put_volume(&mut self, volume: Volume) {
        self.affect_volume(&volume);
        self.uncount_volume(&volume.id);
        self.usage.count_volume(&volume);
        self.tables.volumes.records.insert(volume.id.clone(), volume);
    }

    /// Removes a volume's record. Its node keeps the data until it is told to discard the
    /// directory.
    pub(crate) fn remove_volume(&mut self, id: &VolumeId) {
        self.uncount_volume(id);
        if let Some(volume) = self.tables.volumes.records.remove(id) {
            self.affect_volume(&volume);
        }
    }

    fn uncount_volume(&mut self, id: &VolumeId) {
        if let Some(old) = self.tables.volumes.records().get(id) {
            self.usage.drop_volume(old);
            self.affected.nodes.insert(old.node.clone());
            self.affected.nodes.extend(old.replicas().map(|copy| copy.node.clone()));
            self.affected.nodes.extend(old.bases.iter().map(|base| base.node.clone()));
        }
    }

    /// Instructs a node to remove a volume directory. Does nothing if the node has left the
    /// cluster.
    pub(crate) fn discard_volume(&mut self, node: &NodeName, dir: VolumeDir) {
        if self.node(node).is_some() {
            self.tables.volumes.discarded.entry(node.clone()).or_default().insert(dir);
            self.affected.nodes.insert(node.clone());
        }
    }

    /// Records that a node has removed a discarded volume directory.
    pub(crate) fn volume_discarded(&mut self, node: &NodeName, dir: &VolumeDir) {
        let Some(dirs) = self.tables.volumes.discarded.get_mut(node) else { return };
        if dirs.remove(dir) {
            self.affected.nodes.insert(node.clone());
        }
        if dirs.is_empty() {
            self.forget_discarded_volumes(node);
        }
    }

    pub(crate) fn forget_discarded_volumes(&mut self, node: &NodeName) {
        self.tables.volumes.discarded.remove(node);
    }

    /// Marks the nodes that hold a workload's volumes as needing a new assignment, because the
    /// assignment includes the replication interval.
    fn affect_volume_nodes(&mut self, workload: &WorkloadName) {
        let theirs = self.tables.volumes.of_workload(workload);
        self.affected.nodes.extend(theirs.map(|volume| volume.node.clone()));
    }

    /// Marks the nodes that replicate volumes to node `name` as needing a new assignment, because
    /// the assignment includes that node's address.
    fn affect_replication_sources(&mut self, name: &NodeName) {
        let volumes = self.tables.volumes.records().values();
        let copied =
            volumes.filter(|volume| volume.replica.as_ref().is_some_and(|copy| copy.node == *name));
        self.affected.nodes.extend(copied.map(|volume| volume.node.clone()));
    }

    /// Marks as needing a new assignment: a volume's node, its replica's node, and the nodes that
    /// its task is migrating between.
    fn affect_volume(&mut self, volume: &Volume) {
        self.affected.nodes.insert(volume.node.clone());
        self.affected.nodes.extend(volume.replicas().map(|copy| copy.node.clone()));
        self.affected.nodes.extend(volume.bases.iter().map(|base| base.node.clone()));
        self.affect_migration_nodes(|migration| migration.task == volume.id.task);
        self.changes.push(Change::Volume(Box::new(volume.id.clone())));
    }

    /// Creates or updates a checkpoint.
    pub(crate) fn put_checkpoint(&mut self, checkpoint: Checkpoint) {
        let name = checkpoint.name.clone();
        self.tables.checkpoints.insert(name.clone(), checkpoint);
        self.checkpoint_changed(name);
    }

    pub(crate) fn remove_checkpoint(&mut self, name: &CheckpointName) {
        self.tables.checkpoints.remove(name);
        self.checkpoint_changed(name.clone());
    }

    fn checkpoint_changed(&mut self, name: CheckpointName) {
        self.keepers.update_checkpoint(&self.tables, &name);
        self.affected.checkpoints = true;
        self.affect_superseded_image_holders();
        self.changes.push(Change::Checkpoint(name));
    }

    /// Marks a task's node, and the nodes that the task is migrating between, as needing a new
    /// assignment from the leader.
    pub(super) fn affect_task(&mut self, task: &Task) {
        self.affected.nodes.extend(task.node.clone());
        // The node that replicates the slot's volumes must learn when they become idle. After a
        // failover, it isn't the task's node.
        let replicated =
            self.tables.volumes.of_slot(&task.id).filter(|volume| volume.replica.is_some());
        self.affected.nodes.extend(replicated.map(|volume| volume.node.clone()));
        self.affected.checkpoints |= task.restore.is_some();

        self.affect_migration_nodes(|migration| migration.task == task.id);
    }

    /// Marks a node, and its peers in unfinished migrations, as needing a new assignment from the
    /// leader.
    fn affect_node(&mut self, name: &NodeName) {
        self.affected.nodes.insert(name.clone());
        self.affect_migration_nodes(|migration| {
            migration.source == *name || migration.target == *name
        });
    }

    fn affect_migration_nodes(&mut self, selects: impl Fn(&Migration) -> bool) {
        let open =
            self.tables.migrations.records.values().filter(|m| !m.phase.is_final() && selects(m));
        self.affected.nodes.extend(open.flat_map(|m| [m.source.clone(), m.target.clone()]));
    }

    /// Marks the nodes that store superseded container images (whose name now refers to other
    /// content) as needing a new assignment, so that they drop an image once it is unused. Such
    /// images are rare.
    fn affect_superseded_image_holders(&mut self) {
        for image in self.tables.images.values().filter(|image| image.is_superseded()) {
            let keepers = self.keepers.of_image(&image.reference);
            self.affected.nodes.extend(image.holders.iter().chain(keepers).cloned());
        }
    }

    /// Removes the events and migrations of an earlier namespace with this name.
    pub(crate) fn forget_history(&mut self, namespace: &str) {
        self.tables.events.forget(namespace, self.tables.applied);
        let forgotten = self.tables.migrations.forget(namespace);
        self.changes.extend(forgotten.into_iter().map(Change::Migration));
    }

    /// Records a user-visible event about something that went as expected.
    pub(crate) fn info(
        &mut self,
        object: &impl EventObject,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.event(EventLevel::Info, object, reason, message.into());
    }

    /// Records a user-visible event about something that may need attention.
    pub(crate) fn warn(
        &mut self,
        object: &impl EventObject,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.event(EventLevel::Warning, object, reason, message.into());
    }

    fn event<O: EventObject>(
        &mut self,
        level: EventLevel,
        object: &O,
        reason: &str,
        message: String,
    ) {
        let position = self.tables.events.push(Event {
            index: self.tables.applied,
            at_ms: self.tables.clock_ms,
            level,
            object: format!("{}{object}", O::PREFIX),
            reason: reason.to_owned(),
            message,
            by: self.user.clone().unwrap_or_default(),
            repeats: 0,
            first_ms: 0,
        });

        self.changes.push(Change::Event(position));
    }
}

fn changed_keys<'a, K: Ord + Clone, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = K> {
    old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).cloned()
}

/// Whether a task update is a status transition: the task became ready or unready, restarted, or
/// failed to start for the first time. The failure message persists while the node retries, so
/// retries don't count. Nor does the failure of a start that was already reported to be waiting for
/// a failing probe: that task has been failing since it began to start.
fn is_transition(old: &Task, new: &Task) -> bool {
    let is_ready = new.observed.is_ready();
    let fails = |task: &Task| task.observed.phase == TaskPhase::Failed;
    let is_another = old.revision != new.revision || old.epoch != new.epoch;
    is_ready != old.observed.is_ready()
        || new.observed.restarts > old.observed.restarts
        || (fails(new) && !fails(old) && old.observed.message.is_empty())
        || (is_another && !is_ready)
}

/// Returns the fields of a task that affect the assignments sent to nodes, to detect whether these
/// must be sent again.
fn assignment_fields(task: &Task) -> impl PartialEq + use<'_> {
    (
        &task.node,
        task.epoch,
        task.desired,
        task.paused,
        task.revision,
        &task.restore,
        task.observed.restarts,
        task.observed.phase == TaskPhase::Stopped,
        task.observed.phase == TaskPhase::Exited,
        task.ip,
    )
}

/// Returns the addresses of a node that are sent to other nodes.
fn addresses_of(node: &Node) -> impl PartialEq + use<> {
    (node.info.peer_address, node.info.underlay_ip, node.overlay_ip)
}
