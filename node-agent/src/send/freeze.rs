//! Freezes a container and dumps it with CRIU, on a dedicated thread.
//!
//! ```text
//! CRIU starts --> [ frozen: buffer packets | scan dirty pages ] --> CRIU dumps          --> held --> commit or abort
//! (task runs)               (concurrently)                          (last pages and files
//!                                                                   are sent meanwhile)
//! ```

use super::Source;
use super::memory::{Memory, Scans};
use super::stream::Stream;
use super::subject::Subject;
use super::throttle::Throttle;
use super::trees::{SentTrees, Trees};
use crate::failpoint;
use crate::instance::{FreezePriority, Registry, forget_dump, lift_io_limits};
use agent_core::Event;
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::criu::Refused;
use container_checkpoint::dump::Phases;
use container_checkpoint::preflight::diag::{Handshakes, handshakes};
use container_checkpoint::{Carried, DumpHooks, Fate, Outcome, dump_together};
use container_network::Incoming;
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

/// A freeze that lasts this long is reported to the leader, which starts its deadline for frozen tasks. A
/// shorter freeze is reported only after the dump, because reporting takes time.
const TOLD_AFTER: Duration = Duration::from_millis(500);
/// Interval between warnings that CRIU still holds a container whose dump was canceled.
const REMINDER_PERIOD: Duration = Duration::from_secs(10);

/// The result that the dump thread sends once the dump is complete.
pub(super) struct Dumped {
    pub(super) phases: Phases,
    /// When the container was frozen, in Unix µs.
    pub(super) frozen_us: u64,
    /// When the container was frozen, on the monotonic clock.
    frozen_at: Instant,
    /// Total size of the CRIU images.
    pub(super) image_bytes: u64,
    /// Resolves once the remaining memory is sent, with the size of the memory that is not in the CRIU
    /// images.
    pub(super) memory: oneshot::Receiver<Result<u64>>,
    /// Bytes sent before the freeze.
    pub(super) sent_before: u64,
    /// The thread that sends the files during the dump.
    pub(super) trees: JoinHandle<Result<SentTrees>>,
    packets: Option<Incoming>,
}

/// Options for one attempt to freeze a container.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) ip: Ipv4Addr,
    /// How long before the freeze to start buffering incoming packets, so that the container can accept all
    /// pending connections.
    pub(super) settle: Duration,
    /// Whether an unread UDP datagram causes a retry.
    pub(super) strict: bool,
    /// Whether sockets that the task has closed must have sent all their data. CRIU doesn't see such sockets.
    pub(super) delivers: bool,
    /// Cancels the dump. CRIU is aborted at its next hook.
    pub(super) cancel: CancellationToken,
}

/// The state that remains to be sent when a container is frozen.
#[derive(Debug)]
pub(super) struct Left {
    /// The container's memory, or `None` if the CRIU images contain all of it.
    pub(super) memory: Option<Memory>,
    /// Set if post-copy is allowed. If more than this many bytes of memory remain, the target fetches them
    /// after the task resumes.
    pub(super) most_bytes: Option<u64>,
    pub(super) trees: Trees,
}

/// The result of the dump thread.
pub(crate) struct Ended {
    pub(crate) result: Result<Outcome>,
    /// Whether the container was left frozen.
    frozen: bool,
    /// Whether the failure was transient, so that the freeze can be retried.
    busy: bool,
    packets: Option<Incoming>,
    left: Option<Left>,
}

/// The resources held for a frozen container.
pub(super) struct Frozen {
    /// Packets buffered for the container since the freeze.
    pub(super) packets: Option<Incoming>,
    /// The CRIU process that still holds the container, if any: the channel for the final decision, and the
    /// dump thread.
    pub(super) dump: Option<(oneshot::Sender<Fate>, JoinHandle<Ended>)>,
    /// Timing of the freeze so far.
    pub(super) cost: Option<FreezeCost>,
    /// The container's frozen volumes. Dropping them thaws the filesystems; until then the container can
    /// neither run nor exit.
    pub(super) volumes: Vec<container_volume::Frozen>,
}

