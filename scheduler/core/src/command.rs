//! What may be asked of the cluster. A command is one log entry and holds
//! all that applying it needs, the leader's time included.

use crate::level::Level;
use crate::outcome::Blocked;
use dray_model::assignment::{CheckpointReport, CopyReport, ImageReport, MigrationReport, TaskReport};
use dray_model::balancer::{BalancerMode, QuietHours};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile, Origin, Subject};
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::node::{About, Capabilities, LabelChanges};
use dray_model::secret::{PutMode, SecretId, Values};
use dray_model::spec::{Labels, MigrationOverrides, WorkloadSpec};
use dray_model::update::Failure;
use dray_model::{VolumeDir, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Who wants a balancing plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// The leader, by itself. Quiet hours apply, and nodes without recent usage are left alone.
    Automatic,
    /// A user, who allows so many migrations.
    User(u32),
}

/// One request, as it is replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The leader's clock when it proposed this, in Unix milliseconds.
    pub now_ms: u64,
    /// Makes a repetition harmless: the second gets the first's reply.
    pub request_id: Option<String>,
    /// What to do.
    pub op: Op,
    /// The user who asks, as their certificate names them. `None`: the cluster itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

impl Command {
    /// A command that needs no protection against repetition.
    pub fn new(now_ms: u64, op: Op) -> Command {
        Command { now_ms, request_id: None, op, by: None }
    }
}

