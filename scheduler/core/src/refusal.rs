//! Reasons why the Raft state machine refuses a command. `apply` decides them identically on every
//! scheduler. Their messages are shown to users.

use dray_model::VolumeId;
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::limits::{CLUSTER_BYTES_MAX, COMMAND_BYTES_MAX};
use dray_model::migration::MigrationPhase;
use dray_model::node_probe::NodeProbe;
use dray_model::resources::{CpuMillis, MemoryBytes};
use dray_model::secret::SecretId;
use dray_model::task::TaskPhase;
use dray_model::validate::Violation;
use serde::{Deserialize, Serialize};

use crate::membership::MembershipError;
use crate::trust::TrustError;

/// The reason why the Raft state machine refused a command. A refused command doesn't change the
/// cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("workload {name} not found")]
    UnknownWorkload { name: WorkloadName },
    /// Changes are blocked because the Raft log has lost entries, and no operator has resumed the
    /// cluster yet.
    #[error(
        "the cluster is on hold, because its state may be older than the nodes': changes are \
         refused, but tasks keep running; run `clusterctl cluster resume` to see the difference"
    )]
    ClusterOnHold,
    #[error("there is nothing to resume: the cluster is not on hold, and accepts changes")]
    ClusterNotOnHold,
    #[error(
        "no report from {nodes}, which may run tasks that the cluster doesn't know of; start \
         their agents, or make sure that the machines are off and use --ignore-missing-nodes"
    )]
    NodesMissing { nodes: String },
    #[error(
        "a node has reported since these differences were shown; run `clusterctl cluster resume` \
         again"
    )]
    ReportsChanged,
    #[error(transparent)]
    Membership(MembershipError),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error("task {task} not found")]
    UnknownTask { task: TaskId },
    #[error("node {node} not found")]
    UnknownNode { node: NodeName },
    /// The migration never existed, or its record has been pruned.
    #[error("migration {id} not found")]
    UnknownMigration { id: MigrationId },
    #[error("{} {} not found", .id.kind, .id.name)]
    UnknownSecret { id: SecretId },
    #[error("{id} already exists; use `clusterctl {} set` to change its values", .id.kind)]
    SecretExists { id: SecretId },
    /// A secret can't be deleted while workloads or checkpoints use it.
    #[error("{id} is in use by {users}; update or delete them first")]
    SecretInUse {
        id: SecretId,
        /// The workloads and checkpoints that use the secret, separated by commas.
        users: String,
    },
    /// No declarative object has this `KIND/NAME`.
    #[error("{} not found", .key.replacen('/', " ", 1))]
    UnknownObject { key: String },
    #[error("{name} is the last admin; make another user an admin first")]
    LastAdmin { name: String },
    #[error("namespace {name} not found; create it with `clusterctl namespace create {name}`")]
    UnknownNamespace { name: String },
    #[error("namespace {name} is being deleted; wait for the deletion to finish")]
    NamespaceBeingDeleted { name: String },
    /// A namespace can't be deleted while it has volumes or checkpoints.
    #[error("namespace {name} still has data: {data}; delete its volumes and checkpoints first")]
    NamespaceHasData { name: String, data: String },
    /// A namespace was to be deleted only if it is empty.
    #[error("namespace {name} still has {content}; delete that first")]
    NamespaceNotEmpty {
        name: String,
        /// One of the objects in the namespace, as `KIND/NAME`.
        content: String,
    },
    #[error("quota of namespace {namespace}: {problem}")]
    QuotaExceeded { namespace: String, problem: String },
    /// Fields ask for more than their namespace's policy allows.
    #[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    PolicyDenied { violations: Vec<Violation> },
    #[error(
        "the cluster would store more than the fixed limit of {} MiB; delete objects, or make the \
         specs of workloads with many tasks smaller (see `clusterctl get namespaces -o wide`)",
        CLUSTER_BYTES_MAX >> 20
    )]
    ClusterFull,
    /// A command is too large, or rewrites too much.
    #[error(
        "the request writes more than the fixed limit of {} MiB; apply fewer objects at once",
        COMMAND_BYTES_MAX >> 20
    )]
    CommandTooLarge,
    /// One or more fields failed validation.
    #[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Invalid { violations: Vec<Violation> },
    /// The object was modified after the caller read it.
    #[error(
        "{object} has been modified: its etag is {current:?}, not {given:?}; get the latest \
         version and retry"
    )]
    EtagMismatch {
        /// The object's kind and name, such as `node/node-1`.
        object: String,
        given: String,
        current: String,
    },
    /// At least one step of a transaction was refused, so none was applied.
    #[error(
        "{}",
        .refusals.iter().map(|(_, refusal)| refusal.to_string()).collect::<Vec<_>>().join("; ")
    )]
    Transaction {
        /// Every refused step: its index in the transaction, counted from zero, and the reason.
        refusals: Vec<(usize, Refusal)>,
    },
    /// A rollback is impossible: every earlier revision of the workload either failed or has the
    /// same template as the current one.
    #[error(
        "workload {name} has no earlier revision to roll back to: each one failed or equals the \
         current one; see `clusterctl rollout history {name:#}`"
    )]
    NothingToUndo { name: WorkloadName },
    /// The scheduler has already rolled back the workload's failed rolling update.
    #[error(
        "the last update of workload {name} failed and was already rolled back to revision {to}; \
         use `clusterctl rollout undo {name:#} --to REVISION` to roll back further"
    )]
    AlreadyRolledBack { name: WorkloadName, to: u64 },
    /// The rollback target is the current revision, or is not in the revision history.
    #[error(
        "can't roll back workload {name} to revision {to}: no such earlier revision; see \
         `clusterctl rollout history {name:#}`"
    )]
    NoSuchRevision { name: WorkloadName, to: u64 },
    #[error("workload {name} has no rolling update in progress")]
    NoUpdate { name: WorkloadName },
    #[error("workload {name} is being deleted; wait for the deletion to finish")]
    BeingDeleted { name: WorkloadName },
    /// The task's resource requests exceed the capacity of every node.
    #[error("the task doesn't fit on any node, not even on {largest} when empty: {lack}")]
    TooLarge {
        /// The node that comes closest to fitting the task.
        largest: NodeName,
        lack: PlacementBlocker,
    },
    /// The cluster's IP address range is exhausted.
    #[error("no free IP address in {cidr}; scale down or delete a workload")]
    NoAddress { cidr: String },
    #[error("request id {id:?} was already used for a different request; use a new id")]
    RequestIdReused { id: String },
    #[error("task {task} is not scheduled on a node: {why}")]
    NotPlaced { task: TaskId, why: String },
    #[error("task {task} is {phase:?}; only a running task can be migrated")]
    NotRunning { task: TaskId, phase: TaskPhase },
    /// A paused task can't be migrated or checkpointed.
    #[error("task {task} is paused; run `clusterctl unpause {task:#}` first")]
    Paused { task: TaskId },
    #[error("task {task} is {phase:?}; only a running task can be paused")]
    NothingToPause { task: TaskId, phase: TaskPhase },
    #[error("can't restart task {task}: {problem}")]
    CannotRestart { task: TaskId, problem: RestartBlocker },
    #[error("task {task} is being stopped")]
    Stopping { task: TaskId },
    #[error(
        "task {task} can't be migrated: its workload is a daemon or sets `migration: {{mode: \
         never}}`"
    )]
    NotMigratable { task: TaskId },
    /// The node's periodic preflight check has found a blocker.
    #[error("task {task} can't be migrated: {blocker}")]
    Blocked { task: TaskId, blocker: String },
    /// A drain has used up its attempts to migrate the task.
    #[error(
        "gave up after {tries} failed migrations (last error: {failure}); retry with `clusterctl \
         migrate {task:#}`, or run `clusterctl uncordon {node}` and drain again"
    )]
    DrainRetriesExhausted { task: TaskId, node: NodeName, tries: usize, failure: String },
    /// An automatic migration would violate the workload's disruption budget.
    #[error(
        "automatic migration of task {task} would violate `disruptionBudget.maxUnavailable: \
         {max_unavailable}`{}; use `clusterctl migrate` to migrate it anyway",
        if *missing == 0 { String::new() } else { format!(" (not ready now: {missing})") }
    )]
    DisruptionBudgetExceeded {
        task: TaskId,
        max_unavailable: u32,
        /// Number of the workload's tasks that are currently unavailable.
        missing: u32,
    },
    #[error("task {task} is already on {node}")]
    AlreadyOnNode { task: TaskId, node: NodeName },
    #[error("task {task} is already being migrated by {migration}")]
    AlreadyMigrating { task: TaskId, migration: MigrationId },
    /// The task's current node can't act as a migration source.
    #[error("can't migrate task {task} from {node}: {problem}")]
    SourceUnfit { task: TaskId, node: NodeName, problem: PlacementBlocker },
    /// The chosen node can't run the task.
    #[error("can't place task {task} on {node}: {problem}")]
    TargetUnfit { task: TaskId, node: NodeName, problem: PlacementBlocker },
    /// No node qualifies as the target of a migration.
    #[error("no target node is available for task {task}: {tally}")]
    NoTarget {
        task: TaskId,
        /// The number of nodes that were ruled out as migration targets for each reason, as text.
        tally: String,
    },
    /// The migration is already committed or aborted.
    #[error(
        "migration {id} can no longer be canceled: it is already {}",
        format!("{phase:?}").to_lowercase()
    )]
    MigrationDecided { id: MigrationId, phase: MigrationPhase },
    #[error("checkpoint {name} not found")]
    UnknownCheckpoint { name: CheckpointName },
    #[error("checkpoint {name} already exists; choose another name or delete it")]
    CheckpointExists { name: CheckpointName },
    #[error("workload {name} already exists; choose another name")]
    WorkloadExists { name: WorkloadName },
    #[error("task {task} is {phase:?}; only a running task can be checkpointed")]
    NothingToCheckpoint { task: TaskId, phase: TaskPhase },
    #[error(
        "checkpoint {checkpoint} of task {task} is in progress; wait until it is ready, or delete \
         it"
    )]
    BeingCheckpointed { task: TaskId, checkpoint: CheckpointName },
    /// The task's node is lost or has no working CRIU.
    #[error("can't checkpoint task {task} on {node}: {problem}")]
    CannotCheckpoint { task: TaskId, node: NodeName, problem: PlacementBlocker },
    /// The checkpoint that an incremental checkpoint builds on must belong to the same task.
    #[error(
        "checkpoint {base} belongs to task {of}, so it can't be the base for a checkpoint of task \
         {task}"
    )]
    ForeignBase {
        base: CheckpointName,
        /// The task that the base checkpoint belongs to.
        of: TaskId,
        task: TaskId,
    },
    /// The chain of incremental checkpoints is at its limit; a longer one couldn't be restored.
    #[error(
        "checkpoint {base} is at the maximum chain length for incremental checkpoints; take a \
         full checkpoint (omit --base)"
    )]
    ChainTooLong { base: CheckpointName },
    /// The checkpoint is still in progress or has failed.
    #[error("checkpoint {name} is not ready: {why}")]
    CheckpointNotReady { name: CheckpointName, why: String },
    /// No ready node holds the file of the checkpoint, or of an earlier checkpoint that it builds
    /// on.
    #[error("checkpoint {name} or one of its bases is not available on any ready node: {nodes}")]
    CheckpointUnavailable {
        name: CheckpointName,
        /// Text that names the nodes that held the missing checkpoint file.
        nodes: String,
    },
    /// The checkpoint's original task no longer exists, or its template has changed.
    #[error(
        "can't restore checkpoint {name} into task {task}: {why}; or use `--as NAME` to restore \
         it as a new workload"
    )]
    CannotRestoreInPlace { name: CheckpointName, task: TaskId, why: String },
    #[error("image {reference} not found")]
    UnknownImage { reference: String },
    /// The container image can't be deleted: a workload, revision or checkpoint still needs it.
    #[error("image {reference} is in use by {user}")]
    ImageInUse {
        reference: String,
        /// The first API object that uses the container image, such as `workload/redis`.
        user: String,
    },
    /// A checkpoint can't be deleted while a task is being restored from it.
    #[error("task {task} is being restored from checkpoint {name}; wait until the task is running")]
    CheckpointInUse { name: CheckpointName, task: TaskId },
    #[error(
        "volume {id} not found; run `clusterctl get volumes -n {}` to list volumes",
        .id.task.namespace()
    )]
    UnknownVolume { id: VolumeId },
    #[error("volume {id} is on lost node {node}; retry when the node is ready again")]
    VolumeNodeLost { id: VolumeId, node: NodeName },
    /// A failover to a task's volume replicas, which a user requested, isn't possible.
    #[error("can't fail over task {task}: {why}")]
    NoFailover { task: TaskId, why: String },
    /// A volume can't be attached or moved as requested.
    #[error("volume {id} {why}")]
    VolumeUnavailable {
        id: VolumeId,
        /// The rest of the message after the volume's name: the problem and its remedy.
        why: String,
    },
    /// A task may still write to the volume.
    #[error(
        "volume {id} is in use by task {task}; scale its workload down or delete the workload \
         first"
    )]
    VolumeInUse { id: VolumeId, task: TaskId },
    /// A volume can be attached only under the name of a task's volume, such as `db-0/data`, not
    /// under the name of a detached volume.
    #[error(
        "can't attach a volume as {id}; the target must be the name of a task's volume, such as \
         db-0/data"
    )]
    InvalidAttachTarget { id: VolumeId },
    /// All volumes of a task must be on the same node.
    #[error(
        "volume {id} is on {node}, but volume {other} of the same task is on {there}; run \
         `clusterctl volume move {id:#} --to {there}` first"
    )]
    VolumesOnDifferentNodes {
        id: VolumeId,
        node: NodeName,
        other: Box<VolumeId>,
        /// The node that holds the same task's `other` volume.
        there: NodeName,
    },
    #[error(
        "{node} was drained while it received the volumes, and may go down at any time; repeat \
         the import or restore, which then chooses another node"
    )]
    DrainedDuringImport { node: NodeName },
    /// A ready node can't be deleted without `--force`, because its machine may still be running.
    #[error(
        "node {node} is still ready; stop its agent and wait until it is lost, or use `--force` \
         if the machine is off"
    )]
    NodeReady { node: NodeName },
    /// Deleting the node would restart its tasks elsewhere, with empty volumes.
    #[error(
        "tasks are waiting for node {node} to come back: {}; if its machine is off, run \
         `clusterctl node off {node}` first; `--force` also abandons the data that has no replica",
        tasks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NodeHasTasks {
        node: NodeName,
        /// The node's tasks that can't be rescheduled while the node might come back.
        tasks: Vec<TaskId>,
    },
    /// The node has been declared off, but its tasks have no replicas to fail over to.
    #[error(
        "node {node} is off, but tasks can't fail over from it: {}; start its machine again, or \
         use `--force` to abandon the data that has no replica",
        tasks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    OffNodeHasTasks { node: NodeName, tasks: Vec<TaskId> },
    /// Deleting the node would make the data in its volumes unreachable.
    #[error(
        "node {node} still has volumes: {}; migrate their tasks, delete the volumes, or use \
         `--force` to abandon them",
        volumes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NodeHasVolumes { node: NodeName, volumes: Vec<VolumeId> },
    /// The command belongs to an agent session that was declared lost or replaced by a newer one.
    #[error("session {session} of node {node} has expired; the agent must register again")]
    SessionExpired { node: NodeName, session: u64 },
    /// A rolling maintenance can't be started or changed.
    #[error("{problem}")]
    Maintenance { problem: String },
    /// The cluster state changed between planning the command and applying it from the Raft log.
    #[error("the cluster changed after the scheduler planned this step, which assumed that {what}")]
    Stale {
        /// The precondition that held when the command was planned.
        what: String,
    },
}

