//! Routes incoming migration data to the locations that the restore reads from.
//!
//! ```text
//! chunk -> the archive's writer thread      (several archives may be open)
//! pages, drop, forget, carried -> the page store's thread
//! ```
//!
//! Worker threads do the writing, each fed by a bounded queue. A worker that fails closes its
//! queue, and the error surfaces on the next send to that queue.

use std::collections::BTreeMap;
use std::io::Write as _;

use anyhow::{Context as _, Result, bail, ensure};
use dray_migration::files::sync;
use dray_migration::pages::{PageStore, SealedStore};
use dray_model::ids::InstanceId;
use dray_model::spec::Verification;
use dray_proto::internal::migrate_response::Message as ResponseMessage;
use dray_proto::internal::{MigrateChunk, MigrateRequest, MigrateResponse, MigrateVolume};
use dray_volume::{LinkId, LocalReplica};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::filesystems::IncomingFilesystems;
use super::pre_restore::PreRestore;
use super::requirements::check_grown_memory;
use super::store::{PageWriter, StoreCommand};
use super::unpack::{ArchiveDestination, IncomingTask, UnpackedArchive, unpack_round};
use super::{MigrationTarget, contents};
use crate::instance::trees;
use crate::machine::{Machine, spawn_blocking};
use crate::rpc::{ResponseSender, chunk_writer};
use crate::transfer::clock::Stopwatch;
use crate::transfer::{
    ARCHIVE_QUEUE_CAPACITY, Archive, ArchivePart, ArchiveReader, PageCache, TaskMetadata,
    TreeChecksums, payload,
};

/// Maximum number of archives (file trees, volumes, CRIU images) that a migration's source may
/// stream concurrently. Each takes a thread, so this bounds what a malicious source can use.
const OPEN_ARCHIVES_MAX: usize = 64;

/// The memory pages and files received so far for one task that is migrating to this node.
pub(crate) struct Inbox {
    target: MigrationTarget,
    incoming: IncomingTask,
    received_bytes: u64,
    open_archives: BTreeMap<String, ArchiveWorker>,
    /// Archives of the migrating task whose last chunk has been received, but may not be written to
    /// disk yet.
    finishing_archives: Vec<ArchiveWorker>,
    files: IncomingFilesystems,
    metadata: Option<TaskMetadata>,
    checksums: Option<TreeChecksums>,
    page_cache: PageCache,
    page_writer: Option<PageWriter>,
    pub(super) pre_restore: PreRestore,
    /// Whether the task still runs, so that nobody waits for the transfer.
    pub(super) is_precopy: bool,
    /// The thread that syncs received files to disk.
    flushing: Option<JoinHandle<()>>,
    /// How much had been received when that began.
    flushed_bytes: u64,
}

/// The metadata and memory of a fully received migrating task, which are the input to the CRIU
/// restore.
pub(crate) struct ReceivedTask {
    pub(crate) metadata: TaskMetadata,
    /// The task's memory that was sent as separate pages, by container index. Empty if the CRIU
    /// images contain all memory.
    pub(crate) memory: BTreeMap<u32, SealedStore>,
    pub(super) page_cache: PageCache,
    pub(super) pre_restore: PreRestore,
}

impl Inbox {
    pub(super) fn new(
        target: &MigrationTarget,
        incoming: IncomingTask,
        files: IncomingFilesystems,
    ) -> Inbox {
        Inbox {
            pre_restore: PreRestore::new(target, &incoming.id, files.permits.clone()),
            target: target.clone(),
            incoming,
            received_bytes: 0,
            open_archives: BTreeMap::new(),
            finishing_archives: Vec::new(),
            files,
            metadata: None,
            checksums: None,
            page_cache: PageCache::new(),
            page_writer: None,
            is_precopy: false,
            flushing: None,
            flushed_bytes: 0,
        }
    }

    /// Adds a migration message's payload to the count of received bytes, which must match the
    /// source's count of sent bytes.
    pub(crate) fn count_bytes(&mut self, request: &MigrateRequest) {
        self.received_bytes += payload(request);
    }

    /// Passes a received chunk of an archive (file tree, volume or CRIU images) to the thread that
    /// writes that archive.
    pub(crate) async fn write_chunk(&mut self, chunk: MigrateChunk) -> Result<()> {
        if !self.open_archives.contains_key(&chunk.archive) {
            self.open_archive(&chunk.archive).await?;
        }

        let worker = &self.open_archives[&chunk.archive];
        let part = ArchivePart::Data { coding: chunk.coding, data: chunk.data };
        let has_worker_failed = !worker.feed(part, chunk.last).await;

        if (chunk.last || has_worker_failed)
            && let Some(worker) = self.open_archives.remove(&chunk.archive)
        {
            self.finishing_archives.push(worker);
        }
        if has_worker_failed {
            // This joins the worker, and returns its error.
            self.drain().await?;
        }
        Ok(())
    }

