//! What to run: an OCI runtime specification plus what it leaves open (id range, layers, cgroup, logs).
//!
//! A [`Bundle`] is a value. It is written to `spec.json` in the instance's directory before anything happens, so that
//! the shim, a restarted agent and a restore all read the same. Nothing here touches the kernel.

use crate::id::InstanceId;
use std::path::{Path, PathBuf};
use std::{fs, io};

use container_checkpoint::Shares;
use oci_spec::runtime::Spec;
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::spec::STDIN_ANNOTATION;

/// A range of user and group ids of the node that a container's ids `0..size` are mapped to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    /// The user and group id on the node that the container's root has.
    pub base: u32,
    /// The number of ids in the range.
    pub size: u32,
    /// Ids of the container beyond `size`, followed by zeros. See [`IdMap::with_high`].
    high: [u32; IdMap::HIGH_MAX],
}

impl IdMap {
    /// How many ids beyond its range a container can have.
    pub const HIGH_MAX: usize = 32;
    /// The first id that gives its place to a high one. Neither Debian nor systemd hands out the ids from here on.
    const DISPLACED: u32 = 61_100;

    /// The usual range: 65536 ids from `base`.
    #[must_use]
    pub fn at(base: u32) -> Self {
        Self { base, size: 65536, high: [0; Self::HIGH_MAX] }
    }

    /// Also maps the first [`Self::HIGH_MAX`] of these ids that lie beyond the range. The range on the node doesn't grow:
    /// each high id takes the place of an id from 61100 on, which the container then lacks.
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

    /// Whether the container has this user id, and this group id.
    #[must_use]
    pub fn has(&self, id: u32) -> bool {
        self.extents().iter().any(|[first, _, count]| (*first..first + count).contains(&id))
    }

    /// The lines of `uid_map` (user_namespaces(7)): the first id in the container, the first on the node, and how many.
    #[must_use]
    pub fn extents(&self) -> Vec<[u32; 3]> {
        let high = self.high.iter().take_while(|id| **id != 0).zip(Self::DISPLACED..);
        let Some(rest) = high.clone().last().map(|(_, place)| place + 1) else {
            return vec![[0, self.base, self.size]];
        };
        let low = [[0, self.base, Self::DISPLACED], [rest, self.base + rest, self.size - rest]];
        low.into_iter().chain(high.map(|(id, place)| [*id, self.base + place, 1])).collect()
    }
}

/// How much of a container's output is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// The shim begins another log file before one grows beyond this size. When a container moves, its last log file is
    /// read as a whole while the container is frozen.
    pub file_bytes: u64,
    /// The number of log files kept, the one being written included. At least 1.
    pub files: u32,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { file_bytes: 1 << 20, files: 30 }
    }
}

/// A small file written into the root file system before the first start (for example `/etc/hosts`).
///
/// It becomes part of the upper directory, so it moves with the container. A restore doesn't write it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedFile {
    /// Absolute path as the container sees it; missing directories are made.
    pub path: PathBuf,
    /// The file's content.
    pub content: SeedContent,
}

/// The content of a [`SeedFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SeedContent {
    /// Text that every user may read.
    Text(String),
    /// A copy of this executable of the node. Unlike a bind mount, the copy migrates with the container.
    Executable(PathBuf),
}

/// What a container is to the other containers of its task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The task has no other container.
    #[default]
    Alone,
    /// The others share this container's namespaces. Its program is looked up only when it is started, because an init container
    /// may bring the program.
    Main,
    /// The container shares namespaces of the main container, which must have been made before.
    Companion {
        /// The main container.
        main: InstanceId,
        /// What is shared.
        shares: Shares,
    },
}

impl Role {
    /// What the container shares with the main container, unless it is the main container.
    #[must_use]
    pub fn shares(&self) -> Option<Shares> {
        match self {
            Self::Alone | Self::Main => None,
            Self::Companion { shares, .. } => Some(*shares),
        }
    }
}

