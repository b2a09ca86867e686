//! Netlink sockets in a container's network namespace, and netlink message framing (netlink(7)).

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};

/// Length of the netlink message header (`struct nlmsghdr`).
pub const HEADER_BYTES: usize = 16;

/// Opens the network namespace of a process.
pub fn namespace_of(pid: i32) -> io::Result<OwnedFd> {
    Ok(File::open(format!("/proc/{pid}/ns/net"))?.into())
}

/// Opens a netlink socket in a network namespace, which the calling thread enters for that one
/// call.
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

/// Encodes a netlink message with its header.
pub fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + body.len()).unwrap_or(u32::MAX);
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat()
}

/// Encodes a netlink attribute with its header and padding.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
