//! The ways in which a simulation run can fail.

use dray_model::VolumeId;
use dray_model::ids::{CheckpointName, GroupId, InstanceId, MigrationId, NodeName, TaskId};

/// A safety or liveness invariant that a simulation run violated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvariantViolation {
    /// A read missed a write that had already been acknowledged.
    #[error("write {acknowledged} was acknowledged, but a later read returned {read}")]
    WriteLost {
        /// The highest counter value acknowledged before the read started.
        acknowledged: u64,
        /// The counter value that the read returned.
        read: u64,
    },
    /// No order of the user's reads and writes explains their results.
    #[error("the user's reads and writes are not linearizable")]
    NotLinearizable,
    /// Adoption took a task from the node that was running it.
    #[error("{instance} was running on node-{node}, but the resumed cluster doesn't have it there")]
    NotAdopted { instance: InstanceId, node: u64 },
    /// An operator error on the control plane stopped a container.
    #[error("an operator error on the control plane stopped {instance} on node-{node}")]
    StoppedByOperatorError { instance: InstanceId, node: u64 },
    /// A task ran on more than one node at the same time.
    #[error("{task} is running on {} at the same time", .nodes.join(" and "))]
    RunsTwice { task: TaskId, nodes: Vec<String> },
    /// A task resumed from an earlier state, losing work it had already done.
    #[error(
        "{task} lost progress: it resumed at counter {count} on {node}, but had reached {seen}"
    )]
    ProgressLost {
        task: TaskId,
        node: String,
        /// The counter value at which the task resumed.
        count: u64,
        /// The counter value that the task had already reached.
        seen: u64,
    },
    /// Pages fetched during post-copy differ from what the task had written.
    #[error("{task} has corrupt memory on {node} after a post-copy fetch")]
    WrongMemory { task: TaskId, node: String },
    /// A migration was committed although the source still ran the task or the target lacked an
    /// exact copy.
    #[error("{migration} was committed, but {what}")]
    InvalidCommit { migration: MigrationId, what: String },
    /// A migration was aborted, but the task is gone from the source node.
    #[error("{migration} was aborted, but the source node no longer has the task")]
    InvalidAbort { migration: MigrationId },
    /// A migrated task was restarted from scratch although neither it nor its node had failed.
    #[error("{instance} was migrated, then restarted from scratch")]
    RestartedAfterMigration { instance: InstanceId },
    /// The members of a migration group didn't freeze, commit or abort together.
    #[error("migration group {group} is not atomic: {what}")]
    GroupNotAtomic { group: GroupId, what: String },
    /// A node or a pair of nodes exceeded its limit of concurrent migrations.
    #[error("concurrency limit exceeded on {}: {moves} migrations in progress", .nodes.join(" and "))]
    TooManyMigrations {
        /// One node for the per-node limit, or two for the per-link limit.
        nodes: Vec<String>,
        moves: usize,
    },
    /// A task's CPU stayed throttled outside of a migration.
    #[error("{instance} is still CPU-throttled although it is not being migrated")]
    LeftThrottled { instance: InstanceId },
    /// A task that a checkpoint suspended ran without being restored.
    #[error("{task} was suspended by a checkpoint, but is running on {node}")]
    RunsSuspended { task: TaskId, node: String },
    /// A task that should have been restored from a checkpoint started from scratch.
    #[error("{instance} started from scratch instead of being restored from its checkpoint")]
    RestoreSkipped { instance: InstanceId },
    /// A task that had finished permanently ran again. Not even node loss may cause that.
    #[error("{instance} was started although its task had already finished")]
    DoneTwice { instance: InstanceId },
    /// The last copy of a file that a ready checkpoint needs was deleted.
    #[error("checkpoint {checkpoint} is ready, but no node has the file of {lost}")]
    CheckpointLost {
        checkpoint: CheckpointName,
        /// The checkpoint whose file is missing: `checkpoint` itself or one of its bases.
        lost: CheckpointName,
    },
    /// A volume is missing or stale on the node where the Raft log places it.
    #[error("volume {volume} should be on {node}, but that node {what}")]
    VolumeLost {
        volume: VolumeId,
        node: NodeName,
        /// Description of what the node has instead.
        what: String,
    },
    /// A volume replication invariant was violated.
    #[error("volume replication invariant violated for {task}: {rule}")]
    Replica { task: TaskId, rule: &'static str },
    /// A namespace has taken what belongs to another, or more than it may.
    #[error("admission failed: {what}")]
    TenantsCollide { what: String },
    /// Two schedulers applied the same Raft log entry with different results.
    #[error("schedulers diverged: log entry {index} produced different state changes")]
    Diverged { index: u64 },
    /// A log entry changed a node's assignment without marking the node as affected.
    #[error("{what}")]
    MissedAssignmentUpdate {
        /// The node, and the assignment diff that it should have received.
        what: String,
    },
    /// A scheduler stopped with a fatal error.
    #[error("scheduler-{id} stopped with a fatal error: {why}")]
    SchedulerFailed { id: u64, why: String },
    /// The cluster didn't reach its desired state after all faults were healed.
    #[error("cluster did not converge: {what}")]
    NotConverged { what: String },
}
