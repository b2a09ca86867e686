//! What `clusterctl -o json` prints, as far as tests look at it.

use serde::Deserialize;

/// A list of one kind of thing.
#[derive(Debug, Clone, Deserialize)]
pub struct List<T> {
    /// The things.
    pub items: Vec<T>,
}

/// A placed instance.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Task {
    /// `redis-0`.
    pub name: String,
    /// Its workload.
    pub workload: String,
    /// The fencing number.
    pub epoch: u64,
    /// Stays when the task moves.
    pub ip: std::net::Ipv4Addr,
    /// Empty while not placed.
    #[serde(default)]
    pub node: String,
    /// `run` or `stop`.
    pub desired: String,
    /// `running`, `backOff`, ...
    pub phase: String,
    /// Whether it runs and can serve.
    pub ready: bool,
    /// Why it doesn't run, or can't serve.
    #[serde(default)]
    pub message: String,
    /// Counted by the cluster.
    pub restarts: u32,
    /// How it ended last.
    pub last_exit: Option<Exit>,
    /// The migration it is part of, or empty.
    #[serde(default)]
    pub migration: String,
    /// The checkpoint after which it was stopped, or empty.
    #[serde(default)]
    pub suspended: String,
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exit {
    /// The exit code, or 128 + the signal.
    pub code: i32,
    /// Killed for want of memory.
    pub oom_killed: bool,
}

/// A machine.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// `node-1`.
    pub name: String,
    /// `ready` or `lost`.
    pub liveness: String,
    /// Takes no new tasks.
    pub cordoned: bool,
    /// How many tasks are placed there.
    pub tasks: u32,
}

/// A task's way from one node to another.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// `m-3`.
    pub name: String,
    /// What moves.
    pub task: String,
    /// From where.
    pub source: String,
    /// To where.
    pub target: String,
    /// `reserved` to `cleaned`, or `aborted`.
    pub phase: String,
    /// What it is for.
    pub reason: String,
    /// Why it was aborted.
    #[serde(default)]
    pub failure: String,
    /// How it is done.
    pub terms: Terms,
    /// When it entered each phase.
    pub history: Vec<PhaseTime>,
    /// What both sides measured.
    pub steps: Vec<Step>,
    /// Sent from source to target.
    pub bytes: u64,
    /// Of the processes.
    pub memory_bytes: u64,
    /// From the freeze to the resume.
    pub freeze_us: u64,
    /// The rounds in which memory went over while the task ran.
    #[serde(default)]
    pub rounds: Vec<Round>,
    /// Sent while the task was frozen.
    #[serde(default)]
    pub frozen_bytes: u64,
    /// How much of its processor time was taken from the task at most.
    #[serde(default)]
    pub throttle_percent: u32,
    /// Frozen because its time had run out.
    #[serde(default)]
    pub forced: bool,
}

impl Migration {
    /// Whether nothing more will happen.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.phase.as_str(), "cleaned" | "aborted")
    }
}

/// A task as it was at one moment.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    /// `redis-0-1`, or what the user called it.
    pub name: String,
    /// `taking`, `ready` or `failed`.
    pub phase: String,
    /// Why it failed.
    #[serde(default)]
    pub failure: String,
    /// `user`, `policy` or `import`.
    pub reason: String,
    /// The file, once there is one.
    pub file: Option<CheckpointFile>,
    /// The nodes that have it.
    #[serde(default)]
    pub holders: Vec<String>,
}

/// A volume.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// `db-0/data`.
    pub name: String,
    /// The node that has it.
    pub node: String,
    /// The name of its directory there.
    pub directory: String,
    /// The second copy, if there is one.
    pub copy: Option<Copy>,
    /// The last complete replica, while a new one is being created.
    #[serde(rename = "retiredReplica")]
    pub retired_replica: Option<Copy>,
}

/// The second copy of a volume.
#[derive(Debug, Clone, Deserialize)]
pub struct Copy {
    /// The node that keeps it.
    pub node: String,
    /// Of when it is, once there is anything.
    pub at: Option<String>,
    /// The name of its directory there.
    pub directory: String,
}

/// A checkpoint's file.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointFile {
    /// How long it is.
    pub size_bytes: u64,
}

/// What was agreed for a migration.
#[derive(Debug, Clone, Deserialize)]
pub struct Terms {
    /// By what changed memory is found: `writeProtect`, `softDirty` or `none`.
    pub engine: String,
}

/// One round of copying while the task runs.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Round {
    /// What it sent.
    pub sent_bytes: u64,
    /// What the task had changed again by its end.
    pub dirty_bytes: u64,
    /// How long it took.
    pub took_us: u64,
}

/// When a migration entered a phase.
#[derive(Debug, Clone, Deserialize)]
pub struct PhaseTime {
    /// Which.
    pub phase: String,
    /// RFC 3339, UTC.
    pub at: String,
}

/// One measured step of a migration.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    /// `source` or `target`.
    pub side: String,
    /// `dump`, `restore`, ...
    pub name: String,
    /// RFC 3339 with microseconds.
    pub began_at: String,
    /// How long.
    pub took_us: u64,
}

/// Something that happened.
#[derive(Debug, Clone, Deserialize)]
pub struct Event {
    /// `task/redis-0`.
    pub object: String,
    /// One word.
    pub reason: String,
    /// For people.
    pub message: String,
}
