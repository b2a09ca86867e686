//! What all sockets have (socket(7)).

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use dray_process::kernel::KernelStruct;
use libc::{AF_INET, AF_INET6, AF_UNIX, IPPROTO_TCP, IPPROTO_UDP, SOCK_DGRAM, SOCK_STREAM};
use rustix::net::{RecvFlags, recv};

use crate::error::{Error, Result, Unsupported, require};
use crate::script::{CHUNK_BYTES, Script, Step, call};

// All families use TCP's numbers for these states.
pub(super) const ESTABLISHED: u8 = 1;
pub(super) const CLOSED: u8 = 7;
pub(super) const LISTENING: u8 = 10;

pub(super) const SO_BUF_LOCK: i32 = 72;

/// The most that the tracer's privileges give a socket's buffer. Four times the 32 MiB up to which
/// Linux 6.18 tunes a TCP receive buffer by default.
pub(super) const BUFFER_BYTES_MAX: u32 = 128 << 20;

/// A socket of the original, of a type that is supported.
pub(super) struct RawSocket {
    pub(super) sock: KernelStruct,
    pub(super) family: i32,
    pub(super) kind: i32,
    pub(super) state: u8,
    pub(super) protocol: i32,
}

impl RawSocket {
    pub(super) fn read(file: &KernelStruct) -> Result<Self> {
        let sock = file.follow("private_data", "socket")?.follow("sk", "sock")?;
        let family = sock.get("__sk_common.skc_family")?;
        let kind = sock.get("sk_type")?;
        let protocol = sock.get("sk_protocol")?;

        let is_supported = matches!(
            (family, (kind, protocol)),
            (AF_UNIX, _)
                | (AF_INET | AF_INET6, (SOCK_STREAM, IPPROTO_TCP) | (SOCK_DGRAM, IPPROTO_UDP))
        );
        require(is_supported, Unsupported::SocketType { family, kind, protocol })?;
        require_unset(&sock, &["sk_filter"])?;
        Ok(Self { state: sock.get("__sk_common.skc_state")?, sock, family, kind, protocol })
    }

    /// Reads the larger struct that starts with the `struct sock`.
    pub(super) fn read_as(&self, name: &str) -> Result<KernelStruct> {
        Ok(KernelStruct::read(name, self.sock.address())?)
    }

    pub(super) fn has_chosen_buffers(&self) -> Result<bool> {
        /// `SOCK_SNDBUF_LOCK` and `SOCK_RCVBUF_LOCK`.
        const BUFFER_LOCKS: u8 = 0b11;
        Ok(self.sock.get::<u8>("sk_userlocks")? & BUFFER_LOCKS != 0)
    }

    /// Returns the sizes of the send and the receive buffer.
    pub(super) fn buffers(&self) -> Result<[u32; 2]> {
        let sizes = [self.sock.get("sk_sndbuf")?, self.sock.get("sk_rcvbuf")?];
        require(sizes.iter().all(|bytes| *bytes <= BUFFER_BYTES_MAX), Unsupported::Size)?;
        Ok(sizes)
    }

    pub(super) fn backlog(&self) -> Result<u32> {
        Ok(self.sock.get("sk_max_ack_backlog")?)
    }
}

pub(super) fn require_unset(of: &KernelStruct, members: &[&'static str]) -> Result<()> {
    for member in members {
        require(!of.is_set(member)?, Unsupported::SocketFeature(member))?;
    }
    Ok(())
}

/// Returns up to `capacity` queued bytes, which stay queued.
pub(super) fn peek(socket: &OwnedFd, capacity: usize) -> Result<Vec<u8>> {
    let mut data = vec![0; capacity];
    let (length, _) = recv(socket, &mut data[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    data.truncate(length);
    Ok(data)
}

/// Returns all that a stream has received and nobody has read.
pub(super) fn unread_bytes(socket: &OwnedFd) -> Result<Vec<u8>> {
    let length =
        usize::try_from(rustix::io::ioctl_fionread(socket)?).map_err(|_| Unsupported::Size)?;
    let data = if length == 0 { Vec::new() } else { peek(socket, length)? };
    require(data.len() == length, Unsupported::SocketFeature("sk_receive_queue"))?;
    Ok(data)
}

pub(super) fn set_flag(fd: i32, (level, number): (i32, i32), is_on: bool, script: &mut Script) {
    call!(script, setsockopt(fd, level, number, [u32::from(is_on)], size_of::<u32>()));
}

pub(super) fn send(fd: i32, data: &[u8], script: &mut Script) {
    for chunk in data.chunks(CHUNK_BYTES) {
        call!(script, sendto(fd, chunk, chunk.len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL))
            .returning(chunk.len());
    }
}

/// Unlike `SO_SNDBUF`, this isn't capped at the target's `wmem_max`. It changes [`SO_BUF_LOCK`].
pub(super) fn resize_buffers(fd: i32, sizes: Option<[u32; 2]>, script: &mut Script) -> Result<()> {
    if let Some([send_bytes, receive_bytes]) = sizes {
        require(
            send_bytes.max(receive_bytes) <= BUFFER_BYTES_MAX,
            Error::Invalid("socket buffer"),
        )?;
        script.push(Step::ResizeBuffers { fd, send_bytes, receive_bytes });
    }
    Ok(())
}

/// Returns a `struct sockaddr_in` or `struct sockaddr_in6`.
pub(super) fn encode(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&AF_INET.to_le_bytes()[..2], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => {
            [&AF_INET6.to_le_bytes()[..2], &port, &[0; 4], &ip.octets(), &[0; 4]].concat()
        }
    }
}
