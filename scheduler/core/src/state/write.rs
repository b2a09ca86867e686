//! The only ways to change the state. Each keeps the indexes true, notes the change for those who watch, and notes whom it
//! concerns: the nodes that have to be told something else from now on.

use super::{Addresses, Grants, Identity, Requests, State};
use crate::council::Councils;
use crate::level::Level;
use crate::outcome::{Change, Concerned};
use dray_model::balancer::BalancerSettings;
use dray_model::event::{Event, Level as Severity};
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::image::Image;
use dray_model::spec::Template;
use dray_model::{Checkpoint, Migration, Node, Task, TaskPhase, Volume, VolumeDir, VolumeId, Workload};
use std::net::Ipv4Addr;
use std::sync::Arc;

impl State {
    /// Names the user who causes all events from now on.
    pub(crate) fn set_user(&mut self, user: Option<String>) {
        self.user = user;
    }

    /// The user whose command is being applied.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    pub(crate) fn begin(&mut self, index: u64, now_ms: u64) {
        self.tables.applied = index;
        self.tables.clock_ms = self.tables.clock_ms.max(now_ms);
    }

    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.sort();
        changes.dedup();
        changes
    }

    /// Whom the changes since the last call concern.
    pub(crate) fn take_concerned(&mut self) -> Concerned {
        std::mem::take(&mut self.concerned)
    }

    pub(crate) fn set_level(&mut self, level: Level) {
        self.tables.level = level;
        self.concerned = Concerned::everyone();
    }

    /// Changes who answers when there is no leader.
    pub(crate) fn edit_councils(&mut self, edit: impl FnOnce(&mut Councils)) {
        let before = self.councils().since();
        edit(&mut self.tables.councils);
        self.concerned.everyone |= self.councils().since() != before;
    }

    pub(crate) fn set_balancer(&mut self, settings: BalancerSettings) {
        self.tables.balancer = settings;
    }

    pub(crate) fn identity_mut(&mut self) -> &mut Identity {
        &mut self.tables.identity
    }

    /// Gives out only epochs and migration ids above `floor` from now on.
    pub(crate) fn skip_ids_below(&mut self, floor: u64) {
        self.tables.grants.skip_below(floor);
        self.tables.migrations.skip_below(floor);
    }

    pub(crate) fn addresses_mut(&mut self) -> &mut Addresses {
        &mut self.tables.addresses
    }

    /// The address for a new service, if there is one left. A name gets the address that it has had, because clients keep it.
    pub(crate) fn allocate_service_address(&mut self, name: &WorkloadName) -> Option<Ipv4Addr> {
        self.tables.service_addresses.rejoin(name.as_str())
    }

    pub(crate) fn grants_mut(&mut self) -> &mut Grants {
        &mut self.tables.grants
    }

    pub(crate) fn requests(&self) -> &Requests {
        &self.tables.requests
    }

    pub(crate) fn requests_mut(&mut self) -> &mut Requests {
        &mut self.tables.requests
    }

    /// Writes a workload. The template of a new revision means what its image's name leads to now.
    pub(crate) fn put_workload(&mut self, mut workload: Workload) {
        let name = workload.name.clone();
        if self.template(&name, workload.revision).is_none() {
            let template = self.pinned(&self.with_secrets_pinned(&workload.spec.template));
            self.tables.templates.entry(name.clone()).or_default().insert(workload.revision, template.into());
        }
        // The spec of a checkpoint has pins. They hold for the first revision only.
        workload.spec.template = workload.spec.template.without_pins();
        match workload.spec.template.affinity.names_workloads() {
            true => self.neighborly.insert(name.clone()),
            false => self.neighborly.remove(&name),
        };
        let network = workload.spec.network();
        let replication = workload.spec.template.replication();
        let old = self.tables.workloads.insert(name.clone(), workload);
        if old.as_ref().and_then(|old| old.spec.template.replication()) != replication {
            self.concern_volumes_of(&name);
        }
        if old.is_none_or(|old| old.spec.network() != network) {
            let nodes: Vec<NodeName> = self.tasks_of(&name).filter_map(|task| task.node.clone()).collect();
            self.concerned.nodes.extend(nodes);
        }
        self.progress.recount(&self.tables, &name);
        self.forget_unused_templates(&name);
        // Its migrations' targets are told what becomes of the task if they are lost.
        self.concern_movers(|migration| migration.task.workload == name);
        self.concern_keepers_of_former_images();
        self.changes.push(Change::Workload(name));
    }

    /// Writes the template of a revision that is as an earlier one, before its workload is written. It means the same content
    /// of its image.
    pub(crate) fn keep_template(&mut self, name: &WorkloadName, revision: u64, template: Arc<Template>) {
        self.tables.templates.entry(name.clone()).or_default().insert(revision, template);
    }

    /// Changes the template of a revision so that its tasks run on.
    pub(crate) fn adjust_template(&mut self, name: &WorkloadName, revision: u64, to: &Template) {
        let Some(adjusted) = self.template(name, revision).map(|present| present.adjusted(to)) else {
            return;
        };
        let tasks: Vec<Task> =
            self.tasks_of(name).filter(|task| task.revision == revision).cloned().collect();
        let moves = self.migrations().values().filter(|migration| migration.task.workload == *name);
        let moves: Vec<Migration> = moves.cloned().collect();
        tasks.iter().for_each(|task| self.usage.drop_task(&self.tables, task));
        moves.iter().for_each(|migration| self.usage.drop_migration(&self.tables, migration));
        self.keep_template(name, revision, adjusted.into());
        tasks.iter().for_each(|task| self.usage.count_task(&self.tables, task));
        moves.iter().for_each(|migration| self.usage.count_migration(&self.tables, migration));
        tasks.iter().for_each(|task| self.concern_task(task));
    }

    pub(crate) fn remove_workload(&mut self, name: &WorkloadName) {
        let removed = self.tables.workloads.remove(name);
        if let Some(ip) = removed.and_then(|workload| workload.service_ip) {
            self.tables.service_addresses.leave(name.as_str(), ip);
        }
        self.tables.templates.remove(name);
        self.neighborly.remove(name);
        self.concern_volumes_of(name);
        self.progress.recount(&self.tables, name);
        self.concern_keepers_of_former_images();
        self.changes.push(Change::Workload(name.clone()));
    }

    fn forget_unused_templates(&mut self, name: &WorkloadName) {
        let workload = self.tables.workloads.get(name);
        let is_known = |revision: u64| {
            workload.is_some_and(|w| w.revision == revision || w.revisions.contains_key(&revision))
        };
        let progress = &self.progress;
        if let Some(templates) = self.tables.templates.get_mut(name) {
            templates.retain(|revision, _| is_known(*revision) || progress.has_revision(name, *revision));
        }
    }

    /// Writes a task, new or changed.
    pub(crate) fn put_task(&mut self, mut task: Task) {
        let old = self.tables.tasks.get(&task.id).cloned();
        task.paused &= old.as_ref().is_some_and(|old| task.keeps_pause_of(old));
        let turned_ms = old.as_ref().filter(|old| !has_turned(old, &task)).map(|old| old.observed.turned_ms);
        task.observed.turned_ms = turned_ms.unwrap_or(self.tables.clock_ms);
        let same = old.as_ref().is_some_and(|old| told_of(old) == told_of(&task));
        if let Some(old) = &old {
            self.usage.drop_task(&self.tables, old);
            self.progress.drop_task(&self.tables, old);
        }
        self.usage.count_task(&self.tables, &task);
        self.progress.count_task(&self.tables, &task);
        // That a node did what it was told is no news for it.
        if !same {
            old.iter().for_each(|old| self.concern_task(old));
            self.concern_task(&task);
        }
        let id = task.id.clone();
        match task.restore.is_some() {
            true => self.restoring.insert(id.clone()),
            false => self.restoring.remove(&id),
        };
        let replaced = old.is_some_and(|old| old.revision != task.revision);
        self.tables.tasks.insert(id.clone(), task);
        if replaced {
            self.forget_unused_templates(&id.workload);
            self.concern_keepers_of_former_images();
        }
        self.changes.push(Change::Task(id));
    }

    /// Changes a task that exists.
    pub(crate) fn edit_task(&mut self, id: &TaskId, edit: impl FnOnce(&mut Task)) {
        if let Some(mut task) = self.task(id).cloned() {
            edit(&mut task);
            self.put_task(task);
        }
    }

    /// Forgets a task, frees its address, and sees to it that its epochs are
    /// never given out again.
    pub(crate) fn remove_task(&mut self, id: &TaskId) {
        let Some(task) = self.task(id).cloned() else { return };
        self.usage.drop_task(&self.tables, &task);
        self.progress.drop_task(&self.tables, &task);
        self.concern_task(&task);
        self.tables.tasks.remove(id);
        self.restoring.remove(id);
        self.tables.addresses.release(task.ip);
        self.tables.grants.retire(id);
        self.forget_unused_templates(&id.workload);
        self.concern_keepers_of_former_images();
        self.changes.push(Change::Task(id.clone()));
    }

    /// Writes a node, new or changed.
    pub(crate) fn put_node(&mut self, node: Node) {
        let name = node.name.clone();
        let (liveness, addresses) = (node.liveness, addresses_of(&node));
        let old = self.tables.nodes.insert(name.clone(), node);
        if old.as_ref().is_none_or(|old| old.liveness != liveness) {
            self.share_anew(&name);
        }
        if old.is_none_or(|old| addresses_of(&old) != addresses) {
            self.concern_copied_to(&name);
            self.concerned.everyone |= self.councils().seats(&name);
            self.concerned.duties = true;
        }
        self.concern_node(&name);
        self.changes.push(Change::Node(name));
    }

    /// Changes a node that exists.
    pub(crate) fn edit_node(&mut self, name: &NodeName, edit: impl FnOnce(&mut Node)) {
        if let Some(mut node) = self.node(name).cloned() {
            edit(&mut node);
            self.put_node(node);
        }
    }

    pub(crate) fn remove_node(&mut self, node: &Node) {
        self.tables.nodes.remove(&node.name);
        self.tables.sessions.remove(&node.name);
        self.tables.addresses.leave(node.name.as_str(), node.overlay_ip);
        self.share_anew(&node.name);
        self.concerned.everyone |= self.councils().seats(&node.name);
        self.concern_node(&node.name);
        self.changes.push(Change::Node(node.name.clone()));
    }

    /// A node came or went: others may have to keep what it would.
    fn share_anew(&mut self, name: &NodeName) {
        self.progress.recount_all(&self.tables, &self.usage.of_node(name).tasks);
        let concerned = self.shares.update_node(&self.tables, name);
        self.concerned.nodes.extend(concerned);
        self.concerned.duties = true;
    }

    /// Begins a session of a node, numbered by the log.
    pub(crate) fn begin_session(&mut self, name: &NodeName) -> u64 {
        let session = self.tables.applied;
        self.tables.sessions.insert(name.clone(), session);
        session
    }

    pub(crate) fn next_migration(&mut self) -> MigrationId {
        self.tables.migrations.number()
    }

    /// Writes a migration, new or changed.
    pub(crate) fn put_migration(&mut self, migration: Migration) {
        if let Some(old) = self.migration(migration.id).cloned() {
            self.usage.drop_migration(&self.tables, &old);
        }
        self.usage.count_migration(&self.tables, &migration);
        self.changes.push(Change::Migration(migration.id));
        let (id, group) = (migration.id, migration.group);
        self.concerned.nodes.extend([migration.source.clone(), migration.target.clone()]);
        let forgotten = self.tables.migrations.put(migration);
        self.changes.extend(forgotten.map(Change::Migration));
        // A group is frozen together: each member hears of the others.
        self.concern_movers(|other| other.id == id || (group.is_some() && other.group == group));
    }

    pub(crate) fn mark_cleaned(&mut self, id: MigrationId) {
        self.tables.migrations.mark_cleaned(id);
    }

    /// Writes an image, new or changed. Templates that have waited for its name mean it from now on.
    pub(crate) fn put_image(&mut self, image: Image) {
        let revisions = self.tables.templates.values_mut().flat_map(|revisions| revisions.values_mut());
        for template in revisions.filter(|template| template.images().any(|name| name == image.reference)) {
            let containers = Arc::make_mut(template).containers.iter_mut();
            containers.filter(|one| one.image == image.reference).for_each(|one| one.image = image.pinned());
        }
        let reference = image.reference.clone();
        self.tables.images.insert(reference.clone(), image);
        self.shares.update_image(&self.tables, &reference);
        self.concerned.everyone = true;
        self.changes.push(Change::Image(reference));
    }

    /// Notes that a node has an image, or no longer has it. That concerns no other node.
    pub(crate) fn set_holder(&mut self, reference: &str, node: &NodeName, has: bool) {
        let Some(image) = self.tables.images.get_mut(reference) else { return };
        let changed = if has { image.holders.insert(node.clone()) } else { image.holders.remove(node) };
        if image.holders.is_empty() {
            // Nobody could fetch it.
            self.remove_image(reference);
        } else if changed {
            self.concerned.nodes.insert(node.clone());
            self.changes.push(Change::Image(reference.to_owned()));
        }
    }

    pub(crate) fn remove_image(&mut self, reference: &str) {
        self.tables.images.remove(reference);
        self.shares.update_image(&self.tables, reference);
        self.concerned.everyone = true;
        self.changes.push(Change::Image(reference.to_owned()));
    }

    /// Writes a volume, new or changed.
    pub(crate) fn put_volume(&mut self, volume: Volume) {
        self.concern_volume(&volume);
        self.uncount_volume(&volume.id);
        self.usage.count_volume(&volume);
        self.tables.volumes.put(volume);
    }

    /// Forgets a volume. Its node keeps what it has until it is told to remove that.
    pub(crate) fn remove_volume(&mut self, id: &VolumeId) {
        self.uncount_volume(id);
        if let Some(volume) = self.tables.volumes.remove(id) {
            self.concern_volume(&volume);
        }
    }

    fn uncount_volume(&mut self, id: &VolumeId) {
        if let Some(old) = self.tables.volumes.records().get(id) {
            self.usage.drop_volume(old);
            self.concerned.nodes.insert(old.node.clone());
            self.concerned.nodes.extend(old.copy.iter().map(|copy| copy.node.clone()));
        }
    }

    /// Has a node remove a volume's directory. A node that has left the cluster isn't told anything.
    pub(crate) fn discard_volume(&mut self, node: &NodeName, dir: VolumeDir) {
        if self.node(node).is_some() {
            self.tables.volumes.discard(node, dir);
            self.concerned.nodes.insert(node.clone());
        }
    }

    /// Notes that a node no longer has a volume's directory that it was told to remove.
    pub(crate) fn volume_discarded(&mut self, node: &NodeName, dir: &VolumeDir) {
        if self.tables.volumes.discarded(node, dir) {
            self.concerned.nodes.insert(node.clone());
        }
    }

    pub(crate) fn forget_discarded_volumes(&mut self, node: &NodeName) {
        self.tables.volumes.forget_node(node);
    }

    /// The nodes that have a workload's volumes are told how often to replicate them.
    fn concern_volumes_of(&mut self, workload: &WorkloadName) {
        let theirs =
            self.tables.volumes.records().values().filter(|volume| volume.id.task.workload == *workload);
        self.concerned.nodes.extend(theirs.map(|volume| volume.node.clone()));
    }

    /// Nodes that send second copies to another one are told its address.
    fn concern_copied_to(&mut self, name: &NodeName) {
        let volumes = self.tables.volumes.records().values();
        let copied = volumes.filter(|volume| volume.copy.as_ref().is_some_and(|copy| copy.node == *name));
        self.concerned.nodes.extend(copied.map(|volume| volume.node.clone()));
    }

    /// A volume concerns its node, and those between which its task moves.
    fn concern_volume(&mut self, volume: &Volume) {
        self.concerned.nodes.insert(volume.node.clone());
        self.concerned.nodes.extend(volume.copy.iter().map(|copy| copy.node.clone()));
        self.concern_movers(|migration| migration.task == volume.id.task);
        self.changes.push(Change::Volume(volume.id.clone()));
    }

    /// Writes a checkpoint, new or changed.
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
        self.shares.update_checkpoint(&self.tables, &name);
        self.concerned.duties = true;
        self.concern_keepers_of_former_images();
        self.changes.push(Change::Checkpoint(name));
    }

    /// A task concerns its owner, and the nodes between which it moves.
    pub(super) fn concern_task(&mut self, task: &Task) {
        self.concerned.nodes.extend(task.node.clone());
        self.concerned.duties |= task.restore.is_some();
        self.concern_movers(|migration| migration.task == task.id);
    }

    /// A node concerns itself, and those that move tasks with it.
    fn concern_node(&mut self, name: &NodeName) {
        self.concerned.nodes.insert(name.clone());
        self.concern_movers(|migration| migration.source == *name || migration.target == *name);
    }

    fn concern_movers(&mut self, moves: impl Fn(&Migration) -> bool) {
        let open = self.tables.migrations.records().values().filter(|m| !m.phase.is_final() && moves(m));
        self.concerned.nodes.extend(open.flat_map(|m| [m.source.clone(), m.target.clone()]));
    }

    /// A former image is dropped once nothing needs it. There are few, and none most of the time.
    fn concern_keepers_of_former_images(&mut self) {
        for image in self.tables.images.values().filter(|image| image.is_former()) {
            let keepers = self.shares.of_image(&image.reference);
            self.concerned.nodes.extend(image.holders.iter().chain(keepers).cloned());
        }
    }

    /// Notes what happened, for people.
    pub(crate) fn event(&mut self, level: Severity, object: String, reason: &str, message: String) {
        let position = self.tables.events.push(Event {
            index: self.tables.applied,
            at_ms: self.tables.clock_ms,
            level,
            object,
            reason: reason.to_owned(),
            message,
            by: self.user.clone().unwrap_or_default(),
            repeats: 0,
            first_ms: 0,
        });
        self.changes.push(Change::Event(position));
    }
}

/// Whether a task begins to be ready, stops to be, begins anew, or can't be started for the first time. What is said of that stays
/// while its node tries again.
fn has_turned(old: &Task, new: &Task) -> bool {
    let is_ready = new.observed.is_ready();
    let fails = |task: &Task| task.observed.phase == TaskPhase::Failed;
    let is_another = old.revision != new.revision || old.epoch != new.epoch;
    is_ready != old.observed.is_ready()
        || new.observed.restarts > old.observed.restarts
        || (fails(new) && !fails(old) && old.observed.message.is_empty())
        || (is_another && !is_ready)
}

/// What nodes are told of a task.
fn told_of(task: &Task) -> impl PartialEq + use<'_> {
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

/// What other nodes are told of a node.
fn addresses_of(node: &Node) -> impl PartialEq + use<> {
    (node.about.peer_address, node.about.underlay_ip, node.overlay_ip)
}
