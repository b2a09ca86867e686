//! Puts a cluster whose Raft log has lost entries on hold: all changes are refused until an
//! operator resumes it. See [`crate::admission`].
//!
//! During the hold, each node *reports* its last assignment and its volumes. Resuming *adopts* the
//! reports: it merges them into the state, to recover what the lost entries had changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use dray_model::{LogMismatch, LogPosition, NodeName};

use super::abort::abort_where;
use super::adoption::adopt;
use super::{daemons, stale_assumption, users};
use crate::command::Op;
use crate::outcome::{Difference, OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::{HeldNode, MigrationResult, State};

/// Size of the id range of each Raft log generation; a new generation starts when the cluster
/// resumes from an older log. Generation N allocates fencing epochs and migration ids from N times
/// this value. The ids name directories on the nodes, so ids used by lost log entries must not be
/// reused.
const IDS_PER_GENERATION: u64 = 1_000_000;
/// Maximum number of nodes that an error names. More would bury the error's advice.
const NODES_NAMED_MAX: usize = 10;
/// Maximum number of a node's reports during one hold, so that a malicious node can't bloat the
/// state. It leaves an honest node a few repeats.
const REPORTS_PER_NODE_MAX: u32 = 5;
/// Maximum number of volumes in a node's report during a hold. Far more than a node is expected to
/// have.
const REPORTED_VOLUMES_MAX: usize = 2_000;

/// Refuses all changes while the cluster is on hold because its Raft log has lost entries. Users
/// can still inspect tasks and export their data, and admins can revoke access that the old log has
/// brought back.
pub(super) fn check_allowed_by_hold(state: &State, op: &Op) -> Result<(), Refusal> {
    if matches!(op, Op::IfMatch { .. } | Op::Transaction { .. }) {
        for step in op.nested() {
            check_allowed_by_hold(state, step)?;
        }
        return Ok(());
    }

    let is_harmless = users::is_about_user(op)
        || matches!(
            op,
            Op::HoldCluster { .. }
                | Op::RecordHeldNode { .. }
                | Op::ResumeCluster { .. }
                | Op::ChangeMembership(_)
                | Op::ChangeTrust(_)
                | Op::RecordEvent { .. }
                | Op::TakeSnapshot
                | Op::Compare { .. }
        );

    if is_harmless || state.identity().hold().is_none() {
        Ok(())
    } else {
        Err(Refusal::ClusterOnHold)
    }
}

pub(super) fn start(state: &mut State, node: &NodeName, seen: LogPosition) -> OpResult {
    let Err(mismatch @ LogMismatch::Behind { .. }) = state.identity().check_contains(Some(&seen))
    else {
        return Err(stale_assumption(format!("{node} is ahead of the log")));
    };

    let now_ms = state.clock_ms();
    state.identity_mut().put_on_hold(node.clone(), seen, now_ms);
    let message = format!("{mismatch}; the cluster is on hold");
    state.warn(node, "AheadOfLog", message);

    Ok(Reply::Done)
}

/// Returns the command that records a node's report to a cluster on hold, if the report is new and
/// acceptable.
pub fn plan_record_held_node(state: &State, node: &NodeName, report: HeldNode) -> Option<Op> {
    let hold = state.identity().hold()?;
    let position = report.assignment.position;
    let is_new = hold.reports.get(node).is_none_or(|known| known.assignment.position != position);
    let mounted: usize =
        report.assignment.owned_and_incoming().map(|task| task.volumes.len()).sum();
    let is_acceptable = position
        .is_none_or(|seen| Some(seen.cluster) == state.identity().cluster())
        && hold.report_counts.get(node).is_none_or(|count| *count < REPORTS_PER_NODE_MAX)
        && mounted.max(report.volumes.len()) <= REPORTED_VOLUMES_MAX;
    (is_new && is_acceptable)
        .then(|| Op::RecordHeldNode { node: node.clone(), report: report.into() })
}

/// Records a node's report to a cluster that is on hold, for adoption when the cluster resumes.
pub(super) fn record_report(state: &mut State, node: &NodeName, report: &HeldNode) -> OpResult {
    // The log position of the node's assignment, if this log lacks it.
    let missing_position =
        match state.identity().check_contains(report.assignment.position.as_ref()) {
            Ok(()) => None,
            Err(LogMismatch::Behind { seen }) => Some(seen),
            Err(mismatch) => return Err(Refusal::invalid("assignment", mismatch.to_string())),
        };

    // The node can't report more capacity or other labels than it was approved for.
    let report = HeldNode { info: state.trust().limit(node, &report.info)?, ..report.clone() };
    let index = state.applied();
    let hold = state.identity_mut().hold_mut().ok_or(Refusal::ClusterNotOnHold)?;
    *hold.report_counts.entry(node.clone()).or_default() += 1;
    // The new etag fails a resume by an admin who hasn't seen this report.
    hold.etag = index;
    hold.reports.insert(node.clone(), Arc::new(report));

    // `hold.nodes` has the latest lost log position that each node has seen. Never lower it: a node
    // that has rebooted may have seen a later position than that of the assignment it reports.
    if let Some(seen) = LogPosition::latest([missing_position, hold.nodes.get(node).copied()]) {
        hold.nodes.insert(node.clone(), seen);
    }

    Ok(Reply::Done)
}

/// Ends the hold: adopts what the nodes have reported, and starts a new log generation. With
/// `expected_etag`, refuses if a node has reported since the admin saw that etag.
pub(super) fn resume(
    state: &mut State,
    ignore_missing_nodes: bool,
    expected_etag: Option<u64>,
) -> OpResult {
    let etag = state.identity().hold().ok_or(Refusal::ClusterNotOnHold)?.etag;
    if expected_etag.is_some_and(|expected| expected != etag) {
        return Err(Refusal::ReportsChanged);
    }

    let missing_nodes = state.missing_nodes();
    if !missing_nodes.is_empty() && !ignore_missing_nodes {
        return Err(Refusal::NodesMissing { nodes: name_first_nodes(&missing_nodes) });
    }

    // Adoption needs a state without undecided migrations, so abort all of them. `adopt` then
    // reopens any migration whose commit a node has seen.
    abort_where(
        state,
        MigrationResult::Cancelled,
        "the cluster was resumed from an old log",
        |_| true,
    );

    let differences = adopt(state);
    state.identity_mut().resume(ignore_missing_nodes);
    // The lost entries may have used epochs and IDs that this log doesn't know. Continue in the new
    // generation's own range, so that none is used twice.
    state.skip_ids_below(state.identity().generation() * IDS_PER_GENERATION);
    // Resuming without a node declares it off, so that its tasks may restart elsewhere.
    for node in &missing_nodes {
        super::nodes::set_off(state, node);
    }

    // The nodes may have changed, and with them where daemon workloads run.
    daemons::reassign_slots(state);
    // A maintenance in the old log may name machines that have long been done, so pause it.
    super::maintenance::pause_after_hold(state);
    for Difference { object, change } in &differences {
        state.warn(object, "Adopted", change);
    }

    Ok(Reply::Resumed { differences, missing_nodes, etag })
}

fn name_first_nodes(nodes: &BTreeSet<NodeName>) -> String {
    let named: Vec<&str> = nodes.iter().map(NodeName::as_str).take(NODES_NAMED_MAX).collect();
    let more = if named.len() < nodes.len() { " and others" } else { "" };
    named.join(", ") + more
}

#[cfg(test)]
mod tests {
    use dray_model::{ClusterId, Epoch, Volume, VolumeDir, VolumeReplica};

    use super::*;
    use crate::state::ClusterIdentity;
    use crate::testing::{cluster, run};

    #[test]
    fn resume_preserves_possibly_current_replicas() {
        let mut state = cluster(2);
        *state.identity_mut() = ClusterIdentity::new(ClusterId(1));
        let [one, two]: [NodeName; 2] = ["node-1", "node-2"].map(|name| name.parse().unwrap());
        let dir: VolumeDir = "db-0.data.1@1".parse().unwrap();
        let replica = Some(VolumeReplica {
            node: two.clone(),
            dir: dir.for_replica(9),
            at_ms: Some(1),
            in_sync: false,
        });
        state.put_volume(Volume {
            replica,
            ..Volume::new("db-0/data".parse().unwrap(), one, dir.clone(), 1, 1)
        });
        state.discard_volume(&two, dir.for_import(5));
        assert_eq!(crate::assignment(&state, &two).volumes.len(), 2);

        let resume = Op::ResumeCluster { ignore_missing_nodes: true, etag: None };
        let seen = LogPosition { cluster: ClusterId(1), generation: 4, leadership: 7, index: 99 };
        run(&mut state, Op::HoldCluster { node: two.clone(), seen }).unwrap();
        assert_eq!(run(&mut state, Op::Cordon { node: two.clone() }), Err(Refusal::ClusterOnHold));
        run(&mut state, resume.clone()).unwrap();
        assert!(crate::assignment(&state, &two).volumes.is_empty());
        assert_eq!(
            state.epoch_grants().next(&"db-0".parse().unwrap()),
            Epoch(5 * IDS_PER_GENERATION + 1)
        );
        assert_eq!(run(&mut state, resume), Err(Refusal::ClusterNotOnHold));

        run(
            &mut state,
            Op::StartReplication { id: "db-0/data".parse().unwrap(), node: two.clone() },
        )
        .unwrap();
        let replicas = crate::assignment(&state, &two).volumes;
        assert!(
            replicas.len() == 1 && !replicas.contains_key(&dir.for_replica(state.applied())),
            "{replicas:?}"
        );
    }
}
