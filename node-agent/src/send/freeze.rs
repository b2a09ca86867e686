//! Freezes a container and has CRIU dump it, on a thread of its own.
//!
//! ```text
//! CRIU starts --> [ frozen: packets held | what has changed? ] --> CRIU dumps         --> held --> (the log decides)
//!     runs             both at once, stopped from here on         last pages and files
//!                                                                 are sent meanwhile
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

/// After this time the leader is told of a freeze that still goes on, so that its deadline for frozen tasks counts. A
/// shorter freeze is told when the dump is complete, because telling takes time.
const TOLD_AFTER: Duration = Duration::from_millis(500);
/// How often the log says that CRIU still holds a container of which nobody wants a dump any more.
const REMINDER_PERIOD: Duration = Duration::from_secs(10);

/// What the dump's thread says when the dump is complete.
pub(super) struct Dumped {
    pub(super) phases: Phases,
    /// When the container was frozen, in Unix µs.
    pub(super) frozen_us: u64,
    /// That moment by the clock that never jumps.
    frozen_at: Instant,
    /// The size of CRIU's images in bytes.
    pub(super) image_bytes: u64,
    /// Comes when the rest of the memory has been sent: how many bytes of memory the container has beside those images.
    pub(super) memory: oneshot::Receiver<Result<u64>>,
    /// How many bytes had been sent before the freeze.
    pub(super) sent_before: u64,
    /// The thread that sends the files meanwhile.
    pub(super) trees: JoinHandle<Result<SentTrees>>,
    packets: Option<Incoming>,
}

/// How to go about one attempt to freeze a container.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    /// The task's address.
    pub(super) ip: Ipv4Addr,
    /// How long before the freeze new packets are kept back, so that the container has accepted all connections by
    /// then.
    pub(super) settle: Duration,
    /// Whether a datagram that the container hasn't read is a reason to try again.
    pub(super) strict: bool,
    /// Whether connections that the task has closed must have sent all their data. CRIU doesn't see them.
    pub(super) delivers: bool,
    /// Cancelled when nobody wants the dump any more. CRIU is told that when it asks next.
    pub(super) cancel: CancellationToken,
}

/// What is left to send when a container is frozen.
#[derive(Debug)]
pub(super) struct Left {
    /// The container's memory. `None` means that CRIU's images have all of it.
    pub(super) memory: Option<Memory>,
    /// Set if a post-copy is allowed: if more than so many bytes of memory are left, the target fetches them when the
    /// task runs there.
    pub(super) most_bytes: Option<u64>,
    pub(super) trees: Trees,
}

/// How the dump's thread has ended.
pub(crate) struct Ended {
    pub(crate) result: Result<Outcome>,
    /// Whether the container was left frozen.
    frozen: bool,
    /// Whether the freeze only came at a bad moment, and can be tried again.
    busy: bool,
    packets: Option<Incoming>,
    left: Option<Left>,
}

/// A frozen container, and what is kept for it.
pub(super) struct Frozen {
    /// The packets that were sent to it since.
    pub(super) packets: Option<Incoming>,
    /// The CRIU that still holds it, if there is one: how to tell it what becomes of the container, and its thread.
    pub(super) dump: Option<(oneshot::Sender<Fate>, JoinHandle<Ended>)>,
    /// What the freeze has cost so far.
    pub(super) cost: Option<FreezeCost>,
    /// Its volumes. Dropping them lets everybody write to them again: nothing of the container can run or end before that.
    pub(super) volumes: Vec<container_volume::Frozen>,
}

/// What a freeze costs. The next estimate is made from it.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreezeCost {
    pub(super) since: Instant,
    /// How long everything else has waited for memory and files to be sent.
    pub(super) waited: Duration,
}

impl Registry<Frozen> {
    /// Notes how long everything else has waited for memory and files to be sent.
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

/// Why there is no dump, and how the container was left.
pub(super) struct NotDumped {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// Set if the freeze can be tried again: the packets that were kept, and what is left to send.
    pub(super) again: Option<(Option<Incoming>, Left)>,
}

/// A dump that is under way on a thread of its own.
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

