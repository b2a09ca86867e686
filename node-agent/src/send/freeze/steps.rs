//! The steps of a freeze on the source. Each blocks, has a tracing span, and returns what the next needs.
//!
//! ```text
//! running   prepare      the engine starts, and the target gets ready
//!           stop
//! frozen    isolate      packets are buffered, while the last dirty pages are found
//!           check        a transient blocker ends the attempt, and nothing is lost
//!           dump         while the last pages and files are sent
//! ```

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use container_checkpoint::dump::DumpPhases;
use container_checkpoint::preflight::diag::{PendingSockets, pending_sockets};
use container_checkpoint::{FrozenDump, PreparedDump};
use container_network::{Flow, IncomingBuffer};
use dray_linux::clock::unix_us;
use dray_model::ids::InstanceId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;
use tracing::instrument;

use crate::instance::{FreezePriority, lift_io_limits};
use crate::send::MigrationSource;
use crate::send::frozen::{FreezeCost, FrozenContainer, HeldTask};
use crate::send::memory::{MemorySender, Scans};
use crate::send::stop_and_copy::external_flows;
use crate::send::stream::MigrationStream;
use crate::send::task::DumpCandidate;
use crate::send::throttle::Throttle;
use crate::send::trees::{FileSender, SentFiles};

/// At the start of a dump, the last pages, the files and the snapshot keep two CPUs busy. Listing the
/// connections after that still ends before the shortest dump does.
const FLOWS_DELAY: Duration = Duration::from_millis(7);

/// What all steps of one attempt need.
pub(in crate::send) struct Freeze {
    pub(in crate::send) source: MigrationSource,
    pub(in crate::send) candidate: DumpCandidate,
    pub(in crate::send) throttle: Throttle,
    pub(in crate::send) stream: MigrationStream,
    pub(in crate::send) attempt: FreezeAttempt,
}

/// Options for one attempt to freeze a container.
#[derive(Debug, Clone)]
pub(in crate::send) struct FreezeAttempt {
    pub(in crate::send) ip: Ipv4Addr,
    /// How long before the freeze to start buffering incoming packets, so that the container can accept all
    /// pending connections.
    pub(in crate::send) settle: Duration,
    /// Whether to thaw the container and retry the freeze if a socket has an unread UDP datagram.
    pub(in crate::send) wait_for_datagrams: bool,
    /// Whether to retry the freeze if a socket that the task has closed still has unsent data. CRIU doesn't
    /// see such sockets, so the data would be lost.
    pub(in crate::send) wait_for_closed_sockets: bool,
    /// Whether the user has limited the freeze time, so that the leader must learn of the freeze at once.
    pub(in crate::send) is_limited: bool,
    /// Cancels the dump.
    pub(in crate::send) cancel: CancellationToken,
}

/// The state that remains to be sent when a container is frozen.
#[derive(Debug)]
pub(in crate::send) struct RemainingState {
    /// Sends the container's remaining memory. `None` if the CRIU images contain all of its memory.
    pub(in crate::send) memory: Option<MemorySender>,
    /// Set if post-copy is allowed. If more than this many bytes of memory remain, the target fetches them
    /// after the task resumes.
    pub(in crate::send) postcopy_threshold_bytes: Option<u64>,
    pub(in crate::send) trees: FileSender,
}

/// A dump whose images are complete, and the transfers that began with it.
pub(in crate::send) struct CompletedDump {
    pub(in crate::send) phases: DumpPhases,
    /// When the task was frozen, in Unix µs.
    pub(in crate::send) frozen_us: u64,
    pub(in crate::send) image_bytes: u64,
    /// Bytes sent to the target before the freeze.
    pub(in crate::send) sent_before: u64,
    /// Sends the remaining memory, and returns the size of all that isn't in the images.
    pub(in crate::send) memory: JoinHandle<Result<u64>>,
    pub(in crate::send) trees: JoinHandle<Result<SentFiles>>,
    pub(in crate::send) flows: JoinHandle<Result<Vec<Flow>>>,
}

pub(in crate::send) struct FreezeFailure {
    pub(in crate::send) cause: anyhow::Error,
    pub(in crate::send) task: Box<TaskState>,
}

/// How a failed attempt has left the task, with the packets that are buffered for it.
pub(in crate::send) enum TaskState {
    Running,
    /// Only the migration's abort may thaw the task.
    Frozen(Option<IncomingBuffer>),
    /// Frozen, but nothing has been sent since. The caller may thaw the task and try again.
    Retryable(IncomingBuffer, Box<RemainingState>),
}

struct Prepared {
    dump: PreparedDump,
    priority: FreezePriority,
}

struct Stopped {
    dump: FrozenDump,
    priority: FreezePriority,
    frozen_us: u64,
    frozen_at: Instant,
}

