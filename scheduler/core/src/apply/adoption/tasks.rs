//! Decides which node owns each task, after the Raft log has lost entries.
//!
//! Each node *reports* the last assignment that it received. A node is *ahead* if that assignment
//! comes from entries that the log has lost. A *claim* is a task in such a report, together with
//! the node that had the right to run it. The claim with the highest epoch wins, and is *adopted*:
//! merged into `self.new`, which starts as a copy of the log's state, `self.old`.
//!
//! A migration that no node has seen committed is dropped. That is an abort: the target never ran
//! the task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use dray_model::assignment::{Assignment, MigrationAssignment, TaskAssignment};
use dray_model::ids::Epoch;
use dray_model::migration::{MigrationReason, MigrationStats, PhaseTime, Side};
use dray_model::task::TaskStatus;
use dray_model::{DesiredState, Migration, MigrationPhase, NodeName, Task, TaskId, TaskPhase};

use super::{Adoption, COUNTER_MAX, rank};
use crate::outcome::Change;

/// Evidence that a node had the right to run a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) node: &'a NodeName,
    pub(super) task: &'a TaskAssignment,
}

/// The winning claim on each task that the nodes know more about than the log.
pub(super) type Claims<'a> = BTreeMap<&'a TaskId, Claim<'a>>;

impl<'a> Adoption<'a> {
    /// Returns the winning claim for each task, and allocates the task's IP. A task that can't get
    /// its IP is left out, so its node will stop it.
    pub(super) fn choose_claims(&mut self) -> Claims<'a> {
        let newest_first = self.usable_claims();
        let mut undecided = self.highest_epoch_claims(&newest_first);

        // No claim may take the IP of a node, or of a task in a more recent report.
        let mut taken_ips: BTreeSet<_> =
            self.new.nodes.values().map(|node| node.overlay_ip).collect();
        taken_ips.extend(self.ips_in_more_recent_reports(&undecided));

        // Two tasks may claim one IP: a node that was cut off may still have a deleted task whose
        // IP was reused. The task in the newer report gets the IP, so visit the tasks in the order
        // of `newest_first`. That list may name a task several times, but only the first visit
        // finds the task in `undecided`.
        let mut winners = Claims::new();
        for id in newest_first.iter().map(|claim| &claim.task.task) {
            let Some((id, claim)) = undecided.remove_entry(id) else { continue };
            let was_free = taken_ips.insert(claim.task.ip);
            let is_allocated = was_free && self.new.addresses.claim(claim.task.ip);
            if is_allocated {
                winners.insert(id, claim);
            } else {
                let change =
                    format!("will be stopped on {}: its IP is invalid or taken", claim.node);
                self.note(&Change::Task(id.clone()), change);
            }
        }

