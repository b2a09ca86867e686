//! Lists the sockets of one network namespace through netlink (sock_diag(7)).

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use dray_process::netlink;
use netlink_packet_core::{NLM_F_DUMP, NetlinkPayload, Nla as _};
use netlink_packet_sock_diag::inet::nlas::Nla as InetAttribute;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, Timer,
};
use netlink_packet_sock_diag::unix::{self, ShowFlags, UnixRequest, UnixResponse};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SockDiagMessage};
use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{RecvFlags, recv};

/// The attribute of a socket that has an upper layer protocol (linux/inet_diag.h).
const INET_DIAG_ULP_INFO: u16 = 19;
/// `INET_DIAG_NOCOOKIE`, which matches any socket.
const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// The kernel sends a dump in datagrams of at most this size.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

pub(super) struct DiagSocket(OwnedFd);

/// A TCP or UDP socket.
pub(super) struct InetSocket {
    /// A value of the kernel's `enum tcp_state`.
    pub(super) state: u8,
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    /// Zero if no process owns the socket.
    pub(super) inode: u64,
    /// The number of unread bytes or, for a listener, of unaccepted connections.
    pub(super) unread: u32,
    /// The sequence numbers that the peer hasn't acknowledged. A SYN takes one.
    pub(super) unacknowledged: u32,
    /// How often the peer has failed to answer a segment or a probe. Probes count only with
    /// [`ExtensionFlags::INFO`].
    pub(super) retransmissions: u8,
    /// Zero without [`ExtensionFlags::INFO`].
    pub(super) unsent_bytes: u32,
    /// Whether there is an upper layer protocol, such as kTLS. Needs [`ExtensionFlags::INFO`].
    pub(super) has_ulp: bool,
}

impl DiagSocket {
    /// Opens a socket in the network namespace of `pid`.
    pub(super) fn open(pid: i32) -> io::Result<Self> {
        netlink::open(netlink::namespace_of(pid)?, SOCK_DIAG).map(Self)
    }

    pub(super) fn tcp(
        &self,
        states: StateFlags,
        extensions: ExtensionFlags,
    ) -> io::Result<Vec<InetSocket>> {
        let mut sockets = Vec::new();
        for family in [AF_INET, AF_INET6] {
            let request = inet_request(family, IPPROTO_TCP, states.clone(), extensions.clone());
            sockets.extend(self.inet(request)?);
        }

        Ok(sockets)
    }

    /// Returns no sockets on a kernel that lacks sock_diag for UDP.
    pub(super) fn udp(&self) -> Vec<InetSocket> {
        let mut sockets = Vec::new();
        for family in [AF_INET, AF_INET6] {
            let request =
                inet_request(family, IPPROTO_UDP, StateFlags::all(), ExtensionFlags::empty());
            sockets.extend(self.inet(request).unwrap_or_default());
        }

        sockets
    }

    pub(super) fn unix(&self) -> io::Result<Vec<UnixResponse>> {
        let request = UnixRequest {
            // `all` would leave out unconnected sockets, whose state has no name in the crate.
            state_flags: unix::StateFlags::from_bits_retain(u32::MAX),
            inode: 0,
            show_flags: ShowFlags::NAME | ShowFlags::PEER | ShowFlags::ICONS | ShowFlags::RQLEN,
            cookie: ANY_COOKIE,
        };

        let mut sockets = Vec::new();
        self.dump(SockDiagMessage::UnixRequest(request), |message| {
            if let SockDiagMessage::UnixResponse(response) = message {
                sockets.push(*response);
            }
        })?;
        Ok(sockets)
    }

    fn inet(&self, request: InetRequest) -> io::Result<Vec<InetSocket>> {
        let mut sockets = Vec::new();
        self.dump(SockDiagMessage::InetRequest(request), |message| {
            if let SockDiagMessage::InetResponse(response) = message {
                sockets.push(InetSocket::from(&*response));
            }
        })?;
        Ok(sockets)
    }

    /// Passes each socket that `request` selects to `visit`.
    fn dump(
        &self,
        request: SockDiagMessage,
        mut visit: impl FnMut(SockDiagMessage),
    ) -> io::Result<()> {
        rustix::io::write(&self.0, &netlink::encode(request, NLM_F_DUMP))?;

        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (length, _) = recv(&self.0, &mut buffer[..], RecvFlags::empty())?;
            let mut datagram = &buffer[..length];

            while !datagram.is_empty() {
                match netlink::decode_next(&mut datagram)? {
                    NetlinkPayload::InnerMessage(message) => visit(message),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    NetlinkPayload::Done(done) if done.code < 0 => {
                        return Err(io::Error::from_raw_os_error(-done.code));
                    }
                    NetlinkPayload::Done(_) => return Ok(()),
                    _other => {}
                }
            }
        }
    }
}

impl From<&InetResponse> for InetSocket {
    fn from(InetResponse { header, nlas }: &InetResponse) -> Self {
        let mut info = None;
        let mut has_ulp = false;
        for attribute in nlas {
            match attribute {
                InetAttribute::TcpInfo(found) => info = Some(found),
                other => has_ulp |= other.kind() == INET_DIAG_ULP_INFO,
            }
        }

        // Count how often the peer has failed to answer. The pending timer says what the socket is
        // waiting for: the acknowledgment of data, or of a zero-window or keepalive probe.
        let retransmissions = match header.timer {
            Some(Timer::Retransmit(_, count)) => count,
            Some(Timer::Probe(_) | Timer::KeepAlive(_)) => info.map_or(0, |info| info.probes),
            Some(Timer::TimeWait) | None => 0,
        };

        let ends = &header.socket_id;
        Self {
            state: header.state,
            local: SocketAddr::new(ends.source_address, ends.source_port),
            remote: SocketAddr::new(ends.destination_address, ends.destination_port),
            inode: header.inode.into(),
            unread: header.recv_queue,
            unacknowledged: header.send_queue,
            retransmissions,
            unsent_bytes: info.map_or(0, |info| info.notsent_bytes),
            has_ulp,
        }
    }
}

fn inet_request(
    family: u8,
    protocol: u8,
    states: StateFlags,
    extensions: ExtensionFlags,
) -> InetRequest {
    // An ID of zeros matches any address, in either family.
    let socket_id = SocketId { cookie: ANY_COOKIE, ..SocketId::new_v6() };
    InetRequest { family, protocol, extensions, states, socket_id }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_that_the_kernel_cannot_make_is_an_error() {
        const UNASSIGNED_PROTOCOL: u8 = 200;

        let diag = DiagSocket::open(std::process::id().cast_signed()).unwrap();
        let request =
            inet_request(AF_INET, UNASSIGNED_PROTOCOL, StateFlags::all(), ExtensionFlags::empty());
        assert!(diag.inet(request).is_err());
    }
}
