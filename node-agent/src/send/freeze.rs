//! Freezes a container and dumps it with CRIU, on a dedicated thread.
//!
//! ```text
//! CRIU starts --> [ frozen: buffer packets | scan dirty pages ] --> CRIU dumps          --> held --> commit or abort
//! (task runs)               (concurrently)                          (last pages and files
//!                                                                   are sent meanwhile)
//! ```

use super::MigrationSource;
use super::memory::{MemorySender, Scans};
use super::stop_and_copy::external_flows;
use super::stream::MigrationStream;
use super::task::DumpCandidate;
use super::throttle::Throttle;
use super::trees::{FileSender, SentFiles};
use crate::instance::{FreezePriority, InstanceMap, dump_dir, lift_io_limits, remove_dump};
use agent_core::InstanceEvent;
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::criu::HookRefusal;
use container_checkpoint::dump::DumpPhases;
use container_checkpoint::preflight::ObjectCounts;
use container_checkpoint::preflight::diag::{PendingSockets, pending_sockets};
use container_checkpoint::{DumpHooks, DumpOutcome, ExcludedMemory, PostDumpAction, dump_containers};
use container_network::{Flow, IncomingBuffer};
use dray_linux::clock::unix_us;
use dray_model::ids::InstanceId;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long a CRIU dump may take before the freeze is reported to the leader, which then starts its deadline for frozen
/// tasks. A shorter freeze is reported after the dump, because reporting takes time.
const FREEZE_REPORT_DELAY: Duration = Duration::from_millis(500);
/// The delay for a freeze with a limit. An attempt that thaws for a pending handshake must not start the leader's clock.
const LIMITED_FREEZE_REPORT_DELAY: Duration = Duration::from_millis(30);
/// At the start of a dump, the last pages, the files and the snapshot keep two CPUs busy. Listing the
/// connections after that still ends before the shortest dump does.
const FLOWS_DELAY: Duration = Duration::from_millis(7);
/// Interval between warnings that CRIU still holds a container whose dump was canceled.
const STUCK_DUMP_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What the thread that runs CRIU reports once the container's dump is complete.
pub(super) struct CompletedDump {
    pub(super) phases: DumpPhases,
    /// When the container was frozen, in Unix µs.
    pub(super) frozen_us: u64,
    /// When the container was frozen, on the monotonic clock.
    frozen_at: Instant,
    /// Total size of the CRIU images.
    pub(super) image_bytes: u64,
    /// Resolves once the remaining memory is sent, with the size of the memory that is not in the CRIU
    /// images.
    pub(super) memory: oneshot::Receiver<Result<u64>>,
    /// Bytes sent to the migration's target before the container was frozen.
    pub(super) sent_before: u64,
    /// The thread that sends the container's remaining files while CRIU dumps it.
    pub(super) trees: JoinHandle<Result<SentFiles>>,
    pub(super) flows: JoinHandle<Result<Vec<Flow>>>,
    packets: Option<IncomingBuffer>,
}

/// Options for one attempt to freeze a container.
#[derive(Debug, Clone)]
pub(super) struct FreezeAttempt {
    pub(super) ip: Ipv4Addr,
    /// How long before the freeze to start buffering incoming packets, so that the container can accept all
    /// pending connections.
    pub(super) settle: Duration,
    /// Whether to thaw the container and retry the freeze if a socket has an unread UDP datagram.
    pub(super) wait_for_datagrams: bool,
    /// Whether to retry the freeze if a socket that the task has closed still has unsent data. CRIU doesn't
    /// see such sockets, so the data would be lost.
    pub(super) wait_for_closed_sockets: bool,
    /// Whether the user has limited the freeze time, so that the leader must learn of the freeze at once.
    pub(super) is_limited: bool,
    /// Cancels the dump.
    pub(super) cancel: CancellationToken,
}

