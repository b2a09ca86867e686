//! Queries the kernel's socket tables (sock_diag(7)) in a container's network namespace.
//!
//! A socket's file descriptor reveals neither the peer socket nor the number of connections in the
//! accept queue.

mod query;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::{fmt, fs, io};

use dray_fixups::sockets::is_within_task;
use netlink_packet_sock_diag::inet::{ExtensionFlags, StateFlags};
use netlink_packet_sock_diag::unix::UnixResponse;
use netlink_packet_sock_diag::unix::nlas::{Nla as UnixAttribute, UnixDiagName};
use netlink_packet_sock_diag::{SOCK_DGRAM, TCP_LISTEN, TCP_SYN_RECV, TCP_SYN_SENT};
use query::{DiagSocket, InetSocket};
use serde::{Deserialize, Serialize};

/// Shutdown state of a socket that can neither send nor receive because its peer was closed.
const SHUT_BOTH: u8 = 3;
/// TCP states in which the socket is closing and the peer hasn't acknowledged its FIN.
const FIN_UNACKED: StateFlags =
    StateFlags::FIN_WAIT1.union(StateFlags::LAST_ACK).union(StateFlags::CLOSING);
/// TCP states in which the socket hasn't received the peer's FIN yet.
const RECEIVING: StateFlags =
    StateFlags::ESTABLISHED.union(StateFlags::FIN_WAIT1).union(StateFlags::FIN_WAIT2);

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
    /// counted, because their clients are gone. The task's own SYNs count if they carry data.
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

        // A connection within the task can count both as a closed peer and as having unsent data.
        // Take the larger count, because the sum would include such a connection twice.
        let closed_connections = self.closed_peer_inodes.len().max(self.unsent);
        let counts = [
            (self.unix_waiting, "Unix socket connections not yet accepted"),
            (self.unix_unread, "named Unix sockets with unread datagrams"),
            (closed_connections, "connections closed by the task with undelivered data"),
            (self.half_open as usize, "TCP handshakes in progress"),
            (self.unread as usize, "bytes of unread UDP datagrams"),
        ];

        let nonzero_counts = counts
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"));
        f.write_str(&waiting.chain(nonzero_counts).collect::<Vec<_>>().join("; "))
    }
}

/// Returns the half-open and unaccepted connections and the unread datagrams in the network
/// namespace of `pid`. If the UDP query fails, no unread datagrams are reported.
///
/// # Errors
/// Fails if the network namespace can't be entered or the sock_diag(7) query fails.
pub fn pending_sockets(pid: i32) -> io::Result<PendingSockets> {
    let diag = DiagSocket::open(pid)?;
    let mut found = PendingSockets::default();
    count_pending_unix(&diag.unix()?, &mut found);

    let states = StateFlags::LISTEN | StateFlags::SYN_RECV | StateFlags::SYN_SENT | FIN_UNACKED;
    let mut closed = Vec::new();
    for socket in diag.tcp(states, ExtensionFlags::INFO)? {
        match socket.state {
            // For a listener, `unread` is the length of its accept queue.
            TCP_LISTEN if socket.unread > 0 => found.waiting.push(AcceptQueue {
                address: socket.local,
                connections: socket.unread,
                inode: socket.inode,
            }),
            TCP_LISTEN => {}
            // The kernel retransmits its SYN-ACK after a second without a response. Such a client
            // is gone or will retry, so its handshake isn't counted.
            TCP_SYN_RECV if socket.retransmissions > 0 => {}
            TCP_SYN_RECV => found.half_open += 1,
            // CRIU would drop the data of a SYN (`TCP_FASTOPEN`) from the stream.
            TCP_SYN_SENT if socket.unacknowledged > 1 => found.half_open += 1,
            TCP_SYN_SENT => {}
            // The remaining states are those of `FIN_UNACKED`. Inode 0 means that the process has
            // closed the socket, so CRIU won't see it, and data that it still holds would be lost.
            _closing if socket.inode == 0 => closed.push(socket),
            _closing => {}
        }
    }

    found.closed_peer_inodes = sockets_with_closed_peer(&diag, &closed)?;
    found.unsent = closed.iter().filter(|socket| is_still_sending(socket)).count();
    found.unread = diag.udp().iter().map(|socket| socket.unread).sum();

    Ok(found)
}

