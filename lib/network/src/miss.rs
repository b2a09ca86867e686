//! Endpoint misses: Ethernet frames sent on this node to task addresses for which the kernel has no
//! forwarding entry.
//!
//! A task resolves a peer's MAC with ARP first. The kernel replies for addresses it knows
//! ([`crate::forwarding`]). Other ARP requests arrive here, as do packets whose forwarding entry
//! was removed. The listener looks up the destination's node and adds the entry. The ARP request is
//! then answered, or the packet forwarded, so the sender doesn't have to retransmit: ARP would
//! retry only after a second.
//!
//! ```text
//!   instance --ARP request or packet--> dray0 --no entry--> dray-ask | dray-asked
//!                                                                          |
//!                                     add entry, reply <-- lookup <-- listener
//! ```
//!
//! Frames from the tunnel never arrive here. Otherwise two nodes with stale tables could bounce a
//! packet between them forever.
//!
//! A VXLAN device can also report misses (`proxy l2miss l3miss`), but it drops the packet, and all
//! ARP messages between nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::{fs, io};

use tokio::io::unix::AsyncFd;

use crate::address::Mac;
use crate::arp::ArpRequest;
use crate::flows::Transport;
use crate::netns::NetNsError;
use crate::node::{MISS_PEER, NodeNetwork};
use crate::sys::{OFFLOAD_HEADER_BYTES, PacketSocket};

/// Size of the socket buffer for unprocessed Ethernet frames to addresses whose node is unknown.
/// Frames that don't fit are dropped, and their senders retransmit. Fits hundreds of full frames.
const MISS_BUFFER_BYTES: i32 = 1 << 20;

/// Receives Ethernet frames sent to task addresses whose node is unknown.
#[derive(Debug)]
pub struct MissListener {
    socket: AsyncFd<PacketSocket>,
}

/// An Ethernet frame sent on this node to a task address that has no forwarding entry yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointMiss {
    address: Ipv4Addr,
    /// The captured Ethernet frame: an ARP request for the unknown address, or a packet to it.
    frame: Vec<u8>,
}

/// An error while receiving or delivering packets for task addresses whose node is not known yet.
#[derive(Debug, thiserror::Error)]
pub enum MissError {
    /// The packet socket could not be opened or read.
    #[error("failed to receive packets for unknown addresses on {MISS_PEER}")]
    Receive(#[from] io::Error),
    /// An ARP message, or a packet that was waiting for its destination's node to be looked up,
    /// could not be sent.
    #[error("failed to send an ARP message or pending packet for {address}")]
    Send {
        address: Ipv4Addr,
        #[source]
        cause: io::Error,
    },
    #[error("failed to list the TCP connections of process {pid}")]
    Connections {
        pid: i32,
        #[source]
        cause: io::Error,
    },
    /// The node's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl EndpointMiss {
    /// Parses a captured Ethernet frame. Returns `None` unless it is an ARP request or is addressed
    /// to a MAC with Dray's prefix.
    fn parse(mut frame: Vec<u8>) -> Option<EndpointMiss> {
        let to = frame.get(OFFLOAD_HEADER_BYTES..)?.first_chunk().copied().map(Mac)?;
        let address = ArpRequest::parse(&frame).map(|request| request.address).or(to.ip())?;
        // The receive buffer was sized for the largest possible frame.
        frame.shrink_to_fit();
        Some(EndpointMiss { address, frame })
    }

    /// The destination IP address, whose node has to be looked up.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The sender's IP address, derived from the Ethernet frame's source MAC, or `None` if that MAC
    /// lacks Dray's prefix.
    pub fn sender(&self) -> Option<Ipv4Addr> {
        self.frame.get(OFFLOAD_HEADER_BYTES + 6..)?.first_chunk().copied().map(Mac)?.ip()
    }

    /// Size of the captured Ethernet frame in bytes.
    pub fn size(&self) -> usize {
        self.frame.len()
    }
}

impl MissListener {
    /// Waits for the next Ethernet frame sent to an address that has no forwarding entry. Cancel
    /// safe.
    ///
    /// # Errors
    /// Returns `Receive` if the packet socket can't be read. Frames that can't be parsed are
    /// skipped.
    pub async fn next(&self) -> Result<EndpointMiss, MissError> {
        loop {
            let mut ready = self.socket.readable().await?;
            match self.socket.get_ref().receive()? {
                Some(frame) => {
                    if let Some(miss) = EndpointMiss::parse(frame) {
                        return Ok(miss);
                    }
                }
                None => ready.clear_ready(),
            }
        }
    }
}

impl NodeNetwork {
    /// Starts listening for Ethernet frames sent to addresses that have no forwarding entry.
    /// Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if the node's namespace can't be entered or the packet socket can't be opened, which
    /// requires `CAP_NET_RAW`.
    pub fn listen_for_misses(&self) -> Result<MissListener, MissError> {
        let socket = self
            .namespace()
            .run(|| PacketSocket::capture(self.links.miss_peer, None, MISS_BUFFER_BYTES))??;
        Ok(MissListener { socket: socket.into_async()? })
    }