    /// Starts the worker that writes the next round of the archive `name`.
    async fn open_archive(&mut self, name: &str) -> Result<()> {
        // The previous round must be written first.
        if self.finishing_archives.iter().any(|worker| worker.archive.to_string() == name) {
            self.drain().await?;
        }

        ensure!(
            self.open_archives.len() < OPEN_ARCHIVES_MAX,
            "the migration source exceeded the limit of {OPEN_ARCHIVES_MAX} concurrent file \
             archives"
        );

        let archive: Archive = name.parse()?;
        // The worker has the archive's destination for this round, and `drain` puts it back.
        let destination = self.files.destinations.remove(&archive);
        let worker = ArchiveWorker::spawn(self, archive, destination);
        self.open_archives.insert(name.to_owned(), worker);
        Ok(())
    }

    /// Tells the source what this node already has of a volume.
    pub(super) async fn send_baseline(
        &mut self,
        volume: MigrateVolume,
        responses: ResponseSender<MigrateResponse>,
    ) -> Result<()> {
        let mut replica = self.files.take_replica(&volume.name)?;
        let send = move |_: &Machine| {
            write_baseline(&mut replica, volume.link.map(LinkId), &responses)?;
            Ok(replica)
        };

        let replica = self.target.lifecycle.run_tracked(&self.incoming.id, send).await?;
        self.files.put_replica(&volume.name, replica);
        Ok(())
    }

    /// Passes received memory pages, or an update about them, to the thread that stores the
    /// migrating task's memory.
    pub(crate) async fn update_memory(&mut self, command: StoreCommand) -> Result<()> {
        let storing = match self.page_writer.take() {
            Some(storing) => storing,
            None => {
                self.target.machine.failpoint("target-receiving-pages").await?;
                PageWriter::spawn(
                    &self.target,
                    &self.incoming.id,
                    &self.incoming.needs,
                    self.files.spare_files.clone(),
                )?
            }
        };
        let taken = storing.put(command).await;
        self.retain_page_writer(storing, taken).await
    }

    /// Keeps the handle of the thread that stores received memory pages for later messages, or
    /// returns the thread's error if it has exited.
    async fn retain_page_writer(&mut self, storing: PageWriter, is_running: bool) -> Result<()> {
        if is_running {
            self.page_writer = Some(storing);
            return Ok(());
        }
        storing.finish().await?;
        bail!("the thread that stores received memory pages exited unexpectedly")
    }

    /// Waits until all received data has been written. Returns the number of bytes received.
    pub(crate) async fn drain(&mut self) -> Result<u64> {
        if let Some(storing) = self.page_writer.take() {
            let settled = storing.drain().await;
            self.retain_page_writer(storing, settled).await?;
        }

        for unpacking in std::mem::take(&mut self.finishing_archives) {
            let archive = unpacking.archive.clone();
            match unpacking.join().await? {
                UnpackedArchive::Metadata(metadata) => self.metadata = Some(metadata),
                UnpackedArchive::Checksums(list) => self.checksums = Some(list),
                UnpackedArchive::PageCache(cache) => self.page_cache = cache,
                UnpackedArchive::Files(files) => {
                    drop(self.files.destinations.insert(archive, files))
                }
            }
        }

        Ok(self.received_bytes)
    }

    /// Starts syncing the files of the last pre-copy round to disk in the background, to shorten
    /// the sync after the task resumes.
    pub(crate) fn start_background_sync(&mut self) {
        /// Below this, the final sync is about as quick without a head start.
        const BYTES_MIN: u64 = 64 << 10;

        let is_busy = self.flushing.as_ref().is_some_and(|flushing| !flushing.is_finished());
        if is_busy || self.received_bytes - self.flushed_bytes < BYTES_MIN {
            return;
        }
        self.flushed_bytes = self.received_bytes;

        let machine = self.target.machine.clone();
        let id = self.incoming.id.clone();
        self.flushing = Some(spawn_blocking(move || {
            if let Err(error) = sync_received_files(&machine, &id) {
                tracing::warn!("failed to sync received files: {error:#}");
            }
        }));
    }

    /// Completes the transfer of a migrating task after the source's last message: checks what was
    /// received, and makes the memory and the file systems ready for the restore. Fails if any data
    /// is missing. `sent_bytes` is the source's count, and `clock` records each step's time.
    pub(crate) async fn finish(
        mut self,
        sent_bytes: u64,
        clock: &mut Stopwatch,
    ) -> Result<ReceivedTask> {
        self.drain().await?;
        self.check_complete(sent_bytes)?;

        let mut files = std::mem::take(&mut self.files);
        let memory = self.seal_memory().await?;
        files.finish_trees()?;
        // Fail if the task has taken a file lock since its source inspected it, and a copy of the
        // file would break that lock.
        files.check_late_locks(
            &self.target.machine,
            &self.incoming.identity,
            self.pre_restore.locks(),
        )?;
        clock.lap("receive");

        // The next steps move `files` to a blocking thread, which gives them back.
        if let Some(expected) = self.take_expected_checksums() {
            let verify = move |machine: &Machine, id: &_| {
                contents::verify(machine, id, &files.destinations, &expected).map(|()| files)
            };
            files = self.target.machine.blocking_for(&self.incoming.id, verify).await?;
            clock.lap("checksums");
        }

        // Completing the root file systems and mounting the volumes changes them, so both must
        // follow the verification of their checksums.
        files.complete_roots(&self.target.machine, &memory)?;
        if !self.incoming.volumes.is_empty() {
            let complete = move |machine: &Machine| files.complete_volumes(machine).map(|()| files);
            files = self.target.lifecycle.run_tracked(&self.incoming.id, complete).await?;
            clock.lap("volumes");
        }

        // `files` still has the spare files that were created for the task's deleted files and
        // weren't needed. Closing them deletes them, so drop `files` on a worker, where the frozen
        // task doesn't wait for it.
        self.target.lifecycle.workers.spawn(&self.incoming.id, move || drop(files));
        self.target.machine.failpoint("target-sealed").await?;

        let metadata = self.metadata.context("the migration source sent no task metadata")?;
        Ok(ReceivedTask {
            metadata,
            memory,
            page_cache: self.page_cache,
            pre_restore: self.pre_restore,
        })
    }

