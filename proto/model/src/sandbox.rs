//! A container's security context, tmpfs mounts, and limits other than CPU and memory.

use serde::{Deserialize, Serialize};

use crate::resources::MemoryBytes;

/// Per-process resource limits (setrlimit(2)).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ulimits {
    /// Maximum number of open files (`RLIMIT_NOFILE`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nofile: Option<u64>,
}

/// Per-second I/O limits for each of a container's volumes. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct IoLimits {
    /// Bytes read per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_bps: Option<MemoryBytes>,
    /// Bytes written per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_bps: Option<MemoryBytes>,
    /// Read operations per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_iops: Option<u32>,
    /// Write operations per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<u32>,
}

/// An in-memory file system (tmpfs(5)), which is empty when the container starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tmpfs {
    pub mount_path: String,
    /// Size limit of the tmpfs.
    pub size: Option<MemoryBytes>,
}

/// The privileges of a container's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SecurityContext {
    /// Whether set-user-ID bits and file capabilities have no effect (`PR_SET_NO_NEW_PRIVS`,
    /// prctl(2)).
    pub no_new_privileges: bool,
    /// Whether the container's root file system is read-only.
    pub read_only_root_filesystem: bool,
    /// Changes to the default set of capabilities.
    pub capabilities: Capabilities,
    /// Whether restartable sequences (rseq(2)) are available.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub allow_rseq: bool,
}

/// Changes to a container's default capabilities, by their names in capabilities(7).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Capabilities {
    /// Capabilities to add to the default set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<String>,
    /// Capabilities to remove from the default set. `ALL` removes all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drop: Vec<String>,
}
