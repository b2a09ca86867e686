//! Merges what the nodes report into a state that has lost log entries, so that resuming stops no
//! running task.
//!
//! A node's assignment is its share of the lost state. A node is *ahead* if the log lacks the
//! position of its assignment; about the others, the log knows at least as much as they do. The
//! rules:
//!
//! - A task belongs to the node with the highest fencing epoch ([`tasks`]).
//! - A workload is what the most recent assignment says. One that no node runs anymore doesn't
//!   start again ([`workloads`]).
//! - No data is deleted. A copy that the merged state doesn't list becomes a found volume
//!   ([`volumes`]).
//!
//! Reports are untrusted. What they change is returned as [`Difference`]s, which an admin confirms.

mod files;
mod tasks;
#[cfg(test)]
mod tests;
mod volumes;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dray_model::assignment::{Assignment, VolumeAction};
use dray_model::{Liveness, LogPosition, Node, NodeName};

use crate::outcome::{Change, Difference};
use crate::state::{HeldNode, State, StateTables};

/// Reported epochs, revisions and IDs above this are ignored, so that a malicious node can't
/// exhaust a counter.
const COUNTER_MAX: u64 = 1 << 53;

/// One merge.
struct Adoption<'a> {
    /// The state before the merge.
    old: &'a State,
    new: StateTables,
    /// The nodes' assignments.
    reports: BTreeMap<&'a NodeName, &'a Assignment>,
    /// The reports that are ahead of the log and aren't ignored, newest first.
    ahead_reports: Vec<(&'a NodeName, &'a Assignment)>,
    /// The nodes that are ahead, including those whose reports are ignored. The log's tasks on such
    /// a node may have run elsewhere since, so they must not start there again.
    ahead_nodes: BTreeSet<&'a NodeName>,
    /// The service IPs of the workloads in `new`.
    service_ips: BTreeSet<Ipv4Addr>,
    differences: Vec<Difference>,
}

/// Merges the reports of a cluster that is on hold into its state, which must have no undecided
/// migration.
pub(super) fn adopt(state: &mut State) -> Vec<Difference> {
    let mut adoption = Adoption::new(state);
    adoption.adopt_nodes();
    adoption.adopt_images();
    adoption.adopt_checkpoints();

    let claims = adoption.choose_claims();
    let claims = adoption.adopt_workloads(claims);
    adoption.adopt_tasks(&claims);
    adoption.adopt_migrations();
    adoption.adopt_volumes(&claims);
    adoption.settle_workloads(&claims);

    let Adoption { new, mut differences, .. } = adoption;
    state.replace_tables(new);
    differences.sort();
    differences.dedup();

    differences
}

impl State {
    /// Returns the nodes that haven't reported to a cluster on hold: those that the log or a report
    /// knows as working.
    pub fn missing_nodes(&self) -> BTreeSet<NodeName> {
        let Some(hold) = self.identity().hold() else { return BTreeSet::new() };

        let mut known: BTreeSet<&NodeName> = self.ready_nodes().map(|node| &node.name).collect();
        known.extend(hold.nodes.keys());
        for (node, report) in &hold.reports {
            if hold.nodes.contains_key(node) {
                known.extend(mentioned_nodes(&report.assignment));
            }
        }

        known.into_iter().filter(|node| !hold.reports.contains_key(*node)).cloned().collect()
    }
}

/// Returns an assignment's witness nodes, and its peers in migrations and in volume replication.
fn mentioned_nodes(assignment: &Assignment) -> Vec<&NodeName> {
    let mut nodes: Vec<&NodeName> = assignment.peers.keys().collect();
    nodes.extend(assignment.migrations.values().map(|migration| &migration.peer));

    for action in assignment.volumes.values() {
        match action {
            VolumeAction::Send { node, .. } | VolumeAction::Keep { from: node, .. } => {
                nodes.push(node)
            }
            VolumeAction::Discard | VolumeAction::Retain | VolumeAction::Base => {}
        }
    }

    nodes
}

