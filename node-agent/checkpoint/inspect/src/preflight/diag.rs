//! Reads the kernel's socket tables (sock_diag(7)) of the container's network namespace.
//!
//! A socket's own descriptor tells neither who is at the other end nor how many connections wait to be accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::{fmt, io};

use rustix::net::{RecvFlags, netlink::SOCK_DIAG, recv};
use serde::{Deserialize, Serialize};

use checkpoint_fixups::sockets::is_within_task;
use checkpoint_process::netlink::{self, HEADER};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The length and the attributes of `struct unix_diag_msg` (linux/unix_diag.h).
const UNIX_MESSAGE: usize = 16;
const UNIX_NAME: u16 = 0;
const UNIX_PEER: u16 = 2;
const UNIX_WAITING: u16 = 3;
const UNIX_QUEUES: u16 = 4;
const UNIX_SHUTDOWN: u16 = 6;
/// The state of a socket that neither sends nor receives, because its other end has been closed.
const SHUT_BOTH: u8 = 3;
const SHOW_NAME_PEER_AND_QUEUES: u32 = 1 | 4 | 8 | 16;
/// The length of `struct inet_diag_msg` (linux/inet_diag.h).
const INET_MESSAGE: usize = 72;
/// The offset of the number of bytes, or of connections, that wait in the socket.
const WAITING: usize = 56;
const FAMILIES: [i32; 2] = [libc::AF_INET, libc::AF_INET6];
/// Bits for states of `enum tcp_state`.
const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
const HALF_OPEN: u32 = 1 << 3 | 1 << 12;
/// The states in which a socket has ended its data, and the peer hasn't acknowledged the end.
const ENDING: u32 = 1 << 4 | 1 << 9 | 1 << 11;
/// The states in which a socket hasn't received the end of its peer's data.
const RECEIVING: u32 = 1 << ESTABLISHED | 1 << 4 | 1 << 5;
/// The offset of a socket's inode, which is 0 if no process has the socket.
const INODE: usize = 68;
/// The attribute with `struct tcp_info`, and the offset of its `tcpi_notsent_bytes`.
const INET_INFO: u16 = 2;
const NOT_SENT: usize = 144;
/// How many bytes the kernel puts into one answer at most.
const ANSWER: usize = 32 << 10;

/// A Unix socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UnixSocket {
    /// The inode of the socket at the other end. It is 0 while that end waits to be accepted.
    pub(crate) peer: Option<u64>,
    /// The socket's address: a path, or a name that begins with `@`.
    pub(crate) name: Option<String>,
    /// The inodes of the sockets that wait to be accepted, if this socket listens.
    pub(crate) waiting: Vec<u64>,
    /// How many sockets may wait, if this socket listens.
    pub(crate) backlog: u32,
    /// How many bytes the next read would get.
    pub(super) unread: u32,
}

/// Connections that CRIU can't carry, because no process has them yet. They last for a moment only, unless the program
/// doesn't accept them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handshakes {
    /// The listening sockets that have complete connections which nobody has accepted.
    pub waiting: Vec<Waiting>,
    /// The number of connections that have seen only the first of the three packets by which a connection begins.
    /// Connections that have been in this state for long are left out, because their other ends are gone.
    pub half_open: u32,
    /// How many bytes of datagrams no process has read yet. CRIU drops them.
    pub unread: u32,
    /// The inodes of the sockets whose local peer was closed, and still has data for them. CRIU doesn't see a closed socket.
    pub cut_short: BTreeSet<u64>,
    /// The number of connections that the task has closed, and whose last data the kernel hasn't sent yet.
    pub unsent: usize,
    /// The number of Unix connections that nobody has accepted. CRIU would make them again as root, or fail.
    pub unix_waiting: usize,
    /// The number of named Unix sockets with unread datagrams. CRIU would confuse their senders.
    pub unix_unread: usize,
}

/// A listening socket whose connections nobody accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The address at which the socket listens.
    pub address: SocketAddr,
    /// The number of connections that wait.
    pub connections: u32,
    /// The socket's inode.
    pub inode: u64,
}

impl Handshakes {
    /// Whether there are no such connections, so that a dump may begin. `unread` and `unsent` aren't considered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
            && self.half_open == 0
            && self.cut_short.is_empty()
            && self.unix_waiting + self.unix_unread == 0
    }
}

