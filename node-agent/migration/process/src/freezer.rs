//! The cgroup v1 and v2 freezer.
//!
//! The freezer controls whether a container runs during a migration. A frozen cgroup stays frozen
//! until it is explicitly thawed, even if CRIU exits or the agent restarts.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use dray_linux::error::{OsContext, OsError};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Interval for polling the cgroup freezer's state. Freezing takes 0.5 to 1.5 ms, and faster
/// polling costs more than it saves.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Interval for repeating the freeze request. The v1 freezer can get stuck in `FREEZING` if a
/// process forks meanwhile. Several times a normal freeze, so that only a stuck one is repeated.
const FREEZE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Time after which a v1 cgroup stuck in `FREEZING` is briefly thawed. This breaks a deadlock: a
/// thread in execve(2) waits for its sibling threads to exit, which they cannot do while frozen. A
/// tenth of [`FREEZE_TIMEOUT`]: far longer than a normal freeze, with time left to finish.
const BRIEF_THAW_AFTER: Duration = Duration::from_millis(500);

/// How long a stuck v1 cgroup stays thawed: enough for the sibling threads of an execve(2) caller
/// to exit.
const BRIEF_THAW_DURATION: Duration = Duration::from_millis(1);

/// The cgroup version of a freezer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Interface {
    V1,
    V2,
}

/// A cgroup that can be frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freezer {
    dir: PathBuf,
    interface: Interface,
}

/// An error freezing, thawing, reading or killing a cgroup.
#[derive(Debug, Error)]
pub enum FreezerError {
    /// The directory has neither a v1 nor a v2 freezer.
    #[error("{path} is not a freezable cgroup: it has neither freezer.state nor cgroup.freeze")]
    NoFreezer { path: PathBuf },
    /// A thread did not stop because it is in uninterruptible sleep. The freeze request stays in
    /// effect.
    #[error("timed out after {waited_ms} ms waiting for cgroup {path} to freeze")]
    NotFrozen { path: PathBuf, waited_ms: u128 },
    #[error(transparent)]
    Os(#[from] OsError),
}

impl Freezer {
    /// Returns the freezer of the cgroup at `dir`. With cgroup v1, `dir` must be in the freezer
    /// hierarchy.
    ///
    /// # Errors
    /// Returns `FreezerError::NoFreezer` if `dir` doesn't exist or has no freezer.
    pub fn at(dir: impl Into<PathBuf>) -> Result<Self, FreezerError> {
        let dir = dir.into();
        // A container may have created a cgroup with that name.
        if dir.join("freezer.state").is_file() {
            Ok(Self { dir, interface: Interface::V1 })
        } else if dir.join("cgroup.freeze").exists() {
            Ok(Self { dir, interface: Interface::V2 })
        } else {
            Err(FreezerError::NoFreezer { path: dir })
        }
    }

    /// Returns whether this is a cgroup v2 freezer. Hybrid hosts use the v1 freezer.
    pub fn is_unified(&self) -> bool {
        self.interface == Interface::V2
    }