    /// Waits until the dump is complete. A container that is frozen is registered in the source, so that it can be
    /// killed or thawed.
    pub(super) async fn wait(mut self, source: &Source, id: &InstanceId) -> Result<Dumped, NotDumped> {
        let dumped = tokio::select! {
            biased;
            dumped = &mut self.dumped => dumped,
            // This arm only tells others about the freeze. It never ends.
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
                // At once, because the next step may need the room.
                forget_dump(&source.machine, id).await;
                Err(failed(source, id, ended))
            }
        }
    }
}

/// Tells the node task of a freeze that takes long. Once nobody wants the dump any more, it reminds the log of a CRIU
/// that doesn't go on. CRIU isn't killed, because it holds the task. When it asks next, it is refused, and lets go.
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
        tracing::warn!(instance = %id, "CRIU still holds the container, though nobody wants the dump any more; it is refused when it asks next ({waited} s so far)");
    }
}

fn failed(source: &Source, id: &InstanceId, ended: Option<Ended>) -> NotDumped {
    let Some(Ended { result, frozen, busy, packets, left }) = ended else {
        return NotDumped { cause: anyhow!("the dump's thread panicked"), frozen: true, again: None };
    };
    let cause = result.err().unwrap_or_else(|| anyhow!("the dump ended too early"));
    if let Some(left) = left.filter(|_| busy) {
        return NotDumped { cause, frozen, again: Some((packets, left)) };
    }
    if frozen {
        source.frozen.put(id, Frozen { packets, dump: None, cost: None, volumes: Vec::new() });
    }
    NotDumped { cause, frozen, again: None }
}

/// The channels between the dump's thread and the task that waits for it.
struct Talk {
    freezes: oneshot::Sender<()>,
    tell: oneshot::Sender<Dumped>,
    fate: oneshot::Receiver<Fate>,
}

/// What the dump's thread works with.
struct Thread {
    source: Source,
    subject: Subject,
    throttle: Throttle,
    attempt: Attempt,
    runtime: Handle,
}

