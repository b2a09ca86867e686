//! The commands that change the cluster state. Each command is one Raft log entry and contains
//! everything needed to apply it, including the leader's time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dray_model::assignment::{
    CheckpointReport, ImageReport, MigrationReport, ReplicaReport, TaskReport,
};
use dray_model::balancer::{BalancerMode, QuietHours};
use dray_model::checkpoint::{
    CheckpointFile, CheckpointOrigin, CheckpointStats, CheckpointSubject,
};
use dray_model::event::{AgentWarning, EventLevel};
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::image::ImageCharge;
use dray_model::maintenance::MaintenanceSpec;
use dray_model::node::{Capabilities, LabelChanges, NodeInfo};
use dray_model::node_probe::ProbeFailures;
use dray_model::object::{ObjectDefinition, StatusEntry};
use dray_model::secret::{PutMode, SealedValues, SecretId};
use dray_model::spec::{Labels, MigrationOverrides, WorkloadSpec};
use dray_model::update::TaskFailure;
use dray_model::{MigrationReason, VolumeDir, VolumeId};
use serde::{Deserialize, Serialize};

use crate::hash::digest_of;
use crate::membership::MembershipChange;
use crate::outcome::{BlockedTask, Change};
use crate::spec_version;
use crate::state::{HeldNode, State};
use crate::trust::TrustChange;
use crate::version::ClusterVersion;

/// Who initiated a load balancing plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebalanceTrigger {
    /// The leader's periodic balancing round. The configured quiet hours apply, and nodes without
    /// recent usage metrics are skipped.
    Automatic,
    /// A user requested the rebalancing, and allows at most this many migrations.
    User(u32),
}

/// A request to change the cluster state, as it is replicated in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The leader's time when it proposed the command, in Unix milliseconds.
    pub now_ms: u64,
    /// Idempotency key. A retry with the same id gets the first request's reply and has no effect.
    pub request_id: Option<String>,
    pub op: Op,
    /// The requesting user. `None` for commands from the cluster itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Set by a scheduler that has checked the command against a state which may have been
    /// outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub precondition: Option<Precondition>,
}

/// The versions of a workload and of the requesting user. A command is refused if either has
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precondition {
    pub(crate) workload: WorkloadName,
    digest: u64,
}

impl Precondition {
    /// Returns a precondition that holds until the workload's spec, or the user's roles or tokens
    /// change.
    pub fn of(state: &State, user: Option<&str>, name: &WorkloadName) -> Precondition {
        let user = user.and_then(|user| state.user_named(user));
        let etag = state.workload(name).map(|workload| &workload.etag);
        Precondition { workload: name.clone(), digest: digest_of(&(user, etag)) }
    }
}

impl Command {
    /// Creates a command without an idempotency key or a user.
    pub fn new(now_ms: u64, op: Op) -> Command {
        Command { now_ms, request_id: None, op, by: None, precondition: None }
    }
}

/// A change to the status of a declarative object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusUpdate {
    /// The object's `KIND/NAME`.
    pub key: String,
    /// When the object was created, which tells it from a later one of the same name.
    pub created_ms: u64,
    /// The entries to set. `None` removes one.
    pub entries: BTreeMap<String, Option<StatusEntry>>,
    /// The level, reason and message of an event about the object.
    pub event: Option<(EventLevel, String, String)>,
}

