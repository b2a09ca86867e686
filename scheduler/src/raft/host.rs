//! The Raft host: the thread that owns a replica, its log and its clock.
//!
//! ```text
//! inbox, links, clock --> replica --> effects: send early, persist, send, respond
//! ```
//!
//! Each iteration takes a batch of queued inputs, so that one fsync persists many commands. The replica is
//! behind a lock only so that other threads can read its state. An iteration holds the lock until its writes
//! are durable, so readers never see state that a crash could roll back.

use super::log::{Log, LogError};
use super::ring::Ring;
use super::snapshot_file::Staged;
use super::transport::{LinkEvent, Outgoing, Transport};
use dray_linux::clock::unix_ms;
use dray_model::ClusterId;
use parking_lot::{Mutex, RwLock};
use scheduler_core::replica::{
    self, Draft, Effects, Envelope, Fatal, Finished, Founding, NotTaken, StartError, StepError, Ticket,
    Unanswered,
};
use scheduler_core::{Clock, Command, Concerned, Level, Refusal, Replica, Reply, State};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::MissedTickBehavior;

/// Capacity of the Raft host's input queue.
const INBOX: usize = 8192;
/// Maximum number of inputs processed per iteration of the host loop.
const ROUND: usize = 1024;

/// The outcome of a command that was committed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The state machine's reply or rejection.
    pub result: Result<Reply, Refusal>,
    /// The command's index in the Raft log.
    pub index: u64,
}

/// The reason why a Raft replica didn't serve a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotServed {
    /// The replica is not the leader, or not ready to lead yet. The request had no effect.
    #[error("not the leader")]
    NotLeader,
    /// The replica lost leadership. The request may or may not have taken effect.
    #[error("leadership was lost before the request completed")]
    Unknown,
    /// Too many requests are in flight. The request had no effect.
    #[error("too many requests in flight")]
    Overloaded,
    /// The request needs a newer cluster version, and had no effect.
    #[error("requires cluster version {needs}, but the cluster is at version {level}")]
    Early {
        /// The cluster version that the request requires.
        needs: Level,
        /// The current cluster version.
        level: Level,
    },
    /// The command failed to encode, which is a bug.
    #[error("{0}")]
    Malformed(String),
}

/// A replica's view of the Raft leadership and term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    /// The ID of the last known leader.
    pub leader: Option<u64>,
    /// Whether this replica is the leader and has applied all previously committed entries.
    pub leads: bool,
    /// The current Raft term.
    pub term: u64,
}

/// A fatal error that stops the Raft host and the scheduler process.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The replica hit a fatal error.
    #[error(transparent)]
    Replica(#[from] Fatal),
    /// Writing the Raft log or a snapshot failed.
    #[error("failed to persist the Raft log")]
    Log(#[from] LogError),
    /// The replica's data can no longer be trusted and was quarantined.
    #[error(transparent)]
    Quarantined(LogError),
    /// A thread or runtime for the replica failed to start.
    #[error("failed to start the Raft replica thread")]
    Start(#[source] std::io::Error),
}

enum Input {
    Propose(Box<Command>, oneshot::Sender<Result<Applied, NotServed>>),
    Read(oneshot::Sender<Result<u64, NotServed>>),
    Step(Vec<u8>),
    Transfer(u64),
    Found(Founding, oneshot::Sender<Result<(), StartError>>),
}

/// State shared between the host thread and its handles.
struct Shared {
    replica: RwLock<(Replica, Ring)>,
    clock: Mutex<Clock>,
    started: Instant,
    standing: watch::Sender<Standing>,
    applied: watch::Sender<u64>,
    /// The nodes affected by the entries applied since the last [`Handle::take_concerned`].
    concerned: Mutex<Concerned>,
}

impl Shared {
    fn now_ms(&self, state: &State) -> u64 {
        let run_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.clock.lock().now_ms(unix_ms(), run_ms, state.clock_ms())
    }
}

/// A handle for sending requests to the Raft host and reading its state. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    inbox: mpsc::Sender<Input>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftHandle").field("status", &self.standing()).finish_non_exhaustive()
    }
}

/// The components that a Raft host is started with.
pub struct Parts {
    /// The replica, initialized from the recovered log.
    pub replica: Replica,
    /// The durable Raft log.
    pub log: Log,
    /// The transport to the other schedulers.
    pub transport: Transport,
    /// Delivery events from the transport.
    pub links: mpsc::UnboundedReceiver<LinkEvent>,
    /// The Raft tick interval.
    pub tick: Duration,
}

