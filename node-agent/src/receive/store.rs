//! Writes an incoming task's memory to page stores (per-container buffers of received memory
//! pages), on a dedicated thread.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use dray_migration::PAGE_BYTES;
use dray_migration::pages::{IncomingMemfd, PageStore};
use dray_migration::preflight::TargetRequirements;
use dray_model::ids::InstanceId;
use dray_proto::internal::{
    MigrateCarried, MigrateDrop, MigrateMemfd, MigrateMissing, MigratePages,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::MigrationTarget;
use super::budget::{MemoryReservation, max_transfer_bytes};
use super::filesystems::SpareFiles;
use crate::instance::{InstanceContainer, list_containers};
use crate::machine::{Machine, spawn_blocking};
use crate::transfer::{
    Pages, STORE_QUEUE_CAPACITY, announced_memfd, container_and_pid, decode, ranges_of_runs,
};

/// A command for the thread that stores a migrating task's received memory pages.
pub(crate) enum StoreCommand {
    /// Validate, decompress and store received memory pages.
    Pages(MigratePages),
    /// Store memory pages that are already validated and decompressed.
    Decoded(Pages),
    /// Discard memory pages that were received earlier in the migration.
    Drop(MigrateDrop),
    /// Mark pages as missing, to be fetched by post-copy.
    Missing(MigrateMissing),
    /// Discard all memory pages and other state received for a process.
    Forget(u32),
    /// Record which of a process's memory mappings are excluded from the CRIU images, because their
    /// pages are transferred separately.
    Carried(MigrateCarried),
    /// Create a memfd for the pages that follow.
    Memfd(MigrateMemfd),
    /// Reply once all earlier commands have been applied.
    Barrier(oneshot::Sender<()>),
    /// Stop the thread that stores the received memory pages.
    Stop,
}

/// The command queues of the threads that store the received memory pages of incoming migrations,
/// by task instance.
pub(super) type ActiveStores = watch::Sender<BTreeMap<InstanceId, mpsc::Sender<StoreCommand>>>;

/// Handle to the thread that stores a migrating task's received memory pages.
pub(super) struct PageWriter {
    commands: mpsc::Sender<StoreCommand>,
    work: JoinHandle<Result<BTreeMap<u32, PageStore>>>,
    /// The task's share of this node's memory, held until the transfer completes.
    _reservation: MemoryReservation,
    _registration: StoreRegistration,
}

/// Lets a migration's additional, parallel connections find the store for its received memory
/// pages, until dropped.
struct StoreRegistration {
    stores: ActiveStores,
    id: InstanceId,
}

impl Drop for StoreRegistration {
    fn drop(&mut self) {
        self.stores.send_modify(|stores| drop(stores.remove(&self.id)));
    }
}

impl PageWriter {
    /// Starts the thread that stores the received memory pages of a task with these declared
    /// requirements.
    pub(super) fn spawn(
        target: &MigrationTarget,
        id: &InstanceId,
        needs: &TargetRequirements,
        spare_files: SpareFiles,
    ) -> Result<PageWriter> {
        let ram_bytes = needs.memory_bytes.saturating_add(needs.huge_bytes);
        // The thread fails if the source sends far more than it has declared. Large deleted files
        // arrive as pages too, but are declared as disk space, so that counts as well.
        let declared_bytes = ram_bytes.saturating_add(needs.disk_bytes);

        // The node may grant less RAM than the task needs. The stores spill the rest to disk.
        let reservation = target.budget.reserve(ram_bytes)?;
        let members = list_containers(&target.machine, id)?;
        let store_bytes = ram_bytes_per_store(reservation.bytes, ram_bytes, members.len());
        let mut memory = TaskStores {
            stores: BTreeMap::new(),
            machine: target.machine.clone(),
            members,
            spare_files,
            store_bytes,
        };

        // Create the main container's store even if no page arrives for it. It then gets a pager,
        // which reports when the task has all of its memory.
        memory.container_store(InstanceContainer::MAIN_NUMBER)?;

        let (commands, inbox) = mpsc::channel(STORE_QUEUE_CAPACITY);
        let work = spawn_blocking(move || apply_until_stopped(memory, inbox, declared_bytes));

        // Let the migration's additional connections find the thread's queue.
        target.stores.send_modify(|stores| {
            stores.insert(id.clone(), commands.clone());
        });
        let registration = StoreRegistration { stores: target.stores.clone(), id: id.clone() };
        Ok(PageWriter { commands, work, _reservation: reservation, _registration: registration })
    }

    /// Queues a command for the thread that stores memory pages. Returns `false` if the thread has
    /// failed; [`PageWriter::finish`] then returns the error.
    pub(super) async fn put(&self, command: StoreCommand) -> bool {
        self.commands.send(command).await.is_ok()
    }

    /// Waits until the thread that stores memory pages has applied all queued commands. Returns
    /// `false` if the thread has failed.
    pub(super) async fn drain(&self) -> bool {
        let (done, settled) = oneshot::channel();
        self.put(StoreCommand::Barrier(done)).await && settled.await.is_ok()
    }

    /// Stops the thread that stores memory pages. Returns the received pages by container index, or
    /// the thread's error.
    pub(super) async fn finish(self) -> Result<BTreeMap<u32, PageStore>> {
        // If the thread has already exited, its result has the cause.
        let _ = self.commands.send(StoreCommand::Stop).await;
        self.work.await.context("worker thread panicked")?.context("failed to store memory pages")
    }
}

/// The stores for a migrating task's received memory pages, one per container.
struct TaskStores {
    stores: BTreeMap<u32, PageStore>,
    machine: Machine,
    members: Vec<InstanceContainer>,
    spare_files: SpareFiles,
    /// Maximum bytes of received pages that each container's page store may keep in RAM. The rest
    /// spills to disk.
    store_bytes: u64,
}

impl TaskStores {
    /// Returns the store for the received memory pages of a process's container, and the process's
    /// PID within that container.
    fn store_and_pid(&mut self, process: u32) -> Result<(&mut PageStore, u32)> {
        let (container, pid) = container_and_pid(process);
        ensure!(
            (container as usize) < self.members.len(),
            "process {process} belongs to no container of the task"
        );

        Ok((self.container_store(container)?, pid))
    }

    /// Returns a container's store, and creates it if necessary.
    fn container_store(&mut self, container: u32) -> Result<&mut PageStore> {
        let store = match self.stores.entry(container) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(PageStore::create(&self.machine.config.data_dir, self.store_bytes)?)
            }
        };
        Ok(store)
    }

    fn add_memfd(&mut self, message: &MigrateMemfd) -> Result<()> {
        let member = self.members.get(container_and_pid(message.process).0 as usize);
        let member = member.context("a memfd belongs to no container of the task")?;
        let cgroup = self.machine.cgroup(member);
        let cgroup = cgroup.memory_dir().context("a memfd's container has no memory cgroup")?;
        let spare = |mount: &Path| self.spare_files.take(member.number, mount);
        let memfd = IncomingMemfd::create(announced_memfd(message), cgroup, spare);
        let (store, number) = self.store_and_pid(message.process)?;
        Ok(store.add_memfd(number, memfd.context("failed to create a memfd")?)?)
    }
}