    /// Handles a captured frame once the forwarding entry for its destination exists: replies to
    /// the ARP request, or sends the packet through the VXLAN tunnel.
    ///
    /// # Errors
    /// Returns `Send` if the kernel doesn't accept the frame. Its sender then has to retransmit.
    pub fn resolve_miss(&self, miss: &EndpointMiss) -> Result<(), MissError> {
        let sent = match ArpRequest::parse(&miss.frame) {
            Some(request) => self.frame_sender.send(self.links.bridge, &self.arp_reply(&request)),
            None => self.frame_sender.send(self.links.tunnel, &miss.frame),
        };
        sent.map_err(|cause| MissError::Send { address: miss.address, cause })
    }

    /// Triggers lookups of the nodes that host a process's TCP peers. A task that migrated here
    /// sends to its peers as soon as it runs, and its packets should not wait for the lookup.
    ///
    /// # Errors
    /// Fails if the process exits while its connections are listed, or at the first ARP request
    /// that can't be sent. The remaining peers are looked up on demand.
    pub fn prefetch_peers(&self, pid: i32) -> Result<(), MissError> {
        let peers = connected_peers(pid, Transport::Tcp)
            .map_err(|cause| MissError::Connections { pid, cause })?;
        for address in peers.into_iter().filter(|address| self.spec().overlay.contains(address)) {
            let sent = self
                .frame_sender
                .send(self.links.bridge, &ArpRequest::build(self.spec().overlay.addr(), address));
            sent.map_err(|cause| MissError::Send { address, cause })?;
        }
        Ok(())
    }
}

/// Lists the addresses to which sockets in a process's network namespace are connected.
///
/// # Errors
/// Fails if the process exits meanwhile.
pub fn connected_peers(pid: i32, transport: Transport) -> io::Result<BTreeSet<Ipv4Addr>> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/net/{name}"));

    let mut found = BTreeSet::new();
    for family in ["", "6"] {
        // Listing walks the whole machine's hash table, while counting is free. IPv6 may be
        // disabled.
        let table = format!("{}{family}", transport.name());
        let unused = format!("{}: inuse 0", table.to_uppercase());
        if read(&format!("sockstat{family}")).is_ok_and(|counts| !counts.contains(&unused)) {
            found.extend(peers(&read(&table)?));
        }
    }
    Ok(found)
}

/// Extracts the remote addresses from the contents of `/proc/PID/net/tcp` and `tcp6`
/// (proc_pid_net(5)). An IPv4-mapped address is the last of the four 32-bit words, and each word is
/// printed in host byte order.
fn peers(lists: &str) -> BTreeSet<Ipv4Addr> {
    let remotes =
        lists.lines().filter_map(|line| line.split_whitespace().nth(2)?.split(':').next());
    let numbers = remotes.filter_map(|remote| {
        u32::from_str_radix(remote.get(remote.len().checked_sub(8)?..)?, 16).ok()
    });
    let addresses = numbers.map(|number| Ipv4Addr::from(number.to_ne_bytes()));
    addresses.filter(|address| !address.is_unspecified()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn parses_peers_from_proc_net_tcp() {
        let lists = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:18EB 00000000:0000 0A 00000000:00000000 00:00000000 00000000   999        0 54321 1
   1: 0201580A:18EB 0301580A:9C4E 01 00000000:00000000 00:00000000 00000000   999        0 54322 1
  sl  local_address                         remote_address                        st tx_queue
   0: 0000000000000000FFFF00000201580A:18EB 0000000000000000FFFF00000401580A:9C50 01 \
00000000:00000000";
        assert_eq!(peers(lists), [Ipv4Addr::new(10, 88, 1, 3), Ipv4Addr::new(10, 88, 1, 4)].into());
    }
}
