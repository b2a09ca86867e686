//! The outbox of a migration's source: the ordered queue for all data sent to the target node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use dray_agent_core::compression::AdaptiveCompression;
use dray_agent_core::rate_limit::RateLimiter;
use dray_model::migration::TransferBytes as SentBytes;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{MigrateChunk, MigrateEnd, MigrateRequest, MigrateRound};
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::archive::Archive;
use super::coding::{self, Pages};
use super::{ArchiveWriter, ENCODER_QUEUE_CAPACITY, PRE_RESTORE_ARCHIVE, STREAM_QUEUE_CAPACITY};
use crate::transfer::clock::micros;

/// Minimum number of bytes sent for one measurement of the bandwidth to a migration's target. About
/// as much as Linux lets a TCP send buffer grow to, which hides the link's speed from a smaller
/// sample.
pub(super) const SAMPLE_BYTES: u64 = 4 << 20;

/// Data or a control message that is queued to be sent to a migration's target.
#[derive(Debug)]
pub(crate) enum OutboxItem {
    Pages(Pages),
    /// A chunk of an archive (a named byte stream, such as a file tree). `last` marks the final
    /// chunk.
    Chunk {
        archive: String,
        data: Bytes,
        last: bool,
    },
    /// A message without payload, which is sent as it is.
    Control(Message),
    /// All of the task's state has been sent. No further message may follow.
    End,
}

impl OutboxItem {
    /// The end of a pre-copy round. The target acknowledges it after storing all earlier items.
    pub(crate) fn round(number: u32) -> OutboxItem {
        OutboxItem::Control(Message::Round(MigrateRound { number }))
    }

    /// Returns the item's uncompressed payload size in bytes.
    fn content_bytes(&self) -> u64 {
        match self {
            OutboxItem::Pages(Pages { data, .. }) | OutboxItem::Chunk { data, .. } => {
                data.len() as u64
            }
            OutboxItem::Control(_) | OutboxItem::End => 0,
        }
    }
}

/// The send queue of a migration's source, into which multiple threads put data for the target
/// node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    items: mpsc::Sender<OutboxItem>,
    /// Send queues of the additional parallel connections to the migration's target, which carry
    /// only memory pages.
    memory_streams: Arc<Mutex<Vec<mpsc::Sender<OutboxItem>>>>,
    /// Whether all memory pages must use the main connection until the pre-copy round ends. Set
    /// once a process has exited or been replaced, so that its new pages can't overtake the
    /// instruction to discard the old ones.
    in_order: Arc<AtomicBool>,
    sent: Arc<Counters>,
    pacer: Pacer,
    cancel: CancellationToken,
    runtime: Handle,
}

/// Bytes handed to the connections to a migration's target, by payload type (memory, files or CRIU
/// images).
#[derive(Debug, Default)]
struct Counters {
    memory: AtomicU64,
    files: AtomicU64,
    /// The part of `files` that is blocks of volumes.
    volumes: AtomicU64,
    checkpoint: AtomicU64,
    /// Total bytes of memory, files and CRIU images, before compression.
    content: AtomicU64,
    /// Bytes of volumes that have been compared with copies on the target.
    compared: AtomicU64,
}

impl Outbox {
    /// Creates a migration's send queue and its outgoing message stream, which starts with `first`.
    /// After `cancel` fires, the queue rejects new items. Must be called on the async runtime.
    pub(crate) fn new(
        first: MigrateRequest,
        pacer: Pacer,
        choice: AdaptiveCompression,
        cancel: &CancellationToken,
    ) -> (Outbox, impl Stream<Item = MigrateRequest> + use<>) {
        let sent = Arc::new(Counters::default());
        let (items, stream) = spawn_encoder(first, sent.clone(), pacer.clone(), choice);
        let outbox = Outbox {
            items,
            memory_streams: Arc::default(),
            in_order: Arc::default(),
            sent,
            pacer,
            cancel: cancel.clone(),
            runtime: Handle::current(),
        };

        (outbox, stream)
    }

    /// Creates the queue and message stream for an additional connection that carries memory pages
    /// in parallel. It stays unused until [`Outbox::add_memory_stream`] is called.
    pub(crate) fn new_memory_stream(
        &self,
        first: MigrateRequest,
    ) -> (mpsc::Sender<OutboxItem>, impl Stream<Item = MigrateRequest> + use<>) {
        spawn_encoder(first, self.sent.clone(), self.pacer.clone(), AdaptiveCompression::default())
    }

