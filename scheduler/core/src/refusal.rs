//! Why a command changes nothing. Refusals are decided by `apply`, are the
//! same on every replica, and say what is wrong and what to do about it.

use dray_model::VolumeId;
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::migration::MigrationPhase;
use dray_model::resources::{CpuMillis, MemoryBytes};
use dray_model::secret::SecretId;
use dray_model::task::TaskPhase;
use dray_model::validate::Violation;
use serde::{Deserialize, Serialize};

/// Why a command changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// No workload of that name.
    #[error("there is no workload {name}")]
    UnknownWorkload {
        /// The name.
        name: WorkloadName,
    },
    /// The log has lost entries, and no operator has decided yet.
    #[error(
        "the cluster is on hold, because nodes have seen a newer log than the schedulers have: nothing is changed, and \
         tasks keep running; `clusterctl cluster status` says what to do"
    )]
    ClusterOnHold,
    /// There is no hold to end.
    #[error("the cluster is not on hold")]
    ClusterNotOnHold,
    /// No such task.
    #[error("there is no task {task}")]
    UnknownTask {
        /// The task.
        task: TaskId,
    },
    /// No node of that name.
    #[error("there is no node {node}")]
    UnknownNode {
        /// The name.
        node: NodeName,
    },
    /// No such migration, or it ended too long ago.
    #[error("there is no migration {id}")]
    UnknownMigration {
        /// Its number.
        id: MigrationId,
    },
    /// No secret of that kind and name.
    #[error("there is no {} {}", .id.kind, .id.name)]
    UnknownSecret {
        /// The kind and the name.
        id: SecretId,
    },
    /// A secret that was to be new exists.
    #[error("{id} exists; `clusterctl {} set` changes its values", .id.kind)]
    SecretExists {
        /// The kind and the name.
        id: SecretId,
    },
    /// A secret can't be deleted.
    #[error("{id} is used by {users}; change or delete that first")]
    SecretInUse {
        /// The kind and the name.
        id: SecretId,
        /// The workloads and checkpoints that use the secret.
        users: String,
    },
    /// Fields that can't be used.
    #[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Invalid {
        /// Every one of them.
        violations: Vec<Violation>,
    },
    /// Somebody else wrote the workload in between.
    #[error("workload {name} has changed: its etag is {current:?}, not {given:?}; read it again and repeat")]
    EtagMismatch {
        /// The workload.
        name: WorkloadName,
        /// What the caller has read.
        given: String,
        /// What there is.
        current: String,
    },
    /// None of the earlier revisions was another and has worked.
    #[error(
        "workload {name} has no earlier revision to go back to that was another and hasn't failed; see `clusterctl rollout \
         history {name}`"
    )]
    NothingToUndo {
        /// The workload.
        name: WorkloadName,
    },
    /// A failed update was undone already, by the scheduler.
    #[error(
        "the last update of workload {name} has failed, and revision {to} is back already; `clusterctl rollout undo {name} --to \
         REVISION` goes back further"
    )]
    IsBack {
        /// The workload.
        name: WorkloadName,
        /// The revision that came back.
        to: u64,
    },
    /// The revision is the present one, or isn't remembered.
    #[error("workload {name} can't go back to revision {to}; see `clusterctl rollout history {name}`")]
    NoSuchRevision {
        /// The workload.
        name: WorkloadName,
        /// The revision.
        to: u64,
    },
    /// All of its tasks run the newest revision.
    #[error("workload {name} is not being updated")]
    NoUpdate {
        /// The workload.
        name: WorkloadName,
    },
    /// The workload is on its way out.
    #[error("workload {name} is being deleted; wait until it is gone")]
    BeingDeleted {
        /// The workload.
        name: WorkloadName,
    },
    /// No node is large enough, even when empty.
    #[error("no node is large enough, not even {largest} when it is empty: {lack}")]
    TooLarge {
        /// The node that comes nearest.
        largest: NodeName,
        /// What it lacks.
        lack: Obstacle,
    },
    /// The cluster's address range is used up.
    #[error("no address is left in {cidr}; delete something")]
    NoAddress {
        /// The range.
        cidr: String,
    },
    /// The same request id came with another request.
    #[error("request id {id:?} was used for another request; use a new one")]
    RequestIdReused {
        /// The id.
        id: String,
    },
    /// The task isn't on any node.
    #[error("task {task} is not placed: {why}")]
    NotPlaced {
        /// The task.
        task: TaskId,
        /// Why it isn't.
        why: String,
    },
    /// Only a running task can move.
    #[error("task {task} is not running but {phase:?}; only a running task can move")]
    NotRunning {
        /// The task.
        task: TaskId,
        /// Where it stands.
        phase: TaskPhase,
    },
    /// A paused task can't be moved or saved.
    #[error("task {task} is paused; run `clusterctl unpause {task}` first")]
    Paused {
        /// The task.
        task: TaskId,
    },
    /// Only a running task can be paused.
    #[error("task {task} is not running but {phase:?}; only a running task can be paused")]
    NothingToPause {
        /// The task.
        task: TaskId,
        /// Where it stands.
        phase: TaskPhase,
    },
    /// The task is to end.
    #[error("task {task} is being stopped")]
    Stopping {
        /// The task.
        task: TaskId,
    },
    /// The user said so.
    #[error("task {task} never moves: its workload is a daemon, or says `migration: {{mode: never}}`")]
    NeverMoves {
        /// The task.
        task: TaskId,
    },
    /// A drain has tried it often enough.
    #[error(
        "{tries} moves have failed, the last one because of: {failure}; `clusterctl migrate {task}` tries again, and so does \
         a new drain after `clusterctl uncordon {node}`"
    )]
    GivenUp {
        /// The task.
        task: TaskId,
        /// Its node.
        node: NodeName,
        /// How often it was tried.
        tries: usize,
        /// Why the last move has failed.
        failure: String,
    },
    /// The user said so.
    #[error(
        "task {task} isn't moved by itself: its workload says `disruptionBudget.maxUnavailable: {max_unavailable}`{}; `clusterctl migrate` moves it \
         all the same",
        if *missing == 0 { String::new() } else { format!(" (not ready now: {missing})") }
    )]
    MustServe {
        /// The task.
        task: TaskId,
        /// How many tasks of its workload may be missing.
        max_unavailable: u32,
        /// How many are.
        missing: u32,
    },
    /// It is where it is to go.
    #[error("task {task} is on {node} already")]
    AlreadyThere {
        /// The task.
        task: TaskId,
        /// Its node.
        node: NodeName,
    },
    /// One at a time.
    #[error("task {task} is being moved already, by {migration}")]
    AlreadyMoving {
        /// The task.
        task: TaskId,
        /// By what.
        migration: MigrationId,
    },
    /// The task's node can't take part.
    #[error("task {task} can't leave {node}: {obstacle}")]
    SourceUnfit {
        /// The task.
        task: TaskId,
        /// Its node.
        node: NodeName,
        /// Why.
        obstacle: Obstacle,
    },
    /// The chosen node can't take the task.
    #[error("{node} can't take {task}: {obstacle}")]
    TargetUnfit {
        /// The task.
        task: TaskId,
        /// The node.
        node: NodeName,
        /// Why.
        obstacle: Obstacle,
    },
    /// No node can take the task.
    #[error("no other node can take {task}: {tally}")]
    NoTarget {
        /// The task.
        task: TaskId,
        /// Every node's reason, counted.
        tally: String,
    },
    /// Too late: the log has decided.
    #[error("{id} can't be called off any more: it is {}", word(*phase))]
    Decided {
        /// The migration.
        id: MigrationId,
        /// How.
        phase: MigrationPhase,
    },
    /// No checkpoint of that name.
    #[error("there is no checkpoint {name}")]
    UnknownCheckpoint {
        /// The name.
        name: CheckpointName,
    },
    /// Names are unique.
    #[error("there is a checkpoint {name} already; choose another name, or delete it")]
    CheckpointExists {
        /// The name.
        name: CheckpointName,
    },
    /// Names are unique.
    #[error("there is a workload {name} already; choose another name")]
    WorkloadExists {
        /// The name.
        name: WorkloadName,
    },
    /// Only a running task has something to keep.
    #[error("task {task} is not running but {phase:?}; only of a running task a checkpoint can be taken")]
    NothingToCheckpoint {
        /// The task.
        task: TaskId,
        /// Where it stands.
        phase: TaskPhase,
    },
    /// One at a time.
    #[error("checkpoint {checkpoint} of task {task} is being taken; wait until it is ready, or delete it")]
    BeingCheckpointed {
        /// The task.
        task: TaskId,
        /// Which.
        checkpoint: CheckpointName,
    },
    /// The task's node can't take one.
    #[error("no checkpoint of task {task} can be taken on {node}: {obstacle}")]
    CannotCheckpoint {
        /// The task.
        task: TaskId,
        /// Its node.
        node: NodeName,
        /// Why.
        obstacle: Obstacle,
    },
    /// A checkpoint builds on one of its own task.
    #[error("checkpoint {base} is of task {of}; one of task {task} can't build on it")]
    ForeignBase {
        /// The base.
        base: CheckpointName,
        /// What it is of.
        of: TaskId,
        /// What was to be kept.
        task: TaskId,
    },
    /// A checkpoint on top of it could never be restored.
    #[error("checkpoint {base} builds on as many others as one may; take one that needs no other")]
    LongChain {
        /// The base.
        base: CheckpointName,
    },
    /// There is nothing to restore.
    #[error("checkpoint {name} is not ready: {why}")]
    CheckpointNotReady {
        /// The checkpoint.
        name: CheckpointName,
        /// Why.
        why: String,
    },
    /// All nodes that have its file, or the file of one that it builds on, are gone.
    #[error("no node that is ready has all of checkpoint {name}: {nodes}")]
    NobodyHas {
        /// The checkpoint.
        name: CheckpointName,
        /// Who had it.
        nodes: String,
    },
    /// The task isn't there, or isn't the same, any more.
    #[error("task {task} can't go back to checkpoint {name}: {why}; or use `--as NAME` for a new workload")]
    NoPlace {
        /// The checkpoint.
        name: CheckpointName,
        /// The task.
        task: TaskId,
        /// Why.
        why: String,
    },
    /// No node has an image of that name.
    #[error("there is no image {reference}")]
    UnknownImage {
        /// The name.
        reference: String,
    },
    /// Something names it, or was made from it.
    #[error("image {reference} is in use by {user}")]
    ImageInUse {
        /// The image.
        reference: String,
        /// The first that does, for instance `workload/redis`.
        user: String,
    },
    /// A task is about to be made of it.
    #[error("task {task} is being restored from checkpoint {name}; wait until it runs")]
    CheckpointInUse {
        /// The checkpoint.
        name: CheckpointName,
        /// The task.
        task: TaskId,
    },
    /// No volume of that name.
    #[error("there is no volume {id}; `clusterctl get volumes` lists them")]
    UnknownVolume {
        /// The name.
        id: VolumeId,
    },
    /// What is in it is out of reach.
    #[error("volume {id} is on {node}, which is lost; repeat this when the node is back")]
    VolumeAway {
        /// The volume.
        id: VolumeId,
        /// Its node.
        node: NodeName,
    },
    /// A user's failover isn't possible.
    #[error("{task} can't fail over: {why}")]
    NoFailover {
        /// The task.
        task: TaskId,
        /// What is in the way.
        why: String,
    },
    /// A volume can't be attached or moved as asked.
    #[error("volume {id} {why}")]
    VolumeUnavailable {
        /// The volume.
        id: VolumeId,
        /// What is in the way, and what to do.
        why: String,
    },
    /// Its task may write to it.
    #[error(
        "task {task} uses volume {id}; scale its workload down first (`--wait` until the task has ended), or delete the workload"
    )]
    VolumeInUse {
        /// The volume.
        id: VolumeId,
        /// The task.
        task: TaskId,
    },
    /// A volume is given to a slot, not to a name that another volume was left behind with.
    #[error("a volume can't be attached as {id}; choose the name of a task's volume, for instance db-0/data")]
    NoSlot {
        /// The name.
        id: VolumeId,
    },
    /// A task can only run where all of its volumes are.
    #[error(
        "volume {id} is on {node}, but {other} of the same task is on {there}; `clusterctl volume move {id} --to {there}` brings them together"
    )]
    VolumesApart {
        /// The volume.
        id: VolumeId,
        /// The node that has it.
        node: NodeName,
        /// Another one of the slot.
        other: Box<VolumeId>,
        /// The node that has the other one.
        there: NodeName,
    },
    /// It may only be silent for a moment.
    #[error(
        "{node} is ready: end its agent, and wait until it is lost; or use `--force` if its machine is off"
    )]
    NodeReady {
        /// The node.
        node: NodeName,
    },
    /// Its tasks would start elsewhere, with empty volumes.
    #[error(
        "tasks wait for {node} to come back: {}; `--force` gives up what they had there and starts them elsewhere",
        tasks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NodeAwaited {
        /// The node.
        node: NodeName,
        /// Its tasks that nobody else may run.
        tasks: Vec<TaskId>,
    },
    /// What is in them would be out of reach.
    #[error(
        "{node} has volumes: {}; move their tasks away or delete them, or give them up with `--force`",
        volumes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NodeHasVolumes {
        /// The node.
        node: NodeName,
        /// All volumes that it has.
        volumes: Vec<VolumeId>,
    },
    /// It belongs to a session that was declared lost, or to one that the
    /// node has since replaced.
    #[error("session {session} of {node} is over; it has to register again")]
    SessionOver {
        /// The node.
        node: NodeName,
        /// The session.
        session: u64,
    },
    /// A planner's command that the state has overtaken.
    #[error("overtaken: {what}")]
    Overtaken {
        /// What is no longer so.
        what: String,
    },
}