/// Starts a Raft host on its own thread. The returned receiver gets the host's fatal error, or nothing if the
/// host stops because the last handle was dropped.
///
/// # Errors
/// Fails if the thread or its runtime can't be created.
pub fn start(parts: Parts) -> Result<(Handle, oneshot::Receiver<HostError>), HostError> {
    let applied = parts.replica.state().applied();
    let (inbox, inputs) = mpsc::channel(INBOX);
    let shared = Arc::new(Shared {
        replica: RwLock::new((parts.replica, Ring::new(applied))),
        clock: Mutex::default(),
        started: Instant::now(),
        standing: watch::Sender::new(Standing::default()),
        applied: watch::Sender::new(applied),
        concerned: Mutex::default(),
    });
    let (drafts, drafted) = mpsc::channel(1);
    let mut host = Host {
        shared: shared.clone(),
        drafts,
        log: parts.log,
        transport: parts.transport,
        proposals: HashMap::new(),
        reads: HashMap::new(),
        founded: Vec::new(),
        other_cluster: None,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.map_err(HostError::Start)?;
    let (failed, failure) = oneshot::channel();
    let run = move || {
        if let Err(error) = runtime.block_on(host.run(inputs, parts.links, drafted, parts.tick)) {
            // Ignore a dropped receiver: nobody is left to report to.
            let _ = failed.send(host.quarantine_for(error));
        }
    };
    std::thread::Builder::new().name("replica".into()).spawn(run).map_err(HostError::Start)?;
    Ok((Handle { inbox, shared }, failure))
}

impl Handle {
    /// Proposes a command, stamped with the leader's clock, and waits until the command is applied.
    ///
    /// # Errors
    /// [`NotServed::Unknown`] means that the command may have been applied.
    pub async fn propose(&self, command: Command) -> Result<Applied, NotServed> {
        let (answer, answered) = oneshot::channel();
        self.inbox.send(Input::Propose(command.into(), answer)).await.map_err(|_| NotServed::NotLeader)?;
        answered.await.unwrap_or(Err(NotServed::Unknown))
    }

    /// Confirms this replica's leadership with a quorum and returns the read index. A reader that has applied
    /// the index sees all writes acknowledged before the call.
    ///
    /// # Errors
    /// Fails if this replica is not the leader.
    pub async fn read_index(&self) -> Result<u64, NotServed> {
        let (answer, answered) = oneshot::channel();
        self.inbox.send(Input::Read(answer)).await.map_err(|_| NotServed::NotLeader)?;
        answered.await.unwrap_or(Err(NotServed::Unknown))
    }

    /// Delivers a Raft message from another voter to the replica.
    pub async fn step(&self, message: Vec<u8>) {
        // Drop the message if the host has stopped.
        let _ = self.inbox.send(Input::Step(message)).await;
    }

    /// Durably initializes an empty replica as a voter of a new cluster. Returns `None` if the host has
    /// stopped.
    pub async fn found(&self, founding: Founding) -> Option<Result<(), StartError>> {
        let (answer, answered) = oneshot::channel();
        self.inbox.send(Input::Found(founding, answer)).await.ok()?;
        answered.await.ok()
    }

    /// Returns the replica's configuration.
    pub fn config(&self) -> replica::Config {
        self.shared.replica.read().0.config().clone()
    }

    /// Returns the ID of this scheduler's cluster, or `None` if its data directory is empty.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view(|state| state.identity().cluster())
    }

    /// Requests a leadership transfer to another voter.
    pub async fn transfer_leader(&self, to: u64) {
        let _ = self.inbox.send(Input::Transfer(to)).await;
    }

    /// Returns the leader's clock in milliseconds, which is never earlier than the clock in `state`.
    pub fn now_ms(&self, state: &State) -> u64 {
        self.shared.now_ms(state)
    }

    /// Reads the local state under a lock. Keep `look` short: it blocks the Raft host.
    pub fn view<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(self.shared.replica.read().0.state())
    }

    /// Reads the local state and the ring of recent changes under one lock.
    pub fn view_with_ring<T>(&self, look: impl FnOnce(&State, &Ring) -> T) -> T {
        let shared = self.shared.replica.read();
        look(shared.0.state(), &shared.1)
    }

    /// Returns the replica's current Raft status.
    pub fn standing(&self) -> Standing {
        *self.shared.standing.borrow()
    }

    /// Subscribes to changes of the replica's Raft status.
    pub fn subscribe_standing(&self) -> watch::Receiver<Standing> {
        self.shared.standing.subscribe()
    }

    /// Subscribes to the index of the last applied entry.
    pub fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    /// Takes the set of nodes affected by the entries applied since the last call.
    pub fn take_concerned(&self) -> Concerned {
        std::mem::take(&mut *self.shared.concerned.lock())
    }

    /// Waits until this replica has applied the entry at `index`.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.shared.applied.subscribe();
        // The sender lives as long as this handle.
        let _ = applied.wait_for(|applied| *applied >= index).await;
    }
}