/// Returns how much each container's store may keep in RAM. The usage per container is unknown, so
/// the reservation is split only if it is too small for the whole task.
fn ram_bytes_per_store(reserved_bytes: u64, needs_bytes: u64, container_count: usize) -> u64 {
    if reserved_bytes >= needs_bytes {
        return reserved_bytes;
    }
    let share_bytes = reserved_bytes / container_count as u64;
    share_bytes / PAGE_BYTES * PAGE_BYTES
}

/// The body of the thread that stores pages. Returns the stores by container index.
fn apply_until_stopped(
    mut memory: TaskStores,
    mut commands: mpsc::Receiver<StoreCommand>,
    declared_bytes: u64,
) -> Result<BTreeMap<u32, PageStore>> {
    while let Some(command) = commands.blocking_recv() {
        if matches!(command, StoreCommand::Stop) {
            break;
        }
        apply(&mut memory, command)?;
        check_size_limit(memory.stores.values(), declared_bytes)?;
    }
    Ok(memory.stores)
}

/// Applies one command to the store of the container that it concerns.
fn apply(memory: &mut TaskStores, command: StoreCommand) -> Result<()> {
    match command {
        StoreCommand::Pages(message) => write(memory, decode(message)?)?,
        StoreCommand::Decoded(pages) => write(memory, pages)?,
        StoreCommand::Drop(message) => {
            let (store, pid) = memory.store_and_pid(message.process)?;
            store.drop_pages(pid, &ranges_of_runs(&message.runs)?)?;
        }
        StoreCommand::Missing(message) => {
            let (store, pid) = memory.store_and_pid(message.process)?;
            store.mark_missing(pid, &ranges_of_runs(&message.runs)?)?;
        }
        StoreCommand::Forget(process) => {
            let (store, pid) = memory.store_and_pid(process)?;
            store.remove_process(pid);
        }
        // Dray transfers the pages of these mappings itself, so CRIU's images don't have them.
        StoreCommand::Carried(message) => {
            let (store, pid) = memory.store_and_pid(message.process)?;
            store.set_excluded(pid, ranges_of_runs(&message.runs)?)?;
        }
        StoreCommand::Memfd(message) => memory.add_memfd(&message)?,
        // The send fails only if the caller has stopped waiting.
        StoreCommand::Barrier(done) => drop(done.send(())),
        // `apply_until_stopped` handles this command.
        StoreCommand::Stop => {}
    }

    Ok(())
}

fn write(memory: &mut TaskStores, pages: Pages) -> Result<()> {
    let (store, pid) = memory.store_and_pid(pages.process)?;
    let mut rest = pages.data;
    for span in pages.ranges.iter() {
        let bytes = rest.split_to(usize::try_from(span.bytes())?);
        store.write(pid, span.start, &bytes)?;
    }
    Ok(())
}

/// Fails if the migration's source has sent far more memory than it declared, which could fill this
/// node's disk.
fn check_size_limit<'a>(
    stores: impl IntoIterator<Item = &'a PageStore>,
    needs_bytes: u64,
) -> Result<()> {
    let bytes = stores.into_iter().map(PageStore::bytes).sum::<u64>();
    let most = max_transfer_bytes(needs_bytes);
    ensure!(
        bytes <= most,
        "the source exceeded the limit of {most} bytes of memory for a task that declared \
         {needs_bytes} bytes"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use dray_migration::{Ranges, Span};

    use super::*;

    #[test]
    fn oversized_transfer_is_rejected() {
        let mut store = PageStore::create(&std::env::temp_dir(), 1 << 20).unwrap();
        let page = 1 << 12;
        store
            .mark_missing(
                1,
                &Ranges::from_iter([Span { start: page, end: page + (1 << 30) + 4 * page }]),
            )
            .unwrap();

        check_size_limit([&store], page).unwrap();
        store.write(1, 1 << 40, &[1; 4096]).unwrap();
        let refused = check_size_limit([&store], page).unwrap_err().to_string();
        assert!(refused.contains("the source exceeded the limit of 1073758208 bytes"), "{refused}");
    }
}
