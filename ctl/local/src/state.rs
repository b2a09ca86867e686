//! The persisted record of a local cluster, and the lock that prevents concurrent changes to the
//! cluster.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::config::ClusterSettings;
use super::files::replace;
use super::layout::Layout;
use super::{cgroup, owner};
use crate::layout::record_file;

/// The persisted description of a local cluster. Written before any resource is created, so that
/// teardown can find everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRecord {
    /// The cluster's directory and size.
    pub(crate) layout: Layout,
    /// The settings from which the schedulers' and node agents' configuration files are generated.
    pub(crate) choices: ClusterSettings,
    /// The directories of the parent cgroup of all containers, one per cgroup hierarchy.
    pub(crate) cgroups: Vec<PathBuf>,
    /// The number of schedulers that have joined the Raft cluster. None joins twice, even if its
    /// data is lost.
    pub(crate) joined: u8,
    /// The schedulers that are known to have been removed, which `up` no longer starts.
    pub(crate) removed: BTreeSet<u8>,
}

impl ClusterRecord {
    /// Reads the description (`cluster.json`) of the local cluster in `dir`, or returns `None` if
    /// there is none. If the directory was copied or moved, the cluster gets new namespace and
    /// cgroup names derived from the new path.
    pub(crate) fn open(dir: &Path) -> Result<Option<Self>> {
        let Some(record) = Self::load(dir)? else { return Ok(None) };
        if record.layout.dir == dir { Ok(Some(record)) } else { record.relocated_to(dir).map(Some) }
    }

    fn relocated_to(self, dir: &Path) -> Result<Self> {
        ensure!(
            !owner::is_owner(dir, &self.layout)?,
            "{here} was moved from {before} while its cluster was running; stop the cluster with \
             `clusterctl local down --keep-data --dir {here}`",
            here = dir.display(),
            before = self.layout.dir.display(),
        );

        let layout = Layout { dir: dir.to_owned(), ..self.layout };
        let location = cgroup::locate(&layout.cgroup())?;
        let choices = ClusterSettings { cgroup: location.path_in_config, ..self.choices };
        Ok(Self { layout, choices, cgroups: location.dirs, ..self })
    }

    /// Returns the description of an empty local cluster, as a placeholder for a directory that has
    /// no valid `cluster.json`.
    pub(crate) fn without_members(dir: &Path) -> Result<Self> {
        let layout = Layout { dir: dir.to_owned(), schedulers: 0, nodes: 0, colocated: false };
        let cgroups = cgroup::locate(&layout.cgroup())?.dirs;
        Ok(Self {
            layout,
            choices: ClusterSettings::default(),
            cgroups,
            joined: 0,
            removed: BTreeSet::new(),
        })
    }

    /// Reads the local cluster's `cluster.json` in `dir` without adjusting it for a moved
    /// directory. Returns `None` if there is none.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let file = record_file(dir);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("failed to read {}", file.display()))?,
        };
        serde_json::from_slice(&bytes)
            .map(Some)
            .with_context(|| format!("failed to parse {}", file.display()))
    }

    /// Atomically writes this description of a local cluster to `cluster.json` in its directory.
    pub(crate) fn store(&self) -> Result<()> {
        replace(&record_file(&self.layout.dir), &serde_json::to_vec_pretty(self)?)
    }
}

/// Path of the lock file that prevents concurrent changes to the local cluster in `dir`; see
/// [`lock`].
pub(crate) fn lock_file(dir: &Path) -> PathBuf {
    dir.join("cluster.lock")
}

/// Locks the cluster in `dir`, which must exist. Fails immediately if another command holds the
/// lock. While the lock is held, other commands that modify the cluster fail.
pub(crate) fn lock(dir: &Path) -> Result<Flock<File>> {
    let file = lock_file(dir);
    let open = File::create(&file).with_context(|| format!("failed to open {}", file.display()))?;
    match Flock::lock(open, FlockArg::LockExclusiveNonblock) {
        Ok(file) => Ok(file),
        Err((_, Errno::EWOULDBLOCK)) => {
            bail!(
                "another `clusterctl local` command is modifying the cluster in {}; retry when it \
                 has finished",
                dir.display()
            )
        }
        Err((_, errno)) => {
            Err(anyhow!(errno)).with_context(|| format!("failed to lock {}", file.display()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        assert!(
            lock(dir.path()).unwrap_err().to_string().starts_with("another `clusterctl local`")
        );
        drop(held);
        lock(dir.path()).unwrap();
    }

    #[test]
    fn record_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClusterRecord::load(dir.path()).unwrap(), None);
        let layout =
            Layout { dir: dir.path().to_owned(), schedulers: 3, nodes: 2, colocated: false };

        let record = ClusterRecord {
            layout,
            choices: ClusterSettings::default(),
            cgroups: vec!["/sys/fs/cgroup/x".into()],
            joined: 1,
            removed: BTreeSet::new(),
        };
        record.store().unwrap();

        assert_eq!(ClusterRecord::load(dir.path()).unwrap(), Some(record));
    }
}
