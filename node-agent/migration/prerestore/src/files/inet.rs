//! TCP and UDP sockets (ip(7), ipv6(7)). Unread datagrams are dropped, as a network might drop
//! them.
//!
//! The *copy* is the container that is being built on the migration's target. Restoring makes no
//! system calls itself: `call!` appends each to a [`Script`], which the copy runs later.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use dray_process::kernel::is_urgent_data_unacknowledged;
use serde::{Deserialize, Serialize};

use super::Stage;
use super::socket::{
    BUFFER_BYTES_MAX, CLOSED, ESTABLISHED, LISTENING, RawSocket, SO_BUF_LOCK, encode,
    require_unset, resize_buffers, set_flag,
};
use super::socket_settings::Settings;
use super::survey::RawFile;
use super::tcp::{self, Connection, SYN_SENT};
use crate::error::{Result, Unsupported, require};
use crate::script::{Script, call};

/// The options that restoring a socket changes, or that would keep its queue from filling.
const SET_LAST: [(i32, i32); 5] = [
    (libc::SOL_SOCKET, libc::SO_REUSEPORT),
    (libc::SOL_SOCKET, libc::SO_REUSEADDR),
    (libc::SOL_SOCKET, libc::SO_DONTROUTE),
    (libc::SOL_SOCKET, SO_BUF_LOCK),
    (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT),
];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InetSocket {
    local: SocketAddr,
    role: Role,
    /// Whether `SO_REUSEPORT` is set, or was when the socket got its port.
    shares_port: bool,
    settings: Settings,
    /// The sizes of the send and the receive buffer, unless those of a new socket will do.
    buffers: Option<[u32; 2]>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Role {
    Udp {
        peer: Option<SocketAddr>,
    },
    Unconnected,
    Listener {
        backlog: u32,
    },
    Connection(Connection),
    /// A connection that both sides have closed, and that has nothing left to read.
    Finished {
        /// Has no port if there never was a connection, so that the socket can try again.
        peer: SocketAddr,
        /// Whether the task has yet to see `ECONNRESET`.
        is_reset: bool,
    },
    Connecting {
        peer: SocketAddr,
        sequence: u32,
    },
}

impl InetSocket {
    /// Reads a TCP or UDP socket. Fails if it is in a state that the copy can't recreate.
    pub(super) fn read(socket: &RawSocket, raw: &RawFile<'_>) -> Result<Self> {
        /// `RCV_SHUTDOWN | SEND_SHUTDOWN`, which the kernel sets when a connection ends.
        const BOTH_WAYS: u8 = 0b11;

        let sock = &socket.sock;
        let fd = raw.duplicate()?;
        let settings = Settings::read(socket, &fd, raw)?;
        let [mut local, peer] = addresses(socket)?;

        let pending_error: i32 = sock.get("sk_err")?;
        let role = match (socket.kind, socket.state) {
            (libc::SOCK_DGRAM, state) => Role::Udp { peer: (state == ESTABLISHED).then_some(peer) },
            (_, CLOSED) if sock.get::<u8>("sk_shutdown")? == BOTH_WAYS => {
                // The connection has ended and the socket is no longer bound, but getsockname(2)
                // still shows the old port, from `inet_sport`. The copy must show that port too.
                local.set_port(u16::from_be(socket.read_as("inet_sock")?.get("inet_sport")?));
                Role::read_finished(socket, peer, pending_error)?
            }
            (_, SYN_SENT) => Role::Connecting { peer, sequence: tcp::initial_sequence(socket)? },
            (_, CLOSED) => Role::Unconnected,
            (_, LISTENING) => Role::Listener { backlog: socket.backlog()? },
            _ => Role::Connection(Connection::read(socket, &fd, [local, peer], raw.survey)?),
        };

        require(role.can_restore_error(pending_error), Unsupported::SocketFeature("sk_err"))?;
        let has_chosen_buffers = socket.has_chosen_buffers()?;
        role.check_queues_and_shutdown_restorable(socket, &fd)?;

        // Record the buffer sizes only if those of a new socket won't do: the task has set its own,
        // or the connection's queued data or receive window might not fit.
        let may_need_larger_buffers =
            matches!(&role, Role::Connection(connection) if connection.is_busy());
        let shares_port =
            sock.is_set("sk_reuseport_cb")? || sock.is_set("__sk_common.skc_reuseport")?;
        let buffers = (has_chosen_buffers || may_need_larger_buffers).then_some(socket.buffers()?);
        Ok(Self { local, role, shares_port, settings, buffers })
    }

    pub(super) fn stage(&self) -> Stage {
        match self.role {
            Role::Listener { .. } => Stage::Listeners,
            Role::Finished { .. } => Stage::FinishedConnections,
            Role::Connection(_) => Stage::Connections,
            _ => Stage::First,
        }
    }

    /// Creates the socket as `fd`, without letting it send to its peer. [`Self::activate`]
    /// completes it. `spare_fd` is the lowest free descriptor.
    pub(super) fn create(&self, fd: i32, spare_fd: i32, script: &mut Script) -> Result<()> {
        let family = if self.local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let kind = if matches!(self.role, Role::Udp { .. }) {
            libc::SOCK_DGRAM
        } else {
            libc::SOCK_STREAM
        };
        call!(script, socket(family, kind | libc::SOCK_NONBLOCK, 0)).returning(fd);
        self.settings.owner.restore(fd, script);
        // `activate` sets the `SET_LAST` options, which the steps below would overwrite or be
        // hindered by.
        self.settings.set_options(fd, |option| !SET_LAST.contains(&option), script)?;

        match &self.role {
            Role::Connection(connection) => self.repair_connection(connection, fd, script)?,
            Role::Finished { peer, is_reset } => {
                // Recreate an ended connection by connecting in repair mode and faking a reset from
                // the peer. Skip that if there never was a connection, which port zero marks.
                if peer.port() != 0 {
                    tcp::reset(fd, [self.local, *peer], spare_fd, script)?;
                }
                if !*is_reset {
                    // The faked reset leaves `ECONNRESET` pending, which the original socket
                    // doesn't have.
                    clear_pending_error(fd, script);
                }
                call!(script, shutdown(fd, libc::SHUT_RDWR)).tolerating(libc::ENOTCONN);
            }
            Role::Listener { backlog } => {
                self.restore_binding(fd, script)?;
                call!(script, listen(fd, *backlog));
            }
            Role::Udp { peer: Some(peer) } => {
                self.restore_binding(fd, script)?;
                let address = encode(*peer);
                call!(script, connect(fd, &address[..], address.len()));
            }
            Role::Udp { peer: None } | Role::Unconnected | Role::Connecting { .. } => {
                self.restore_binding(fd, script)?;
            }
        }

        Ok(())
    }

    fn repair_connection(
        &self,
        connection: &Connection,
        fd: i32,
        script: &mut Script,
    ) -> Result<()> {
        // The buffers are as large as possible for now, so that the queued data fits.
        resize_buffers(fd, self.buffers.map(|_| [BUFFER_BYTES_MAX; 2]), script)?;
        connection.repair(fd, self.local, script)?;

        // The receive buffer gets its real size at once. A peer inside the task may resume first,
        // and must not find more space than there was.
        let sizes = self.buffers.map(|[_, receive_bytes]| [BUFFER_BYTES_MAX, receive_bytes]);
        resize_buffers(fd, sizes, script)
    }

    /// Binds the socket, if the original was bound. The task may have changed the options that once
    /// allowed this.
    fn restore_binding(&self, fd: i32, script: &mut Script) -> Result<()> {
        const FREEBIND: (i32, i32) = (libc::IPPROTO_IP, libc::IP_FREEBIND);

        if self.local.port() == 0 && self.local.ip().is_unspecified() {
            return Ok(());
        }

        set_flag(fd, (libc::SOL_SOCKET, libc::SO_REUSEADDR), true, script);
        set_flag(fd, (libc::SOL_SOCKET, libc::SO_REUSEPORT), self.shares_port, script);
        set_flag(fd, FREEBIND, true, script);

        let local = encode(self.local);
        call!(script, bind(fd, &local[..], local.len()));
        set_flag(fd, FREEBIND, false, script);

        self.settings.set_options(fd, |option| option == FREEBIND, script)
    }

    /// Lets a connection send, now that a peer inside the task exists too. `spare_fd` is the lowest
    /// free one.
    pub(super) fn activate(&self, fd: i32, spare_fd: i32, script: &mut Script) -> Result<()> {
        if let Role::Connection(connection) = &self.role {
            connection.resume(fd, self.local, spare_fd, script)?;
        }
        if let Role::Connecting { peer, sequence } = self.role {
            tcp::connect(fd, peer, sequence, script);
        }

        resize_buffers(fd, self.buffers, script)?;
        self.settings.set_options(fd, |option| SET_LAST.contains(&option), script)
    }
}

impl Role {
    /// Reads the role of a TCP socket whose connection has ended, or was refused. `error` is its
    /// pending errno, or zero.
    fn read_finished(socket: &RawSocket, mut peer: SocketAddr, error: i32) -> Result<Self> {
        // Port zero marks a socket that never had a connection. The copy recreates an error by
        // resetting the connection, so such a socket must have no error pending.
        if tcp::was_refused(socket)? {
            peer.set_port(0);
        }
        require(peer.port() != 0 || error == 0, Unsupported::SocketFeature("sk_err"))?;

        Ok(Self::Finished { peer, is_reset: error == libc::ECONNRESET })
    }

    /// Of the pending errors, only a reset can be recreated. `EPIPE` needn't be, because a finished
    /// connection fails each write with it anyway.
    fn can_restore_error(&self, error: i32) -> bool {
        let is_finished = matches!(self, Self::Finished { .. });
        error == 0 || (is_finished && matches!(error, libc::ECONNRESET | libc::EPIPE))
    }

    /// Fails for what only an open connection is restored with: unread TCP data, or a partial
    /// shutdown. Also fails if clients wait for accept(2).
    fn check_queues_and_shutdown_restorable(&self, socket: &RawSocket, fd: &OwnedFd) -> Result<()> {
        match self {
            Self::Connection(_) => Ok(()),
            Self::Finished { .. } => {
                require(rustix::io::ioctl_fionread(fd)? == 0, Unsupported::TcpState(CLOSED))
            }
            _ => require_unset(&socket.sock, &["sk_shutdown", "sk_ack_backlog"]),
        }
    }
}

/// Reading `SO_ERROR` clears it.
fn clear_pending_error(fd: i32, script: &mut Script) {
    call!(script, getsockopt(fd, libc::SOL_SOCKET, libc::SO_ERROR, [0_u32], [4_u32]));
}

/// Fails if a socket uses a feature that the copy can't recreate. Each feature shows as a nonzero
/// member of one of the kernel's structs.
pub(super) fn check_features(socket: &RawSocket) -> Result<()> {
    let inet = socket.read_as("inet_sock")?;
    // Multicast groups and IP options.
    require_unset(&inet, &["mc_list"])?;
    if inet.is_set("inet_opt")? {
        require_unset(&inet.follow("inet_opt", "ip_options_rcu")?, &["opt.optlen"])?;
    }

    // IPv6 options, and multicast and anycast groups.
    if socket.family == libc::AF_INET6 {
        require_unset(
            &inet.follow("pinet6", "ipv6_pinfo")?,
            &["opt", "ipv6_mc_list", "ipv6_ac_list"],
        )?;
    }

    // A BPF program that chooses among the sockets that share a port.
    if socket.sock.is_set("sk_reuseport_cb")? {
        require_unset(&socket.sock.follow("sk_reuseport_cb", "sock_reuseport")?, &["prog"])?;
    }
    // Corked UDP data. The remaining checks apply only to TCP.
    if socket.kind == libc::SOCK_DGRAM {
        return require_unset(&socket.sock, &["sk_write_queue.qlen"]);
    }

    let tcp = socket.read_as("tcp_sock")?;
    // TCP authentication keys. A kernel that is built without MD5 signatures or TCP-AO lacks that
    // member, so check only those that exist.
    let key_members: Vec<_> =
        ["md5sig_info", "ao_info"].into_iter().filter(|member| tcp.has_member(member)).collect();
    require_unset(&tcp, &key_members)?;

    // Urgent data that the peer hasn't acknowledged would be sent again as ordinary data.
    let is_urgent = is_urgent_data_unacknowledged(tcp.get("snd_up")?, tcp.get("snd_una")?);
    require(!is_urgent, Unsupported::SocketFeature("snd_up"))?;

    // An upper layer protocol such as kTLS, and urgent data that has arrived.
    require_unset(&tcp, &["inet_conn.icsk_ulp_ops", "urg_data"])
}

/// Returns the local and the remote address. getpeername(2) may show a service's address instead.
fn addresses(socket: &RawSocket) -> io::Result<[SocketAddr; 2]> {
    let local = ip_field(socket, "__sk_common.skc_rcv_saddr", "__sk_common.skc_v6_rcv_saddr")?;
    let peer = ip_field(socket, "__sk_common.skc_daddr", "__sk_common.skc_v6_daddr")?;

    let sock = &socket.sock;
    Ok([
        SocketAddr::new(local, sock.get("__sk_common.skc_num")?),
        SocketAddr::new(peer, u16::from_be(sock.get("__sk_common.skc_dport")?)),
    ])
}

/// Reads an address from the field `v4` or `v6` of a socket, depending on its family.
fn ip_field(
    RawSocket { sock, family, .. }: &RawSocket,
    v4: &'static str,
    v6: &'static str,
) -> io::Result<IpAddr> {
    if *family == libc::AF_INET {
        return Ok(sock.get::<u32>(v4)?.to_ne_bytes().into());
    }
    Ok(<[u8; 16]>::try_from(sock.bytes(v6)?).map_err(io::Error::other)?.into())
}
