//! Explains why a task is pending. The reason is computed on demand and never written to the Raft
//! log, because it changes whenever a node joins, leaves or fills up.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::ids::{CheckpointName, NodeName, WorkloadName};
use dray_model::node_probe::NodeProbe;
use dray_model::{Node, Task, Workload};

use crate::checkpoints::start_source;
use crate::place::{
    ClusterSnapshot, Constraints, Horizon, PinnedNode, Ranking, TaskRequirements, host_path_node,
};
use crate::state::{LocalPath, State, has_stopped};
use crate::volume_replication::{FailoverBlocker, VolumeGroup};

/// Explains why tasks are pending, for many tasks in the same cluster state. A workload's tasks are
/// usually pending for the same reason, so the reason is cached per workload.
#[derive(Debug)]
pub struct PendingReasons<'a> {
    state: &'a State,
    common: BTreeMap<&'a WorkloadName, Option<String>>,
}

impl<'a> PendingReasons<'a> {
    pub fn new(state: &'a State) -> PendingReasons<'a> {
        PendingReasons { state, common: BTreeMap::new() }
    }

    /// Returns why a task isn't running: the message from its node, or the reason why it has no
    /// node. May be empty.
    pub fn of(&mut self, task: &'a Task) -> String {
        if self.state.identity().is_on_hold() {
            return "the cluster is on hold, so this may be outdated; see `clusterctl cluster \
                    resume`"
                .into();
        }

        if !self.state.is_waiting(task) {
            return unreachable_reason(self.state, task)
                .unwrap_or_else(|| task.observed.message.clone());
        }

        self.pending(task).unwrap_or_else(|| task.observed.message.clone())
    }

    /// Whether a pending task can't be placed now.
    pub(crate) fn is_stuck(&mut self, task: &'a Task) -> bool {
        self.pending(task).is_some()
    }

    fn pending(&mut self, task: &'a Task) -> Option<String> {
        let is_pinned = self.state.is_daemon_task(task)
            || self.state.volumes().of_slot(&task.id).next().is_some()
            || local_path_of(self.state, task).is_some();
        let is_common =
            !is_pinned && task.node.is_none() && task.restore.is_none() && task.suspended.is_none();
        let explain = || pending_reason(self.state, task);

        if is_common {
            self.common.entry(&task.id.workload).or_insert_with(explain).clone()
        } else {
            explain()
        }
    }
}

/// Returns why a single task isn't running. May be empty.
pub fn reason(state: &State, task: &Task) -> String {
    PendingReasons::new(state).of(task)
}

/// Explains why nothing fails over from a silent node, and names the way out.
pub(crate) fn silent_reason(node: &NodeName) -> String {
    format!(
        "{node} is silent; it counts as lost after a while, provided that half of the nodes \
         respond; if its machine is off, run `clusterctl node off {node}`"
    )
}

/// Explains what a task on a silent, cut-off or lost node waits for. Returns `None` if there is
/// nothing to add to the task's own message.
fn unreachable_reason(state: &State, task: &Task) -> Option<String> {
    if has_stopped(task) {
        return None;
    }

    let node = state.node_of(task)?;
    if node.silent {
        return Some(silent_reason(&node.name));
    }
    if !node.is_ready() {
        return lost_reason(state, task, node);
    }

    let fault = node.faults.get(&NodeProbe::Overlay)?;
    Some(format!("unreachable on {}: {}", node.name, fault.message))
}

/// Explains what keeps a task on a lost node from starting elsewhere, and names the way out.
fn lost_reason(state: &State, task: &Task, node: &Node) -> Option<String> {
    let name = &node.name;
    let grant = state.epoch_grants().get(&task.id)?;
    // A task without a lease never restarts elsewhere by itself, so the only way out is a failover
    // to a replica.
    if !grant.on_node_loss.is_leased() {
        if let Some(LocalPath { path, .. }) = local_path_of(state, task) {
            return Some(format!(
                "{name} is lost, and has the task's files in host path {path}; if the machine is \
                 gone for good, `clusterctl delete node {name} --force` starts the task without them"
            ));
        }

        let replica_node = &VolumeGroup::of_slot(state, &task.id)?.complete_replica()?.node;
        let first_step = if node.off {
            String::new()
        } else {
            format!("if the machine is off, run `clusterctl node off {name}`, and then ")
        };

        return Some(format!(
            "{name} is lost; {first_step}run `clusterctl volume failover {:#}` to use the replica \
             on {replica_node}",
            task.id
        ));
    }

    if node.has_expired(grant.lease_ms) {
        return None;
    }

    let lease = humantime::format_duration(Duration::from_millis(grant.lease_ms));
    Some(format!(
        "{name} is lost, but may run the task for its lease of {lease}; if the machine is off, run \
         `clusterctl node off {name}`"
    ))
}

fn local_path_of(state: &State, task: &Task) -> Option<LocalPath> {
    host_path_node(state, &task.id, &state.workload(&task.id.workload)?.spec)
}

/// Returns the node to which a stopped task's volumes are on their way. The task waits for them.
pub(crate) fn moving_to<'a>(state: &'a State, task: &Task) -> Option<&'a NodeName> {
    if task.restore.is_some() {
        return None;
    }

    let group = VolumeGroup::of_slot(state, &task.id)?;
    let node = state.node(group.destination()?)?;
    let is_working = group.first().replication_error.is_none() && group.may_move_to(node);
    // A daemon's task can't start where the volumes are, so it would start without them.
    let must_wait = is_working || group.awaiting_daemon_node().is_some();
    (must_wait && state.is_ready(&group.first().node)).then_some(&node.name)
}

