//! Decides which copy of each volume is current.
//!
//! A task's assignment names its volumes. For a volume that no task uses, only the nodes' disks are
//! evidence. If that is ambiguous, the volume is marked missing, so that no task starts with stale
//! or empty data.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{Assignment, VolumeAction};
use dray_model::volume::{PROJECT_LABEL, VolumeReplica};
use dray_model::{Epoch, NodeName, TaskId, Volume, VolumeDir, VolumeId};

use super::Adoption;
use super::tasks::{Claim, Claims};
use crate::apply::volume_expansion::expanded;
use crate::outcome::Change;

/// A directory on a node's disk that may be the current copy of a volume.
#[derive(Debug, Clone, Copy)]
struct Candidate<'a> {
    node: &'a NodeName,
    dir: &'a VolumeDir,
    size_bytes: u64,
}

impl<'a> Adoption<'a> {
    pub(super) fn adopt_volumes(&mut self, claims: &Claims<'a>) {
        // The lost entries may have made a discarded directory the only current copy.
        self.new.volumes.discarded.clear();
        let claimed: BTreeSet<_> = claims
            .values()
            .flat_map(|claim| claim.task.volumes.iter().map(|one| &one.dir))
            .collect();
        let is_claimed = |id: &VolumeId| {
            !id.is_detached()
                && claims.get(&id.task).is_some_and(|claim| claim.task.template.has_volumes())
        };

        for volume in self
            .old
            .volumes()
            .records()
            .values()
            .filter(|one| claimed.contains(&one.dir) || is_claimed(&one.id))
        {
            self.new.volumes.records.remove(&volume.id);
        }

        for claim in claims.values() {
            self.adopt_volumes_of(*claim);
        }

        if !self.ahead.is_empty() {
            let is_complete = self.old.missing_nodes().is_empty();
            let all = self.candidates();
            for (id, others) in self.unlisted_by_volume(&all) {
                match (is_claimed(&id), others.first()) {
                    (false, _) => self.locate(id, &others, &all, is_complete),
                    (true, Some(other)) => self.note(
                        &Change::Volume(id),
                        format!("{} has another copy, which is kept", other.node),
                    ),
                    (true, None) => {}
                }
            }

            if !is_complete {
                self.guard_empty_slots(claims);
            }

            self.keep_groups_together();
        }

        self.adopt_replicas();
    }

    fn adopt_volumes_of(&mut self, Claim { node, task }: Claim<'a>) {
        let project = self
            .new
            .workloads
            .get(&task.task.workload)
            .and_then(|one| one.labels.get(PROJECT_LABEL));

        for assigned in &task.volumes {
            let Ok(id) = format!("{}/{}", task.task, assigned.name).parse::<VolumeId>() else {
                continue;
            };

            let mut volume = self.moved(
                &id,
                Candidate { node, dir: &assigned.dir, size_bytes: assigned.size_bytes },
            );
            volume.used |= assigned.used;
            volume.project = project.cloned();
            let mount = task.template.volumes().find(|mount| mount.name == assigned.name);
            self.new.volumes.records.insert(id, mount.into_iter().fold(volume, expanded));
        }
    }

    /// Returns the record of a volume whose current copy is `to`.
    fn moved(&self, id: &VolumeId, to: Candidate<'_>) -> Volume {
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

    /// Returns the directories on the nodes' disks, except replicas, garbage and incomplete
    /// migrations.
    fn candidates(&self) -> BTreeMap<&'a VolumeDir, Candidate<'a>> {
        let reports = self.old.identity().hold().into_iter().flat_map(|hold| &hold.reports);
        let records = || self.old.volumes().records().values();
        let replicas = records().flat_map(Volume::replicas).map(|replica| &replica.dir);
        let copies: BTreeSet<_> = replicas
            .chain(records().flat_map(|volume| &volume.bases).map(|base| &base.dir))
            .collect();
        let mut all = BTreeMap::new();

        for (node, report) in reports.filter(|(node, _)| self.new.nodes.contains_key(*node)) {
            let is_logged = |dir| {
                copies.contains(dir) || self.old.volumes().discarded_on(node).any(|one| one == dir)
            };
            for (dir, stored) in &report.volumes {
                if !is_secondary(&report.assignment, dir)
                    && (self.ahead_nodes.contains(node) || !is_logged(dir))
                {
                    all.insert(dir, Candidate { node, dir, size_bytes: stored.size_bytes });
                }
            }
        }

        all
    }

    /// Returns every volume, known or not, with those of its candidates that no record lists.
    fn unlisted_by_volume(
        &self,
        all: &BTreeMap<&'a VolumeDir, Candidate<'a>>,
    ) -> BTreeMap<VolumeId, Vec<Candidate<'a>>> {
        let records = &self.new.volumes.records;
        let listed: BTreeSet<_> = records.values().map(|one| &one.dir).collect();
        let (detached, attached): (Vec<_>, Vec<_>) =
            records.values().partition(|one| one.id.is_detached());
        let owners: BTreeMap<_, _> =
            detached.into_iter().chain(attached).map(|one| (one.dir.lineage(), &one.id)).collect();
        let mut volumes: BTreeMap<_, Vec<_>> =
            records.keys().map(|id| (id.clone(), Vec::new())).collect();

        for candidate in all.values().filter(|one| !listed.contains(one.dir)) {
            if let Some(id) = owners
                .get(candidate.dir.lineage())
                .map(|id| (*id).clone())
                .or_else(|| candidate.dir.first_id())
            {
                volumes.entry(id).or_default().push(*candidate);
            }
        }

        volumes
    }

