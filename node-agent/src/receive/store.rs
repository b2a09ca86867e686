//! Writes an incoming task's memory to page stores, on a dedicated thread.

use super::Target;
use super::budget::{Share, most_bytes};
use crate::instance::members;
use crate::transfer::{Pages, STORE_ITEMS, container_and_pid, decode, ranges};
use anyhow::{Context as _, Result, ensure};
use container_checkpoint::PAGE_BYTES;
use container_checkpoint::pages::Store;
use dray_model::ids::InstanceId;
use dray_proto::v1::{MigrateCarried, MigrateDrop, MigrateMissing, MigratePages};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// A command for the page store thread.
pub(crate) enum Word {
    /// Validate, decompress and store pages.
    Pages(MigratePages),
    /// Store pages that are already validated and decompressed.
    Unpacked(Pages),
    /// Discard previously stored pages.
    Drop(MigrateDrop),
    /// Mark pages as missing, to be fetched by post-copy.
    Missing(MigrateMissing),
    /// Discard all state of a process.
    Forget(u32),
    /// Record the mappings that are excluded from the CRIU images.
    Carried(MigrateCarried),
    /// Reply once all earlier commands have been applied.
    Settle(oneshot::Sender<()>),
    /// Stop the thread.
    Last,
}

/// Command queues of all page stores that are receiving memory, by instance.
pub(super) type Stores = watch::Sender<BTreeMap<InstanceId, mpsc::Sender<Word>>>;

/// Handle to the thread that fills a task's page stores.
pub(super) struct Storing {
    words: mpsc::Sender<Word>,
    work: JoinHandle<Result<BTreeMap<u32, Store>>>,
    /// Held until the transfer completes.
    _share: Share,
    _arriving: Arriving,
}

/// Makes a page store visible to parallel memory streams until dropped.
struct Arriving {
    stores: Stores,
    id: InstanceId,
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.stores.send_modify(|stores| drop(stores.remove(&self.id)));
    }
}

impl Storing {
    /// Starts the page store thread for a task with a declared size of `needs_bytes`.
    pub(super) fn begin(target: &Target, id: &InstanceId, needs_bytes: u64) -> Result<Storing> {
        let share = target.budget.share(needs_bytes)?;
        let containers = members(&target.machine, id)?.len() as u64;
        // The memory usage per container is unknown, so split the reservation only if it is too small for the
        // whole task.
        let store_bytes = if share.bytes >= needs_bytes {
            share.bytes
        } else {
            share.bytes / containers / PAGE_BYTES * PAGE_BYTES
        };
        let mut memory = Memory {
            stores: BTreeMap::new(),
            dir: target.machine.config.data_dir.clone(),
            containers,
            store_bytes,
        };
        // The main container always gets a pager, which reports when the task has all of its memory.
        memory.store(0)?;
        let (words, mut inbox) = mpsc::channel(STORE_ITEMS);
        let work = tokio::task::spawn_blocking(move || {
            while let Some(word) = inbox.blocking_recv().filter(|word| !matches!(word, Word::Last)) {
                perform(&mut memory, word)?;
                check(memory.stores.values(), needs_bytes)?;
            }
            Ok(memory.stores)
        });
        target.stores.send_modify(|stores| drop(stores.insert(id.clone(), words.clone())));
        let arriving = Arriving { stores: target.stores.clone(), id: id.clone() };
        Ok(Storing { words, work, _share: share, _arriving: arriving })
    }

    /// Queues a command. Returns `false` if the thread has failed; [`Storing::end`] then returns the error.
    pub(super) async fn put(&self, word: Word) -> bool {
        self.words.send(word).await.is_ok()
    }

    /// Waits until all queued commands have been applied. Returns `false` if the thread has failed.
    pub(super) async fn settle(&self) -> bool {
        let (done, settled) = oneshot::channel();
        self.put(Word::Settle(done)).await && settled.await.is_ok()
    }

    /// Stops the thread. Returns the page stores by container index, or the thread's error.
    pub(super) async fn end(self) -> Result<BTreeMap<u32, Store>> {
        // If the thread has already exited, its result has the cause.
        let _ = self.words.send(Word::Last).await;
        self.work.await.context("worker thread panicked")?.context("failed to store memory pages")
    }
}

/// A task's page stores, one per container.
struct Memory {
    stores: BTreeMap<u32, Store>,
    dir: PathBuf,
    containers: u64,
    /// Maximum bytes that each store may keep in RAM.
    store_bytes: u64,
}

impl Memory {
    /// Returns the page store of a process's container, and the process's PID within that container.
    fn store(&mut self, process: u32) -> Result<(&mut Store, u32)> {
        let (container, pid) = container_and_pid(process);
        ensure!(u64::from(container) < self.containers, "process {process} belongs to no container of the task");
        let store = match self.stores.entry(container) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Store::create(&self.dir, self.store_bytes)?),
        };
        Ok((store, pid))
    }
}

fn perform(memory: &mut Memory, word: Word) -> Result<()> {
    match word {
        Word::Pages(message) => write(memory, decode(message)?)?,
        Word::Unpacked(pages) => write(memory, pages)?,
        Word::Drop(message) => {
            let (store, pid) = memory.store(message.process)?;
            store.drop_pages(pid, &ranges(&message.runs)?);
        }
        Word::Missing(message) => {
            let (store, pid) = memory.store(message.process)?;
            store.miss(pid, &ranges(&message.runs)?)?;
        }
        Word::Forget(process) => memory.store(process).map(|(store, pid)| store.forget(pid))?,
        Word::Carried(message) => {
            let (store, pid) = memory.store(message.process)?;
            store.set_carried(pid, ranges(&message.runs)?)?;
        }
        // The send fails only if the caller has stopped waiting.
        Word::Settle(done) => drop(done.send(())),
        Word::Last => {}
    }
    Ok(())
}

fn write(memory: &mut Memory, pages: Pages) -> Result<()> {
    let (store, pid) = memory.store(pages.process)?;
    let mut rest = pages.data;
    for span in pages.ranges.iter() {
        let bytes = rest.split_to(usize::try_from(span.bytes())?);
        store.write(pid, span.start, &bytes)?;
    }
    Ok(())
}

/// Fails if the source has sent far more memory than it declared, which could fill this node's disk.
fn check<'a>(stores: impl IntoIterator<Item = &'a Store>, needs_bytes: u64) -> Result<()> {
    let (bytes, most) = (stores.into_iter().map(Store::bytes).sum::<u64>(), most_bytes(needs_bytes));
    ensure!(
        bytes <= most,
        "the source exceeded the limit of {most} bytes of memory for a task that declared {needs_bytes} bytes"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use container_checkpoint::{Ranges, Span};

    #[test]
    fn a_source_that_sends_without_end_is_refused() {
        let mut store = Store::create(&std::env::temp_dir(), 1 << 20).unwrap();
        let page = 1 << 12;
        store.miss(1, &Ranges::from_iter([Span { start: page, end: page + (1 << 30) + 4 * page }])).unwrap();
        check([&store], page).unwrap();
        store.write(1, 1 << 40, &[1; 4096]).unwrap();
        let refused = check([&store], page).unwrap_err().to_string();
        assert!(refused.contains("the source exceeded the limit of 1073758208 bytes"), "{refused}");
    }
}
