//! Objects that CRIU can't make again.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An object that a process uses, and that CRIU can't make again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Object {
    /// A kernel object without a name.
    Kernel {
        /// The kind, for example `io_uring`.
        kind: String,
    },
    /// A socket, described by the numbers of socket(2).
    Socket {
        /// The address family.
        family: i32,
        /// The type.
        kind: i32,
        /// The protocol.
        protocol: i32,
    },
    /// A device.
    Device {
        /// The path of the device file.
        path: String,
    },
    /// An eventfd made with `EFD_SEMAPHORE`. CRIU would make one without that flag.
    Semaphore,
    /// A TCP socket on which the kernel speaks another protocol (`TCP_ULP`). CRIU would make a socket without it.
    Layered,
    /// A pipe made with `O_DIRECT`, which keeps the borders between writes.
    PacketPipe,
    /// A TCP socket. It is in the way only if it is mapped.
    TcpSocket,
    /// A netlink socket with messages that nobody has read.
    UnreadNetlink,
    /// A pseudoterminal with a higher number than CRIU knows.
    Terminal {
        /// The number in `/dev/pts`.
        number: u64,
    },
    /// A queue of mq_overview(7).
    MessageQueue {
        /// The queue's name.
        name: String,
    },
    /// Memory of memfd_secret(2), which no other process can read.
    SecretMemory,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kernel { kind } => write!(f, "a kernel object of type {kind}"),
            Self::Socket { family, kind, protocol } => {
                write!(f, "a socket of address family {family}, type {kind}, protocol {protocol}")
            }
            Self::Device { path } => write!(f, "the device {path}"),
            Self::PacketPipe => f.write_str("a pipe made with O_DIRECT"),
            Self::TcpSocket => f.write_str("a TCP socket"),
            Self::UnreadNetlink => f.write_str("a netlink socket with unread messages"),
            Self::Terminal { number } => {
                write!(f, "the terminal /dev/pts/{number}, whose number is too high")
            }
            Self::MessageQueue { name } => write!(f, "the POSIX message queue {name}"),
            Self::SecretMemory => f.write_str("secret memory (memfd_secret)"),
            Self::Semaphore => f.write_str("an eventfd made with EFD_SEMAPHORE"),
            Self::Layered => {
                f.write_str("a TCP socket with a protocol of the kernel's on top (kTLS or another)")
            }
        }
    }
}

impl Object {
    /// What the user can do about it.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::Kernel { kind } if kind == "io_uring" => {
                "switch io_uring off in the program (for Node.js and libuv: UV_USE_IO_URING=0)"
            }
            Self::Socket { protocol: libc::IPPROTO_MPTCP, .. } => {
                "switch MPTCP off in the program (for Go: GODEBUG=multipathtcp=0)"
            }
            Self::TcpSocket => "switch receiving without a copy (TCP_ZEROCOPY_RECEIVE) off in the program",
            Self::UnreadNetlink => "let the program read the messages, or close the socket",
            Self::Semaphore | Self::PacketPipe => "let the program close it, or make it without that flag",
            Self::Layered => {
                "switch the kernel's TLS off in the program (for nginx: no ssl_conf_command Options KTLS)"
            }
            Self::Kernel { .. }
            | Self::Socket { .. }
            | Self::Device { .. }
            | Self::Terminal { .. }
            | Self::MessageQueue { .. }
            | Self::SecretMemory => "this can't be moved; let the program close it first",
        }
    }
}
