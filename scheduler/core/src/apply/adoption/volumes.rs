//! Decides which copy of each volume is current.
//!
//! This is part of the merge of the nodes' reports into a state that has lost log entries: `old` is
//! the state that the log gives, and `new` is the result. A task's assignment names its volumes.
//! For a volume that no task uses, only the nodes' disks are evidence. If that is ambiguous, the
//! volume is marked missing, so that no task starts with stale or empty data.
//!
//! - A node is *ahead* if it has acted on log entries that are lost.
//! - A *claim* is such a node's evidence that it had the right to run a task.
//! - A *candidate* is a directory on a node's disk that may be a volume's current copy.
//! - A *found volume* is a copy that no record lists. It is kept, and an admin can attach it.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{Assignment, VolumeAction};
use dray_model::volume::{PROJECT_LABEL, VolumeReplica};
use dray_model::{Epoch, NodeName, TaskId, Volume, VolumeDir, VolumeId, Workload};

use super::Adoption;
use super::tasks::{Claim, Claims};
use crate::apply::volume_expansion::expanded_for_mount;
use crate::outcome::Change;

/// A directory on a node's disk that may be the current copy of a volume.
#[derive(Debug, Clone, Copy)]
struct Candidate<'a> {
    node: &'a NodeName,
    dir: &'a VolumeDir,
    size_bytes: u64,
}

impl<'a> Adoption<'a> {
    /// Rebuilds the volume records: first those of the claimed tasks, then all others, then the
    /// replicas.
    pub(super) fn adopt_volumes(&mut self, claims: &Claims<'a>) {
        // The lost entries may have made a discarded directory the only current copy, so no
        // pending deletion is carried out.
        self.new.volumes.discarded.clear();

        // The claims replace whatever the log says about their tasks' volumes and directories.
        let claimed_dirs: BTreeSet<_> = claims
            .values()
            .flat_map(|claim| claim.task.volumes.iter().map(|assigned| &assigned.dir))
            .collect();
        for volume in self.old.volumes().records().values() {
            if claimed_dirs.contains(&volume.dir) || is_claimed(claims, &volume.id) {
                self.new.volumes.records.remove(&volume.id);
            }
        }

        for claim in claims.values() {
            self.adopt_volumes_of(*claim);
        }
        // If no node is ahead, the log knows as much as the nodes about the other volumes.
        if !self.ahead_reports.is_empty() {
            self.locate_unclaimed(claims);
        }
        // A node that hasn't reported may be ahead, even if no other is.
        if !self.old.missing_nodes().is_empty() {
            self.mark_empty_slots_missing(claims);
        }
        self.adopt_replicas();
    }

    /// Decides about the volumes and copies that no adopted task uses.
    fn locate_unclaimed(&mut self, claims: &Claims<'a>) {
        let all_reported = self.old.missing_nodes().is_empty();
        let all = self.candidates();

        for (id, others) in self.unlisted_by_volume(&all) {
            if !is_claimed(claims, &id) {
                self.choose_current_copy(id, &others, &all, all_reported);
            } else if let Some(other) = others.first() {
                let change = format!("{} has another copy, which is kept", other.node);
                self.note(&Change::Volume(Box::new(id)), change);
            }
        }

        self.keep_groups_together();
    }

    /// Records the volumes in a claimed task's assignment as being on the claim's node.
    fn adopt_volumes_of(&mut self, Claim { node, task: assignment }: Claim<'a>) {
        let project = self
            .new
            .workloads
            .get(&assignment.task.workload)
            .and_then(|workload| workload.labels.get(PROJECT_LABEL).cloned());

        for assigned in &assignment.volumes {
            // Reports are untrusted, so skip a volume whose name is invalid.
            let Ok(id) = format!("{}/{}", assignment.task, assigned.name).parse::<VolumeId>()
            else {
                continue;
            };

            // The creation time decides which backups the volume continues, and so which expire.
            if self.old.volume(&id).is_some_and(|old| old.created_ms != assigned.created_ms) {
                let change = format!("was replaced on {node}, and has another backup history");
                self.note(&Change::Volume(Box::new(id.clone())), change);
            }

            let mut volume = self.record_for_copy(
                &id,
                Candidate { node, dir: &assigned.dir, size_bytes: assigned.size_bytes },
            );
            volume.used |= assigned.used;
            volume.created_ms = assigned.created_ms;
            volume.project.clone_from(&project);
            // An assignment also lists the slot's volumes that the template doesn't mount. Those
            // that it does mount get the size and the reservation that the mount requests.
            let mount = assignment.template.volumes().find(|mount| mount.name == assigned.name);
            if let Some(mount) = mount {
                volume = expanded_for_mount(volume, mount);
            }
            self.new.volumes.records.insert(id, volume);
        }
    }