/// Timing of a freeze, used to estimate the next freeze time.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreezeCost {
    pub(super) since: Instant,
    /// Time spent only waiting for memory and files to be sent.
    pub(super) waited: Duration,
}

impl Registry<Frozen> {
    /// Adds to the time that a freeze has spent waiting for memory and files to be sent.
    pub(super) fn waited(&self, id: &InstanceId, waited: Duration) {
        if let Some(cost) = self.lock().get_mut(id).and_then(|frozen| frozen.cost.as_mut()) {
            cost.waited += waited;
        }
    }
}

impl std::fmt::Debug for Frozen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frozen").field("packets", &self.packets).finish_non_exhaustive()
    }
}

/// Why a dump failed, and the state that the container was left in.
pub(super) struct NotDumped {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// Set if the freeze can be retried: the buffered packets and the state that remains to be sent.
    pub(super) again: Option<(Option<Incoming>, Left)>,
}

/// Handle to a dump that is running on a dedicated thread.
pub(super) struct Dumping {
    froze: oneshot::Receiver<()>,
    cancel: CancellationToken,
    dumped: oneshot::Receiver<Dumped>,
    decide: oneshot::Sender<Fate>,
    thread: JoinHandle<Ended>,
}

impl Dumping {
    pub(super) fn begin(
        source: &Source,
        subject: &Subject,
        attempt: Attempt,
        left: Left,
        throttle: &Throttle,
        stream: &Stream,
    ) -> Result<Dumping> {
        let packets = source.machine.network()?.prepare_incoming(attempt.ip)?;
        let (tell, dumped) = oneshot::channel();
        let (decide, fate) = oneshot::channel();
        let (freezes, froze) = oneshot::channel();
        let cancel = attempt.cancel.clone();
        let thread = Thread {
            source: source.clone(),
            subject: subject.clone(),
            throttle: throttle.clone(),
            attempt,
            runtime: Handle::current(),
        };
        let poised = tokio::spawn(stream.clone().poise());
        let talk = Talk { freezes, tell, fate };
        let thread = tokio::task::spawn_blocking(move || thread.run(packets, left, poised, talk));
        Ok(Dumping { froze, cancel, dumped, decide, thread })
    }

    /// Waits until the dump is complete. A frozen container is registered with the source, so that it can
    /// later be killed or thawed.
    pub(super) async fn wait(mut self, source: &Source, id: &InstanceId) -> Result<Dumped, NotDumped> {
        let dumped = tokio::select! {
            biased;
            dumped = &mut self.dumped => dumped,
            // This arm only reports on the freeze and never completes.
            never = tell_on(self.froze, &self.cancel, source, id) => match never {},
        };
        match dumped {
            Ok(mut dumped) => {
                source.node.happened(id, Event::Froze).await;
                let frozen = Frozen {
                    packets: dumped.packets.take(),
                    dump: Some((self.decide, self.thread)),
                    cost: Some(FreezeCost { since: dumped.frozen_at, waited: Duration::ZERO }),
                    volumes: Vec::new(),
                };
                source.frozen.put(id, frozen);
                Ok(dumped)
            }
            Err(_) => {
                let ended = self.thread.await.ok();
                // Delete the images now, because the next step may need the space.
                forget_dump(&source.machine, id).await;
                Err(failed(source, id, ended))
            }
        }
    }
}

/// Reports a long freeze to the node's event loop. After cancellation, logs periodic warnings while CRIU is
/// stuck. CRIU is never killed, because it holds the task; it is aborted at its next hook and then releases
/// the task.
async fn tell_on(
    froze: oneshot::Receiver<()>,
    cancel: &CancellationToken,
    source: &Source,
    id: &InstanceId,
) -> Infallible {
    if froze.await.is_ok() {
        sleep(TOLD_AFTER).await;
        source.node.happened(id, Event::Froze).await;
    }
    cancel.cancelled().await;
    let began = Instant::now();
    loop {
        sleep(REMINDER_PERIOD).await;
        let waited = began.elapsed().as_secs();
        tracing::warn!(instance = %id, "CRIU still holds the container {waited} s after the dump was canceled; CRIU will be aborted at its next hook");
    }
}