/// The state that remains to be sent when a container is frozen.
#[derive(Debug)]
pub(super) struct RemainingState {
    /// Sends the container's remaining memory. `None` if the CRIU images contain all of its memory.
    pub(super) memory: Option<MemorySender>,
    /// Set if post-copy is allowed. If more than this many bytes of memory remain, the target fetches them
    /// after the task resumes.
    pub(super) postcopy_threshold_bytes: Option<u64>,
    pub(super) trees: FileSender,
}

/// How the thread that freezes a container and dumps it with CRIU ended.
#[derive(Debug)]
pub(crate) struct DumpThreadResult {
    pub(crate) result: Result<DumpOutcome>,
    /// Whether the container was left frozen.
    frozen: bool,
    /// Whether the failure was transient, so that the freeze can be retried.
    retryable: bool,
    packets: Option<IncomingBuffer>,
    remaining: Option<RemainingState>,
}

/// The resources held for a frozen container.
#[derive(Debug, Default)]
pub(super) struct FrozenContainer {
    /// Packets buffered for the container since the freeze.
    pub(super) packets: Option<IncomingBuffer>,
    /// Set while CRIU still holds the dumped container: the channel that tells CRIU what to do with it, and
    /// the thread that runs CRIU.
    pub(super) dump: Option<(oneshot::Sender<PostDumpAction>, JoinHandle<DumpThreadResult>)>,
    /// When the container was frozen, and how long it has since waited for data to be sent.
    pub(super) cost: Option<FreezeCost>,
    /// The container's frozen volumes. Dropping them thaws the filesystems; until then the container can
    /// neither run nor exit.
    pub(super) volumes: Vec<container_volume::VolumeFreezeGuard>,
}

/// Timing of a container's freeze during a migration, used to estimate the next one's freeze time.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreezeCost {
    pub(super) since: Instant,
    /// The part of the freeze time spent only waiting for memory and files to be sent.
    pub(super) waited: Duration,
    pub(super) counts: ObjectCounts,
}

impl InstanceMap<FrozenContainer> {
    /// Adds to the time that a freeze has spent waiting for memory and files to be sent.
    pub(super) fn record_wait(&self, id: &InstanceId, waited: Duration) {
        if let Some(cost) = self.lock().get_mut(id).and_then(|frozen| frozen.cost.as_mut()) {
            cost.waited += waited;
        }
    }
}

/// Why a dump failed, and the state that the container was left in.
pub(super) struct DumpFailure {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// Set if the freeze can be retried: the buffered packets and the state that remains to be sent.
    pub(super) retry: Option<(Option<IncomingBuffer>, RemainingState)>,
}

/// Handle to a CRIU dump that is running on a dedicated thread.
pub(super) struct RunningDump {
    froze: oneshot::Receiver<()>,
    attempt: FreezeAttempt,
    counts: ObjectCounts,
    dumped: oneshot::Receiver<CompletedDump>,
    decide: oneshot::Sender<PostDumpAction>,
    thread: JoinHandle<DumpThreadResult>,
}

impl RunningDump {
    pub(super) fn start(
        source: &MigrationSource,
        candidate: &DumpCandidate,
        attempt: FreezeAttempt,
        left: RemainingState,
        throttle: &Throttle,
        stream: &MigrationStream,
    ) -> Result<RunningDump> {
        let packets = source.machine.network()?.prepare_incoming(attempt.ip)?;
        let (dumped_tx, dumped) = oneshot::channel();
        let (decide, action) = oneshot::channel();
        let (freezes, froze) = oneshot::channel();
        let thread = DumpThread {
            source: source.clone(),
            candidate: candidate.clone(),
            throttle: throttle.clone(),
            attempt: attempt.clone(),
            runtime: Handle::current(),
        };
        let target_ready = tokio::spawn(stream.clone().announce_freeze());
        let channels = DumpChannels { freezes, dumped_tx, action };
        let thread = tokio::task::spawn_blocking(move || thread.run(packets, left, target_ready, channels));
        Ok(RunningDump { froze, attempt, counts: candidate.report.counts, dumped, decide, thread })
    }

