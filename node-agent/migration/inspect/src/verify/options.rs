//! Records and restores socket options: socket(7), unix(7), ip(7), ipv6(7), tcp(7), udp(7),
//! netlink(7). CRIU itself preserves about twenty.
//!
//! Only options that differ from a new socket's defaults are recorded, so the target's kernel may
//! lack options that are unused.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::LazyLock;
use std::{fs, io};

use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::sys::socket;
use libc::{
    AF_INET, AF_INET6, IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, IPPROTO_UDP, SOL_NETLINK, SOL_SOCKET,
};
use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};
use serde::{Deserialize, Serialize};

use super::Row;
use super::container::{Process, Side};
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot, join_values};

/// A socket option's name, number and default value as `int`s. An option with an empty default is
/// always recorded.
type OptionSpec = (&'static str, i32, &'static [i32]);

const OFF: &[i32] = &[0];
const ON: &[i32] = &[1];
const ALWAYS: &[i32] = &[];

/// Size of the largest socket option value, a `struct timeval`.
const VALUE_BYTES_MAX: usize = 16;

/// Socket options that can require a capability. They are never reapplied after a restore, because
/// the thread that reapplies options has all capabilities in the container and would bypass that
/// check.
const PRIVILEGED: [&str; 3] = ["SO_MARK", "SO_PRIORITY", "IP_TRANSPARENT"];

/// The only socket option with a string value.
const CONGESTION: &str = "TCP_CONGESTION";

static DEFAULT_CONGESTION: LazyLock<String> = LazyLock::new(|| {
    fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default()
});

/// The arguments of one setsockopt(2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    pub level: i32,
    pub number: i32,
    pub value: Vec<u8>,
}

impl SocketOption {
    /// Returns whether the option is known, and needs no capability.
    pub fn is_unprivileged(&self) -> bool {
        match (self.level, self.number) {
            (IPPROTO_TCP, libc::TCP_CONGESTION) => true,
            (SOL_SOCKET, libc::SO_PRIORITY) => matches!(self.value[..], [0..=6, 0, 0, 0]),
            _ => all_groups()
                .filter(|group| group.level == self.level)
                .flat_map(|group| group.options)
                .any(|(name, number, _)| *number == self.number && !PRIVILEGED.contains(name)),
        }
    }
}

fn all_groups() -> impl Iterator<Item = &'static OptionGroup> {
    [&CHANGED_BY_DUMP].into_iter().chain(&GROUPS)
}