/// Why a task can't be restarted by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RestartBlocker {
    #[error("its workload no longer needs it, so it is being removed")]
    Unwanted,
    #[error("it has finished; to run the job again, use `clusterctl restart {workload:#}`")]
    Finished { workload: WorkloadName },
    #[error(
        "a checkpoint has stopped it; to resume it, run `clusterctl checkpoint restore \
         {checkpoint:#}`"
    )]
    Suspended { checkpoint: CheckpointName },
    #[error("it is being restored from checkpoint {checkpoint}; wait until it is running")]
    Restoring { checkpoint: CheckpointName },
    #[error("{node} is lost; if its machine is off, run `clusterctl node off {node}`")]
    NodeLost { node: NodeName },
    #[error("{node} is off; start its machine again, or let the task fail over to another node")]
    NodeOff { node: NodeName },
    #[error(
        "it would start at revision {revision}, whose rollout is paused; resume or undo the \
         rollout, or restart the container with `clusterctl kill`"
    )]
    RolloutPaused { revision: u64 },
}

impl Refusal {
    /// Creates the refusal for one invalid field.
    pub(crate) fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Refusal {
        Refusal::Invalid {
            violations: vec![Violation { field: field.into(), problem: problem.into() }],
        }
    }

    /// Refuses a command if validation found any invalid fields.
    pub(crate) fn check_violations(violations: Vec<Violation>) -> Result<(), Refusal> {
        if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
    }
}

