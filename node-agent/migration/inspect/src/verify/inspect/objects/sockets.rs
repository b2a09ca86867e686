//! Records the type, peer and queued data of a socket.
//!
//! Each recorded value is a *fact*. The source records facts before the dump, and the target
//! records them again after the restore. The restore fails if the target doesn't match a fact of
//! the source.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dray_fixups::sockets::is_within_task;
use dray_process::kernel::KernelThread;
use dray_process::sys::{socket, unacknowledged_bytes};
use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;
use rustix::net::{getpeername, getsockname};

use super::{ObjectContext, OpenObject};
use crate::verify::container::Side;
use crate::verify::options::{self, Socket};
use crate::verify::poll::events;
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot, join_values};
use crate::verify::{Row, multicast, peers, socket_files};

/// The poll(2) events that are recorded for a socket, each with its property.
const ERROR: (PollFlags, Property<'_>) = (PollFlags::ERR, Property::PendingError);
const INPUT: (PollFlags, Property<'_>) = (PollFlags::IN, Property::PendingInput);
const URGENT: (PollFlags, Property<'_>) = (PollFlags::PRI, Property::UrgentByte);
const END: (PollFlags, Property<'_>) = (PollFlags::RDHUP, Property::InputEnd);

/// Constants for `struct tcp_info`: the number of bytes to read, three TCP states, and the index of
/// the word that holds a listener's backlog.
const INFO_BYTES: usize = 32;
const ESTABLISHED: u8 = 1;
const CLOSED: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const BACKLOG_WORD: usize = 7;

/// Records a socket's type and options, and the state that is specific to its protocol.
pub(super) fn record(
    object: &OpenObject,
    fd: &OwnedFd,
    context: &ObjectContext<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let socket = Socket::of(fd.as_fd())?;
    into.record(
        Row::Sockets,
        subject,
        Property::SocketKind,
        join_values([socket.family, socket.kind, socket.protocol]),
    );

    options::record(&socket, subject, context.container.side, into);
    if socket.family == libc::AF_UNIX {
        peers::record(&socket, subject, context.container, into)?;
        record_unix(object, &socket, context, into)
    } else if socket.is_tcp() {
        record_tcp(object, &socket, context, into)
    } else if socket.is_ip() {
        multicast::record(&socket, subject, &context.groups, into);
        record_addresses(addresses(&socket), subject, into);
        Ok(())
    } else {
        Ok(())
    }
}

/// Returns whether a file descriptor was a non-listening TCP socket, according to the state
/// recorded before the dump.
pub(in crate::verify) fn was_connection(had: &Snapshot, subject: FactSubject) -> bool {
    let is_tcp = |kind: &str| {
        [libc::AF_INET, libc::AF_INET6]
            .iter()
            .any(|family| kind == join_values([*family, libc::SOCK_STREAM, libc::IPPROTO_TCP]))
    };
    had.value(Row::Sockets, subject, Property::SocketKind).is_some_and(is_tcp)
        && had.value(Row::Sockets, subject, Property::Backlog).is_none()
}

/// Records a Unix socket's peer and address, and its backlog or its unread data.
fn record_unix(
    object: &OpenObject,
    socket: &Socket<'_>,
    context: &ObjectContext<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let Some(diag_info) = context.unix.get(&object.stat.st_ino) else { return Ok(()) };
    if let Some(peer) = diag_info.peer.and_then(|peer| context.sockets.get(&peer)) {
        into.record(Row::Sockets, subject, Property::PeerDescriptor, peer);
    }

    // Record the address of a datagram socket or of an unconnected one only. An accepted connection
    // loses its listener's address, as documented in the compatibility table.
    if let Some(name) = &diag_info.name
        && (getpeername(socket.fd).is_err() || socket.kind == libc::SOCK_DGRAM)
    {
        into.record(Row::Sockets, subject, Property::Address, name.escape_debug());
        socket_files::record(socket.fd, subject, context.container.init, into);
    }

    if socket.listens {
        into.record(Row::Sockets, subject, Property::Backlog, diag_info.backlog);
        // The agent waits to freeze the task until no client is waiting to be accepted, because
        // CRIU would reconnect such a client as root. If a client has slipped in anyway, the source
        // records a fact that the target never records, which fails the verification.
        if !diag_info.waiting.is_empty() && context.container.side == Side::Source {
            into.record(Row::Peers, subject, Property::WaitingClient, "known");
        }

        return Ok(());
    }

    // The count of unread bytes misses empty datagrams. So also poll for input, and if there is
    // any, read the number of queued datagrams from the kernel's socket.
    record_events(socket, &[INPUT], subject, into)?;
    let has_input = into.value(Row::Queues, subject, Property::PendingInput).is_some();
    if has_input && socket.kind != libc::SOCK_STREAM {
        let holder = KernelThread::get(context.container.pid_of(subject)?)?;
        let count = holder.unread_datagrams(object.holder.fd)?;
        into.record(Row::Queues, subject, Property::UnreadDatagrams, count);
    }

    record_unread(socket, subject, into)
}

/// Records urgent data in a send queue. A restore would send it again as ordinary data.
fn record_urgent_output(
    object: &OpenObject,
    context: &ObjectContext<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let holder = KernelThread::get(context.container.pid_of(subject)?)?;
    if holder.is_sending_urgent_data(object.holder.fd)? {
        into.record(Row::Queues, subject, Property::UrgentByte, "there");
    }
    Ok(())
}

/// Records as much of a TCP socket's state as stays constant while its processes are frozen.
fn record_tcp(
    object: &OpenObject,
    socket: &Socket<'_>,
    context: &ObjectContext<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let side = context.container.side;
    let mut info = [0; INFO_BYTES];
    socket::get(socket.fd, (libc::IPPROTO_TCP, libc::TCP_INFO), &mut info)?;
    let (local, peer) = addresses(socket);
    let is_within_same_task =
        local.zip(peer).is_some_and(|(local, peer)| is_within_task(local, peer));

    if socket.listens {
        let (words, _) = info.as_chunks::<4>();
        let backlog = u32::from_ne_bytes(words[BACKLOG_WORD]);
        record_addresses((local, None), subject, into);
        into.record(Row::Sockets, subject, Property::Backlog, backlog);
        return Ok(());
    }

    let unacknowledged = unacknowledged_bytes(socket.fd)?;
    if side == Side::Source && unacknowledged > 0 {
        record_urgent_output(object, context, into)?;
    }

    let [tcp_state, ..] = info;
    match tcp_state {
        // On a connection within the task, data may keep flowing while the processes are frozen, so
        // the sizes of its queues aren't recorded.
        ESTABLISHED if is_within_same_task => {
            record_addresses((local, peer), subject, into);
            record_events(socket, &[URGENT], subject, into)?;
        }
        // Of a closed socket with nothing left to read, record only whether an error is pending.
        CLOSED if ioctl_fionread(socket.fd)? == 0 => {
            record_events(socket, &[ERROR], subject, into)?
        }
        ESTABLISHED | CLOSE_WAIT if !is_within_same_task => {
            record_addresses((local, peer), subject, into);
            into.record(Row::Queues, subject, Property::UnacknowledgedBytes, unacknowledged);
            record_unread(socket, subject, into)?;
        }
        // The kernel keeps advancing a connection that is opening or closing, so the source records
        // nothing about it. The target still records the addresses, in case the source saw the
        // connection established. Facts that only the target has are ignored.
        _ if side == Side::Target => record_addresses((local, peer), subject, into),
        _ => {}
    }

    Ok(())
}

fn addresses(socket: &Socket<'_>) -> (Option<SocketAddr>, Option<SocketAddr>) {
    let own = getsockname(socket.fd).ok();
    let peer = getpeername(socket.fd).ok().flatten();
    [own, peer].map(|address| address?.try_into().ok()).into()
}

fn record_addresses(
    (own, peer): (Option<SocketAddr>, Option<SocketAddr>),
    subject: FactSubject,
    into: &mut Snapshot,
) {
    for (property, address) in [(Property::Address, own), (Property::PeerAddress, peer)] {
        for address in address.iter() {
            into.record(Row::Sockets, subject, property, address);
        }
    }
}

fn record_unread(socket: &Socket<'_>, subject: FactSubject, into: &mut Snapshot) -> io::Result<()> {
    into.record(Row::Queues, subject, Property::UnreadBytes, ioctl_fionread(socket.fd)?);
    record_events(socket, &[URGENT, END], subject, into)
}

fn record_events(
    socket: &Socket<'_>,
    wanted: &[(PollFlags, Property<'_>)],
    subject: FactSubject,
    into: &mut Snapshot,
) -> io::Result<()> {
    let found = events(socket.fd, wanted.iter().map(|event| event.0).collect(), Duration::ZERO)?;
    for event in wanted.iter().filter(|event| found.contains(event.0)) {
        into.record(Row::Queues, subject, event.1, "there");
    }
    Ok(())
}
