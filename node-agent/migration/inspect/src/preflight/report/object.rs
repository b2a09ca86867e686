//! Kernel objects that CRIU can't checkpoint and restore.

use serde::{Deserialize, Serialize};

/// A kernel object that a process uses and that CRIU can't checkpoint and restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum UnsupportedObject {
    /// An anonymous inode (`anon_inode:`) of a type that CRIU can't checkpoint.
    #[error("a kernel object of type {kind}")]
    Kernel {
        /// The inode's type, such as `io_uring`.
        kind: String,
    },
    /// An unsupported socket, identified by its socket(2) arguments.
    #[error("a socket of address family {family}, type {kind}, protocol {protocol}")]
    Socket {
        family: i32,
        /// The socket type, such as `SOCK_STREAM`.
        kind: i32,
        protocol: i32,
    },
    /// A device file that CRIU can't reopen or map.
    #[error("the device {path}")]
    Device { path: String },
    /// An eventfd created with `EFD_SEMAPHORE`. CRIU would restore it without that flag.
    #[error("an eventfd created with EFD_SEMAPHORE")]
    Semaphore,
    /// A TCP socket with an upper layer protocol (`TCP_ULP`). CRIU would restore the socket without
    /// that protocol.
    #[error("a TCP socket with an upper layer protocol such as kTLS")]
    TcpUlp,
    /// A pipe created with `O_DIRECT` (packet mode), which preserves write boundaries.
    #[error("a pipe created with O_DIRECT")]
    PacketPipe,
    /// A TCP socket, which blocks a migration only if it is memory-mapped.
    #[error("a TCP socket")]
    TcpSocket,
    /// A netlink socket with unread messages.
    #[error("a netlink socket with unread messages")]
    UnreadNetlink,
    /// A pseudoterminal whose index is higher than CRIU supports.
    #[error("the terminal /dev/pts/{number}, whose number is too high for CRIU")]
    Terminal {
        /// The index under `/dev/pts`.
        number: u64,
    },
    /// A POSIX message queue (mq_overview(7)).
    #[error("the POSIX message queue {name}")]
    MessageQueue { name: String },
    /// Memory from memfd_secret(2), which no other process can read.
    #[error("secret memory (memfd_secret)")]
    SecretMemory,
}

impl UnsupportedObject {
    /// Tells the user how to stop this object from blocking the migration.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::Kernel { kind } if kind == "io_uring" => {
                "disable io_uring in the application (for Node.js and libuv: UV_USE_IO_URING=0)"
            }
            Self::Kernel { kind } if kind == "write lease" => {
                "copying its file, which is deleted or on a tmpfs, would break the lease, so have \
                 the application release it (F_SETLEASE)"
            }
            Self::Socket { protocol: libc::IPPROTO_MPTCP, .. } => {
                "disable MPTCP in the application (for Go: GODEBUG=multipathtcp=0)"
            }
            Self::TcpSocket => {
                "disable zero-copy receive (TCP_ZEROCOPY_RECEIVE) in the application"
            }
            Self::UnreadNetlink => "have the application read the messages or close the socket",
            Self::Semaphore | Self::PacketPipe => {
                "have the application close it or create it without that flag"
            }
            Self::TcpUlp => {
                "disable kernel TLS in the application (for nginx: remove ssl_conf_command \
                 Options KTLS)"
            }
            Self::Kernel { .. }
            | Self::Socket { .. }
            | Self::Device { .. }
            | Self::Terminal { .. }
            | Self::MessageQueue { .. }
            | Self::SecretMemory => {
                "this object cannot be saved, so the application must close it first"
            }
        }
    }
}
