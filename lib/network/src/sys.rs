//! Packet sockets (packet(7)) for sending raw Ethernet frames on a network interface and buffering
//! received ones.
//!
//! Every frame is preceded by a `virtio_net_hdr`, in both directions. Frames between containers are
//! often large segments whose checksums are not filled in yet, and that header records this.
//! Without it, the receiver would drop a frame that was buffered and resent.

#![expect(unsafe_code, reason = "packet sockets and their options have no safe binding")]

use std::io;
use std::mem::{MaybeUninit, zeroed};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::address::Mac;

/// Size in bytes of the `virtio_net_hdr` that precedes each Ethernet frame on a packet socket.
pub(crate) const OFFLOAD_HEADER_BYTES: usize = 10;

/// Maximum Ethernet frame size on a packet socket: a 64 KiB segment plus its headers.
const LARGEST_FRAME_BYTES: usize = OFFLOAD_HEADER_BYTES + 128 + 65_536;

/// Socket filter return value that accepts the whole frame (the value is the number of bytes to
/// keep).
const ACCEPT: u32 = 0x0004_0000;

/// `AF_PACKET` and `ETH_P_ALL`, in the integer types of `sockaddr_ll`.
const FAMILY: libc::sa_family_t = 17;
const EVERY_PROTOCOL: u16 = 3;
/// `ETH_P_ARP`.
const ARP_PROTOCOL: u16 = 0x0806;

/// A raw packet socket. It belongs to the network namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct PacketSocket {
    fd: OwnedFd,
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl PacketSocket {
    /// Opens a send-only packet socket.
    pub(crate) fn sender() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        // Without a protocol, the socket receives nothing.
        let socket = Self { fd: socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)? };
        socket.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1_i32)?;
        Ok(socket)
    }

    /// Opens a packet socket that queues frames arriving on `link` in a kernel buffer of
    /// `buffer_bytes`. If `mac` is given, only frames addressed to it are queued. The socket can
    /// also send.
    pub(crate) fn capture(link: u32, mac: Option<Mac>, buffer_bytes: i32) -> io::Result<Self> {
        let socket = Self::sender()?;
        socket.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &buffer_bytes)?;
        socket.set(libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1_i32)?;
        if let Some(mac) = mac {
            socket.filter(mac)?;
        }

        // Bind last, so that no frame is received before the filter is in place.
        socket.bind(link_address(link)?)
    }

    /// Opens a packet socket that receives the ARP messages on `link`, and costs other traffic
    /// nothing.
    pub(crate) fn arp(link: u32) -> io::Result<Self> {
        Self::sender()?
            .bind(libc::sockaddr_ll { sll_protocol: ARP_PROTOCOL.to_be(), ..link_address(link)? })
    }

    fn bind(self, address: libc::sockaddr_ll) -> io::Result<Self> {
        // SAFETY: `address` outlives the call, and the length passed is its size.
        check(unsafe {
            libc::bind(self.fd.as_raw_fd(), (&raw const address).cast(), length_of(&address))
        })?;
        Ok(self)
    }

    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { fd: self.fd.try_clone()? })
    }

    /// Registers the socket with tokio, so that callers can await frames. Requires a tokio runtime.
    pub(crate) fn into_async(self) -> io::Result<AsyncFd<Self>> {
        // SAFETY: the socket owns its descriptor, never replaces it, and lives as long as the
        // returned value.
        Ok(unsafe { AsyncFd::register_with_interest(self, Interest::READABLE) }?)
    }

    /// Returns the next queued Ethernet frame with its offload header (`virtio_net_hdr`), or `None`
    /// if the queue is empty.
    pub(crate) fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        let mut frame = Vec::with_capacity(LARGEST_FRAME_BYTES);
        match recv(&self.fd, spare_capacity(&mut frame), RecvFlags::empty()) {
            Ok(_) => Ok(Some(frame)),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sends an Ethernet frame, with its offload header (`virtio_net_hdr`) in front, out of the
    /// network interface with this index.
    pub(crate) fn send(&self, link: u32, frame: &[u8]) -> io::Result<()> {
        let address = link_address(link)?;
        // SAFETY: `frame` and `address` outlive the call, and the lengths passed are their sizes.
        let sent = unsafe {
            libc::sendto(
                self.fd.as_raw_fd(),
                frame.as_ptr().cast(),
                frame.len(),
                0,
                (&raw const address).cast(),
                length_of(&address),
            )
        };

        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns the number of Ethernet frames dropped since the last call because the socket's
    /// buffer was full.
    pub(crate) fn dropped(&self) -> io::Result<u32> {
        let mut stats = MaybeUninit::<libc::tpacket_stats>::zeroed();
        let mut length = length_of(&stats);
        // SAFETY: the kernel writes at most `length` bytes, which is the structure's size.
        check(unsafe {
            libc::getsockopt(
                self.fd.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                stats.as_mut_ptr().cast(),
                &raw mut length,
            )
        })?;

        // SAFETY: all bytes are initialized, zeroed if not written, and every pattern is valid.
        Ok(unsafe { stats.assume_init() }.tp_drops)
    }

    /// Stops queueing new Ethernet frames on the socket. Frames that are already queued can still
    /// be read.
    pub(crate) fn stop_receiving(&self) -> io::Result<()> {
        self.attach(&mut [instruction(libc::BPF_RET | libc::BPF_K, 0, 0)])
    }

    /// Attaches a socket filter that accepts only Ethernet frames addressed to `mac`. It compares
    /// the first four and the next two bytes.
    fn filter(&self, mac: Mac) -> io::Result<()> {
        let [a, b, c, d, e, f] = mac.0;
        let load = |size, offset| instruction(libc::BPF_LD | size | libc::BPF_ABS, 0, offset);
        let unless =
            |value, skip| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, skip, value);
        let keep_bytes = |length| instruction(libc::BPF_RET | libc::BPF_K, 0, length);

        let mut program = [
            load(libc::BPF_W, 0),
            unless(u32::from_be_bytes([a, b, c, d]), 3),
            load(libc::BPF_H, 4),
            unless(u32::from(u16::from_be_bytes([e, f])), 1),
            keep_bytes(ACCEPT),
            keep_bytes(0),
        ];
        self.attach(&mut program)
    }

    /// Attaches a classic BPF socket filter, which decides which frames are queued.
    fn attach(&self, program: &mut [libc::sock_filter]) -> io::Result<()> {
        let len = u16::try_from(program.len()).map_err(io::Error::other)?;
        let filter = libc::sock_fprog { len, filter: program.as_mut_ptr() };
        self.set(libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &filter)
    }

    /// Sets a socket option. `T` must be the option's own C type.
    fn set<T>(&self, level: i32, option: i32, value: &T) -> io::Result<()> {
        // SAFETY: `value` outlives the call, the length passed is its size, and the kernel only
        // reads it.
        let done = unsafe {
            libc::setsockopt(
                self.fd.as_raw_fd(),
                level,
                option,
                (&raw const *value).cast(),
                length_of(value),
            )
        };
        check(done).map(drop)
    }
}

