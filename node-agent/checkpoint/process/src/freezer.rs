//! The cgroup freezer, version 1 and 2.
//!
//! The freezer decides whether a container runs while it is being moved. CRIU may come and go, and the agent may die and
//! come back: a frozen cgroup stays frozen until somebody thaws it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The pause between two looks at the state. Freezing takes 0.5 to 1.5 ms, and shorter pauses cost more than they save.
const PAUSE: Duration = Duration::from_micros(100);

/// After this time the v1 freezer is asked again. It can stay in `FREEZING` when a task forked meanwhile.
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// After this time the v1 freezer thaws the cgroup for a moment. A thread that calls execve(2) waits for the other threads
/// of its process to end, and they can't end while they are frozen.
const LET_GO: Duration = Duration::from_millis(500);

/// How long that moment is: long enough for those threads to end.
const MOMENT: Duration = Duration::from_millis(1);

/// The version of a freezer's files.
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

/// Why a cgroup could not be frozen, thawed or read.
#[derive(Debug, Error)]
pub enum FreezerError {
    /// The directory has neither a v1 nor a v2 freezer.
    #[error("{path} is no cgroup that can be frozen: it has neither freezer.state nor cgroup.freeze")]
    NoFreezer {
        /// The directory.
        path: PathBuf,
    },
    /// A control file could not be read.
    #[error("read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// A control file could not be written.
    #[error("write {value:?} to {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The value.
        value: &'static str,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// A task did not stop, because it is in an uninterruptible wait. The cgroup goes on freezing.
    #[error("cgroup {path} was not frozen after {waited_ms} ms")]
    NotFrozen {
        /// The directory.
        path: PathBuf,
        /// How long the freezer waited.
        waited_ms: u128,
    },
    /// A task could not be killed.
    #[error("kill process {pid} of cgroup {path}")]
    Kill {
        /// The directory.
        path: PathBuf,
        /// The process.
        pid: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

impl Freezer {
    /// The freezer of the cgroup at `dir`. On a machine with cgroup v1 that is a directory in the freezer hierarchy.
    ///
    /// # Errors
    /// When the directory has no freezer.
    pub fn at(dir: impl Into<PathBuf>) -> Result<Self, FreezerError> {
        let dir = dir.into();
        if dir.join("freezer.state").exists() {
            Ok(Self { dir, interface: Interface::V1 })
        } else if dir.join("cgroup.freeze").exists() {
            Ok(Self { dir, interface: Interface::V2 })
        } else {
            Err(FreezerError::NoFreezer { path: dir })
        }
    }

    /// Whether this is the freezer of cgroup v2. A machine with both versions uses that of v1.
    pub fn is_unified(&self) -> bool {
        self.interface == Interface::V2
    }

    /// The cgroup's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Stops every task of the cgroup, and returns when all have stopped. Safe to repeat.
    ///
    /// # Errors
    /// When a task has not stopped within `patience`. The cgroup then goes on freezing: thaw it, or try again.
    pub fn freeze(&self, patience: Duration) -> Result<(), FreezerError> {
        let begun = Instant::now();
        let mut asked: Option<Instant> = None;
        loop {
            if asked.is_none_or(|at| at.elapsed() > ASK_AGAIN) {
                if self.interface == Interface::V1 && begun.elapsed() > LET_GO {
                    self.set(false)?;
                    thread::sleep(MOMENT);
                }
                self.set(true)?;
                asked = Some(Instant::now());
            }
            if self.is_frozen()? {
                return Ok(());
            }
            if begun.elapsed() > patience {
                return Err(self.not_frozen(begun.elapsed()));
            }
            thread::sleep(PAUSE);
        }
    }

    /// Takes the lock that whoever starts a process in the cgroup must hold meanwhile. CRIU thaws the cgroup while it dumps, so a
    /// new process would run beside the stopped ones.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] during a dump.
    pub fn open_entrance(&self) -> io::Result<Flock<File>> {
        self.lock(FlockArg::LockSharedNonblock)
    }

    /// Keeps new processes out until the lock is dropped. Fails while one is entering.
    pub fn close_entrance(&self) -> io::Result<Flock<File>> {
        self.lock(FlockArg::LockExclusiveNonblock)
    }

    fn lock(&self, how: FlockArg) -> io::Result<Flock<File>> {
        Flock::lock(File::open(self.dir().join("cgroup.procs"))?, how).map_err(|(_, errno)| errno.into())
    }

    /// Lets every task of the cgroup run again. Safe to repeat.
    ///
    /// # Errors
    /// When the control file can't be written.
    pub fn thaw(&self) -> Result<(), FreezerError> {
        self.set(false)
    }

    /// Whether every task of the cgroup has stopped.
    ///
    /// # Errors
    /// When the control file can't be read.
    pub fn is_frozen(&self) -> Result<bool, FreezerError> {
        match self.interface {
            Interface::V1 => Ok(self.read("freezer.state")?.trim() == "FROZEN"),
            Interface::V2 => Ok(self.read("cgroup.events")?.lines().any(|line| line == "frozen 1")),
        }
    }

    /// Kills every task of the cgroup, and thaws the cgroup afterwards. The signal is pending by then, so that no task runs
    /// another instruction.
    ///
    /// # Errors
    /// When the tasks can't be listed, killed or thawed. The cgroup is thawed only if all tasks have been killed.
    pub fn kill_all(&self) -> Result<(), FreezerError> {
        for pid in self.pids()? {
            match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(errno) => {
                    return Err(FreezerError::Kill { path: self.dir.clone(), pid, cause: errno.into() });
                }
            }
        }
        self.thaw()
    }

    /// The process ids of all processes in the cgroup and in the cgroups below it.
    ///
    /// # Errors
    /// When one of the lists can't be read.
    pub fn pids(&self) -> Result<Vec<i32>, FreezerError> {
        let mut pids = Vec::new();
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            let list = dir.join("cgroup.procs");
            let text = fs::read_to_string(&list).map_err(|cause| FreezerError::Read { path: list, cause })?;
            pids.extend(text.lines().filter_map(|line| line.trim().parse::<i32>().ok()));
            dirs.extend(children(&dir).map_err(|cause| FreezerError::Read { path: dir, cause })?);
        }
        Ok(pids)
    }

    fn set(&self, frozen: bool) -> Result<(), FreezerError> {
        let (name, value) = match (self.interface, frozen) {
            (Interface::V1, true) => ("freezer.state", "FROZEN"),
            (Interface::V1, false) => ("freezer.state", "THAWED"),
            (Interface::V2, true) => ("cgroup.freeze", "1"),
            (Interface::V2, false) => ("cgroup.freeze", "0"),
        };
        let path = self.dir.join(name);
        let written =
            OpenOptions::new().write(true).open(&path).and_then(|mut file| file.write_all(value.as_bytes()));
        written.map_err(|cause| FreezerError::Write { path, value, cause })
    }

    fn read(&self, name: &str) -> Result<String, FreezerError> {
        let path = self.dir.join(name);
        fs::read_to_string(&path).map_err(|cause| FreezerError::Read { path, cause })
    }

    fn not_frozen(&self, waited: Duration) -> FreezerError {
        FreezerError::NotFrozen { path: self.dir.clone(), waited_ms: waited.as_millis() }
    }
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// How long the freezer may take to stop the container. It usually takes a millisecond.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);