        winners
    }

    /// Returns each task's credible claim with the highest epoch. Of equals, the first wins.
    fn highest_epoch_claims(&self, all: &[Claim<'a>]) -> Claims<'a> {
        let mut claims = Claims::new();
        for claim in all {
            if !self.is_plausible(claim) || self.is_outranked_by_log(claim) {
                continue;
            }

            let best = claims.entry(&claim.task.task).or_insert(*claim);
            if claim.task.epoch > best.task.epoch {
                *best = *claim;
            }
        }

        claims
    }

    /// Returns the claims of all nodes that are ahead, except late ones whose revision number has
    /// been reused.
    fn usable_claims(&mut self) -> Vec<Claim<'a>> {
        let mut usable = Vec::new();
        for (node, report) in self.ahead_reports.clone() {
            for claim in self.claims_in(node, report) {
                if self.is_late(report) && self.reuses_revision(claim.task) {
                    let change = format!(
                        "will be stopped on {}: the cluster has another revision {}",
                        claim.node, claim.task.revision
                    );
                    self.note(&Change::Task(claim.task.task.clone()), change);
                } else {
                    usable.push(claim);
                }
            }
        }
        usable
    }

    /// Returns the claims in one node's report: those for its own tasks, and those that it makes on
    /// behalf of its migrations' targets.
    ///
    /// The log may be lost after a migration's source has heard of the commit, but before the
    /// target has. Neither node then lists the task as its own, so the source claims it for the
    /// target.
    fn claims_in(&self, node: &'a NodeName, report: &'a Assignment) -> Vec<Claim<'a>> {
        let mut claims: Vec<_> = report.tasks.values().map(|task| Claim { node, task }).collect();

        for sent in unfinished_committed(report) {
            // After the phase `Committed`, the target has resumed the task, so it has heard of the
            // commit and can make the claim itself.
            if sent.side != Side::Source || sent.phase != MigrationPhase::Committed {
                continue;
            }

            let target = &sent.peer;
            let task = match self.reports.get(target) {
                // The target hasn't reported, so there is only the source's word.
                None => &sent.task,
                Some(&target_report) => match target_report.migrations.get(&sent.migration) {
                    Some(received) if received.peer == *node => &received.task,
                    // Reports are untrusted, and the target's doesn't confirm the migration.
                    _ => continue,
                },
            };
            claims.push(Claim { node: target, task });
        }

        claims
    }

    /// The IPs of the unclaimed tasks on nodes that have seen later entries than all nodes that are
    /// ahead. That happens when a node turns up after an earlier resume.
    fn ips_in_more_recent_reports(&self, claims: &Claims<'a>) -> impl Iterator<Item = Ipv4Addr> {
        let newest = self.ahead_reports.first().and_then(|(_, report)| rank(report));
        let later = self.reports.values().filter(move |report| rank(report) > newest);
        later
            .flat_map(|report| report.tasks.values())
            .filter(|task| !claims.contains_key(&task.task))
            .map(|task| task.ip)
    }

    /// Whether the log has another template under the number of a task's revision.
    fn reuses_revision(&self, task: &TaskAssignment) -> bool {
        let logged = self.old.template(&task.task.workload, task.revision);
        logged.is_some_and(|logged| logged.without_pins() != task.template.without_pins())
    }

    fn is_plausible(&self, claim: &Claim<'_>) -> bool {
        claim.task.epoch.0.max(claim.task.revision) <= COUNTER_MAX
            && self.new.nodes.contains_key(claim.node)
    }

    /// Whether the log has a later owner, who agrees. Without that, the entry may never have been
    /// committed.
    fn is_outranked_by_log(&self, claim: &Claim<'_>) -> bool {
        let Some(logged) = self.old.task(&claim.task.task) else { return false };
        let Some(owner) = &logged.node else { return false };

        let reported = self.reports.get(owner).and_then(|report| report.tasks.get(&logged.id));
        logged.epoch > claim.task.epoch && reported.is_some_and(|task| task.epoch == logged.epoch)
    }

    /// Replaces the log's tasks with the claimed ones. A task without a claim stays, unless its
    /// node is ahead and no longer has it, or its IP now belongs to a claimed task or to a node.
    pub(super) fn adopt_tasks(&mut self, claims: &Claims<'a>) {
        let overlay_ips = self.new.nodes.values().map(|node| node.overlay_ip);
        let taken_ips: BTreeSet<_> =
            claims.values().map(|claim| claim.task.ip).chain(overlay_ips).collect();
        for task in self.old.tasks().values() {
            let is_claimed = claims.contains_key(&task.id);
            let is_ip_taken = taken_ips.contains(&task.ip);
            let keeps_record = !is_claimed && !self.is_on_ahead_node(task) && !is_ip_taken;
            if keeps_record {
                continue;
            }

            // A claimed task is removed too, and is stored again from its claim below. A taken IP
            // stays allocated, because a claimed task or a node uses it.
            self.new.tasks.remove(&task.id);
            if !is_ip_taken {
                self.new.addresses.release(task.ip);
            }

            if !is_claimed {
                // The task is gone, but a later one of that name must not reuse its epochs.
                self.new.fencing_epochs.retire(&task.id);
                self.note(&Change::Task(task.id.clone()), "no longer on any node");
            }
        }

        for claim in claims.values() {
            self.adopt_task(*claim);
        }
    }

    /// Whether the log has a task, not yet stopped, on a node that is ahead and so knows better.
    pub(super) fn is_on_ahead_node(&self, task: &Task) -> bool {
        task.observed.phase != TaskPhase::Stopped
            && task.node.as_ref().is_some_and(|node| self.ahead_nodes.contains(node))
    }

    /// Stores a task as its winning claim describes it, and notes how that differs from the log.
    fn adopt_task(&mut self, claim: Claim<'a>) {
        let Claim { node, task: assigned } = claim;
        let id = &assigned.task;
        let now_ms = self.new.clock_ms;
        let old = self.old.task(id);
        // The log's record, if it is about the same run of the task: on this node, at this epoch.
        let same_instance =
            old.filter(|old| old.node.as_ref() == Some(node) && old.epoch == assigned.epoch);
        self.note_task_differences(claim, same_instance);

        let task = Task {
            id: id.clone(),
            revision: assigned.revision,
            ip: assigned.ip,
            devices: assigned.devices,
            floating_ip: assigned.floating_ip,
            node: Some(node.clone()),
            epoch: assigned.epoch,
            desired: assigned.desired,
            // No node has a catalog from after this entry yet, so all must confirm the stop again.
            stop_index: match assigned.desired {
                DesiredState::Stop => self.new.applied,
                DesiredState::Run => 0,
            },
            observed: assumed_status(assigned, same_instance, now_ms),
            migration: None,
            created_ms: self.task_created_ms(assigned),
            restore: assigned
                .restore
                .clone()
                .filter(|name| self.new.checkpoints.contains_key(name)),
            rebooted: same_instance.is_some_and(|old| old.rebooted),
            suspended: same_instance.and_then(|old| old.suspended.clone()),
            paused: assigned.paused,
            migration_history: old.map(|old| old.migration_history).unwrap_or_default(),
            nominated_node: None,
            preempted_by: None,
        };
        self.new.fencing_epochs.assign(
            id,
            assigned.epoch,
            assigned.on_node_loss,
            assigned.lease_ms,
        );

        self.new.tasks.insert(id.clone(), task.into());
    }

    /// Returns a claimed task's creation time, which separates its checkpoints from those of
    /// earlier tasks with its name. An assignment lacks that time, but a task never changes its IP.
    /// So a task that the log lacks counts as created at its first checkpoint with that IP.
    fn task_created_ms(&self, assigned: &TaskAssignment) -> u64 {
        let id = &assigned.task;
        if let Some(old) = self.old.task(id)
            && old.ip == assigned.ip
        {
            return old.created_ms;
        }

        // A deleted workload with the same name may have had the IP too.
        let earliest_ms = self.new.workloads.get(&id.workload).map_or(0, |one| one.created_ms);
        self.new
            .checkpoints
            .values()
            .filter(|one| one.subject.task == *id && one.subject.ip == assigned.ip)
            .map(|one| one.created_ms)
            .filter(|created_ms| *created_ms >= earliest_ms)
            .fold(self.new.clock_ms, u64::min)
    }

    /// Notes for the admin how a claimed task differs from the log. `same_instance` is the log's
    /// record of the task, if that has the claim's node and epoch.
    fn note_task_differences(&mut self, claim: Claim<'a>, same_instance: Option<&Task>) {
        let Claim { node, task: assigned } = claim;
        let id = &assigned.task;
        let object = Change::Task(id.clone());

        let logged_node = self.old.task(id).and_then(|old| old.node.as_ref());
        let is_unchanged = same_instance.is_some_and(|old| old.ip == assigned.ip);
        match logged_node {
            None => self.note(&object, format!("new, on {node}")),
            Some(former) if former != node => {
                self.note(&object, format!("on {node}, not on {former}"))
            }
            Some(_) if !is_unchanged => self.note(&object, format!("was placed on {node} again")),
            Some(_) => {}
        }

        if assigned.desired == DesiredState::Stop
            && same_instance.is_none_or(|old| old.desired == DesiredState::Run)
        {
            self.note(&object, "was being stopped");
        }

        if self.has_missed_outcome(node, id) {
            let change =
                format!("{node} missed the end of its migration, so this copy may be outdated");
            self.note(&object, change);
        }
    }

    /// Whether a node still waits for the outcome of a task's migration that its target has long
    /// finished with. It was aborted, or else the task ran on the target and has been stopped
    /// since.
    fn has_missed_outcome(&self, node: &NodeName, id: &TaskId) -> bool {
        let Some(own) = self.reports.get(node) else { return false };
        let mut open =
            own.migrations.values().filter(|m| m.side == Side::Source && m.task.task == *id);
        open.any(|m| {
            let target = self.reports.get(&m.peer).filter(|target| rank(target) > rank(own));
            target.is_some_and(|target| !target.migrations.contains_key(&m.migration))
        })
    }

    /// Keeps the committed migrations that aren't finished, because a post-copy target still needs
    /// its source.
    pub(super) fn adopt_migrations(&mut self) {
        let now_ms = self.new.clock_ms;
        // First close the log's unfinished migrations that involve a node that is ahead. Those that
        // the nodes still report are reopened below.
        for migration in self.old.migrations().values() {
            let is_outdated = self.ahead_nodes.contains(&migration.source)
                || self.ahead_nodes.contains(&migration.target);
            if migration.phase.is_final() || !is_outdated {
                continue;
            }

            let mut migration = migration.clone();
            migration.advance(MigrationPhase::Cleaned, now_ms);
            if let Some(task) = self.new.tasks.get_mut(&migration.task).map(Arc::make_mut) {
                task.migration.take_if(|id| *id == migration.id);
            }
            self.new.migrations.put(migration);
        }

        // Apply the oldest report first, so that the newest one wins if both nodes of a migration
        // report it.
        for (node, report) in self.ahead_reports.clone().into_iter().rev() {
            for assigned in unfinished_committed(report) {
                self.adopt_migration(node, assigned);
            }
        }
    }

    /// Reopens a committed migration that `reporter` hasn't finished. Ignores one that is
    /// implausible, or whose target isn't the adopted task's owner at that epoch.
    fn adopt_migration(&mut self, reporter: &NodeName, assigned: &MigrationAssignment) {
        let id = assigned.migration;
        let phase = assigned.phase;
        let (source, target) = source_and_target(reporter, assigned);
        // Reports are untrusted, and a huge ID could exhaust the counter of migration IDs.
        if id.0 > COUNTER_MAX || !self.new.nodes.contains_key(source) {
            return;
        }

        let Some(task) = self.new.tasks.get_mut(&assigned.task.task).map(Arc::make_mut) else {
            return;
        };
        if task.node.as_ref() != Some(target) || task.epoch != assigned.task.epoch {
            return;
        }

        // A task is linked to its migration only until it has resumed on the target.
        task.migration = if phase == MigrationPhase::Committed { Some(id) } else { None };
        self.new.migrations.reopen(Migration {
            id,
            group: None,
            task: task.id.clone(),
            source: source.clone(),
            target: target.clone(),
            // The source's epoch is lost. It was lower than the target's, so use the one before.
            epoch: Epoch(task.epoch.0.saturating_sub(1)),
            params: assigned.params,
            phase,
            forced: false,
            reason: MigrationReason::Adopted,
            by: None,
            failure: None,
            history: vec![PhaseTime { phase, at_ms: self.new.clock_ms }],
            stats: MigrationStats::default(),
            deadline_ms: None,
            progress_bytes: 0,
        });
    }
}