    /// Starts sending memory pages over an additional parallel connection.
    pub(crate) fn add_memory_stream(&self, stream: mpsc::Sender<OutboxItem>) {
        self.memory_streams.lock().push(stream);
    }

    /// Stops using the parallel connections, so that all data goes over the migration's main
    /// connection again. The caller must first wait until the target node has stored everything
    /// sent on the parallel ones.
    pub(crate) fn close_memory_streams(&self) {
        self.memory_streams.lock().clear();
    }

    /// Starts a new pre-copy round, in which pages may use the parallel connections again. The
    /// migration's target must have received all data of the previous round.
    pub(crate) fn begin_round(&self) {
        self.in_order.store(false, Ordering::Relaxed);
    }

    /// Picks the connection to the migration's target that carries `item`. Memory pages go to the
    /// one whose queue has the most free capacity. Their order doesn't matter, because within a
    /// pre-copy round no page is sent twice, or both discarded and sent. All other items use the
    /// main connection.
    fn queue_for(&self, item: &OutboxItem) -> mpsc::Sender<OutboxItem> {
        match item {
            OutboxItem::Pages(_) if !self.in_order.load(Ordering::Relaxed) => {
                let streams = self.memory_streams.lock();
                let all = std::iter::once(&self.items).chain(streams.iter());
                all.max_by_key(|way| way.capacity()).unwrap_or(&self.items).clone()
            }
            OutboxItem::Control(Message::Forget(_)) => {
                self.in_order.store(true, Ordering::Relaxed);
                self.items.clone()
            }
            OutboxItem::Pages(_)
            | OutboxItem::Chunk { .. }
            | OutboxItem::Control(_)
            | OutboxItem::End => self.items.clone(),
        }
    }

    /// Returns the bytes handed so far to the connections to the migration's target, by payload
    /// type (memory, files or CRIU images).
    pub(crate) fn sent(&self) -> SentBytes {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SentBytes {
            memory: read(&self.sent.memory),
            files: read(&self.sent.files),
            checkpoint: read(&self.sent.checkpoint),
        }
    }