    /// The cgroup's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Freezes the cgroup and blocks until all its threads have stopped. Idempotent.
    ///
    /// # Errors
    /// Fails if a thread has not stopped within `timeout`. The freeze request then stays in effect:
    /// thaw the cgroup or retry.
    pub fn freeze(&self, timeout: Duration) -> Result<(), FreezerError> {
        let started = Instant::now();
        let mut last_request: Option<Instant> = None;
        loop {
            // The request is repeated, because the v1 freezer can get stuck if a process forks.
            if last_request.is_none_or(|at| at.elapsed() > FREEZE_RETRY_INTERVAL) {
                // A thread in execve(2) waits for its siblings to exit, which they can't while
                // frozen. A brief thaw breaks that deadlock.
                if self.interface == Interface::V1 && started.elapsed() > BRIEF_THAW_AFTER {
                    self.thaw()?;
                    thread::sleep(BRIEF_THAW_DURATION);
                }
                self.set_frozen(true)?;
                last_request = Some(Instant::now());
            }

            if self.is_frozen()? {
                return Ok(());
            }

            if started.elapsed() > timeout {
                return Err(FreezerError::NotFrozen {
                    path: self.dir.clone(),
                    waited_ms: started.elapsed().as_millis(),
                });
            }

            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Takes the shared lock that must be held while starting a process in the cgroup. CRIU thaws
    /// the cgroup during a dump, so a new process would otherwise run alongside the stopped ones.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::WouldBlock`] while the cgroup is being dumped.
    pub fn lock_for_exec(&self) -> io::Result<Flock<File>> {
        self.lock(FlockArg::LockSharedNonblock)
    }

    /// Keeps new processes out of the cgroup until the returned lock is dropped.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::WouldBlock`] while a process is being started in the cgroup, or
    /// another caller holds this lock.
    pub fn block_exec(&self) -> io::Result<Flock<File>> {
        self.lock(FlockArg::LockExclusiveNonblock)
    }

    fn lock(&self, how: FlockArg) -> io::Result<Flock<File>> {
        let file = dray_linux::cgroup::open_control_file(&self.dir().join("cgroup.procs"))?;
        Flock::lock(file, how).map_err(|(_, errno)| errno.into())
    }

    /// Thaws the cgroup, resuming all its threads. Idempotent.
    ///
    /// # Errors
    /// Fails if the freezer's control file can't be written, as when the cgroup has been removed.
    pub fn thaw(&self) -> Result<(), FreezerError> {
        self.set_frozen(false)
    }

    /// Returns whether all threads in the cgroup are frozen.
    ///
    /// # Errors
    /// Fails if the freezer's state can't be read, as when the cgroup has been removed.
    pub fn is_frozen(&self) -> Result<bool, FreezerError> {
        match self.interface {
            Interface::V1 => Ok(self.read("freezer.state")?.trim() == "FROZEN"),
            Interface::V2 => Ok(self.read("cgroup.events")?.lines().any(|line| line == "frozen 1")),
        }
    }

    /// Kills every process in the cgroup, then thaws it. SIGKILL is already pending at the thaw, so
    /// no thread executes another instruction.
    ///
    /// # Errors
    /// Fails if the processes cannot be listed, killed or thawed. The cgroup is thawed only if all
    /// of them were killed.
    pub fn kill_all(&self) -> Result<(), FreezerError> {
        for pid in self.pids()? {
            match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                Err(Errno::ESRCH) => {}
                sent => sent
                    .context(format_args!("kill process {pid} in cgroup {}", self.dir.display()))?,
            }
        }
        self.thaw()
    }

    /// Returns the PIDs of all processes in the cgroup and its descendants.
    ///
    /// # Errors
    /// Fails if the cgroup has been removed or can't be read. A descendant that is removed
    /// meanwhile is skipped.
    pub fn pids(&self) -> Result<Vec<i32>, FreezerError> {
        let all = dray_linux::cgroup::processes(&self.dir)
            .path_context("list the processes of cgroup", &self.dir)?;
        Ok(all.into_iter().flat_map(|(_, pids)| pids).collect())
    }

    fn set_frozen(&self, frozen: bool) -> Result<(), FreezerError> {
        let (name, value) = match (self.interface, frozen) {
            (Interface::V1, true) => ("freezer.state", "FROZEN"),
            (Interface::V1, false) => ("freezer.state", "THAWED"),
            (Interface::V2, true) => ("cgroup.freeze", "1"),
            (Interface::V2, false) => ("cgroup.freeze", "0"),
        };
        let path = self.dir.join(name);
        let written = OpenOptions::new()
            .write(true)
            .open(&path)
            .and_then(|mut file| file.write_all(value.as_bytes()));

        Ok(written.context(format_args!("write {value:?} to {}", path.display()))?)
    }

    fn read(&self, name: &str) -> Result<String, FreezerError> {
        let path = self.dir.join(name);
        Ok(fs::read_to_string(&path).path_context("read", &path)?)
    }
}

/// Timeout for freezing a container's cgroup, which usually takes about a millisecond. Generous,
/// because a process that waits for a slow disk can't be frozen.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_cgroup_cannot_pose_as_the_v1_freezer() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::create_dir(cgroup.path().join("freezer.state")).unwrap();
        fs::write(cgroup.path().join("cgroup.freeze"), "0").unwrap();
        assert!(Freezer::at(cgroup.path()).unwrap().is_unified());
    }
}
