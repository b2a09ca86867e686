//! The source's outbox: everything that goes to the target is put in here, and goes in that order.

use super::archive::Archive;
use super::coding::{self, Pages};
use super::{ArchiveWriter, MESSAGES, QUEUE_ITEMS};
use agent_core::compression::Choice;
use agent_core::pace::Pace;
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use container_checkpoint::Ranges;
use dray_model::migration::Bytes as SentBytes;
use dray_proto::v1::migrate_request::Message;
use dray_proto::v1::{
    MigrateCarried, MigrateChunk, MigrateDrop, MigrateEnd, MigrateForget, MigrateFreezing, MigrateMissing,
    MigrateRequest, MigrateRound,
};
use futures::{Stream, StreamExt as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// How many bytes must have been sent before the speed of the link can be told.
const SAMPLE_BYTES: u64 = 4 << 20;

/// One thing for the target.
#[derive(Debug)]
pub(crate) enum Item {
    /// Pages of memory.
    Pages(Pages),
    /// Pages that the process doesn't have any more.
    Drop { process: u32, ranges: Ranges },
    /// Mappings whose pages go through this outbox. CRIU's images have none of them.
    Carried { process: u32, ranges: Ranges },
    /// Pages that the target fetches later, when the task runs there.
    Missing { process: u32, ranges: Ranges },
    /// A process that has ended, or runs another program now: none of its old pages are of use.
    Forget { process: u32 },
    /// A part of an archive. `last` says that the archive is complete.
    Chunk { archive: String, data: Bytes, last: bool },
    /// The end of a round: the target says when it has stored everything up to here.
    Round { number: u32 },
    /// The task is about to be frozen.
    Freezing,
    /// The end of the transfer. Nothing may follow.
    End,
    /// The transfer has failed, for this reason. Nothing may follow.
    Failure(String),
}

impl Item {
    /// How many bytes of memory, files or CRIU's images the item has.
    fn content_bytes(&self) -> u64 {
        match self {
            Item::Pages(pages) => pages.data.len() as u64,
            Item::Chunk { data, .. } => data.len() as u64,
            Item::Drop { .. }
            | Item::Carried { .. }
            | Item::Missing { .. }
            | Item::Forget { .. }
            | Item::Round { .. }
            | Item::Freezing
            | Item::End
            | Item::Failure(_) => 0,
        }
    }
}

/// Takes items for the target from several threads. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    items: mpsc::Sender<Item>,
    /// The queues of further connections. They take pages only.
    lanes: Arc<Mutex<Vec<mpsc::Sender<Item>>>>,
    /// Whether all pages must go over the first connection until the round ends, because a process has become
    /// another.
    in_order: Arc<AtomicBool>,
    sent: Arc<Counters>,
    pacer: Pacer,
    cancel: CancellationToken,
    runtime: Handle,
}

/// How many bytes have been handed to the connections, by kind.
#[derive(Debug, Default)]
struct Counters {
    memory: AtomicU64,
    files: AtomicU64,
    checkpoint: AtomicU64,
    /// All kinds together, before compression.
    content: AtomicU64,
}

impl Outbox {
    /// Makes an outbox, and the stream of messages that comes out of it. `first` is the first message. Once `cancel`
    /// is cancelled, the outbox takes nothing more. Must be called on the async runtime.
    pub(crate) fn new(
        first: MigrateRequest,
        pacer: Pacer,
        cancel: &CancellationToken,
    ) -> (Outbox, impl Stream<Item = MigrateRequest> + use<>) {
        Self::coded(first, pacer, cancel, Choice::default())
    }

    /// Makes an outbox whose messages stay on this node. It neither compresses them nor limits their rate.
    pub(crate) fn here(
        first: MigrateRequest,
        cancel: &CancellationToken,
    ) -> (Outbox, impl Stream<Item = MigrateRequest> + use<>) {
        Self::coded(first, Pacer::of_node(None), cancel, Choice::never())
    }

