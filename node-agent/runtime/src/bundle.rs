//! The container bundle: an OCI runtime spec plus Dray's own settings (UID/GID range, image layers,
//! cgroup, logs).
//!
//! A [`Bundle`] is plain data. It is written to `spec.json` in the container's directory first, so
//! the container's shim, a restarted agent and a CRIU restore all see the same configuration. This
//! module does not touch the kernel.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_migration::SharedNamespaces;
use dray_volume::LayerDisk;
use oci_spec::runtime::{LinuxSeccomp, Spec};
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::id::InstanceId;
use crate::mounts::{MountKind, MountPlan, plan_mounts};
use crate::spec::{DELEGATE_ANNOTATION, STDIN_ANNOTATION};

/// A user namespace mapping from the container's UIDs and GIDs `0..size` to a range of host IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    /// The host UID and GID of the container's root user.
    pub base: u32,
    /// The number of UIDs and GIDs in the mapped range.
    pub size: u32,
    /// Additional container UIDs and GIDs above `size` that are also mapped. Unused elements are
    /// zero. See [`IdMap::with_high`].
    high: [u32; IdMap::HIGH_MAX],
}

impl IdMap {
    /// Maximum number of a container's UIDs and GIDs that can be mapped above the regular range (0
    /// to 65535). Each takes lines of `uid_map`, which must fit into one page (user_namespaces(7)).
    pub const HIGH_MAX: usize = 32;
    /// The first of the container UIDs and GIDs that give up their host IDs, so that IDs above
    /// 65535 can be mapped instead. Neither Debian nor systemd allocates these.
    const FIRST_DISPLACED_ID: u32 = 61_100;

    /// Creates the default user namespace mapping of 65536 UIDs and GIDs, starting at host ID
    /// `base`.
    #[must_use]
    pub fn at(base: u32) -> Self {
        Self { base, size: dray_linux::IDS_PER_CONTAINER, high: [0; Self::HIGH_MAX] }
    }

    /// Also maps up to [`Self::HIGH_MAX`] of the container UIDs and GIDs in `ids` that are above
    /// the regular range (0 to 65535). The host range does not grow: each such ID takes over the
    /// host ID of a container ID from 61100 upward, which becomes unmapped.
    #[must_use]
    pub fn with_high(mut self, ids: impl IntoIterator<Item = u32>) -> Self {
        for id in ids {
            if !self.has(id)
                && (self.size..u32::MAX).contains(&id)
                && let Some(free) = self.high.iter_mut().find(|high| **high == 0)
            {
                *free = id;
            }
        }
        self
    }

    /// Whether `id` is mapped in the container's user namespace, as both a UID and a GID.
    #[must_use]
    pub fn has(&self, id: u32) -> bool {
        self.extents().iter().any(|[first, _, count]| (*first..first + count).contains(&id))
    }

    /// Returns the `uid_map` lines (user_namespaces(7)) as `[container ID, host ID, count]`.
    #[must_use]
    pub fn extents(&self) -> Vec<[u32; 3]> {
        let high = self.high.iter().take_while(|id| **id != 0).zip(Self::FIRST_DISPLACED_ID..);
        let Some(rest) = high.clone().last().map(|(_, place)| place + 1) else {
            return vec![[0, self.base, self.size]];
        };
        let low =
            [[0, self.base, Self::FIRST_DISPLACED_ID], [rest, self.base + rest, self.size - rest]];
        low.into_iter().chain(high.map(|(id, place)| [*id, self.base + place, 1])).collect()
    }
}

/// Log rotation limits of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// Size at which the container's log file is rotated. During a migration, the last log file is
    /// read in full while the container is frozen.
    pub file_bytes: u64,
    /// The number of log files kept, the one being written included. At least 1.
    pub files: u32,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { file_bytes: 1 << 20, files: 30 }
    }
}

/// A small file written into the root filesystem before the first start, such as `/etc/hosts`.
///
/// The file lives in the overlayfs upper directory, so it migrates with the container and is not
/// rewritten on restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedFile {
    /// Absolute path inside the container. Missing parent directories are created.
    pub path: PathBuf,
    /// The file's content.
    pub content: SeedContent,
}