/// Everything the runtime must know to run one container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Bundle {
    /// The container's id.
    pub instance: InstanceId,
    /// What to run, as an OCI runtime specification. The runtime honours process, root.readonly, hostname, mounts, and
    /// linux.{resources (cpu, memory, pids), devices, maskedPaths, readonlyPaths, seccomp}. The namespaces follow
    /// from `role`.
    pub spec: Spec,
    /// The user as the image or the workload wrote it (`name`, `uid`, `name:group`, `uid:gid`), looked up in the
    /// container's own `/etc/passwd`; `None` takes the numbers in the specification.
    pub user: Option<String>,
    /// The private id range; `None` keeps the node's user namespace.
    pub idmap: Option<IdMap>,
    /// Read-only layer directories, lowest first.
    pub layers: Vec<PathBuf>,
    /// The directory that holds (or will hold) the overlay's `upper` and `work` directories.
    pub writable_dir: PathBuf,
    /// The container's cgroup, see [`crate::CgroupRoot::instance`].
    pub cgroup: Cgroup,
    /// What the container is to the other containers of its task.
    pub role: Role,
    /// How much output is kept.
    pub logs: LogLimits,
    /// Files to write before the first start.
    pub files: Vec<SeedFile>,
    /// The link of the node that leads to the container. It is down while the container is frozen because its lease has run out, so
    /// that nobody takes it for alive.
    pub link: Option<String>,
    /// A file in memory with further variables, each as `NAME=value` and a NUL byte. They stay out of the bundle's own file,
    /// which is on the disk.
    pub secret_env: Option<PathBuf>,
}

impl Bundle {
    /// Adds the variables of [`Bundle::secret_env`] to the specification. The caller must not write the bundle to a file
    /// afterwards, and its process leaves no core dump from now on.
    pub(crate) fn load_secret_env(&mut self) -> io::Result<()> {
        let (Some(file), Some(process)) = (&self.secret_env, self.spec.process_mut()) else { return Ok(()) };
        nix::sys::prctl::set_dumpable(false)?;
        let own: Vec<String> = fs::read_to_string(file)?.split_terminator('\0').map(Into::into).collect();
        let env = crate::spec::environment(process.env().as_deref().unwrap_or_default(), &own);
        process.set_env(Some(env.map_err(|_| io::ErrorKind::InvalidData)?));
        Ok(())
    }

    /// Whether the container's program has a terminal.
    pub(crate) fn has_terminal(&self) -> bool {
        self.spec.process().as_ref().is_some_and(|process| process.terminal() == Some(true))
    }

    /// Whether the container's standard input is a pipe.
    pub(crate) fn has_input_pipe(&self) -> bool {
        let is_open = self.spec.annotations().as_ref().is_some_and(|all| all.contains_key(STDIN_ANNOTATION));
        is_open && !self.has_terminal()
    }

    /// The overlay's upper directory. It holds what the container has changed, with the ids that the container sees.
    #[must_use]
    pub fn upper_dir(&self) -> PathBuf {
        self.writable_dir.join("upper")
    }

    /// The overlay's work directory.
    #[must_use]
    pub fn work_dir(&self) -> PathBuf {
        self.writable_dir.join("work")
    }

    /// The user and group id on the node that the container's root has. What the runtime makes for the container
    /// belongs to it.
    #[must_use]
    pub fn root_id(&self) -> u32 {
        self.idmap.map_or(0, |map| map.base)
    }
}

/// The file in an instance's directory that holds its [`Bundle`].
pub const SPEC_FILE: &str = "spec.json";

/// The instance's specification. `None` if it hasn't been written yet.
pub(crate) fn read_bundle(instance_dir: &Path) -> Option<Bundle> {
    serde_json::from_slice(&fs::read(instance_dir.join(SPEC_FILE)).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_ids_take_places_within_the_range() {
        let extents = |ids: &[u32]| IdMap::at(100_000).with_high(ids.iter().copied()).extents();
        assert_eq!(extents(&[0, 65_535, u32::MAX]), [[0, 100_000, 65_536]]);
        assert_eq!(
            extents(&[900_000, 70_000, 900_000]),
            [[0, 100_000, 61_100], [61_102, 161_102, 4434], [900_000, 161_100, 1], [70_000, 161_101, 1]]
        );
        let full = IdMap::at(0).with_high(70_000..80_000);
        assert!(full.has(70_031) && !full.has(70_032) && !full.has(61_131) && full.has(61_132));
    }

    #[test]
    fn an_instance_id_is_one_plain_path_component() {
        for good in ["redis-0@3", "a", "web.v2-11@1"] {
            assert_eq!(InstanceId::new(good).expect("valid").as_str(), good);
        }
        for bad in ["", ".", "..", ".hidden", "a/b", "a b", "a\0", "ä", &"x".repeat(129)] {
            assert!(InstanceId::new(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