    fn coded(
        first: MigrateRequest,
        pacer: Pacer,
        cancel: &CancellationToken,
        choice: Choice,
    ) -> (Outbox, impl Stream<Item = MigrateRequest> + use<>) {
        let sent = Arc::new(Counters::default());
        let (items, stream) = encoded(first, sent.clone(), pacer.clone(), choice);
        let outbox = Outbox {
            items,
            lanes: Arc::default(),
            in_order: Arc::default(),
            sent,
            pacer,
            cancel: cancel.clone(),
            runtime: Handle::current(),
        };
        (outbox, stream)
    }

    /// Makes the queue and the stream of messages of a further connection. It is used after [`Outbox::add_lane`].
    pub(crate) fn lane(
        &self,
        first: MigrateRequest,
    ) -> (mpsc::Sender<Item>, impl Stream<Item = MigrateRequest> + use<>) {
        encoded(first, self.sent.clone(), self.pacer.clone(), Choice::default())
    }

    /// Lets pages go over a further connection, too.
    pub(crate) fn add_lane(&self, lane: mpsc::Sender<Item>) {
        self.lock().push(lane);
    }

    /// Lets everything go over the first connection again. The caller must have waited until the target has stored
    /// what went over the others.
    pub(crate) fn close_lanes(&self) {
        self.lock().clear();
    }