    /// Returns the record of a volume whose current copy is `to`.
    fn record_for_copy(&self, id: &VolumeId, to: Candidate<'_>) -> Volume {
        let node = to.node.clone();
        let dir = to.dir.clone();
        let size_bytes = to.size_bytes;
        match self.old.volume(id).filter(|known| known.dir.lineage() == dir.lineage()).cloned() {
            Some(known) if known.dir == dir => {
                Volume { node, size_bytes, destination: None, ..known }
            }
            // It may have failed over to a replica, which starts a new history.
            Some(known) => Volume {
                node,
                dir,
                size_bytes,
                destination: None,
                created_ms: self.new.clock_ms,
                ..known
            },
            None => Volume::new(id.clone(), node, dir, size_bytes, self.new.clock_ms),
        }
    }

    /// Returns the directories on the nodes' disks that may be a volume's current copy: all except
    /// replicas, garbage and incomplete migrations.
    fn candidates(&self) -> BTreeMap<&'a VolumeDir, Candidate<'a>> {
        let mut candidates = BTreeMap::new();
        // The cluster is on hold until the merge. The hold's record has the nodes' reports.
        let Some(hold) = self.old.identity().hold() else { return candidates };
        let logged = self.old.volumes();

        // Collect the directories that the log knows to be secondary copies: replicas, and bases
        // (partial or outdated copies that are kept to shorten a later transfer).
        let mut logged_secondaries: BTreeSet<&VolumeDir> = BTreeSet::new();
        for volume in logged.records().values() {
            logged_secondaries.extend(volume.replicas().map(|replica| &replica.dir));
            logged_secondaries.extend(volume.bases.iter().map(|base| &base.dir));
        }

        for (node, report) in &hold.reports {
            if !self.new.nodes.contains_key(node) {
                continue;
            }

            // What the log says about a node that is ahead may be outdated.
            let trusts_log = !self.ahead_nodes.contains(node);
            for (dir, stored) in &report.volumes {
                let is_ruled_out = trusts_log
                    && (logged_secondaries.contains(dir)
                        || logged.discarded_on(node).any(|discarded| discarded == dir));
                if !is_ruled_out && !is_assigned_as_secondary(&report.assignment, dir) {
                    candidates.insert(dir, Candidate { node, dir, size_bytes: stored.size_bytes });
                }
            }
        }

        candidates
    }

    /// Groups the candidates that no record lists by the volume of which they are a copy. Every
    /// recorded volume has an entry, even without such candidates, and so has each volume that is
    /// known only from a candidate.
    fn unlisted_by_volume(
        &self,
        candidates: &BTreeMap<&'a VolumeDir, Candidate<'a>>,
    ) -> BTreeMap<VolumeId, Vec<Candidate<'a>>> {
        let records = &self.new.volumes.records;
        let listed: BTreeSet<_> = records.values().map(|volume| &volume.dir).collect();
        // All copies of a volume share a *lineage*, the start of their directories' names. If a
        // detached and an attached volume have the same one, the attached one comes last and so
        // owns it.
        let (detached, attached): (Vec<_>, Vec<_>) =
            records.values().partition(|volume| volume.id.is_detached());
        let owners: BTreeMap<_, _> = detached
            .into_iter()
            .chain(attached)
            .map(|volume| (volume.dir.lineage(), &volume.id))
            .collect();

        let mut volumes: BTreeMap<_, Vec<_>> =
            records.keys().map(|id| (id.clone(), Vec::new())).collect();
        for candidate in candidates.values().filter(|copy| !listed.contains(copy.dir)) {
            // If no record has the lineage, use the volume ID that the directory was created for.
            let owner = match owners.get(candidate.dir.lineage()) {
                Some(&id) => Some(id.clone()),
                None => candidate.dir.first_id(),
            };
            if let Some(id) = owner {
                volumes.entry(id).or_default().push(*candidate);
            }
        }

