//! Kernel objects that CRIU can't checkpoint and restore.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A kernel object that a process uses and that CRIU can't checkpoint and restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum UnsupportedObject {
    /// An anonymous inode (`anon_inode:`) of a type that CRIU can't checkpoint.
    Kernel {
        /// The inode's type, such as `io_uring`.
        kind: String,
    },
    /// An unsupported socket, identified by its socket(2) arguments.
    Socket {
        family: i32,
        /// The socket type, such as `SOCK_STREAM`.
        kind: i32,
        protocol: i32,
    },
    /// A device file that CRIU can't reopen or map.
    Device { path: String },
    /// An eventfd created with `EFD_SEMAPHORE`. CRIU would restore it without that flag.
    Semaphore,
    /// A TCP socket with an upper layer protocol (`TCP_ULP`). CRIU would restore the socket without that
    /// protocol.
    TcpUlp,
    /// A pipe created with `O_DIRECT` (packet mode), which preserves write boundaries.
    PacketPipe,
    /// A TCP socket, which blocks a migration only if it is memory-mapped.
    TcpSocket,
    /// A netlink socket with unread messages.
    UnreadNetlink,
    /// A pseudoterminal whose index is higher than CRIU supports.
    Terminal {
        /// The index under `/dev/pts`.
        number: u64,
    },
    /// A POSIX message queue (mq_overview(7)).
    MessageQueue { name: String },
    /// Memory from memfd_secret(2), which no other process can read.
    SecretMemory,
}

impl fmt::Display for UnsupportedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kernel { kind } => write!(f, "a kernel object of type {kind}"),
            Self::Socket { family, kind, protocol } => {
                write!(f, "a socket of address family {family}, type {kind}, protocol {protocol}")
            }
            Self::Device { path } => write!(f, "the device {path}"),
            Self::PacketPipe => f.write_str("a pipe created with O_DIRECT"),
            Self::TcpSocket => f.write_str("a TCP socket"),
            Self::UnreadNetlink => f.write_str("a netlink socket with unread messages"),
            Self::Terminal { number } => {
                write!(f, "the terminal /dev/pts/{number}, whose number is too high for CRIU")
            }
            Self::MessageQueue { name } => write!(f, "the POSIX message queue {name}"),
            Self::SecretMemory => f.write_str("secret memory (memfd_secret)"),
            Self::Semaphore => f.write_str("an eventfd created with EFD_SEMAPHORE"),
            Self::TcpUlp => f.write_str("a TCP socket with an upper layer protocol such as kTLS"),
        }
    }
}

impl UnsupportedObject {
    /// Tells the user how to stop this object from blocking the migration.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::Kernel { kind } if kind == "io_uring" => {
                "disable io_uring in the application (for Node.js and libuv: UV_USE_IO_URING=0)"
            }
            Self::Socket { protocol: libc::IPPROTO_MPTCP, .. } => {
                "disable MPTCP in the application (for Go: GODEBUG=multipathtcp=0)"
            }
            Self::TcpSocket => "disable zero-copy receive (TCP_ZEROCOPY_RECEIVE) in the application",
            Self::UnreadNetlink => "have the application read the messages or close the socket",
            Self::Semaphore | Self::PacketPipe => {
                "have the application close it or create it without that flag"
            }
            Self::TcpUlp => {
                "disable kernel TLS in the application (for nginx: remove ssl_conf_command Options KTLS)"
            }
            Self::Kernel { .. }
            | Self::Socket { .. }
            | Self::Device { .. }
            | Self::Terminal { .. }
            | Self::MessageQueue { .. }
            | Self::SecretMemory => "this object cannot be migrated, so the application must close it first",
        }
    }
}
