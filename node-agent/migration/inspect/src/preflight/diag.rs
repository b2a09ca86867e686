//! Queries the kernel's socket tables (sock_diag(7)) in a container's network namespace.
//!
//! A socket's file descriptor reveals neither the peer socket nor the number of connections in the
//! accept queue.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::{fmt, fs, io};

use dray_fixups::sockets::is_within_task;
use dray_process::netlink::{self, HEADER_BYTES};
use rustix::net::{RecvFlags, netlink::SOCK_DIAG, recv};
use serde::{Deserialize, Serialize};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// Size of `struct unix_diag_msg`. The constants below are its attribute types (linux/unix_diag.h).
const UNIX_MESSAGE_BYTES: usize = 16;
const UNIX_NAME: u16 = 0;
const UNIX_PEER: u16 = 2;
const UNIX_WAITING: u16 = 3;
const UNIX_QUEUES: u16 = 4;
const UNIX_SHUTDOWN: u16 = 6;
/// Shutdown state of a socket that can neither send nor receive because its peer was closed.
const SHUT_BOTH: u8 = 3;
const SHOW_NAME_PEER_AND_QUEUES: u32 = 1 | 4 | 8 | 16;
/// Size of `struct inet_diag_msg` (linux/inet_diag.h).
const INET_MESSAGE_BYTES: usize = 72;
/// Offset of `idiag_rqueue` in `struct inet_diag_msg`: the number of unread bytes or, for a
/// listener, of unaccepted connections.
const RECV_QUEUE_OFFSET: usize = 56;
const FAMILIES: [i32; 2] = [libc::AF_INET, libc::AF_INET6];
/// TCP states from `enum tcp_state`. The `u32` constants below are bit masks of these states.
const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
const HALF_OPEN: u32 = 1 << 3 | 1 << 12;
/// TCP states in which the socket is closing and the peer hasn't acknowledged its FIN.
const FIN_UNACKED: u32 = 1 << 4 | 1 << 9 | 1 << 11;
/// TCP states in which the socket hasn't received the peer's FIN yet.
const RECEIVING: u32 = 1 << ESTABLISHED | 1 << 4 | 1 << 5;
/// Offset of `idiag_inode` in `struct inet_diag_msg`. The inode is 0 if no process owns the socket.
const INODE_OFFSET: usize = 68;
/// The sock_diag(7) attribute type that holds `struct tcp_info`. The next constant is the offset of
/// its `tcpi_notsent_bytes` field.
const INET_INFO: u16 = 2;
const NOT_SENT_OFFSET: usize = 144;
/// The attribute of a socket that has an upper layer protocol, such as kTLS.
const INET_ULP_INFO: u16 = 19;
/// Maximum size of one netlink response from the kernel.
const RESPONSE_BYTES_MAX: usize = 32 << 10;

/// The state of a Unix socket, as reported by sock_diag(7).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UnixSocket {
    /// Inode of the peer socket. It is 0 until the connection is accepted.
    pub(crate) peer: Option<u64>,
    /// The bound address: a path, or an abstract name prefixed with `@`.
    pub(crate) name: Option<String>,
    /// For a listener, the inodes of the client sockets in its accept queue.
    pub(crate) waiting: Vec<u64>,
    /// For a listener, the maximum length of its accept queue.
    pub(crate) backlog: u32,
    /// Number of bytes that the next read from the Unix socket would return.
    pub(super) unread: u32,
}

/// In-flight socket state that CRIU can't checkpoint, mainly connections that no process owns yet.
/// This state is short-lived unless the application stops accepting connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSockets {
    /// TCP listeners with established connections in their accept queue.
    pub waiting: Vec<AcceptQueue>,
    /// Number of half-open TCP connections, for which only the SYN has arrived. Stale ones aren't
    /// counted, because their clients are gone.
    pub half_open: u32,
    /// Bytes of unread UDP datagrams, which CRIU drops.
    pub unread: u32,
    /// Inodes of TCP sockets whose peer in the same task was closed with data still to deliver.
    /// CRIU doesn't see the closed socket, so that data would be lost.
    pub closed_peer_inodes: BTreeSet<u64>,
    /// Number of TCP connections that the task has closed but that still have unsent data.
    pub unsent: usize,
    /// Number of unaccepted Unix socket connections. CRIU would either recreate them as root or
    /// fail.
    pub unix_waiting: usize,
    /// Number of named Unix sockets with unread datagrams. CRIU would mix up the senders of those
    /// datagrams.
    pub unix_unread: usize,
}

