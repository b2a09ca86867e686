//! Volume replication invariants, checked whenever the Raft log has advanced.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::ids::{NodeName, TaskId};
use dray_model::{Liveness, Volume, VolumeDir, VolumeReplica};
use dray_scheduler_core::State;
use dray_scheduler_core::volume_replication::VolumeGroup;

use crate::kernel::VolumeContents;
use crate::names::number_of;
use crate::node::Node;
use crate::user::MAX_LAG;
use crate::violation::InvariantViolation;

/// Checks volume replicas against the nodes' disks and against the previous state.
#[derive(Debug, Default)]
pub struct ReplicaCheck {
    before: BTreeMap<TaskId, SeenGroup>,
    /// Number of times a replica became the primary because a node was lost.
    pub failovers: u64,
    /// Number of times a replica became the primary because an idle consistency group left its
    /// node.
    pub promotions: u64,
}

#[derive(Debug)]
struct SeenGroup {
    first: Volume,
    complete: Option<VolumeReplica>,
    /// Contents of the complete replica. Timestamps aren't comparable, because nodes stamp
    /// snapshots while the leader stamps a former primary.
    written: Option<VolumeContents>,
    is_replicated: bool,
}

impl ReplicaCheck {
    /// Forgets the previous state, which the next one doesn't follow from.
    pub fn forget(&mut self) {
        self.before.clear();
    }

    /// Checks the replication invariants against the newest state. The error names the violated
    /// invariant.
    pub fn check(
        &mut self,
        state: &State,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), InvariantViolation> {
        let mut seen = BTreeMap::new();
        for group in VolumeGroup::all(state).filter(|group| !group.first().id.is_detached()) {
            let first = group.first().clone();
            let broken = |rule| InvariantViolation::Replica { task: first.id.task.clone(), rule };
            is_one_snapshot_on_one_node(&group, nodes).map_err(broken)?;

            let complete = group.complete_replica().cloned();
            let is_replicated = group.policy().is_some();
            let written =
                complete.as_ref().and_then(|replica| read(nodes, &replica.node, &replica.dir));
            let now = SeenGroup { first: first.clone(), complete, written, is_replicated };

            // A user may have deleted the volume that was the first.
            if let Some(before) =
                self.before.get(&first.id.task).filter(|before| before.first.id == first.id)
            {
                never_starts_empty(state, before, &now).map_err(broken)?;
                complete_replica_stays(state, before, &now).map_err(broken)?;
                if let Some(replica) =
                    before.complete.as_ref().filter(|replica| replica.dir == first.dir)
                {
                    let is_failover = first.created_ms != before.first.created_ms;
                    if is_failover {
                        is_within_max_lag(state, before, replica).map_err(broken)?;
                    }
                    *(if is_failover { &mut self.failovers } else { &mut self.promotions }) += 1;
                }
            }

            seen.insert(first.id.task, now);
        }

        self.before = seen;
        Ok(())
    }
}

fn require(holds: bool, rule: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(rule) }
}

fn read(nodes: &BTreeMap<u64, Node>, node: &NodeName, dir: &VolumeDir) -> Option<VolumeContents> {
    nodes.get(&number_of(node)?)?.volumes.get(dir).copied()
}

fn is_one_snapshot_on_one_node(
    group: &VolumeGroup<'_>,
    nodes: &BTreeMap<u64, Node>,
) -> Result<(), &'static str> {
    let has_none = group.volumes().all(|volume| volume.replica.is_none());
    require(
        has_none || group.replica_node().is_some(),
        "all volumes of a task must be replicated to the same node",
    )?;

    let Some(complete) = group.complete_replica() else { return Ok(()) };
    let part = |volume: &Volume| {
        read(nodes, &complete.node, &volume.replicas().find(|one| one.node == complete.node)?.dir)
    };
    let parts: Vec<Option<VolumeContents>> = group.volumes().map(part).collect();
    require(parts[0].is_some(), "a complete replica must exist on its node's disk")?;
    require(
        parts.iter().all(|part| *part == parts[0]),
        "all volumes of a replica must come from the same snapshot",
    )?;

    let primary = read(nodes, &group.first().node, &group.first().dir);
    require(
        !complete.in_sync || parts[0] == primary,
        "an in-sync replica must contain the last write",
    )
}

/// Checks that a task with replicated volumes gets new ones only through a checkpoint restore, or
/// after the user deletes its node.
fn never_starts_empty(
    state: &State,
    before: &SeenGroup,
    now: &SeenGroup,
) -> Result<(), &'static str> {
    let is_same = before.first.dir.lineage() == now.first.dir.lineage();
    let is_restored = state.task(&now.first.id.task).is_some_and(|task| task.restore.is_some());
    let is_asked = is_restored || state.node(&before.first.node).is_none();
    require(
        is_same || is_asked || !before.is_replicated || !now.is_replicated,
        "a replicated volume must not start empty without a user request",
    )
}

fn complete_replica_stays(
    state: &State,
    before: &SeenGroup,
    now: &SeenGroup,
) -> Result<(), &'static str> {
    let Some(old) = before.complete.as_ref().filter(|old| state.node(&old.node).is_some()) else {
        return Ok(());
    };

    let is_kept =
        |volume: &Volume| volume.dir == old.dir || volume.replicas().any(|one| one.dir == old.dir);
    let has_newer = now.written.is_some() && now.written >= before.written;

    // A single batch of log entries can drop an unwanted replica and re-enable replication.
    let is_turned_off = !before.is_replicated || !now.is_replicated;
    let is_unwanted = is_turned_off || before.first.dir.lineage() != now.first.dir.lineage();
    let is_primary_ready =
        state.node(&before.first.node).is_some_and(|node| node.liveness == Liveness::Ready);
    let may_go = has_newer || (is_unwanted && is_primary_ready);
    require(
        may_go || state.volumes().records().values().any(is_kept),
        "a complete replica must be kept until a newer one is complete",
    )
}

/// Checks that a failover loses no more than `maxLag`. The simulated user never forces a failover,
/// except by deleting the node.
fn is_within_max_lag(
    state: &State,
    before: &SeenGroup,
    replica: &VolumeReplica,
) -> Result<(), &'static str> {
    let lost = state.node(&before.first.node).filter(|node| node.liveness == Liveness::Lost);
    let lag_ms = lost
        .filter(|_| !replica.in_sync)
        .map_or(0, |node| node.since_ms.saturating_sub(replica.at_ms.unwrap_or(0)));
    require(
        !before.is_replicated || Duration::from_millis(lag_ms) <= MAX_LAG,
        "a failover that exceeds maxLag must wait for the user",
    )
}