/// What kind of answer a refusal is; chooses the code on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A field is wrong whatever the state: `INVALID_ARGUMENT`.
    Invalid,
    /// There is no such thing: `NOT_FOUND`.
    NotFound,
    /// The state has to change first: `FAILED_PRECONDITION`.
    Precondition,
    /// Read again and repeat: `ABORTED`.
    Conflict,
    /// Nothing is left to give: `RESOURCE_EXHAUSTED`.
    Exhausted,
}

impl Refusal {
    /// What kind of answer this is.
    pub fn kind(&self) -> Kind {
        match self {
            Refusal::UnknownWorkload { .. }
            | Refusal::UnknownTask { .. }
            | Refusal::UnknownNode { .. }
            | Refusal::UnknownMigration { .. }
            | Refusal::UnknownCheckpoint { .. }
            | Refusal::UnknownSecret { .. }
            | Refusal::UnknownVolume { .. }
            | Refusal::UnknownImage { .. } => Kind::NotFound,
            Refusal::Invalid { .. } | Refusal::RequestIdReused { .. } | Refusal::NoSlot { .. } => {
                Kind::Invalid
            }
            Refusal::EtagMismatch { .. } | Refusal::Overtaken { .. } => Kind::Conflict,
            Refusal::NoAddress { .. } => Kind::Exhausted,
            Refusal::BeingDeleted { .. }
            | Refusal::ClusterOnHold
            | Refusal::ClusterNotOnHold
            | Refusal::NothingToUndo { .. }
            | Refusal::IsBack { .. }
            | Refusal::NoSuchRevision { .. }
            | Refusal::NoUpdate { .. }
            | Refusal::TooLarge { .. }
            | Refusal::NotPlaced { .. }
            | Refusal::NotRunning { .. }
            | Refusal::Stopping { .. }
            | Refusal::Paused { .. }
            | Refusal::NothingToPause { .. }
            | Refusal::NeverMoves { .. }
            | Refusal::MustServe { .. }
            | Refusal::GivenUp { .. }
            | Refusal::AlreadyThere { .. }
            | Refusal::AlreadyMoving { .. }
            | Refusal::SourceUnfit { .. }
            | Refusal::TargetUnfit { .. }
            | Refusal::NoTarget { .. }
            | Refusal::Decided { .. }
            | Refusal::CheckpointExists { .. }
            | Refusal::WorkloadExists { .. }
            | Refusal::NothingToCheckpoint { .. }
            | Refusal::BeingCheckpointed { .. }
            | Refusal::CannotCheckpoint { .. }
            | Refusal::ForeignBase { .. }
            | Refusal::LongChain { .. }
            | Refusal::CheckpointNotReady { .. }
            | Refusal::NobodyHas { .. }
            | Refusal::NoPlace { .. }
            | Refusal::CheckpointInUse { .. }
            | Refusal::ImageInUse { .. }
            | Refusal::SecretExists { .. }
            | Refusal::SecretInUse { .. }
            | Refusal::VolumeInUse { .. }
            | Refusal::VolumeAway { .. }
            | Refusal::NoFailover { .. }
            | Refusal::VolumeUnavailable { .. }
            | Refusal::VolumesApart { .. }
            | Refusal::NodeHasVolumes { .. }
            | Refusal::NodeReady { .. }
            | Refusal::NodeAwaited { .. }
            | Refusal::SessionOver { .. } => Kind::Precondition,
        }
    }
}