/// What to do. The first group comes from users, the second from agents and
/// the leader's view of them, the third from the planner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates or updates a workload.
    ApplyWorkload {
        /// Its name.
        name: WorkloadName,
        /// Its labels.
        labels: Labels,
        /// What to run.
        spec: Box<WorkloadSpec>,
        /// Only if this is still the workload's etag.
        etag: Option<String>,
    },
    /// Changes how many tasks a workload has.
    ScaleWorkload {
        /// Its name.
        name: WorkloadName,
        /// How many.
        replicas: u32,
        /// Only if this is still the workload's etag.
        etag: Option<String>,
    },
    /// Replaces a workload's tasks as if its template had changed.
    RestartWorkload {
        /// Its name.
        name: WorkloadName,
        /// Only if this is still the workload's etag.
        etag: Option<String>,
    },
    /// Makes a new revision of a workload that is as an earlier one.
    UndoWorkload {
        /// Its name.
        name: WorkloadName,
        /// Which revision; `None`: the last that was another and hasn't failed.
        to: Option<u64>,
        /// Only if this is still the workload's etag.
        etag: Option<String>,
    },
    /// Holds a workload's update up, or lets it go on.
    HoldUpdate {
        /// Its name.
        name: WorkloadName,
        /// Which of both.
        paused: bool,
    },
    /// Has a task frozen, or lets it run again.
    PauseTask {
        /// The task.
        task: TaskId,
        /// Whether the task is to be frozen.
        paused: bool,
    },
    /// Ends a workload's tasks, then forgets it.
    DeleteWorkload {
        /// Its name.
        name: WorkloadName,
        /// Only if this is still the workload's etag.
        etag: Option<String>,
        /// Whether its volumes go with it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        volumes: bool,
    },
    /// Gives up what is in a volume.
    DeleteVolume {
        /// The volume.
        id: VolumeId,
    },
    /// Gives a slot another volume. The volume that it has gets the other one's name.
    AttachVolume {
        /// The volume.
        id: VolumeId,
        /// Its name from then on.
        to: VolumeId,
    },
    /// Names the volumes that a user's import has brought to a node.
    ImportVolume {
        /// The node that has them.
        node: NodeName,
        /// Volumes of one slot. If a name is taken, all get the next free number.
        volumes: Vec<ImportedVolume>,
    },
    /// Lets a task whose node is lost continue from its replica, however far behind that is.
    ForceFailover {
        /// The task.
        task: TaskId,
    },
    /// Asks for an idle consistency group to be moved to another node.
    MoveVolume {
        /// A member of the group.
        id: VolumeId,
        /// The destination. The group's present node cancels the move.
        node: NodeName,
    },
    /// Records an event and changes nothing else: a user is about to enter an object or read its data, or the balancer suggests something.
    RecordEvent {
        /// The event's object.
        object: String,
        /// The event's reason.
        reason: String,
        /// The event's message.
        message: String,
    },
    /// Changes the labels of a node, whatever its agent says.
    LabelNode {
        /// The node.
        node: NodeName,
        /// What becomes of each label.
        changes: LabelChanges,
    },
    /// Keeps new tasks away from a node.
    Cordon {
        /// The node.
        node: NodeName,
    },
    /// Lets a node take tasks again; ends a drain.
    Uncordon {
        /// The node.
        node: NodeName,
    },
    /// Cordons a node and moves its tasks away.
    Drain {
        /// The node.
        node: NodeName,
    },
    /// Asks for a task to be moved. Several are a group: they are frozen
    /// together, and all of them move or none.
    CreateMigration {
        /// What moves; at least one.
        tasks: BTreeSet<TaskId>,
        /// Where to; `None`: the best node there is for each.
        target: Option<NodeName>,
        /// What counts instead of the workloads' policies.
        overrides: Box<MigrationOverrides>,
        /// Why, for people: `user`, or `drain of node-1`.
        reason: String,
        /// Without a target: where each goes; empty if not all could. Who
        /// proposes this decides it, so that all replicas agree, whatever their
        /// version. `None` until the proposer has decided.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        chosen: Option<BTreeMap<TaskId, NodeName>>,
    },
    /// Has all replicas go by the rules of the next level.
    RaiseLevel {
        /// The next level.
        to: Level,
    },
    /// Changes nothing, and needs [`Level::TEST_NEXT`]. It stands for an entry that a later release adds.
    TestNextLevel,
    /// Chooses the nodes that answer for all when there is no leader.
    ChooseCouncil {
        /// Its members.
        members: BTreeSet<NodeName>,
    },
    /// Notes that all nodes know a council: earlier ones are forgotten.
    SettleCouncil {
        /// The entry that chose it.
        since: u64,
    },
    /// Does the steps of a plan in their order. One that the state has overtaken is left out.
    Steps {
        /// The steps.
        steps: Vec<Op>,
    },
    /// Notes that a node's machine is off for good.
    DeleteNode {
        /// The node.
        node: NodeName,
        /// Also if it isn't lost yet, or tasks wait for it.
        force: bool,
    },
    /// Forgets a node that was deleted and is lost.
    RemoveNode {
        /// The node.
        node: NodeName,
    },
    /// Starts the migrations of a balancing plan. One that is no longer possible is left out.
    Rebalance {
        /// Who has asked for the plan.
        trigger: Trigger,
        /// The plan, as who proposes this has made it.
        chosen: Vec<PlannedMigration>,
    },
    /// Changes the balancer's settings. What is `None` stays.
    ConfigureBalancer {
        /// The mode.
        mode: Option<BalancerMode>,
        /// The eagerness.
        eagerness: Option<u32>,
        /// The quiet hours: none or one. A nested `Option` wouldn't survive JSON.
        quiet_hours: Option<Vec<QuietHours>>,
    },
    /// Adds and removes taints of a node.
    TaintNode {
        /// The node.
        node: NodeName,
        /// The taints to add.
        add: BTreeSet<String>,
        /// The taints to remove.
        remove: BTreeSet<String>,
    },
    /// Stops tasks to make capacity for one with a higher priority.
    Preempt(Preemption),
    /// Changes the replicas of a workload because of its CPU usage.
    Autoscale {
        /// The workload.
        name: WorkloadName,
        /// Only if this is still the workload's etag.
        etag: String,
        /// How many.
        replicas: u32,
        /// The numbers behind it, for people.
        reason: String,
    },
    /// Ends a migration that isn't decided, and those of its group: the tasks
    /// stay at their sources.
    AbortMigration {
        /// The migration.
        id: MigrationId,
        /// Why, for people.
        failure: String,
    },
    /// Names the content of an image, whatever had that name before. Proposed
    /// when a user's import has reached a node.
    ImportImage {
        /// The node that has it.
        node: NodeName,
        /// The name that workloads use.
        reference: String,
        /// `sha256:<hex>` of its manifest.
        digest: String,
        /// Bytes of all its blobs.
        size_bytes: u64,
    },
    /// Takes an image's name from it: nodes drop its content once nothing needs it.
    DeleteImage {
        /// The name.
        reference: String,
    },
    /// Makes or changes a secret. Workloads that use a changed value follow.
    PutSecret {
        /// The secret's kind and name.
        id: SecretId,
        /// The values, which the proposer has encrypted.
        values: Values,
        /// What happens if the secret exists.
        mode: PutMode,
        /// Workloads that get no revision now, because the user applies them next.
        deferred: BTreeSet<WorkloadName>,
        /// The Compose project to which the secret belongs if it is new.
        project: String,
    },
    /// Deletes a secret that nothing uses.
    DeleteSecret {
        /// The secret's kind and name.
        id: SecretId,
    },
    /// Has a task's node take a checkpoint of it.
    CreateCheckpoint {
        /// The task.
        task: TaskId,
        /// Its name; `None`: one that is free.
        name: Option<CheckpointName>,
        /// Whether the task goes on. If not it is stopped, and waits for a
        /// restore.
        leave_running: bool,
        /// What it builds on.
        base: Option<CheckpointName>,
        /// Who asks.
        origin: Origin,
    },
    /// Forgets a checkpoint; one that is being taken fails.
    DeleteCheckpoint {
        /// The checkpoint.
        name: CheckpointName,
    },
    /// Makes a task what it was.
    RestoreCheckpoint {
        /// The checkpoint.
        name: CheckpointName,
        /// A new workload of this name; `None`: the task that it is of.
        as_workload: Option<WorkloadName>,
    },
    /// Names a checkpoint that a user's import has brought to a node.
    ImportCheckpoint {
        /// The node that has it.
        node: NodeName,
        /// Its name.
        name: CheckpointName,
        /// Of what it is.
        subject: Box<Subject>,
        /// The file.
        file: CheckpointFile,
        /// What was measured when it was taken.
        figures: CheckpointFigures,
        /// What a node must be able to do to restore it.
        needs: Box<Capabilities>,
    },

    /// An agent begins a session: its node is ready. The entry's index is the
    /// session's number, and the reply tells it.
    RegisterNode {
        /// The node.
        name: NodeName,
        /// What the agent says of it.
        about: Box<About>,
    },
    /// The leader no longer hears from a node. Without effect if the node has
    /// begun another session since.
    LoseNode {
        /// The node.
        node: NodeName,
        /// The session that fell silent.
        session: u64,
    },
    /// Records warnings of a node's agent as events of that node.
    RecordWarnings {
        /// The node.
        node: NodeName,
        /// The session in which the agent sent them.
        session: u64,
        /// The reason and the message of each warning.
        warnings: Vec<(String, String)>,
    },
    /// Notes that the leader misses a node's heartbeats, or hears them again.
    NoteSilence {
        /// The node.
        node: NodeName,
        /// The session whose heartbeats are meant.
        session: u64,
        /// Whether the heartbeats are missing.
        silent: bool,
    },
    /// What a node observed.
    Report {
        /// The node.
        node: NodeName,
        /// The session in which it said so.
        session: u64,
        /// Its tasks that changed.
        tasks: Vec<TaskReport>,
        /// Its parts in migrations that changed.
        migrations: Vec<MigrationReport>,
        /// Its images that changed.
        images: Vec<ImageReport>,
        /// Its checkpoints that changed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        checkpoints: Vec<CheckpointReport>,
        /// Whether it has no file of any other checkpoint.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        all_checkpoints: bool,
        /// The directories of volumes that it has removed, as it was told.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        discarded_volumes: Vec<VolumeDir>,
        /// Snapshots that its replicas have stored, and replicas that it fails to update.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        copies: Vec<CopyReport>,
        /// Whether its disk is nearly full. `None`: unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        disk_pressure: Option<bool>,
    },

    /// Fills a slot of a workload with a task.
    CreateTask {
        /// The workload.
        workload: WorkloadName,
        /// The slot.
        slot: u32,
    },
    /// Gives a task that nobody may run to a node, at a new epoch and the
    /// workload's present revision.
    Place {
        /// The task.
        task: TaskId,
        /// Its owner to be.
        node: NodeName,
    },
    /// Has a node keep the replica of a consistency group. A complete replica elsewhere is retired.
    CopyVolume {
        /// A member of the group.
        id: VolumeId,
        /// The node.
        node: NodeName,
    },
    /// Gives up the replicas of a consistency group.
    EndCopy {
        /// A member of the group.
        id: VolumeId,
    },
    /// Records why the replica of a consistency group is behind or missing.
    NoteReplicationError {
        /// A member of the group.
        id: VolumeId,
        /// The reason, for users.
        reason: String,
    },
    /// Makes the in-sync replica of an idle consistency group its primary.
    PromoteReplica {
        /// A member of the group.
        id: VolumeId,
    },
    /// Lets a task go on from the second copies of its volumes, whose node is lost.
    TakeOver {
        /// The task.
        task: TaskId,
    },
    /// It is a migration's turn, and its group's: the nodes begin.
    ReserveMigration {
        /// The migration, or the first of a group.
        id: MigrationId,
        /// How many moves each of its nodes may take part in at a time.
        limits: BTreeMap<NodeName, u32>,
        /// And how many at a time may be between the same two nodes; none: as
        /// many as these may. Not written then, as before there was a limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        link_limit: Option<u32>,
    },
    /// A migration, and its group, hasn't converged in time: the task is
    /// frozen all the same.
    ForceMigration {
        /// The migration, or any of a group.
        id: MigrationId,
    },
    /// Notes that a drain has nothing more to move.
    SettleDrain {
        /// The node.
        node: NodeName,
        /// The tasks that can't leave, and why.
        blocked: Vec<Blocked>,
    },
    /// A checkpoint has not been taken in time.
    FailCheckpoint {
        /// The checkpoint.
        name: CheckpointName,
        /// Why, for people.
        failure: String,
    },
    /// Lets go the nodes that have a checkpoint's file and aren't to: they delete it, and from now on they don't count as
    /// having it, whenever they say so.
    ReleaseFiles,
    /// Asks a task's owner to end it.
    StopTask {
        /// The task.
        task: TaskId,
    },
    /// Forgets a task that nobody may run.
    RemoveTask {
        /// The task.
        task: TaskId,
    },
    /// Puts the cluster on hold, because a node has seen an entry that this log lacks.
    HoldCluster {
        /// The node.
        node: NodeName,
        /// The position that it has seen.
        seen: dray_model::LogPosition,
    },
    /// Records volumes that a node has and the log doesn't know, so that users can see, export, attach and delete them.
    RecordVolumes {
        /// The node.
        node: NodeName,
        /// The volumes, by directory.
        volumes: BTreeMap<VolumeDir, dray_model::volume::StoredVolume>,
    },
    /// Ends a hold: the operator accepts this log, in a new generation.
    ResumeCluster,
    /// Has every replica take a snapshot at this entry, for [`Op::Compare`]. Proposed by [`crate::Replica`] itself.
    TakeSnapshot,
    /// Has every replica compare its snapshot with the leader's: one that
    /// differs stops. Proposed by [`crate::Replica`] itself.
    Compare {
        /// The release that has computed the digest; others compare nothing.
        release: String,
        /// The snapshot's index.
        index: u64,
        /// The digest of its bytes.
        digest: u64,
    },
    /// Notes that all tasks of a workload run its present revision, and are ready.
    SettleUpdate {
        /// Its name.
        workload: WorkloadName,
        /// The revision.
        revision: u64,
    },
    /// A task of a new revision has failed: the one before comes back, or the update stops.
    FailUpdate {
        /// The workload's name.
        workload: WorkloadName,
        /// The revision.
        revision: u64,
        /// What has failed. Who proposes this adds what the task has printed.
        failure: Box<Failure>,
    },
    /// Begins a run of a job that is due.
    BeginRun {
        /// The workload's name.
        workload: WorkloadName,
        /// When it was due, in Unix milliseconds.
        due_ms: u64,
    },
    /// Leaves out a run of a job that is due.
    SkipRun {
        /// The workload's name.
        workload: WorkloadName,
        /// When it was due, in Unix milliseconds.
        due_ms: u64,
        /// Why, for people.
        why: String,
    },
    /// Notes that a run of a job has ended.
    EndRun {
        /// The workload's name.
        workload: WorkloadName,
        /// The run's revision.
        revision: u64,
        /// Why it has failed, if it has. Who proposes this adds what the task has printed.
        failure: Option<Box<Failure>>,
    },
    /// Forgets a workload that was deleted and has no tasks left.
    RemoveWorkload {
        /// Its name.
        name: WorkloadName,
    },
}

