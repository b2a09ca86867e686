//! Puts everything that arrives where the restore will look for it.
//!
//! ```text
//! chunk -> the thread of its archive        (several archives may be open)
//! pages, drop, forget, carried -> the store's thread
//! ```
//!
//! Other threads do the writing. Each has a queue of limited length. A thread that fails closes its queue, and the
//! next item for that queue brings the error out.

use super::store::{Storing, Word};
use super::unpack::{Coming, Files, Taken, take};
use super::{Target, contents};
use crate::clock::Clock;
use crate::failpoint;
use crate::instance::{trees, volumes};
use crate::machine::Machine;
use crate::transfer::{ARCHIVE_ITEMS, Archive, Note, Part, Reader, TreeChecksums, payload};
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::files::sync;
use container_checkpoint::pages::SealedStore;
use dray_model::spec::Verification;
use dray_proto::v1::{MigrateChunk, MigrateRequest};
use std::collections::BTreeMap;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The most archives that a source may send at the same time.
const OPEN_ARCHIVES_MAX: usize = 64;

/// Everything that has arrived of one task.
pub(crate) struct Inbox {
    target: Target,
    coming: Coming,
    bytes: u64,
    open: BTreeMap<String, Unpacking>,
    /// The archives whose last chunk has come.
    ending: Vec<Unpacking>,
    /// The files that wait for their next round.
    files: BTreeMap<Archive, Files>,
    note: Option<Note>,
    checksums: Option<TreeChecksums>,
    storing: Option<Storing>,
    /// The thread that brings files to the disk.
    flushing: Option<JoinHandle<()>>,
}

/// What the restore needs to know of a task after everything has arrived.
pub(crate) struct Received {
    pub(crate) note: Note,
    /// The memory that was sent page by page, by the numbers of the containers. There is none if CRIU's images have all of it.
    pub(crate) memory: BTreeMap<u32, SealedStore>,
}

impl Inbox {
    pub(crate) fn new(target: &Target, coming: Coming) -> Inbox {
        Inbox {
            target: target.clone(),
            coming,
            bytes: 0,
            open: BTreeMap::new(),
            ending: Vec::new(),
            files: BTreeMap::new(),
            note: None,
            checksums: None,
            storing: None,
            flushing: None,
        }
    }

    /// Counts the bytes of a message, in the same way as the source.
    pub(crate) fn count(&mut self, request: &MigrateRequest) {
        self.bytes += payload(request);
    }

    /// Takes in a chunk of an archive.
    pub(crate) async fn chunk(&mut self, chunk: MigrateChunk) -> Result<()> {
        if !self.open.contains_key(&chunk.archive) {
            // This is the next round of an archive whose last round may not be written yet.
            if self.ending.iter().any(|ending| ending.archive.to_string() == chunk.archive) {
                self.settle().await?;
            }
            ensure!(
                self.open.len() < OPEN_ARCHIVES_MAX,
                "the source sends more than {OPEN_ARCHIVES_MAX} archives at once"
            );
            let archive: Archive = chunk.archive.parse()?;
            let files = self.files.remove(&archive);
            let begun = Unpacking::begin(&self.target, &self.coming, archive, files);
            self.open.insert(chunk.archive.clone(), begun);
        }
        let Some(unpacking) = self.open.get(&chunk.archive) else { return Ok(()) };
        let part = Part::Data { coding: chunk.coding, data: chunk.data };
        let fed = unpacking.feed(part, chunk.last).await;
        if (chunk.last || fed.is_err())
            && let Some(unpacking) = self.open.remove(&chunk.archive)
        {
            self.ending.push(unpacking);
        }
        if fed.is_err() { self.settle().await.map(drop) } else { Ok(()) }
    }

    /// Takes in memory, or word of what has become of it.
    pub(crate) async fn memory(&mut self, word: Word) -> Result<()> {
        let storing = match self.storing.take() {
            Some(storing) => storing,
            None => {
                failpoint::reach(&self.target.machine.config.name, "target-receiving-pages").await?;
                Storing::begin(&self.target, &self.coming.id, self.coming.needs.memory_bytes)?
            }
        };
        let taken = storing.put(word).await;
        self.keep(storing, taken).await
    }

    /// Keeps the store for what comes next. If its thread has ended, this returns the reason.
    async fn keep(&mut self, storing: Storing, goes_on: bool) -> Result<()> {
        if goes_on {
            self.storing = Some(storing);
            return Ok(());
        }
        let ended = storing.end().await;
        Err(ended.err().unwrap_or_else(|| anyhow!("storing memory ended too early")))
    }

