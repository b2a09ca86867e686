//! Plans volume replication for volume groups (all volumes of one task): places required volume
//! replicas, removes unneeded ones, reports replication lag, and fails tasks over to replicas.
//! Volumes that no task is using leave their node the same way: they are replicated, and the
//! replica is promoted to primary.

use std::collections::BTreeMap;

use dray_model::ids::NodeName;
use dray_model::{Liveness, Node, TaskPhase};

use super::{Plan, PlannerConfig};
use crate::command::Op;
use crate::place::{ClusterSnapshot, Horizon};
use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// Fails tasks on lost nodes over to their volume replicas.
pub(super) fn plan_failovers(state: &State, plan: &mut Plan) {
    let lost = state
        .nodes()
        .values()
        .filter(|node| node.liveness == Liveness::Lost && !state.is_removable(node));
    for node in lost {
        // Includes tasks that are no longer assigned to the node but wait for it because it holds
        // their volumes.
        let slots = state.volumes().on_node(&node.name).filter(|volume| !volume.id.is_detached());
        for task in slots.filter_map(|volume| state.task(&volume.id.task)) {
            // A daemon's task can't run on the replica's node.
            if state.is_waiting(task)
                && !state.is_daemon_task(task)
                && state.can_fail_over(&task.id)
            {
                let op = Op::FailOver { task: task.id.clone() };
                plan.push_for(&task.id, op, format!("{} is lost", node.name));
            }
        }
    }
}

pub(super) fn plan_replication(
    snapshot: &mut ClusterSnapshot<'_>,
    now_ms: u64,
    config: &PlannerConfig,
    plan: &mut Plan,
) {
    let state = snapshot.state();
    let mut planner = ReplicaPlanner { state, snapshot, now_ms, config, plan, counts: None };
    // While a primary's node is lost, leave its replicas untouched: they may be the only remaining
    // data.
    for group in VolumeGroup::all(state).filter(|group| state.is_ready(&group.first().node)) {
        planner.plan_replica(&group);
    }
}

fn is_past_rebuild_delay(node: &Node, now_ms: u64, config: &PlannerConfig) -> bool {
    node.liveness == Liveness::Lost
        && now_ms.saturating_sub(node.since_ms) >= config.rebuild_delay_ms
}

struct ReplicaPlanner<'a, 'p> {
    state: &'a State,
    snapshot: &'p mut ClusterSnapshot<'a>,
    now_ms: u64,
    config: &'p PlannerConfig,
    plan: &'p mut Plan,
    /// Number of volume replicas on each node, including planned ones. Computed lazily.
    counts: Option<BTreeMap<&'a NodeName, usize>>,
}

