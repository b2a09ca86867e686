//! TCP socket fix-ups that a migration needs in addition to CRIU.
//!
//! **After a restore.** A restored socket sends a window probe and resumes sending when the peer
//! acknowledges it. Within a task, that probe is dropped (see [`crate::loopback`]), so queued data
//! would wait for TCP's timers. This module triggers another probe.
//!
//! **After CRIU was killed.** While CRIU waits in `post-dump`, the container's TCP sockets are in
//! repair mode. CRIU turns repair mode off when it aborts. If it is killed instead, the first
//! segment after a thaw resets the connection. As long as the container is frozen, another process
//! can still turn repair mode off.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use dray_linux::error::{OsContext, OsError};
use dray_linux::process::{descriptors, duplicate_fd, pidfd};
use dray_process::freezer::{Freezer, FreezerError};
use dray_process::sys;
use rustix::net::sockopt::{set_socket_reuseaddr, socket_reuseaddr};
use thiserror::Error;

/// An error accessing or recovering a container's sockets.
#[derive(Debug, Error)]
pub enum SocketError {
    #[error("failed to list the container's processes")]
    List(#[source] FreezerError),
    #[error(transparent)]
    Os(#[from] OsError),
}

/// Takes every TCP socket of a **frozen** container out of repair mode and returns how many were in
/// it. Idempotent.
///
/// Call this before thawing a container whose dump had an unknown outcome.
///
/// # Errors
/// Fails if a socket is inaccessible. Thawing the container would then reset that connection.
pub fn leave_repair(freezer: &Freezer) -> Result<usize, SocketError> {
    let mut recovered = 0;
    for pid in freezer.pids().map_err(SocketError::List)? {
        for socket in sockets(pid)? {
            let (fd, socket) = socket?;
            // Non-TCP sockets return an error, because they do not support the option.
            if sys::is_in_repair(socket.as_fd()).unwrap_or(false) {
                sys::leave_repair(socket.as_fd()).context(format_args!(
                    "take socket {fd} of process {pid} out of TCP repair mode"
                ))?;
                recovered += 1;
            }
        }
    }

    Ok(recovered)
}

/// Makes a restored container's sockets immediately resume sending queued data to peers in the same
/// task.
///
/// # Errors
/// Fails if the processes can't be listed or their sockets can't be duplicated. A socket that can't
/// be woken is skipped.
pub fn wake_local_senders(freezer: &Freezer) -> Result<(), SocketError> {
    for pid in freezer.pids().map_err(SocketError::List)? {
        for socket in sockets(pid)? {
            let socket = TcpStream::from(socket?.1);
            // Non-TCP sockets return errors.
            if waits_for_local_peer(&socket).unwrap_or(false) {
                let _other_kind = send_window_probe(&socket);
            }
        }
    }
    Ok(())
}

fn waits_for_local_peer(socket: &TcpStream) -> io::Result<bool> {
    Ok(is_within_task(socket.local_addr()?, socket.peer_addr()?)
        && sys::unacknowledged_bytes(socket.as_fd())? > 0)
}

/// Whether both ends of a connection are in the same task.
pub fn is_within_task(own: SocketAddr, peer: SocketAddr) -> bool {
    let own = own.ip().to_canonical();
    let peer = peer.ip().to_canonical();
    peer == own || peer.is_loopback() || own.is_loopback()
}

fn send_window_probe(socket: &impl AsFd) -> io::Result<()> {
    // Turning repair mode off sends a window probe, even if the socket was not in repair mode, and
    // the peer replies with an ACK. It also clears `SO_REUSEADDR`, so restore that afterwards.
    let may_reuse = socket_reuseaddr(socket)?;
    sys::leave_repair(socket.as_fd())?;
    Ok(set_socket_reuseaddr(socket, may_reuse)?)
}

/// Yields a duplicate of each socket of a process with its descriptor number. Duplicates lazily,
/// because the process may have more sockets than our descriptor limit allows.
fn sockets(pid: i32) -> Result<impl Iterator<Item = Result<(i32, OwnedFd), OsError>>, OsError> {
    let failed = move |cause| OsError::new(format!("access the sockets of process {pid}"), cause);
    let is_socket = |link: &Path| link.to_string_lossy().starts_with("socket:");
    let owner = FdOwner::open(pid).map_err(failed)?;
    let numbers = descriptors(pid, is_socket).map_err(failed)?;
    let duplicate = move |fd| Ok(owner.duplicate(fd).map_err(failed)?.map(|socket| (fd, socket)));
    Ok(numbers.into_iter().map(duplicate).filter_map(Result::transpose))
}

/// The pidfd of a process whose descriptors are duplicated. `None` if the process has exited.
pub struct FdOwner(Option<OwnedFd>);

impl FdOwner {
    /// Opens a pidfd for the process with host PID `pid`.
    ///
    /// # Errors
    /// Returns the errors of pidfd_open(2), such as `EMFILE`. A process that has exited is no
    /// error.
    pub fn open(pid: i32) -> io::Result<Self> {
        unless_gone(pidfd(pid)).map(Self)
    }

    /// Duplicates a descriptor of the process. Returns `None` if the process has closed it or
    /// exited.
    ///
    /// # Errors
    /// Returns the other errors of pidfd_getfd(2), such as `EPERM` or `EMFILE`.
    pub fn duplicate(&self, fd: i32) -> io::Result<Option<OwnedFd>> {
        self.0.as_ref().map_or(Ok(None), |process| unless_gone(duplicate_fd(process, fd)))
    }
}

fn unless_gone(opened: io::Result<OwnedFd>) -> io::Result<Option<OwnedFd>> {
    match opened {
        Err(cause) if matches!(cause.raw_os_error(), Some(libc::EBADF | libc::ESRCH)) => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use rustix::net::sockopt::set_tcp_quickack;

    use super::*;

    /// Sends data whose ACK the peer delays, and returns whether a window probe makes the peer
    /// acknowledge it immediately.
    fn is_acked_after_probe() -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        set_socket_reuseaddr(&client, true).unwrap();

        let (server, _) = listener.accept().unwrap();
        set_tcp_quickack(&server, false).unwrap();
        client.write_all(b"hello").unwrap();

        let before = sys::unacknowledged_bytes(client.as_fd()).unwrap();
        send_window_probe(&client).unwrap();
        assert!(socket_reuseaddr(&client).unwrap());

        before == 5 && sys::unacknowledged_bytes(client.as_fd()).unwrap() == 0
    }

    #[test]
    fn window_probe_triggers_ack() {
        // On a busy machine, the 40 ms delayed-ACK timer may fire before the probe.
        let mut count = 0;
        for _ in 0..20 {
            if is_acked_after_probe() {
                count += 1;
            }
        }
        assert!(count > 10, "only {count} of 20");
    }
}