/// A TCP listener with unaccepted connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptQueue {
    pub address: SocketAddr,
    /// Number of connections in the accept queue.
    pub connections: u32,
    /// Inode of the listening socket.
    pub inode: u64,
}

impl PendingSockets {
    /// Returns whether the sockets have no in-flight state that prevents a CRIU dump. Ignores
    /// unread UDP datagrams (`unread`) and closed connections with unsent data (`unsent`).
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
            && self.half_open == 0
            && self.closed_peer_inodes.is_empty()
            && self.unix_waiting + self.unix_unread == 0
    }
}

impl fmt::Display for PendingSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waiting = self.waiting.iter().map(|AcceptQueue { address, connections, .. }| {
            format!("{connections} connections to {address} not yet accepted")
        });
        let others = [
            (self.unix_waiting, "Unix socket connections not yet accepted"),
            (self.unix_unread, "named Unix sockets with unread datagrams"),
            (
                self.closed_peer_inodes.len().max(self.unsent),
                "connections closed by the task with undelivered data",
            ),
            (self.half_open as usize, "TCP handshakes in progress"),
            (self.unread as usize, "bytes of unread UDP datagrams"),
        ];

        let others = others
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"));
        f.write_str(&waiting.chain(others).collect::<Vec<_>>().join("; "))
    }
}

/// Returns the half-open and unaccepted connections and the unread datagrams in the network
/// namespace of `pid`. If the UDP query fails, no unread datagrams are reported.
///
/// # Errors
/// Fails if the network namespace can't be entered or the sock_diag(7) query fails.
pub fn pending_sockets(pid: i32) -> io::Result<PendingSockets> {
    let mut found = PendingSockets::default();
    let of = |protocol, states| FAMILIES.map(|family| inet_request(family, protocol, states));
    let handshakes = of(libc::IPPROTO_TCP, 1 << LISTEN | HALF_OPEN | FIN_UNACKED);
    let requests = [&[unix_request()][..], &handshakes, &of(libc::IPPROTO_UDP, u32::MAX)].concat();
    let mut responses = query(pid, requests)?.into_iter();
    add_unix(&responses.next().transpose()?.unwrap_or_default(), &mut found);

    let messages =
        responses.by_ref().take(FAMILIES.len()).collect::<io::Result<Vec<_>>>()?.concat();
    let whole = messages.into_iter().filter(|message| message.len() >= INET_MESSAGE_BYTES);
    let (ending, beginning): (Bodies, Bodies) =
        whole.partition(|message| 1 << message[1] & FIN_UNACKED != 0);
    for message in beginning.iter() {
        add_inet(message, &mut found);
    }

    found.closed_peer_inodes = sockets_with_closed_peer(pid, &ending)?;
    found.unsent = ending.iter().filter(|message| is_closed_with_unsent_data(message)).count();
    let datagrams = responses.filter_map(Result::ok).flatten();
    found.unread = datagrams.map(|message| read_u32(&message, RECV_QUEUE_OFFSET)).sum();

    Ok(found)
}

/// Returns the addresses that the network namespace of `pid` has TCP connections with, or `None` if
/// it has a UDP socket, which may talk to any.
pub fn peer_addresses(pid: i32) -> io::Result<Option<BTreeSet<IpAddr>>> {
    // Not every kernel has sock_diag for UDP, or IPv6.
    let counters = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
    if !counters("sockstat")?.contains("UDP: inuse 0 ")
        || counters("sockstat6").is_ok_and(|text| !text.contains("UDP6: inuse 0\n"))
    {
        return Ok(None);
    }

    let connections = tcp_sockets(pid, !(1 << LISTEN))?;
    Ok(Some(
        connections.iter().map(|message| address(message, REMOTE).ip().to_canonical()).collect(),
    ))
}