/// Socket options of one level, with a predicate for the sockets that they apply to.
struct OptionGroup {
    level: i32,
    applies: fn(&Socket<'_>) -> bool,
    options: &'static [OptionSpec],
}

/// The socket options that CRIU changes while it dumps a socket.
const CHANGED_BY_DUMP: OptionGroup = OptionGroup {
    level: SOL_SOCKET,
    applies: |_| true,
    options: &[("SO_REUSEADDR", 2, ALWAYS), ("SO_PEEK_OFF", 42, &[-1])],
};

/// The recorded socket options, in the order in which they are reapplied. Order matters: setting a
/// buffer size changes `SO_BUF_LOCK`.
#[rustfmt::skip]
const GROUPS: [OptionGroup; 11] = [
    OptionGroup {
        level: IPPROTO_IP,
        applies: |socket| socket.is_ip(),
        options: &[
            ("IP_TOS", 1, OFF), ("IP_TTL", 2, &[64]), ("IP_MTU_DISCOVER", 10, ON),
            ("IP_RECVERR", 11, OFF), ("IP_FREEBIND", 15, OFF), ("IP_TRANSPARENT", 19, OFF),
            ("IP_MINTTL", 21, OFF), ("IP_BIND_ADDRESS_NO_PORT", 24, OFF),
            ("IP_LOCAL_PORT_RANGE", 51, OFF), ("IP_PKTINFO", 8, OFF),
        ],
    },
    OptionGroup {
        level: IPPROTO_IP,
        applies: |socket| socket.is_ip() && !socket.is_tcp(),
        options: &[
            ("IP_HDRINCL", 3, OFF), ("IP_RECVOPTS", 6, OFF), ("IP_RETOPTS", 7, OFF),
            ("IP_RECVTTL", 12, OFF), ("IP_RECVTOS", 13, OFF), ("IP_RECVORIGDSTADDR", 20, OFF),
            ("IP_CHECKSUM", 23, OFF), ("IP_RECVFRAGSIZE", 25, OFF), ("IP_RECVERR_RFC4884", 26, OFF),
            ("IP_MULTICAST_IF", 32, OFF), ("IP_MULTICAST_TTL", 33, ON),
            ("IP_MULTICAST_LOOP", 34, ON), ("IP_MULTICAST_ALL", 49, ALWAYS),
            ("IP_UNICAST_IF", 50, OFF), ("IP_PASSSEC", 18, OFF),
        ],
    },
    OptionGroup {
        level: IPPROTO_IPV6,
        applies: |socket| socket.family == AF_INET6,
        options: &[
            ("IPV6_UNICAST_HOPS", 16, &[64]), ("IPV6_MTU_DISCOVER", 23, ON),
            ("IPV6_RECVERR", 25, OFF), ("IPV6_V6ONLY", 26, OFF), ("IPV6_TCLASS", 67, OFF),
            ("IPV6_MINHOPCOUNT", 73, OFF),
        ],
    },
    OptionGroup {
        level: IPPROTO_IPV6,
        applies: |socket| socket.family == AF_INET6 && !socket.is_tcp(),
        options: &[
            ("IPV6_FLOWINFO", 11, OFF), ("IPV6_MULTICAST_IF", 17, OFF),
            ("IPV6_MULTICAST_HOPS", 18, ON), ("IPV6_MULTICAST_LOOP", 19, ON),
            ("IPV6_MULTICAST_ALL", 29, ON), ("IPV6_RECVPKTINFO", 49, OFF),
            ("IPV6_RECVHOPLIMIT", 51, OFF), ("IPV6_RECVHOPOPTS", 53, OFF),
            ("IPV6_RECVRTHDR", 56, OFF), ("IPV6_RECVDSTOPTS", 58, OFF),
            ("IPV6_RECVPATHMTU", 60, OFF), ("IPV6_DONTFRAG", 62, OFF), ("IPV6_RECVTCLASS", 66, OFF),
            ("IPV6_RECVORIGDSTADDR", 74, OFF), ("IPV6_UNICAST_IF", 76, OFF),
            ("IPV6_RECVFRAGSIZE", 77, OFF), ("IPV6_2292PKTINFO", 2, OFF),
            ("IPV6_2292HOPOPTS", 3, OFF), ("IPV6_2292DSTOPTS", 4, OFF), ("IPV6_2292RTHDR", 5, OFF),
            ("IPV6_2292HOPLIMIT", 8, OFF), ("IPV6_RECVERR_RFC4884", 31, OFF),
            ("IPV6_FLOWINFO_SEND", 33, OFF),
        ],
    },
    OptionGroup {
        level: IPPROTO_TCP,
        applies: |socket| socket.is_tcp(),
        options: &[
            ("TCP_NODELAY", 1, OFF), ("TCP_CORK", 3, OFF), ("TCP_KEEPIDLE", 4, &[7200]),
            ("TCP_KEEPINTVL", 5, &[75]), ("TCP_KEEPCNT", 6, &[9]), ("TCP_SYNCNT", 7, &[6]),
            ("TCP_LINGER2", 8, &[60]), ("TCP_THIN_LINEAR_TIMEOUTS", 16, OFF),
            ("TCP_USER_TIMEOUT", 18, OFF), ("TCP_NOTSENT_LOWAT", 25, OFF), ("TCP_INQ", 36, OFF),
            ("TCP_TX_DELAY", 37, OFF), ("TCP_RTO_MAX_MS", 44, &[120_000]),
            ("TCP_RTO_MIN_US", 45, &[200_000]), ("TCP_DELACK_MAX_US", 46, &[200_000]),
        ],
    },
    // Listeners only: on a connection, the kernel changes these options or they have already taken
    // effect.
    OptionGroup {
        level: IPPROTO_TCP,
        applies: |socket| socket.is_tcp() && socket.listens,
        options: &[
            ("TCP_MAXSEG", 2, &[536]), ("TCP_DEFER_ACCEPT", 9, OFF), ("TCP_WINDOW_CLAMP", 10, OFF),
            ("TCP_FASTOPEN", 23, OFF), ("TCP_SAVE_SYN", 27, OFF),
            ("TCP_FASTOPEN_NO_COOKIE", 34, OFF),
        ],
    },
    OptionGroup {
        level: IPPROTO_UDP,
        applies: |socket| socket.is_ip() && socket.protocol == IPPROTO_UDP,
        options: &[
            ("UDP_CORK", 1, OFF), ("UDP_NO_CHECK6_TX", 101, OFF), ("UDP_NO_CHECK6_RX", 102, OFF),
            ("UDP_SEGMENT", 103, OFF), ("UDP_GRO", 104, OFF), ("UDP_ENCAP", 100, OFF),
        ],
    },
    OptionGroup {
        level: SOL_NETLINK,
        applies: |socket| socket.family == libc::AF_NETLINK,
        options: &[
            ("NETLINK_PKTINFO", 3, OFF), ("NETLINK_BROADCAST_ERROR", 4, OFF),
            ("NETLINK_NO_ENOBUFS", 5, OFF), ("NETLINK_CAP_ACK", 10, OFF),
            ("NETLINK_EXT_ACK", 11, OFF), ("NETLINK_GET_STRICT_CHK", 12, OFF),
        ],
    },
    OptionGroup {
        level: SOL_SOCKET,
        applies: |socket| socket.family == libc::AF_UNIX,
        options: &[
            ("SO_PASSCRED", 16, OFF), ("SO_PASSSEC", 34, OFF), ("SO_PASSPIDFD", 76, OFF),
            ("SO_PASSRIGHTS", 83, ON),
        ],
    },
    // TCP autotunes its buffer sizes.
    OptionGroup {
        level: SOL_SOCKET,
        applies: |socket| !socket.is_tcp(),
        options: &[
            ("SO_SNDBUF", 7, ALWAYS), ("SO_RCVBUF", 8, ALWAYS), ("SO_TIMESTAMP_NEW", 63, OFF),
            ("SO_TIMESTAMPNS_NEW", 64, OFF), ("SO_RCVPRIORITY", 82, OFF),
        ],
    },
    OptionGroup {
        level: SOL_SOCKET,
        applies: |_| true,
        options: &[
            ("SO_DONTROUTE", 5, OFF), ("SO_BROADCAST", 6, OFF), ("SO_KEEPALIVE", 9, OFF),
            ("SO_OOBINLINE", 10, OFF), ("SO_NO_CHECK", 11, OFF), ("SO_PRIORITY", 12, OFF),
            ("SO_LINGER", 13, &[0; 2]), ("SO_REUSEPORT", 15, ALWAYS), ("SO_RCVLOWAT", 18, ON),
            ("SO_RCVTIMEO", 20, &[0; 4]), ("SO_SNDTIMEO", 21, &[0; 4]), ("SO_TIMESTAMP", 29, OFF),
            ("SO_TIMESTAMPNS", 35, OFF), ("SO_MARK", 36, OFF), ("SO_TIMESTAMPING", 37, OFF),
            ("SO_RXQ_OVFL", 40, OFF), ("SO_LOCK_FILTER", 44, OFF), ("SO_SELECT_ERR_QUEUE", 45, OFF),
            ("SO_BUSY_POLL", 46, OFF), ("SO_MAX_PACING_RATE", 47, &[-1; 2]),
            ("SO_ZEROCOPY", 60, OFF), ("SO_TXTIME", 61, &[0; 2]), ("SO_BINDTOIFINDEX", 62, OFF),
            ("SO_BUF_LOCK", 72, ALWAYS), ("SO_RCVMARK", 75, OFF),
        ],
    },
];

/// A socket descriptor with its family, type, protocol and listening state.
pub struct Socket<'a> {
    pub fd: BorrowedFd<'a>,
    pub family: i32,
    pub kind: i32,
    pub protocol: i32,
    pub listens: bool,
}