/// The operation of a [`Command`]. The first group of variants comes from users, the second from
/// agents and the leader's liveness tracking, and the third from the planner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Applies `op` unless `object` exists with another etag (see [`crate::State::etag`]). Whether
    /// a missing object is an error is up to `op`.
    IfMatch { object: Change, etag: String, op: Box<Op> },
    /// Applies all steps in order, or none if any of them is refused.
    Transaction { steps: Vec<Op> },
    /// Creates or updates a workload.
    ApplyWorkload { name: WorkloadName, labels: Labels, spec: Box<WorkloadSpec> },
    /// Changes a workload's replica count.
    ScaleWorkload { name: WorkloadName, replicas: u32 },
    /// Replaces a workload's tasks as if its template had changed.
    RestartWorkload { name: WorkloadName },
    /// Rolls a workload back by creating a new revision that equals an earlier one.
    UndoWorkload {
        name: WorkloadName,
        /// The revision to roll back to. Defaults to the latest one that differs from the current
        /// one and didn't fail.
        to: Option<u64>,
    },
    /// Pauses or resumes a workload's rolling update.
    PauseUpdate {
        name: WorkloadName,
        /// `true` to pause the update, `false` to resume it.
        paused: bool,
    },
    /// Pauses (freezes) or unpauses a task.
    PauseTask {
        task: TaskId,
        /// `true` to pause the task, `false` to unpause it.
        paused: bool,
    },
    /// Stops a task, so that the planner places it again.
    RestartTask { task: TaskId },
    /// Stops a workload's tasks, then removes the workload.
    DeleteWorkload {
        name: WorkloadName,
        /// Whether to delete the workload's volumes too.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        volumes: bool,
    },
    /// Deletes a volume and its data.
    DeleteVolume { id: VolumeId },
    /// Attaches a volume to a task by renaming it. The task's current volume takes the attached
    /// volume's old name.
    AttachVolume {
        id: VolumeId,
        /// The volume's new name.
        to: VolumeId,
    },
    /// Records volumes that a user has imported on a node.
    ImportVolume {
        /// The node that holds the volumes.
        node: NodeName,
        /// The imported volumes, all of one task. If a name is taken, all get the next free numeric
        /// suffix, as in `data.1`.
        volumes: Vec<ImportedVolume>,
    },
    /// Makes a node remove the uploaded volumes of an import that was refused.
    DiscardImport { node: NodeName, dirs: Vec<VolumeDir> },
    /// Fails a task on a lost node over to its volume replica, regardless of replication lag.
    ForceFailover { task: TaskId },
    /// Requests that a task's volumes be moved together to another node while they are not in use.
    MoveVolume {
        /// Any one of the task's volumes; all of them move together.
        id: VolumeId,
        /// The destination node. Passing the volumes' current node cancels a pending move.
        node: NodeName,
    },
    /// Records an event without changing anything else, such as an audit event for a user's access
    /// or a balancer suggestion.
    RecordEvent { object: String, reason: String, message: String },
    /// Changes a node's labels, overriding those that its agent reports.
    LabelNode {
        node: NodeName,
        /// The labels to set or remove.
        changes: LabelChanges,
    },
    /// Marks a node as unschedulable.
    Cordon { node: NodeName },
    /// Marks a node as schedulable, and ends any drain.
    Uncordon { node: NodeName },
    /// Cordons a node and migrates its tasks to other nodes.
    Drain { node: NodeName },
    /// Drains a node whose machine goes down after `within`.
    DrainWithin {
        node: NodeName,
        within: Duration,
        /// Whether the node asks for this itself.
        is_shutdown: bool,
    },
    /// Starts, controls or advances a rolling maintenance.
    Maintain(MaintenanceChange),
    /// Requests the migration of tasks. Multiple tasks form a migration group: they are frozen
    /// together, and either all migrate or none does.
    CreateMigration {
        /// The tasks to migrate. Must not be empty.
        tasks: BTreeSet<TaskId>,
        /// The target node. If `None`, the best node is chosen for each task.
        target: Option<NodeName>,
        /// Overrides for the workloads' migration policies.
        overrides: Box<MigrationOverrides>,
        reason: MigrationReason,
        /// The target nodes that the proposing scheduler chose because the user named none, so that
        /// all replicas apply the same choice whatever their version. Empty if some task fits
        /// nowhere; `None` before the choice is made.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        chosen: Option<BTreeMap<TaskId, NodeName>>,
    },
    /// Raises the cluster version (the version of the rules that all schedulers follow) by one.
    RaiseClusterVersion { to: ClusterVersion },
    /// A no-op that requires [`ClusterVersion::TEST_NEXT`]. Simulates an operation added by a later
    /// release.
    TestNextVersion,
    /// Chooses the witness nodes, which agents query before renewing their own leases while there
    /// is no Raft leader.
    ChooseWitnesses { members: BTreeSet<NodeName> },
    /// Drops the sets of witness nodes (which agents query while there is no leader) that are older
    /// than a set that all nodes have acknowledged.
    PruneWitnessSets {
        /// Index of the Raft log entry that chose the set of witness nodes that all nodes have
        /// acknowledged.
        since: u64,
    },
    /// Applies a batch of planned operations in order, skipping those that are refused.
    Batch { steps: Vec<Op> },
    /// Marks a node as permanently shut down.
    DeleteNode {
        node: NodeName,
        /// Delete the node even if it isn't lost yet, or still has tasks or volumes.
        force: bool,
    },
    /// Removes a node from the replicated state once a user has deleted it and it has been declared
    /// lost.
    RemoveNode { node: NodeName },
    /// Requests the migrations of a balancing plan, skipping those that are no longer possible.
    Rebalance {
        trigger: RebalanceTrigger,
        /// The migrations of the balancing plan, as chosen by the scheduler that proposed this
        /// command.
        chosen: Vec<PlannedMigration>,
    },
    /// Changes the balancer's settings. Fields that are `None` are left unchanged.
    ConfigureBalancer {
        mode: Option<BalancerMode>,
        eagerness: Option<u32>,
        /// The new quiet hours, in which the balancer avoids non-urgent migrations, as a list of
        /// zero or one element. A nested `Option` wouldn't round-trip through JSON.
        quiet_hours: Option<Vec<QuietHours>>,
    },
    /// Adds and removes taints of a node.
    TaintNode { node: NodeName, add: BTreeSet<String>, remove: BTreeSet<String> },
    /// Stops tasks to free capacity for a higher-priority task.
    Preempt(Preemption),
    /// Scales a workload based on its CPU usage.
    Autoscale {
        name: WorkloadName,
        /// Precondition: the workload's current etag must equal this value.
        etag: String,
        replicas: u32,
        /// Human-readable reason for scaling, including the CPU metrics.
        reason: String,
    },
    /// Aborts a migration that hasn't committed yet, and the rest of its migration group. The tasks
    /// stay on their source nodes.
    AbortMigration {
        id: MigrationId,
        /// Human-readable reason for aborting the migration.
        failure: String,
    },
    /// Points a container image reference at a digest, replacing any previous one. Proposed once a
    /// user's import is stored on a node.
    ImportImage(ImportedImage),
    /// Untags a container image. Nodes remove its content once nothing uses it.
    DeleteImage { reference: String },
    /// Creates or updates a secret, and propagates changed values to the workloads that use them.
    PutSecret(SecretWrite),
    /// Deletes an unused secret.
    DeleteSecret { id: SecretId },
    /// Creates or updates a declarative object.
    PutObject(Box<ObjectDefinition>),
    /// Changes the status of a declarative object.
    RecordStatus(Box<StatusUpdate>),
    /// Requests a backup of each task that a backup schedule selects.
    RunBackupSchedule {
        /// The schedule's `KIND/NAME`.
        key: String,
    },
    /// Deletes a declarative object.
    DeleteObject {
        /// The object's `KIND/NAME`.
        key: String,
    },
    /// Deletes a namespace, unless anything would be deleted with it.
    DeleteEmptyNamespace { name: String },
    /// Gives a user a bearer token, and forgets the user's expired ones.
    CreateToken(NewToken),
    /// Restarts the lifetime of a renewable token.
    RenewToken { user: String, id: String },
    /// Revokes a user's token.
    DeleteToken { user: String, id: String },
    /// Requests a checkpoint of a task from its node.
    CreateCheckpoint(CheckpointRequest),
    /// Deletes a checkpoint, canceling it if it is in progress.
    DeleteCheckpoint { name: CheckpointName },
    /// Restores a task from a checkpoint.
    RestoreCheckpoint {
        name: CheckpointName,
        /// The name of a new workload to restore into. If `None`, the original task is restored.
        as_workload: Option<WorkloadName>,
        /// Turns on this setting of the new workload's migration policy.
        allow_file_renumbering: bool,
    },
    /// Records a checkpoint that a user has imported on a node.
    ImportCheckpoint(ImportedCheckpoint),

    /// Starts a node agent's session with the leader, and marks its node as ready. The session
    /// number is the Raft log entry's index, and is returned in the reply.
    RegisterNode {
        name: NodeName,
        /// The node's description, as reported by its agent.
        info: Box<NodeInfo>,
    },
    /// Marks a node as lost because its heartbeats stopped. Has no effect if the node has started
    /// another session since.
    MarkNodeLost {
        node: NodeName,
        /// The number of the agent's session whose heartbeats stopped.
        session: u64,
    },
    /// Records that a node has been lost for longer than a lease, since this session ended.
    ExpireLeases { node: NodeName, session: u64, lease_ms: u64 },
    /// Records an operator's assertion that a node's machine is off.
    MarkNodeOff { node: NodeName },
    /// Records an agent's warnings as events of its node.
    RecordWarnings {
        node: NodeName,
        /// The session in which the agent sent the warnings.
        session: u64,
        warnings: Vec<AgentWarning>,
    },
    /// Records that a node's heartbeats have stopped arriving, or have resumed.
    RecordSilence {
        node: NodeName,
        /// The number of the agent's session that the heartbeats belong to.
        session: u64,
        /// Whether the heartbeats are missing.
        silent: bool,
    },
    /// Applies a status report from a node's agent.
    Report(NodeReport),

    /// Creates the task with the ordinal `slot` in a workload.
    CreateTask { workload: WorkloadName, slot: u32 },
    /// Assigns a task that no node owns to a node, with a new fencing epoch and the workload's
    /// current revision.
    Place { task: TaskId, node: NodeName },
    /// Starts replicating a task's volumes to a node. A complete replica on another node is
    /// retired: it is kept, without updates, until the new one is complete.
    StartReplication {
        /// Any one of the task's volumes; all of them are replicated together.
        id: VolumeId,
        node: NodeName,
    },
    /// Stops replicating a task's volumes, and discards their replicas.
    StopReplication {
        /// Any one of the task's volumes; all of them are replicated together.
        id: VolumeId,
    },
    /// Discards a volume's unused base on a node.
    DiscardBase { id: VolumeId, node: NodeName },
    /// Records why the replicas of a task's volumes are lagging or missing.
    RecordReplicationError {
        /// Any one of the task's volumes; all of them are replicated together.
        id: VolumeId,
        /// Human-readable reason why the volume replicas are lagging or missing.
        reason: String,
    },
    /// Promotes the in-sync replicas of a task's unused volumes to primary, which completes their
    /// move to another node.
    PromoteReplica {
        /// Any one of the task's volumes; all of their replicas are promoted together.
        id: VolumeId,
    },
    /// Fails a task over to its volume replicas because the primary's node is lost.
    FailOver { task: TaskId },
    /// Starts a queued migration and the rest of its group.
    ReserveMigration {
        /// The migration to start, or the first member of a migration group.
        id: MigrationId,
        /// Maximum number of concurrent migrations for each node involved.
        limits: BTreeMap<NodeName, u32>,
        /// Maximum number of concurrent migrations between the same two nodes. If `None`, only
        /// `limits` applies, and the field is omitted as in older entries.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        link_limit: Option<u32>,
    },
    /// Freezes the tasks of a migration and its group although pre-copy didn't converge before the
    /// timeout.
    ForceMigration {
        /// The migration to force, or any member of a migration group.
        id: MigrationId,
    },
    /// Restarts the timeout of a migration that has sent or compared `progress_bytes` so far.
    ExtendMigration { id: MigrationId, progress_bytes: u64 },
    /// Records that a drain has no more tasks that it can migrate.
    RecordDrainResult {
        node: NodeName,
        /// The tasks that can't leave the node, with reasons.
        blocked: Vec<BlockedTask>,
    },
    /// Records which tasks only measured load keeps on a draining node.
    RecordBlockedByLoad {
        node: NodeName,
        /// The tasks, with reasons. They replace those recorded before.
        tasks: BTreeMap<TaskId, String>,
    },
    /// Fails a checkpoint that has exceeded its deadline.
    FailCheckpoint {
        name: CheckpointName,
        /// Human-readable reason why the checkpoint failed.
        failure: String,
    },
    /// Lets nodes delete the checkpoint files that they no longer need to hold. From this Raft log
    /// entry on, they no longer count as having a copy.
    ReleaseFiles,
    /// Requests that a task's node stop it.
    StopTask { task: TaskId },
    /// Removes a task that no node owns from the replicated state.
    RemoveTask { task: TaskId },
    /// Puts the cluster on hold, which blocks all changes, because a node has seen a Raft log entry
    /// that the schedulers' log lacks.
    HoldCluster {
        node: NodeName,
        /// The latest Raft log position that the node has seen.
        seen: dray_model::LogPosition,
    },
    /// Records volumes that exist on a node but not in the replicated state, so that users can
    /// list, export, attach and delete them.
    RecordVolumes {
        node: NodeName,
        /// The volumes found on the node, by directory.
        volumes: BTreeMap<VolumeDir, dray_model::volume::StoredVolume>,
    },
    /// Records what a node reports to a cluster that is on hold.
    RecordHeldNode { node: NodeName, report: Arc<HeldNode> },
    /// Ends a hold: adopts what the nodes have reported, and starts a new log generation.
    ResumeCluster {
        /// Resume although some nodes haven't reported.
        ignore_missing_nodes: bool,
        /// Precondition: no node has reported since the hold had this etag.
        etag: Option<u64>,
    },
    /// Adds, changes or removes a scheduler. Never part of another operation.
    ChangeMembership(MembershipChange),
    /// Changes which machines or keys the cluster trusts.
    ChangeTrust(TrustChange),
    /// Makes every scheduler snapshot its state at this entry, for [`Op::Compare`]. Proposed by
    /// [`crate::RaftReplica`] itself.
    TakeSnapshot,
    /// Makes every scheduler compare the hash of its state snapshot with the leader's, and stop if
    /// they differ. Proposed by [`crate::RaftReplica`] itself.
    Compare {
        /// The Dray release that computed the digest of the replicated state. Schedulers of other
        /// releases skip the comparison.
        release: String,
        /// The Raft log index at which the compared state snapshot was taken.
        index: u64,
        /// The digest of the leader's state snapshot.
        digest: u64,
    },
    /// Completes a rolling update: all tasks of the workload run its current revision and are
    /// ready.
    CompleteUpdate { workload: WorkloadName, revision: u64 },
    /// Fails a rolling update because a task of the new revision failed. The workload is rolled
    /// back, or the update is paused.
    FailUpdate {
        workload: WorkloadName,
        revision: u64,
        /// The task failure that ended the update. The proposing scheduler adds the task's last log
        /// lines.
        failure: Box<TaskFailure>,
    },
    /// Starts a cron job's run that is due.
    StartRun {
        workload: WorkloadName,
        /// The run's scheduled time, in Unix milliseconds.
        due_ms: u64,
    },
    /// Skips a cron job's run that is due.
    SkipRun {
        workload: WorkloadName,
        /// The run's scheduled time, in Unix milliseconds.
        due_ms: u64,
        /// Human-readable reason for skipping the run.
        why: String,
    },
    /// Records that a job's run has finished.
    FinishRun {
        workload: WorkloadName,
        /// The workload revision that identifies the job run.
        revision: u64,
        /// The task failure, if the job run failed. The proposing scheduler adds the task's last
        /// log lines.
        failure: Option<Box<TaskFailure>>,
    },
    /// Removes a deleted workload that has no tasks left.
    RemoveWorkload { name: WorkloadName },
}