impl Freeze {
    #[instrument(name = "freeze", level = "debug", skip_all, fields(instance = %self.id()))]
    pub(super) fn run(
        &self,
        mut remaining: RemainingState,
        on_frozen: oneshot::Sender<()>,
    ) -> Result<(CompletedDump, FrozenContainer), FreezeFailure> {
        let packets = self.packet_buffer().map_err(|cause| TaskState::Running.because(cause))?;
        let stopped = match self.prepare(&packets).and_then(Self::stop) {
            Ok(stopped) => stopped,
            Err(cause) => {
                if let Err(error) = self.undo(packets) {
                    tracing::warn!(instance = %self.id(), "failed to resume container: {error:#}");
                }
                return Err(TaskState::Running.because(cause));
            }
        };
        let _unwatched = on_frozen.send(());

        let (sockets, scans) = match self.isolate(&packets, remaining.memory.as_mut()) {
            Ok(isolated) => isolated,
            Err(cause) => return Err(TaskState::Frozen(Some(packets)).because(cause)),
        };

        if let Err(cause) = self.check(&sockets) {
            return Err(TaskState::Retryable(packets, Box::new(remaining)).because(cause));
        }

        match self.dump(stopped, remaining, scans) {
            Ok((dumped, frozen)) => Ok((dumped, FrozenContainer { packets: Some(packets), ..frozen })),
            Err(cause) => Err(TaskState::Frozen(Some(packets)).because(cause)),
        }
    }

    #[instrument(level = "debug", skip_all)]
    fn prepare(&self, packets: &IncomingBuffer) -> Result<Prepared> {
        let MigrationSource { machine, node, .. } = &self.source;
        let target_ready = tokio::spawn(self.stream.clone().announce_freeze());
        let priority = FreezePriority::new(machine, node, self.id());
        let candidate = self.candidate.clone();
        let seems_migratable = spawn_blocking(move || candidate.seems_migratable());

        let dump = self.start_criu()?;
        block_on(target_ready)?.context("the target failed to prepare for the freeze")?;
        let seems_migratable = block_on(seems_migratable)?;
        self.ensure_not_canceled()?;

        // A task that is throttled by a CPU quota would take longer to freeze.
        self.throttle.lift()?;
        for container in self.candidate.all() {
            container.member.save_limits(machine)?;
        }
        // A previous attempt may have restored the I/O limits.
        lift_io_limits(machine, self.id());
        if !seems_migratable {
            self.candidate.check_again()?;
        }

        if !self.attempt.settle.is_zero() {
            block_on(machine.network()?.start_buffering_incoming(packets))?;
            thread::sleep(self.attempt.settle);
        }
        Ok(Prepared { dump, priority })
    }

    #[instrument(level = "debug", skip_all)]
    fn stop(prepared: Prepared) -> Result<Stopped> {
        let dump = prepared.dump.freeze()?;
        Ok(Stopped { dump, priority: prepared.priority, frozen_us: unix_us(), frozen_at: Instant::now() })
    }

    #[instrument(level = "debug", skip_all)]
    fn isolate(
        &self,
        packets: &IncomingBuffer,
        memory: Option<&mut MemorySender>,
    ) -> Result<(PendingSockets, Scans)> {
        thread::scope(|scope| {
            // The scan is CPU-bound, while this thread mostly waits for the kernel.
            let scanning = scope.spawn(|| {
                self.candidate.wait_for_aio()?;
                memory.map(MemorySender::final_scan).transpose()
            });
            let sockets = self.isolate_network(packets);

            let scans = scanning.join().map_err(|_| anyhow!("worker thread panicked"))?;
            Ok((sockets?, scans?.unwrap_or_default()))
        })
    }

    #[instrument(level = "debug", skip_all)]
    fn check(&self, sockets: &PendingSockets) -> Result<()> {
        let is_busy = !sockets.is_empty()
            || (self.attempt.wait_for_datagrams && sockets.unread > 0)
            || (self.attempt.wait_for_closed_sockets && sockets.unsent > 0);
        ensure!(!is_busy, "{sockets}");
        ensure!(
            !self.candidate.has_cross_container_socket()?,
            "a Unix socket connects two containers of the task: use TCP on localhost"
        );

        self.candidate.check_frozen()
    }

