//! What to dump or restore, and the limits that a restored container must keep.

use crate::manifest::StdioPipes;
use checkpoint_criu::Shares;
use checkpoint_process::freezer::Freezer;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// How many bytes a deleted file that is still open may have, for CRIU to carry it in the images.
pub const GHOST_BYTES: u32 = 256 << 20;

/// Which container to dump, and where to put the images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpSpec {
    /// The process id of the container's init on this machine.
    pub init: i32,
    /// The freezer of the container's cgroup.
    pub freezer: Freezer,
    /// An empty directory for the images, best on a tmpfs.
    pub images: PathBuf,
    /// The directory for CRIU's log.
    pub logs: PathBuf,
    /// The mount points that the restore will provide, as paths inside the container.
    pub mounts: Vec<PathBuf>,
    /// The inodes of the standard pipes that the shim holds.
    pub stdio: StdioPipes,
    /// How much CRIU logs.
    pub log_level: LogLevel,
    /// What the container shares with the main container of its task. `None` if it is the main container.
    pub shares: Option<Shares>,
    /// Whether checksums of all memory go with the images. The restore then compares them.
    pub checksums: bool,
}

/// How much CRIU logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogLevel {
    /// CRIU logs warnings and errors.
    #[default]
    Errors,
    /// CRIU logs everything, which makes it slow. This is for finding out why something failed.
    Everything,
}

impl LogLevel {
    pub fn number(self) -> i32 {
        match self {
            Self::Errors => 2,
            Self::Everything => 4,
        }
    }
}

/// Which images to restore, and what the container gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpec {
    /// The directory of the images.
    pub images: PathBuf,
    /// The directory for CRIU's log.
    pub logs: PathBuf,
    /// The mount point that becomes the container's root. It must be mounted like the root of the dumped container, in the
    /// caller's mount namespace. CRIU sees the directory above it, too.
    pub root: PathBuf,
    /// The mounts that the dumped container had from outside.
    pub mounts: Vec<MountSource>,
    /// The container's cgroups, one directory for each hierarchy.
    pub cgroups: Vec<PathBuf>,
    /// What the container may have. Images that ask for more are refused. `None` believes the images, which is safe only
    /// for images that have never left this machine.
    pub grant: Option<Grant>,
    /// How much CRIU logs.
    pub log_level: LogLevel,
    /// What happens to TCP connections that were open.
    pub connections: Connections,
    /// How much of the restored container is verified.
    pub verify: Verify,
    /// What the container shares with the main container of its task, see [`Prepared::beside`].
    pub shares: Option<Shares>,
}

/// A mount that the container gets from outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSource {
    /// The mount point inside the container.
    pub path: PathBuf,
    /// The mount point on this machine. **It must have the wanted flags already**: CRIU binds it, and doesn't always set
    /// the flags that the dumped mount had.
    pub source: PathBuf,
}

/// What happens to TCP connections that were open when the container was dumped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Connections {
    /// The connections go on, because nobody has used them since the dump.
    #[default]
    Keep,
    /// The connections are closed, because their other ends have gone on without the container.
    Close,
}

/// How much of a restored container is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verify {
    /// The container must be as it was, and within its sandbox.
    #[default]
    Everything,
    /// The container must be within its sandbox. What CRIU loses is carried, but nothing is compared.
    Security,
    /// For tests: everything is compared, and nothing is carried.
    WithoutCarrying,
}

/// What this node grants to a container, beside the mounts of its [`RestoreSpec`]. Nothing of it may come from the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The lines of `uid_map` and `gid_map`: the first id in the container, the first on the node, and how many.
    pub ids: Vec<[u32; 3]>,
    /// The capabilities that a process may have, one bit for each.
    pub capabilities: u64,
    /// Whether every process must have the flag no-new-privileges.
    pub no_new_privileges: bool,
    /// The seccomp programs that every thread must have, as the kernel takes them.
    pub filters: Vec<Vec<u8>>,
    /// The highest hard limit of open files.
    pub open_files: u64,
    /// Whether the root file system must be read-only.
    pub read_only_root: bool,
    /// The file systems that CRIU mounts anew, by their mount points.
    pub kernel_mounts: BTreeMap<PathBuf, KernelMount>,
    /// The paths in these file systems that must be read-only.
    pub read_only_paths: BTreeSet<PathBuf>,
    /// Those mounts of the [`RestoreSpec`] that hide something, and so must not be left out.
    pub masked_paths: BTreeSet<PathBuf>,
}

/// A file system that shows one of the container's namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMount {
    /// The type of the file system: `proc`, `sysfs`, `devpts` or `mqueue`.
    pub kind: String,
    /// The `MOUNT_ATTR_*` flags of the mount.
    pub attributes: u64,
}
