//! Tasks: what the scheduler wants of each, and what its node says of it.

use crate::address::Mac;
use crate::balancer::MigrationRecord;
use crate::ids::{CheckpointName, Epoch, MigrationId, NodeName, TaskId};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;

/// One placed instance of a workload's revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Workload and slot.
    pub id: TaskId,
    /// The revision of the template it runs.
    pub revision: u64,
    /// Belongs to the task, not to a node, and moves with it.
    pub ip: Ipv4Addr,
    /// The owner: the only node that may run the task, at `epoch`.
    pub node: Option<NodeName>,
    /// Fencing number of the owner's right.
    pub epoch: Epoch,
    /// Written by the planner.
    pub desired: Desired,
    /// Written by the owner's reports.
    pub observed: Observed,
    /// The migration that fences the task, if any.
    pub migration: Option<MigrationId>,
    /// When its slot was created, in Unix milliseconds.
    pub created_ms: u64,
    /// What its container is made from at this epoch instead of the image, until it has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<CheckpointName>,
    /// The checkpoint after which it was stopped: it isn't placed until one is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<CheckpointName>,
    /// Whether a user wants its processes frozen. Written by that user, and cleared when this run of the container ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// What its migrations have cost, for the balancer.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub migration_record: MigrationRecord,
    /// The node on which other tasks were preempted for this one, until it is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nominated_node: Option<NodeName>,
}

impl Task {
    /// The task's Ethernet address.
    pub fn mac(&self) -> Mac {
        Mac::of(self.ip)
    }

    /// Whether a pause of the task as it was `before` still holds: the same processes are still there, and are to stay.
    pub fn keeps_pause_of(&self, before: &Task) -> bool {
        let is_same_run = (self.epoch, self.observed.restarts) == (before.epoch, before.observed.restarts);
        is_same_run
            && self.desired == Desired::Run
            && matches!(self.observed.phase, TaskPhase::Running | TaskPhase::Unknown)
    }
}

/// What the scheduler wants of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Desired {
    /// Keep it running.
    Run,
    /// End it, with grace, and forget it.
    Stop,
}

/// What is known of a task at its epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// Where it stands.
    pub phase: TaskPhase,
    /// Since when, in Unix milliseconds.
    pub since_ms: u64,
    /// Why it isn't running or can't serve, for a person; empty when there is nothing to say.
    pub message: String,
    /// How often its container was started again on this placement.
    pub restarts: u32,
    /// How its container last ended.
    pub last_exit: Option<Exit>,
    /// Whether it runs and can't serve: then `message` says why. Nobody says so before [`crate::health`] was known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unready: bool,
    /// Each container, if the task has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerStatus>,
    /// Whether its node has frozen it because a user wants that. Then it is also unready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// When it last became ready, stopped to be, was started again or got another revision, by the schedulers' clock in Unix
    /// milliseconds. Zero: before anybody noted that.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub turned_ms: u64,
    /// What a move or a checkpoint does to the task at the moment.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub motion: Motion,
    /// When the task is started again, by its node's clock in Unix milliseconds. Zero: it doesn't wait for that.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retry_ms: u64,
}

/// What a move or a checkpoint does to a running task. Users are told; nothing is decided by it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Motion {
    /// Nothing touches the task.
    #[default]
    Free,
    /// The task runs, is being copied, and may be frozen at any moment.
    Copied,
    /// The task stands still.
    Frozen,
}

impl Observed {
    /// A task that no node has.
    pub fn pending(since_ms: u64, message: impl Into<String>) -> Observed {
        Observed {
            phase: TaskPhase::Pending,
            since_ms,
            message: message.into(),
            restarts: 0,
            last_exit: None,
            unready: false,
            containers: Vec::new(),
            paused: false,
            turned_ms: 0,
            motion: Motion::Free,
            retry_ms: 0,
        }
    }

    /// Whether it runs and can serve.
    pub fn is_ready(&self) -> bool {
        self.phase == TaskPhase::Running && !self.unready
    }
}

/// Where a task stands.
///
/// ```text
/// Pending -> Preparing -> Running <-> BackOff
///                |           |-> Exited
///                +-> Failed  +-> Stopping -> Stopped
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskPhase {
    /// Not placed.
    Pending,
    /// Its node fetches the image and sets the container up.
    Preparing,
    /// Its container runs.
    Running,
    /// Its container ended and will be started again.
    BackOff,
    /// Its container was asked to end.
    Stopping,
    /// Its container ended and won't be started again.
    Exited,
    /// It can't be started; the message says why. Tried again with back-off.
    Failed,
    /// Nothing is left of it on its node.
    Stopped,
    /// Its node is lost.
    Unknown,
}

/// How a container ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, or 128 + the signal's number.
    pub code: i32,
    /// The signal that ended it, or zero.
    pub signal: i32,
    /// Whether the kernel killed it for want of memory.
    pub oom_killed: bool,
    /// Whether that was because the node ran out of memory, and not for the container's own limit.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub node_oom: bool,
    /// When, in Unix milliseconds.
    pub at_ms: u64,
}

impl Exit {
    /// Whether it ended of itself and well.
    pub fn success(&self) -> bool {
        self.code == 0
    }
}

/// What a node says of one of several containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// The container's name.
    pub name: String,
    /// Whether its program runs.
    pub running: bool,
    /// Whether it runs and can serve.
    pub ready: bool,
    /// How it last ended.
    pub last_exit: Option<Exit>,
}
