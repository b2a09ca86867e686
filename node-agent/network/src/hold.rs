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

use crate::node::{HOLD, NodeNetwork};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::address::{Mac, host_end_name};
use crate::arp::Request;
use crate::netlink::LinkError;
use crate::netns::NetNsError;
use crate::sys::PacketSocket;

/// Socket buffer size per instance. The kernel doubles it for its own bookkeeping.
const BUFFER_BYTES: i32 = 4 << 20;

/// How often an idle relay checks whether it was canceled.
const RELAY_PAUSE: Duration = Duration::from_millis(20);

/// A packet buffer for frames sent to a task.
#[derive(Debug)]
pub struct Incoming {
    keeper: Keeper,
    address: Ipv4Addr,
}

/// A packet buffer for frames sent by an instance.
#[derive(Debug)]
pub struct Outgoing {
    keeper: Keeper,
    /// Link index of the host end of the instance's veth pair.
    link: u32,
}

impl Incoming {
    /// The IP address of the task whose frames are buffered.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }
}

/// A packet socket that buffers frames, with the name of their task or instance for error messages.
#[derive(Debug)]
struct Keeper {
    socket: PacketSocket,
    whose: String,
}

/// Frame counts from releasing a packet buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Released {
    /// Number of frames delivered.
    pub frames: u32,
    /// Number of frames that overflowed the buffer or could not be sent. Their senders have to retransmit
    /// them.
    pub lost: u32,
}

/// An error while buffering or releasing frames.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    /// The packet socket could not be opened.
    #[error("failed to open a packet buffer for {whose}")]
    Keep {
        /// The task's IP address, or the instance id.
        whose: String,
        #[source]
        cause: io::Error,
    },
    #[error("failed to read the packet buffer of {whose}")]
    Read {
        /// The task's IP address, or the instance id.
        whose: String,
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
    pub fn prepare_incoming(&self, address: Ipv4Addr) -> Result<Incoming, HoldError> {
        let keeper = self.keeper(self.hold_tail(), Some(Mac::of(address)), address.to_string())?;
        Ok(Incoming { keeper, address })
    }

    /// Redirects all frames on this node that are addressed to the task into its buffer.
    pub async fn begin_incoming(&self, hold: &Incoming) -> Result<(), HoldError> {
        self.end_relay(hold.address).await;
        Ok(self.steer(Mac::of(hold.address), self.hold_port(), HOLD).await?)
    }

    /// Delivers the buffered frames to an instance on this node. Unblock the instance first.
    pub async fn release_to_instance(&self, hold: Incoming, instance: &str) -> Result<Released, HoldError> {
        let link = self.netlink().get(&host_end_name(instance)).await?;
        hold.keeper.release(link.index)
    }

    /// Relays the buffered frames, and those that arrive within `how_long`, to the task's new node. Other
    /// nodes learn of the migration slightly later, and what they send here meanwhile would be lost.
    /// Afterwards the kernel forwards the frames to wherever the task is by then. The relay stops immediately
    /// if the task migrates back.
    pub async fn relay_to_node(
        &self,
        hold: Incoming,
        node: Ipv4Addr,
        how_long: Duration,
    ) -> Result<Released, HoldError> {
        let Incoming { keeper, address } = hold;
        let ended = Arc::new(AtomicBool::new(false));
        {
            let mut relays = self.relays.lock().await;
            if self.node_of(address).await.is_none() {
                self.direct(address, node).await?;
            }
            relays.insert(address, ended.clone());
        }
        let (tunnel, deadline, until) = (self.tunnel(), Instant::now() + how_long, ended.clone());
        let relay = move || keeper.relay(tunnel, deadline, &until);
        let lost = |cause| HoldError::Read { whose: address.to_string(), cause: io::Error::other(cause) };
        let (keeper, released) = tokio::task::spawn_blocking(relay).await.map_err(lost)??;
        // Hold the lock, so that a task that migrates back now updates the forwarding entry after this relay
        // does.
        let mut relays = self.relays.lock().await;
        if !ended.load(Ordering::Acquire) {
            relays.remove(&address);
            self.let_pass(address).await?;
            return keeper.release_more(tunnel, released);
        }
        keeper.finish(released)
    }

    /// Cancels the relay for a task that is migrating back to this node, so that its frames stay here.
    pub(crate) async fn end_relay(&self, address: Ipv4Addr) {
        if let Some(ended) = self.relays.lock().await.remove(&address) {
            ended.store(true, Ordering::Release);
        }
    }

    /// Sends the buffered frames of a task that isn't on this node into the tunnel, and resumes normal
    /// forwarding for it.
    pub async fn release_to_tunnel(&self, hold: Incoming) -> Result<Released, HoldError> {
        self.let_pass(hold.address).await?;
        hold.keeper.release(self.tunnel())
    }

    /// Starts buffering the frames that a blocked instance sends.
    pub async fn hold_outgoing(&self, instance: &str) -> Result<Outgoing, HoldError> {
        let link = self.netlink().get(&host_end_name(instance)).await?;
        let keeper = self.keeper(link.index, None, instance.to_owned())?;
        Ok(Outgoing { keeper, link: link.index })
    }

    /// Sends an instance's buffered outgoing frames. Unblock the instance first, so that replies can reach
    /// it.
    pub fn release_outgoing(&self, hold: Outgoing) -> Result<Released, HoldError> {
        let Outgoing { keeper, link } = hold;
        keeper.release_by(Released::default(), |socket, frame| match Request::of(frame) {
            // Answer ARP directly so that existing connections resume. The next packet is forwarded, or waits
            // for an endpoint lookup.
            Some(request) => socket.send(link, &request.reply()),
            None => socket.send(self.bridge(), frame),
        })
    }

    fn keeper(&self, link: u32, mac: Option<Mac>, whose: String) -> Result<Keeper, HoldError> {
        match self.namespace().run(|| PacketSocket::keeper(link, mac, BUFFER_BYTES))? {
            Ok(socket) => Ok(Keeper { socket, whose }),
            Err(cause) => Err(HoldError::Keep { whose, cause }),
        }
    }
}

