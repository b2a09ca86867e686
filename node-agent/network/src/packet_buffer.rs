//! Buffers the packets of a frozen instance and delivers them when it resumes, on this node or another.
//!
//! Dropping the packets would cost more time than the freeze itself. *Incoming:* the peer's TCP would back
//! off and retransmit long after the instance resumes. So the task's MAC is pointed at the buffer port, and
//! its frames queue in a packet socket's kernel buffer, without any thread running. *Outgoing*, while the
//! instance is blocked: a restored socket's first packet needs an ARP reply, and a lost ARP request is
//! retried only after a second. This module answers such requests itself, since the MAC is derived from the
//! IP address.
//!
//! ```text
//!   source: buffer incoming ---> (freeze, block) -+-> committed: relay to the tunnel for a while, then forward there
//!                                                 +-> aborted: unblock, then release to the instance
//!   target: buffer outgoing ---> (restore) -------+-> committed: unblock, then release to the bridge
//! ```
//!
//! If the agent dies, the buffered frames are lost and TCP retransmits them, which is slower but still
//! correct.

use crate::node::{BUFFER_PORT, NodeNetwork};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::address::{Mac, host_end_name};
use crate::arp::ArpRequest;
use crate::netlink::LinkError;
use crate::netns::NetNsError;
use crate::sys::PacketSocket;

/// Socket buffer size per instance. The kernel doubles it for its own bookkeeping.
const BUFFER_BYTES: i32 = 4 << 20;

/// How often an idle relay checks whether it was canceled.
const RELAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A packet buffer for frames sent to a task.
#[derive(Debug)]
pub struct IncomingBuffer {
    buffer: PacketBuffer,
    address: Ipv4Addr,
}

/// A packet buffer for frames sent by an instance.
#[derive(Debug)]
pub struct OutgoingBuffer {
    buffer: PacketBuffer,
    /// Link index of the host end of the instance's veth pair.
    link: u32,
}

impl IncomingBuffer {
    /// The IP address of the task whose frames are buffered.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }
}

/// A packet socket that buffers frames, with the name of their task or instance for error messages.
#[derive(Debug)]
struct PacketBuffer {
    socket: PacketSocket,
    owner: String,
}

/// Frame counts from releasing a packet buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleaseStats {
    /// Number of frames delivered.
    pub frames: u32,
    /// Number of frames that overflowed the buffer or could not be sent. Their senders have to retransmit
    /// them.
    pub lost: u32,
}

/// An error while buffering or releasing frames.
#[derive(Debug, thiserror::Error)]
pub enum PacketBufferError {
    /// The packet socket could not be opened.
    #[error("failed to open a packet buffer for {owner}")]
    Open {
        /// The task's IP address, or the instance id.
        owner: String,
        #[source]
        cause: io::Error,
    },
    #[error("failed to read the packet buffer of {owner}")]
    Read {
        /// The task's IP address, or the instance id.
        owner: String,
        #[source]
        cause: io::Error,
    },
    /// A link lookup or a forwarding update failed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The node's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Opens a buffer for a task's incoming frames without redirecting any traffic yet. Call this before the
    /// freeze.
    pub fn prepare_incoming(&self, address: Ipv4Addr) -> Result<IncomingBuffer, PacketBufferError> {
        let buffer = self.open_buffer(self.buffer_peer(), Some(Mac::of(address)), address.to_string())?;
        Ok(IncomingBuffer { buffer, address })
    }

    /// Redirects all frames on this node that are addressed to the task into its buffer.
    pub async fn start_buffering_incoming(&self, incoming: &IncomingBuffer) -> Result<(), PacketBufferError> {
        self.cancel_relay(incoming.address).await;
        Ok(self.steer(Mac::of(incoming.address), self.buffer_port(), BUFFER_PORT).await?)
    }

    /// Delivers the buffered frames to an instance on this node. Unblock the instance first.
    pub async fn release_to_instance(
        &self,
        incoming: IncomingBuffer,
        instance: &str,
    ) -> Result<ReleaseStats, PacketBufferError> {
        let link = self.netlink().get(&host_end_name(instance)).await?;
        incoming.buffer.release(link.index)
    }

    /// Relays the buffered frames, and those that arrive within `how_long`, to the task's new node. Other
    /// nodes learn of the migration slightly later, and what they send here meanwhile would be lost.
    /// Afterwards the kernel forwards the frames to wherever the task is by then. The relay stops immediately
    /// if the task migrates back.
    pub async fn relay_to_node(
        &self,
        incoming: IncomingBuffer,
        node: Ipv4Addr,
        duration: Duration,
    ) -> Result<ReleaseStats, PacketBufferError> {
        let IncomingBuffer { buffer, address } = incoming;
        let ended = Arc::new(AtomicBool::new(false));
        {
            let mut relays = self.relays.lock().await;
            if self.node_of(address).await.is_none() {
                self.set_endpoint(address, node).await?;
            }
            relays.insert(address, ended.clone());
        }
        let (tunnel, deadline, until) = (self.tunnel(), Instant::now() + duration, ended.clone());
        let relay = move || buffer.relay(tunnel, deadline, &until);
        let lost =
            |cause| PacketBufferError::Read { owner: address.to_string(), cause: io::Error::other(cause) };
        let (buffer, released) = tokio::task::spawn_blocking(relay).await.map_err(lost)??;
        // Hold the lock, so that a task that migrates back now updates the forwarding entry after this relay
        // does.
        let mut relays = self.relays.lock().await;
        if !ended.load(Ordering::Acquire) {
            relays.remove(&address);
            self.resume_forwarding(address).await?;
            return buffer.release_more(tunnel, released);
        }
        buffer.finish(released)
    }