fn unfinished_committed(report: &Assignment) -> impl Iterator<Item = &MigrationAssignment> {
    report
        .migrations
        .values()
        .filter(|m| m.phase >= MigrationPhase::Committed && !m.phase.is_final())
}

fn source_and_target<'a>(
    reporter: &'a NodeName,
    migration: &'a MigrationAssignment,
) -> (&'a NodeName, &'a NodeName) {
    match migration.side {
        Side::Source => (reporter, &migration.peer),
        Side::Target => (&migration.peer, reporter),
    }
}

/// The status of a task until its node reports one. A running task must count as ready, or its
/// service would drop it.
fn assumed_status(assigned: &TaskAssignment, same: Option<&Task>, now_ms: u64) -> TaskStatus {
    let may_not_have_run =
        assigned.restore.is_some() || assigned.volumes.iter().any(|volume| !volume.used);
    let phase = if assigned.finished {
        TaskPhase::Exited
    } else if may_not_have_run {
        TaskPhase::Preparing
    } else {
        TaskPhase::Running
    };

    let status = match same {
        Some(task) if task.observed.phase == phase => task.observed.clone(),
        _ => TaskStatus { phase, last_transition_ms: now_ms, ..TaskStatus::pending(now_ms, "") },
    };
    // No report is accepted for a task that has exited, so only the assignment can say how.
    let last_exit = assigned.final_exit.or(status.last_exit);
    TaskStatus { restarts: assigned.restarts, last_exit, ..status }
}
