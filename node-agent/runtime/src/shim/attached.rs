//! Passes a container's output on to those who are attached to it.
//!
//! After [`super::protocol::Request::Attach`] the connection carries packets whose first byte says what they are. The container
//! never waits for a listener. A listener that is too slow misses output, and is told so.

use std::io;
use std::os::fd::OwnedFd;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

/// How much output may wait for one listener.
const BACKLOG_BYTES: usize = 4 << 20;

/// What a listener hears of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard<'a> {
    /// A piece of standard output, or of the terminal's output.
    Stdout(&'a [u8]),
    /// A piece of standard error.
    Stderr(&'a [u8]),
    /// Output is missing here, because the listener was too slow.
    Gap,
    /// The container has ended with this code.
    Exited(i32),
}

impl<'a> Heard<'a> {
    /// No packet is longer.
    pub const BYTES_MAX: usize = super::output::LINE_BYTES_MAX + 1;

    /// Reads a packet. `None` for the empty one that ends the connection.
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

/// Everybody who is attached to the container.
#[derive(Debug, Default)]
pub(super) struct Listeners(Vec<Listener>);

#[derive(Debug)]
struct Listener {
    socket: OwnedFd,
    /// Whether the listener has missed output and doesn't know it yet.
    has_gap: bool,
}

impl Listeners {
    /// Adds a listener, and forgets those that have hung up.
    pub(super) fn add(&mut self, socket: OwnedFd) {
        self.0.retain(|old| recv(&old.socket, &mut [0], RecvFlags::DONTWAIT) == Err(Errno::AGAIN));
        // The kernel's smaller default works, too.
        let _ = set_backlog(&socket, BACKLOG_BYTES);
        self.0.push(Listener { socket, has_gap: false });
    }

    pub(super) fn tell(&mut self, heard: Heard<'_>) {
        self.0.retain_mut(|Listener { socket, has_gap }| {
            let gap = if *has_gap { Heard::Gap.send(socket) } else { Ok(()) };
            let sent = gap.and_then(|()| heard.send(socket));
            *has_gap = sent.is_err();
            matches!(sent, Ok(()) | Err(Errno::AGAIN))
        });
    }

    /// Tells the exit code, also to listeners whose backlog is full.
    pub(super) fn tell_exit(&mut self, code: i32) {
        self.0.iter().for_each(|listener| drop(set_backlog(&listener.socket, 2 * BACKLOG_BYTES)));
        self.tell(Heard::Exited(code));
    }
}

fn set_backlog(socket: &OwnedFd, bytes: usize) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::SndBufForce, &bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    #[test]
    fn a_slow_listener_hears_of_the_gap_and_of_the_exit() {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        let mut listeners = Listeners::default();
        listeners.add(ours);
        (0..BACKLOG_BYTES / 1024).for_each(|_| listeners.tell(Heard::Stdout(&[0; 4096])));
        listeners.tell_exit(7);
        let (mut packet, mut others) = (vec![0; Heard::BYTES_MAX], Vec::new());
        while let Ok((length, _)) = recv(&theirs, &mut packet[..], RecvFlags::DONTWAIT) {
            match Heard::parse(&packet[..length]).unwrap() {
                Heard::Stdout(_) => {}
                other => others.push(format!("{other:?}")),
            }
        }
        assert_eq!(others, ["Gap", "Exited(7)"]);
    }
}
