//! Builds and parses ARP messages (RFC 826).
//!
//! A task's MAC is derived from its IP address and survives migration, and Dray's bridges don't
//! learn. An ARP reply therefore needs no lookup, and traffic doesn't depend on gratuitous ARP.
//! Announcements only serve caches that Dray doesn't program, such as that of a neighbor probing
//! its entries.

use std::io;
use std::net::Ipv4Addr;

use crate::address::Mac;
use crate::bridge::BRIDGE;
use crate::node::NodeNetwork;
use crate::sys::OFFLOAD_HEADER_BYTES;

/// Size of an Ethernet frame that carries an ARP message.
const FRAME_BYTES: usize = 42;

/// EtherType, hardware type, protocol type and address lengths of an ARP message for IPv4 over
/// Ethernet.
const ARP_IPV4_HEADER: [u8; 8] = [0x08, 0x06, 0, 1, 8, 0, 6, 4];

/// A gratuitous ARP announcement could not be sent.
#[derive(Debug, thiserror::Error)]
#[error("failed to send gratuitous ARP for {address} on {BRIDGE}")]
pub struct AnnounceError {
    pub address: Ipv4Addr,
    #[source]
    pub cause: io::Error,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArpOperation {
    Request = 1,
    Reply = 2,
}

/// An ARP message for IPv4 over Ethernet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ArpMessage {
    pub(crate) operation: ArpOperation,
    pub(crate) sender: (Mac, Ipv4Addr),
    pub(crate) target: (Mac, Ipv4Addr),
}

impl ArpMessage {
    /// Parses an Ethernet frame read from a packet socket.
    pub(crate) fn parse(packet: &[u8]) -> Option<ArpMessage> {
        let frame: &[u8; FRAME_BYTES] = packet.get(OFFLOAD_HEADER_BYTES..)?.first_chunk()?;
        let operation = match frame[12..22].strip_prefix(&ARP_IPV4_HEADER)? {
            [0, 1] => ArpOperation::Request,
            [0, 2] => ArpOperation::Reply,
            _ => return None,
        };

        let sender = parse_host(&frame[22..])?;
        let target = parse_host(&frame[32..])?;
        Some(ArpMessage { operation, sender, target })
    }

    /// Builds the Ethernet frame, ready to send on a packet socket. A request is broadcast.
    pub(crate) fn to_frame(self) -> Vec<u8> {
        let ArpMessage { operation, sender: (mac, ip), target } = self;
        let receiver = if operation == ArpOperation::Request { Mac::BROADCAST } else { target.0 };
        let parts: [&[u8]; 9] = [
            &[0; OFFLOAD_HEADER_BYTES],
            &receiver.0,
            &mac.0,
            &ARP_IPV4_HEADER,
            &[0, operation as u8],
            &mac.0,
            &ip.octets(),
            &target.0.0,
            &target.1.octets(),
        ];

        parts.concat()
    }
}

/// Parses a MAC address and the IP address that follows it.
fn parse_host(bytes: &[u8]) -> Option<(Mac, Ipv4Addr)> {
    let (mac, rest) = bytes.split_first_chunk()?;
    Some((Mac(*mac), Ipv4Addr::from(*rest.first_chunk::<4>()?)))
}

/// An ARP request within the cluster network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ArpRequest {
    /// The IP address to resolve.
    pub(crate) address: Ipv4Addr,
    /// MAC and IP address of the requester.
    sender: (Mac, Ipv4Addr),
}

impl ArpRequest {
    /// Parses an Ethernet frame read from a packet socket. Returns `None` unless it is an ARP
    /// request.
    pub(crate) fn parse(packet: &[u8]) -> Option<ArpRequest> {
        let message = ArpMessage::parse(packet)
            .filter(|message| message.operation == ArpOperation::Request)?;
        Some(ArpRequest { address: message.target.1, sender: message.sender })
    }

    /// Builds a broadcast ARP request for `address`, sent from the IP address `node`.
    pub(crate) fn build(node: Ipv4Addr, address: Ipv4Addr) -> Vec<u8> {
        let sender = (Mac::of(node), node);
        let target = (Mac([0; 6]), address);
        ArpMessage { operation: ArpOperation::Request, sender, target }.to_frame()
    }

    /// Builds the ARP reply, ready to send on a packet socket.
    fn reply(&self, mac: Mac) -> Vec<u8> {
        let sender = (mac, self.address);
        ArpMessage { operation: ArpOperation::Reply, sender, target: self.sender }.to_frame()
    }
}

impl NodeNetwork {
    /// Builds the reply to a request for an address in the cluster's network.
    pub(crate) fn arp_reply(&self, request: &ArpRequest) -> Vec<u8> {
        // The resolver is a second address of the bridge.
        let is_resolver = request.address == self.spec().resolver;
        request.reply(Mac::of(if is_resolver {
            self.spec().overlay.addr()
        } else {
            request.address
        }))
    }

    /// Broadcasts a gratuitous ARP for a local task to every container on this node's bridge.
    ///
    /// # Errors
    /// Fails if the kernel doesn't accept the frame, for example because the bridge is down or has
    /// been deleted.
    pub fn announce(&self, address: Ipv4Addr) -> Result<(), AnnounceError> {
        let sent = self.frame_sender.send(self.links.bridge, &announcement(address));
        sent.map_err(|cause| AnnounceError { address, cause })
    }
}

/// Builds an ARP announcement (RFC 5227, section 3): a broadcast request for the sender's own
/// address.
fn announcement(address: Ipv4Addr) -> Vec<u8> {
    ArpRequest::build(address, address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(message: &[u8]) -> String {
        message[OFFLOAD_HEADER_BYTES..].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn announcement_targets_its_sender() {
        assert_eq!(
            hex(&announcement(Ipv4Addr::new(10, 88, 1, 2))),
            "ffffffffffff02d70a58010208060001080006040001\
             02d70a5801020a5801020000000000000a580102"
        );
    }

    #[test]
    fn reply_is_addressed_to_requester() {
        let asker = Ipv4Addr::new(10, 88, 1, 2);
        let address = Ipv4Addr::new(10, 88, 1, 3);
        let asked = ArpRequest::build(asker, address);
        let request = ArpRequest::parse(&asked).unwrap();
        assert_eq!(request, ArpRequest { address, sender: (Mac::of(asker), asker) });

        assert_eq!(
            hex(&request.reply(Mac::of(address))),
            "02d70a58010202d70a58010308060001080006040002\
             02d70a5801030a58010302d70a5801020a580102"
        );
        assert_eq!(ArpRequest::parse(&request.reply(Mac::of(address))), None);

        assert_eq!(ArpRequest::parse(&asked[..asked.len() - 1]), None);
    }
}