impl<'a> Socket<'a> {
    pub(super) fn of(fd: BorrowedFd<'a>) -> io::Result<Self> {
        let number = |option| read(fd, SOL_SOCKET, ("", option, OFF)).map(|value| value[0]);
        let family = number(libc::SO_DOMAIN)?;
        // Netlink treats `SOCK_RAW` and `SOCK_DGRAM` alike, and CRIU always restores `SOCK_RAW`.
        let kind = if family == libc::AF_NETLINK { libc::SOCK_RAW } else { number(libc::SO_TYPE)? };
        Ok(Self {
            fd,
            family,
            kind,
            protocol: number(libc::SO_PROTOCOL)?,
            listens: number(libc::SO_ACCEPTCONN)? != 0,
        })
    }

    /// Returns the options that a new socket needs to become like this one, in order.
    pub fn options(&self) -> Vec<SocketOption> {
        self.options_like(&[], &[])
    }

    /// Returns the options that a new socket needs to become like this one, in order. Those named
    /// in `copied_names` aren't read from this socket, but copied from `other_options`, which is
    /// the result for another socket.
    pub fn options_like(
        &self,
        other_options: &[SocketOption],
        copied_names: &[&str],
    ) -> Vec<SocketOption> {
        let mut options = Vec::new();
        for group in all_groups().filter(|group| (group.applies)(self)) {
            for &spec @ (name, number, _) in group.options {
                if copied_names.contains(&name) {
                    let copied = other_options
                        .iter()
                        .find(|option| option.level == group.level && option.number == number);
                    options.extend(copied.cloned());
                } else if let Some(value) = read_unless_default(self.fd, group.level, spec) {
                    let value = value.into_iter().flat_map(i32::to_ne_bytes).collect();
                    options.push(SocketOption { level: group.level, number, value });
                }
            }
        }

        if let Ok(algorithm) = tcp_congestion(self.fd)
            && algorithm != DEFAULT_CONGESTION.trim()
        {
            options.push(SocketOption {
                level: IPPROTO_TCP,
                number: libc::TCP_CONGESTION,
                value: algorithm.into(),
            });
        }

        options
    }

