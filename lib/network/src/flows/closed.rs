//! Finds the tracked TCP connections for which the task has no socket.
//!
//! If both ends give up while the network is down, conntrack keeps their entry for five days. The
//! task may be on any node, so it is asked with a segment that is harmless to an open connection,
//! like a keepalive. Without a socket, its kernel answers with a reset (RFC 9293, section 3.10.7.1),
//! which the firewall records in the set `resets`, and drops.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use crate::address::Mac;
use crate::node::NodeNetwork;
use crate::probe::set_checksum;
use crate::sets::{Endpoints, list_resets};
use crate::sys::OFFLOAD_HEADER_BYTES;

/// How long the tasks get to answer. A later reset counts in the next call.
const RESET_DELAY: Duration = Duration::from_millis(100);

const ETHERTYPE_IPV4: [u8; 2] = [8, 0];
const TCP: u8 = 6;
const TCP_HEADER_BYTES: u8 = 20;

impl NodeNetwork {
    /// Returns those of the `connections` that their tasks have closed. Blocks for a tenth of a
    /// second, unless there are none.
    pub(super) fn find_closed(&self, connections: &[Endpoints]) -> io::Result<BTreeSet<Endpoints>> {
        if connections.is_empty() {
            return Ok(BTreeSet::new());
        }

        for (task, peer) in connections {
            self.frame_sender.send(self.links.bridge, &self.keepalive_frame(*task, *peer))?;
        }
        std::thread::sleep(RESET_DELAY);

        let resets = self.namespace().run(list_resets).map_err(io::Error::other)??;
        Ok(resets.into_iter().collect())
    }

    /// Builds an empty segment from `peer`. It acknowledges the node's overlay address, which a
    /// reset repeats as its sequence number. That tells the reset from all others.
    fn keepalive_frame(&self, task: SocketAddrV4, peer: SocketAddrV4) -> Vec<u8> {
        /// Version, 40 bytes, no fragment, 64 hops, TCP.
        const IP_START: [u8; 12] = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0];
        /// The header's length, the flag ACK, the largest window, the checksum, no urgent data.
        const TCP_END: [u8; 8] = [0x50, 0x10, 0xff, 0xff, 0, 0, 0, 0];

        let node = self.spec().overlay.addr();
        let addresses = [peer.ip().octets(), task.ip().octets()].concat();
        let mut ip = [&IP_START[..], &addresses].concat();
        set_checksum(&mut ip, 10);

        // TCP's checksum also covers a pseudo-header, which isn't sent.
        let pseudo_header = [&addresses[..], &[0, TCP, 0, TCP_HEADER_BYTES]].concat();
        let ports = [peer.port(), task.port()].map(u16::to_be_bytes);
        let mut tcp =
            [&pseudo_header[..], ports.as_flattened(), &[0; 4], &node.octets(), &TCP_END].concat();
        set_checksum(&mut tcp, pseudo_header.len() + 16);

        [
            &[0; OFFLOAD_HEADER_BYTES][..],
            &Mac::of(*task.ip()).0,
            &Mac::of(node).0,
            &ETHERTYPE_IPV4,
            &ip,
            &tcp[pseudo_header.len()..],
        ]
        .concat()
    }
}
