//! Tasks: their desired state, set by the scheduler, and their observed state, reported by their
//! node.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::balancer::MigrationHistory;
use crate::devices::DeviceRange;
use crate::floating_ip::FloatingIp;
use crate::ids::{CheckpointName, Epoch, MigrationId, NodeName, TaskId};

/// One replica of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub id: TaskId,
    /// The revision of the template that the task runs.
    pub revision: u64,
    /// The task's IP, which it keeps when it migrates.
    pub ip: Ipv4Addr,
    /// The device numbers of the task's file systems. Change only when the task is placed.
    pub devices: DeviceRange,
    /// The task's address in the machines' network. Changes only when the task is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ip: Option<FloatingIp>,
    /// The task's owner: the only node that may run it under the fencing epoch `epoch`.
    pub node: Option<NodeName>,
    /// The fencing epoch under which the owning node may run the task.
    pub epoch: Epoch,
    /// Whether the task should run or stop. Written by the planner.
    pub desired: DesiredState,
    /// The Raft log index at which `desired` became `Stop`, or zero. Nodes confirm that they have
    /// seen it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stop_index: u64,
    /// The task's status, written from the owning node's reports.
    pub observed: TaskStatus,
    /// The migration in progress that currently holds this task, if any.
    pub migration: Option<MigrationId>,
    /// When the task's slot (its ordinal in the workload) was created, in Unix milliseconds.
    pub created_ms: u64,
    /// The checkpoint to restore the container from on its current placement, instead of starting
    /// it from its container image. Cleared once the task has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<CheckpointName>,
    /// Whether the task is being stopped only to start again after its node's reboot. Its count of
    /// restarts then continues. Cleared once the task is placed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebooted: bool,
    /// The checkpoint after which the task was stopped. The task is not placed again until a
    /// checkpoint is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<CheckpointName>,
    /// Whether a user has paused the task. Set by the user's request, and cleared when the current
    /// run of the container ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// A summary of the task's past migrations, used when planning migrations to balance load.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub migration_history: MigrationHistory,
    /// The node on which other tasks were preempted for this one. Cleared once the task is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nominated_node: Option<NodeName>,
    /// The task for which this one was preempted. Cleared once this task is placed again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preempted_by: Option<TaskId>,
}

impl Task {
    /// Whether a user's pause of the task still applies, given its earlier state `before`: the same
    /// processes still exist and are meant to keep running.
    pub fn keeps_pause_of(&self, before: &Task) -> bool {
        let is_same_run =
            (self.epoch, self.observed.restarts) == (before.epoch, before.observed.restarts);
        is_same_run
            && self.desired == DesiredState::Run
            && matches!(self.observed.phase, TaskPhase::Running | TaskPhase::Unknown)
    }
}

/// The state that the scheduler wants a task to be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DesiredState {
    /// Keep the task running.
    Run,
    /// Stop the task gracefully, then remove it.
    Stop,
}

/// The observed state of a task under its current fencing epoch, as its node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub phase: TaskPhase,
    /// When the task entered its phase, in Unix milliseconds.
    pub since_ms: u64,
    /// Human-readable reason why the task is not running or not ready, or empty.
    pub message: String,
    /// Number of container restarts since the task was placed.
    pub restarts: u32,
    /// How the task's container last exited.
    pub last_exit: Option<Exit>,
    /// Whether the main container has exited permanently, and the task is `Stopping` only until its
    /// sidecars have exited too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_finishing: bool,
    /// Whether the task is running but not ready; `message` gives the reason. See
    /// [`crate::health`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// Per-container status, for multi-container tasks only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerStatus>,
    /// Whether the node has frozen the task because a user paused it. A paused task is also
    /// unready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// When the task last became ready or unready, restarted, or changed revision, in Unix
    /// milliseconds on the schedulers' clock. Zero if no transition was recorded.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub last_transition_ms: u64,
    /// How a migration or a checkpoint currently affects the task.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub transfer_phase: TransferPhase,
    /// When the task will be restarted, in Unix milliseconds on its node's clock. Zero if no
    /// restart is pending.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retry_ms: u64,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub migratability: Migratability,
}

/// The result of the periodic preflight check of a running task's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Migratability {
    /// The task isn't running, or hasn't been checked yet.
    #[default]
    Unknown,
    /// Nothing blocks a migration, except perhaps something that passes by itself.
    Migratable,
    /// The message names the process, the blocker and the remedy.
    Blocked(String),
}

/// How a migration or a checkpoint currently affects a running task. For display only; no decision
/// depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferPhase {
    /// No migration or checkpoint is affecting the task.
    #[default]
    Idle,
    /// The task is running while its memory is being copied (pre-copy), and may be frozen at any
    /// moment.
    Copying,
    /// The task is frozen for a migration or a checkpoint.
    Frozen,
}

impl TaskStatus {
    /// The status of a task that is not placed on any node.
    pub fn pending(since_ms: u64, message: impl Into<String>) -> TaskStatus {
        TaskStatus {
            phase: TaskPhase::Pending,
            since_ms,
            message: message.into(),
            ..TaskStatus::default()
        }
    }

    /// Whether a task is ready or once was. A working task can become unready, for example while
    /// its database is down.
    pub fn has_been_ready(&self) -> bool {
        /// The start time comes from the node's clock, and the readiness transition time from the
        /// scheduler's. Synchronized clocks differ by far less than this.
        const CLOCK_SKEW_MS: u64 = 2000;
        let TaskStatus { phase, since_ms, last_transition_ms, .. } = *self;
        self.is_ready()
            || (phase == TaskPhase::Running && last_transition_ms > since_ms + CLOCK_SKEW_MS)
    }

    /// Whether the task is running and ready to serve.
    pub fn is_ready(&self) -> bool {
        self.phase == TaskPhase::Running && !self.unready
    }
}

/// The lifecycle phase of a task.
///
/// ```text
/// Pending -> Preparing -> Running <-> BackOff
///                |           |-> Exited
///                +-> Failed  +-> Stopping -> Stopped
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskPhase {
    /// The task is not placed on a node.
    #[default]
    Pending,
    /// The node is fetching the image and setting up the container.
    Preparing,
    /// The task's container is running.
    Running,
    /// The container has exited and is waiting to be restarted.
    BackOff,
    /// The container was asked to stop.
    Stopping,
    /// The container has exited and will not be restarted.
    Exited,
    /// The task failed to start, and is retried with back-off. The status message gives the reason.
    Failed,
    /// The task has been removed from its node.
    Stopped,
    /// The task's node is lost.
    Unknown,
}

/// How a container exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, or 128 + the signal's number.
    pub code: i32,
    /// The signal that terminated the container, or zero.
    pub signal: i32,
    /// Whether the kernel's OOM killer terminated the container.
    pub oom_killed: bool,
    /// Whether the OOM kill happened because the node ran out of memory, not because of the
    /// container's own limit.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub node_oom: bool,
    /// When the container exited, in Unix milliseconds.
    pub at_ms: u64,
}

impl Exit {
    /// Whether the container exited with code 0.
    pub fn success(&self) -> bool {
        self.code == 0
    }
}

/// The status of one container in a multi-container task, as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    pub name: String,
    pub running: bool,
    /// Whether the container is running and ready to serve.
    pub ready: bool,
    /// How the container last exited.
    pub last_exit: Option<Exit>,
}
