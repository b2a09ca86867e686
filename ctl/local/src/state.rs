//! The record of a local cluster, and the lock that lets only one command change the cluster at a time.

use crate::layout::record_file;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::config::Choices;
use super::files::replace;
use super::layout::Layout;
use super::{cgroup, owner};

/// The record of a cluster. It is written before anything is made, so that everything can be found again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The cluster's directory and size.
    pub(crate) layout: Layout,
    /// What the user has chosen for the configuration.
    pub(crate) choices: Choices,
    /// The cgroup of the containers: one directory in each hierarchy.
    pub(crate) cgroups: Vec<PathBuf>,
    /// Whether the schedulers have founded their cluster. They never do that a second time, even if their data is gone.
    pub(crate) is_bootstrapped: bool,
}

/// The right to change a cluster. While this exists, other commands that want to change the cluster fail.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: Flock<File>,
}

impl Record {
    /// The record of the cluster in a directory; `None` if there is no cluster. If the directory was copied or moved, the
    /// cluster in it gets names of its own.
    pub(crate) fn open(dir: &Path) -> Result<Option<Self>> {
        let Some(record) = Self::load(dir)? else { return Ok(None) };
        if record.layout.dir == dir { Ok(Some(record)) } else { record.settled_in(dir).map(Some) }
    }

    fn settled_in(self, dir: &Path) -> Result<Self> {
        ensure!(
            !owner::is_owner(dir, &self.layout)?,
            "{here} was moved from {before} while its cluster ran: end what runs with `clusterctl local down \
             --keep-data --dir {here}`",
            here = dir.display(),
            before = self.layout.dir.display(),
        );
        let layout = Layout { dir: dir.to_owned(), ..self.layout };
        let place = cgroup::place(&layout.cgroup())?;
        Ok(Self {
            layout,
            choices: Choices { cgroup: place.configured, ..self.choices },
            cgroups: place.dirs,
            is_bootstrapped: self.is_bootstrapped,
        })
    }

    /// A record for a directory that has no valid one.
    pub(crate) fn without_members(dir: &Path) -> Result<Self> {
        let layout = Layout { dir: dir.to_owned(), schedulers: 0, nodes: 0 };
        let cgroups = cgroup::place(&layout.cgroup())?.dirs;
        Ok(Self { layout, choices: Choices::default(), cgroups, is_bootstrapped: false })
    }

    /// Reads the record in a directory, as it was written; `None` if there is none.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let file = record_file(dir);
        match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => {
                let bytes = bytes.with_context(|| format!("read {}", file.display()))?;
                let record: Self =
                    serde_json::from_slice(&bytes).with_context(|| format!("read {}", file.display()))?;
                Ok(Some(record))
            }
        }
    }

    /// Writes the record.
    pub(crate) fn store(&self) -> Result<()> {
        replace(&record_file(&self.layout.dir), &serde_json::to_vec_pretty(self)?)
    }
}

/// The file that [`lock`] locks.
pub(crate) fn lock_file(dir: &Path) -> PathBuf {
    dir.join("cluster.lock")
}

/// Takes the right to change the cluster in a directory. The directory must exist.
pub(crate) fn lock(dir: &Path) -> Result<Lock> {
    let file = lock_file(dir);
    let open = File::create(&file).with_context(|| format!("open {}", file.display()))?;
    match Flock::lock(open, FlockArg::LockExclusiveNonblock) {
        Ok(file) => Ok(Lock { _file: file }),
        Err((_, Errno::EWOULDBLOCK)) => {
            bail!(
                "another `clusterctl local` changes the cluster in {} right now; wait until it is done",
                dir.display()
            )
        }
        Err((_, errno)) => Err(anyhow!(errno)).with_context(|| format!("lock {}", file.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        assert!(lock(dir.path()).unwrap_err().to_string().starts_with("another `clusterctl local`"));
        drop(held);
        lock(dir.path()).unwrap();
    }

    #[test]
    fn a_record_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Record::load(dir.path()).unwrap(), None);
        let layout = Layout { dir: dir.path().to_owned(), schedulers: 3, nodes: 2 };
        let record = Record {
            layout,
            choices: Choices::default(),
            cgroups: vec!["/sys/fs/cgroup/x".into()],
            is_bootstrapped: true,
        };
        record.store().unwrap();
        assert_eq!(Record::load(dir.path()).unwrap(), Some(record));
    }
}
