//! Process handles based on pidfds, which are safe against PID reuse.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use dray_linux::process::{is_gone, pidfd, wait_readable};
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};

use crate::state::ProcessId;

/// A process referenced by a pidfd. The descriptor becomes readable when the process exits.
#[derive(Debug)]
pub struct ProcessHandle {
    id: ProcessId,
    pidfd: OwnedFd,
}

impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

impl ProcessHandle {
    /// Opens the process identified by `id`. Returns `None` if it has exited, even if its PID has
    /// been reused.
    ///
    /// # Errors
    /// Returns the other errors of pidfd_open(2), such as `EMFILE` at the limit of open files.
    pub fn open(id: ProcessId) -> io::Result<Option<Self>> {
        let pidfd = match pidfd(id.pid) {
            Err(cause) if is_gone(&cause) => return Ok(None),
            pidfd => pidfd?,
        };
        // Read the start time after opening the pidfd: if it matches, the pidfd refers to the right
        // process.
        Ok((start_ticks(id.pid) == Some(id.start_ticks)).then_some(Self { id, pidfd }))
    }

    /// The PID in the host's PID namespace.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.id.pid
    }

    /// Opens the process's network namespace. Safe against PID reuse.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn open_netns(&self) -> io::Result<OwnedFd> {
        let namespace = std::fs::File::open(format!("/proc/{}/ns/net", self.id.pid))?;
        // If the process is still running, the PID cannot have been reused before the open.
        let has_exited = wait_readable(&self.pidfd, Duration::ZERO)?;
        if has_exited { Err(rustix::io::Errno::SRCH.into()) } else { Ok(namespace.into()) }
    }

    /// Sends SIGKILL. Does nothing if the process has exited.
    ///
    /// # Errors
    /// Fails with `EPERM` if the caller may not signal the process (pidfd_send_signal(2)).
    pub fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, Signal::KILL) {
            Err(rustix::io::Errno::SRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }

    /// Waits for the process to exit, and reaps it if it is the caller's child. Returns `false` on
    /// timeout.
    ///
    /// # Errors
    /// Fails with `EINVAL` if `timeout` overflows a `timespec`, or with an error of poll(2) or
    /// waitid(2). A process that isn't the caller's child is no error.
    pub fn wait(&self, timeout: Duration) -> io::Result<bool> {
        if !wait_readable(&self.pidfd, timeout)? {
            return Ok(false);
        }

        match waitid(
            WaitId::PidFd(self.pidfd.as_fd()),
            WaitIdOptions::EXITED | WaitIdOptions::NOHANG,
        ) {
            Ok(_) | Err(rustix::io::Errno::CHILD) => Ok(true),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl ProcessId {
    /// Identifies the process that currently has `pid`, if any.
    pub(crate) fn of(pid: i32) -> Option<Self> {
        Some(Self { pid, start_ticks: start_ticks(pid)? })
    }
}

fn start_ticks(pid: i32) -> Option<u64> {
    Some(procfs::process::Process::new(pid).ok()?.stat().ok()?.starttime)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn detects_pid_reuse() {
        let me = ProcessId::of(i32::try_from(std::process::id()).expect("a pid"))
            .expect("own process exists");
        assert!(ProcessHandle::open(me).expect("open").is_some());
        let earlier = ProcessId { start_ticks: me.start_ticks - 1, ..me };
        assert!(ProcessHandle::open(earlier).expect("open").is_none());
    }

    #[test]
    fn handles_non_utf8_process_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let program = dir.path().join(OsStr::from_bytes(b"\xff) R"));
        std::os::unix::fs::symlink("/bin/sleep", &program).expect("a link");

        let mut child = std::process::Command::new(program).arg("100").spawn().expect("spawn");
        let found = ProcessId::of(i32::try_from(child.id()).expect("a pid"));
        child.kill().expect("kill");
        child.wait().expect("wait");

        assert!(found.is_some());
    }

    #[test]
    #[expect(clippy::zombie_processes, reason = "the test reaps the child through its pidfd")]
    fn wait_reaps_child() {
        let child = std::process::Command::new("/bin/sleep").arg("100").spawn().expect("spawn");
        let id = ProcessId::of(i32::try_from(child.id()).expect("a pid")).expect("runs");
        let process = ProcessHandle::open(id).expect("open").expect("runs");
        assert!(!process.wait(Duration::ZERO).expect("wait"));
        assert!(process.open_netns().is_ok());
        process.kill().expect("kill");
        assert!(process.wait(Duration::from_secs(5)).expect("wait"));
        assert_eq!(ProcessId::of(id.pid), None, "the child was not reaped");

        let recycled = ProcessHandle {
            id: ProcessId { pid: std::process::id().cast_signed(), ..id },
            ..process
        };
        assert!(
            recycled.open_netns().is_err(),
            "opened the namespace of a process that reused the PID"
        );
    }
}
