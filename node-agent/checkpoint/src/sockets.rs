//! Heals a container's TCP sockets after CRIU was killed.
//!
//! While CRIU waits in `post-dump`, the container's TCP sockets are in repair mode. CRIU ends that mode when it is told to
//! abort. If it is killed instead, the first segment after a thaw resets the connection. As long as the container is
//! frozen, another process can still end the mode.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use thiserror::Error;

use crate::freezer::{Freezer, FreezerError};
use crate::sys;

/// What can go wrong with the sockets of a container.
#[derive(Debug, Error)]
pub enum SocketError {
    /// The container's processes can't be listed.
    #[error("list the container's processes")]
    List(#[source] FreezerError),
    /// A process's descriptors can't be listed or fetched.
    #[error("fetch the sockets of process {pid}")]
    Fetch {
        /// The process.
        pid: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// A socket refuses to leave repair mode.
    #[error("take socket {fd} of process {pid} out of repair mode")]
    Leave {
        /// The process.
        pid: i32,
        /// The number of the process's descriptor.
        fd: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

/// Takes every TCP socket of a **frozen** container out of repair mode, and returns how many there were. Safe to repeat.
///
/// Call this before you thaw a container of whose dump you don't know the outcome.
///
/// # Errors
/// When a socket can't be reached. A thaw would reset its connection.
pub fn leave_repair(freezer: &Freezer) -> Result<usize, SocketError> {
    let mut healed = 0;
    for pid in freezer.pids().map_err(SocketError::List)? {
        for (fd, socket) in sockets(pid).map_err(|cause| SocketError::Fetch { pid, cause })? {
            // Sockets of other kinds answer with an error, because they don't know the option.
            if sys::is_in_repair(socket.as_fd()).unwrap_or(false) {
                sys::leave_repair(socket.as_fd()).map_err(|cause| SocketError::Leave { pid, fd, cause })?;
                healed += 1;
            }
        }
    }
    Ok(healed)
}

/// Duplicates of all sockets of a process, with the numbers of its descriptors. A process that has ended has none.
pub(crate) fn sockets(pid: i32) -> io::Result<Vec<(i32, OwnedFd)>> {
    let Some(target) = Pid::from_raw(pid) else { return Ok(Vec::new()) };
    let process = match pidfd_open(target, PidfdFlags::empty()) {
        Ok(process) => process,
        Err(rustix::io::Errno::SRCH) => return Ok(Vec::new()),
        Err(errno) => return Err(errno.into()),
    };
    let mut found = Vec::new();
    for fd in socket_numbers(pid)? {
        match pidfd_getfd(process.as_fd(), fd, PidfdGetfdFlags::empty()) {
            Ok(socket) => found.push((fd, socket)),
            // The process isn't frozen and has closed the socket meanwhile, or it has ended.
            Err(rustix::io::Errno::BADF | rustix::io::Errno::SRCH) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(found)
}

fn socket_numbers(pid: i32) -> io::Result<Vec<i32>> {
    let dir = match fs::read_dir(format!("/proc/{pid}/fd")) {
        Ok(dir) => dir,
        Err(cause) if cause.raw_os_error() == Some(Errno::ENOENT as i32) => return Ok(Vec::new()),
        Err(cause) => return Err(cause),
    };
    let mut numbers = Vec::new();
    for entry in dir {
        let entry = entry?;
        let is_socket =
            fs::read_link(entry.path()).is_ok_and(|to| to.to_string_lossy().starts_with("socket:"));
        numbers.extend(
            entry.file_name().to_str().filter(|_| is_socket).and_then(|name| name.parse::<i32>().ok()),
        );
    }
    Ok(numbers)
}