/// Returns how many more tasks of a job may start under its `parallelism`. `None` means no limit.
pub(crate) fn remaining_parallelism(state: &State, workload: &Workload) -> Option<usize> {
    let job = workload.spec.job.as_ref()?;
    let runs = |task: &&Task| !state.is_vacant(task) && !state.is_done(task);
    let running = state.desired_tasks_of(workload).filter(runs).count();
    Some(usize::try_from(job.parallelism).unwrap_or(usize::MAX).saturating_sub(running))
}

/// Explains why a task is pending. Returns `None` if the task is about to be placed.
pub(crate) fn pending_reason(state: &State, task: &Task) -> Option<String> {
    if let Some(checkpoint) = &task.suspended {
        return Some(suspended_reason(state, checkpoint));
    }

    let workload = state.workload(&task.id.workload)?;
    if let Some(job) = &workload.spec.job
        && remaining_parallelism(state, workload) == Some(0)
    {
        return Some(format!("queued: the job's parallelism is {}", job.parallelism));
    }

    let start = start_source(state, task, workload);
    let needs = TaskRequirements::to_start(state, &task.id, &workload.spec, &start);
    if let Some(PinnedNode { node, volume }) = &needs.pinned_node
        && !state.is_ready(node)
    {
        let volume = match (volume, &needs.local_path) {
            (Some(volume), _) => format!(" and holds volume {volume}"),
            (None, Some(local)) => format!(" and has its files in host path {}", local.path),
            (None, None) => String::new(),
        };
        let failover = failover_hint(state, task).unwrap_or_default();
        return Some(format!("waiting for {node}, which is lost{volume}{failover}"));
    }

    if let Some(node) = moving_to(state, task) {
        return Some(format!("waiting for its volumes to move to {node}"));
    }

    capacity_reason(state, task, needs)
}

/// Explains why no node has room for a task. Returns `None` if one has.
fn capacity_reason(state: &State, task: &Task, needs: TaskRequirements) -> Option<String> {
    // This repeats the planner's steps. Their reservations change only this throwaway snapshot.
    let mut snapshot = ClusterSnapshot::new(state);
    let constraints = Constraints::new(&snapshot, &task.id.workload, needs);

    // A task for which others were preempted waits for that node, whatever is free elsewhere.
    if let Some((node, when)) = constraints.reserve_nominated(&mut snapshot, task) {
        return match when {
            Horizon::Now => None,
            Horizon::AfterDepartures => Some(format!("waiting for tasks to leave {node}")),
        };
    }
    if state.nodes().values().any(|node| constraints.check(&snapshot, node, Horizon::Now).is_ok()) {
        return None;
    }

    snapshot.mark_stopping_as_leaving();
    if let Some(node) = constraints.reserve_after_departures(&mut snapshot) {
        return Some(format!("waiting for tasks to leave {node}"));
    }

    let remedy = match &constraints.needs.pinned_node {
        _ if let Some(LocalPath { node, .. }) = &constraints.needs.local_path => format!(
            "; to start it on another node without those files, set `onNodeLoss: restart` and \
             cordon {node}"
        ),
        Some(PinnedNode { volume: Some(volume), .. }) => format!(
            "; run `clusterctl volume move {volume:#} --to NODE` to start it on another node"
        ),
        _ => String::new(),
    };
    let ranking = Ranking::new(&snapshot, constraints);
    Some(format!("unschedulable: {}{remedy}", ranking.tally()))
}

/// Returns a message suffix that explains why a task with replicated volumes hasn't failed over,
/// and what the user can do.
fn failover_hint(state: &State, task: &Task) -> Option<String> {
    let group = VolumeGroup::of_slot(state, &task.id)
        .filter(|group| group.policy().is_some() || group.has_replicas())?;

    let id = &task.id;
    Some(match group.failover() {
        Ok(replica) => format!(
            "; run `clusterctl volume failover {id:#}` to fail over to the replica on {} now",
            replica.node
        ),
        Err(blocker) => {
            let remedy = match blocker {
                FailoverBlocker::TooFarBehind { .. } | FailoverBlocker::NeedsConsent { .. } => {
                    format!("; run `clusterctl volume failover {id:#}` to accept the data loss")
                }
                FailoverBlocker::NoCompleteReplica => {
                    let namespace = id.namespace();
                    format!("; run `clusterctl get volumes -n {namespace}` to check for older data")
                }
                FailoverBlocker::PrimaryReady(_) | FailoverBlocker::ReplicaLost(_) => String::new(),
            };
            format!(", and {blocker}{remedy}")
        }
    })
}

fn suspended_reason(state: &State, checkpoint: &CheckpointName) -> String {
    if state.checkpoint(checkpoint).is_some_and(|found| !found.deleted) {
        return format!(
            "stopped by checkpoint {checkpoint}; run `clusterctl checkpoint restore \
             {checkpoint:#}` to resume it"
        );
    }

    format!(
        "stopped by checkpoint {checkpoint}, which was deleted; restore another checkpoint of the \
         task, or scale its workload down and up again"
    )
}