/// Returns the addresses that the network namespace of `pid` has TCP connections with, or `None` if
/// it has a UDP socket, which may talk to any.
///
/// # Errors
/// Fails if the process has exited, its network namespace can't be entered, or the sock_diag(7)
/// query fails.
pub fn peer_addresses(pid: i32) -> io::Result<Option<BTreeSet<IpAddr>>> {
    // Not every kernel has sock_diag for UDP, or IPv6.
    let counters = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
    if !counters("sockstat")?.contains("UDP: inuse 0 ")
        || counters("sockstat6").is_ok_and(|text| !text.contains("UDP6: inuse 0\n"))
    {
        return Ok(None);
    }

    let connections = DiagSocket::open(pid)?.tcp(!StateFlags::LISTEN, ExtensionFlags::empty())?;
    Ok(Some(connections.iter().map(|socket| socket.remote.ip().to_canonical()).collect()))
}

/// Returns the local port and remote address of each established but unaccepted TCP connection.
pub(super) fn not_accepted(pid: i32) -> io::Result<BTreeSet<(u16, SocketAddr)>> {
    let sockets = DiagSocket::open(pid)?.tcp(StateFlags::ESTABLISHED, ExtensionFlags::empty())?;

    // A connection gets an inode when it is accepted.
    let waiting = sockets.iter().filter(|socket| socket.inode == 0);
    Ok(waiting.map(|socket| (socket.local.port(), socket.remote)).collect())
}

/// Returns the inodes of the TCP sockets that listen or have an upper layer protocol.
pub(super) fn listeners_and_ulp_sockets(pid: i32) -> io::Result<BTreeSet<u64>> {
    let sockets = DiagSocket::open(pid)?.tcp(!StateFlags::TIME_WAIT, ExtensionFlags::INFO)?;

    let wanted = sockets.iter().filter(|socket| socket.state == TCP_LISTEN || socket.has_ulp);
    Ok(wanted.map(|socket| socket.inode).collect())
}

/// Returns the local ports that have a half-open TCP connection. Ignores handshakes with two or
/// more retransmissions, whose client is presumed gone.
pub(super) fn half_open_ports(pid: i32) -> io::Result<BTreeSet<u16>> {
    let sockets = DiagSocket::open(pid)?.tcp(StateFlags::SYN_RECV, ExtensionFlags::empty())?;

    let recent = sockets.iter().filter(|socket| socket.retransmissions < 2);
    Ok(recent.map(|socket| socket.local.port()).collect())
}

/// Returns the Unix sockets in the network namespace of `pid`, keyed by inode.
pub(crate) fn unix_sockets(pid: i32) -> io::Result<BTreeMap<u64, UnixSocket>> {
    let responses = DiagSocket::open(pid)?.unix()?;
    Ok(responses.iter().map(|socket| (socket.header.inode.into(), unix_socket(socket))).collect())
}

/// Returns whether a TCP socket has unsent data. Returns false after three retransmissions, when
/// the peer is presumed gone.
fn is_still_sending(socket: &InetSocket) -> bool {
    socket.unsent_bytes > 0 && socket.retransmissions < 3
}

/// Finds the TCP connections within the task of which one end has been closed, while the other end
/// is open and still expects data. Returns the inodes of the open ends. `closed` lists the closing
/// sockets that no process owns.
fn sockets_with_closed_peer(diag: &DiagSocket, closed: &[InetSocket]) -> io::Result<BTreeSet<u64>> {
    let mut closed_ends = BTreeSet::new();
    for socket in closed {
        let local = canonical(socket.local);
        let remote = canonical(socket.remote);
        if is_within_task(local, remote) {
            closed_ends.insert((local, remote));
        }
    }
    if closed_ends.is_empty() {
        return Ok(BTreeSet::new());
    }

    let mut inodes = BTreeSet::new();
    for socket in diag.tcp(RECEIVING, ExtensionFlags::empty())? {
        let peer_ends = (canonical(socket.remote), canonical(socket.local));
        if socket.inode != 0 && closed_ends.contains(&peer_ends) {
            inodes.insert(socket.inode);
        }
    }

    Ok(inodes)
}

