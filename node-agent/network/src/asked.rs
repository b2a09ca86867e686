//! What is sent on this node to addresses of which the kernel doesn't know where they are.
//!
//! An instance that wants to reach an address asks for its MAC first. The kernel answers for addresses that are known
//! ([`crate::forwarding`]). Questions for others come out here, and so do packets whose address points nowhere any more. Whoever listens
//! finds out where the address is and directs it there. Then the question is answered and the packet goes on its way, so that nobody
//! has to send anything twice: ARP would ask again only after a second.
//!
//! ```text
//!   instance --request or packet--> dray0 --nobody takes it--> dray-ask | dray-asked --> Asked --> ... --> direct, answer
//! ```
//!
//! Nothing that came through the tunnel comes here. Else two nodes with old tables could send a packet to each other for ever.
//!
//! A VXLAN device can report such addresses, too (`proxy l2miss l3miss`), but it drops the packet, and all ARP messages between nodes.

use crate::node::{ASK_TAIL, NodeNetwork};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::{fs, io};

use tokio::io::unix::AsyncFd;

use crate::address::Mac;
use crate::arp::Request;
use crate::netns::NetNsError;
use crate::sys::{OFFLOAD_HEADER_BYTES, PacketSocket};

/// Room for frames that wait to be looked at, in bytes. What doesn't fit is lost, and its sender repeats it.
const BUFFER_BYTES: i32 = 1 << 20;

/// Hears what is sent to unknown addresses.
#[derive(Debug)]
pub struct Asked {
    socket: AsyncFd<PacketSocket>,
}

/// Somebody on this node wants to reach an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    address: Ipv4Addr,
    /// What was sent: an ARP request for the address, or a packet to it.
    frame: Vec<u8>,
}

/// Nobody can hear what is asked.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The socket could not be made, or not be read.
    #[error("hear from {ASK_TAIL} what is asked")]
    Hear(#[from] io::Error),
    /// An answer could not be sent.
    #[error("answer who asks for {address}")]
    Answer {
        /// The address.
        address: Ipv4Addr,
        /// The system's answer.
        #[source]
        cause: io::Error,
    },
    /// The connections of a process can't be listed.
    #[error("list the connections of process {pid}")]
    Connections {
        /// The process.
        pid: i32,
        /// The system's answer.
        #[source]
        cause: io::Error,
    },
    /// The node's namespace could not be joined.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl Question {
    /// Makes a question of a frame. Frames that aren't for addresses of the cluster are none.
    fn of(mut frame: Vec<u8>) -> Option<Question> {
        let to = frame.get(OFFLOAD_HEADER_BYTES..)?.first_chunk().copied().map(Mac)?;
        let address = Request::of(&frame).map(|request| request.address).or(to.ip())?;
        // It was read into room for the largest.
        frame.shrink_to_fit();
        Some(Question { address, frame })
    }

    /// The address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The address of the instance that asks; `None`: the node itself does, or somebody who isn't of the cluster.
    pub fn asker(&self) -> Option<Ipv4Addr> {
        self.frame.get(OFFLOAD_HEADER_BYTES + 6..)?.first_chunk().copied().map(Mac)?.ip()
    }

    /// How much room it takes, in bytes.
    pub fn size(&self) -> usize {
        self.frame.len()
    }
}

impl Asked {
    /// Waits for the next question. Cancelling loses none.
    pub async fn next(&self) -> Result<Question, AskError> {
        loop {
            let mut ready = self.socket.readable().await?;
            match self.socket.get_ref().receive()? {
                Some(frame) => {
                    if let Some(question) = Question::of(frame) {
                        return Ok(question);
                    }
                }
                None => ready.clear_ready(),
            }
        }
    }
}

impl NodeNetwork {
    /// Hears from now on what is asked. Needs a tokio runtime.
    pub fn asked(&self) -> Result<Asked, AskError> {
        let socket = self.namespace().run(|| PacketSocket::keeper(self.ask_tail(), None, BUFFER_BYTES))??;
        Ok(Asked { socket: socket.watched()? })
    }

    /// Answers a question whose address is directed to a node now: who asked gets the MAC, a packet goes on to the node.
    pub fn answer(&self, question: &Question) -> Result<(), AskError> {
        let sent = match Request::of(&question.frame) {
            Some(request) => self.sender().send(self.bridge(), &request.reply()),
            None => self.sender().send(self.tunnel(), &question.frame),
        };
        sent.map_err(|cause| AskError::Answer { address: question.address, cause })
    }

    /// Has those looked for to whom a process has connections. A task that was moved here sends to them as soon as it runs, and its
    /// packets should not have to wait for that.
    pub fn ask_for_peers_of(&self, pid: i32) -> Result<(), AskError> {
        let list = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
        let lists = list("tcp").and_then(|tcp| Ok(tcp + &list("tcp6")?));
        let peers = peers(&lists.map_err(|cause| AskError::Connections { pid, cause })?);
        for address in peers.into_iter().filter(|address| self.spec().overlay.contains(address)) {
            let asked = self.sender().send(self.bridge(), &Request::by(self.spec().overlay.addr(), address));
            asked.map_err(|cause| AskError::Answer { address, cause })?;
        }
        Ok(())
    }
}

/// The remote addresses in lists of connections as `/proc/PID/net/tcp` and `tcp6` have them (proc_pid_net(5)). An IPv4 address is the last
/// of an IPv6 address' four numbers there, and each is written as this machine would read it from the packet.
fn peers(lists: &str) -> BTreeSet<Ipv4Addr> {
    let remotes = lists.lines().filter_map(|line| line.split_whitespace().nth(2)?.split(':').next());
    let numbers = remotes
        .filter_map(|remote| u32::from_str_radix(remote.get(remote.len().checked_sub(8)?..)?, 16).ok());
    let addresses = numbers.map(|number| Ipv4Addr::from(number.to_ne_bytes()));
    addresses.filter(|address| !address.is_unspecified()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn peers_are_read_from_the_kernel_s_lists() {
        let lists = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:18EB 00000000:0000 0A 00000000:00000000 00:00000000 00000000   999        0 54321 1
   1: 0201580A:18EB 0301580A:9C4E 01 00000000:00000000 00:00000000 00000000   999        0 54322 1
  sl  local_address                         remote_address                        st tx_queue
   0: 0000000000000000FFFF00000201580A:18EB 0000000000000000FFFF00000401580A:9C50 01 00000000:00000000";
        assert_eq!(peers(lists), [Ipv4Addr::new(10, 88, 1, 3), Ipv4Addr::new(10, 88, 1, 4)].into());
    }
}
