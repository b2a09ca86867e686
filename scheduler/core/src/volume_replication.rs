//! Read-only queries about consistency groups of volumes and their replicas. The planner makes the
//! replication decisions, and `apply` changes the state.
//!
//! The volumes of a slot (a task name such as `db-0`) form one group, as do volumes that were
//! detached together. A group is snapshotted atomically, replicated to one node, and failed over or
//! moved as a whole.
//!
//! ```text
//! no replica -> being created -> complete, lagging <-> in sync (no task writes)
//!                    ^                  |  |              '-> becomes the primary (drain, move)
//!                    |                  |  '-> becomes the primary (failover, within maxLag or
//!                    |                  |      by a user)
//!                    '------------------'
//!                    new node chosen: the old replica is kept until the new one is complete
//! ```

use std::time::Duration;

use dray_model::floating_ip::FloatingIp;
use dray_model::ids::{NodeName, TaskId};
use dray_model::replication::ReplicationPolicy;
use dray_model::spec::{WorkloadKind, WorkloadSpec};
use dray_model::{Liveness, Node, TaskPhase, Volume, VolumeReplica};
use humantime::format_duration;

use crate::floating_ips;
use crate::state::State;
use crate::version::ClusterVersion;

/// A consistency group: volumes that are replicated, failed over and moved together. It is never
/// empty, and all its volumes are on one node.
#[derive(Debug, Clone)]
pub struct VolumeGroup<'a> {
    state: &'a State,
    volumes: Vec<&'a Volume>,
}

/// Why a task can't automatically fail over to the replica of its volumes on another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FailoverBlocker {
    /// The node that holds the volumes' primary copy isn't lost.
    #[error("the task's volumes are on {0}, which is not lost")]
    PrimaryReady(NodeName),
    /// No node has replicas of all of the task's volumes from the same point in time.
    #[error("no complete volume replica exists")]
    NoCompleteReplica,
    /// The node that holds the volume replica is lost, like the primary's node.
    #[error("the replica is on {0}, which is lost too")]
    ReplicaLost(NodeName),
    /// The manifest doesn't allow a failover that loses writes.
    #[error("the replica on {node} may lack the last {} of writes", format_duration(*lag))]
    NeedsConsent { node: NodeName, lag: Duration },
    /// The replication lag exceeds the workload's `maxLag`.
    #[error(
        "the replica on {node} is up to {} behind, which exceeds maxLag ({})",
        format_duration(*lag),
        format_duration(*max_lag)
    )]
    TooFarBehind {
        /// The node that holds the lagging volume replica.
        node: NodeName,
        /// The period of writes that a failover would lose.
        lag: Duration,
        max_lag: Duration,
    },
}