        volumes
    }

    /// Decides which copy is current for a volume that no adopted task uses. `unlisted` has its
    /// copies that no record lists, and `candidates` has those of all volumes. `all_reported` says
    /// that all nodes have reported.
    fn choose_current_copy(
        &mut self,
        id: VolumeId,
        unlisted: &[Candidate<'a>],
        candidates: &BTreeMap<&VolumeDir, Candidate<'_>>,
        all_reported: bool,
    ) {
        let listed = self.new.volumes.records.get(&id).cloned();
        // The copy that the log lists is a candidate, or its node hasn't reported.
        let listed_copy_may_exist = listed.as_ref().is_some_and(|listed| {
            candidates.contains_key(&listed.dir) || !self.reports.contains_key(&listed.node)
        });

        // A task that the merge has kept from the log has no claim, but may be running. If its node
        // reports that it uses the copy that the log lists, that copy is current.
        if let Some(listed) = &listed
            && self.new.tasks.contains_key(&id.task)
            && self.reports.get(&listed.node).is_some_and(|report| is_mounted(report, &listed.dir))
        {
            return;
        }

        match (listed, unlisted) {
            (None, []) => {}
            (Some(listed), []) => {
                self.decide_on_listed_copy(listed, listed_copy_may_exist, all_reported)
            }
            // The only copy that exists anywhere must be the current one.
            (_, [only]) if all_reported && !listed_copy_may_exist => {
                let volume = Volume { used: true, ..self.record_for_copy(&id, *only) };
                self.put_and_note(volume, format!("on {}", only.node));
            }
            // Several copies may be the current one, so an admin has to choose.
            (listed, [first, ..]) => {
                let volume = listed.unwrap_or_else(|| self.record_for_copy(&id, *first));
                let change = "its current copy is unknown; attach one of its found volumes";
                self.put_and_note(marked_missing(volume), change);
            }
        }
    }

    /// Decides about a volume for which there is no candidate but the copy that the log lists.
    fn decide_on_listed_copy(
        &mut self,
        listed: Volume,
        listed_copy_may_exist: bool,
        all_reported: bool,
    ) {
        let id = &listed.id;
        // The log has the volume's task on a node that is ahead, but no node claims the task. So
        // the lost entries have stopped the task or moved it to another node.
        let has_task_left = !id.is_detached()
            && self.old.task(&id.task).is_some_and(|task| self.is_on_ahead_node(task));

        if !listed.used && !listed_copy_may_exist && self.ahead_nodes.contains(&listed.node) {
            // The volume never had data, and its node, which knows more than the log, has no copy
            // of it. Nothing is lost by forgetting the volume.
            self.new.volumes.records.remove(id);
        } else if has_task_left && !all_reported {
            // The task may have taken the volume to a node that hasn't reported, and the listed
            // copy would then be stale.
            let change =
                "its task may have moved to a missing node; attach a found volume, or delete it";
            self.put_and_note(marked_missing(listed), change);
        } else if listed.used && !listed_copy_may_exist {
            self.put_and_note(marked_missing(listed), "no longer on any node that has reported");
        }
    }

    fn put_and_note(&mut self, volume: Volume, change: impl Into<String>) {
        self.note(&Change::Volume(Box::new(volume.id.clone())), change);
        self.new.volumes.records.insert(volume.id.clone(), volume);
    }

    /// The volumes of a task must be on one node.
    fn keep_groups_together(&mut self) {
        let mut nodes = BTreeMap::new();
        for volume in self.new.volumes.records.clone().values().filter(|one| !one.id.is_detached())
        {
            let node =
                nodes.entry(volume.id.task.clone()).or_insert_with(|| volume.node.clone()).clone();
            if node != volume.node {
                self.note(
                    &Change::Volume(Box::new(volume.id.clone())),
                    "not with its task's other volumes; attach found volumes",
                );
                self.new
                    .volumes
                    .records
                    .insert(volume.id.clone(), marked_missing(Volume { node, ..volume.clone() }));
            }
        }
    }

    /// Keeps a task from starting with new, empty volumes while its data is on a node that hasn't
    /// reported. If the entries that created the task and its volumes are lost, its slot merely
    /// looks unused. So each slot with neither a claim nor volumes gets volumes that are marked
    /// missing.
    fn mark_empty_slots_missing(&mut self, claims: &Claims<'a>) {
        let now_ms = self.new.clock_ms;
        // A volume's record needs a node. Prefer one that has reported, because a task may abandon
        // the volumes of a lost node.
        let nodes = &self.new.nodes;
        let reported = nodes.keys().find(|node| self.reports.contains_key(*node));
        let Some(node) = reported.or_else(|| nodes.keys().next()).cloned() else { return };

        for workload in self.new.workloads.clone().values() {
            for slot in slots_that_may_have_run(workload) {
                let task = TaskId { workload: workload.name.clone(), slot };
                if claims.contains_key(&task) || self.new.volumes.of_slot(&task).next().is_some() {
                    continue;
                }

                for mount in workload.spec.template.volumes() {
                    let id = VolumeId { task: task.clone(), name: mount.name.clone() };
                    let dir = VolumeDir::new(&id, now_ms, Epoch(0));
                    let volume = Volume::new(id, node.clone(), dir, mount.size.0, now_ms);
                    let change = "may be on a missing node; attach a found volume, or delete it";
                    self.put_and_note(marked_missing(volume), change);
                }
            }
        }
    }

    fn adopt_replicas(&mut self) {
        for volume in self.new.volumes.records.clone().values() {
            let volume = Volume {
                replica: self.replica_of(volume),
                retired_replica: None,
                // Like a discarded directory, a base may have become the current copy.
                bases: Vec::new(),
                replication_error: None,
                ..volume.clone()
            };
            self.new.volumes.records.insert(volume.id.clone(), volume);
        }
    }

    /// Returns the replica to record for a volume: the copy to which the volume's node reports
    /// sending, or else the replica in the log. Either counts only if its own node reports keeping
    /// it as a replica of the volume's node. Otherwise the copy may have become a primary, so it is
    /// left unlisted and becomes a found volume.
    fn replica_of(&self, volume: &Volume) -> Option<VolumeReplica> {
        let is_marked_missing = volume.dir == volume.dir.for_missing();
        if volume.id.is_detached() || is_marked_missing {
            return None;
        }

        let sent = self.reported_action(&volume.node, &volume.dir);
        let (node, dir) = if let Some(VolumeAction::Send { node, replica_dir, .. }) = sent {
            (node, replica_dir)
        } else {
            let logged = volume.replica.as_ref()?;
            (&logged.node, &logged.dir)
        };

        let is_kept = matches!(
            self.reported_action(node, dir),
            Some(VolumeAction::Keep { from, .. }) if *from == volume.node
        );
        if !is_kept || *node == volume.node || !self.new.nodes.contains_key(node) {
            return None;
        }

        // A replica that the log doesn't know has no snapshot time, and so counts as empty until
        // its next snapshot. No replica is in sync, because lost entries may have let a task write.
        let known = volume.replicas().find(|known| known.node == *node && known.dir == *dir);
        let at_ms = known.and_then(|known| known.at_ms);
        Some(VolumeReplica { node: node.clone(), dir: dir.clone(), at_ms, in_sync: false })
    }

    fn reported_action(&self, node: &NodeName, dir: &VolumeDir) -> Option<&'a VolumeAction> {
        self.reports.get(node).copied()?.volumes.get(dir)
    }
}