    /// Returns how many of the files' bytes in [`Outbox::sent`] are blocks of volumes.
    pub(crate) fn volume_bytes(&self) -> u64 {
        self.sent.volumes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of memory, files and CRIU images encoded for sending so far, measured
    /// before compression.
    pub(crate) fn content(&self) -> u64 {
        self.sent.content.load(Ordering::Relaxed)
    }

    pub(crate) fn count_compared(&self, bytes: u64) {
        self.sent.compared.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn compared_bytes(&self) -> u64 {
        self.sent.compared.load(Ordering::Relaxed)
    }

    /// Queues an item for the migration's target, blocking the thread while the queue is full.
    pub(crate) fn put(&self, item: OutboxItem) -> Result<()> {
        self.runtime.block_on(self.put_async(item))
    }

    /// Queues an item for the migration's target, waiting asynchronously while the queue is full.
    pub(crate) async fn put_async(&self, item: OutboxItem) -> Result<()> {
        let queue = self.queue_for(&item);
        tokio::select! {
            // Cancel-safe: the item is not needed after a cancellation.
            () = self.cancel.cancelled() => bail!("transfer canceled"),
            sent = queue.send(item) => sent.ok().context("the target closed the stream"),
        }
    }

    /// Waits for `work`, unless the transfer is canceled first. The stream isn't used after that,
    /// so `work` need not be cancel-safe.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.runtime.block_on(self.cancel.run_until_cancelled(work)).context("transfer canceled")
    }

    /// Counts memory that bypasses the queue, and waits until the bandwidth limit allows it.
    pub(super) fn admit_memory(&self, content_bytes: u64, link_bytes: u64) -> Result<()> {
        let wait = self.pacer.take(link_bytes);
        if !wait.is_zero() {
            self.block_on(tokio::time::sleep(wait))?;
        }
        self.sent.content.fetch_add(content_bytes, Ordering::Relaxed);
        self.sent.memory.fetch_add(link_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the migration's bandwidth limit, because the task is frozen or must be frozen
    /// immediately, and a limit would only add delay.
    pub(crate) fn lift_limit(&self) {
        self.pacer.lifted.store(true, Ordering::Relaxed);
    }

    /// Applies the bandwidth limit again, because pre-copy goes on.
    pub(crate) fn restore_bandwidth_limit(&self) {
        self.pacer.lifted.store(false, Ordering::Relaxed);
    }

    /// Tells the migration's target why the migration failed.
    pub(crate) async fn fail(&self, reason: String) {
        // The send fails only if the target has disconnected.
        let _ = self.items.send(OutboxItem::Control(Message::Failure(reason))).await;
    }

    /// Starts sending an archive (a named byte stream, such as a file tree) to the migration's
    /// target, and returns its writer.
    pub(crate) fn archive(&self, name: String) -> ArchiveWriter {
        ArchiveWriter::new(self.clone(), name)
    }
}

/// Spawns a thread that encodes queued data as migration messages. Returns its input queue and its
/// message stream, which starts with `first`. Later messages are rate-limited by `pacer` and
/// counted in `sent`.
fn spawn_encoder(
    first: MigrateRequest,
    sent: Arc<Counters>,
    pacer: Pacer,
    compression: AdaptiveCompression,
) -> (mpsc::Sender<OutboxItem>, impl Stream<Item = MigrateRequest> + use<>) {
    let (items, queue) = mpsc::channel(ENCODER_QUEUE_CAPACITY);
    let (messages, stream) = mpsc::channel(STREAM_QUEUE_CAPACITY);

    let encoder = Encoder {
        messages,
        counters: sent.clone(),
        bytes: 0,
        // Memory pages and archives each adapt their own copy of the compression state.
        memory: compression.clone(),
        archives: compression,
        window: BandwidthWindow::start(),
    };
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
        let is_checkpoint = |archive: Archive| *archive.split().1 == Archive::Checkpoint;
        let counter = match &message.message {
            Some(Message::Pages(_)) => &self.memory,
            Some(Message::Chunk(chunk)) if chunk.archive.parse().is_ok_and(is_checkpoint) => {
                &self.checkpoint
            }
            Some(Message::Chunk(chunk)) if chunk.archive == PRE_RESTORE_ARCHIVE => &self.checkpoint,
            _ => &self.files,
        };
        counter.fetch_add(payload(message), Ordering::Relaxed);

        let is_volume = |archive: Archive| matches!(archive.split().1, Archive::Blocks(_));
        if let Some(Message::Chunk(chunk)) = &message.message
            && chunk.archive.parse().is_ok_and(is_volume)
        {
            self.volumes.fetch_add(payload(message), Ordering::Relaxed);
        }
    }
}

/// Compresses and encodes a migration's queued data into gRPC messages. Runs on a dedicated thread,
/// which exits when its input queue or the gRPC stream is closed.
struct Encoder {
    messages: mpsc::Sender<MigrateRequest>,
    counters: Arc<Counters>,
    bytes: u64,
    memory: AdaptiveCompression,
    archives: AdaptiveCompression,
    window: BandwidthWindow,
}

impl Encoder {
    fn run(mut self, mut queue: mpsc::Receiver<OutboxItem>) {
        while let Some(item) = queue.blocking_recv() {
            let message = self.encode(item);
            if self.send(message).is_err() {
                return;
            }
        }
    }

    fn encode(&mut self, item: OutboxItem) -> MigrateRequest {
        self.counters.content.fetch_add(item.content_bytes(), Ordering::Relaxed);
        let message = match item {
            OutboxItem::Pages(pages) => Message::Pages(coding::encode(pages, &mut self.memory)),
            OutboxItem::Chunk { archive, data, last } => {
                let (coding, data) = coding::maybe_compress(data, &mut self.archives);
                Message::Chunk(MigrateChunk { archive, data, last, coding: coding.into() })
            }
            OutboxItem::Control(message) => message,
            OutboxItem::End => Message::End(MigrateEnd { bytes: self.bytes }),
        };
        let message = MigrateRequest { message: Some(message) };
        self.bytes += payload(&message);

        message
    }

    /// Passes a message to the migration's gRPC stream. Time spent blocked on a full stream is time
    /// waiting for the network, and feeds the bandwidth estimate.
    fn send(&mut self, message: MigrateRequest) -> Result<()> {
        let bytes = payload(&message);
        let waited = Instant::now();
        let is_full = self.messages.capacity() == 0;
        self.messages.blocking_send(message)?;

        let waited = if is_full { waited.elapsed() } else { Duration::ZERO };
        if let Some((bytes, took)) = self.window.add(bytes, waited) {
            self.memory.record_sent(bytes, took);
            self.archives.record_sent(bytes, took);
        }

        Ok(())
    }
}

/// Measures the network bandwidth to a migration's target.
struct BandwidthWindow {
    began: Instant,
    bytes: u64,
    waited: Duration,
}

impl BandwidthWindow {
    fn start() -> BandwidthWindow {
        BandwidthWindow { began: Instant::now(), bytes: 0, waited: Duration::ZERO }
    }

    /// Adds a sent message to the current bandwidth sample. Once the sample is large enough,
    /// returns its bytes and duration. Returns `None` if less than half of that time was spent
    /// waiting for the network, because the network was then not the bottleneck.
    fn add(&mut self, bytes: u64, waited: Duration) -> Option<(u64, Duration)> {
        self.bytes += bytes;
        self.waited += waited;
        if self.bytes < SAMPLE_BYTES {
            return None;
        }

        let bytes = self.bytes;
        let waited = self.waited;
        let took = self.began.elapsed();
        *self = BandwidthWindow::start();

        (waited > took / 2).then_some((bytes, took))
    }
}

/// Returns a migration message's payload size in bytes. The migration's source and target both sum
/// these and compare the totals at the end.
pub(crate) fn payload(message: &MigrateRequest) -> u64 {
    match &message.message {
        Some(Message::Pages(pages)) => pages.data.len() as u64,
        Some(Message::Chunk(chunk)) => chunk.data.len() as u64,
        _ => 0,
    }
}

/// Bandwidth limiter for one migration stream. Applies a per-stream limit and a limit shared by all
/// of the node's outgoing migrations.
#[derive(Debug, Clone)]
pub(crate) struct Pacer {
    own: Arc<Mutex<RateLimiter>>,
    node: Arc<Mutex<RateLimiter>>,
    lifted: Arc<AtomicBool>,
    epoch: Instant,
}

impl Pacer {
    /// Creates the bandwidth limiter that all of the node's outgoing migrations share, with a limit
    /// in bytes per second.
    pub(crate) fn for_node(limit: Option<u64>) -> Pacer {
        let pace = |limit| Arc::new(Mutex::new(RateLimiter::new(limit)));
        Pacer { own: pace(None), node: pace(limit), lifted: Arc::default(), epoch: Instant::now() }
    }

    /// Derives a bandwidth limiter for one migration stream, which shares the node's limit and adds
    /// its own, in bytes per second.
    pub(crate) fn limited(&self, limit: Option<u64>) -> Pacer {
        let own = Arc::new(Mutex::new(RateLimiter::new(limit)));
        Pacer { own, lifted: Arc::default(), ..self.clone() }
    }

    /// Reserves bandwidth for `bytes`. Returns how long to wait before sending them.
    pub(crate) fn take(&self, bytes: u64) -> Duration {
        if self.lifted.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let now_us = micros(self.epoch.elapsed());
        let take = |pace: &Mutex<RateLimiter>| pace.lock().take(bytes, now_us);
        Duration::from_micros(take(&self.own).max(take(&self.node)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use dray_migration::Ranges;
    use dray_proto::internal::{MigrateDrop, MigrateForget};

    use super::*;
    use crate::transfer::{ArchivePart, ArchiveReader, CHUNK_BYTES};

    #[tokio::test]
    async fn archives_are_chunked_and_counted() {
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };
        let (outbox, stream) = Outbox::new(
            first.clone(),
            Pacer::for_node(None),
            AdaptiveCompression::default(),
            &CancellationToken::new(),
        );
        let counted = outbox.clone();

        let producer = tokio::task::spawn_blocking(move || {
            for (name, count) in [("a", CHUNK_BYTES + 5), ("b", 3), ("c", 0)] {
                let mut archive = outbox.archive(name.into());
                archive.write_all(&vec![7; count]).unwrap();
                archive.finish().unwrap();
            }
            outbox.put(OutboxItem::End).unwrap();
        });

        let messages: Vec<_> = stream.take(6).collect().await;
        producer.await.unwrap();
        let chunks: Vec<_> = messages[1..5]
            .iter()
            .map(|request| match &request.message {
                Some(Message::Chunk(chunk)) => {
                    (chunk.archive.as_str(), chunk.data.len(), chunk.last)
                }
                other => panic!("{other:?}"),
            })
            .collect();

        assert_eq!(messages[0], first);
        assert_eq!(
            chunks,
            [("a", CHUNK_BYTES, false), ("a", 5, true), ("b", 3, true), ("c", 0, true)]
        );

        let end = Some(Message::End(MigrateEnd { bytes: CHUNK_BYTES as u64 + 8 }));
        assert_eq!(messages[5].message, end);
        assert_eq!(counted.sent().total(), CHUNK_BYTES as u64 + 8);
    }

    /// The target's reader recovers the data that the source compressed.
    #[tokio::test]
    async fn slow_link_compresses_archives() {
        let (messages, mut stream) = mpsc::channel(STREAM_QUEUE_CAPACITY);
        let slow = AdaptiveCompression::with_link_rate(Some(1000));
        let memory = slow.clone();
        let archives = slow;
        let counters = Arc::new(Counters::default());

        let mut encoder = Encoder {
            messages,
            counters,
            bytes: 0,
            memory,
            archives,
            window: BandwidthWindow::start(),
        };

        let files: Bytes = b"something that is written often ".repeat(CHUNK_BYTES / 32).into();
        let item = OutboxItem::Chunk { archive: "files".into(), data: files.clone(), last: true };
        let message = encoder.encode(item);
        assert!(encoder.bytes == payload(&message) && encoder.bytes < CHUNK_BYTES as u64 / 10);
        assert_eq!(encoder.counters.content.load(Ordering::Relaxed), files.len() as u64);
        encoder.messages.send(message).await.unwrap();

        let Some(Message::Chunk(chunk)) = stream.recv().await.unwrap().message else {
            panic!("expected a chunk")
        };

        let (to, from) = mpsc::channel(2);
        to.send(ArchivePart::Data { coding: chunk.coding, data: chunk.data }).await.ok().unwrap();
        to.send(ArchivePart::Done).await.ok().unwrap();

        let read = move || {
            let mut read = Vec::new();
            ArchiveReader::new(from).read_to_end(&mut read).map(|_| read)
        };
        assert!(tokio::task::spawn_blocking(read).await.unwrap().unwrap() == files);
    }

    #[test]
    fn volumes_are_counted_as_a_part_of_the_files() {
        let counters = Counters::default();
        for archive in [Archive::Files, Archive::Blocks("data".into())] {
            let chunk = MigrateChunk {
                archive: archive.to_string(),
                data: Bytes::from_static(b"abc"),
                ..MigrateChunk::default()
            };
            counters.count(&MigrateRequest { message: Some(Message::Chunk(chunk)) });
        }

        assert_eq!((counters.files.into_inner(), counters.volumes.into_inner()), (6, 3));
    }

    fn pages(process: u32) -> OutboxItem {
        OutboxItem::Pages(Pages { process, ranges: Ranges::new(), data: Bytes::new() })
    }

    #[tokio::test]
    async fn pages_use_any_stream_except_after_forget() {
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };
        let (outbox, _main) = Outbox::new(
            first.clone(),
            Pacer::for_node(None),
            AdaptiveCompression::default(),
            &CancellationToken::new(),
        );

        let (parallel, _messages) = mpsc::channel(ENCODER_QUEUE_CAPACITY + 1);
        outbox.add_memory_stream(parallel.clone());
        let uses_parallel = |item: &OutboxItem| outbox.queue_for(item).same_channel(&parallel);
        assert!(uses_parallel(&pages(1)), "pages should use the queue with the most capacity");
        assert!(!uses_parallel(&OutboxItem::Control(Message::Drop(MigrateDrop {
            process: 1,
            runs: Vec::new()
        }))));
        assert!(!uses_parallel(&OutboxItem::Control(Message::Forget(MigrateForget {
            process: 1
        }))));
        assert!(
            !uses_parallel(&pages(1)),
            "pages must stay ordered after the process's Forget message"
        );
        outbox.begin_round();
        assert!(uses_parallel(&pages(1)));
        outbox.close_memory_streams();

        assert!(!uses_parallel(&pages(1)));
    }

    #[test]
    fn stricter_limit_applies() {
        let node = Pacer::for_node(Some(1_000_000));
        let free = node.limited(None);
        assert_eq!(free.take(1_000_000), Duration::ZERO);
        assert!(
            node.limited(Some(1_000_000_000)).take(1) > Duration::from_millis(900),
            "the node's limit is shared"
        );
        assert!(Pacer::for_node(None).limited(Some(1000)).take(1) == Duration::ZERO);
    }

    #[tokio::test]
    async fn lifting_limit_affects_only_own_stream() {
        let node = Pacer::for_node(Some(1_000_000));
        let pacer = node.limited(Some(1000));
        let other = node.limited(None);
        let first = MigrateRequest { message: Some(Message::Failure("first".into())) };

        let (outbox, _messages) = Outbox::new(
            first,
            pacer.clone(),
            AdaptiveCompression::default(),
            &CancellationToken::new(),
        );

        assert!(pacer.take(10_000_000) + pacer.take(1) > Duration::from_secs(1));
        outbox.lift_limit();
        assert_eq!(pacer.take(10_000_000), Duration::ZERO);

        assert!(other.take(1) > Duration::ZERO);
    }
}