impl<'a> ReplicaPlanner<'a, '_> {
    fn plan_replica(&mut self, group: &VolumeGroup<'a>) {
        let id = &group.first().id;
        let workload = self.state.workload(&id.task.workload);
        // After a workload is deleted, a volume's replica is kept as long as the volume.
        let has_no_workload = !id.is_detached() && workload.is_none();
        let is_being_deleted = workload.is_some_and(|workload| workload.deleting);
        if is_being_deleted
            || (group.must_leave() && group.is_idle() && self.plan_idle_migration(group))
        {
            return;
        }

        if group.policy().is_some() {
            self.plan_required_replica(group);
        } else if !has_no_workload
            && (group.has_replicas() || group.first().replication_error.is_some())
        {
            self.push(group, Op::StopReplication { id: id.clone() }, "replication is disabled");
        }
    }

    /// Plans the next step of migrating a group of volumes that no task is using to another node.
    /// Returns `false` if no node can hold the volumes.
    fn plan_idle_migration(&mut self, group: &VolumeGroup<'a>) -> bool {
        let id = group.first().id.clone();
        let reason = format!("migrating the volume off {}", group.first().node);
        if !self.replica_node(group).is_some_and(|node| group.may_move_to(node)) {
            let Some(node) = self.reserve_best_node(group, |node| group.may_move_to(node)) else {
                return false;
            };
            self.push(group, Op::StartReplication { id, node }, reason);
        } else if group.is_in_sync() {
            self.push(group, Op::PromoteReplica { id }, reason);
        }
        true
    }

    /// Keeps a volume group's replica on a usable node, and records an error if the replica is
    /// missing or lags too far behind.
    fn plan_required_replica(&mut self, group: &VolumeGroup<'a>) {
        let id = group.first().id.clone();
        let replica_node = self.replica_node(group);
        let can_stay = replica_node.is_some_and(|node| self.may_keep_replica(group, node));
        let is_well_placed =
            can_stay && replica_node.is_some_and(|node| group.task_could_run_on(node));

        // Look for a new node unless the replica is well placed. If the replica could stay where it
        // is, moving is worthwhile only to a node where the task could start after a failover. If
        // it can't stay, or doesn't exist, any node with room is better than none.
        let is_eligible = |node: &Node| {
            node.is_schedulable()
                && group.fits_disk_of(node)
                && (!can_stay || group.task_could_run_on(node))
        };
        if !is_well_placed && let Some(node) = self.reserve_best_node(group, is_eligible) {
            let reason = match replica_node {
                Some(old) if can_stay => {
                    format!("the task couldn't start on {}", old.name)
                }
                Some(old) => format!("{} is lost, draining or low on disk space", old.name),
                None => "the volume needs a replica".into(),
            };
            return self.push(group, Op::StartReplication { id, node }, reason);
        }

        if group.first().replication_error.is_none()
            && let Some(reason) = self.missing_or_lagging_replica(group)
        {
            let op = Op::RecordReplicationError { id, reason };
            self.push(group, op, "the volume replica is missing or lagging");
        }
    }

    fn may_keep_replica(&self, group: &VolumeGroup<'a>, node: &Node) -> bool {
        !is_past_rebuild_delay(node, self.now_ms, self.config)
            && !node.disk_pressure
            && !node.draining
            && group.fits_disk_of(node)
    }

    /// Returns a volume replication problem that is visible in the cluster state: a missing or
    /// lagging replica. Transfer errors are reported by the node agents instead.
    fn missing_or_lagging_replica(&self, group: &VolumeGroup<'a>) -> Option<String> {
        let Some(target) = self.replica_node(group) else {
            return Some("no other schedulable node has enough disk space for a replica".into());
        };

        let lag = VolumeGroup::lag(group.complete_replica()?, self.now_ms);
        let failed = group.task().filter(|task| task.observed.phase == TaskPhase::Failed);
        (lag > group.policy()?.max_lag).then(|| match (target.liveness, failed) {
            (Liveness::Lost, _) => format!("{} is lost", target.name),
            (Liveness::Ready, Some(task)) => {
                format!("the task has failed: {}", task.observed.message)
            }
            (Liveness::Ready, None) => format!(
                "no snapshot has reached {} within maxLag: the transfer is too slow, or the task \
                 is starting or migrating",
                target.name
            ),
        })
    }

    fn push(&mut self, group: &VolumeGroup<'a>, op: Op, reason: impl Into<String>) {
        self.plan.push_for(&group.first().id.task, op, reason);
    }

    fn replica_node(&self, group: &VolumeGroup<'a>) -> Option<&'a Node> {
        self.state.node(group.replica_node()?)
    }

    /// Chooses the node for a volume replica. Prefers nodes that could run the volume's task, then
    /// those with a partial replica or a base, then those with the fewest volume replicas.
    /// Reserves the disk space there.
    fn reserve_best_node(
        &mut self,
        group: &VolumeGroup<'a>,
        is_eligible: impl Fn(&Node) -> bool,
    ) -> Option<NodeName> {
        let state = self.state;
        let counts = self.counts.get_or_insert_with(|| count_replicas(state));
        let best = state
            .nodes()
            .values()
            .filter(|node| node.name != group.first().node && is_eligible(node))
            .filter(|node| {
                let free = self.snapshot.free(node, Horizon::Now);
                free.disk_bytes >= group.bytes_needed_on(&node.name)
            })
            .min_by_key(|node| {
                let has_copy = group.volumes().any(|volume| volume.copy_on(&node.name).is_some());
                let replica_count = counts.get(&node.name).copied().unwrap_or(0);
                (!group.task_could_run_on(node), !has_copy, replica_count, &node.name)
            })?;
        *counts.entry(&best.name).or_default() += group.volumes().count();
        self.snapshot.reserve_disk(&best.name, group.bytes_needed_on(&best.name));

        Some(best.name.clone())
    }
}

fn count_replicas(state: &State) -> BTreeMap<&NodeName, usize> {
    let mut counts = BTreeMap::new();
    for copy in state.volumes().records().values().filter_map(|volume| volume.replica.as_ref()) {
        *counts.entry(&copy.node).or_default() += 1;
    }
    counts
}