/// A container image that a node has stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedImage {
    pub node: NodeName,
    /// The image name that workloads use.
    pub reference: String,
    /// The digest of the image manifest, as `sha256:<hex>`.
    pub digest: String,
    /// Total size of the image's blobs.
    pub size_bytes: u64,
    /// Set if a namespace's operator had the image pulled.
    pub charge: Option<ImageCharge>,
    /// The image's [`dray_model::image_volumes::mountable_paths`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// A change to the rolling maintenance. Those with an `attempt` are the leader's, and are refused
/// in any other attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceChange {
    Start {
        spec: MaintenanceSpec,
        nodes: Vec<NodeName>,
    },
    Pause,
    Resume,
    Cancel,
    /// Begins the next step.
    Advance {
        attempt: u64,
    },
    /// Records what the step waits for.
    Note {
        attempt: u64,
        message: String,
    },
    Fail {
        attempt: u64,
        message: String,
    },
}

/// What has changed on a node, according to its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeName,
    /// The number of the session in which the agent sent this status report.
    pub session: u64,
    /// Status of the node's tasks that changed.
    pub tasks: Vec<TaskReport>,
    /// The node's progress in migrations.
    pub migrations: Vec<MigrationReport>,
    /// Container images that the node added or removed.
    pub images: Vec<ImageReport>,
    /// Changes to the node's checkpoints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checkpoints: Vec<CheckpointReport>,
    /// Whether `checkpoints` lists all checkpoint files on the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_checkpoints: bool,
    /// The volume directories that the node has removed at the scheduler's request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discarded_volumes: Vec<VolumeDir>,
    /// Volume snapshots that the node's volume replicas have stored, and replication failures.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ReplicaReport>,
    /// Whether the node's disk is nearly full. `None` if unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_pressure: Option<bool>,
    /// The probes that fail now. `None` means unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<ProbeFailures>,
}

