//! What a container's processes may do and take, beside processors and memory.

use crate::resources::MemoryBytes;
use serde::{Deserialize, Serialize};

/// Limits that the scheduler doesn't count when it places a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Limits {
    /// How many files each process may have open (`RLIMIT_NOFILE`, setrlimit(2)).
    pub open_files: Option<u64>,
    /// The size of `/dev/shm`.
    pub shared_memory: Option<MemoryBytes>,
    /// Block I/O limits, for each of the container's volumes.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub io: IoLimits,
}

/// The most that a container may read from and write to one volume per second. `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct IoLimits {
    /// Bytes read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_bps: Option<MemoryBytes>,
    /// Bytes written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_bps: Option<MemoryBytes>,
    /// Read requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_iops: Option<u32>,
    /// Write requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<u32>,
}

/// A file system in memory (tmpfs(5)). It is empty when the container starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tmpfs {
    /// Where the container sees the file system.
    pub mount_path: String,
    /// How much the file system holds.
    pub size: Option<MemoryBytes>,
}

/// The privileges of a container's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Security {
    /// Whether set-user-ID bits and file capabilities have no effect (`PR_SET_NO_NEW_PRIVS`, prctl(2)).
    pub no_new_privileges: bool,
    /// Whether the container can't write to its root file system.
    pub read_only_root: bool,
    /// Capabilities beside the default ones, by their names in capabilities(7).
    pub add_capabilities: Vec<String>,
    /// Default capabilities that the container doesn't get. `ALL` stands for all of them.
    pub drop_capabilities: Vec<String>,
}