    /// Decides about a volume that no adopted task uses. `is_complete` says that all nodes have
    /// reported.
    fn locate(
        &mut self,
        id: VolumeId,
        others: &[Candidate<'a>],
        all: &BTreeMap<&VolumeDir, Candidate<'_>>,
        is_complete: bool,
    ) {
        let known = self.new.volumes.records.get(&id).cloned();
        let is_there =
            |one: &Volume| all.contains_key(&one.dir) || !self.reports.contains_key(&one.node);

        // The task of a node that isn't ahead still uses the copy that the log lists.
        let is_in_use = |one: &Volume| {
            self.reports.get(&one.node).is_some_and(|report| is_mounted(report, &one.dir))
        };
        let has_task_left =
            !id.is_detached() && self.old.task(&id.task).is_some_and(|task| self.has_left(task));

        let (volume, change) = match (known, others) {
            (Some(known), _) if is_in_use(&known) && self.new.tasks.contains_key(&id.task) => {
                return;
            }
            // It never had data.
            (Some(known), [])
                if !known.used && !is_there(&known) && self.ahead_nodes.contains(&known.node) =>
            {
                return drop(self.new.volumes.records.remove(&id));
            }
            (Some(known), []) if has_task_left && !is_complete => (
                missing(known),
                "its task may have moved to a missing node; attach a found volume, or delete it"
                    .into(),
            ),
            (Some(known), []) if is_there(&known) || !known.used => return,
            (known, [only]) if is_complete && !known.as_ref().is_some_and(is_there) => {
                (Volume { used: true, ..self.moved(&id, *only) }, format!("on {}", only.node))
            }
            (Some(known), []) => (missing(known), "no longer on any node that has reported".into()),
            (known, [first, ..]) => {
                let change = "its current copy is unknown; attach one of its found volumes".into();
                (missing(known.unwrap_or_else(|| self.moved(&id, *first))), change)
            }
            (None, []) => return,
        };
        self.note(&Change::Volume(id.clone()), change);

        self.new.volumes.records.insert(id, volume);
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
                    &Change::Volume(volume.id.clone()),
                    "not with its task's other volumes; attach found volumes",
                );
                self.new
                    .volumes
                    .records
                    .insert(volume.id.clone(), missing(Volume { node, ..volume.clone() }));
            }
        }
    }

    /// A slot without a task and without volumes may have had both on a node that hasn't reported.
    fn guard_empty_slots(&mut self, claims: &Claims<'a>) {
        let nodes: BTreeMap<_, _> =
            claims.iter().map(|(id, claim)| (&id.workload, claim.node)).collect();
        for (name, node) in nodes {
            let Some(workload) = self.new.workloads.get(name).cloned() else { continue };
            let tasks =
                workload.slots().into_iter().map(|slot| TaskId { workload: name.clone(), slot });
            for task in tasks.filter(|task| !claims.contains_key(task)) {
                let mounts = workload
                    .spec
                    .template
                    .volumes()
                    .filter(|_| self.new.volumes.of_slot(&task).next().is_none());

                for mount in mounts.collect::<Vec<_>>() {
                    let id = VolumeId { task: task.clone(), name: mount.name.clone() };
                    let now_ms = self.new.clock_ms;
                    let volume = Volume::new(
                        id.clone(),
                        node.clone(),
                        VolumeDir::new(&id, now_ms, Epoch(0)),
                        mount.size.0,
                        now_ms,
                    );

                    self.note(
                        &Change::Volume(id.clone()),
                        "may be on a missing node; attach a found volume, or delete it",
                    );

                    self.new.volumes.records.insert(id, missing(volume));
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

    /// Returns the replica that the volume's node sends to, or else the one in the log, if its node
    /// still treats it as a replica. Any other copy may have become a primary, and becomes a found
    /// volume.
    fn replica_of(&self, volume: &Volume) -> Option<VolumeReplica> {
        let action = |node, dir| self.reports.get(node).and_then(|report| report.volumes.get(dir));
        let (node, dir) = match action(&volume.node, &volume.dir) {
            Some(VolumeAction::Send { node, replica_dir, .. }) => (node, replica_dir),
            Some(
                VolumeAction::Keep { .. }
                | VolumeAction::Retain
                | VolumeAction::Base
                | VolumeAction::Discard,
            )
            | None => volume.replica.as_ref().map(|one| (&one.node, &one.dir))?,
        };
        let is_kept = matches!(
            action(node, dir),
            Some(VolumeAction::Keep { from, .. }) if *from == volume.node
        );

        let is_usable = !volume.id.is_detached()
            && volume.dir != volume.dir.for_missing()
            && *node != volume.node;

        // One that the log doesn't know counts as empty until its next snapshot. Lost entries may
        // have let a task write.
        let at_ms = volume
            .replicas()
            .find(|known| known.node == *node && known.dir == *dir)
            .and_then(|known| known.at_ms);
        let replica = VolumeReplica { node: node.clone(), dir: dir.clone(), at_ms, in_sync: false };
        (is_kept && is_usable && self.new.nodes.contains_key(node)).then_some(replica)
    }
}

/// Whether a node's assignment says that a directory isn't a volume's current copy.
fn is_secondary(report: &Assignment, dir: &VolumeDir) -> bool {
    let incoming =
        report.owned_and_incoming().flat_map(|task| &task.volumes).any(|one| one.dir == *dir);
    (incoming && !is_mounted(report, dir))
        || report.volumes.get(dir).is_some_and(|action| !action.is_primary())
}

fn is_mounted(report: &Assignment, dir: &VolumeDir) -> bool {
    report.tasks.values().flat_map(|task| &task.volumes).any(|one| one.dir == *dir)
}

fn missing(volume: Volume) -> Volume {
    Volume { dir: volume.dir.for_missing(), used: true, ..volume }
}