/// Returns the local port and remote address of each established but unaccepted TCP connection.
pub(super) fn not_accepted(pid: i32) -> io::Result<BTreeSet<(u16, SocketAddr)>> {
    // A connection gets an inode when it is accepted.
    let waiting = tcp_sockets(pid, 1 << ESTABLISHED)?
        .into_iter()
        .filter(|message| read_u32(message, INODE_OFFSET) == 0);
    Ok(waiting
        .map(|message| (address(&message, LOCAL).port(), address(&message, REMOTE)))
        .collect())
}

/// Returns the inodes of the TCP sockets that listen or have an upper layer protocol.
pub(super) fn listeners_and_ulp_sockets(pid: i32) -> io::Result<BTreeSet<u64>> {
    const TIME_WAIT: u32 = 1 << 6;
    let has_ulp = |message: &[u8]| {
        attributes(&message[INET_MESSAGE_BYTES..]).any(|(kind, _)| kind == INET_ULP_INFO)
    };

    let sockets = tcp_sockets(pid, !TIME_WAIT)?;
    let wanted = sockets.iter().filter(|message| message[1] == LISTEN || has_ulp(message));
    Ok(wanted.map(|message| read_u32(message, INODE_OFFSET).into()).collect())
}

/// Returns the local ports that have a half-open TCP connection. Ignores handshakes with two or
/// more retransmissions, whose client is presumed gone.
pub(super) fn half_open_ports(pid: i32) -> io::Result<BTreeSet<u16>> {
    let open = tcp_sockets(pid, HALF_OPEN)?.into_iter().filter(|message| message[3] < 2);
    Ok(open.map(|message| address(&message, LOCAL).port()).collect())
}

/// Returns whether a TCP socket that its process has closed still has unsent data. Returns false
/// after three retransmissions, when the peer is presumed gone.
fn is_closed_with_unsent_data(message: &[u8]) -> bool {
    let mut attributes = attributes(&message[INET_MESSAGE_BYTES..]);
    read_u32(message, INODE_OFFSET) == 0
        && message[3] < 3
        && attributes.any(|(kind, info)| kind == INET_INFO && read_u32(info, NOT_SENT_OFFSET) > 0)
}

/// Returns the inodes of the TCP sockets that still expect data from a peer in the same task that
/// its process has closed. `ending` lists the closing sockets.
fn sockets_with_closed_peer(pid: i32, ending: &Bodies) -> io::Result<BTreeSet<u64>> {
    // Either end may be an IPv6 socket with an IPv4-mapped address.
    let ends = |message: &[u8], order: [EndpointOffsets; 2]| {
        order.map(|end| address(message, end)).map(|end| (end.ip().to_canonical(), end.port()))
    };
    let closed: BTreeSet<_> = ending
        .iter()
        .filter(|message| read_u32(message, INODE_OFFSET) == 0)
        .map(|message| ends(message, [LOCAL, REMOTE]))
        .filter(|&[own, peer]| is_within_task(own.into(), peer.into()))
        .collect();
    let receiving = if closed.is_empty() { Vec::new() } else { tcp_sockets(pid, RECEIVING)? };
    let peers = receiving.iter().filter(|message| closed.contains(&ends(message, [REMOTE, LOCAL])));
    Ok(peers
        .map(|message| read_u32(message, INODE_OFFSET).into())
        .filter(|inode| *inode != 0)
        .collect())
}

fn tcp_sockets(pid: i32, states: u32) -> io::Result<Bodies> {
    let requests = FAMILIES.map(|family| inet_request(family, libc::IPPROTO_TCP, states));
    let responses = query(pid, requests.into())?.into_iter().collect::<io::Result<Vec<_>>>()?;
    Ok(responses
        .into_iter()
        .flatten()
        .filter(|message| message.len() >= INET_MESSAGE_BYTES)
        .collect())
}

/// Returns the Unix sockets in the network namespace of `pid`, keyed by inode.
pub(crate) fn unix_sockets(pid: i32) -> io::Result<BTreeMap<u64, UnixSocket>> {
    let responses =
        query(pid, vec![unix_request()])?.into_iter().collect::<io::Result<Vec<_>>>()?;
    Ok(responses.concat().iter().filter_map(|message| unix_socket(message)).collect())
}

fn unix_request() -> Vec<u8> {
    // The first word holds the address family in its lowest byte.
    let words =
        [libc::AF_UNIX.cast_unsigned(), u32::MAX, 0, SHOW_NAME_PEER_AND_QUEUES, u32::MAX, u32::MAX];
    words.map(u32::to_le_bytes).concat()
}

