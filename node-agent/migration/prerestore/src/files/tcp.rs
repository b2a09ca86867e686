//! TCP connections, which the target recreates in repair mode (`TCP_REPAIR` in linux/tcp.h).
//!
//! Repair mode knows only established connections. One that is closing is restored as it was before
//! its FINs, and then sends or receives them again.
//!
//! The functions that take a [`Script`] make no system calls themselves. They append the calls to
//! the script, which the target later runs in the restored process.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use dray_fixups::sockets::is_within_task;
use dray_process::kernel::KernelStruct;
use dray_process::sys::socket as options;
use libc::{
    IPPROTO_TCP, TCP_MAXSEG, TCP_QUEUE_SEQ, TCP_REPAIR, TCP_REPAIR_OPTIONS, TCP_REPAIR_QUEUE,
    TCP_REPAIR_WINDOW, TCP_TIMESTAMP,
};
use rustix::net::sockopt::{set_socket_reuseaddr, socket_reuseaddr};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::segment::{FIN_AND_ACK, RESET, Segment};
use super::socket::{ESTABLISHED, RawSocket, encode, peek, send, set_flag, unread_bytes};
use super::survey::Survey;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};

pub(super) const SYN_SENT: u8 = 2;
const FIN_WAIT_1: u8 = 4;
const FIN_WAIT_2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;

const REPAIR_ON: u32 = 1;
const REPAIR_OFF_WITH_PROBE: u32 = 0;
const REPAIR_OFF: u32 = u32::MAX;
const RECEIVE_QUEUE: u32 = 1;
const SEND_QUEUE: u32 = 2;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Connection {
    peer: SocketAddr,
    negotiated: Negotiated,
    /// The fields of `struct tcp_repair_window`.
    window: [u32; 5],
    incoming: Incoming,
    outgoing: Outgoing,
}