/// The content of a file that is written into a container's root filesystem before its first start
/// ([`SeedFile`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SeedContent {
    /// A world-readable file with this text.
    Text(String),
    /// A copy of the executable at this path on the node. Unlike a bind mount, the copy migrates
    /// with the container.
    Executable(PathBuf),
}

/// The role of a container within its task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ContainerRole {
    /// The only container of its task.
    #[default]
    Standalone,
    /// The main container, whose namespaces the others join. Its executable is resolved only at
    /// start, because an init container may provide it.
    Main,
    /// A sidecar or init container that joins namespaces of the main container, which must already
    /// exist.
    Secondary {
        main: InstanceId,
        /// The namespaces shared with the main container.
        shares: SharedNamespaces,
    },
}

impl ContainerRole {
    /// Returns the namespaces that a secondary container shares with the main container, or `None`
    /// for other roles.
    #[must_use]
    pub fn shared_namespaces(&self) -> Option<SharedNamespaces> {
        match self {
            Self::Standalone | Self::Main => None,
            Self::Secondary { shares, .. } => Some(*shares),
        }
    }
}

/// A file system that belongs to one container: its root, or a tmpfs.
#[derive(Debug, Clone)]
pub struct Filesystem {
    /// The mount point in the container.
    pub destination: PathBuf,
    /// The mount point on the node.
    pub mount: PathBuf,
    /// The directory on the node with what the container has written there.
    pub files: PathBuf,
    pub(crate) tmpfs: Option<MountPlan>,
}

impl Filesystem {
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.tmpfs.is_none()
    }
}

/// Everything the runtime must know to run one container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Bundle {
    pub instance: InstanceId,
    /// The OCI runtime spec. The runtime honors process, root.readonly, hostname, mounts, and
    /// linux.{resources (cpu, memory, pids), devices, maskedPaths, readonlyPaths, seccomp}.
    /// Namespaces are derived from `role`.
    pub spec: Spec,
    /// The user to run as, from the container image or workload (`name`, `uid`, `name:group`,
    /// `uid:gid`), resolved in the container's `/etc/passwd`. `None` uses the numeric IDs in the
    /// OCI spec.
    pub user: Option<String>,
    /// The user namespace mapping. `None` runs the container in the host's user namespace.
    pub idmap: Option<IdMap>,
    /// The container image's read-only layer directories, lowest first.
    pub layers: Vec<PathBuf>,
    /// The directory that holds (or will hold) the writable layer and the mount points of
    /// [`Bundle::filesystems`].
    pub writable_dir: PathBuf,
    /// The size of the writable layer.
    pub writable_bytes: u64,
    /// The minor device numbers with which [`Bundle::filesystems`] start, if they are free.
    pub device_minors: Vec<u32>,
    /// The container's cgroup, see [`crate::CgroupRoot::instance`].
    pub cgroup: Cgroup,
    pub role: ContainerRole,
    pub logs: LogLimits,
    /// If set, the container's output also goes to journald, with these fields.
    pub journal: Option<std::collections::BTreeMap<String, String>>,
    /// Files to write into the container's root filesystem before its first start.
    pub files: Vec<SeedFile>,
    /// The container's host-side network interface. It is set down while the container is frozen
    /// because its lease (this node's right to run it) has expired, so that peers don't consider
    /// the container alive.
    pub link: Option<String>,
    /// Path of an in-memory file with secret environment variables, as NUL-terminated `NAME=value`
    /// entries. This keeps them out of the container's on-disk `spec.json`.
    pub secret_env: Option<PathBuf>,
}

impl Bundle {
    /// Whether the container manages a cgroup subtree of its own.
    pub fn delegates_cgroup(&self) -> bool {
        self.spec.annotations().as_ref().is_some_and(|all| all.contains_key(DELEGATE_ANNOTATION))
    }

    /// Merges the secret environment variables ([`Bundle::secret_env`]) into the OCI spec and
    /// disables core dumps for the calling process. The bundle must not be written to disk
    /// afterwards.
    pub(crate) fn load_secret_env(&mut self) -> io::Result<()> {
        let (Some(file), Some(process)) = (&self.secret_env, self.spec.process_mut()) else {
            return Ok(());
        };

        nix::sys::prctl::set_dumpable(false)?;
        let own: Vec<String> =
            fs::read_to_string(file)?.split_terminator('\0').map(Into::into).collect();
        let env = crate::spec::environment(process.env().as_deref().unwrap_or_default(), &own);
        process.set_env(Some(env.map_err(|_| io::ErrorKind::InvalidData)?));

        Ok(())
    }