fn inet_request(family: i32, protocol: i32, states: u32) -> Vec<u8> {
    let head = [family.to_le_bytes()[0], protocol.to_le_bytes()[0], 1 << (INET_INFO - 1), 0];
    // Match any address and any cookie.
    [&head[..], &states.to_ne_bytes(), &[0; 40], &[0xff; 8]].concat()
}

/// The bodies of the netlink messages that make up one sock_diag(7) response.
type Bodies = Vec<Vec<u8>>;

/// Sends sock_diag(7) requests in the network namespace of `pid` and returns one response per
/// request.
fn query(pid: i32, requests: Vec<Vec<u8>>) -> io::Result<Vec<io::Result<Bodies>>> {
    let socket = netlink::open(netlink::namespace_of(pid)?, SOCK_DIAG)?;
    let round_trip = |request: Vec<u8>| {
        rustix::io::write(&socket, &netlink::message(SOCK_DIAG_BY_FAMILY, REQUEST_DUMP, &request))?;
        read_response(&socket)
    };
    Ok(requests.into_iter().map(round_trip).collect())
}

fn read_response(socket: &OwnedFd) -> io::Result<Bodies> {
    let mut bodies = Vec::new();
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    loop {
        let (read, _) = recv(socket, &mut buffer[..], RecvFlags::empty())?;
        for (kind, body) in split_all(&buffer[..read], HEADER_BYTES, 4) {
            match kind {
                NLMSG_DONE => return Ok(bodies),
                NLMSG_ERROR => {
                    return Err(io::Error::from_raw_os_error(-read_u32(body, 0).cast_signed()));
                }
                _response => bodies.push(body.to_vec()),
            }
        }
    }
}

fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    split_all(bytes, 4, 2)
}

/// Yields the type and body of each netlink message or attribute in `bytes`. See [`split`].
fn split_all(bytes: &[u8], head: usize, width: usize) -> impl Iterator<Item = (u16, &[u8])> {
    let parts = std::iter::successors(split(bytes, head, width), move |(_, _, rest)| {
        split(rest, head, width)
    });
    parts.map(|(kind, body, _)| (kind, body))
}

/// Splits one netlink message or attribute off the front of `bytes` and returns its type, its body
/// and the remainder. The header starts with the total length (`width` bytes), followed by the type
/// (two bytes).
fn split(bytes: &[u8], head: usize, width: usize) -> Option<(u16, &[u8], &[u8])> {
    let length = match width {
        2 => usize::from(read_u16(bytes, 0)?),
        _four => usize::try_from(u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?)).ok()?,
    };
    let body = bytes.get(head..length)?;
    let after = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((read_u16(bytes, width)?, body, after))
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

/// Reads a `u32` in native byte order. Returns 0 if the message is too short.
fn read_u32(bytes: &[u8], at: usize) -> u32 {
    let four = bytes.get(at..at + 4).and_then(|four| four.try_into().ok());
    four.map_or(0, u32::from_ne_bytes)
}

fn unix_socket(message: &[u8]) -> Option<(u64, UnixSocket)> {
    let mut socket = UnixSocket::default();
    let mut closed = false;
    for (kind, body) in attributes(message.get(UNIX_MESSAGE_BYTES..)?) {
        match kind {
            UNIX_PEER => socket.peer = Some(read_u32(body, 0).into()),
            UNIX_NAME => socket.name = Some(unix_name(body)),
            UNIX_WAITING => {
                socket.waiting =
                    (0..body.len()).step_by(4).map(|at| read_u32(body, at).into()).collect();
            }
            UNIX_QUEUES => (socket.unread, socket.backlog) = (read_u32(body, 0), read_u32(body, 4)),
            UNIX_SHUTDOWN => closed = body.first() == Some(&SHUT_BOTH),
            _other => {}
        }
    }

    // A datagram socket isn't shut down when its peer closes, and it is never in an accept queue.
    closed |= i32::from(message[1]) == libc::SOCK_DGRAM;
    // A closed peer has no inode. CRIU can restore a socket in that state (every JVM has one).
    socket.peer = socket.peer.filter(|peer| *peer != 0 || !closed);
    Some((read_u32(message, 4).into(), socket))
}