    /// Begins a round. Everything of the round before has arrived.
    pub(crate) fn begin_round(&self) {
        self.in_order.store(false, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<mpsc::Sender<Item>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Chooses the connection for an item. Pages go where the queue has the most room: within a round no page is sent
    /// twice, and none is both dropped and sent, so their order doesn't matter. Everything else goes over the first
    /// connection.
    fn way(&self, item: &Item) -> mpsc::Sender<Item> {
        match item {
            Item::Pages(_) if !self.in_order.load(Ordering::Relaxed) => {
                let lanes = self.lock();
                let all = std::iter::once(&self.items).chain(lanes.iter());
                all.max_by_key(|way| way.capacity()).unwrap_or(&self.items).clone()
            }
            Item::Forget { .. } => {
                self.in_order.store(true, Ordering::Relaxed);
                self.items.clone()
            }
            Item::Pages(_)
            | Item::Drop { .. }
            | Item::Carried { .. }
            | Item::Missing { .. }
            | Item::Chunk { .. }
            | Item::Round { .. }
            | Item::Freezing
            | Item::End
            | Item::Failure(_) => self.items.clone(),
        }
    }

    /// How many bytes have been handed to the connections so far, by kind.
    pub(crate) fn sent(&self) -> SentBytes {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SentBytes {
            memory: read(&self.sent.memory),
            files: read(&self.sent.files),
            checkpoint: read(&self.sent.checkpoint),
        }
    }

    /// How many bytes have been encoded so far, before compression.
    pub(crate) fn content(&self) -> u64 {
        self.sent.content.load(Ordering::Relaxed)
    }

    /// Puts something in, and waits until there is room for it. For threads that may block.
    pub(crate) fn put(&self, item: Item) -> Result<()> {
        self.runtime.block_on(self.announce(item))
    }

    /// Puts something in, and waits until there is room for it. For async tasks.
    pub(crate) async fn announce(&self, item: Item) -> Result<()> {
        let way = self.way(&item);
        tokio::select! {
            // After a cancelled migration nobody needs the item.
            () = self.cancel.cancelled() => bail!("no longer wanted"),
            sent = way.send(item) => sent.ok().context("the target closed the stream"),
        }
    }

    /// Lets everything go as fast as the link can, from now on: the task is frozen, or is to be frozen at once.
    pub(crate) fn lift_limit(&self) {
        self.pacer.lifted.store(true, Ordering::Relaxed);
    }

    /// Tells the target why the transfer has failed.
    pub(crate) async fn fail(&self, reason: String) {
        // If the target is gone, it needs no reason.
        let _ = self.items.send(Item::Failure(reason)).await;
    }

    /// Begins an archive. What is written to the result goes into it.
    pub(crate) fn archive(&self, name: String) -> ArchiveWriter {
        ArchiveWriter::new(self.clone(), name)
    }
}

/// Makes a queue, and the stream of messages that comes out of it. `first` is the first message. The others are
/// limited to the rate that `pacer` allows, and counted in `sent`.
fn encoded(
    first: MigrateRequest,
    sent: Arc<Counters>,
    pacer: Pacer,
    choice: Choice,
) -> (mpsc::Sender<Item>, impl Stream<Item = MigrateRequest> + use<>) {
    let (items, queue) = mpsc::channel(QUEUE_ITEMS);
    let (messages, stream) = mpsc::channel(MESSAGES);
    let (memory, archives) = (choice.clone(), choice);
    let counters = sent.clone();
    let encoder = Encoder { messages, counters, bytes: 0, memory, archives, window: Window::begin() };
    tokio::task::spawn_blocking(move || encoder.run(queue));
    let paced = ReceiverStream::new(stream).then(move |message: MigrateRequest| {
        let wait = pacer.take(payload(&message));
        let sent = sent.clone();
        async move {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            sent.count(&message);
            message
        }
    });
    (items, futures::stream::once(async move { first }).chain(paced))
}

impl Counters {
    fn count(&self, message: &MigrateRequest) {
        let Some((kind, bytes)) = content(message) else { return };
        let counter = match kind {
            Kind::Memory => &self.memory,
            Kind::Files => &self.files,
            Kind::Checkpoint => &self.checkpoint,
        };
        counter.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Turns items into messages, on a thread of its own. The thread ends when the queue or the stream is closed.
struct Encoder {
    messages: mpsc::Sender<MigrateRequest>,
    counters: Arc<Counters>,
    bytes: u64,
    memory: Choice,
    archives: Choice,
    window: Window,
}

impl Encoder {
    fn run(mut self, mut queue: mpsc::Receiver<Item>) {
        while let Some(item) = queue.blocking_recv() {
            let message = self.encode(item);
            if self.send(message).is_err() {
                return;
            }
        }
    }

    fn encode(&mut self, item: Item) -> MigrateRequest {
        self.counters.content.fetch_add(item.content_bytes(), Ordering::Relaxed);
        let message = match item {
            Item::Pages(pages) => Message::Pages(coding::encode(pages, &mut self.memory)),
            Item::Drop { process, ranges } => {
                Message::Drop(MigrateDrop { process, runs: coding::runs(&ranges) })
            }
            Item::Carried { process, ranges } => {
                Message::Carried(MigrateCarried { process, runs: coding::runs(&ranges) })
            }
            Item::Missing { process, ranges } => {
                Message::Missing(MigrateMissing { process, runs: coding::runs(&ranges) })
            }
            Item::Forget { process } => Message::Forget(MigrateForget { process }),
            Item::Chunk { archive, data, last } => {
                let (coding, data) = coding::pack(data, &mut self.archives);
                Message::Chunk(MigrateChunk { archive, data, last, coding: coding.into() })
            }
            Item::Round { number } => Message::Round(MigrateRound { number }),
            Item::Freezing => Message::Freezing(MigrateFreezing {}),
            Item::End => Message::End(MigrateEnd { bytes: self.bytes }),
            Item::Failure(reason) => Message::Failure(reason),
        };
        let message = MigrateRequest { message: Some(message) };
        self.bytes += payload(&message);
        message
    }

    /// Passes a message on to the stream. Measures how long that took, because a stream that is full waits for the
    /// link.
    fn send(&mut self, message: MigrateRequest) -> Result<()> {
        let bytes = payload(&message);
        let waited = Instant::now();
        let is_full = self.messages.capacity() == 0;
        self.messages.blocking_send(message)?;
        let waited = if is_full { waited.elapsed() } else { Duration::ZERO };
        if let Some((bytes, took)) = self.window.add(bytes, waited) {
            self.memory.sent(bytes, took);
            self.archives.sent(bytes, took);
        }
        Ok(())
    }
}

/// Measures how fast the link is.
struct Window {
    began: Instant,
    bytes: u64,
    waited: Duration,
}

impl Window {
    fn begin() -> Window {
        Window { began: Instant::now(), bytes: 0, waited: Duration::ZERO }
    }

    /// Adds a message. Returns how many bytes went over the link, and in what time, once there are enough of them.
    /// Returns nothing if less than half of that time was spent on waiting for the link: then the link could have
    /// been faster.
    fn add(&mut self, bytes: u64, waited: Duration) -> Option<(u64, Duration)> {
        self.bytes += bytes;
        self.waited += waited;
        if self.bytes < SAMPLE_BYTES {
            return None;
        }
        let (bytes, waited, took) = (self.bytes, self.waited, self.began.elapsed());
        *self = Window::begin();
        (waited > took / 2).then_some((bytes, took))
    }
}

/// What kind of content a message has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Memory,
    Files,
    Checkpoint,
}

/// How many bytes of content a message has. The source and the target both count them, and compare the sums at the
/// end.
pub(crate) fn payload(message: &MigrateRequest) -> u64 {
    content(message).map_or(0, |(_, bytes)| bytes)
}

fn content(message: &MigrateRequest) -> Option<(Kind, u64)> {
    match message.message.as_ref()? {
        Message::Pages(pages) => Some((Kind::Memory, pages.data.len() as u64)),
        Message::Chunk(chunk) => {
            let is_checkpoint =
                chunk.archive.parse().is_ok_and(|archive: Archive| *archive.split().1 == Archive::Checkpoint);
            let kind = if is_checkpoint { Kind::Checkpoint } else { Kind::Files };
            Some((kind, chunk.data.len() as u64))
        }
        Message::Start(_)
        | Message::End(_)
        | Message::Failure(_)
        | Message::Drop(_)
        | Message::Carried(_)
        | Message::Missing(_)
        | Message::Forget(_)
        | Message::Round(_)
        | Message::Freezing(_) => None,
    }
}

/// Limits the rate of one stream: by a limit of its own, and by one that all streams of this node share.
#[derive(Debug, Clone)]
pub(crate) struct Pacer {
    own: Arc<Mutex<Pace>>,
    node: Arc<Mutex<Pace>>,
    lifted: Arc<AtomicBool>,
    epoch: Instant,
}

impl Pacer {
    /// The limit of the whole node, in bytes per second.
    pub(crate) fn of_node(limit: Option<u64>) -> Pacer {
        let pace = |limit| Arc::new(Mutex::new(Pace::new(limit)));
        Pacer { own: pace(None), node: pace(limit), lifted: Arc::default(), epoch: Instant::now() }
    }

    /// A pacer for one stream: the node's limit and one of its own, in bytes per second.
    pub(crate) fn limited(&self, limit: Option<u64>) -> Pacer {
        let own = Arc::new(Mutex::new(Pace::new(limit)));
        Pacer { own, lifted: Arc::default(), ..self.clone() }
    }

    /// Takes leave to send so many bytes. Returns how long to wait before that.
    pub(crate) fn take(&self, bytes: u64) -> Duration {
        if self.lifted.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let now_us = u64::try_from(self.epoch.elapsed().as_micros()).unwrap_or(u64::MAX);
        let take =
            |pace: &Mutex<Pace>| pace.lock().unwrap_or_else(PoisonError::into_inner).take(bytes, now_us);
        Duration::from_micros(take(&self.own).max(take(&self.node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::{CHUNK_BYTES, Part, Reader};
    use std::io::{Read, Write};

    #[tokio::test]
    async fn archives_are_cut_into_chunks_and_counted() {
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };
        let (outbox, stream) = Outbox::new(first.clone(), Pacer::of_node(None), &CancellationToken::new());
        let counted = outbox.clone();
        let producer = tokio::task::spawn_blocking(move || {
            for (name, count) in [("a", CHUNK_BYTES + 5), ("b", 3), ("c", 0)] {
                let mut archive = outbox.archive(name.into());
                archive.write_all(&vec![7; count]).unwrap();
                archive.finish().unwrap();
            }
            outbox.put(Item::End).unwrap();
        });
        let messages: Vec<_> = stream.take(6).collect().await;
        producer.await.unwrap();
        let says: Vec<_> = messages[1..5]
            .iter()
            .map(|request| match &request.message {
                Some(Message::Chunk(chunk)) => (chunk.archive.as_str(), chunk.data.len(), chunk.last),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(messages[0], first);
        assert_eq!(says, [("a", CHUNK_BYTES, false), ("a", 5, true), ("b", 3, true), ("c", 0, true)]);
        let end = Some(Message::End(MigrateEnd { bytes: CHUNK_BYTES as u64 + 8 }));
        assert_eq!(messages[5].message, end);
        assert_eq!(counted.sent().total(), CHUNK_BYTES as u64 + 8);
    }

    /// What the source compresses, the target's reader gets whole.
    #[tokio::test]
    async fn over_a_slow_link_archives_are_compressed() {
        let (messages, mut stream) = mpsc::channel(MESSAGES);
        let slow = Choice::of_link(Some(1000));
        let (memory, archives) = (slow.clone(), slow);
        let counters = Arc::new(Counters::default());
        let mut encoder = Encoder { messages, counters, bytes: 0, memory, archives, window: Window::begin() };
        let files: Bytes = b"something that is written often ".repeat(CHUNK_BYTES / 32).into();
        let item = Item::Chunk { archive: "files".into(), data: files.clone(), last: true };
        let message = encoder.encode(item);
        assert!(encoder.bytes == payload(&message) && encoder.bytes < CHUNK_BYTES as u64 / 10);
        assert_eq!(encoder.counters.content.load(Ordering::Relaxed), files.len() as u64);
        encoder.messages.send(message).await.unwrap();
        let Some(Message::Chunk(chunk)) = stream.recv().await.unwrap().message else { panic!("a chunk") };
        let (to, from) = mpsc::channel(2);
        to.send(Part::Data { coding: chunk.coding, data: chunk.data }).await.ok().unwrap();
        to.send(Part::Done).await.ok().unwrap();
        let read = move || {
            let mut read = Vec::new();
            Reader::new(from).read_to_end(&mut read).map(|_| read)
        };
        assert!(tokio::task::spawn_blocking(read).await.unwrap().unwrap() == files);
    }

    fn pages(process: u32) -> Item {
        Item::Pages(Pages { process, ranges: Ranges::new(), data: Bytes::new() })
    }

    #[tokio::test]
    async fn memory_takes_any_way_unless_a_process_has_become_another() {
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };
        let (outbox, _main) = Outbox::new(first.clone(), Pacer::of_node(None), &CancellationToken::new());
        let (lane, _messages) = mpsc::channel(QUEUE_ITEMS + 1);
        outbox.add_lane(lane.clone());
        let takes_lane = |item: &Item| outbox.way(item).same_channel(&lane);
        assert!(takes_lane(&pages(1)), "it has the most room");
        assert!(!takes_lane(&Item::Drop { process: 1, ranges: Ranges::new() }));
        assert!(!takes_lane(&Item::Forget { process: 1 }));
        assert!(!takes_lane(&pages(1)), "it must come after the word about its process");
        outbox.begin_round();
        assert!(takes_lane(&pages(1)));
        outbox.close_lanes();
        assert!(!takes_lane(&pages(1)));
    }

    #[test]
    fn the_tighter_of_two_limits_holds() {
        let node = Pacer::of_node(Some(1_000_000));
        let free = node.limited(None);
        assert_eq!(free.take(1_000_000), Duration::ZERO);
        assert!(
            node.limited(Some(1_000_000_000)).take(1) > Duration::from_millis(900),
            "the node's limit is shared"
        );
        assert!(Pacer::of_node(None).limited(Some(1000)).take(1) == Duration::ZERO);
    }

    #[tokio::test]
    async fn a_lifted_limit_binds_this_stream_no_more_and_others_still() {
        let node = Pacer::of_node(Some(1_000_000));
        let (pacer, other) = (node.limited(Some(1000)), node.limited(None));
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };
        let (outbox, _messages) = Outbox::new(first, pacer.clone(), &CancellationToken::new());
        assert!(pacer.take(10_000_000) + pacer.take(1) > Duration::from_secs(1));
        outbox.lift_limit();
        assert_eq!(pacer.take(10_000_000), Duration::ZERO);
        assert!(other.take(1) > Duration::ZERO);
    }
}
