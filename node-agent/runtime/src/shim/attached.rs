//! Forwards a container's output to attached clients.
//!
//! After [`crate::protocol::ShimRequest::Attach`], the connection carries packets whose first byte
//! is a type tag. The container never blocks on a client. A slow client loses output and receives a
//! gap marker instead.

use std::io;
use std::os::fd::OwnedFd;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

/// Maximum output buffered for one attached client. Balances the burst that a slow client survives
/// against the node's memory.
const BACKLOG_BYTES: usize = 4 << 20;

/// A packet that a container's shim sends to a client that is attached to the container's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachPacket<'a> {
    /// A chunk of stdout or terminal output.
    Stdout(&'a [u8]),
    /// A chunk of stderr.
    Stderr(&'a [u8]),
    /// Output was dropped here because the client was too slow.
    Gap,
    /// The container exited with this code.
    Exited(i32),
}

impl<'a> AttachPacket<'a> {
    /// Maximum size of an encoded packet.
    pub const BYTES_MAX: usize = super::log::LINE_BYTES_MAX + 1;

    /// Decodes a packet. Returns `None` for the empty packet that marks the end of the connection.
    #[must_use]
    pub fn parse(packet: &'a [u8]) -> Option<Self> {
        match packet.split_first()? {
            (1, bytes) => Some(Self::Stdout(bytes)),
            (2, bytes) => Some(Self::Stderr(bytes)),
            (3, _) => Some(Self::Gap),
            (4, code) => Some(Self::Exited(i32::from_le_bytes(code.try_into().ok()?))),
            _unknown => None,
        }
    }

    fn send(self, socket: &OwnedFd) -> Result<(), Errno> {
        let packet = match self {
            Self::Stdout(bytes) => [&[1], bytes].concat(),
            Self::Stderr(bytes) => [&[2], bytes].concat(),
            Self::Gap => vec![3],
            Self::Exited(code) => [&[4], &code.to_le_bytes()[..]].concat(),
        };
        send(socket, &packet, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).map(drop)
    }
}

/// The clients attached to a container.
#[derive(Debug, Default)]
pub(super) struct AttachedClients(Vec<AttachedClient>);

#[derive(Debug)]
struct AttachedClient {
    socket: OwnedFd,
    /// Whether the client has missed output and has not been sent a gap marker yet.
    has_gap: bool,
}

impl AttachedClients {
    /// Adds a client and drops those that have disconnected.
    pub(super) fn add(&mut self, socket: OwnedFd) {
        self.0.retain(|old| recv(&old.socket, &mut [0], RecvFlags::DONTWAIT) == Err(Errno::AGAIN));
        // Best effort: the kernel's smaller default buffer also works.
        let _ = set_backlog(&socket, BACKLOG_BYTES);
        self.0.push(AttachedClient { socket, has_gap: false });
    }

    pub(super) fn broadcast(&mut self, packet: AttachPacket<'_>) {
        self.0.retain_mut(|AttachedClient { socket, has_gap }| {
            let gap = if *has_gap { AttachPacket::Gap.send(socket) } else { Ok(()) };
            let sent = gap.and_then(|()| packet.send(socket));
            *has_gap = sent.is_err();
            matches!(sent, Ok(()) | Err(Errno::AGAIN))
        });
    }

    /// Sends the container's exit code to all attached clients, even those whose send buffer is
    /// full.
    pub(super) fn broadcast_exit(&mut self, code: i32) {
        for listener in self.0.iter() {
            let _ = set_backlog(&listener.socket, 2 * BACKLOG_BYTES);
        }
        self.broadcast(AttachPacket::Exited(code));
    }
}

fn set_backlog(socket: &OwnedFd, bytes: usize) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::SndBufForce, &bytes)?)
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    #[test]
    fn slow_client_receives_gap_and_exit() {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .unwrap();
        let mut listeners = AttachedClients::default();
        listeners.add(ours);
        for _ in 0..BACKLOG_BYTES / 1024 {
            listeners.broadcast(AttachPacket::Stdout(&[0; 4096]));
        }

        listeners.broadcast_exit(7);
        let mut packet = vec![0; AttachPacket::BYTES_MAX];
        let mut others = Vec::new();
        while let Ok((length, _)) = recv(&theirs, &mut packet[..], RecvFlags::DONTWAIT) {
            match AttachPacket::parse(&packet[..length]).unwrap() {
                AttachPacket::Stdout(_) => {}
                other => others.push(format!("{other:?}")),
            }
        }

        assert_eq!(others, ["Gap", "Exited(7)"]);
    }
}