fn failed(source: &Source, id: &InstanceId, ended: Option<Ended>) -> NotDumped {
    let Some(Ended { result, frozen, busy, packets, left }) = ended else {
        return NotDumped { cause: anyhow!("dump thread panicked"), frozen: true, again: None };
    };
    let cause = result.err().unwrap_or_else(|| anyhow!("the dump ended unexpectedly"));
    if let Some(left) = left.filter(|_| busy) {
        return NotDumped { cause, frozen, again: Some((packets, left)) };
    }
    if frozen {
        source.frozen.put(id, Frozen { packets, dump: None, cost: None, volumes: Vec::new() });
    }
    NotDumped { cause, frozen, again: None }
}

/// Channels between the dump thread and the async task that waits for it.
struct Talk {
    freezes: oneshot::Sender<()>,
    tell: oneshot::Sender<Dumped>,
    fate: oneshot::Receiver<Fate>,
}

/// The context of the dump thread.
struct Thread {
    source: Source,
    subject: Subject,
    throttle: Throttle,
    attempt: Attempt,
    runtime: Handle,
}

/// State shared between the dump's hooks and the code that runs after the dump.
#[derive(Default)]
struct Notes {
    frozen_us: Cell<u64>,
    frozen_at: Cell<Option<Instant>>,
    sent_before: Cell<u64>,
    busy: Cell<bool>,
    /// Whether CRIU is expected to skip the memory that the agent transfers.
    withholds: Cell<bool>,
    packets: RefCell<Option<Incoming>>,
    left: RefCell<Option<Left>>,
    memory: Cell<Option<oneshot::Receiver<Result<u64>>>>,
    /// Dropped when the dump thread exits. Until then, the memory sender thread keeps the dirty page trackers
    /// alive.
    working: Cell<Option<mpsc::Sender<Infallible>>>,
    trees: RefCell<Option<JoinHandle<Result<SentTrees>>>>,
    /// Dropped when CRIU has dumped the container.
    dumping: Cell<Option<mpsc::Sender<Infallible>>>,
}

impl Thread {
    fn run(&self, packets: Incoming, left: Left, poised: JoinHandle<Result<()>>, talk: Talk) -> Ended {
        let _priority =
            FreezePriority::new(&self.source.machine, &self.source.node, &self.subject.member.instance);
        let notes = Notes {
            packets: RefCell::new(Some(packets)),
            left: RefCell::new(Some(left)),
            ..Notes::default()
        };
        let Talk { freezes, tell, fate } = talk;
        let (mut freezes, mut talk) = (Some(freezes), Some((tell, fate)));
        let mut frozen = || {
            notes.frozen_us.set(unix_us());
            notes.frozen_at.set(Some(Instant::now()));
            // The send fails only if the receiver has stopped waiting.
            freezes.take().map(|freezes| freezes.send(()));
            refusable(self.frozen(&notes))
        };
        let mut held = |phases: &Phases| {
            // If no one is left to decide, the container stays frozen until a restarted agent decides.
            let Some(((tell, fate), dumped)) = talk.take().zip(self.dumped(&notes, *phases)) else {
                return Fate::Keep;
            };
            let _ = tell.send(dumped);
            fate.blocking_recv().unwrap_or(Fate::Keep)
        };
        let mut poised = Some(poised);
        // Check for new blockers on another thread while CRIU starts.
        let subject = self.subject.clone();
        let mut movable = self.runtime.spawn_blocking(move || subject.seems_movable());
        let mut ready = || refusable(self.ready(&notes, poised.take(), &mut movable));
        let result = self.dump(DumpHooks { ready: &mut ready, frozen: &mut frozen, held: &mut held });
        let frozen = notes.frozen_us.get() > 0;
        if !frozen && let Err(error) = self.undo(&notes) {
            let instance = self.subject.container.instance();
            tracing::warn!(%instance, "failed to resume container: {error:#}");
        }
        let busy = notes.busy.get();
        Ended { result, frozen, busy, packets: notes.packets.take(), left: notes.left.take() }
    }