/// The result of writing a snapshot on the snapshot thread.
type Drafted = Result<(Finished, Staged), HostError>;

struct Host {
    shared: Arc<Shared>,
    drafts: mpsc::Sender<Drafted>,
    log: Log,
    transport: Transport,
    proposals: HashMap<Ticket, oneshot::Sender<Result<Applied, NotServed>>>,
    reads: HashMap<Ticket, Vec<oneshot::Sender<Result<u64, NotServed>>>>,
    /// Callers of [`Handle::found`] that are waiting for the bootstrap to be persisted.
    founded: Vec<oneshot::Sender<Result<(), StartError>>>,
    /// The last foreign cluster ID that a warning was logged for.
    other_cluster: Option<ClusterId>,
}

impl Host {
    async fn run(
        &mut self,
        mut inputs: mpsc::Receiver<Input>,
        mut links: mpsc::UnboundedReceiver<LinkEvent>,
        mut drafted: mpsc::Receiver<Drafted>,
        tick: Duration,
    ) -> Result<(), HostError> {
        let mut clock = tokio::time::interval(tick);
        // Don't catch up on missed ticks: a local stall says nothing about the peers and must not trigger an
        // election.
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut round = Vec::with_capacity(ROUND);
        let mut has_more = false;
        loop {
            // Cancel safe: each arm either only waits, or returns everything that it takes.
            tokio::select! {
                taken = inputs.recv_many(&mut round, ROUND) => match taken {
                    0 => return Ok(()),
                    _ => self.take(round.drain(..)),
                },
                Some(draft) = drafted.recv() => self.finish_snapshot(draft?)?,
                Some(event) = links.recv() => note(&mut self.shared.replica.write().0, event),
                _ = clock.tick() => self.shared.replica.write().0.tick(),
                // Yield between turns to process ticks and peer messages. Otherwise followers would miss a
                // busy leader's heartbeats.
                () = yield_now(), if has_more => {}
            }
            let effects = self.turn()?;
            self.founded.drain(..).for_each(|answer| drop(answer.send(Ok(()))));
            has_more = effects.is_some();
            effects.into_iter().for_each(|effects| self.answer(effects));
            self.publish();
        }
    }

    fn take(&mut self, round: impl Iterator<Item = Input>) {
        let shared = self.shared.clone();
        let replica = &mut shared.replica.write().0;
        let mut readers = Vec::new();
        for input in round {
            match input {
                Input::Propose(command, answer) => {
                    let now_ms = shared.now_ms(replica.state());
                    self.propose(replica, &Command { now_ms, ..*command }, answer);
                }
                Input::Read(answer) => readers.push(answer),
                Input::Transfer(to) => replica.transfer_leader(to),
                Input::Step(message) => self.step(replica, &message),
                Input::Found(founding, answer) => match replica.found(&founding) {
                    Ok(()) => self.founded.push(answer),
                    Err(error) => drop(answer.send(Err(error))),
                },
            }
        }
        if !readers.is_empty() {
            self.read(replica, readers);
        }
    }

    fn step(&mut self, replica: &mut Replica, message: &[u8]) {
        match replica.step(message) {
            Ok(()) => {}
            Err(error @ StepError::OtherCluster { theirs, .. }) if self.other_cluster != Some(theirs) => {
                self.other_cluster = Some(theirs);
                tracing::warn!("{error}; see docs/recovery.md");
            }
            Err(error) => tracing::debug!(%error, "ignoring Raft message from another scheduler"),
        }
    }

    fn quarantine_for(&self, error: HostError) -> HostError {
        match error {
            HostError::Replica(fatal) if fatal.needs_quarantine() => {
                HostError::Quarantined(self.log.quarantine(fatal.to_string()))
            }
            other => other,
        }
    }

    fn propose(
        &mut self,
        replica: &mut Replica,
        command: &Command,
        answer: oneshot::Sender<Result<Applied, NotServed>>,
    ) {
        match replica.propose(command) {
            Ok(ticket) => {
                self.proposals.insert(ticket, answer);
            }
            // Here and below, the caller may have stopped waiting, which is harmless.
            Err(refused) => drop(answer.send(Err(not_served(refused)))),
        }
    }