/// A phase within a sentence.
fn word(phase: MigrationPhase) -> String {
    format!("{phase:?}").to_lowercase()
}

/// Why one node can't take, or let go of, one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    /// The leader doesn't hear from it.
    #[error("it is lost")]
    Lost,
    /// The leader misses its heartbeats.
    #[error("it is silent")]
    Silent,
    /// It doesn't meet a required node affinity.
    #[error("its labels don't match `{selector}`")]
    Selector {
        /// The rule.
        selector: String,
    },
    /// It has a taint that the task doesn't tolerate.
    #[error("it has the taint {taint}")]
    Taint {
        /// The first such taint.
        taint: String,
    },
    /// It lacks a workload that the task must run with.
    #[error("it runs no task of {workload} (`affinity.with`)")]
    Affinity {
        /// That workload.
        workload: WorkloadName,
    },
    /// It runs a workload that the task must stay away from.
    #[error("it runs a task of {workload} (`affinity.awayFrom`)")]
    AntiAffinity {
        /// That workload.
        workload: WorkloadName,
    },
    /// A strict topology spread wants the task in another domain.
    #[error("its {key} has more of the workload's tasks than another (`topologySpread`)")]
    Skew {
        /// The label.
        key: String,
    },
    /// Too little of a counted resource.
    #[error("insufficient {resource} (needs {needs}, {free} free)")]
    Counted {
        /// The resource's name.
        resource: String,
        /// What the task needs.
        needs: u64,
        /// What is free.
        free: u64,
    },
    /// Its memory is in use, whatever is reserved.
    #[error("too little unused memory (the task uses {needs}, {free} left)")]
    MemoryInUse {
        /// What the task uses.
        needs: MemoryBytes,
        /// What a migration may still bring.
        free: MemoryBytes,
    },
    /// An operator keeps new tasks away.
    #[error("it is cordoned")]
    Cordoned,
    /// An operator is emptying it.
    #[error("it is being drained")]
    Draining,
    /// Its agent reports too little free disk space.
    #[error("its disk is nearly full")]
    DiskPressure,
    /// It lacks a label of the node selector.
    #[error("it has no label {label}")]
    Label {
        /// `key=value`.
        label: String,
    },
    /// Something of an earlier stay is left there.
    #[error("{migration} has not been cleaned up there yet")]
    Leftover {
        /// The migration that left it.
        migration: MigrationId,
    },
    /// It has the task's volumes, and the leader doesn't hear from it.
    #[error("it is lost, and it has volume {volume}")]
    VolumeLost {
        /// The first of them.
        volume: Box<VolumeId>,
        /// Its name.
        node: NodeName,
    },
    /// The task is a daemon's, and belongs to another node.
    #[error("the task belongs to {node}")]
    Foreign {
        /// That node.
        node: NodeName,
    },
    /// The node doesn't let containers use a directory that the task needs.
    #[error("it doesn't offer its directory {path} (`host_paths` in its configuration)")]
    HostPath {
        /// The directory.
        path: String,
    },
    /// Tasks with `allowFrom` or `egress` can't run there.
    #[error("it has no packet filter, which `allowFrom` and `egress` need")]
    NoPacketFilter,
    /// The other node may have other files.
    #[error(
        "the task uses {path}, which isn't the same on both nodes (`shared_paths` in their configuration)"
    )]
    NotShared {
        /// The directory.
        path: String,
    },
    /// The task's volumes are on another node.
    #[error("volume {volume} is on {node}")]
    Elsewhere {
        /// The first of them.
        volume: Box<VolumeId>,
        /// The node that has it.
        node: NodeName,
    },
    /// It has no CRIU that works.
    #[error("it has no working CRIU")]
    NoCriu,
    /// Images of a newer CRIU may mean nothing to its own.
    #[error("its CRIU {has} is older than the source's {needs}")]
    OlderCriu {
        /// Its version.
        has: String,
        /// The source's.
        needs: String,
    },
    /// A program may have found them when it started.
    #[error("its processors lack {lacks}, which the source's have")]
    CpuFeatures {
        /// The first of them.
        lacks: String,
    },
    /// Copying while the task runs was asked for.
    #[error("it and the source can't find changed pages in the same way, which `mode: precopy` needs")]
    NoEngine,
    /// Too little processor.
    #[error("insufficient cpu (needs {needs}, {free} free)")]
    Cpu {
        /// What the task needs.
        needs: CpuMillis,
        /// What is free.
        free: CpuMillis,
    },
    /// Too little memory.
    #[error("insufficient memory (needs {needs}, {free} free)")]
    Memory {
        /// What the task needs.
        needs: MemoryBytes,
        /// What is free.
        free: MemoryBytes,
    },
    /// Too little room for volumes.
    #[error("insufficient disk for volumes (needs {needs}, {free} left; a smaller `size` may do)")]
    Disk {
        /// What the task's volumes need.
        needs: MemoryBytes,
        /// What no other volume may take.
        free: MemoryBytes,
    },
    /// Too few processes.
    #[error("insufficient pids (needs {needs}, {free} free)")]
    Pids {
        /// What the task needs.
        needs: u64,
        /// What is free.
        free: u64,
    },
}