impl Keeper {
    /// Sends all buffered frames out of a link, oldest first. Stops buffering beforehand, because a fast
    /// sender could otherwise keep the buffer from ever draining.
    fn release(self, link: u32) -> Result<Released, HoldError> {
        self.release_more(link, Released::default())
    }

    fn release_more(self, link: u32, released: Released) -> Result<Released, HoldError> {
        self.release_by(released, |socket, frame| socket.send(link, frame))
    }

    /// Stops buffering and passes every buffered frame to `send`.
    fn release_by(
        self,
        mut released: Released,
        send: impl Fn(&PacketSocket, &[u8]) -> io::Result<()>,
    ) -> Result<Released, HoldError> {
        self.socket.stop_receiving().map_err(|cause| self.unreadable(cause))?;
        while self.pass_on(&send, &mut released)? {}
        self.finish(released)
    }

    /// Passes the oldest buffered frame to `send`. Returns `false` if the buffer was empty.
    fn pass_on(
        &self,
        send: impl Fn(&PacketSocket, &[u8]) -> io::Result<()>,
        released: &mut Released,
    ) -> Result<bool, HoldError> {
        let Some(frame) = self.socket.receive().map_err(|cause| self.unreadable(cause))? else {
            return Ok(false);
        };
        match send(&self.socket, &frame) {
            Ok(()) => released.frames += 1,
            Err(_) => released.lost += 1,
        }
        Ok(true)
    }

    /// Forwards arriving frames to `link` until the deadline passes or the relay is canceled.
    fn relay(self, link: u32, deadline: Instant, ended: &AtomicBool) -> Result<(Self, Released), HoldError> {
        let mut released = Released::default();
        while !ended.load(Ordering::Acquire) {
            let more = self.pass_on(|socket, frame| socket.send(link, frame), &mut released)?;
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { break };
            if !more {
                self.wait(left.min(RELAY_PAUSE))?;
            }
        }
        Ok((self, released))
    }

    /// Waits until a frame arrives or the timeout expires.
    fn wait(&self, most: Duration) -> Result<(), HoldError> {
        let mut waiting = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
        let most = PollTimeout::try_from(most).unwrap_or(PollTimeout::MAX);
        match poll(&mut waiting, most) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(self.unreadable(errno.into())),
        }
    }

    fn finish(self, mut released: Released) -> Result<Released, HoldError> {
        released.lost += self.socket.dropped().map_err(|cause| self.unreadable(cause))?;
        close_aside(self.socket);
        Ok(released)
    }

    fn unreadable(&self, cause: io::Error) -> HoldError {
        HoldError::Read { whose: self.whose.clone(), cause }
    }
}

/// Closes a packet socket on another thread, because closing blocks for 6 to 20 ms until no CPU can still be
/// using it.
fn close_aside(socket: PacketSocket) {
    // If the thread can't be spawned, the socket is dropped and closed here.
    drop(thread::Builder::new().name("close".to_owned()).spawn(move || drop(socket)));
}