impl NodeReport {
    /// Creates a report without any changes.
    pub fn empty(node: NodeName, session: u64) -> NodeReport {
        NodeReport {
            node,
            session,
            tasks: Vec::new(),
            migrations: Vec::new(),
            images: Vec::new(),
            checkpoints: Vec::new(),
            all_checkpoints: false,
            discarded_volumes: Vec::new(),
            replicas: Vec::new(),
            disk_pressure: None,
            failures: None,
        }
    }
}

/// A request to create or update a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretWrite {
    pub id: SecretId,
    /// The secret's values, already encrypted by the scheduler that proposes this command.
    pub values: SealedValues,
    /// What to do if the secret already exists.
    pub mode: PutMode,
    /// Workloads that get no new revision for this secret change, because the user is about to
    /// apply their manifests anyway.
    pub deferred: BTreeSet<WorkloadName>,
    /// The Compose project that owns the secret, if the secret is new.
    pub project: String,
}

/// A bearer token that the proposing scheduler has generated. See
/// [`dray_model::object::user::Token`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    pub user: String,
    pub id: String,
    pub hash: String,
    pub description: String,
    pub lifetime_ms: u64,
    pub renewable: bool,
}

/// A request to take a checkpoint of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRequest {
    pub task: TaskId,
    /// The checkpoint's name. Generated if `None`.
    pub name: Option<CheckpointName>,
    /// Whether the task keeps running after the checkpoint. Otherwise it is stopped until it is
    /// restored.
    pub leave_running: bool,
    /// The earlier checkpoint that an incremental checkpoint builds on.
    pub base: Option<CheckpointName>,
    pub origin: CheckpointOrigin,
}

