//! What a socket is, whom it talks to, and what waits in it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use rustix::net::{getpeername, getsockname};

use super::objects::{Object, Surroundings, UNREAD_BYTES};
use crate::sys::{socket, unacknowledged_bytes};
use crate::verify::container::Side;
use crate::verify::options::{self, Socket};
use crate::verify::snapshot::{Snapshot, Subject, words};
use crate::verify::{Row, multicast, peers};

pub(in crate::verify) const BACKLOG: &str = "the backlog";

/// Of `struct tcp_info`: how much is read, two states, and where a listener has its backlog.
const INFO_BYTES: usize = 32;
const ESTABLISHED: u8 = 1;
const CLOSE_WAIT: u8 = 8;
const BACKLOG_WORD: usize = 7;

pub(super) fn note(
    object: &Object,
    fd: &OwnedFd,
    around: &Surroundings<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let (subject, socket) = (object.holder.subject(), Socket::of(fd.as_fd())?);
    into.note(
        Row::Sockets,
        subject,
        "family, type and protocol",
        words([socket.family, socket.kind, socket.protocol]),
    );
    options::note(&socket, subject, around.container.side, into);
    if socket.family == libc::AF_UNIX {
        peers::note(&socket, subject, around.container, into)?;
        note_unix(object, &socket, around, into)
    } else if socket.is_tcp() {
        note_tcp(&socket, subject, around.container.side, into)
    } else if socket.is_ip() {
        multicast::note(&socket, subject, &around.groups, into);
        note_addresses(addresses(&socket), subject, into);
        Ok(())
    } else {
        Ok(())
    }
}

fn note_unix(
    object: &Object,
    socket: &Socket<'_>,
    around: &Surroundings<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let Some(known) = around.unix.get(&object.stat.st_ino) else { return Ok(()) };
    if let Some(peer) = known.peer.and_then(|peer| around.sockets.get(&peer)) {
        into.note(Row::Sockets, subject, "the descriptor at the other end", peer);
    }
    // A connection loses the name of the listener that has accepted it: the table says so.
    if let Some(name) = known.name.as_ref().filter(|_| socket.listens || socket.kind == libc::SOCK_DGRAM) {
        into.note(Row::Sockets, subject, "the address", name.escape_debug());
    }
    if socket.listens {
        into.note(Row::Sockets, subject, BACKLOG, known.backlog);
        // The agent freezes at a moment without such clients. If one has slipped in, the server would take it for root.
        if !known.waiting.is_empty() && around.container.side == Side::Source {
            into.note(Row::Peers, subject, "the user of a client that waits to be accepted", "known");
        }
        return Ok(());
    }
    note_unread(socket, subject, into)
}

fn note_tcp(socket: &Socket<'_>, subject: Subject, side: Side, into: &mut Snapshot) -> io::Result<()> {
    let mut info = [0; INFO_BYTES];
    socket::get(socket.fd, (libc::IPPROTO_TCP, libc::TCP_INFO), &mut info)?;
    let (own, peer) = addresses(socket);
    let is_local = own.zip(peer).is_some_and(|(own, peer)| {
        own.ip() == peer.ip() || [own, peer].iter().any(|end| end.ip().to_canonical().is_loopback())
    });
    match info[0] {
        _ if socket.listens => {
            note_addresses((own, None), subject, into);
            into.note(Row::Sockets, subject, BACKLOG, u32::from_ne_bytes(info.as_chunks().0[BACKLOG_WORD]));
        }
        // Within the task, data flows on while the processes stand still.
        ESTABLISHED if is_local => note_addresses((own, peer), subject, into),
        ESTABLISHED | CLOSE_WAIT if !is_local => {
            note_addresses((own, peer), subject, into);
            into.note(
                Row::Queues,
                subject,
                "the number of unconfirmed bytes",
                unacknowledged_bytes(socket.fd)?,
            );
            note_unread(socket, subject, into)?;
        }
        // The kernel goes on with a connection that begins or ends, so the source says nothing of it.
        _ if side == Side::Target => note_addresses((own, peer), subject, into),
        _ => {}
    }
    Ok(())
}

fn addresses(socket: &Socket<'_>) -> (Option<SocketAddr>, Option<SocketAddr>) {
    let (own, peer) = (getsockname(socket.fd).ok(), getpeername(socket.fd).ok().flatten());
    [own, peer].map(|address| address?.try_into().ok()).into()
}

fn note_addresses(
    (own, peer): (Option<SocketAddr>, Option<SocketAddr>),
    subject: Subject,
    into: &mut Snapshot,
) {
    for (name, address) in [("the address", own), ("the address at the other end", peer)] {
        address.iter().for_each(|address| into.note(Row::Sockets, subject, name, address));
    }
}

fn note_unread(socket: &Socket<'_>, subject: Subject, into: &mut Snapshot) -> io::Result<()> {
    into.note(Row::Queues, subject, UNREAD_BYTES, ioctl_fionread(socket.fd)?);
    let mut asked = [PollFd::new(&socket.fd, PollFlags::PRI | PollFlags::RDHUP)];
    poll(&mut asked, Some(&Timespec::default()))?;
    for (event, name) in [(PollFlags::PRI, "an urgent byte"), (PollFlags::RDHUP, "the end of the input")] {
        if asked[0].revents().contains(event) {
            into.note(Row::Queues, subject, name, "there");
        }
    }
    Ok(())
}