impl<'a> Adoption<'a> {
    fn new(old: &'a State) -> Adoption<'a> {
        let mut reports: BTreeMap<&NodeName, &Assignment> = BTreeMap::new();
        if let Some(hold) = old.identity().hold() {
            reports.extend(hold.reports.iter().map(|(node, report)| (node, &report.assignment)));
        }

        // Find the nodes that are ahead of the log, and sort them newest first. An assignment
        // without the node's settings is no use, because the node's record is rebuilt from them.
        let mut ahead = Vec::new();
        for (&node, &assignment) in &reports {
            let is_in_log = old.identity().check_contains(assignment.position.as_ref()).is_ok();
            if assignment.node.is_some() && !is_in_log {
                ahead.push((node, assignment));
            }
        }
        ahead.sort_by_key(|(_, assignment)| std::cmp::Reverse(rank(assignment)));

        let ahead_nodes = ahead.iter().map(|(node, _)| *node).collect();
        let service_ips =
            old.workloads().values().filter_map(|workload| workload.service_ip).collect();
        Adoption {
            old,
            new: old.tables().clone(),
            reports,
            ahead_reports: ahead,
            ahead_nodes,
            service_ips,
            differences: Vec::new(),
        }
    }

    /// Whether a node has followed the former schedulers beyond an earlier resume.
    fn is_late(&self, report: &Assignment) -> bool {
        report.position.is_some_and(|seen| seen.generation < self.old.identity().generation())
    }

    fn note(&mut self, object: &Change, change: impl Into<String>) {
        self.differences.push(Difference { object: object.to_string(), change: change.into() });
    }

    /// Adds or updates the record of each node that is ahead. A node whose overlay IP can't be
    /// claimed is removed from `ahead_reports`, so that its assignment isn't adopted.
    fn adopt_nodes(&mut self) {
        let Some(hold) = self.old.identity().hold() else { return };
        for (name, _) in self.ahead_reports.clone() {
            let object = Change::Node(name.clone());
            let rebuilt = hold.reports.get(name).and_then(|report| self.rebuild_node(name, report));
            let Some(node) = rebuilt else {
                self.note(
                    &object,
                    "ignored: its overlay IP is invalid or taken; its tasks will be stopped",
                );
                self.ahead_reports.retain(|(other, _)| *other != name);
                continue;
            };
            if let Some(change) = describe_node(self.old.node(name), &node) {
                self.note(&object, change);
            }

            // A session ID is the log index of a node's registration, which for a new node is this
            // entry.
            self.new.sessions.entry(name.clone()).or_insert(self.new.applied);
            self.new.nodes.insert(name.clone(), node);
        }
    }

    /// Returns the record of a node that is ahead, and claims its overlay IP. Returns `None` if
    /// that IP is invalid or taken.
    fn rebuild_node(&mut self, name: &NodeName, report: &HeldNode) -> Option<Node> {
        let settings = report.assignment.node.clone()?;
        let now_ms = self.new.clock_ms;
        // The log's record of the node is used only if it has the reported overlay IP, in which
        // case that IP is already claimed. Otherwise the node counts as new, and must claim its IP.
        let known = self.old.node(name).filter(|known| known.overlay_ip == settings.overlay_ip);
        if known.is_none() {
            let is_taken =
                self.new.nodes.values().any(|other| other.overlay_ip == settings.overlay_ip);
            if is_taken {
                return None;
            }

            let is_claimed = self.new.addresses.claim(settings.overlay_ip);
            if !is_claimed {
                return None;
            }
        }

        let base = match known {
            Some(known) => known.clone(),
            None => Node::new(name.clone(), report.info.clone(), settings.overlay_ip, now_ms),
        };
        let mut node = Node {
            info: report.info.clone(),
            // If the node stayed lost, its tasks would be placed a second time.
            liveness: Liveness::Ready,
            since_ms: if base.is_ready() { base.since_ms } else { now_ms },
            cordoned: settings.cordoned,
            draining: settings.draining,
            draining_since_ms: if settings.draining && !base.draining {
                now_ms
            } else {
                base.draining_since_ms
            },
            // Uncordoning a node also cancels its deletion.
            deleting: base.deleting && settings.cordoned,
            off: false,
            label_overrides: settings.label_overrides,
            taints: settings.taints,
            ..base
        };
        // Keep the boot ID that the lost log knew, not the current one. If the machine has rebooted
        // since, the node's next registration then shows that its containers are gone.
        node.info.boot_id = settings.boot_id;
        node.relabel();

        Some(node)
    }
}

/// Orders reports by how recent their log position is.
fn rank(report: &Assignment) -> Option<(u64, u64)> {
    report.position.as_ref().map(LogPosition::rank)
}

fn describe_node(old: Option<&Node>, new: &Node) -> Option<String> {
    let Some(old) = old else { return Some(format!("new, at {}", new.info.underlay_ip)) };
    let fields = [
        ("cordon", old.cordoned != new.cordoned),
        ("drain", old.draining != new.draining),
        ("labels", old.label_overrides != new.label_overrides),
        ("taints", old.taints != new.taints),
    ];
    let changed: Vec<&str> =
        fields.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect();
    (!changed.is_empty()).then(|| format!("changed: {}", changed.join(", ")))
}
