//! What a move needs of a container's TCP sockets, beside CRIU.
//!
//! **After a restore.** A restored socket asks its peer what it has received, and sends on when it hears the answer. Within a task
//! that question is dropped (see [`crate::loopback`]), and waiting data would wait for TCP's timers. So the socket asks again.
//!
//! **After CRIU was killed.** While CRIU waits in `post-dump`, the container's TCP sockets are in repair mode. CRIU ends that mode when it is told to
//! abort. If it is killed instead, the first segment after a thaw resets the connection. As long as the container is
//! frozen, another process can still end the mode.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use nix::errno::Errno;
use rustix::net::sockopt::{set_socket_reuseaddr, socket_reuseaddr};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use thiserror::Error;

use checkpoint_process::freezer::{Freezer, FreezerError};
use checkpoint_process::sys;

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
        for socket in sockets(pid)? {
            let (fd, socket) = socket?;
            // Sockets of other kinds answer with an error, because they don't know the option.
            if sys::is_in_repair(socket.as_fd()).unwrap_or(false) {
                sys::leave_repair(socket.as_fd()).map_err(|cause| SocketError::Leave { pid, fd, cause })?;
                healed += 1;
            }
        }
    }
    Ok(healed)
}

/// Lets data flow at once that waits in a restored container for a peer within the same task.
///
/// # Errors
/// When a process's sockets can't be reached.
pub fn wake_local_senders(freezer: &Freezer) -> Result<(), SocketError> {
    for pid in freezer.pids().map_err(SocketError::List)? {
        for socket in sockets(pid)? {
            let socket = TcpStream::from(socket?.1);
            // Sockets of other kinds answer with errors.
            if waits_for_local_peer(&socket).unwrap_or(false) {
                let _other_kind = ask_for_acknowledgement(&socket);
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
    let (own, peer) = (own.ip().to_canonical(), peer.ip().to_canonical());
    peer == own || peer.is_loopback() || own.is_loopback()
}

fn ask_for_acknowledgement(socket: &impl AsFd) -> io::Result<()> {
    // A socket that leaves repair mode sends a window probe, even if it wasn't in that mode. The peer answers with an
    // acknowledgement. But the socket also forgets that its address may be used again.
    let may_reuse = socket_reuseaddr(socket)?;
    sys::leave_repair(socket.as_fd())?;
    Ok(set_socket_reuseaddr(socket, may_reuse)?)
}

/// Duplicates of all sockets of a process, with the numbers of its descriptors. They are made one by one, because the process may
/// have more sockets than we may have descriptors.
fn sockets(pid: i32) -> Result<impl Iterator<Item = Result<(i32, OwnedFd), SocketError>>, SocketError> {
    let failed = move |cause| SocketError::Fetch { pid, cause };
    let (owner, numbers) = (Owner::open(pid).map_err(failed)?, socket_numbers(pid).map_err(failed)?);
    let duplicate = move |fd| Ok(owner.duplicate(fd).map_err(failed)?.map(|socket| (fd, socket)));
    Ok(numbers.into_iter().map(duplicate).filter_map(Result::transpose))
}

/// A process whose descriptors we duplicate. It may have ended.
pub struct Owner(Option<OwnedFd>);

impl Owner {
    pub fn open(pid: i32) -> io::Result<Self> {
        unless_gone(Pid::from_raw(pid).map(|pid| pidfd_open(pid, PidfdFlags::empty()))).map(Self)
    }

    /// Returns `None` if the process has closed the descriptor meanwhile, or has ended.
    pub fn duplicate(&self, fd: i32) -> io::Result<Option<OwnedFd>> {
        unless_gone(self.0.as_ref().map(|process| pidfd_getfd(process, fd, PidfdGetfdFlags::empty())))
    }
}

fn unless_gone(opened: Option<rustix::io::Result<OwnedFd>>) -> io::Result<Option<OwnedFd>> {
    match opened {
        Some(Err(rustix::io::Errno::BADF | rustix::io::Errno::SRCH)) => Ok(None),
        other => Ok(other.transpose()?),
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::sockopt::set_tcp_quickack;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    /// Sends something that the peer doesn't acknowledge by itself at once. Returns whether it has when asked.
    fn is_acknowledged_when_asked() -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        set_socket_reuseaddr(&client, true).unwrap();
        let (server, _) = listener.accept().unwrap();
        set_tcp_quickack(&server, false).unwrap();
        client.write_all(b"hello").unwrap();
        let before = sys::unacknowledged_bytes(client.as_fd()).unwrap();
        ask_for_acknowledgement(&client).unwrap();
        assert!(socket_reuseaddr(&client).unwrap());
        before == 5 && sys::unacknowledged_bytes(client.as_fd()).unwrap() == 0
    }

    #[test]
    fn a_peer_acknowledges_when_asked() {
        // On a busy machine, the 40 ms after which it acknowledges by itself may have passed.
        let count = (0..20).filter(|_| is_acknowledged_when_asked()).count();
        assert!(count > 10, "only {count} of 20");
    }
}