/// The reason why a node can't run a task, or can't be the target or source of its migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PlacementBlocker {
    /// The leader has declared the node lost.
    #[error("node is lost")]
    Lost,
    /// The node is missing heartbeats, but isn't lost yet.
    #[error("node is missing heartbeats")]
    Silent,
    /// The node doesn't meet a required node affinity.
    #[error("node labels don't match `{selector}`")]
    Selector { selector: String },
    #[error("node has untolerated taint {taint}")]
    Taint { taint: String },
    /// The node lacks a workload that the task must be co-located with.
    #[error("node runs no task of {workload} (`affinity.with`)")]
    Affinity { workload: WorkloadName },
    /// The node runs a workload that the task must not be co-located with.
    #[error("node runs a task of {workload} (`affinity.awayFrom`)")]
    AntiAffinity { workload: WorkloadName },
    /// The migrating task's files couldn't keep their device numbers on the node.
    #[error("node runs {task}, whose files have the same device numbers")]
    DeviceNumbers { task: TaskId },
    /// A strict topology spread constraint requires the task to go to another domain.
    #[error(
        "node's {key} already has more of the workload's tasks than another {key} \
         (`topologySpread`)"
    )]
    Skew {
        /// The node label that defines the topology domains.
        key: String,
    },
    /// The node has too little of a counted (extended) resource.
    #[error("insufficient {resource} (needs {needs}, {free} free)")]
    Counted { resource: String, needs: u64, free: u64 },
    /// The node's actual memory usage, regardless of reservations, leaves too little for the task.
    #[error("insufficient unused memory (the task uses {needs}, {free} left)")]
    MemoryInUse {
        /// The task's current memory usage.
        needs: MemoryBytes,
        /// The amount of memory that migrations may still bring to the node.
        free: MemoryBytes,
    },
    #[error("node is cordoned")]
    Cordoned,
    #[error("node is being drained")]
    Draining,
    /// The node's agent reports too little free disk space.
    #[error("node's disk is nearly full")]
    DiskPressure,
    #[error("the node's probe `{probe}` fails; see `clusterctl describe nodes`")]
    Fault { probe: NodeProbe },
    #[error("the node is under maintenance; see `clusterctl cluster maintenance`")]
    Maintenance,
    /// The node lacks a label of the task's node selector.
    #[error("node doesn't have label {label}")]
    Label {
        /// The missing label, as `key=value`.
        label: String,
    },
    /// The node hasn't finished cleaning up after an earlier migration of the same task.
    #[error("node has not finished cleaning up migration {migration}")]
    Leftover { migration: MigrationId },
    /// The node holds the task's volumes, but is lost.
    #[error("node holds volume {volume} but is lost")]
    VolumeLost { volume: Box<VolumeId>, node: NodeName },
    /// The task belongs to a daemon workload (like a DaemonSet) and is bound to another node.
    #[error("the daemon task is bound to {node}")]
    BoundToOtherNode { node: NodeName },
    /// The task has written to a host path of another node.
    #[error("the task's files in host path {path} are on {node}")]
    HostPathOnOtherNode { path: String, node: NodeName },
    /// The node doesn't allow containers to mount a host path that the task needs.
    #[error("node doesn't allow host path {path} (see `host_paths` in the agent's configuration)")]
    HostPath { path: String },
    /// The node can't enforce network policies.
    #[error("node has no firewall, which `allowFrom` and `egress` require")]
    NoFirewall,
    #[error("no floating IP: {why}")]
    NoFloatingIp { why: String },
    #[error("node is not on the floating IP's network {network}")]
    NotOnNetwork { network: dray_model::Ipv4Net },
    /// The task mounts a host path whose contents may differ between the migration's source and
    /// target nodes.
    #[error(
        "the task mounts host path {path}, which is not shared by both nodes (see `shared_paths` \
         in the agents' configuration)"
    )]
    NotShared { path: String },
    #[error("shared path {path} is not mounted on the node")]
    NotMounted { path: String },
    #[error("node has another share at {path} than the task's, which is `{expected}`")]
    OtherShare { path: String, expected: String },
    /// The task's volumes are on another node.
    #[error("volume {volume} is on {node}")]
    VolumeOnOtherNode { volume: Box<VolumeId>, node: NodeName },
    #[error("node has no working CRIU")]
    NoCriu,
    /// The target node's CRIU may not understand the CRIU images written by the source node's newer
    /// CRIU.
    #[error("node's CRIU {has} is older than the source's {needs}")]
    OlderCriu { has: String, needs: String },
    #[error(
        "node runs Dray {has} and the source {needs}, but tasks migrate only within a release; \
         upgrade Dray on the older node, which needs no drain"
    )]
    OtherRelease { has: String, needs: String },
    /// The target node lacks CPU features of the migration's source node, which the application may
    /// have detected at startup.
    #[error("node lacks CPU features of the source: {lacks}")]
    CpuFeatures {
        /// The first few CPU features that the node lacks, separated by commas.
        lacks: String,
    },
    /// Pre-copy migration was requested, but the source and target nodes share no dirty page
    /// tracking mechanism.
    #[error(
        "node and source have no dirty page tracking method in common, which `mode: precopy` \
         requires"
    )]
    NoDirtyTracking,
    #[error("insufficient cpu (needs {needs}, {free} free)")]
    Cpu { needs: CpuMillis, free: CpuMillis },
    #[error("insufficient memory (needs {needs}, {free} free)")]
    Memory { needs: MemoryBytes, free: MemoryBytes },
    #[error("insufficient disk for volumes (needs {needs}, {free} left; try a smaller `size`)")]
    Disk {
        needs: MemoryBytes,
        /// Disk capacity that isn't reserved by other volumes.
        free: MemoryBytes,
    },
    #[error("insufficient pids (needs {needs}, {free} free)")]
    Pids { needs: u64, free: u64 },
}

impl PlacementBlocker {
    /// If the node was rejected for lack of a resource, returns how much of it is free.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other blocker has an amount")]
    pub(crate) fn free(&self) -> Option<u64> {
        match self {
            PlacementBlocker::Cpu { free, .. } => Some(free.0),
            PlacementBlocker::Memory { free, .. }
            | PlacementBlocker::Disk { free, .. }
            | PlacementBlocker::MemoryInUse { free, .. } => Some(free.0),
            PlacementBlocker::Pids { free, .. } | PlacementBlocker::Counted { free, .. } => {
                Some(*free)
            }
            _ => None,
        }
    }
}