impl<'a> VolumeGroup<'a> {
    /// The volume group (the volumes that are replicated and moved together) of `volume`, which
    /// must exist in `state`.
    pub fn of(state: &'a State, volume: &'a Volume) -> VolumeGroup<'a> {
        let is_member =
            |other: &&Volume| other.id.number() == volume.id.number() && other.node == volume.node;
        let volumes = state.volumes().all_of_slot(&volume.id.task).filter(is_member).collect();
        VolumeGroup { state, volumes }
    }

    /// The group of volumes that the task named `slot` uses, if it has volumes.
    pub fn of_slot(state: &'a State, slot: &TaskId) -> Option<VolumeGroup<'a>> {
        state.volumes().of_slot(slot).next().map(|volume| VolumeGroup::of(state, volume))
    }

    /// Every volume group (volumes that are replicated and moved together) in the cluster.
    pub fn all(state: &'a State) -> impl Iterator<Item = VolumeGroup<'a>> {
        VolumeGroup::among(state, state.volumes().records().values())
    }

    /// The volume groups whose primary copy is on `node`.
    pub fn on_node(
        state: &'a State,
        node: &NodeName,
    ) -> impl Iterator<Item = VolumeGroup<'a>> + use<'a> {
        VolumeGroup::among(state, state.volumes().on_node(node))
    }

    fn among<I>(state: &'a State, volumes: I) -> impl Iterator<Item = VolumeGroup<'a>> + use<'a, I>
    where
        I: Iterator<Item = &'a Volume>,
    {
        volumes.filter_map(move |volume| {
            Some(VolumeGroup::of(state, volume)).filter(|group| group.first().id == volume.id)
        })
    }

    /// The volumes in this volume group, ordered by name.
    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> + '_ {
        self.volumes.iter().copied()
    }

    /// The volume group's first volume, whose id stands for the whole group in Raft commands.
    pub fn first(&self) -> &'a Volume {
        self.volumes[0]
    }

    /// Clones the volume group's records, so that the caller can modify the cluster state without
    /// borrowing it.
    pub(crate) fn to_vec(&self) -> Vec<Volume> {
        self.volumes().cloned().collect()
    }

    /// The node that all of the group's volumes are replicated to, if there is one.
    pub fn replica_node(&self) -> Option<&'a NodeName> {
        let node = &self.first().replica.as_ref()?.node;
        self.volumes()
            .all(|volume| volume.replica.as_ref().is_some_and(|copy| copy.node == *node))
            .then_some(node)
    }

    /// Whether any volume in the group has a replica, complete or not.
    pub fn has_replicas(&self) -> bool {
        self.volumes().any(|volume| volume.replicas().next().is_some())
    }

    /// Finds a complete replica of the volume group: one node has copies of all its volumes from
    /// the same point in time. Returns the first volume's copy.
    pub fn complete_replica(&self) -> Option<&'a VolumeReplica> {
        self.first().replicas().find(|replica| {
            replica.at_ms.is_some()
                && self.volumes().all(|volume| counterpart(volume, replica).is_some())
        })
    }

    /// Whether every volume in the volume group has a replica, on the same node, that lacks no
    /// writes.
    pub fn is_in_sync(&self) -> bool {
        let in_sync = |volume: &Volume| volume.replica.as_ref().is_some_and(|copy| copy.in_sync);
        self.replica_node().is_some() && self.volumes().all(in_sync)
    }

    /// Whether no task can currently write to the volume group, so that its data stays unchanged
    /// until a task is placed again.
    pub fn is_idle(&self) -> bool {
        let state = self.state;
        let slot = &self.first().id.task;
        let is_carried =
            !self.first().id.is_detached() && state.carried_volumes(slot).next().is_some();
        if !is_carried {
            return true;
        }

        state.task(slot).is_none_or(|task| {
            let has_stopped = task.observed.phase == TaskPhase::Stopped || state.has_exited(task);
            (task.node.is_none() || has_stopped) && !state.is_fenced(task)
        })
    }

    /// The volume replication policy of the workload that uses this volume group.
    pub fn policy(&self) -> Option<ReplicationPolicy> {
        self.spec()?.template.replication()
    }

    /// The spec of the workload that uses this volume group.
    pub(crate) fn spec(&self) -> Option<&'a WorkloadSpec> {
        let id = &self.first().id;
        if id.is_detached() {
            return None;
        }
        self.state.workload(&id.task.workload).map(|workload| &workload.spec)
    }

    /// The task that the volumes are named after.
    pub(crate) fn task(&self) -> Option<&'a dray_model::Task> {
        self.state.task(&self.first().id.task)
    }

    /// The floating IP with which the task would start now, if there is one.
    pub(crate) fn floating_ip(&self) -> Option<FloatingIp> {
        let slot = &self.first().id.task;
        let workload = self.state.workload(&slot.workload)?;
        let current = self.task().filter(|task| task.revision == workload.revision);

        // Choosing visits every task.
        current
            .and_then(|task| task.floating_ip)
            .or_else(|| floating_ips::choose(self.state, slot, &workload.spec).ok()?)
    }

    /// The node that this volume group must move to: that of its daemon's task, or the one that a
    /// user has asked for.
    pub fn destination(&self) -> Option<&'a NodeName> {
        self.awaiting_daemon_node()
            .or_else(|| self.volumes().find_map(|volume| volume.destination.as_ref()))
    }

    /// The node of the daemon's task that these volumes belong to, if they are on another one.
    pub(crate) fn awaiting_daemon_node(&self) -> Option<&'a NodeName> {
        let Volume { id, node, .. } = self.first();
        if id.is_detached() || self.state.cluster_version() < ClusterVersion::V2 {
            return None;
        }

        let slots = &self.state.workload(&id.task.workload)?.daemon_slots;
        slots.get(&id.task.slot).filter(|own| *own != node)
    }

    /// Whether the volumes belong to a daemon, which may have been deleted.
    pub(crate) fn is_of_daemon(&self) -> bool {
        match self.spec() {
            Some(spec) => spec.kind == WorkloadKind::Daemon,
            None => self.first().left_by_daemon && !self.first().id.is_detached(),
        }
    }

    /// Whether the volume group has to leave its node, because of a drain or a user's request. A
    /// drain doesn't move a daemon workload's volumes, nor those whose task is stopped for a
    /// maintenance.
    pub fn must_leave(&self) -> bool {
        let is_parked =
            |node: &Node| node.outage.is_some() && self.state.is_wanted(&self.first().id.task);
        let is_drained = self
            .state
            .node(&self.first().node)
            .is_some_and(|node| node.draining && !is_parked(node));
        (is_drained && !self.is_of_daemon()) || self.destination().is_some()
    }

    /// The additional disk capacity that a node needs to hold a replica of this volume group,
    /// beyond the volume replicas it already holds.
    pub(crate) fn bytes_needed_on(&self, node: &NodeName) -> u64 {
        let missing =
            self.volumes().filter(|volume| volume.reserving_nodes().all(|other| other != node));
        missing.map(|volume| volume.reserved_bytes).fold(0, u64::saturating_add)
    }

    /// Whether a node has the disk capacity for a replica of this volume group. False even for the
    /// node that already holds the replica, if the volumes have outgrown its disk.
    pub(crate) fn fits_disk_of(&self, node: &Node) -> bool {
        let needed =
            self.state.used(&node.name).disk_bytes.saturating_add(self.bytes_needed_on(&node.name));
        needed <= node.info.allocatable().disk_bytes
    }

    /// Whether this volume group may be moved to `node`.
    pub(crate) fn may_move_to(&self, node: &Node) -> bool {
        let is_wanted = self
            .destination()
            .map_or_else(|| self.task_could_run_on(node), |wanted| *wanted == node.name);
        // A daemon's task also starts on a cordoned node.
        let is_open = node.is_schedulable()
            || (node.is_ready() && self.awaiting_daemon_node() == Some(&node.name));
        is_wanted && is_open && node.name != self.first().node && self.fits_disk_of(node)
    }

    /// The replication lag: the period of writes that a volume replica lacks, assuming that the
    /// task wrote to the primary until `until_ms`.
    pub fn lag(replica: &VolumeReplica, until_ms: u64) -> Duration {
        let lag_ms =
            if replica.in_sync { 0 } else { until_ms.saturating_sub(replica.at_ms.unwrap_or(0)) };
        Duration::from_secs(lag_ms.div_ceil(1000))
    }

    /// The lag that decides about a failover. It stops growing when the task's lease on a lost node
    /// ends.
    pub fn current_lag(&self, replica: &VolumeReplica, now_ms: u64) -> Duration {
        Self::lag(replica, self.lost_primary_writes_until_ms().unwrap_or(now_ms).min(now_ms))
    }

    /// The latest time at which the task can write to its volumes, if their node is lost.
    pub(crate) fn lost_primary_writes_until_ms(&self) -> Option<u64> {
        let primary = self.state.node(&self.first().node)?;
        let is_unfenced = self.task().is_some_and(|task| {
            task.node.is_some() && !self.state.epoch_grants().on_node_loss(&task.id).is_leased()
        });
        let runs_for_ms = if is_unfenced { u64::MAX } else { self.lease_ms() };

        (primary.liveness == Liveness::Lost).then(|| primary.since_ms.saturating_add(runs_for_ms))
    }

    fn lease_ms(&self) -> u64 {
        self.state.epoch_grants().lease_ms(&self.first().id.task)
    }

    /// Returns the volume replica that this volume group's task can fail over to automatically.
    ///
    /// # Errors
    /// Returns the first blocker: the primary's node isn't lost, no complete volume replica is on a
    /// ready node, its lag exceeds `maxLag`, or losing writes needs a user's consent.
    pub fn failover(&self) -> Result<&'a VolumeReplica, FailoverBlocker> {
        let writes_until_ms = self
            .lost_primary_writes_until_ms()
            .ok_or_else(|| FailoverBlocker::PrimaryReady(self.first().node.clone()))?;
        let replica = self.complete_replica().ok_or(FailoverBlocker::NoCompleteReplica)?;
        let node = replica.node.clone();
        if !self.state.is_ready(&node) {
            return Err(FailoverBlocker::ReplicaLost(node));
        }

        // The task's lease may not have ended yet, in which case the lag counts only until now.
        let lag = Self::lag(replica, writes_until_ms.min(self.state.clock_ms()));
        let max_lag = self.max_failover_lag();
        if lag > max_lag {
            return Err(FailoverBlocker::TooFarBehind { node, lag, max_lag });
        }

        let may_lose_writes = !replica.in_sync;
        let has_consent = self.spec().is_none_or(WorkloadSpec::accepts_lost_writes);
        if may_lose_writes && !has_consent {
            return Err(FailoverBlocker::NeedsConsent { node, lag });
        }

        Ok(replica)
    }

    /// Returns the highest lag at which a failover is automatic.
    ///
    /// The task may write until its lease ends, so the lease's length is part of the lag. A user
    /// who sets `maxLag` must allow for that. The default limit is extended by the lease.
    fn max_failover_lag(&self) -> Duration {
        let max_lag = self.policy().unwrap_or_default().max_lag;
        if self.spec().is_some_and(WorkloadSpec::has_max_lag) {
            max_lag
        } else {
            max_lag.saturating_add(Duration::from_millis(self.lease_ms()))
        }
    }
}

/// A volume's replica that is on the same node and from the same point in time as `other`, a
/// replica of another volume in its group.
pub(crate) fn counterpart<'v>(
    volume: &'v Volume,
    other: &VolumeReplica,
) -> Option<&'v VolumeReplica> {
    volume.replicas().find(|replica| replica.node == other.node && replica.at_ms == other.at_ms)
}

impl State {
    /// Whether a task whose volumes are on a lost node can fail over, because another node has a
    /// recent replica of all of them.
    pub(crate) fn can_fail_over(&self, slot: &TaskId) -> bool {
        VolumeGroup::of_slot(self, slot).is_some_and(|group| group.failover().is_ok())
    }

    /// Like [`State::can_fail_over`], for a user who has asked for it.
    pub(crate) fn can_fail_over_with_consent(&self, slot: &TaskId) -> bool {
        VolumeGroup::of_slot(self, slot).is_some_and(|group| {
            matches!(group.failover(), Ok(_) | Err(FailoverBlocker::NeedsConsent { .. }))
        })
    }
}