    /// Waits until everything that has arrived is in its place. Returns how many bytes that are.
    pub(crate) async fn settle(&mut self) -> Result<u64> {
        if let Some(storing) = self.storing.take() {
            let settled = storing.settle().await;
            self.keep(storing, settled).await?;
        }
        for unpacking in std::mem::take(&mut self.ending) {
            let archive = unpacking.archive.clone();
            match unpacking.end().await? {
                Taken::Note(note) => self.note = Some(note),
                Taken::Checksums(list) => self.checksums = Some(list),
                Taken::Files(files) => drop(self.files.insert(archive, files)),
            }
        }
        Ok(self.bytes)
    }

    /// Begins to bring the files of the last round to the disk, so that little is left to do when the task runs here.
    /// Nobody waits for this.
    pub(crate) fn flush(&mut self) {
        if self.flushing.as_ref().is_some_and(|flushing| !flushing.is_finished()) {
            return;
        }
        let (machine, id) = (self.target.machine.clone(), self.coming.id.clone());
        self.flushing = Some(tokio::task::spawn_blocking(move || {
            let flush = || {
                // In the first round the directories don't exist yet.
                let mut here = trees(&machine, &id)?.into_iter().filter(|(_, dir)| dir.exists());
                here.try_for_each(|(_, dir)| anyhow::Ok(sync(&dir)?))
            };
            if let Err(error) = flush() {
                tracing::warn!(instance = %id, "bring received files to the disk: {error:#}");
            }
        }));
    }

    /// Completes the inbox after the last message. An error if something is missing.
    pub(crate) async fn finish(mut self, sent_bytes: u64, clock: &mut Clock) -> Result<Received> {
        self.settle().await?;
        ensure!(self.open.is_empty(), "the source did not end what it began");
        ensure!(self.bytes == sent_bytes, "{} bytes arrived, but {sent_bytes} were sent", self.bytes);
        let mut files = std::mem::take(&mut self.files);
        let mut memory = BTreeMap::new();
        if let Some(storing) = self.storing {
            for (container, store) in storing.end().await? {
                memory.insert(container, store.seal().context("close the memory's store")?);
            }
        }
        clock.lap("receive");
        // If they are required and missing, everything that has arrived is reported as unlisted.
        let required = (self.coming.verify == Some(Verification::Contents)).then(TreeChecksums::new);
        if let Some(expected) = self.checksums.or(required) {
            let id = self.coming.id.clone();
            let verify =
                move |machine: &Machine| contents::verify(machine, &id, &files, &expected).map(|()| files);
            files = self.target.machine.blocking(verify).await?;
            clock.lap("checksums");
        }
        if !self.coming.volumes.is_empty() {
            complete_volumes(&self.target.machine, self.coming.clone(), files).await?;
            clock.lap("volumes");
        }
        failpoint::reach(&self.target.machine.config.name, "target-sealed").await?;
        Ok(Received { note: self.note.context("the source sent no note")?, memory })
    }
}

/// Brings the volumes of a task to the disk, and mounts them: what the task has synced must not depend on this node's memory.
async fn complete_volumes(machine: &Machine, coming: Coming, files: BTreeMap<Archive, Files>) -> Result<()> {
    let complete = move |machine: &Machine| {
        for files in files.into_values() {
            if let Files::Blocks(mut volume) = files {
                volume.finish()?;
            }
        }
        mount_volumes(machine, &coming)
    };
    machine.blocking(complete).await
}

/// An error if one is missing.
fn mount_volumes(machine: &Machine, coming: &Coming) -> Result<()> {
    for (name, home) in volumes(machine, &coming.id)? {
        if home.arriving().exists() {
            std::fs::rename(home.arriving(), home.image())?;
        }
        ensure!(home.image().exists(), "the source didn't send volume {name}");
        home.mount().with_context(|| format!("mount volume {name}"))?;
    }
    Ok(())
}

/// One round of an archive, which is written while it arrives.
struct Unpacking {
    archive: Archive,
    chunks: mpsc::Sender<Part>,
    work: JoinHandle<Result<Taken>>,
}

/// The thread has ended before the archive did. The thread's result says why.
struct Ended;

impl Unpacking {
    fn begin(target: &Target, coming: &Coming, archive: Archive, files: Option<Files>) -> Unpacking {
        let (chunks, parts) = mpsc::channel(ARCHIVE_ITEMS);
        let (here, who, what) = (target.machine.clone(), coming.clone(), archive.clone());
        let take = move || take(&here, &who, &what, files, Reader::new(parts));
        let work = target.life.making.begin(&coming.id, take);
        Unpacking { archive, chunks, work }
    }

    async fn feed(&self, part: Part, last: bool) -> Result<(), Ended> {
        self.chunks.send(part).await.map_err(|_| Ended)?;
        if last {
            self.chunks.send(Part::Done).await.map_err(|_| Ended)?;
        }
        Ok(())
    }

    async fn end(self) -> Result<Taken> {
        drop(self.chunks);
        self.work.await.context("a worker panicked")?.with_context(|| format!("write the {}", self.archive))
    }
}