    pub(super) fn is_ip(&self) -> bool {
        matches!(self.family, AF_INET | AF_INET6)
    }

    pub(super) fn is_tcp(&self) -> bool {
        self.is_ip() && self.kind == libc::SOCK_STREAM
    }
}

/// Records the socket options that CRIU's dump will change, for each socket among `fds`.
pub(super) fn record_changed_by_dump(
    process: Process,
    fds: &[i32],
    into: &mut Snapshot,
) -> io::Result<()> {
    let pidfd = pidfd(process.pid)?;
    for &fd in fds {
        let duplicate = duplicate_fd(&pidfd, fd)?;
        record_group(
            duplicate.as_fd(),
            &CHANGED_BY_DUMP,
            FactSubject::Descriptor(process.id, fd),
            into,
        );
    }
    Ok(())
}

/// Records the options of a socket that CRIU's dump leaves unchanged.
pub(super) fn record(socket: &Socket<'_>, subject: FactSubject, side: Side, into: &mut Snapshot) {
    for group in GROUPS.iter().filter(|group| (group.applies)(socket)) {
        record_group(socket.fd, group, subject, into);
    }

    // A socket that uses the source node's default algorithm didn't choose one, and gets the
    // target's default.
    if let Ok(algorithm) = tcp_congestion(socket.fd)
        && (side == Side::Target || algorithm != DEFAULT_CONGESTION.trim())
    {
        into.record(Row::SocketOptions, subject, Property::Kernel(CONGESTION), algorithm);
    }
}

fn record_group(
    fd: BorrowedFd<'_>,
    group: &OptionGroup,
    subject: FactSubject,
    into: &mut Snapshot,
) {
    for &spec @ (name, ..) in group.options {
        if let Some(value) = read_unless_default(fd, group.level, spec) {
            into.record(Row::SocketOptions, subject, Property::Kernel(name), join_values(value));
        }
    }
}

/// Reads an option, unless it is at its default, or the socket or the kernel lacks it.
fn read_unless_default(
    fd: BorrowedFd<'_>,
    level: i32,
    spec @ (_, _, usual): OptionSpec,
) -> Option<Vec<i32>> {
    read(fd, level, spec).ok().filter(|value| value != usual)
}

/// Reapplies a socket option, unless CRIU has already restored it.
pub(super) fn reapply(fd: BorrowedFd<'_>, fact: &Fact<'_>) -> io::Result<()> {
    let Property::Kernel(name) = fact.property else { return Err(fact.malformed()) };
    if name == CONGESTION {
        return Ok(set_tcp_congestion(fd, fact.value)?);
    }

    let (level, spec) = find_option(name).ok_or_else(|| fact.malformed())?;
    let wanted = fact.list::<i32>()?;
    // This thread has all capabilities in the container, and would bypass the kernel's check for a
    // privileged option.
    if PRIVILEGED.contains(&name) || read(fd, level, spec)? == wanted {
        return Ok(());
    }

    let (_, number, _) = spec;
    let value: Vec<u8> = wanted.into_iter().flat_map(i32::to_ne_bytes).collect();
    socket::set(fd, (level, number), &value)
}

/// Looks up a socket option by name, and returns it with its level.
fn find_option(name: &str) -> Option<(i32, OptionSpec)> {
    all_groups().find_map(|group| {
        let spec = group.options.iter().find(|(known, ..)| *known == name)?;
        Some((group.level, *spec))
    })
}