    /// Fails unless every archive has ended, and all of the source's `sent_bytes` have arrived.
    fn check_complete(&self, sent_bytes: u64) -> Result<()> {
        ensure!(
            self.open_archives.is_empty(),
            "the migration source ended the transfer with an incomplete file archive"
        );

        ensure!(
            self.received_bytes == sent_bytes,
            "received {} bytes, but the source sent {sent_bytes}",
            self.received_bytes
        );

        Ok(())
    }

    /// Stops storing pages, and returns each container's memory, ready for the restore. Fails if
    /// the task has grown since this node admitted it, and no longer fits.
    async fn seal_memory(&mut self) -> Result<BTreeMap<u32, SealedStore>> {
        let Some(page_writer) = self.page_writer.take() else { return Ok(BTreeMap::new()) };
        let stores = page_writer.finish().await?;

        // Huge pages are accounted for separately.
        let stored_bytes: u64 = stores.values().map(PageStore::process_bytes).sum();
        let memory_bytes = stored_bytes.saturating_sub(self.incoming.needs.huge_bytes);
        if memory_bytes > self.incoming.needs.memory_bytes {
            check_grown_memory(&self.target.machine, memory_bytes)?;
        }

        let mut memory = BTreeMap::new();
        for (container, store) in stores {
            let sealed = store
                .seal()
                .context("failed to finalize the received memory pages for the restore")?;
            memory.insert(container, sealed);
        }
        Ok(memory)
    }

    /// Returns the checksums to verify the files against, or `None` if they aren't verified.
    fn take_expected_checksums(&mut self) -> Option<TreeChecksums> {
        let is_required = self.incoming.verify == Some(Verification::Contents);
        if is_required && self.checksums.is_none() {
            // An empty list makes the verification fail.
            return Some(TreeChecksums::new());
        }
        self.checksums.take()
    }
}

fn write_baseline(
    replica: &mut LocalReplica,
    link: Option<LinkId>,
    responses: &ResponseSender<MigrateResponse>,
) -> Result<()> {
    let mut out = chunk_writer(responses, |chunk| {
        Ok(MigrateResponse { message: Some(ResponseMessage::Baseline(chunk)) })
    });
    replica.start_resync(link, &mut out)?;
    Ok(out.flush()?)
}

fn sync_received_files(machine: &Machine, id: &InstanceId) -> Result<()> {
    for (_archive, dir) in trees(machine, id)? {
        // A container that has finished on the source has no directory.
        if dir.exists() {
            sync(&dir)?;
        }
    }
    Ok(())
}

/// A worker thread that writes one pre-copy round of an archive (file tree, volume or CRIU images)
/// as it arrives.
struct ArchiveWorker {
    archive: Archive,
    chunks: mpsc::Sender<ArchivePart>,
    work: JoinHandle<Result<UnpackedArchive>>,
}

impl ArchiveWorker {
    fn spawn(inbox: &Inbox, archive: Archive, files: Option<ArchiveDestination>) -> ArchiveWorker {
        let Inbox { target, incoming, .. } = inbox;
        let is_precopy = inbox.is_precopy;
        let (chunks, parts) = mpsc::channel(ARCHIVE_QUEUE_CAPACITY);
        let here = target.machine.clone();
        let who = incoming.clone();
        let what = archive.clone();
        let take =
            move || unpack_round(&here, &who, &what, files, ArchiveReader::new(parts), is_precopy);
        let work = target.lifecycle.workers.spawn(&incoming.id, take);
        ArchiveWorker { archive, chunks, work }
    }

    /// Queues a chunk. Returns `false` if the thread has failed; [`ArchiveWorker::join`] then
    /// returns the error.
    async fn feed(&self, part: ArchivePart, last: bool) -> bool {
        self.chunks.send(part).await.is_ok()
            && (!last || self.chunks.send(ArchivePart::Done).await.is_ok())
    }

    async fn join(self) -> Result<UnpackedArchive> {
        drop(self.chunks);
        let written = self.work.await.context("worker thread panicked")?;
        written.with_context(|| format!("failed to write archive `{}`", self.archive))
    }
}
