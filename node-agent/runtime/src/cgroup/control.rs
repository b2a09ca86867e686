//! Creates, joins, freezes, kills and removes cgroups.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use dray_linux::cgroup::{self, is_gone};
use dray_linux::error::{OsContext, OsError};
use dray_migration::freezer::{Freezer, FreezerError};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use thiserror::Error;

use super::{Cgroup, CgroupVersion, Controller};

/// Timeout for the kernel to freeze a cgroup, or to release one that is being removed. Generous:
/// either normally takes milliseconds, unless a process waits for a slow disk.
const CGROUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Polling interval while waiting for a cgroup to be removed. Short, because killed processes
/// usually exit within milliseconds.
const CGROUP_POLL_INTERVAL: Duration = Duration::from_micros(500);

/// An error from a cgroup operation.
#[derive(Debug, Error)]
pub enum CgroupError {
    #[error(transparent)]
    Os(#[from] OsError),
    #[error("cgroup controller {controller:?} is not available on this node")]
    Missing { controller: Controller },
    #[error("`systemd: true` needs cgroup v2, which is not mounted on this node")]
    NoV2,
    /// Current memory usage exceeds the requested limit.
    #[error(
        "the container uses {used_mib} MiB of memory, more than the new limit of {wanted_mib} MiB"
    )]
    InUse { used_mib: u64, wanted_mib: u64 },
    #[error(transparent)]
    Freezer(#[from] FreezerError),
}

impl Cgroup {
    /// Whether the cgroup's directory exists in any hierarchy.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.hierarchies.iter().any(|hierarchy| hierarchy.dir.exists())
    }

    /// Creates the cgroup's directories. Idempotent.
    ///
    /// # Errors
    /// Fails at the first directory that can't be created. Those of earlier hierarchies remain.
    pub fn ensure(&self) -> Result<(), CgroupError> {
        for dir in self.dirs() {
            fs::create_dir_all(dir).path_context("create cgroup", dir)?;
        }
        Ok(())
    }

    /// Opens the descriptors that a new process needs to join the cgroup, since that process may
    /// not see the cgroup filesystem.
    pub(crate) fn open_joiner(&self) -> Result<CgroupJoiner, CgroupError> {
        let mut entry = CgroupJoiner { v2_dir: None, v1_tasks_files: Vec::new() };
        for hierarchy in &self.hierarchies {
            match hierarchy.version {
                CgroupVersion::V1 => entry.v1_tasks_files.push(TasksFile::open(&hierarchy.dir)?),
                CgroupVersion::V2 => {
                    let dir = File::open(&hierarchy.dir).path_context("open", &hierarchy.dir)?;
                    entry.v2_dir = Some(dir.into());
                }
            }
        }
        Ok(entry)
    }

    /// Freezes all processes in the cgroup and waits until they are frozen.
    ///
    /// # Errors
    /// Fails if the freeze takes longer than 5 s, or the freezer is unavailable.
    pub fn freeze(&self) -> Result<(), CgroupError> {
        Ok(self.freezer()?.freeze(CGROUP_TIMEOUT)?)
    }

    /// Thaws all processes in the cgroup.
    ///
    /// # Errors
    /// Fails if the cgroup has no freezer or doesn't exist, or its control file can't be written.
    pub fn thaw(&self) -> Result<(), CgroupError> {
        Ok(self.freezer()?.thaw()?)
    }

    /// Whether all processes in the cgroup are frozen.
    ///
    /// # Errors
    /// Fails if the cgroup has no freezer or doesn't exist, or its state can't be read.
    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        Ok(self.freezer()?.is_frozen()?)
    }

    /// Sends SIGKILL to all processes in the cgroup, including frozen ones. Succeeds if the cgroup
    /// does not exist.
    ///
    /// Don't use the cgroup again. On some kernels, such as Debian 12's, every process that is
    /// later cloned into it dies at once, because the kernel compares its count of kills with that
    /// of the parent's cgroup.
    ///
    /// # Errors
    /// `Missing` without a freezer hierarchy, and `Os` if an existing control file can't be read or
    /// written.
    pub fn kill_all(&self) -> Result<(), CgroupError> {
        let freezer = self.require_hierarchy(Controller::Freezer)?;
        if freezer.version == CgroupVersion::V2
            && write_existing(&freezer.dir.join("cgroup.kill"), "1")?
        {
            return Ok(());
        }
        self.kill_each()
    }

    /// Like [`Self::kill_all`], but leaves the cgroup usable. A process that forks meanwhile can
    /// escape.
    pub(crate) fn kill_each(&self) -> Result<(), CgroupError> {
        let freezer = self.require_hierarchy(Controller::Freezer)?;
        // With a lease, a container can keep its delegated v2 cgroups from being listed. A v1
        // freezer is never delegated, and has the same processes.
        let pids = match self.pids() {
            Ok(pids) => pids,
            Err(_) if freezer.version == CgroupVersion::V1 => self.freezer()?.pids()?,
            Err(error) => return Err(error),
        };
        for pid in pids {
            // The process may have exited already, which is fine.
            let _gone = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }

        match freezer.version {
            // A process frozen by the v1 freezer handles the signal only once thawed.
            CgroupVersion::V1 => {
                write_existing(&freezer.dir.join("freezer.state"), "THAWED").map(drop)
            }
            CgroupVersion::V2 => Ok(()),
        }
    }

    /// Returns the host PIDs of all processes in the cgroup. Empty if the cgroup does not exist.
    ///
    /// # Errors
    /// Fails if the process list of an existing cgroup can't be read.
    pub fn pids(&self) -> Result<Vec<i32>, CgroupError> {
        let mut pids: Vec<i32> = Vec::new();
        for dir in self.dirs() {
            let found = cgroup::processes(dir)
                .or_else(|cause| if is_gone(&cause) { Ok(Vec::new()) } else { Err(cause) });
            pids.extend(
                found
                    .path_context("list the processes of cgroup", dir)?
                    .into_iter()
                    .flat_map(|(_, pids)| pids),
            );
        }

        pids.sort_unstable();
        pids.dedup();
        Ok(pids)
    }

    /// Kills any remaining processes and removes the cgroup, including nested cgroups. Idempotent.
    ///
    /// # Errors
    /// Fails if a directory is still busy after 5 s.
    pub fn remove(&self) -> Result<(), CgroupError> {
        let deadline = Instant::now() + CGROUP_TIMEOUT;
        for dir in self.dirs() {
            while let Err(cause) = cgroup::remove(dir) {
                if Instant::now() > deadline {
                    return Err(
                        OsError::new(format!("remove cgroup {}", dir.display()), cause).into()
                    );
                }
                self.kill_all()?;
                thread::sleep(CGROUP_POLL_INTERVAL);
            }
        }

        Ok(())
    }

    fn freezer(&self) -> Result<Freezer, CgroupError> {
        Ok(Freezer::at(&self.require_hierarchy(Controller::Freezer)?.dir)?)
    }
}

