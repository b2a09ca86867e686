//! Netlink sockets in a container's network namespace, and netlink message framing (netlink(7)).

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use netlink_packet_core::{
    NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};

/// Opens the network namespace of a process.
///
/// # Errors
/// Fails with `NotFound` if the process has exited, and with `PermissionDenied` without ptrace
/// access to it.
pub fn namespace_of(pid: i32) -> io::Result<OwnedFd> {
    Ok(File::open(format!("/proc/{pid}/ns/net"))?.into())
}

/// Opens a netlink socket in a network namespace, which the calling thread enters for that one
/// call.
///
/// # Errors
/// Fails if the namespace can't be entered (setns(2)) or the socket can't be created. If the thread
/// can't return to its own namespace, the process aborts.
pub fn open(namespace: OwnedFd, protocol: Protocol) -> io::Result<OwnedFd> {
    let own = File::open("/proc/thread-self/ns/net")?;

    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol));
    if setns(own, CloneFlags::CLONE_NEWNET).is_err() {
        // The kernel is out of memory. After a panic, a pool would reuse this thread in the
        // container's network.
        std::process::abort();
    }
    Ok(socket?)
}

/// Encodes a request with its header, which has `flags` besides `NLM_F_REQUEST`.
pub fn encode<T: NetlinkSerializable>(request: T, flags: u16) -> Vec<u8> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(request));
    message.finalize();

    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Decodes the first message of a datagram, and advances `datagram` to the next.
///
/// # Errors
/// Fails if the message is truncated or malformed.
pub fn decode_next<T: NetlinkDeserializable>(
    datagram: &mut &[u8],
) -> io::Result<NetlinkPayload<T>> {
    const ALIGNMENT: usize = 4;

    let message = NetlinkMessage::deserialize(datagram).map_err(io::Error::other)?;
    let length = (message.header.length as usize).next_multiple_of(ALIGNMENT);
    *datagram = datagram.get(length..).unwrap_or_default();

    Ok(message.payload)
}