    /// Waits until the CRIU dump is complete. A container that is left frozen is recorded in `source`, so
    /// that it can later be killed or thawed.
    pub(super) async fn wait(
        mut self,
        source: &MigrationSource,
        id: &InstanceId,
    ) -> Result<CompletedDump, DumpFailure> {
        let dumped = tokio::select! {
            biased;
            dumped = &mut self.dumped => dumped,
            // This arm only reports on the freeze and never completes.
            never = report_slow_freeze(self.froze, &self.attempt, source, id) => match never {},
        };
        match dumped {
            Ok(mut dumped) => {
                let frozen = FrozenContainer {
                    packets: dumped.packets.take(),
                    dump: Some((self.decide, self.thread)),
                    cost: Some(FreezeCost {
                        since: dumped.frozen_at,
                        waited: Duration::ZERO,
                        counts: self.counts,
                    }),
                    volumes: Vec::new(),
                };
                source.frozen.put(id, frozen);
                Ok(dumped)
            }
            Err(_) => {
                let ended = self.thread.await.ok();
                // Delete the images now, because the next step may need the space.
                remove_dump(&source.machine, id).await;
                Err(failed(source, id, ended))
            }
        }
    }
}

/// Notifies the node's event loop if a container has been frozen for long and its dump is still running.
/// After the dump is canceled, stops CRIU, and logs periodic warnings while it is stuck. CRIU is never killed, because
/// it holds the task's processes. Without its directory it fails to create its next image, and then releases them.
async fn report_slow_freeze(
    froze: oneshot::Receiver<()>,
    attempt: &FreezeAttempt,
    source: &MigrationSource,
    id: &InstanceId,
) -> Infallible {
    if froze.await.is_ok() {
        let delay = if attempt.is_limited { LIMITED_FREEZE_REPORT_DELAY } else { FREEZE_REPORT_DELAY };
        attempt.cancel.run_until_cancelled(sleep(delay)).await;
        source.node.send_event(id, InstanceEvent::Froze).await;
    }
    attempt.cancel.cancelled().await;
    let started = Instant::now();
    // The removal fails while CRIU keeps adding images.
    while dump_dir(&source.machine, id).exists() && started.elapsed() < STUCK_DUMP_WARNING_INTERVAL {
        remove_dump(&source.machine, id).await;
        sleep(Duration::from_millis(1)).await;
    }
    loop {
        sleep(STUCK_DUMP_WARNING_INTERVAL).await;
        let waited = started.elapsed().as_secs();
        tracing::warn!(instance = %id, "CRIU still holds the container {waited} s after the dump was canceled");
    }
}

fn failed(source: &MigrationSource, id: &InstanceId, ended: Option<DumpThreadResult>) -> DumpFailure {
    let Some(DumpThreadResult { result, frozen, retryable, packets, remaining }) = ended else {
        return DumpFailure { cause: anyhow!("dump thread panicked"), frozen: true, retry: None };
    };
    let cause = result.err().unwrap_or_else(|| anyhow!("CRIU ended without completing the dump"));
    if let Some(remaining) = remaining.filter(|_| retryable) {
        return DumpFailure { cause, frozen, retry: Some((packets, remaining)) };
    }
    if frozen {
        source.frozen.put(id, FrozenContainer { packets, ..FrozenContainer::default() });
    }
    DumpFailure { cause, frozen, retry: None }
}

/// Channels between the thread that runs the CRIU dump and the async task that waits for it.
struct DumpChannels {
    freezes: oneshot::Sender<()>,
    dumped_tx: oneshot::Sender<CompletedDump>,
    action: oneshot::Receiver<PostDumpAction>,
}

/// The inputs of the thread that freezes a container and dumps it with CRIU.
struct DumpThread {
    source: MigrationSource,
    candidate: DumpCandidate,
    throttle: Throttle,
    attempt: FreezeAttempt,
    runtime: Handle,
}