    /// Requests one read index for all `readers`, so that they share one quorum round trip.
    fn read(&mut self, replica: &mut Replica, readers: Vec<oneshot::Sender<Result<u64, NotServed>>>) {
        match replica.read_index() {
            Ok(ticket) => {
                self.reads.insert(ticket, readers);
            }
            Err(refused) => {
                let refused = not_served(refused);
                for reader in readers {
                    let _ = reader.send(Err(refused.clone()));
                }
            }
        }
    }

    /// Processes the replica's pending effects: persists state and sends messages. Holds the lock throughout,
    /// so readers never see unpersisted state.
    fn turn(&mut self) -> Result<Option<Effects>, HostError> {
        let parts = self.shared.clone();
        let shared = &mut *parts.replica.write();
        let Some(mut effects) = shared.0.ready()? else { return Ok(None) };
        self.send(std::mem::take(&mut effects.early), &mut shared.0);
        if !effects.persist.is_empty() {
            self.log.save(std::mem::take(&mut effects.persist))?;
        }
        // This must follow the save, which may remove all other snapshot files.
        if let Some(draft) = effects.draft.take() {
            self.write_down(draft)?;
        }
        if effects.restored {
            shared.1 = Ring::new(shared.0.state().applied());
            parts.concerned.lock().merge(Concerned::everyone());
        }
        for applied in std::mem::take(&mut effects.applied) {
            shared.1.push(applied.index, applied.changes);
            parts.concerned.lock().merge(applied.concerned);
        }
        self.send(std::mem::take(&mut effects.messages), &mut shared.0);
        Ok(Some(effects))
    }

    /// Writes a snapshot on a separate thread, so that appends and heartbeats continue meanwhile.
    fn write_down(&self, draft: Draft) -> Result<(), HostError> {
        let (directory, drafts) = (self.log.directory().to_owned(), self.drafts.clone());
        let write = move || {
            let written = || {
                let finished = draft.finish().map_err(Fatal::from)?;
                let staged = Staged::write(&directory, &finished.bytes).map_err(LogError::from)?;
                Ok((finished, staged))
            };
            // Drop the snapshot if the host has stopped.
            let _ = drafts.blocking_send(written());
        };
        std::thread::Builder::new().name("snapshot".into()).spawn(write).map_err(HostError::Start)?;
        Ok(())
    }

    fn finish_snapshot(&mut self, (finished, staged): (Finished, Staged)) -> Result<(), HostError> {
        self.log.take_staged(staged);
        Ok(self.shared.replica.write().0.finish_snapshot(finished)?)
    }

    fn send(&self, messages: Vec<Envelope>, replica: &mut Replica) {
        for message in messages {
            let message = Outgoing { to: message.to, bytes: message.bytes, is_snapshot: message.snapshot };
            if let Some(lost) = self.transport.send(message) {
                note(replica, lost);
            }
        }
    }

    fn answer(&mut self, effects: Effects) {
        for answer in effects.answers {
            let Some(waiting) = self.proposals.remove(&answer.ticket) else { continue };
            let result = answer.result.map(|done| Applied { result: done.result, index: done.index });
            let _ = waiting.send(result.map_err(unanswered));
        }
        for read in effects.reads {
            for waiting in self.reads.remove(&read.ticket).unwrap_or_default() {
                let _ = waiting.send(read.index.map_err(unanswered));
            }
        }
    }

    fn publish(&self) {
        let (standing, applied) = {
            let replica = &self.shared.replica.read().0;
            let standing =
                Standing { leader: replica.leader(), leads: replica.leads(), term: replica.term() };
            (standing, replica.state().applied())
        };
        self.shared.applied.send_if_modified(|published| std::mem::replace(published, applied) != applied);
        self.shared.standing.send_if_modified(|published| std::mem::replace(published, standing) != standing);
    }
}

fn note(replica: &mut Replica, event: LinkEvent) {
    match event {
        LinkEvent::Unreachable(id) => replica.unreachable(id),
        LinkEvent::SnapshotSent(id) => replica.snapshot_sent(id, true),
        LinkEvent::SnapshotLost(id) => replica.snapshot_sent(id, false),
    }
}

fn not_served(refused: NotTaken) -> NotServed {
    match refused {
        NotTaken::NotLeader { .. } | NotTaken::NotReady => NotServed::NotLeader,
        NotTaken::Busy => NotServed::Overloaded,
        NotTaken::Early { needs, level } => NotServed::Early { needs, level },
        NotTaken::Encode(error) => NotServed::Malformed(error.to_string()),
    }
}

fn unanswered(reason: Unanswered) -> NotServed {
    match reason {
        Unanswered::Dropped => NotServed::NotLeader,
        Unanswered::Unknown => NotServed::Unknown,
    }
}