impl Obstacle {
    /// How much there is of what is short; zero where nothing is counted.
    pub fn free(&self) -> u64 {
        match self {
            Obstacle::Cpu { free, .. } => free.0,
            Obstacle::Memory { free, .. }
            | Obstacle::Disk { free, .. }
            | Obstacle::MemoryInUse { free, .. } => free.0,
            Obstacle::Pids { free, .. } | Obstacle::Counted { free, .. } => *free,
            Obstacle::Lost
            | Obstacle::Silent
            | Obstacle::Selector { .. }
            | Obstacle::Taint { .. }
            | Obstacle::Affinity { .. }
            | Obstacle::AntiAffinity { .. }
            | Obstacle::Skew { .. }
            | Obstacle::Cordoned
            | Obstacle::Draining
            | Obstacle::DiskPressure
            | Obstacle::Label { .. }
            | Obstacle::NoCriu
            | Obstacle::OlderCriu { .. }
            | Obstacle::CpuFeatures { .. }
            | Obstacle::NoEngine
            | Obstacle::VolumeLost { .. }
            | Obstacle::Elsewhere { .. }
            | Obstacle::Foreign { .. }
            | Obstacle::HostPath { .. }
            | Obstacle::NoPacketFilter
            | Obstacle::NotShared { .. }
            | Obstacle::Leftover { .. } => 0,
        }
    }
}