/// State shared between the callbacks that run during a CRIU dump and the code that runs after it.
#[derive(Default)]
struct HookState {
    frozen_us: Cell<u64>,
    frozen_at: Cell<Option<Instant>>,
    sent_before: Cell<u64>,
    retryable: Cell<bool>,
    /// Whether CRIU is expected to skip the memory that the agent transfers.
    skips_pages: Cell<bool>,
    packets: RefCell<Option<IncomingBuffer>>,
    remaining: RefCell<Option<RemainingState>>,
    memory: Cell<Option<oneshot::Receiver<Result<u64>>>>,
    /// Dropped when the dump thread exits. Until then, the memory sender thread keeps the dirty page trackers
    /// alive.
    working: Cell<Option<mpsc::Sender<Infallible>>>,
    trees: RefCell<Option<JoinHandle<Result<SentFiles>>>>,
    flows: Cell<Option<JoinHandle<Result<Vec<Flow>>>>>,
    /// Dropped when CRIU has finished the dump, which notifies the thread that sends the container's files.
    dumping: Cell<Option<mpsc::Sender<Infallible>>>,
}

impl DumpThread {
    fn run(
        &self,
        packets: IncomingBuffer,
        left: RemainingState,
        target_ready: JoinHandle<Result<()>>,
        channels: DumpChannels,
    ) -> DumpThreadResult {
        let _priority =
            FreezePriority::new(&self.source.machine, &self.source.node, &self.candidate.member.instance);
        let state = HookState {
            packets: RefCell::new(Some(packets)),
            remaining: RefCell::new(Some(left)),
            ..HookState::default()
        };
        let DumpChannels { freezes, dumped_tx, action } = channels;
        let (mut freezes, mut channels) = (Some(freezes), Some((dumped_tx, action)));
        let mut frozen = || {
            state.frozen_us.set(unix_us());
            state.frozen_at.set(Some(Instant::now()));
            // The send fails only if the receiver has stopped waiting.
            freezes.take().map(|freezes| freezes.send(()));
            refusable(self.on_frozen(&state))
        };
        let mut held = |phases: &DumpPhases| {
            // If no one is left to decide, the container stays frozen until a restarted agent decides.
            let Some(((dumped_tx, action), dumped)) = channels.take().zip(self.dumped(&state, *phases))
            else {
                return PostDumpAction::Keep;
            };
            let _ = dumped_tx.send(dumped);
            action.blocking_recv().unwrap_or(PostDumpAction::Keep)
        };
        let mut target_ready = Some(target_ready);
        // Check for new blockers on another thread while CRIU starts.
        let candidate = self.candidate.clone();
        let mut movable = self.runtime.spawn_blocking(move || candidate.seems_migratable());
        let mut ready = || refusable(self.on_ready(&state, target_ready.take(), &mut movable));
        let result = self.dump(DumpHooks { ready: &mut ready, frozen: &mut frozen, held: &mut held });
        let frozen = state.frozen_us.get() > 0;
        if !frozen && let Err(error) = self.undo(&state) {
            let instance = self.candidate.container.instance();
            tracing::warn!(%instance, "failed to resume container: {error:#}");
        }
        let (packets, remaining) = (state.packets.take(), state.remaining.take());
        DumpThreadResult { result, frozen, retryable: state.retryable.get(), packets, remaining }
    }

    /// First callback of a dump, called when CRIU is ready to freeze the container. Waits until the
    /// migration's target is ready too.
    fn on_ready(
        &self,
        state: &HookState,
        target_ready: Option<JoinHandle<Result<()>>>,
        movable: &mut JoinHandle<bool>,
    ) -> Result<()> {
        target_ready
            .map_or(Ok(()), |target_ready| self.runtime.block_on(target_ready)?)
            .context("the target failed to prepare for the freeze")?;
        let seems_movable = self.runtime.block_on(movable)?;
        self.ensure_not_canceled()?;
        // A task that is throttled by a CPU quota would take longer to freeze.
        self.throttle.lift()?;
        // A previous attempt may have restored the I/O limits.
        lift_io_limits(&self.source.machine, &self.candidate.member.instance);
        if !seems_movable {
            self.candidate.check_again()?;
        }
        if let Some(packets) = state.packets.borrow().as_ref()
            && !self.attempt.settle.is_zero()
        {
            let network = self.source.machine.network()?;
            self.runtime.block_on(network.start_buffering_incoming(packets))?;
            std::thread::sleep(self.attempt.settle);
        }
        Ok(())
    }