/// Returns the slots that the lost entries may have filled. A cron job has no slots between its
/// runs, but a whole run may be lost.
fn slots_that_may_have_run(workload: &Workload) -> Vec<u32> {
    if workload.spec.cron.is_some() && !workload.deleting {
        (0..workload.spec.replicas).collect()
    } else {
        workload.slots()
    }
}

/// Whether a volume belongs to an adopted task, whose report then says where it is.
fn is_claimed(claims: &Claims<'_>, id: &VolumeId) -> bool {
    !id.is_detached() && claims.get(&id.task).is_some_and(|claim| claim.task.template.has_volumes())
}

/// Whether a node's assignment says that a directory isn't a volume's current copy.
fn is_assigned_as_secondary(report: &Assignment, dir: &VolumeDir) -> bool {
    let incoming =
        report.owned_and_incoming().flat_map(|task| &task.volumes).any(|one| one.dir == *dir);
    (incoming && !is_mounted(report, dir))
        || report.volumes.get(dir).is_some_and(|action| !action.is_primary())
}

fn is_mounted(report: &Assignment, dir: &VolumeDir) -> bool {
    report.tasks.values().flat_map(|task| &task.volumes).any(|one| one.dir == *dir)
}

fn marked_missing(volume: Volume) -> Volume {
    Volume { dir: volume.dir.for_missing(), used: true, ..volume }
}