    /// Cancels the relay for a task that is migrating back to this node, so that its frames stay here.
    pub(crate) async fn cancel_relay(&self, address: Ipv4Addr) {
        if let Some(ended) = self.relays.lock().await.remove(&address) {
            ended.store(true, Ordering::Release);
        }
    }

    /// Sends the buffered frames of a task that isn't on this node into the tunnel, and resumes normal
    /// forwarding for it.
    pub async fn release_to_tunnel(
        &self,
        incoming: IncomingBuffer,
    ) -> Result<ReleaseStats, PacketBufferError> {
        self.resume_forwarding(incoming.address).await?;
        incoming.buffer.release(self.tunnel())
    }

    /// Starts buffering the frames that a blocked instance sends.
    pub async fn buffer_outgoing(&self, instance: &str) -> Result<OutgoingBuffer, PacketBufferError> {
        let link = self.netlink().get(&host_end_name(instance)).await?;
        let buffer = self.open_buffer(link.index, None, instance.to_owned())?;
        Ok(OutgoingBuffer { buffer, link: link.index })
    }

    /// Sends an instance's buffered outgoing frames. Unblock the instance first, so that replies can reach
    /// it.
    pub fn release_outgoing(&self, outgoing: OutgoingBuffer) -> Result<ReleaseStats, PacketBufferError> {
        let OutgoingBuffer { buffer, link } = outgoing;
        buffer.release_with(ReleaseStats::default(), |socket, frame| match ArpRequest::parse(frame) {
            // Answer ARP directly so that existing connections resume. The next packet is forwarded, or waits
            // for an endpoint lookup.
            Some(request) => socket.send(link, &request.reply()),
            None => socket.send(self.bridge(), frame),
        })
    }

    fn open_buffer(
        &self,
        link: u32,
        mac: Option<Mac>,
        owner: String,
    ) -> Result<PacketBuffer, PacketBufferError> {
        match self.namespace().run(|| PacketSocket::capture(link, mac, BUFFER_BYTES))? {
            Ok(socket) => Ok(PacketBuffer { socket, owner }),
            Err(cause) => Err(PacketBufferError::Open { owner, cause }),
        }
    }
}

impl PacketBuffer {
    /// Sends all buffered frames out of a link, oldest first. Stops buffering beforehand, because a fast
    /// sender could otherwise keep the buffer from ever draining.
    fn release(self, link: u32) -> Result<ReleaseStats, PacketBufferError> {
        self.release_more(link, ReleaseStats::default())
    }

    fn release_more(self, link: u32, released: ReleaseStats) -> Result<ReleaseStats, PacketBufferError> {
        self.release_with(released, |socket, frame| socket.send(link, frame))
    }

    /// Stops buffering and passes every buffered frame to `send`.
    fn release_with(
        self,
        mut released: ReleaseStats,
        send: impl Fn(&PacketSocket, &[u8]) -> io::Result<()>,
    ) -> Result<ReleaseStats, PacketBufferError> {
        self.socket.stop_receiving().map_err(|cause| self.read_error(cause))?;
        while self.send_next(&send, &mut released)? {}
        self.finish(released)
    }

    /// Passes the oldest buffered frame to `send`. Returns `false` if the buffer was empty.
    fn send_next(
        &self,
        send: impl Fn(&PacketSocket, &[u8]) -> io::Result<()>,
        released: &mut ReleaseStats,
    ) -> Result<bool, PacketBufferError> {
        let Some(frame) = self.socket.receive().map_err(|cause| self.read_error(cause))? else {
            return Ok(false);
        };
        match send(&self.socket, &frame) {
            Ok(()) => released.frames += 1,
            Err(_) => released.lost += 1,
        }
        Ok(true)
    }

    /// Forwards arriving frames to `link` until the deadline passes or the relay is canceled.
    fn relay(
        self,
        link: u32,
        deadline: Instant,
        canceled: &AtomicBool,
    ) -> Result<(Self, ReleaseStats), PacketBufferError> {
        let mut released = ReleaseStats::default();
        while !canceled.load(Ordering::Acquire) {
            let more = self.send_next(|socket, frame| socket.send(link, frame), &mut released)?;
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { break };
            if !more {
                self.wait(left.min(RELAY_POLL_INTERVAL))?;
            }
        }
        Ok((self, released))
    }

    /// Waits until a frame arrives or the timeout expires.
    fn wait(&self, most: Duration) -> Result<(), PacketBufferError> {
        let mut waiting = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
        let most = PollTimeout::try_from(most).unwrap_or(PollTimeout::MAX);
        match poll(&mut waiting, most) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(self.read_error(errno.into())),
        }
    }

    fn finish(self, mut released: ReleaseStats) -> Result<ReleaseStats, PacketBufferError> {
        released.lost += self.socket.dropped().map_err(|cause| self.read_error(cause))?;
        close_in_background(self.socket);
        Ok(released)
    }

    fn read_error(&self, cause: io::Error) -> PacketBufferError {
        PacketBufferError::Read { owner: self.owner.clone(), cause }
    }
}

/// Closes a packet socket on another thread, because closing blocks for 6 to 20 ms until no CPU can still be
/// using it.
fn close_in_background(socket: PacketSocket) {
    // If the thread can't be spawned, the socket is dropped and closed here.
    drop(thread::Builder::new().name("close".to_owned()).spawn(move || drop(socket)));
}