    #[instrument(level = "debug", skip_all)]
    fn dump(
        &self,
        stopped: Stopped,
        mut remaining: RemainingState,
        scans: Scans,
    ) -> Result<(CompletedDump, FrozenContainer)> {
        if let Some(blocker) = self.candidate.shared_file_blocker()? {
            bail!("{blocker}");
        }
        for container in self.candidate.all() {
            container.member.raise_limits(&self.source.machine)?;
        }
        self.inject_faults(&mut remaining)?;
        self.ensure_not_canceled()?;

        let RemainingState { trees, memory, postcopy_threshold_bytes } = remaining;
        let sent_before = trees.sent_bytes();
        let excluded = memory.as_ref().map(|memory| memory.excluded(&scans)).unwrap_or_default();
        let trackers = Arc::new(Mutex::new(memory));
        let memory = send_memory(trackers.clone(), scans, postcopy_threshold_bytes);
        let (on_dumped, dumped) = mpsc::channel();
        let trees = spawn_blocking(move || trees.finish(&dumped));
        let flows = external_flows(&self.source, self.id(), FLOWS_DELAY);

        let held = stopped.dump.dump(&excluded);
        let _has_stopped_waiting = on_dumped.send(());
        let held = match held {
            Ok(held) => held,
            Err(error) => {
                // The task is waiting to be thawed, and this is slow.
                spawn_blocking(move || drop(trackers));
                return Err(error.into());
            }
        };

        let phases = held.phases();
        if !excluded.is_empty() && !phases.memory_excluded {
            tracing::warn!(instance = %self.id(), "CRIU dumped all memory again, which lengthens the freeze; check that the kernel has CONFIG_FANOTIFY_ACCESS_PERMISSIONS");
        }

        let image_bytes = self.candidate.all().map(|one| size(&one.spec.images)).sum();
        let frozen = FrozenContainer {
            dump: Some(HeldTask { dump: held, trackers, _priority: stopped.priority }),
            cost: Some(FreezeCost {
                since: stopped.frozen_at,
                waited: Duration::ZERO,
                counts: self.candidate.report.counts,
            }),
            ..FrozenContainer::default()
        };
        Ok((
            CompletedDump {
                phases,
                frozen_us: stopped.frozen_us,
                image_bytes,
                sent_before,
                memory,
                trees,
                flows,
            },
            frozen,
        ))
    }

    /// Undoes `prepare`, and as much of `stop` as has happened.
    fn undo(&self, packets: IncomingBuffer) -> Result<()> {
        // An exited sidecar must not keep the others frozen.
        let resumed: Vec<_> =
            self.candidate.all().rev().map(|one| one.container.resume().map(drop)).collect();
        resumed.into_iter().collect::<Result<(), _>>()?;

        if !self.attempt.settle.is_zero() {
            let network = self.source.machine.network()?;
            let name = self.candidate.container.instance().as_str();
            block_on(network.unblock_ingress(name, self.attempt.ip))?;
            block_on(network.release_to_instance(packets, name))?;
        }
        Ok(())
    }

    fn packet_buffer(&self) -> Result<IncomingBuffer> {
        Ok(self.source.machine.network()?.prepare_incoming(self.attempt.ip)?)
    }

    fn start_criu(&self) -> Result<PreparedDump> {
        let machine = &self.source.machine;
        let criu = machine.criu.as_ref().context("no working CRIU on this node; run deploy/setup-host.sh")?;
        for one in self.candidate.all() {
            // From here on, a lease renewal doesn't thaw the container.
            one.container.hold()?;
        }

        let sidecars: Vec<_> = self.candidate.sidecars.iter().map(|one| &one.spec).collect();
        Ok(PreparedDump::start(criu, &self.candidate.spec, &sidecars)?)
    }

    /// Returns the handshakes that were in progress when the task was cut off.
    fn isolate_network(&self, packets: &IncomingBuffer) -> Result<PendingSockets> {
        let network = self.source.machine.network()?;
        block_on(network.start_buffering_incoming(packets))?;
        block_on(network.block_ingress(self.candidate.container.instance().as_str()))?;

        pending_sockets(self.candidate.spec.init).context("failed to check for pending handshakes")
    }

    /// Lets tests fail the dump, or omit a page or volume writes, which `verify: contents` must detect.
    fn inject_faults(&self, remaining: &mut RemainingState) -> Result<()> {
        let machine = &self.source.machine;
        machine.failpoint_blocking("source-dumping")?;

        if let Some(memory) = &mut remaining.memory {
            memory.loses_page = machine.failpoint_blocking("source-tracking-pages").is_err();
        }
        if machine.failpoint_blocking("source-tracking-volumes").is_err() {
            remaining.trees.lose_volume_writes()?;
        }
        Ok(())
    }

    fn ensure_not_canceled(&self) -> Result<()> {
        ensure!(!self.attempt.cancel.is_cancelled(), "dump canceled");
        Ok(())
    }

    fn id(&self) -> &InstanceId {
        &self.candidate.member.instance
    }
}

impl TaskState {
    pub(super) fn because(self, cause: anyhow::Error) -> FreezeFailure {
        FreezeFailure { cause, task: Box::new(self) }
    }
}

fn send_memory(
    memory: Arc<Mutex<Option<MemorySender>>>,
    scans: Scans,
    postcopy_threshold_bytes: Option<u64>,
) -> JoinHandle<Result<u64>> {
    spawn_blocking(move || {
        let Some(memory) = &mut *memory.lock() else { return Ok(0) };
        memory.finish(scans, postcopy_threshold_bytes)?;
        Ok(memory.bytes())
    })
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}

/// Returns the total size of the files in a directory.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
}