fn read(fd: BorrowedFd<'_>, level: i32, (_, number, usual): OptionSpec) -> io::Result<Vec<i32>> {
    let bytes = &mut [0; VALUE_BYTES_MAX][..size_of_val(usual).max(size_of::<i32>())];
    socket::get(fd, (level, number), bytes)?;
    let mut value: Vec<i32> = bytes.as_chunks().0.iter().copied().map(i32::from_ne_bytes).collect();
    match (level, number) {
        // On a TCP socket, the two lowest bits (ECN) are managed by TCP.
        (IPPROTO_IP, libc::IP_TOS) | (IPPROTO_IPV6, libc::IPV6_TCLASS)
            if tcp_congestion(fd).is_ok() =>
        {
            value[0] &= !3
        }
        // The kernel reports twice the size that was set.
        (SOL_SOCKET, libc::SO_SNDBUF | libc::SO_RCVBUF) => value[0] /= 2,
        // With lingering off, the socket keeps a linger time that can't be set.
        (SOL_SOCKET, libc::SO_LINGER) if value[0] == 0 => value[1] = 0,
        _ => {}
    }

    Ok(value)
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketType, socket};

    use super::*;

    #[test]
    fn default_options_are_not_recorded() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        for family in [AddressFamily::UNIX, AddressFamily::INET, AddressFamily::INET6] {
            for kind in [SocketType::STREAM, SocketType::DGRAM] {
                let fd = socket(family, kind, None).unwrap();
                let mut noted = Snapshot::default();
                record(
                    &Socket::of(fd.as_fd()).unwrap(),
                    FactSubject::Container,
                    Side::Source,
                    &mut noted,
                );

                let always =
                    ["IP_MULTICAST_ALL", "SO_SNDBUF", "SO_RCVBUF", "SO_REUSEPORT", "SO_BUF_LOCK"]
                        .map(Property::Kernel);
                assert!(
                    noted.facts(Row::SocketOptions).all(|fact| always.contains(&fact.property)),
                    "{noted:?}"
                );

                assert!(noted.facts(Row::SocketOptions).next().is_some());
            }
        }
    }

    /// The options that need no capability and aren't in [`GROUPS`], by level.
    const OTHERS: [(i32, &[i32], &str); 10] = [
        (SOL_SOCKET, &[25, 65, 66, 67], "other names for recorded options"),
        (SOL_SOCKET, &[26, 27, 50, 51, 52, 68], "filters, which pre-restore detects"),
        (SOL_SOCKET, &[14, 41, 43, 53, 80], "without effect on a veth"),
        (SOL_SOCKET, &[49, 73, 74], "hints about the host's CPUs, memory and routes"),
        (IPPROTO_IP, &[4, 5, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47, 48], "detected"),
        (IPPROTO_IPV6, &[6, 20, 21, 27, 28, 42, 43, 44, 45, 46, 47, 48, 57], "detected"),
        (
            IPPROTO_IPV6,
            &[24, 30, 32, 50, 70, 72],
            "about IPv6 routes, and a task has only its loopback",
        ),
        (IPPROTO_IPV6, &[1, 78], "they change the family, and IP_FREEBIND"),
        (
            IPPROTO_TCP,
            &[13, 14, 31, 32, 38, 39, 40],
            "congestion control; keys and kTLS are detected",
        ),
        (
            IPPROTO_TCP,
            &[12, 17, 21, 22, 30, 33],
            "momentary, obsolete, for repair mode, or a hint for Fast Open",
        ),
    ];

    #[test]
    fn every_option_of_the_kernel_is_accounted_for() {
        const NOBODY: u32 = 65534;
        const REFUSALS: [i32; 4] = [libc::ENOPROTOOPT, libc::EOPNOTSUPP, libc::EPERM, libc::EACCES];
        let _is_not_root = rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(NOBODY));

        // The sandbox refuses higher numbers of the first level.
        let levels = [
            (SOL_SOCKET, 83),
            (IPPROTO_IP, 199),
            (IPPROTO_IPV6, 199),
            (IPPROTO_TCP, 199),
            (IPPROTO_UDP, 199),
        ];
        let mut unknown: Vec<_> = levels
            .into_iter()
            .flat_map(|(level, last)| (1..=last).map(move |number| (level, number)))
            .collect();
        for group in all_groups() {
            unknown.retain(|option| {
                !group.options.iter().any(|(_, number, _)| *option == (group.level, *number))
            });
        }
        for (level, numbers, _why) in OTHERS {
            unknown.retain(|option| option.0 != level || !numbers.contains(&option.1));
        }

        for family in [AddressFamily::UNIX, AddressFamily::INET, AddressFamily::INET6] {
            for kind in [SocketType::STREAM, SocketType::DGRAM] {
                let fd = socket(family, kind, None).unwrap();
                for &option in &unknown {
                    let result = socket::set(fd.as_fd(), option, &1_i32.to_ne_bytes());
                    let errno = result.err().and_then(|error| error.raw_os_error());
                    assert!(
                        errno.is_some_and(|errno| REFUSALS.contains(&errno)),
                        "{option:?}: {errno:?}"
                    );
                }
            }
        }
    }
}