impl fmt::Display for Handshakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waiting = self.waiting.iter().map(|Waiting { address, connections, .. }| {
            format!("{connections} connections to {address} aren't accepted yet")
        });
        let others = [
            (self.unix_waiting, "Unix connections aren't accepted yet"),
            (self.unix_unread, "named Unix sockets have unread datagrams"),
            (
                self.cut_short.len().max(self.unsent),
                "connections that the task has closed still have data to deliver",
            ),
            (self.half_open as usize, "handshakes under way"),
            (self.unread as usize, "bytes of datagrams not read yet"),
        ];
        let others =
            others.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
        f.write_str(&waiting.chain(others).collect::<Vec<_>>().join("; "))
    }
}

/// The TCP connections of a process's network namespace that aren't established or accepted yet, and the datagrams that
/// aren't read. If the kernel can't be asked for datagrams, there are none.
///
/// # Errors
/// When the network namespace can't be entered, or the kernel doesn't answer.
pub fn handshakes(pid: i32) -> io::Result<Handshakes> {
    let mut found = Handshakes::default();
    let of = |protocol, states| FAMILIES.map(|family| inet_request(family, protocol, states));
    let handshakes = of(libc::IPPROTO_TCP, 1 << LISTEN | HALF_OPEN | ENDING);
    let requests = [&[unix_request()][..], &handshakes, &of(libc::IPPROTO_UDP, u32::MAX)].concat();
    let mut answers = ask(pid, requests)?.into_iter();
    add_unix(&answers.next().transpose()?.unwrap_or_default(), &mut found);
    let messages = answers.by_ref().take(FAMILIES.len()).collect::<io::Result<Vec<_>>>()?.concat();
    let whole = messages.into_iter().filter(|message| message.len() >= INET_MESSAGE);
    let (ending, beginning): (Bodies, Bodies) = whole.partition(|message| 1 << message[1] & ENDING != 0);
    beginning.iter().for_each(|message| add_inet(message, &mut found));
    found.cut_short = cut_short(pid, &ending)?;
    found.unsent = ending.iter().filter(|message| is_closed_with_unsent_data(message)).count();
    let datagrams = answers.filter_map(Result::ok).flatten();
    found.unread = datagrams.map(|message| number(&message, WAITING)).sum();
    Ok(found)
}

/// The complete connections that no process has: the local port, and the address at the other end.
pub(super) fn not_accepted(pid: i32) -> io::Result<BTreeSet<(u16, SocketAddr)>> {
    // A connection gets an inode when it is accepted.
    let waiting =
        tcp_sockets(pid, 1 << ESTABLISHED)?.into_iter().filter(|message| number(message, INODE) == 0);
    Ok(waiting.map(|message| (address(&message, LOCAL).port(), address(&message, REMOTE))).collect())
}

/// The local ports with an open handshake. A client that hasn't answered two repeated packets is gone.
pub(super) fn half_open_ports(pid: i32) -> io::Result<BTreeSet<u16>> {
    let open = tcp_sockets(pid, HALF_OPEN)?.into_iter().filter(|message| message[3] < 2);
    Ok(open.map(|message| address(&message, LOCAL).port()).collect())
}

/// Whether the kernel still sends for a socket that no process has. A peer that hasn't answered three repeated packets is gone.
fn is_closed_with_unsent_data(message: &[u8]) -> bool {
    let first = split(&message[INET_MESSAGE..], 4, 2);
    let mut attributes = std::iter::successors(first, |(_, _, rest)| split(rest, 4, 2));
    number(message, INODE) == 0
        && message[3] < 3
        && attributes.any(|(kind, info, _)| kind == INET_INFO && number(info, NOT_SENT) > 0)
}

/// The inodes of the sockets that still wait for data from one of the `ending` sockets that no process has any more.
fn cut_short(pid: i32, ending: &Bodies) -> io::Result<BTreeSet<u64>> {
    // One end may be an IPv6 socket that speaks IPv4.
    let ends = |message: &[u8], order: [End; 2]| {
        order.map(|end| address(message, end)).map(|end| (end.ip().to_canonical(), end.port()))
    };
    let closed: BTreeSet<_> = ending
        .iter()
        .filter(|message| number(message, INODE) == 0)
        .map(|message| ends(message, [LOCAL, REMOTE]))
        .filter(|&[own, peer]| is_within_task(own.into(), peer.into()))
        .collect();
    let receiving = if closed.is_empty() { Vec::new() } else { tcp_sockets(pid, RECEIVING)? };
    let peers = receiving.iter().filter(|message| closed.contains(&ends(message, [REMOTE, LOCAL])));
    Ok(peers.map(|message| number(message, INODE).into()).filter(|inode| *inode != 0).collect())
}