    /// First hook, called when CRIU is ready to freeze the container. Waits until the target is ready too.
    fn ready(
        &self,
        notes: &Notes,
        poised: Option<JoinHandle<Result<()>>>,
        movable: &mut JoinHandle<bool>,
    ) -> Result<()> {
        poised.map_or(Ok(()), |poised| self.runtime.block_on(poised)?).context("the target failed to prepare for the freeze")?;
        let seems_movable = self.runtime.block_on(movable)?;
        self.ensure_wanted()?;
        // A task that is throttled by a CPU quota would take longer to freeze.
        self.throttle.lift()?;
        // A previous attempt may have restored the I/O limits.
        lift_io_limits(&self.source.machine, &self.subject.member.instance);
        if !seems_movable {
            self.subject.check_again()?;
        }
        if let Some(packets) = notes.packets.borrow().as_ref()
            && !self.attempt.settle.is_zero()
        {
            let network = self.source.machine.network()?;
            self.runtime.block_on(network.begin_incoming(packets))?;
            std::thread::sleep(self.attempt.settle);
        }
        Ok(())
    }

    fn ensure_wanted(&self) -> Result<()> {
        ensure!(!self.attempt.cancel.is_cancelled(), "dump canceled");
        Ok(())
    }

    /// Cleans up after an attempt that never froze the container: releases the hold on its freezer and
    /// delivers its buffered packets.
    fn undo(&self, notes: &Notes) -> Result<()> {
        // Resume all containers before checking for errors: an exited sidecar must not keep the others
        // frozen.
        let resumed: Vec<_> = self.subject.all().rev().map(|one| one.container.resume().map(drop)).collect();
        resumed.into_iter().collect::<Result<(), _>>()?;
        let Some(packets) = notes.packets.take().filter(|_| !self.attempt.settle.is_zero()) else {
            return Ok(());
        };
        let (network, name) = (self.source.machine.network()?, self.subject.container.instance().as_str());
        self.runtime.block_on(async {
            network.lower_shield(name, self.attempt.ip).await?;
            network.release_to_instance(packets, name).await?;
            Ok(())
        })
    }