/// Open descriptors that let a single-threaded process join a cgroup quickly.
///
/// Moving another process into a cgroup costs a kernel grace period (8 to 15 ms), because that
/// process must not fork meanwhile. This type avoids the delay: on v2 the process is cloned
/// directly into the cgroup, and on v1 it moves its own only thread.
#[derive(Debug)]
pub(crate) struct CgroupJoiner {
    v2_dir: Option<OwnedFd>,
    v1_tasks_files: Vec<TasksFile>,
}

impl CgroupJoiner {
    /// The v2 cgroup directory to clone the process into. See [`dray_linux::fork::CloneOptions`].
    pub(crate) fn v2_dir(&self) -> Option<BorrowedFd<'_>> {
        self.v2_dir.as_ref().map(AsFd::as_fd)
    }

    /// Moves the calling process into the v1 hierarchies, which don't support `CLONE_INTO_CGROUP`.
    /// Also closes the cgroup descriptors, because host directories must not stay open in a
    /// container.
    pub(crate) fn join(self) -> Result<(), OsError> {
        // "0" means the calling thread.
        let join = |tasks: &TasksFile| {
            rustix::io::write(&tasks.file, b"0").path_context("write", &tasks.path)
        };
        for tasks in &self.v1_tasks_files {
            join(tasks)?;
        }
        Ok(())
    }
}

/// An open cgroup v1 `tasks` file. The kernel checks writes against the credentials of the opener.
#[derive(Debug)]
struct TasksFile {
    path: PathBuf,
    file: File,
}

impl TasksFile {
    fn open(dir: &Path) -> Result<Self, OsError> {
        let path = dir.join("tasks");
        Ok(Self {
            file: OpenOptions::new().write(true).open(&path).path_context("open", &path)?,
            path,
        })
    }
}

/// Writes a cgroup control file. Returns `false` if the file or its cgroup does not exist.
pub(super) fn write_existing(path: &Path, value: &str) -> Result<bool, CgroupError> {
    match fs::write(path, value) {
        Err(cause) if is_gone(&cause) => Ok(false),
        written => Ok(written.map(|()| true).path_context("write", path)?),
    }
}

/// Reads a cgroup control file. Returns an empty string if the file or its cgroup does not exist.
pub(super) fn read_existing(path: &Path) -> Result<String, CgroupError> {
    let mut text = String::with_capacity(4096);
    // A bare `File` would first ask for its size, which is always zero: two more system calls.
    match File::open(path).and_then(|file| file.take(u64::MAX).read_to_string(&mut text)) {
        Err(cause) if is_gone(&cause) => Ok(String::new()),
        read => Ok(read.map(|_| text).path_context("read", path)?),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;
    use crate::cgroup::Hierarchy;

    #[test]
    fn processes_are_killed_although_the_v2_cgroup_cannot_be_listed() {
        let v1 = tempfile::tempdir().unwrap();
        let v2 = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        fs::write(v1.path().join("freezer.state"), "THAWED").unwrap();
        fs::write(v1.path().join("cgroup.procs"), child.id().to_string()).unwrap();
        // Like a file with a lease, a directory can't be read.
        fs::create_dir(v2.path().join("cgroup.procs")).unwrap();

        let hierarchy = |version, controllers, dir: &Path| Hierarchy {
            version,
            controllers,
            mount_point: dir.to_owned(),
            dir: dir.to_owned(),
        };
        let hierarchies = vec![
            hierarchy(CgroupVersion::V1, vec![Controller::Freezer], v1.path()),
            hierarchy(CgroupVersion::V2, Vec::new(), v2.path()),
        ];
        let killed = Cgroup { hierarchies }.kill_all();

        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL), "{killed:?}");
    }
}