/// A BPF instruction that skips `otherwise` instructions if a comparison fails.
fn instruction(code: u32, otherwise: u8, k: u32) -> libc::sock_filter {
    let code = u16::try_from(code).unwrap_or_default();
    libc::sock_filter { code, jt: 0, jf: otherwise, k }
}

fn link_address(link: u32) -> io::Result<libc::sockaddr_ll> {
    // SAFETY: the structure contains only integers, for which zero is valid.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = FAMILY;
    address.sll_protocol = EVERY_PROTOCOL.to_be();
    address.sll_ifindex = i32::try_from(link).map_err(io::Error::other)?;
    Ok(address)
}

/// Returns the size of a value as a `socklen_t`. All values passed here are only a few bytes.
fn length_of<T>(value: &T) -> libc::socklen_t {
    libc::socklen_t::try_from(size_of_val(value)).unwrap_or(libc::socklen_t::MAX)
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    const LOOPBACK: u32 = 1;

    /// Builds a minimal frame: empty offload header, MAC addresses, EtherType, and one identifying
    /// byte.
    fn frame(number: u8) -> Vec<u8> {
        [[0; OFFLOAD_HEADER_BYTES + 12].as_slice(), &[0x88, 0xb5, number], &[0; 60]].concat()
    }

    fn queued(socket: &PacketSocket) -> Vec<u8> {
        let frames = std::iter::from_fn(|| socket.receive().unwrap());
        frames.map(|frame| frame[OFFLOAD_HEADER_BYTES + 14]).collect()
    }

    /// Otherwise the buffer of a container that sends continuously would never drain.
    #[test]
    fn stop_receiving_drops_later_frames() {
        let work = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert!(
                Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success()
            );

            let sender = PacketSocket::sender().unwrap();
            let keeper = PacketSocket::capture(LOOPBACK, None, 1 << 20).unwrap();
            for number in 0..3 {
                sender.send(LOOPBACK, &frame(number)).unwrap();
            }

            keeper.stop_receiving().unwrap();
            for number in 3..6 {
                sender.send(LOOPBACK, &frame(number)).unwrap();
            }

            assert_eq!(queued(&keeper), [0, 1, 2]);
        };

        thread::spawn(work).join().unwrap();
    }
}