/// The options of the handshake.
#[derive(Debug, Serialize, Deserialize)]
struct Negotiated {
    segment_bytes: u32,
    has_selective_acks: bool,
    /// The peer's and the socket's own.
    window_scales: Option<[u8; 2]>,
    timestamp: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Incoming {
    /// The sequence number after `unread`.
    end: u32,
    unread: ByteBuf,
    has_fin: bool,
    /// Set by a FIN or by `SHUT_RD`.
    is_shut_down: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Outgoing {
    /// The sequence number of `unacknowledged`, which `unsent` follows.
    start: u32,
    unacknowledged: ByteBuf,
    unsent: ByteBuf,
    fin: Fin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Fin {
    None,
    Queued,
    Sent,
}

impl Connection {
    /// Reads an open or closing connection with its queued data. `fd` is the agent's duplicate of
    /// the socket.
    pub(super) fn read(
        socket: &RawSocket,
        fd: &OwnedFd,
        [local, peer]: [SocketAddr; 2],
        survey: &Survey<'_>,
    ) -> Result<Self> {
        // TCP goes on while the task is frozen. If both ends are in the task, stop their traffic,
        // or data could move between the reading of one end and that of the other.
        if is_within_task(local, peer) {
            survey.block_loopback()?;
        }

        let tcp = socket.read_as("tcp_sock")?;
        let state: u8 = tcp.get("inet_conn.icsk_inet.sk.__sk_common.skc_state")?;
        let has_own_fin = matches!(state, FIN_WAIT_1 | FIN_WAIT_2 | LAST_ACK | CLOSING);
        let has_peer_fin = matches!(state, CLOSE_WAIT | LAST_ACK | CLOSING);
        require(state == ESTABLISHED || has_own_fin || has_peer_fin, Unsupported::TcpState(state))?;
        // Replaying the peer's FIN takes an IPv4 option. See `receive_fin`.
        require(!has_peer_fin || peer.ip().to_canonical().is_ipv4(), Unsupported::TcpState(state))?;

        let incoming = Incoming::read(socket, &tcp, fd, has_peer_fin)?;
        let window = read_window(&tcp, &incoming)?;
        let outgoing = Outgoing::read(&tcp, fd, has_own_fin)?;

        // A packet that arrived while the queues were read would make them disagree with the
        // sequence numbers in `tcp`. So read the numbers again, and give up if more data has been
        // received (`rcv_nxt`) or acknowledged (`snd_una`).
        if !incoming.unread.is_empty() || !outgoing.is_empty() {
            let reread = socket.read_as("tcp_sock")?;
            for member in ["rcv_nxt", "snd_una"] {
                require(reread.bytes(member)? == tcp.bytes(member)?, Unsupported::TcpState(state))?;
            }
        }
        Ok(Self { peer, negotiated: Negotiated::read(&tcp, fd)?, window, incoming, outgoing })
    }

    /// Returns whether the buffers of a new socket might be too small.
    pub(super) fn is_busy(&self) -> bool {
        let [.., receive_window, _] = self.window;
        let queued = self.incoming.unread.len()
            + self.outgoing.unacknowledged.len()
            + self.outgoing.unsent.len();
        queued > 4 << 10 || receive_window > 128 << 10
    }

    /// Connects a new socket, which sends nothing yet.
    pub(super) fn repair(&self, fd: i32, local: SocketAddr, script: &mut Script) -> Result<()> {
        let Self { incoming, outgoing, .. } = self;
        let unread_bytes =
            u32::try_from(incoming.unread.len()).map_err(|_| Error::Invalid("queue"))?;

        set_tcp_option(fd, TCP_REPAIR, [REPAIR_ON], script);
        set_tcp_option(fd, TCP_REPAIR_QUEUE, [SEND_QUEUE], script);
        set_tcp_option(fd, TCP_QUEUE_SEQ, [outgoing.start], script);
        set_tcp_option(fd, TCP_REPAIR_QUEUE, [RECEIVE_QUEUE], script);
        set_tcp_option(fd, TCP_QUEUE_SEQ, [incoming.end.wrapping_sub(unread_bytes)], script);

        // Without a handshake, the socket would settle for segments of 536 bytes.
        set_tcp_option(fd, TCP_MAXSEG, [self.negotiated.segment_bytes.clamp(88, 32767)], script);
        connect_in_repair(fd, [local, self.peer], script);
        self.negotiated.restore(fd, script);

        send(fd, &incoming.unread, script);
        set_tcp_option(fd, TCP_REPAIR_WINDOW, self.window, script);
        Ok(())
    }

    /// Takes a connection from [`Self::repair`] out of repair mode, and replays its outgoing data
    /// and its FINs. `spare_fd` is the lowest free descriptor.
    pub(super) fn resume(
        &self,
        fd: i32,
        local: SocketAddr,
        spare_fd: i32,
        script: &mut Script,
    ) -> Result<()> {
        let Self { incoming, outgoing, .. } = self;

        if incoming.has_fin {
            self.receive_fin(fd, local, spare_fd, script)?;
        }

        // In repair mode, data and a FIN are queued as if they had been sent already.
        if !outgoing.unacknowledged.is_empty() || outgoing.fin == Fin::Sent {
            set_tcp_option(fd, TCP_REPAIR_QUEUE, [SEND_QUEUE], script);
            send(fd, &outgoing.unacknowledged, script);
        }
        if outgoing.fin == Fin::Sent {
            call!(script, shutdown(fd, libc::SHUT_WR));
        }

        // The peer's answer to a window probe restarts a transfer. An idle connection needs none.
        let repair_off = if outgoing.is_empty() { REPAIR_OFF } else { REPAIR_OFF_WITH_PROBE };
        set_tcp_option(fd, TCP_REPAIR, [repair_off], script);

        // What the original hadn't sent yet is now sent the ordinary way.
        send(fd, &outgoing.unsent, script);
        if outgoing.fin == Fin::Queued {
            call!(script, shutdown(fd, libc::SHUT_WR));
        }

        // A FIN from the peer shuts down the receiving side, and has been replayed above. If that
        // side is shut down without a FIN, the task did it, so repeat the task's call.
        if incoming.is_shut_down && !incoming.has_fin {
            call!(script, shutdown(fd, libc::SHUT_RD));
        }
        Ok(())
    }

    /// Replays the peer's FIN, by sending the socket a forged segment.
    ///
    /// The socket's ACK must not get out, because a peer that is gone would answer with a reset. So
    /// meanwhile the socket has a source route (RFC 791) that leads nowhere.
    fn receive_fin(
        &self,
        fd: i32,
        local: SocketAddr,
        spare_fd: i32,
        script: &mut Script,
    ) -> Result<()> {
        /// The IP option for a strict source route via 240.0.0.1, padded to eight bytes.
        const VIA_RESERVED_ADDRESS: &[u8] = &[137, 7, 4, 240, 0, 0, 1, 0];

        let set_route = |route: &[u8], script: &mut Script| {
            call!(script, setsockopt(fd, libc::IPPROTO_IP, libc::IP_OPTIONS, route, route.len()));
            // Setting `SO_DONTROUTE` also drops the socket's cached route, so that the changed
            // source route takes effect.
            set_flag(fd, (libc::SOL_SOCKET, libc::SO_DONTROUTE), !route.is_empty(), script);
        };

        // The forged segment announces the window that the peer has last announced. A TCP header
        // has the window shifted right by the peer's scale, which RFC 7323 limits to 14.
        let scale = self.negotiated.window_scales.map_or(0, |[peer, _]| peer.min(14));
        let [_, send_window, ..] = self.window;
        let fin = Segment {
            from: self.peer,
            to: local,
            sequence: self.incoming.end,
            acknowledged: self.outgoing.start,
            flags: FIN_AND_ACK,
            window: u16::try_from(send_window >> scale).unwrap_or(u16::MAX),
        };

        set_route(VIA_RESERVED_ADDRESS, script);
        // The FIN is sent twice. The duplicate is acknowledged at once, which cancels the delayed
        // ACK that would otherwise leave after the route is back.
        let copies = 2;
        fin.send(copies, spare_fd, script)?;
        set_route(&[], script);
        Ok(())
    }
}

impl Negotiated {
    fn read(tcp: &KernelStruct, fd: &OwnedFd) -> Result<Self> {
        let mut clock = [0; 4];
        options::get(fd.as_fd(), (IPPROTO_TCP, TCP_TIMESTAMP), &mut clock)?;
        // The lowest bit is a flag, so the clock may have been rounded down.
        let timestamp = u32::from_ne_bytes(clock).wrapping_add(2) & !1;

        let scales = [tcp.get("rx_opt.snd_wscale")?, tcp.get("rx_opt.rcv_wscale")?];
        Ok(Self {
            segment_bytes: tcp.get("rx_opt.mss_clamp")?,
            has_selective_acks: tcp.is_set("rx_opt.sack_ok")?,
            window_scales: tcp.is_set("rx_opt.wscale_ok")?.then_some(scales),
            timestamp: tcp.is_set("rx_opt.tstamp_ok")?.then_some(timestamp),
        })
    }

    fn restore(&self, fd: i32, script: &mut Script) {
        const SEGMENT_SIZE: u32 = 2;
        const WINDOW_SCALE: u32 = 3;
        const SELECTIVE_ACKS: u32 = 4;
        const TIMESTAMPS: u32 = 8;

        let [peer, own] = self.window_scales.unwrap_or_default().map(u32::from);
        let mut options = vec![SEGMENT_SIZE, self.segment_bytes, WINDOW_SCALE, peer | own << 16];
        if self.has_selective_acks {
            options.extend([SELECTIVE_ACKS, 0]);
        }
        if let Some(timestamp) = self.timestamp {
            options.extend([TIMESTAMPS, 0]);
            set_tcp_option(fd, TCP_TIMESTAMP, [timestamp], script);
        }

        let options: Vec<u8> = options.into_iter().flat_map(u32::to_ne_bytes).collect();
        call!(script, setsockopt(fd, IPPROTO_TCP, TCP_REPAIR_OPTIONS, &options[..], options.len()));
    }
}

impl Incoming {
    fn read(socket: &RawSocket, tcp: &KernelStruct, fd: &OwnedFd, has_fin: bool) -> Result<Self> {
        const RCV_SHUTDOWN: u8 = 1;

        let next_expected: u32 = tcp.get("rcv_nxt")?;
        let next_to_read: u32 = tcp.get("copied_seq")?;
        let unread =
            if next_to_read == next_expected { ByteBuf::new() } else { unread_bytes(fd)?.into() };

        Ok(Self {
            // A FIN takes up one sequence number.
            end: next_expected.wrapping_sub(has_fin.into()),
            unread,
            has_fin,
            is_shut_down: socket.sock.get::<u8>("sk_shutdown")? & RCV_SHUTDOWN != 0,
        })
    }
}

impl Outgoing {
    fn read(tcp: &KernelStruct, fd: &OwnedFd, has_fin: bool) -> Result<Self> {
        let written: u32 = tcp.get("write_seq")?;
        let next = tcp.get("snd_nxt")?;
        let end = written.wrapping_sub(has_fin.into());
        let start = earlier(tcp.get("snd_una")?, end);

        let mut unacknowledged = read_send_queue(fd, end.wrapping_sub(start) as usize)?;
        let sent_bytes = earlier(next, end).wrapping_sub(start) as usize;
        let unsent = unacknowledged.split_off(sent_bytes.min(unacknowledged.len()));

        let fin = match has_fin {
            false => Fin::None,
            true if next == written => Fin::Sent,
            true => Fin::Queued,
        };
        Ok(Self { start, unacknowledged: unacknowledged.into(), unsent: unsent.into(), fin })
    }

    fn is_empty(&self) -> bool {
        self.unacknowledged.is_empty() && self.unsent.is_empty()
    }
}

/// Reads the fields of `struct tcp_repair_window`. They are clamped, because the kernel checks them
/// against each other and against the connection before its FIN.
fn read_window(tcp: &KernelStruct, incoming: &Incoming) -> Result<[u32; 5]> {
    Ok([
        earlier(tcp.get("snd_wl1")?, incoming.end),
        tcp.get("snd_wnd")?,
        tcp.get::<u32>("max_window")?.max(tcp.get("snd_wnd")?),
        // A closed window wouldn't take the FIN.
        tcp.get::<u32>("rcv_wnd")? + u32::from(incoming.has_fin),
        earlier(tcp.get("rcv_wup")?, incoming.end),
    ])
}

/// Returns the sequence number of a SYN that has no answer yet, and no data (`TCP_FASTOPEN`).
pub(super) fn initial_sequence(socket: &RawSocket) -> Result<u32> {
    let tcp = socket.read_as("tcp_sock")?;
    let sequence: u32 = tcp.get("snd_una")?;
    require(
        tcp.get::<u32>("write_seq")? == sequence.wrapping_add(1),
        Unsupported::TcpState(SYN_SENT),
    )?;
    Ok(sequence)
}

pub(super) fn was_refused(socket: &RawSocket) -> Result<bool> {
    const SS_CONNECTING: u32 = 2;
    let state: u32 = socket.sock.follow("sk_socket", "socket")?.get("state")?;
    Ok(state == SS_CONNECTING && !socket.read_as("tcp_sock")?.is_set("bytes_acked")?)
}

/// Sends a SYN that the peer takes for a repetition of the original's.
pub(super) fn connect(fd: i32, peer: SocketAddr, sequence: u32, script: &mut Script) {
    set_tcp_option(fd, TCP_REPAIR, [REPAIR_ON], script);
    set_tcp_option(fd, TCP_REPAIR_QUEUE, [SEND_QUEUE], script);
    set_tcp_option(fd, TCP_QUEUE_SEQ, [sequence], script);
    set_tcp_option(fd, TCP_REPAIR, [REPAIR_OFF], script);

    let peer = encode(peer);
    call!(script, connect(fd, &peer[..], peer.len())).tolerating(libc::EINPROGRESS);
}

/// Makes a new socket one whose peer has reset the connection. The peer sees nothing of it.
pub(super) fn reset(
    fd: i32,
    [local, peer]: [SocketAddr; 2],
    spare_fd: i32,
    script: &mut Script,
) -> Result<()> {
    /// Generous: the reset is delivered locally, so it normally arrives at once.
    const TIMEOUT_MS: i32 = 1000;

    set_tcp_option(fd, TCP_REPAIR, [REPAIR_ON], script);
    connect_in_repair(fd, [local, peer], script);
    Segment { from: peer, to: local, sequence: 0, acknowledged: 0, flags: RESET, window: 0 }
        .send(1, spare_fd, script)?;
    call!(script, poll([fd.unsigned_abs(), 0], 1, TIMEOUT_MS)).returning(1);
    set_tcp_option(fd, TCP_REPAIR, [REPAIR_OFF], script);
    // Another container may have a listener on this port.
    set_flag(fd, (libc::SOL_SOCKET, libc::SO_REUSEADDR), true, script);
    Ok(())
}

fn connect_in_repair(fd: i32, addresses: [SocketAddr; 2], script: &mut Script) {
    let [local, peer] = addresses.map(encode);
    call!(script, bind(fd, &local[..], local.len()));
    call!(script, connect(fd, &peer[..], peer.len()));
}

/// Reads the last `length` bytes that the task has written. This is the only step that puts the
/// original socket into repair mode.
fn read_send_queue(fd: &OwnedFd, length: usize) -> Result<Vec<u8>> {
    /// The queue's first segment may be partly acknowledged, so peeking can return up to this much
    /// more than `length`.
    const SEGMENT_BYTES_MAX: usize = 64 << 10;
    if length == 0 {
        return Ok(Vec::new());
    }

    let mut queue = in_repair_mode(fd, || {
        set_original_option(fd, TCP_REPAIR_QUEUE, SEND_QUEUE)?;
        peek(fd, length + SEGMENT_BYTES_MAX)
    })?;

    let acknowledged =
        queue.len().checked_sub(length).ok_or(Unsupported::SocketFeature("sk_write_queue"))?;
    Ok(queue.split_off(acknowledged))
}

/// Runs `read` with an original socket in repair mode. The socket leaves that mode even if `read`
/// fails, because the task then goes on using it.
fn in_repair_mode<T>(fd: &OwnedFd, read: impl FnOnce() -> Result<T>) -> Result<T> {
    // Repair mode overwrites `SO_REUSEADDR`.
    let reuses_address = socket_reuseaddr(fd)?;
    set_original_option(fd, TCP_REPAIR, REPAIR_ON)?;

    let result = read();

    set_original_option(fd, TCP_REPAIR, REPAIR_OFF)?;
    set_socket_reuseaddr(fd, reuses_address)?;
    result
}

fn set_original_option(fd: &OwnedFd, option: i32, value: u32) -> Result<()> {
    Ok(options::set(fd.as_fd(), (IPPROTO_TCP, option), &value.to_ne_bytes())?)
}

fn set_tcp_option<const N: usize>(fd: i32, option: i32, value: [u32; N], script: &mut Script) {
    call!(script, setsockopt(fd, IPPROTO_TCP, option, value, size_of_val(&value)));
}

/// Compares sequence numbers, which wrap around.
fn earlier(one: u32, other: u32) -> u32 {
    if one.wrapping_sub(other).cast_signed() < 0 { one } else { other }
}

#[cfg(test)]
mod tests {
    use dray_process::sys::is_in_repair;
    use rustix::net::{AddressFamily, SocketType, socket};

    use super::*;

    #[test]
    fn socket_leaves_repair_mode_after_an_error() {
        const NO_SUCH_QUEUE: u32 = 99;
        let fd = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        set_socket_reuseaddr(&fd, true).unwrap();

        let result =
            in_repair_mode(&fd, || set_original_option(&fd, TCP_REPAIR_QUEUE, NO_SUCH_QUEUE));

        let Err(Error::Os(cause)) = result else { panic!("{result:?}") };
        assert_eq!(cause.raw_os_error(), Some(libc::EINVAL));
        assert!(!is_in_repair(fd.as_fd()).unwrap());
        assert!(socket_reuseaddr(&fd).unwrap());
    }
}