fn tcp_sockets(pid: i32, states: u32) -> io::Result<Bodies> {
    let requests = FAMILIES.map(|family| inet_request(family, libc::IPPROTO_TCP, states));
    let answers = ask(pid, requests.into())?.into_iter().collect::<io::Result<Vec<_>>>()?;
    Ok(answers.into_iter().flatten().filter(|message| message.len() >= INET_MESSAGE).collect())
}

/// The Unix sockets of a process's network namespace, by their inodes.
pub(crate) fn unix_sockets(pid: i32) -> io::Result<BTreeMap<u64, UnixSocket>> {
    let answers = ask(pid, vec![unix_request()])?.into_iter().collect::<io::Result<Vec<_>>>()?;
    Ok(answers.concat().iter().filter_map(|message| unix_socket(message)).collect())
}

fn unix_request() -> Vec<u8> {
    let words = [u32::MAX, 0, SHOW_NAME_PEER_AND_QUEUES, u32::MAX, u32::MAX];
    let words = words.iter().flat_map(|word| word.to_ne_bytes());
    family_byte(libc::AF_UNIX).into_iter().chain([0, 0, 0]).chain(words).collect()
}

fn inet_request(family: i32, protocol: i32, states: u32) -> Vec<u8> {
    let protocol = family_byte(protocol);
    let head = family_byte(family)
        .into_iter()
        .chain(protocol)
        .chain([1 << (INET_INFO - 1), 0])
        .chain(states.to_ne_bytes());
    // The request is for any address and any cookie.
    head.chain([0; 40]).chain([0xff; 8]).collect()
}

fn family_byte(number: i32) -> Option<u8> {
    u8::try_from(number).ok()
}

/// The bodies of the messages that answer one request.
type Bodies = Vec<Vec<u8>>;

/// Makes requests in a network namespace, and returns the answers to each.
fn ask(pid: i32, requests: Vec<Vec<u8>>) -> io::Result<Vec<io::Result<Bodies>>> {
    let socket = netlink::open(netlink::namespace_of(pid)?, SOCK_DIAG)?;
    let ask = |request: Vec<u8>| {
        rustix::io::write(&socket, &netlink::message(SOCK_DIAG_BY_FAMILY, REQUEST_DUMP, &request))?;
        answers(&socket)
    };
    Ok(requests.into_iter().map(ask).collect())
}

fn answers(socket: &OwnedFd) -> io::Result<Bodies> {
    let mut bodies = Vec::new();
    let mut buffer = vec![0; ANSWER];
    loop {
        let (read, _) = recv(socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..read];
        while let Some((kind, body, after)) = split(rest, HEADER, 4) {
            match kind {
                NLMSG_DONE => return Ok(bodies),
                NLMSG_ERROR => return Err(io::Error::from_raw_os_error(-number(body, 0).cast_signed())),
                _answer => bodies.push(body.to_vec()),
            }
            rest = after;
        }
    }
}

/// Takes one message or attribute from the front. It begins with its length, header included, which has `width` bytes. The
/// type follows, which has two.
fn split(bytes: &[u8], head: usize, width: usize) -> Option<(u16, &[u8], &[u8])> {
    let length = match width {
        2 => usize::from(short(bytes, 0)?),
        _four => usize::try_from(u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?)).ok()?,
    };
    let body = bytes.get(head..length)?;
    let after = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((short(bytes, width)?, body, after))
}

