//! Saves most of the fifty getsockopt(2) calls per TCP connection. A server's connections are
//! alike, and an option is the same as the first connection's if the member that stores it is.

use std::sync::OnceLock;

use dray_inspect::verify::{Socket, SocketOption};
use dray_process::kernel::KernelStruct;

use super::socket::RawSocket;
use crate::error::Result;

/// Members of a struct, and the options that they store. If the kernel lacks a member, those are
/// read.
type Storage = &'static [(&'static str, &'static [&'static str])];

const IN_SOCK: Storage = &[
    ("__sk_common.skc_flags", &["SO_DONTROUTE", "SO_BROADCAST", "SO_KEEPALIVE"]),
    ("__sk_common.skc_flags", &["SO_OOBINLINE", "SO_TIMESTAMP", "SO_TIMESTAMPNS"]),
    ("__sk_common.skc_flags", &["SO_RXQ_OVFL", "SO_LOCK_FILTER", "SO_SELECT_ERR_QUEUE"]),
    ("__sk_common.skc_flags", &["SO_ZEROCOPY", "SO_RCVMARK"]),
    ("__sk_common.skc_bound_dev_if", &["SO_BINDTOIFINDEX"]),
    ("__sk_common.skc_reuse", &["SO_REUSEADDR"]),
    ("__sk_common.skc_reuseport", &["SO_REUSEPORT"]),
    ("sk_ll_usec", &["SO_BUSY_POLL"]),
    ("sk_mark", &["SO_MARK"]),
    ("sk_max_pacing_rate", &["SO_MAX_PACING_RATE"]),
    ("sk_no_check_tx", &["SO_NO_CHECK"]),
    ("sk_peek_off", &["SO_PEEK_OFF"]),
    ("sk_priority", &["SO_PRIORITY"]),
    ("sk_rcvlowat", &["SO_RCVLOWAT"]),
    ("sk_rcvtimeo", &["SO_RCVTIMEO"]),
    ("sk_sndtimeo", &["SO_SNDTIMEO"]),
    ("sk_tsflags", &["SO_TIMESTAMPING"]),
    ("sk_userlocks", &["SO_BUF_LOCK"]),
];
const IN_TCP_SOCK: Storage = &[
    ("inet_conn.icsk_inet.inet_flags", &["IP_RECVERR", "IP_FREEBIND", "IP_TRANSPARENT"]),
    ("inet_conn.icsk_inet.inet_flags", &["IP_BIND_ADDRESS_NO_PORT", "IP_PKTINFO"]),
    ("inet_conn.icsk_inet.min_ttl", &["IP_MINTTL"]),
    ("inet_conn.icsk_inet.pmtudisc", &["IP_MTU_DISCOVER"]),
    ("inet_conn.icsk_inet.tos", &["IP_TOS"]),
    ("inet_conn.icsk_inet.uc_ttl", &["IP_TTL"]),
    ("inet_conn.icsk_syn_retries", &["TCP_SYNCNT"]),
    ("inet_conn.icsk_user_timeout", &["TCP_USER_TIMEOUT"]),
    ("keepalive_intvl", &["TCP_KEEPINTVL"]),
    ("keepalive_probes", &["TCP_KEEPCNT"]),
    ("keepalive_time", &["TCP_KEEPIDLE"]),
    ("linger2", &["TCP_LINGER2"]),
    ("nonagle", &["TCP_NODELAY", "TCP_CORK"]),
    ("notsent_lowat", &["TCP_NOTSENT_LOWAT"]),
    ("recvmsg_inq", &["TCP_INQ"]),
    ("tcp_tx_delay", &["TCP_TX_DELAY"]),
    ("thin_lto", &["TCP_THIN_LINEAR_TIMEOUTS"]),
];

#[derive(Default)]
pub(super) struct OptionCache(OnceLock<FirstConnection>);

struct FirstConnection {
    members: Vec<Option<u64>>,
    options: Vec<SocketOption>,
}

impl OptionCache {
    pub(super) fn options(
        &self,
        connection: &Socket<'_>,
        raw: &RawSocket,
    ) -> Result<Vec<SocketOption>> {
        let tcp = raw.read_as("tcp_sock")?;
        let members: Vec<_> = values(&raw.sock, IN_SOCK).chain(values(&tcp, IN_TCP_SOCK)).collect();
        let first = self.0.get_or_init(|| FirstConnection {
            members: members.clone(),
            options: connection.options(),
        });

        let mut same = Vec::new();
        for (index, (_, names)) in IN_SOCK.iter().chain(IN_TCP_SOCK).enumerate() {
            if members[index].is_some() && members[index] == first.members[index] {
                same.extend_from_slice(names);
            }
        }
        Ok(connection.options_like(&first.options, &same))
    }
}

fn values(of: &KernelStruct, storage: Storage) -> impl Iterator<Item = Option<u64>> {
    storage.iter().map(|(member, _)| of.get(member).ok())
}