    fn ensure_not_canceled(&self) -> Result<()> {
        ensure!(!self.attempt.cancel.is_cancelled(), "dump canceled");
        Ok(())
    }

    /// Cleans up after a dump attempt that never froze the container: lets its cgroup be thawed again, and
    /// delivers its buffered packets.
    fn undo(&self, state: &HookState) -> Result<()> {
        // Resume all containers before checking for errors: an exited sidecar must not keep the others
        // frozen.
        let resumed: Vec<_> =
            self.candidate.all().rev().map(|one| one.container.resume().map(drop)).collect();
        resumed.into_iter().collect::<Result<(), _>>()?;
        let Some(packets) = state.packets.take().filter(|_| !self.attempt.settle.is_zero()) else {
            return Ok(());
        };
        let (network, name) = (self.source.machine.network()?, self.candidate.container.instance().as_str());
        self.runtime.block_on(async {
            network.unblock_ingress(name, self.attempt.ip).await?;
            network.release_to_instance(packets, name).await?;
            Ok(())
        })
    }

    fn dump<'a>(&'a self, hooks: DumpHooks<'a>) -> Result<DumpOutcome> {
        let criu = self.source.machine.criu.as_ref();
        let criu = criu.context("no working CRIU on this node; run deploy/setup-host.sh")?;
        for container in self.candidate.all() {
            container.member.save_memory_limit(&self.source.machine)?;
        }
        // From here on, a lease renewal doesn't thaw the container.
        self.candidate.all().try_for_each(|one| one.container.hold().map(drop))?;
        let others: Vec<_> = self.candidate.sidecars.iter().map(|one| &one.spec).collect();
        Ok(dump_containers(criu, &self.candidate.spec, &others, hooks)?)
    }

    /// Second callback of a CRIU dump, called right after the container is frozen. Isolates the container
    /// from the network and concurrently scans for dirty pages.
    fn on_frozen(&self, state: &HookState) -> Result<ExcludedMemory> {
        let mut left = state.remaining.borrow_mut();
        state.sent_before.set(left.as_ref().map_or(0, |left| left.trees.sent_bytes()));
        let memory = left.as_mut().and_then(|left| left.memory.as_mut());
        let packets = state.packets.borrow();
        let packets = packets.as_ref();
        let (waiting, last) = std::thread::scope(|scope| {
            // Scan on the new thread, because the scan is CPU-bound. This thread mostly waits for the kernel.
            let scanning = scope.spawn(move || {
                self.candidate.wait_for_aio()?;
                memory.map(MemorySender::final_scan).transpose()
            });
            let waiting = self.isolate_network(packets);
            let last = scanning.join().map_err(|_| anyhow!("worker thread panicked"))?;
            anyhow::Ok((waiting?, last?.unwrap_or_default()))
        })?;
        let busy = !waiting.is_empty()
            || (self.attempt.wait_for_datagrams && waiting.unread > 0)
            || (self.attempt.wait_for_closed_sockets && waiting.unsent > 0);
        state.retryable.set(busy);
        ensure!(!busy, "{waiting}");
        state.retryable.set(self.candidate.has_cross_container_socket()?);
        ensure!(
            !state.retryable.get(),
            "a Unix socket connects two containers of the task: use TCP on localhost"
        );
        self.candidate.check_frozen().inspect_err(|_| state.retryable.set(true))?;
        if let Some(blocker) = self.candidate.shared_file_blocker()? {
            return Err(anyhow!("{blocker}"));
        }
        for container in self.candidate.all() {
            container.member.raise_memory_limit(&self.source.machine)?;
        }
        self.source.machine.failpoint_blocking("source-dumping")?;
        self.ensure_not_canceled()?;
        let memory = left.as_ref().and_then(|left| left.memory.as_ref());
        let carried = memory.map(|memory| memory.excluded(&last)).unwrap_or_default();
        state.skips_pages.set(!carried.is_empty());
        if let Some(mut left) = left.take() {
            self.inject_losses(&mut left)?;
            let RemainingState { trees, memory, postcopy_threshold_bytes } = left;
            self.send_memory(state, memory, last, postcopy_threshold_bytes);
            let (dumping, ended) = mpsc::channel();
            state.dumping.set(Some(dumping));
            *state.trees.borrow_mut() = Some(self.runtime.spawn_blocking(move || trees.finish(&ended)));
        }
        state.flows.set(Some(external_flows(&self.source, &self.candidate.member.instance, FLOWS_DELAY)));
        Ok(carried)
    }

    /// Lets tests omit a changed memory page or volume writes from a migration, to show that
    /// `verify: contents` detects the loss.
    fn inject_losses(&self, left: &mut RemainingState) -> Result<()> {
        let fails = |point| self.source.machine.failpoint_blocking(point).is_err();
        left.memory.iter_mut().for_each(|memory| memory.loses_page = fails("source-tracking-pages"));
        if fails("source-tracking-volumes") { left.trees.lose_volume_writes() } else { Ok(()) }
    }

    /// Sends the frozen container's remaining dirty pages to the migration's target, on another thread.
    fn send_memory(
        &self,
        state: &HookState,
        memory: Option<MemorySender>,
        last: Scans,
        most_bytes: Option<u64>,
    ) {
        let (sent_tx, sent) = oneshot::channel();
        let (working, ended) = mpsc::channel::<Infallible>();
        state.memory.set(Some(sent));
        state.working.set(Some(working));
        self.runtime.spawn_blocking(move || {
            let Some(mut memory) = memory else { return drop(sent_tx.send(Ok(0))) };
            let sent = memory.finish(last, most_bytes).map(|()| memory.bytes());
            // The send fails only if the dump has failed.
            let _ = sent_tx.send(sent);
            // Drop the trackers only after the dump thread exits: removing write protection page by page is
            // slow, and must not delay anything.
            let _ended = ended.recv();
        });
    }

    /// Isolates the container from the network. Returns the connection handshakes that were in progress at
    /// that moment.
    fn isolate_network(&self, packets: Option<&IncomingBuffer>) -> Result<PendingSockets> {
        let network = self.source.machine.network()?;
        self.runtime.block_on(async {
            if let Some(packets) = packets {
                network.start_buffering_incoming(packets).await?;
            }
            anyhow::Ok(network.block_ingress(self.candidate.container.instance().as_str()).await?)
        })?;
        pending_sockets(self.candidate.spec.init).context("failed to check for pending handshakes")
    }

    fn dumped(&self, state: &HookState, phases: DumpPhases) -> Option<CompletedDump> {
        drop(state.dumping.take());
        if state.skips_pages.get() && !phases.memory_excluded {
            let instance = self.candidate.container.instance();
            tracing::warn!(%instance, "CRIU dumped all memory again, which lengthens the freeze; check that the kernel has CONFIG_FANOTIFY_ACCESS_PERMISSIONS");
        }
        Some(CompletedDump {
            phases,
            frozen_us: state.frozen_us.get(),
            frozen_at: state.frozen_at.get()?,
            image_bytes: self.candidate.all().map(|one| size(&one.spec.images)).sum(),
            memory: state.memory.take()?,
            sent_before: state.sent_before.get(),
            trees: state.trees.take()?,
            flows: state.flows.take()?,
            packets: state.packets.take(),
        })
    }
}

/// Converts an error in a dump callback into a `HookRefusal`, which makes CRIU abort the dump.
fn refusable<T>(result: Result<T>) -> Result<T, HookRefusal> {
    result.map_err(|error| HookRefusal::because(format!("{error:#}")))
}

/// Returns the total size of the files in a directory.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
}