/// What the hooks of the dump leave for each other and for the end.
#[derive(Default)]
struct Notes {
    frozen_us: Cell<u64>,
    frozen_at: Cell<Option<Instant>>,
    sent_before: Cell<u64>,
    busy: Cell<bool>,
    /// Whether CRIU is to leave memory out.
    withholds: Cell<bool>,
    packets: RefCell<Option<Incoming>>,
    left: RefCell<Option<Left>>,
    memory: Cell<Option<oneshot::Receiver<Result<u64>>>>,
    /// Dropped when this thread ends. Until then another thread keeps the memory.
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
            // If nobody listens any more, nobody needs to know.
            freezes.take().map(|freezes| freezes.send(()));
            refusable(self.frozen(&notes))
        };
        let mut held = |phases: &Phases| {
            // If nobody is left to decide, the container stays frozen until another agent does.
            let Some(((tell, fate), dumped)) = talk.take().zip(self.dumped(&notes, *phases)) else {
                return Fate::Keep;
            };
            let _ = tell.send(dumped);
            fate.blocking_recv().unwrap_or(Fate::Keep)
        };
        let mut poised = Some(poised);
        // Another thread looks for new obstacles while CRIU starts.
        let subject = self.subject.clone();
        let mut movable = self.runtime.spawn_blocking(move || subject.seems_movable());
        let mut ready = || refusable(self.ready(&notes, poised.take(), &mut movable));
        let result = self.dump(DumpHooks { ready: &mut ready, frozen: &mut frozen, held: &mut held });
        let frozen = notes.frozen_us.get() > 0;
        if !frozen && let Err(error) = self.undo(&notes) {
            let instance = self.subject.container.instance();
            tracing::warn!(%instance, "let the container go on: {error:#}");
        }
        let busy = notes.busy.get();
        Ended { result, frozen, busy, packets: notes.packets.take(), left: notes.left.take() }
    }

    /// The first hook: CRIU is ready to freeze the container. This waits until the target is ready, too.
    fn ready(
        &self,
        notes: &Notes,
        poised: Option<JoinHandle<Result<()>>>,
        movable: &mut JoinHandle<bool>,
    ) -> Result<()> {
        poised.map_or(Ok(()), |poised| self.runtime.block_on(poised)?).context("the target")?;
        let seems_movable = self.runtime.block_on(movable)?;
        self.ensure_wanted()?;
        // A task that is slowed down by a quota would take longer to freeze.
        self.throttle.lift()?;
        // An earlier attempt has put them back.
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
        ensure!(!self.attempt.cancel.is_cancelled(), "no longer wanted");
        Ok(())
    }

    /// Gives a container that wasn't frozen its freezer and its packets back.
    fn undo(&self, notes: &Notes) -> Result<()> {
        // A companion that has ended must not keep the others frozen.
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
        let criu = criu.context("this node has no CRIU that works; run deploy/setup-host.sh")?;
        // From now on a new lease doesn't thaw the container.
        self.subject.all().try_for_each(|one| one.container.hold().map(drop))?;
        let others: Vec<_> = self.subject.companions.iter().map(|one| &one.spec).collect();
        Ok(dump_together(criu, &self.subject.spec, &others, hooks)?)
    }

    /// The second hook: the container has just been frozen. It is cut off from the network, and at the same time the
    /// kernel says what has changed in its memory.
    fn frozen(&self, notes: &Notes) -> Result<Carried> {
        let mut left = notes.left.borrow_mut();
        notes.sent_before.set(left.as_ref().map_or(0, |left| left.trees.sent_bytes()));
        let memory = left.as_mut().and_then(|left| left.memory.as_mut());
        let packets = notes.packets.borrow();
        let packets = packets.as_ref();
        let (waiting, last) = std::thread::scope(|scope| {
            // The new thread gets the memory, because it needs the processor all the time. This one mostly waits for
            // the kernel.
            let looking = scope.spawn(move || memory.map(Memory::last_look).transpose());
            let waiting = self.cut_off(packets);
            let last = looking.join().map_err(|_| anyhow!("a worker panicked"))?;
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

    /// Lets tests lose data behind the trackers' backs, to show that `verify: contents` notices.
    fn inject_losses(&self, left: &mut Left) -> Result<()> {
        let fails =
            |point| self.runtime.block_on(failpoint::reach(&self.source.machine.config.name, point)).is_err();
        left.memory.iter_mut().for_each(|memory| memory.loses_page = fails("source-tracking-pages"));
        if fails("source-tracking-volumes") { left.trees.lose_volume_writes() } else { Ok(()) }
    }

    /// Has another thread send the rest of the memory.
    fn send_memory(&self, notes: &Notes, memory: Option<Memory>, last: Scans, most_bytes: Option<u64>) {
        let (tell, sent) = oneshot::channel();
        let (working, ended) = mpsc::channel::<Infallible>();
        notes.memory.set(Some(sent));
        notes.working.set(Some(working));
        self.runtime.spawn_blocking(move || {
            let Some(mut memory) = memory else { return drop(tell.send(Ok(0))) };
            let sent = memory.finish(last, most_bytes).map(|()| memory.bytes());
            // If the dump has failed, nobody needs to know.
            let _ = tell.send(sent);
            // To let go of the memory takes long, because its pages lose their protection one by one, and nobody should wait
            // for that.
            let _ended = ended.recv();
        });
    }

    /// Cuts the container off from the network. Returns which connections were half made at that moment.
    fn cut_off(&self, packets: Option<&Incoming>) -> Result<Handshakes> {
        let network = self.source.machine.network()?;
        self.runtime.block_on(async {
            if let Some(packets) = packets {
                network.begin_incoming(packets).await?;
            }
            anyhow::Ok(network.raise_shield(self.subject.container.instance().as_str()).await?)
        })?;
        handshakes(self.subject.spec.init).context("look for handshakes")
    }

    fn dumped(&self, notes: &Notes, phases: Phases) -> Option<Dumped> {
        drop(notes.dumping.take());
        if notes.withholds.get() && !phases.withheld {
            let instance = self.subject.container.instance();
            tracing::warn!(%instance, "CRIU has saved all memory once more, which takes long; has the kernel CONFIG_FANOTIFY_ACCESS_PERMISSIONS?");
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

/// Turns a hook's result into its answer to CRIU.
fn refusable<T>(result: Result<T>) -> Result<T, Refused> {
    result.map_err(|error| Refused::because(format!("{error:#}")))
}

/// Adds up the sizes of the files in a directory.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
}