    fn dump<'a>(&'a self, hooks: DumpHooks<'a>) -> Result<Outcome> {
        let criu = self.source.machine.criu.as_ref();
        let criu = criu.context("no working CRIU on this node; run deploy/setup-host.sh")?;
        // From here on, a lease renewal doesn't thaw the container.
        self.subject.all().try_for_each(|one| one.container.hold().map(drop))?;
        let others: Vec<_> = self.subject.companions.iter().map(|one| &one.spec).collect();
        Ok(dump_together(criu, &self.subject.spec, &others, hooks)?)
    }

    /// Second hook, called right after the container is frozen. Isolates the container from the network and
    /// concurrently scans for dirty pages.
    fn frozen(&self, notes: &Notes) -> Result<Carried> {
        let mut left = notes.left.borrow_mut();
        notes.sent_before.set(left.as_ref().map_or(0, |left| left.trees.sent_bytes()));
        let memory = left.as_mut().and_then(|left| left.memory.as_mut());
        let packets = notes.packets.borrow();
        let packets = packets.as_ref();
        let (waiting, last) = std::thread::scope(|scope| {
            // Scan on the new thread, because the scan is CPU-bound. This thread mostly waits for the kernel.
            let looking = scope.spawn(move || memory.map(Memory::last_look).transpose());
            let waiting = self.cut_off(packets);
            let last = looking.join().map_err(|_| anyhow!("worker thread panicked"))?;
            anyhow::Ok((waiting?, last?.unwrap_or_default()))
        })?;
        let busy = !waiting.is_empty()
            || (self.attempt.strict && waiting.unread > 0)
            || (self.attempt.delivers && waiting.unsent > 0);
        notes.busy.set(busy);
        ensure!(!busy, "{waiting}");
        notes.busy.set(self.subject.is_connected_within()?);
        ensure!(!notes.busy.get(), "a Unix socket connects two containers of the task: use TCP on localhost");
        self.subject.check_frozen().inspect_err(|_| notes.busy.set(true))?;
        if let Some(blocker) = self.subject.open_twice()? {
            return Err(anyhow!("{blocker}"));
        }
        let node = &self.source.machine.config.name;
        self.runtime.block_on(failpoint::reach(node, "source-dumping"))?;
        self.ensure_wanted()?;
        let carried: Carried = last
            .iter()
            .flat_map(|scan| &scan.processes)
            .map(|found| (found.pid, found.mappings.clone()))
            .collect();
        notes.withholds.set(!carried.is_empty());
        if let Some(mut left) = left.take() {
            self.inject_losses(&mut left)?;
            let Left { trees, memory, most_bytes } = left;
            self.send_memory(notes, memory, last, most_bytes);
            let (dumping, ended) = mpsc::channel();
            notes.dumping.set(Some(dumping));
            *notes.trees.borrow_mut() = Some(self.runtime.spawn_blocking(move || trees.finish(&ended)));
        }
        Ok(carried)
    }

    /// Lets tests drop writes without the dirty trackers noticing, to show that `verify: contents` detects
    /// the loss.
    fn inject_losses(&self, left: &mut Left) -> Result<()> {
        let fails =
            |point| self.runtime.block_on(failpoint::reach(&self.source.machine.config.name, point)).is_err();
        left.memory.iter_mut().for_each(|memory| memory.loses_page = fails("source-tracking-pages"));
        if fails("source-tracking-volumes") { left.trees.lose_volume_writes() } else { Ok(()) }
    }

    /// Sends the remaining memory on another thread.
    fn send_memory(&self, notes: &Notes, memory: Option<Memory>, last: Scans, most_bytes: Option<u64>) {
        let (tell, sent) = oneshot::channel();
        let (working, ended) = mpsc::channel::<Infallible>();
        notes.memory.set(Some(sent));
        notes.working.set(Some(working));
        self.runtime.spawn_blocking(move || {
            let Some(mut memory) = memory else { return drop(tell.send(Ok(0))) };
            let sent = memory.finish(last, most_bytes).map(|()| memory.bytes());
            // The send fails only if the dump has failed.
            let _ = tell.send(sent);
            // Drop the trackers only after the dump thread exits: removing write protection page by page is
            // slow, and must not delay anything.
            let _ended = ended.recv();
        });
    }

    /// Isolates the container from the network. Returns the connection handshakes that were in progress at
    /// that moment.
    fn cut_off(&self, packets: Option<&Incoming>) -> Result<Handshakes> {
        let network = self.source.machine.network()?;
        self.runtime.block_on(async {
            if let Some(packets) = packets {
                network.begin_incoming(packets).await?;
            }
            anyhow::Ok(network.raise_shield(self.subject.container.instance().as_str()).await?)
        })?;
        handshakes(self.subject.spec.init).context("failed to check for pending handshakes")
    }

    fn dumped(&self, notes: &Notes, phases: Phases) -> Option<Dumped> {
        drop(notes.dumping.take());
        if notes.withholds.get() && !phases.withheld {
            let instance = self.subject.container.instance();
            tracing::warn!(%instance, "CRIU dumped all memory again, which lengthens the freeze; check that the kernel has CONFIG_FANOTIFY_ACCESS_PERMISSIONS");
        }
        Some(Dumped {
            phases,
            frozen_us: notes.frozen_us.get(),
            frozen_at: notes.frozen_at.get()?,
            image_bytes: self.subject.all().map(|one| size(&one.spec.images)).sum(),
            memory: notes.memory.take()?,
            sent_before: notes.sent_before.get(),
            trees: notes.trees.take()?,
            packets: notes.packets.take(),
        })
    }
}

/// Converts a hook's error into a refusal for CRIU.
fn refusable<T>(result: Result<T>) -> Result<T, Refused> {
    result.map_err(|error| Refused::because(format!("{error:#}")))
}

/// Returns the total size of the files in a directory.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
}