/// One migration of a balancing plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMigration {
    /// The task.
    pub task: TaskId,
    /// Where it goes.
    pub target: NodeName,
    /// What the migration is for, with the numbers.
    pub reason: String,
}

/// Tasks of one node that have to give way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The task that waits.
    pub pending: TaskId,
    /// Their node.
    pub node: NodeName,
    /// The tasks to stop.
    pub victims: Vec<TaskId>,
}

/// A volume that an import has stored on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedVolume {
    /// The name that the user asked for.
    pub id: VolumeId,
    /// Where it is on the node.
    pub dir: VolumeDir,
    /// The size of its file system.
    pub size_bytes: u64,
}

impl Op {
    /// What was asked for, without what was decided about it since: the same
    /// for a request that is repeated.
    pub(crate) fn as_asked(&self) -> Op {
        let mut asked = self.clone();
        if let Op::CreateMigration { chosen, .. } = &mut asked {
            *chosen = None;
        }
        if let Op::Rebalance { chosen, .. } = &mut asked {
            chosen.clear();
        }
        asked
    }
}

impl Op {
    /// The level at which this may first be put into the log.
    pub fn needs(&self) -> Level {
        if matches!(self, Op::TestNextLevel) { Level::TEST_NEXT } else { Level::FIRST }
    }
}