    pub(crate) fn seccomp(&self) -> Option<&LinuxSeccomp> {
        self.spec.linux().as_ref()?.seccomp().as_ref()
    }

    /// Whether the container's process has a TTY.
    pub fn has_terminal(&self) -> bool {
        self.spec.process().as_ref().is_some_and(|process| process.terminal() == Some(true))
    }

    /// Whether the container's standard input is a pipe.
    pub(crate) fn has_input_pipe(&self) -> bool {
        let is_open =
            self.spec.annotations().as_ref().is_some_and(|all| all.contains_key(STDIN_ANNOTATION));
        is_open && !self.has_terminal()
    }

    /// Lists the container's root, and then its tmpfs mounts.
    #[must_use]
    pub fn filesystems(&self) -> Vec<Filesystem> {
        let root = Filesystem {
            destination: "/".into(),
            mount: self.root_dir(),
            files: self.upper_dir(),
            tmpfs: None,
        };
        let mut filesystems = vec![root];

        // Invalid mounts are ignored here, because the shim reports them.
        let plans =
            plan_mounts(self.spec.mounts().as_deref().unwrap_or_default()).unwrap_or_default();
        for plan in plans.into_iter().filter(|plan| plan.kind == MountKind::Tmpfs) {
            let mount = self.writable_dir.join(format!("tmpfs-{}", filesystems.len()));
            filesystems.push(Filesystem {
                destination: plan.destination.clone(),
                files: mount.clone(),
                mount,
                tmpfs: Some(plan),
            });
        }

        filesystems
    }

    /// The file system that holds [`Bundle::upper_dir`].
    #[must_use]
    pub fn writable_layer(&self) -> LayerDisk {
        LayerDisk::at(&self.writable_dir)
    }

    /// Where the container's root is mounted on the node.
    #[must_use]
    pub fn root_dir(&self) -> PathBuf {
        self.writable_dir.join("root")
    }

    /// The overlayfs upper directory, which holds the container's changes with container-side owner
    /// IDs.
    #[must_use]
    pub fn upper_dir(&self) -> PathBuf {
        self.writable_layer().files().join("upper")
    }

    /// The overlayfs work directory.
    #[must_use]
    pub fn work_dir(&self) -> PathBuf {
        self.writable_layer().files().join("work")
    }

    /// The host UID and GID of the container's root user, which owns the files that the runtime
    /// creates for the container.
    #[must_use]
    pub fn root_id(&self) -> u32 {
        self.idmap.map_or(0, |map| map.base)
    }
}

/// The file in a container's directory that holds its configuration ([`Bundle`]).
pub const SPEC_FILE: &str = "spec.json";

/// Reads a container's configuration from `spec.json` in its directory. `None` if it has not been
/// written yet.
pub(crate) fn read_bundle(instance_dir: &Path) -> Option<Bundle> {
    serde_json::from_slice(&fs::read(instance_dir.join(SPEC_FILE)).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_ids_map_into_host_range() {
        let extents = |ids: &[u32]| IdMap::at(100_000).with_high(ids.iter().copied()).extents();
        assert_eq!(extents(&[0, 65_535, u32::MAX]), [[0, 100_000, 65_536]]);
        assert_eq!(
            extents(&[900_000, 70_000, 900_000]),
            [
                [0, 100_000, 61_100],
                [61_102, 161_102, 4434],
                [900_000, 161_100, 1],
                [70_000, 161_101, 1]
            ]
        );
        let full = IdMap::at(0).with_high(70_000..80_000);
        assert!(full.has(70_031) && !full.has(70_032) && !full.has(61_131) && full.has(61_132));
    }

    #[test]
    fn instance_id_is_single_path_component() {
        for good in ["redis-0@3", "a", "web.v2-11@1"] {
            assert_eq!(InstanceId::new(good).expect("valid").as_str(), good);
        }
        for bad in ["", ".", "..", ".hidden", "a/b", "a b", "a\0", "ä", &"x".repeat(225)] {
            assert!(InstanceId::new(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
