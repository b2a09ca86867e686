//! Types for the parts of `clusterctl -o json` output that the tests read.

use std::time::{Duration, SystemTime};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// A list of objects of one kind.
#[derive(Debug, Clone, Deserialize)]
pub struct List<T> {
    pub items: Vec<T>,
}

/// A task: one replica of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Task {
    /// The task's name, such as `redis-0`.
    #[serde(rename = "metadata", deserialize_with = "name")]
    pub name: String,
    /// Name of the workload that the task belongs to.
    pub workload: String,
    /// The fencing epoch.
    pub epoch: u64,
    /// The task's IP address, which migrations preserve.
    pub ip: std::net::Ipv4Addr,
    /// The node that the task is assigned to. Empty until it is scheduled.
    #[serde(default)]
    pub node: String,
    /// The desired state: `run` or `stop`.
    pub desired: String,
    /// The observed phase, such as `running` or `backOff`.
    pub phase: String,
    /// Whether the task is running and ready to serve traffic.
    pub ready: bool,
    /// Why the task isn't running or isn't ready.
    #[serde(default)]
    pub message: String,
    /// Number of restarts, as counted by the cluster.
    pub restarts: u32,
    /// The task's most recent exit status.
    pub last_exit: Option<Exit>,
    /// Name of the task's migration in progress, or empty.
    #[serde(default)]
    pub migration: String,
    /// Name of the checkpoint after which the task was stopped, or empty.
    #[serde(rename = "suspendedBy", default)]
    pub suspended: String,
}

/// A container's exit status.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exit {
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// Whether the container was killed by the OOM killer.
    pub oom_killed: bool,
}

/// A cluster node.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The node's name, such as `node-1`.
    #[serde(rename = "metadata", deserialize_with = "name")]
    pub name: String,
    /// The node's liveness, such as `ready` or `lost`.
    pub liveness: String,
    /// Whether the node is closed to new tasks.
    pub cordoned: bool,
    /// Number of tasks assigned to the node.
    pub tasks: u32,
}

/// A live migration of a task between two nodes.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// The migration's name, such as `m-3`.
    #[serde(rename = "metadata", deserialize_with = "name")]
    pub name: String,
    /// Name of the migrated task.
    pub task: String,
    /// Name of the source node.
    pub source: String,
    /// Name of the target node.
    pub target: String,
    /// The current phase: `reserved` through `cleaned`, or `aborted`.
    pub phase: String,
    /// Why the migration was requested.
    pub reason: String,
    /// Why the migration was aborted, or empty.
    #[serde(default)]
    pub failure: String,
    /// The migration parameters.
    pub params: MigrationParams,
    /// `criu` or `prerestore`.
    #[serde(default)]
    pub engine: String,
    #[serde(default)]
    pub engine_reason: String,
    /// When the migration entered each phase.
    pub history: Vec<PhaseTime>,
    /// Step durations measured by source and target.
    pub steps: Vec<MigrationStep>,
    /// Total bytes sent from source to target.
    #[serde(rename = "sentBytes")]
    pub bytes: u64,
    #[serde(default)]
    pub sent: SentBytes,
    /// Memory size of the task's processes.
    pub memory_bytes: u64,
    /// Freeze time: from the freeze on the source to the resume on the target.
    #[serde(rename = "freeze", default, deserialize_with = "micros")]
    pub freeze_us: u64,
    /// The pre-copy rounds, which transferred memory while the task was running.
    #[serde(default)]
    pub rounds: Vec<PreCopyRound>,
    /// Bytes sent while the task was frozen.
    #[serde(default)]
    pub frozen_bytes: u64,
    /// Peak CPU throttling of the task, in percent.
    #[serde(default)]
    pub throttle_percent: u32,
    /// Whether the freeze was forced because the migration timed out.
    #[serde(default)]
    pub forced: bool,
}

impl Migration {
    /// Returns whether the migration has completed or aborted.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.phase.as_str(), "cleaned" | "aborted")
    }
}