/// A checkpoint that an import has stored on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedCheckpoint {
    /// The node that holds the checkpoint file.
    pub node: NodeName,
    pub name: CheckpointName,
    /// The task and spec that the checkpoint was taken of.
    pub subject: Box<CheckpointSubject>,
    pub file: CheckpointFile,
    /// Statistics from when the checkpoint was taken.
    pub stats: CheckpointStats,
    /// The capabilities that a node needs to restore the checkpoint.
    pub needs: Box<Capabilities>,
}

/// One migration of a balancing plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMigration {
    pub task: TaskId,
    pub target: NodeName,
    pub reason: MigrationReason,
}

/// A decision to stop tasks on one node in favor of a higher-priority task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The higher-priority task that needs the capacity.
    pub pending: TaskId,
    /// The node that runs the tasks to preempt.
    pub node: NodeName,
    /// The tasks to stop.
    pub victims: Vec<TaskId>,
}

/// A volume that an import has stored on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedVolume {
    /// The volume name that the user requested.
    pub id: VolumeId,
    /// The volume's directory on the node.
    pub dir: VolumeDir,
    /// The size of the volume's file system.
    pub size_bytes: u64,
}

impl Op {
    /// The operation without the target nodes and migrations that the proposing scheduler chose, so
    /// that retries of the same request compare equal.
    pub(crate) fn without_choices(&self) -> Op {
        let mut asked = self.clone();
        asked.clear_choices();
        asked
    }

