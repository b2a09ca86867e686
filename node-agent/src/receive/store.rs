//! Stores a task's memory while it arrives, on a thread of its own.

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

/// Something for the store's thread to do.
pub(crate) enum Word {
    /// Store these pages.
    Pages(MigratePages),
    /// Store these pages. They were checked and decompressed already.
    Unpacked(Pages),
    /// Drop these pages.
    Drop(MigrateDrop),
    /// Note that these pages will be fetched later.
    Missing(MigrateMissing),
    /// Forget everything of a process.
    Forget(u32),
    /// Note which mappings CRIU's images leave out.
    Carried(MigrateCarried),
    /// Answer. Everything before this in the queue is stored by then.
    Settle(oneshot::Sender<()>),
    /// End: nothing more comes.
    Last,
}

/// The queues of all stores into which memory is arriving, by instance.
pub(super) type Stores = watch::Sender<BTreeMap<InstanceId, mpsc::Sender<Word>>>;

/// A store that is being filled by its thread.
pub(super) struct Storing {
    words: mpsc::Sender<Word>,
    work: JoinHandle<Result<BTreeMap<u32, Store>>>,
    /// Kept until everything has arrived.
    _share: Share,
    _arriving: Arriving,
}

/// Lets further connections find the store, until this is dropped.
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
    /// Begins a store for a task that says it needs so many bytes.
    pub(super) fn begin(target: &Target, id: &InstanceId, needs_bytes: u64) -> Result<Storing> {
        let share = target.budget.share(needs_bytes)?;
        let containers = members(&target.machine, id)?.len() as u64;
        // Nobody knows which container has the memory. Only a share that is too small for the task is divided.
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
        // The main container always gets a pager, which says when the task has all of its memory.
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

    /// Gives the thread something to do. Returns false if the thread has failed; [`Storing::end`] says why.
    pub(super) async fn put(&self, word: Word) -> bool {
        self.words.send(word).await.is_ok()
    }

    /// Waits until everything before this is stored. Returns false if the thread has failed.
    pub(super) async fn settle(&self) -> bool {
        let (done, settled) = oneshot::channel();
        self.put(Word::Settle(done)).await && settled.await.is_ok()
    }

    /// Ends the thread. Returns the stores by the numbers of their containers, or why the thread has failed.
    pub(super) async fn end(self) -> Result<BTreeMap<u32, Store>> {
        // If the thread has ended already, its result says why.
        let _ = self.words.send(Word::Last).await;
        self.work.await.context("a worker panicked")?.context("store the memory")
    }
}

/// The memory of a task: a store for each container.
struct Memory {
    stores: BTreeMap<u32, Store>,
    dir: PathBuf,
    containers: u64,
    /// How many bytes each store may keep in this node's memory.
    store_bytes: u64,
}

impl Memory {
    /// The store of a process's container, and the process's pid in that container.
    fn store(&mut self, process: u32) -> Result<(&mut Store, u32)> {
        let (container, pid) = container_and_pid(process);
        ensure!(u64::from(container) < self.containers, "the task has no container with process {process}");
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
        // If nobody waits any more, nobody needs the answer.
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

/// An error if a source sends much more than it has announced. It could fill this node's disk.
fn check<'a>(stores: impl IntoIterator<Item = &'a Store>, needs_bytes: u64) -> Result<()> {
    let (bytes, most) = (stores.into_iter().map(Store::bytes).sum::<u64>(), most_bytes(needs_bytes));
    ensure!(
        bytes <= most,
        "the source sends more than {most} bytes of memory, after it had said that the task has {needs_bytes}"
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
        assert!(refused.contains("the source sends more than 1073758208 bytes"), "{refused}");
    }
}