fn short(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

/// Reads a number in native byte order. Returns 0 if the message is too short.
fn number(bytes: &[u8], at: usize) -> u32 {
    let four = bytes.get(at..at + 4).and_then(|four| four.try_into().ok());
    four.map_or(0, u32::from_ne_bytes)
}

fn unix_socket(message: &[u8]) -> Option<(u64, UnixSocket)> {
    let (mut socket, mut closed) = (UnixSocket::default(), false);
    let mut rest = message.get(UNIX_MESSAGE..)?;
    while let Some((kind, body, after)) = split(rest, 4, 2) {
        match kind {
            UNIX_PEER => socket.peer = Some(number(body, 0).into()),
            UNIX_NAME => socket.name = Some(unix_name(body)),
            UNIX_WAITING => {
                socket.waiting = (0..body.len()).step_by(4).map(|at| number(body, at).into()).collect();
            }
            UNIX_QUEUES => (socket.unread, socket.backlog) = (number(body, 0), number(body, 4)),
            UNIX_SHUTDOWN => closed = body.first() == Some(&SHUT_BOTH),
            _other => {}
        }
        rest = after;
    }
    // A datagram socket isn't shut down when its peer is closed. It never waits to be accepted either.
    closed |= i32::from(message[1]) == libc::SOCK_DGRAM;
    // The end that was closed has no inode any more, and CRIU makes such a socket again (a JVM has one).
    socket.peer = socket.peer.filter(|peer| *peer != 0 || !closed);
    Some((number(message, 4).into(), socket))
}

/// Reads an address. A name that isn't a path begins with a zero byte.
fn unix_name(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).into_owned();
    match text.strip_prefix('\0') {
        Some(name) => format!("@{name}"),
        None => text.trim_end_matches('\0').to_owned(),
    }
}

fn add_unix(messages: &Bodies, found: &mut Handshakes) {
    let mut named = Vec::new();
    for (message, (_, socket)) in messages.iter().filter_map(|message| Some((message, unix_socket(message)?)))
    {
        found.unix_waiting += socket.waiting.len();
        named.extend((i32::from(message[1]) == libc::SOCK_DGRAM && socket.name.is_some()).then_some(socket));
    }
    // Senders without names can't be confused.
    if named.len() > 1 {
        found.unix_unread = named.iter().filter(|socket| socket.peer.is_none() && socket.unread > 0).count();
    }
}

fn add_inet(message: &[u8], found: &mut Handshakes) {
    let (state, retransmitted, waiting) = (message[1], message[3], number(message, WAITING));
    match (state, waiting) {
        (LISTEN, 0) => {}
        (LISTEN, connections) => found.waiting.push(Waiting {
            address: address(message, LOCAL),
            connections,
            inode: number(message, INODE).into(),
        }),
        // Who hasn't answered for a second is gone, or begins again.
        _half_open => found.half_open += u32::from(retransmitted == 0),
    }
}

/// The offsets of a port and an address in a message.
type End = (usize, usize);
const LOCAL: End = (4, 8);
const REMOTE: End = (6, 24);

fn address(message: &[u8], (port, ip): End) -> SocketAddr {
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
    use super::*;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::unix::net::UnixStream;

    fn own() -> i32 {
        std::process::id().cast_signed()
    }

    fn inode(socket: &impl std::os::fd::AsFd) -> u64 {
        rustix::fs::fstat(socket).unwrap().st_ino
    }

    #[test]
    fn both_ends_of_a_pair_know_each_other() {
        let (one, other) = UnixStream::pair().unwrap();
        let sockets = unix_sockets(own()).unwrap();
        assert_eq!(sockets[&inode(&one)].peer, Some(inode(&other)));
        assert_eq!(sockets[&inode(&other)].peer, Some(inode(&one)));
    }

    #[test]
    fn a_connection_waits_until_it_is_accepted() {
        let listener = TcpListener::bind("[::1]:0").unwrap();
        let waiting = || {
            let all = handshakes(own()).unwrap().waiting;
            all.into_iter().find(|waiting| waiting.inode == inode(&listener))
        };
        assert_eq!(waiting(), None);
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let from = (address.port(), client.local_addr().unwrap());
        assert_eq!(waiting(), Some(Waiting { address, connections: 1, inode: inode(&listener) }));
        assert!(not_accepted(own()).unwrap().contains(&from));
        let _accepted = listener.accept().unwrap();
        assert_eq!(waiting(), None);
        assert!(!not_accepted(own()).unwrap().contains(&from));
    }

    #[test]
    fn datagrams_are_seen_until_they_are_read() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let unread = || handshakes(own()).unwrap().unread;
        let before = unread();
        socket.send_to(&[7; 100], socket.local_addr().unwrap()).unwrap();
        assert!(unread() >= before + 100);
        socket.recv(&mut [0; 100]).unwrap();
        assert_eq!(unread(), before);
    }

    #[test]
    fn names() {
        assert_eq!(unix_name(b"\0bus"), "@bus");
        assert_eq!(unix_name(b"/run/x\0"), "/run/x");
    }
}
