//! TCP segments that the copy sends to itself in a peer's name (RFC 791, RFC 8200, RFC 9293).

use std::net::{IpAddr, SocketAddr};

use super::socket::encode;
use crate::error::{Error, Result};
use crate::script::{Script, call};

pub(super) const FIN_AND_ACK: u8 = 0x11;
pub(super) const RESET: u8 = 0x04;

/// A segment without data.
pub(super) struct Segment {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) sequence: u32,
    pub(super) acknowledged: u32,
    pub(super) flags: u8,
    pub(super) window: u16,
}

impl Segment {
    /// `spare_fd` is the lowest free descriptor.
    pub(super) fn send(&self, copies: usize, spare_fd: i32, script: &mut Script) -> Result<()> {
        let packet = self.packet()?;
        let ip = self.to.ip().to_canonical();
        let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let to = encode(SocketAddr::new(ip, 0));

        call!(script, socket(family, libc::SOCK_RAW, libc::IPPROTO_RAW)).returning(spare_fd);
        for _ in 0..copies {
            call!(script, sendto(spare_fd, &packet[..], packet.len(), 0, &to[..], to.len()));
        }
        call!(script, close(spare_fd));
        Ok(())
    }

    /// Encodes the segment as an IP packet, for a raw socket.
    fn packet(&self) -> Result<Vec<u8>> {
        const TCP: u8 = 6;
        const TCP_BYTES: u8 = 20;
        /// The IP headers up to their addresses. For IPv4, the kernel fills in the length and the
        /// checksum.
        const IPV4_HEADER: &[u8] = &[0x45, 0, 0, 0, 0, 0, 0, 0, u8::MAX, TCP, 0, 0];
        const IPV6_HEADER: &[u8] = &[0x60, 0, 0, 0, 0, TCP_BYTES, TCP, u8::MAX];

        let (header, addresses) = match (self.from.ip().to_canonical(), self.to.ip().to_canonical())
        {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                (IPV4_HEADER, [from.octets(), to.octets()].concat())
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                (IPV6_HEADER, [from.octets(), to.octets()].concat())
            }
            _ => return Err(Error::Invalid("address")),
        };

        let mut tcp = [self.from.port(), self.to.port()].map(u16::to_be_bytes).concat();
        tcp.extend([self.sequence, self.acknowledged].map(u32::to_be_bytes).concat());
        // The header's length is counted in 32-bit words, in the upper four bits.
        let data_offset = (TCP_BYTES / 4) << 4;
        tcp.extend([data_offset, self.flags]);
        tcp.extend(self.window.to_be_bytes());
        // The checksum also covers a pseudo-header of addresses, protocol and length.
        tcp.extend(
            checksum(&[&addresses[..], &[0, TCP, 0, TCP_BYTES], &tcp].concat()).to_be_bytes(),
        );
        // The urgent pointer is unused.
        tcp.extend([0, 0]);

        Ok([header, &addresses, &tcp].concat())
    }
}

/// RFC 1071.
fn checksum(bytes: &[u8]) -> u16 {
    let sum = bytes.as_chunks().0.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    !sum
}
