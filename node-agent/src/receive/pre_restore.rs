//! The target's side of a pre-restore: while the task still runs on the source, a thread builds its
//! processes on this node (the *copy*) from the source's updates and memory pages.
//!
//! A failure kills the copy and nothing else. The source learns of it at the end of the round, and
//! may go on with CRIU.

mod pinned;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail, ensure};
use dray_linux::process::on_own_thread;
use dray_migration::locks::HeldLock;
use dray_migration::verify;
use dray_model::assignment::{MigrationAssignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_model::spec::{MigrationEngine, Verification};
use dray_network::OutgoingBuffer;
use dray_prerestore::{BlankInit, ContainerNumber, Target, TaskState, UPDATE_BYTES_MAX, Update};
use dray_proto::internal::MigrateChunk;
use dray_runtime::{Bundle, security_context};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::pinned::PinnedPaths;
use super::MigrationTarget;
use super::filesystems::with_permits;
use super::page_streams::IncomingPages;
use super::requirements::check_grown_memory;
use crate::instance::{InstanceContainer, dump_dir, live_container};
use crate::lifecycle::{connect, init_of};
use crate::machine::Machine;
use crate::transfer::{CHUNK_BYTES, Pages, STORE_QUEUE_CAPACITY, decompress};

/// How many bytes of pages are written per check of the node's free memory. A task may grow during
/// its migration, and its copy must not get a neighbor killed. Balances the cost of the checks
/// against how far the copy can overshoot.
const MEMORY_CHECK_BYTES: u64 = 8 << 20;

/// Receives the messages of a pre-restore, if the source sends any.
pub(crate) struct PreRestore {
    target: MigrationTarget,
    id: InstanceId,
    /// `None` for a checkpoint, and once the pre-restore has begun.
    allowed_migration: Option<(MigrationAssignment, IncomingPages)>,
    /// The permit file of each container, if the task shares its mounts with a source on the same
    /// kernel, and otherwise empty. See [`with_permits`].
    permits: Vec<PathBuf>,
    /// The containers that are being built.
    bundles: Vec<Bundle>,
    partial_update: Vec<u8>,
    phase: Phase,
    state: Option<TaskState>,
}

enum Phase {
    Unused,
    Building {
        commands: mpsc::Sender<Command>,
        work: JoinHandle<Result<OutgoingBuffer>>,
        _cancel: DropGuard,
    },
    Failed(String),
}

enum Command {
    Update(Update),
    /// Replies once all earlier commands have succeeded.
    Barrier(oneshot::Sender<()>),
    Complete(TaskState),
}

struct Builder {
    machine: Machine,
    runtime: Handle,
    task: TaskAssignment,
    containers: BTreeMap<ContainerNumber, Container>,
    permits: Vec<PathBuf>,
    verify: Verification,
    /// Ends a wait for pages.
    cancel: CancellationToken,
}

struct Container {
    member: InstanceContainer,
    bundle: Bundle,
    /// The cgroup's own limit is raised until the task resumes.
    memory_limit_bytes: Option<u64>,
}

impl PreRestore {
    pub(super) fn new(target: &MigrationTarget, id: &InstanceId, permits: Vec<PathBuf>) -> Self {
        Self {
            target: target.clone(),
            id: id.clone(),
            allowed_migration: None,
            permits,
            bundles: Vec::new(),
            partial_update: Vec::new(),
            phase: Phase::Unused,
            state: None,
        }
    }

    pub(super) fn allow(&mut self, migration: MigrationAssignment, pages: IncomingPages) {
        self.allowed_migration = Some((migration, pages));
    }

    pub(super) fn is_used(&self) -> bool {
        !matches!(self.phase, Phase::Unused)
    }

    /// Returns the frozen task's file locks, if it has been described.
    pub(super) fn locks(&self) -> BTreeMap<ContainerNumber, Vec<HeldLock>> {
        self.state.as_ref().map(TaskState::locks).unwrap_or_default()
    }

    pub(super) async fn receive_chunk(&mut self, chunk: MigrateChunk) -> Result<()> {
        self.partial_update.extend_from_slice(&decompress(chunk.coding, chunk.data, CHUNK_BYTES)?);
        ensure!(
            self.partial_update.len() <= UPDATE_BYTES_MAX,
            "the source sent too large an update"
        );
        if !chunk.last {
            return Ok(());
        }

        match Update::decode(&std::mem::take(&mut self.partial_update))? {
            Update::Abandon => self.abandon().await?,
            first if !self.is_used() => self.begin(first)?,
            Update::Frozen(state) => self.state = Some(state),
            update => self.put(Command::Update(update)).await,
        }
        Ok(())
    }

    /// Waits until all has been applied. Returns why the pre-restore has failed, if it has.
    pub(super) async fn drain(&mut self) -> Option<String> {
        let (done, applied) = oneshot::channel();
        self.put(Command::Barrier(done)).await;
        if !self.is_used() || applied.await.is_ok() {
            return None;
        }

        let failure = format!("{:#}", self.join().await.err()?);
        self.phase = Phase::Failed(failure.clone());
        Some(failure)
    }

    /// Completes the copy, whose files and volumes must be in place, and hands it to its shim.
    pub(super) async fn complete(&mut self) -> Result<OutgoingBuffer> {
        let state = self.state.take().context("the source has not described the frozen task")?;
        self.put(Command::Complete(state)).await;
        self.join()
            .await
            .map_err(|error| anyhow!("pre-restore failed: {error:#}; try `--engine criu`"))
    }

    /// Starts the thread that builds the task's copy from the source's `first` update.
    fn begin(&mut self, first: Update) -> Result<()> {
        // A pre-restore may begin only once, and only for a migration, not for a checkpoint.
        let (migration, pages) = self.allowed_migration.take().context("unexpected pre-restore")?;

        // The source isn't trusted to have chosen an engine that is allowed and supports the task.
        let template = &migration.task.template;
        let shares_processes = template.share_process_namespace && template.containers.len() > 1;
        ensure!(
            migration.params.engine != MigrationEngine::Criu && !shares_processes,
            "the migration must not use pre-restore"
        );

        let containers = Container::all(&self.target.machine, &migration.task, &first)?;
        self.bundles = containers.values().map(|container| container.bundle.clone()).collect();
        let cancel = CancellationToken::new();
        let builder = Builder {
            machine: self.target.machine.clone(),
            runtime: Handle::current(),
            task: migration.task.clone(),
            containers,
            permits: self.permits.clone(),
            verify: migration.params.verify,
            cancel: cancel.clone(),
        };

        let (commands, inbox) = mpsc::channel(STORE_QUEUE_CAPACITY);
        let work = self.target.lifecycle.workers.spawn(&self.id, move || {
            // An incomplete copy is killed when the thread that traces it exits, so that thread
            // can't belong to a pool.
            on_own_thread(|| builder.run(&first, inbox, pages))?
        });
        self.phase = Phase::Building { commands, work, _cancel: cancel.drop_guard() };

        Ok(())
    }

    async fn abandon(&mut self) -> Result<()> {
        let _incomplete = self.join().await;
        self.state = None;

        let machine = &self.target.machine;
        machine.network()?.delete_veth(&self.id.to_string()).await?;
        for bundle in std::mem::take(&mut self.bundles) {
            machine.blocking(move |machine| Ok(machine.runtime.discard_blank(&bundle)?)).await?;
        }
        Ok(())
    }

    /// A thread that has failed takes no more commands, and [`Self::join`] returns its error.
    async fn put(&self, command: Command) {
        if let Phase::Building { commands, .. } = &self.phase {
            let _has_failed = commands.send(command).await;
        }
    }

    async fn join(&mut self) -> Result<OutgoingBuffer> {
        match std::mem::replace(&mut self.phase, Phase::Unused) {
            Phase::Unused => bail!("no pre-restore has begun"),
            Phase::Failed(failure) => bail!(failure),
            Phase::Building { commands, work, _cancel } => {
                drop(commands);
                work.await.context("worker thread panicked")?
            }
        }
    }
}

impl Container {
    /// Returns the containers that the source's first update says are running.
    fn all(
        machine: &Machine,
        task: &TaskAssignment,
        first: &Update,
    ) -> Result<BTreeMap<ContainerNumber, Self>> {
        let Update::Begin { clocks, .. } = first else { bail!("the pre-restore has no beginning") };

        let mut running = BTreeMap::new();
        for (member, container) in InstanceContainer::containers(&task.instance(), task) {
            if clocks.contains_key(&member.number) {
                let memory_limit_bytes = container.resources.limits.memory.map(|bytes| bytes.0);
                running.insert(
                    member.number,
                    Self { bundle: machine.bundle(&member)?, member, memory_limit_bytes },
                );
            }
        }
        ensure!(running.len() == clocks.len(), "the source has other containers");
        Ok(running)
    }

    fn create_init(&self, machine: &Machine) -> Result<BlankInit> {
        machine.runtime.create_blank(&self.bundle)?;
        let (_, state) = live_container(machine, &self.member)?;

        Ok(BlankInit {
            pid: state.init.context("the container's init has exited")?.pid,
            sandbox: security_context(&self.bundle)?,
            freezer: machine.freezer(&self.member)?,
            memory_limit_bytes: self.memory_limit_bytes,
        })
    }
}

impl Builder {
    /// Builds the copy by applying `commands` until one completes it. Returns the buffer that holds
    /// the copy's outgoing packets until it resumes.
    fn run(
        self,
        first: &Update,
        mut commands: mpsc::Receiver<Command>,
        mut stream: IncomingPages,
    ) -> Result<OutgoingBuffer> {
        let _context = self.runtime.enter();
        let Self { machine, containers, .. } = &self;

        // overlayfs caches the paths that the copy mounts or maps, so it would miss a change by
        // files that arrive later. Such paths are *pinned*: the next barrier or the completion
        // fails if one of them has changed.
        let mut pinned = self.pin_mount_points()?;

        let mut copy = Target::begin(first, |number| {
            containers[&number].create_init(machine).map_err(io::Error::other)
        })?;
        let outgoing = self.runtime.block_on(self.connect_network())?;
        machine.failpoint_blocking("target-building")?;

        // How much may still be written before the node's free memory is checked again.
        let mut allowance_bytes = 0;
        while let Some(command) = commands.blocking_recv() {
            match command {
                // This update only announces pages, which arrive on their own connection.
                Command::Update(Update::Pages) => {
                    self.write_pages(&mut stream, &mut copy, &mut allowance_bytes)?
                }
                Command::Update(update) => {
                    // Pin the files that this update maps. The update applies to the container
                    // that the source has last selected.
                    if let Some(paths) = pinned.get_mut(&copy.selected()) {
                        paths.add(update.mapped_paths())?;
                    }
                    copy.apply(&update)?;
                }
                Command::Barrier(done) => {
                    for paths in pinned.values() {
                        paths.ensure_unchanged()?;
                    }
                    // The send fails only if the caller has stopped waiting.
                    let _ = done.send(());
                }
                Command::Complete(state) => {
                    for paths in pinned.values() {
                        paths.ensure_unchanged()?;
                    }
                    self.complete(copy, state)?;
                    return Ok(outgoing);
                }
            }
        }
        bail!("the pre-restore was abandoned")
    }

    /// Starts a record, for each container, of the paths that the copy mounts or maps. Files that
    /// arrive later must not change them, because overlayfs has them cached.
    fn pin_mount_points(&self) -> Result<BTreeMap<ContainerNumber, PinnedPaths<'_>>> {
        let receives_files = self.permits.is_empty();

        let mut pinned = BTreeMap::new();
        for (&number, Container { bundle, .. }) in &self.containers {
            let mut paths = PinnedPaths::new(&self.machine, bundle, receives_files);
            let mounts = bundle.spec.mounts().iter().flatten();
            paths.add(mounts.map(|mount| mount.destination().as_path()))?;
            pinned.insert(number, paths);
        }
        Ok(pinned)
    }

    fn wait_for_pages(&self, stream: &mut IncomingPages) -> Result<Option<Pages>> {
        self.runtime
            .block_on(self.cancel.run_until_cancelled(stream.next()))
            .context("migration canceled")?
    }

    fn write_pages(
        &self,
        stream: &mut IncomingPages,
        copy: &mut Target,
        allowance_bytes: &mut u64,
    ) -> Result<()> {
        while let Some(Pages { process, ranges, data }) = self.wait_for_pages(stream)? {
            if *allowance_bytes < ranges.bytes() {
                self.machine.failpoint_blocking("target-receiving-pages")?;
                check_grown_memory(&self.machine, MEMORY_CHECK_BYTES)?;
                *allowance_bytes = MEMORY_CHECK_BYTES;
            }
            // This can't underflow: the stream refuses pages that cover more than `CHUNK_BYTES`,
            // which is less than a full allowance.
            *allowance_bytes -= ranges.bytes();
            copy.write(process, &ranges, &data)?;
        }
        Ok(())
    }

    async fn connect_network(&self) -> Result<OutgoingBuffer> {
        let id = self.task.instance();
        let init = init_of(&live_container(&self.machine, &id)?.0).await?;
        connect(&self.machine, &id, (self.task.ip, self.task.floating_ip), &init).await?;
        Ok(self.machine.network()?.buffer_outgoing(&id.to_string()).await?)
    }

    /// Gives the copy its volumes and the frozen task's `state`, and hands each container to its
    /// shim.
    fn complete(&self, copy: Target, mut state: TaskState) -> Result<()> {
        let Self { machine, containers, permits, .. } = self;
        let init_pids = copy.init_pids();
        for (number, Container { bundle, .. }) in containers {
            machine
                .runtime
                .attach_volumes(bundle, init_pids[number])
                .context("failed to mount the volumes")?;
        }

        // There are permits only if the copy shares its mounts with the frozen original, on one
        // kernel. The original then still holds its file locks, so they are removed from `state`,
        // and the shim acquires them after the commit.
        let shares_files = !permits.is_empty();
        let mut deferred_locks = if shares_files { state.take_locks() } else { BTreeMap::new() };
        // Holding the permits keeps the source from taking the mounts back in a rollback while the
        // copy opens its files.
        with_permits(permits, || Ok(copy.complete(&state)?))?;

        // The main container, which has the lowest number, goes last: once its shim has it, a
        // restarted agent assumes that the whole task is restored.
        for (number, Container { member, bundle, .. }) in containers.iter().rev() {
            if self.verify == Verification::Contents {
                verify::compare(
                    init_pids[number],
                    &machine.freezer(member)?,
                    &dump_dir(machine, member),
                    shares_files,
                )?;
            }

            let locks = deferred_locks.remove(number).unwrap_or_default();
            machine.runtime.adopt_pre_restored(bundle, locks)?;
        }
        Ok(())
    }
}
