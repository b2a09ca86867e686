//! The parameters of a CRIU dump or restore, and the privilege limits that a restored container
//! must keep.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use dray_criu::SharedNamespaces;
use dray_process::freezer::Freezer;
use serde::{Deserialize, Serialize};

use crate::manifest::StdioPipes;

/// Which container to dump, and where to put the CRIU images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpSpec {
    /// Host PID of the container's init process.
    pub init: i32,
    /// The freezer of the container's cgroup.
    pub freezer: Freezer,
    /// An empty directory for the CRIU images, preferably on a tmpfs.
    pub images: PathBuf,
    /// The directory for CRIU's log.
    pub logs: PathBuf,
    /// The mount points that the restore will provide, as paths inside the container.
    pub mounts: Vec<PathBuf>,
    /// Inode numbers of the container's stdio pipes, which its shim (parent process) holds.
    pub stdio: StdioPipes,
    /// How much CRIU logs.
    pub log_level: CriuLogLevel,
    /// The namespaces that the container shares with its task's main container. `None` for the main
    /// container itself.
    pub shares: Option<SharedNamespaces>,
    /// Whether to store checksums of all the container's memory with the CRIU images, for the
    /// restore to verify.
    pub checksums: bool,
    /// The `st_dev` of the file systems whose files must keep their inode numbers.
    pub stable_devices: Vec<u64>,
    /// The freeze time that the user has allowed. It extends internal timeouts.
    pub max_downtime: Option<Duration>,
}

/// The verbosity of CRIU's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CriuLogLevel {
    /// CRIU logs warnings and errors.
    #[default]
    Errors,
    /// CRIU logs everything, which slows it down. Intended for debugging.
    Everything,
}

impl CriuLogLevel {
    pub fn number(self) -> i32 {
        match self {
            Self::Errors => 2,
            Self::Everything => 4,
        }
    }
}

/// The CRIU images to restore and the environment of the restored container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpec {
    /// The directory that contains the CRIU images.
    pub images: PathBuf,
    /// The directory for CRIU's log.
    pub logs: PathBuf,
    /// The mount point that becomes the container's root. It must be mounted in the caller's mount
    /// namespace the same way as the dumped container's root. CRIU can also access its parent
    /// directory.
    pub root: PathBuf,
    /// Host sources for the dumped container's external mounts.
    pub mounts: Vec<MountSource>,
    /// The container's cgroup directories, one per hierarchy.
    pub cgroups: Vec<PathBuf>,
    /// The privileges that the container may have; CRIU images that request more are rejected.
    /// `None` skips this validation, which is safe only for images that never left this machine.
    pub security_context: Option<RestoreSecurityContext>,
    /// How much CRIU logs.
    pub log_level: CriuLogLevel,
    pub connections: TcpRestoreMode,
    /// How much of the restored container is verified.
    pub verify: VerifyMode,
    /// The namespaces shared with the task's main container. See `set_main_init`.
    pub shares: Option<SharedNamespaces>,
    /// Whether the frozen original still has the very same files open. Its FIFOs then keep their
    /// data, and its locks must be acquired after the restore.
    pub shares_files: bool,
    /// The freeze time that the user has allowed. It extends internal timeouts.
    pub max_downtime: Option<Duration>,
}

/// An external mount of a restored container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSource {
    /// The mount point inside the container.
    pub path: PathBuf,
    /// The mount point on the host. **It must already have the desired mount flags**: CRIU
    /// bind-mounts it and does not always reapply the flags of the dumped mount.
    pub source: PathBuf,
}

/// How a restore handles TCP connections that were open when the container was dumped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcpRestoreMode {
    /// Resume the connections, which have been idle since the dump.
    #[default]
    Keep,
    /// Close the connections, because their peers have continued without the container.
    Close,
}

/// How thoroughly a restored container is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VerifyMode {
    /// The restored container must match the process state recorded on the source node, and be
    /// confined to its sandbox.
    #[default]
    Everything,
    /// Only checks that the restored container is confined to its sandbox. Process state that CRIU
    /// loses is reapplied, but nothing is compared with the state before the dump.
    Security,
    /// For tests: the restored processes are fully compared with the dumped ones, but state that
    /// CRIU loses isn't reapplied first.
    WithoutCarrying,
}

/// The privileges that this node allows a restored container, in addition to the mounts in its
/// [`RestoreSpec`]. Must never be derived from data sent by the source node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSecurityContext {
    /// The lines of `uid_map` and `gid_map`: first container ID, first host ID and count.
    pub ids: Vec<[u32; 3]>,
    /// Bitmask of the capabilities that a process may have.
    pub capabilities: u64,
    /// Whether every process must have the `no_new_privs` flag.
    pub no_new_privileges: bool,
    /// Whether the container may call rseq(2).
    pub allows_rseq: bool,
    /// The seccomp filters that every thread must have, as raw BPF programs.
    pub filters: Vec<Vec<u8>>,
    /// Maximum hard limit for open files (`RLIMIT_NOFILE`).
    pub open_files: u64,
    /// Whether the root file system must be read-only.
    pub read_only_root: bool,
    /// The kernel filesystems of which CRIU mounts a fresh instance, keyed by mount point.
    pub kernel_mounts: BTreeMap<PathBuf, KernelMount>,
    /// The paths in `kernel_mounts` that must be read-only.
    pub read_only_paths: BTreeSet<PathBuf>,
    /// Mount points in the [`RestoreSpec`] that hide a path from the container, so the CRIU images
    /// must not omit them.
    pub masked_paths: BTreeSet<PathBuf>,
}

/// A kernel filesystem that exposes one of the container's namespaces, such as `/proc`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMount {
    /// The type of the file system: `proc`, `sysfs`, `devpts` or `mqueue`.
    pub kind: String,
    /// The `MOUNT_ATTR_*` flags of the mount.
    pub attributes: u64,
}
