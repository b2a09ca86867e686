//! The Raft transport: one gRPC stream of frames (encoded Raft messages) per peer scheduler.
//!
//! ```text
//! waiting --a frame--> connected --broken--> waiting (after a pause, the queue dropped)
//! ```
//!
//! Raft retransmits lost messages, so frames are dropped when a queue is full or a link breaks.
//! Both cases are reported, so that Raft probes the peer instead of streaming to it. The transport
//! never blocks the caller and never inspects a frame.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::limits::STATE_MESSAGE_BYTES_MAX;
use dray_proto::internal::RaftFrame;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_scheduler_core::consensus::Envelope;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::peers::Peers;

/// Maximum number of Raft messages queued per peer scheduler. Enough for a burst of appends, while
/// more would only hold outdated messages for a dead peer.
const PEER_QUEUE_LEN: usize = 1024;
/// Maximum number of Raft messages buffered in the gRPC stream to a peer. Kept small, because they
/// are lost when the stream breaks.
const STREAM_BUFFER_LEN: usize = 64;
/// Delay between attempts to connect to a peer scheduler. A judgment: no longer than Raft's default
/// heartbeat interval, so that a restarted follower hears from the leader before it starts an
/// election.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A report on the delivery of Raft messages to a peer scheduler, with the peer's Raft ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEvent {
    /// Raft messages to the peer scheduler were dropped.
    Unreachable(u64),
    /// A Raft snapshot for the peer scheduler was handed to the network.
    SnapshotSent(u64),
    /// A Raft snapshot for the peer scheduler was dropped before it was sent.
    SnapshotLost(u64),
}

/// The gRPC connections to all Raft peers. Dropping the transport closes them.
#[derive(Debug)]
pub struct Transport {
    peers: Peers,
    events: mpsc::UnboundedSender<LinkEvent>,
    queues: BTreeMap<u64, mpsc::Sender<Envelope>>,
}

impl Transport {
    /// Creates a transport that reports dropped messages, and sent or lost Raft snapshots, to
    /// `events`.
    pub fn new(peers: Peers, events: mpsc::UnboundedSender<LinkEvent>) -> Transport {
        Transport { peers, events, queues: BTreeMap::new() }
    }

    /// Queues a Raft message for its peer. If the message was dropped immediately, returns the
    /// failure to report to Raft.
    pub fn send(&mut self, message: Envelope) -> Option<LinkEvent> {
        let to = message.to;
        let is_snapshot = message.snapshot;
        let queue = self.queues.entry(to).or_insert_with(|| {
            let (queue, frames) = mpsc::channel(PEER_QUEUE_LEN);
            let link =
                Link { id: to, peers: self.peers.clone(), frames, events: self.events.clone() };
            self.peers.runtime().spawn(link.run());
            queue
        });

        match queue.try_send(message) {
            Ok(()) => None,
            Err(_) if is_snapshot => Some(LinkEvent::SnapshotLost(to)),
            Err(_) => Some(LinkEvent::Unreachable(to)),
        }
    }
}

struct Link {
    id: u64,
    peers: Peers,
    frames: mpsc::Receiver<Envelope>,
    events: mpsc::UnboundedSender<LinkEvent>,
}

impl Link {
    async fn run(mut self) {
        while let Some(first) = self.frames.recv().await {
            self.stream(first).await;
            self.report(LinkEvent::Unreachable(self.id));
            tokio::time::sleep(RECONNECT_DELAY).await;
            self.drop_queue();
        }
    }

    /// Sends Raft messages to the peer until the gRPC stream breaks or this scheduler shuts down.
    async fn stream(&mut self, first: Envelope) {
        let Some(channel) = self.peers.channel(self.id) else {
            self.drop_frame(&first);
            return;
        };

        let (sender, receiver) = mpsc::channel(STREAM_BUFFER_LEN);
        let mut client =
            RaftServiceClient::new(channel).max_encoding_message_size(STATE_MESSAGE_BYTES_MAX);
        let mut call =
            tokio::spawn(async move { client.send(ReceiverStream::new(receiver)).await });

        let mut next = Some(first);
        while let Some(frame) = next.take() {
            let is_sent = self.forward(frame, &sender).await;
            if !is_sent {
                break;
            }

            next = tokio::select! {
                // Receiving is cancel safe.
                frame = self.frames.recv() => frame,
                // The loop ends with the RPC, whatever the RPC's result.
                ended = &mut call => {
                    tracing::debug!(peer = self.id, ?ended, "Raft stream closed");
                    return;
                }
            };
        }

        call.abort();
    }

    async fn forward(&self, frame: Envelope, sender: &mpsc::Sender<RaftFrame>) -> bool {
        let sent = sender.send(RaftFrame { message: frame.bytes.into() }).await.is_ok();
        if frame.snapshot {
            let event = if sent { LinkEvent::SnapshotSent } else { LinkEvent::SnapshotLost };
            self.report(event(self.id));
        }
        sent
    }

    fn drop_queue(&mut self) {
        while let Ok(frame) = self.frames.try_recv() {
            self.drop_frame(&frame);
        }
    }

    fn drop_frame(&self, frame: &Envelope) {
        if frame.snapshot {
            self.report(LinkEvent::SnapshotLost(self.id));
        }
    }

    fn report(&self, event: LinkEvent) {
        // The receiver is gone once this scheduler shuts down.
        let _ = self.events.send(event);
    }
}
