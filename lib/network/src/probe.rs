//! Tests the paths of the tasks' packets with real ones.
//!
//! Other firewalls are opaque, so a packet is injected into the bridge as if a task had sent it.
//! The last chains of the input and forward hooks record its arrival, and drop it.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

use crate::address::{Mac, host_end_name};
use crate::bridge::BRIDGE;
use crate::floating::uplinks;
use crate::netlink::LinkError;
use crate::node::NodeNetwork;
use crate::sets::list_addresses;
use crate::sys::OFFLOAD_HEADER_BYTES;
use crate::tool;

/// How long a peer gets to answer. A judgment: far above a round trip within a cluster, yet a dead
/// peer doesn't hold up the probe for long.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a probe's packet may be left to ksoftirqd. A judgment: a few time slices. With less, a
/// busy node could seem to drop the packet.
const SOFTIRQ_DELAY: Duration = Duration::from_millis(20);
const IP_HEADER_BYTES: usize = 20;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMP_ECHO_REPLY: u8 = 0;
const DNS_PORT: u16 = 53;

impl NodeNetwork {
    /// Whether a host on the overlay answers a ping of the full MTU. Blocks for up to a second.
    ///
    /// # Errors
    /// Fails if no raw socket can be opened (`CAP_NET_RAW`) or the request can't be sent, for
    /// example without a route to `peer`. A missing reply is no error.
    pub fn ping(&self, peer: Ipv4Addr) -> io::Result<bool> {
        let socket = self.namespace().run(icmp_socket).map_err(io::Error::other)??;
        socket.connect((peer, 0))?;
        // A short read timeout lets the loop below notice its deadline.
        socket.set_read_timeout(Some(PING_TIMEOUT / 10))?;

        socket.send(&echo_request(peer, self.mtu() as usize - IP_HEADER_BYTES))?;

        // The socket also receives the peer's own requests, and errors that a task may have forged.
        let sent = Instant::now();
        // Only the ICMP type matters, which is the first byte after the IP header.
        let mut packet = [0; IP_HEADER_BYTES + 1];
        while sent.elapsed() < PING_TIMEOUT {
            if socket.recv(&mut packet).is_ok() && packet[IP_HEADER_BYTES] == ICMP_ECHO_REPLY {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this machine has a route to a destination, but drops the tasks' packets to it.
    /// Blocks for a few milliseconds.
    ///
    /// # Errors
    /// Fails if the probe packet can't be injected, or the firewall's record of arrived probes
    /// can't be read.
    pub fn is_blocked(&self, destination: Ipv4Addr) -> io::Result<bool> {
        self.namespace()
            .run(|| {
                // Connecting a UDP socket sends nothing, but fails if there is no route.
                if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?
                    .connect((destination, DNS_PORT))
                    .is_err()
                {
                    return Ok(false);
                }

                // Dray's last chains record a probe in the set `probed` if no firewall drops it.
                self.frame_sender.send(self.links.buffer_peer, &self.probe_frame(destination))?;
                let has_arrived =
                    || list_addresses("probed").map(|probed| probed.contains(&destination));
                if has_arrived()? {
                    return Ok(false);
                }

                // The packet is usually processed during the send, but a busy kernel defers it to
                // ksoftirqd. So look once more after a delay.
                std::thread::sleep(SOFTIRQ_DELAY);
                Ok(!has_arrived()?)
            })
            .map_err(io::Error::other)?
    }

    /// Returns how to let the tasks' packets through the machine's other firewall.
    pub fn firewall_remedy(&self) -> String {
        let listed = self.namespace().run(|| tool::run("nft", &["list", "chains"], ""));
        let chains =
            listed.ok().and_then(Result::ok).map(|output| output.stdout).unwrap_or_default();
        remedy(&String::from_utf8_lossy(&chains))
    }

    /// Returns a task instance whose interface is on no bridge, because somebody has deleted that.
    ///
    /// # Errors
    /// As for [`crate::netlink::Netlink::list`].
    pub async fn unplugged_instance(&self) -> Result<Option<String>, LinkError> {
        let mut unplugged =
            self.netlink.list().await?.into_iter().filter(|link| link.controller.is_none());
        Ok(unplugged.find_map(|link| link.alias.filter(|alias| host_end_name(alias) == link.name)))
    }

    /// Lists the machine's addresses whose interfaces have a carrier.
    ///
    /// # Errors
    /// Returns [`LinkError::Request`] if the interfaces or their addresses can't be listed.
    pub async fn connected_addresses(&self) -> Result<Vec<Ipv4Net>, LinkError> {
        let connected =
            uplinks(&self.netlink).await?.into_iter().filter(|(_, link)| link.has_carrier);
        Ok(connected.map(|(address, _)| address).collect())
    }

    /// Builds an empty UDP datagram (RFC 768, RFC 791) from the overlay's first address, which no
    /// task has.
    fn probe_frame(&self, destination: Ipv4Addr) -> Vec<u8> {
        const ETHERTYPE_IPV4: [u8; 2] = [8, 0];
        /// Version, 28 bytes, no fragment, two hops, UDP.
        const IP_START: [u8; 12] = [0x45, 0, 0, 28, 0, 0, 0, 0, 2, 17, 0, 0];

        let overlay = self.spec().overlay;
        let mut ip = [&IP_START[..], &overlay.network().octets(), &destination.octets()].concat();
        set_checksum(&mut ip, 10);
        let udp = [u16::MAX, DNS_PORT, 8, 0].map(u16::to_be_bytes);

        [
            &[0; OFFLOAD_HEADER_BYTES][..],
            &Mac::of(overlay.addr()).0,
            &Mac::of(overlay.network()).0,
            &ETHERTYPE_IPV4,
            &ip,
            udp.as_flattened(),
        ]
        .concat()
    }
}

/// Opens a raw ICMP socket. [`UdpSocket`] only lends it the methods for datagrams.
fn icmp_socket() -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC;
    Ok(socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?.into())
}

/// Builds an ICMP echo request of `size_bytes` for `peer`.
fn echo_request(peer: Ipv4Addr, size_bytes: usize) -> Vec<u8> {
    const CHECKSUM_OFFSET: usize = 2;

    let mut request = vec![0; size_bytes];
    request[0] = ICMP_ECHO_REQUEST;
    // Bytes 4 to 7 are the identifier and the sequence number. They are random, because the
    // firewall admits ICMP errors that quote them, which a task could otherwise forge.
    request[4..8].copy_from_slice(&RandomState::new().hash_one(peer).to_ne_bytes()[..4]);
    set_checksum(&mut request, CHECKSUM_OFFSET);
    request
}

/// Tells the user how to let the tasks' packets through ufw, firewalld or Docker's rules, whichever
/// appears in `chains`, the output of `nft list chains`.
fn remedy(chains: &str) -> String {
    if chains.contains("chain ufw-user-input") {
        format!(
            "run `ufw allow in on {BRIDGE} && ufw route allow in on {BRIDGE} && ufw route allow \
             out on {BRIDGE}`"
        )
    } else if chains.contains("table inet firewalld") {
        format!(
            "run `firewall-cmd --permanent --zone trusted --add-interface {BRIDGE} && \
             firewall-cmd --reload`"
        )
    } else if chains.contains("chain DOCKER-USER") {
        format!(
            "run `iptables -I DOCKER-USER -i {BRIDGE} -j ACCEPT && iptables -I DOCKER-USER -o \
             {BRIDGE} -j ACCEPT`"
        )
    } else {
        format!(
            "let its firewall accept input from {BRIDGE}, and forwarding from and to it \
             (docs/network.md)"
        )
    }
}

/// Writes the Internet checksum (RFC 1071) at `offset`. An odd last byte must be zero.
pub(crate) fn set_checksum(bytes: &mut [u8], offset: usize) {
    let mut sum = 0_u16;
    for word in bytes.as_chunks().0 {
        let (low, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = low + u16::from(carry);
    }
    bytes[offset..offset + 2].copy_from_slice(&(!sum).to_be_bytes());
}