    /// The minimum cluster version at which this operation may be appended to the Raft log.
    ///
    /// An operation needs the version that added its variant, and that of each newer field or enum
    /// value that it carries. An older scheduler stops at an entry that it can't fully decode.
    pub fn min_version(&self) -> ClusterVersion {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the others are as old as Dray")]
        let own = match self {
            Op::TestNextVersion => ClusterVersion::TEST_NEXT,
            Op::ApplyWorkload { spec, .. } => spec_version::min_version(spec),
            Op::ImportCheckpoint(imported) if imported.subject.key.is_some() => ClusterVersion::V2,
            Op::ImportCheckpoint(imported) => spec_version::min_version(&imported.subject.spec),
            Op::ImportImage(image) if !image.volumes.is_empty() => ClusterVersion::V2,
            Op::Report(report) if report.images.iter().any(|image| !image.volumes.is_empty()) => {
                ClusterVersion::V2
            }
            Op::RegisterNode { info, .. } if !info.capabilities.host_user_addresses.is_empty() => {
                ClusterVersion::V2
            }
            _ => ClusterVersion::FIRST,
        };
        self.nested().iter().map(Op::min_version).fold(own, Ord::max)
    }

    /// The workload that this operation creates or updates from a spec.
    pub(crate) fn applied_workload(&self) -> Option<&WorkloadName> {
        if let Op::ApplyWorkload { name, .. } = self {
            return Some(name);
        }
        self.nested().iter().find_map(Op::applied_workload)
    }

    /// The operations that this operation directly contains.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other operation contains operations")]
    pub(crate) fn nested(&self) -> &[Op] {
        match self {
            Op::IfMatch { op, .. } => std::slice::from_ref(op),
            Op::Transaction { steps } | Op::Batch { steps } => steps,
            _ => &[],
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no other operation contains a choice")]
    fn clear_choices(&mut self) {
        match self {
            Op::CreateMigration { chosen, .. } => *chosen = None,
            Op::Rebalance { chosen, .. } => chosen.clear(),
            Op::ChangeMembership(MembershipChange::Remove { unavailable, .. }) => {
                unavailable.clear()
            }
            Op::IfMatch { op, .. } => op.clear_choices(),
            Op::Transaction { steps } | Op::Batch { steps } => {
                for step in steps {
                    step.clear_choices();
                }
            }
            _ => {}
        }
    }
}