/// Either end of an IPv4 connection may be an IPv6 socket with an IPv4-mapped address.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Converts the kernel's description of a Unix socket.
fn unix_socket(response: &UnixResponse) -> UnixSocket {
    let mut socket = UnixSocket::default();
    for attribute in &response.nlas {
        match attribute {
            UnixAttribute::Peer(inode) => socket.peer = Some((*inode).into()),
            UnixAttribute::Name(name) => socket.name = Some(unix_name(name)),
            UnixAttribute::PendingConnections(inodes) => {
                socket.waiting = inodes.iter().copied().map(u64::from).collect();
            }
            UnixAttribute::ReceiveQueueLength(unread, backlog) => {
                socket.unread = *unread;
                socket.backlog = *backlog;
            }
            _other => {}
        }
    }

    // The kernel reports peer 0 both for a closed peer and for a connection that awaits accept(2).
    // A stream whose peer has closed is shut down in both directions. A datagram socket isn't, but
    // it is never in an accept queue either.
    let is_closed =
        response.shutdown_state() == Some(SHUT_BOTH) || response.header.kind == SOCK_DGRAM;
    // CRIU can restore a socket whose peer is closed (every JVM has one), so report no peer.
    if is_closed && socket.peer == Some(0) {
        socket.peer = None;
    }

    socket
}

/// Formats a Unix socket address. An abstract name starts with a NUL byte, which is shown as `@`.
fn unix_name(name: &UnixDiagName) -> String {
    match name {
        UnixDiagName::Abstract(name) => format!("@{}", String::from_utf8_lossy(name)),
        UnixDiagName::Pathname(path) => path.to_string_lossy().into_owned(),
    }
}

fn count_pending_unix(responses: &[UnixResponse], found: &mut PendingSockets) {
    let mut named = Vec::new();
    for response in responses {
        let socket = unix_socket(response);
        found.unix_waiting += socket.waiting.len();
        if response.header.kind == SOCK_DGRAM && socket.name.is_some() {
            named.push(socket);
        }
    }

    // Unnamed senders can't be mixed up.
    if named.len() > 1 {
        found.unix_unread =
            named.iter().filter(|socket| socket.peer.is_none() && socket.unread > 0).count();
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::UnixStream;

    use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};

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
    fn closed_connection_is_pending_while_it_has_unsent_data() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (receiver, _) = listener.accept().unwrap();

        sender.set_nonblocking(true).unwrap();
        while sender.write(&[0; 1 << 16]).is_ok() {}
        assert!(!pending_sockets(own()).unwrap().closed_peer_inodes.contains(&inode(&receiver)));

        drop(sender);
        // A child that another test has forked holds the socket until it calls exec.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        loop {
            let pending = pending_sockets(own()).unwrap();
            if pending.unsent > 0 && pending.closed_peer_inodes.contains(&inode(&receiver)) {
                break;
            }
            assert!(std::time::Instant::now() < deadline, "{pending:?}");
        }
    }

    /// A name that can't be decoded would hide all of a task's sockets.
    #[test]
    fn decodes_unix_addresses() {
        let name_of = |address: SocketAddrUnix| {
            let socket =
                rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
            rustix::net::bind(&socket, &address).unwrap();
            unix_sockets(own()).unwrap()[&inode(&socket)].name.clone().unwrap()
        };

        let bus = format!("bus\0{}", own());
        let address = SocketAddrUnix::new_abstract_name(bus.as_bytes()).unwrap();
        assert_eq!(name_of(address), format!("@{bus}"));

        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let not_utf8 = dir.path().join(OsStr::from_bytes(b"\xff"));
        let without_nul = format!("{:x<108}", format!("{}/", dir.path().display())).into();
        for path in [dir.path().join("x"), not_utf8, without_nul] {
            assert_eq!(name_of(SocketAddrUnix::new(&path).unwrap()), path.to_string_lossy());
        }
    }
}