/// A checkpoint: a task's saved state at one point in time.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    /// The user-chosen name, or a generated one such as `redis-0-1`.
    #[serde(rename = "metadata", deserialize_with = "name")]
    pub name: String,
    /// The current phase: `taking`, `ready` or `failed`.
    pub phase: String,
    /// Why the checkpoint failed, or empty.
    #[serde(default)]
    pub failure: String,
    /// What created the checkpoint: `user`, `policy` or `import`.
    pub origin: String,
    /// The checkpoint file, once it has been written.
    pub file: Option<CheckpointFile>,
    /// The nodes that store the checkpoint file.
    #[serde(default)]
    pub holders: Vec<String>,
}

/// A persistent volume.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// The volume's name, such as `db-0/data`.
    #[serde(rename = "metadata", deserialize_with = "name")]
    pub name: String,
    /// The node that stores the volume.
    pub node: String,
    /// Name of the volume's directory on its node.
    pub directory: String,
    /// The volume's replica, if it has one.
    #[serde(rename = "replica")]
    pub copy: Option<VolumeReplica>,
    /// The last complete replica, while a new one is being created.
    #[serde(rename = "retiredReplica")]
    pub retired_replica: Option<VolumeReplica>,
    /// Incomplete or outdated copies.
    #[serde(default)]
    pub bases: Vec<VolumeReplica>,
}

/// A replica of a volume on another node.
#[derive(Debug, Clone, Deserialize)]
pub struct VolumeReplica {
    /// The node that stores the replica.
    pub node: String,
    /// The point in time that the replica's data reflects. `None` before the first replication.
    pub at: Option<String>,
    /// Name of the replica's directory on its node.
    pub directory: String,
}

/// A checkpoint's file.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointFile {
    pub size_bytes: u64,
}

/// The parameters of a migration.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationParams {
    /// The dirty-page tracking mechanism: `writeProtect`, `softDirty` or `none`.
    pub dirty_tracking: String,
}

/// One pre-copy round.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreCopyRound {
    /// Bytes sent in this round.
    pub sent_bytes: u64,
    /// Bytes that the task had dirtied again by the end of the round.
    pub dirty_bytes: u64,
    /// Duration of the round.
    #[serde(rename = "duration", default, deserialize_with = "micros")]
    pub took_us: u64,
}

/// What a migration has sent.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct SentBytes {
    /// Files and volumes.
    pub files: u64,
    /// CRIU's images.
    pub checkpoint: u64,
}

/// When a migration entered a phase.
#[derive(Debug, Clone, Deserialize)]
pub struct PhaseTime {
    pub phase: String,
    /// When the phase was entered, as an RFC 3339 UTC timestamp.
    pub at: String,
}

/// One measured step of a migration.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStep {
    /// Where the step ran: `source` or `target`.
    pub side: String,
    /// The step's name, such as `dump` or `restore`.
    pub name: String,
    /// When the step started, on its node's clock.
    #[serde(deserialize_with = "time")]
    pub started_at: SystemTime,
    /// Duration of the step.
    #[serde(rename = "duration", default, deserialize_with = "micros")]
    pub took_us: u64,
}

/// A cluster event.
#[derive(Debug, Clone, Deserialize)]
pub struct Event {
    /// The object that the event is about, such as `task/redis-0`.
    pub object: String,
    /// A one-word, machine-readable reason.
    pub reason: String,
    /// A human-readable description.
    pub message: String,
}

/// Reads the name from an object's `metadata`.
fn name<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
    }
    Ok(Metadata::deserialize(from)?.name)
}

/// Reads a duration such as `0.0787s`, in microseconds.
fn micros<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let text = String::deserialize(from)?;
    let seconds = text.strip_suffix('s').and_then(|seconds| seconds.parse().ok());
    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let micros = duration.and_then(|duration| duration.as_micros().try_into().ok());
    micros.ok_or_else(|| D::Error::custom(format!("invalid duration {text:?}")))
}

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<SystemTime, D::Error> {
    humantime::parse_rfc3339(&String::deserialize(from)?).map_err(D::Error::custom)
}