/// Decodes a Unix socket address. An abstract name starts with a NUL byte, which is shown as `@`.
fn unix_name(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).into_owned();
    match text.strip_prefix('\0') {
        Some(name) => format!("@{name}"),
        None => text.trim_end_matches('\0').to_owned(),
    }
}

fn add_unix(messages: &Bodies, found: &mut PendingSockets) {
    let mut named = Vec::new();
    for (message, (_, socket)) in
        messages.iter().filter_map(|message| Some((message, unix_socket(message)?)))
    {
        found.unix_waiting += socket.waiting.len();
        named.extend(
            (i32::from(message[1]) == libc::SOCK_DGRAM && socket.name.is_some()).then_some(socket),
        );
    }

    // Unnamed senders can't be mixed up.
    if named.len() > 1 {
        found.unix_unread =
            named.iter().filter(|socket| socket.peer.is_none() && socket.unread > 0).count();
    }
}

fn add_inet(message: &[u8], found: &mut PendingSockets) {
    let state = message[1];
    let retransmitted = message[3];
    let waiting = read_u32(message, RECV_QUEUE_OFFSET);
    match (state, waiting) {
        (LISTEN, 0) => {}
        (LISTEN, connections) => found.waiting.push(AcceptQueue {
            address: address(message, LOCAL),
            connections,
            inode: read_u32(message, INODE_OFFSET).into(),
        }),
        // A client that hasn't responded for a second is gone or will retry.
        _half_open => found.half_open += u32::from(retransmitted == 0),
    }
}

/// Offsets of one endpoint's port and IP address in `struct inet_diag_msg`.
type EndpointOffsets = (usize, usize);
const LOCAL: EndpointOffsets = (4, 8);
const REMOTE: EndpointOffsets = (6, 24);

fn address(message: &[u8], (port, ip): EndpointOffsets) -> SocketAddr {
    let port = u16::from_be_bytes([message[port], message[port + 1]]);
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&message[ip..ip + 16]);

    let ip = if i32::from(message[0]) == libc::AF_INET {
        IpAddr::from(Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]))
    } else {
        IpAddr::from(Ipv6Addr::from(bytes))
    };
    SocketAddr::new(ip, port)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::unix::net::UnixStream;

    use super::*;

    fn own() -> i32 {
        std::process::id().cast_signed()
    }

    fn inode(socket: &impl std::os::fd::AsFd) -> u64 {
        rustix::fs::fstat(socket).unwrap().st_ino
    }

    #[test]
    fn socket_pair_reports_peers() {
        let (one, other) = UnixStream::pair().unwrap();
        let sockets = unix_sockets(own()).unwrap();
        assert_eq!(sockets[&inode(&one)].peer, Some(inode(&other)));
        assert_eq!(sockets[&inode(&other)].peer, Some(inode(&one)));
    }

    #[test]
    fn connection_is_pending_until_accepted() {
        let listener = TcpListener::bind("[::1]:0").unwrap();
        let waiting = || {
            let all = pending_sockets(own()).unwrap().waiting;
            all.into_iter().find(|waiting| waiting.inode == inode(&listener))
        };
        assert_eq!(waiting(), None);

        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let from = (address.port(), client.local_addr().unwrap());
        assert_eq!(
            waiting(),
            Some(AcceptQueue { address, connections: 1, inode: inode(&listener) })
        );
        assert!(not_accepted(own()).unwrap().contains(&from));

        let _accepted = listener.accept().unwrap();
        assert_eq!(waiting(), None);
        assert!(!not_accepted(own()).unwrap().contains(&from));
    }

    #[test]
    fn datagrams_are_counted_until_read() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let unread = || pending_sockets(own()).unwrap().unread;
        let before = unread();
        socket.send_to(&[7; 100], socket.local_addr().unwrap()).unwrap();
        assert!(unread() >= before + 100);
        socket.recv(&mut [0; 100]).unwrap();
        assert_eq!(unread(), before);
    }

    #[test]
    fn decodes_unix_addresses() {
        assert_eq!(unix_name(b"\0bus"), "@bus");
        assert_eq!(unix_name(b"/run/x\0"), "/run/x");
    }
}
