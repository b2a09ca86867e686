//! The Raft host: the thread that drives this scheduler's Raft replica, and owns its on-disk log
//! and its clock.
//!
//! ```text
//! inbox, links, clock --> replica --> effects: send early, persist, send, respond
//! ```
//!
//! Each iteration takes a batch of queued inputs, so that one fsync persists many commands. Readers
//! see a copy of the replica's state, which is replaced once the writes are durable. So they never
//! wait for the disk, and never see state that a crash could roll back.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dray_host::clock::unix_ms;
use dray_model::ClusterId;
use dray_scheduler_core::consensus::{
    self, AppliedProposal, Backup, Effects, EncodedSnapshot, Envelope, FatalError, SnapshotDraft,
    StartError, StepError, Ticket,
};
use dray_scheduler_core::{AffectedNodes, Clock, Command, RaftReplica, State};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::MissedTickBehavior;

use super::error::{InitializeError, ProposeError};
use super::log::{LogError, RaftLog, quarantine};
use super::peers::Peers;
use super::ring::ChangeRing;
use super::snapshot_file::StagedSnapshot;
use super::transport::{LinkEvent, Transport};
use crate::telemetry::instruments::Instruments;

/// Capacity of the Raft thread's input queue (proposals, reads and messages from peers). Holds one
/// input from each of the 5,000 nodes of the largest benchmark (docs/measured.md).
const INBOX_LEN: usize = 8192;
/// Maximum number of queued inputs (proposals, reads and messages from peers) processed per
/// iteration of the Raft thread's loop. Larger batches share one disk sync among more, but delay
/// ticks and heartbeats.
const INPUT_BATCH_MAX: usize = 1024;

/// This scheduler's view of the Raft leadership and term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The ID of the last known Raft leader.
    pub leader: Option<u64>,
    /// Whether this scheduler is the Raft leader and has applied all previously committed log
    /// entries.
    pub is_leader: bool,
    /// The current Raft term.
    pub term: u64,
}

/// A fatal error that stops the Raft thread and the scheduler process.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// This scheduler's Raft replica hit a fatal error.
    #[error(transparent)]
    RaftReplica(#[from] FatalError),
    /// Writing the Raft log or a Raft snapshot to disk failed.
    #[error("failed to persist the Raft log")]
    Log(#[from] LogError),
    /// This scheduler's Raft data can no longer be trusted, and was marked as quarantined so that a
    /// restart refuses it.
    #[error(transparent)]
    Quarantined(LogError),
    /// A thread or async runtime for the Raft replica failed to start.
    #[error("failed to start the Raft replica thread")]
    Start(#[source] std::io::Error),
}

/// The caller that waits for the outcome of a Raft proposal.
type Proposer = oneshot::Sender<Result<AppliedProposal, ProposeError>>;
/// A caller that waits for a Raft read index. Dropping it fails the read.
type Reader = oneshot::Sender<u64>;
/// Makes a replica found, join, restore or recover a cluster.
type Initializer = Box<dyn FnOnce(&mut RaftReplica) -> Result<(), StartError> + Send>;

enum Input {
    Propose(Box<Command>, Proposer),
    Read(Reader),
    Step(Vec<u8>),
    Transfer(u64),
    Initialize(Initializer, oneshot::Sender<Result<(), StartError>>),
}

/// State shared between the Raft thread and every [`RaftHandle`].
struct Shared {
    replica: Mutex<RaftReplica>,
    durable: RwLock<(State, ChangeRing)>,
    clock: Mutex<Clock>,
    started: Instant,
    status: watch::Sender<RaftStatus>,
    applied: watch::Sender<u64>,
    /// The nodes whose assignments may have changed through the Raft log entries applied since the
    /// last [`RaftHandle::take_affected`].
    affected: Mutex<AffectedNodes>,
    instruments: Instruments,
}

impl Shared {
    /// Shows readers the state after the entries that `effects` has applied and persisted.
    fn show_to_readers(&self, state: &State, effects: &mut Effects) {
        if effects.applied.is_empty() && !effects.restored {
            return;
        }

        // Declared first, so that the old state is freed after the lock is released.
        let mut other = state.clone();
        let (visible, ring) = &mut *self.durable.write();
        std::mem::swap(visible, &mut other);

        if effects.restored {
            *ring = ChangeRing::new(state.applied());
            self.affected.lock().merge(AffectedNodes::all());
        }
        for applied in effects.applied.drain(..) {
            ring.push(applied.index, applied.clock_ms, applied.changes);
            self.affected.lock().merge(applied.affected);
        }
    }

    fn now_ms(&self, state: &State) -> u64 {
        let run_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.clock.lock().now_ms(unix_ms(), run_ms, state.clock_ms())
    }
}

/// A handle for sending requests to the thread that runs Raft, and for reading the local cluster
/// state. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    inbox: mpsc::Sender<Input>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for RaftHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftHandle").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// The components needed to start the thread that runs Raft.
pub struct HostParts {
    /// This scheduler's Raft replica, initialized from the Raft log on disk.
    pub replica: RaftReplica,
    /// The durable Raft log.
    pub log: RaftLog,
    /// The directory of schedulers, which the thread keeps in step with the log.
    pub peers: Peers,
    /// The Raft tick interval.
    pub tick: Duration,
}

/// Starts the thread that runs this scheduler's Raft replica. The returned receiver gets the
/// thread's fatal error, or nothing if it stops because the last handle was dropped.
///
/// # Errors
/// Fails if the thread or its runtime can't be created.
pub fn start(parts: HostParts) -> Result<(RaftHandle, oneshot::Receiver<HostError>), HostError> {
    let applied = parts.replica.state().applied();
    let (inbox, inputs) = mpsc::channel(INBOX_LEN);
    let (link_events_tx, link_events) = mpsc::unbounded_channel();
    parts.peers.set_members(parts.replica.state().members());

    let shared = Arc::new(Shared {
        durable: RwLock::new((parts.replica.state().clone(), ChangeRing::new(applied))),
        replica: Mutex::new(parts.replica),
        clock: Mutex::default(),
        started: Instant::now(),
        status: watch::Sender::new(RaftStatus::default()),
        applied: watch::Sender::new(applied),
        affected: Mutex::default(),
        instruments: Instruments::default(),
    });

    let (written_snapshots_tx, written_snapshots) = mpsc::channel(1);
    let mut host = Host {
        shared: shared.clone(),
        written_snapshots: written_snapshots_tx,
        log: parts.log,
        transport: Transport::new(parts.peers.clone(), link_events_tx),
        peers: parts.peers,
        proposals: HashMap::new(),
        reads: HashMap::new(),
        initialize_waiters: Vec::new(),
        other_cluster: None,
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.map_err(HostError::Start)?;
    let (failed, failure) = oneshot::channel();
    let run = move || {
        let running = host.run(inputs, link_events, written_snapshots, parts.tick);
        if let Err(error) = runtime.block_on(running) {
            // Ignore a dropped receiver: nobody is left to report to.
            let _ = failed.send(host.quarantine_if_needed(error));
        }
    };
    std::thread::Builder::new().name("replica".into()).spawn(run).map_err(HostError::Start)?;

    Ok((RaftHandle { inbox, shared }, failure))
}

impl RaftHandle {
    /// Proposes a command to Raft, stamped with the leader's clock, and waits until the command is
    /// applied.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] means that the command may have been applied.
    pub async fn propose(&self, command: Command) -> Result<AppliedProposal, ProposeError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let input = Input::Propose(command.into(), reply_tx);
        self.inbox.send(input).await.map_err(|_| ProposeError::NotLeader(None))?;
        reply_rx.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Confirms this scheduler's Raft leadership with a quorum and returns the Raft read index. A
    /// reader that has applied the log up to that index sees all writes acknowledged before the
    /// call. Returns `None` if this replica is not the leader.
    pub async fn read_index(&self) -> Option<u64> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.send(Input::Read(reply_tx)).await.ok()?;
        reply_rx.await.ok()
    }

    /// Delivers a Raft message from another voter to this scheduler's Raft replica.
    pub async fn step(&self, message: Vec<u8>) {
        // Drop the message if the host has stopped.
        let _ = self.inbox.send(Input::Step(message)).await;
    }

    /// Durably founds a cluster whose only voter is this scheduler, at `address`.
    ///
    /// # Errors
    /// Fails if this scheduler belongs to a cluster.
    pub async fn bootstrap(&self, address: SocketAddr) -> Result<(), InitializeError> {
        self.initialize_with(Box::new(move |replica| replica.bootstrap(address))).await
    }

    /// Durably joins a cluster, starting from its Raft snapshot.
    ///
    /// # Errors
    /// Fails if this scheduler belongs to a cluster, or if the snapshot doesn't list this process.
    pub async fn initialize(&self, snapshot: Vec<u8>) -> Result<(), InitializeError> {
        self.initialize_with(Box::new(|replica| replica.initialize(snapshot))).await
    }

    /// Durably makes this scheduler, at `address`, the only voter of the cluster in `backup`.
    ///
    /// # Errors
    /// Fails if this scheduler belongs to a cluster.
    pub async fn restore(
        &self,
        backup: Backup,
        address: SocketAddr,
    ) -> Result<(), InitializeError> {
        self.initialize_with(Box::new(move |replica| {
            replica.restore_backup(backup, address, unix_ms())
        }))
        .await
    }

    /// Durably makes this scheduler, at `address`, the only voter of its cluster.
    ///
    /// # Errors
    /// Fails if this scheduler is empty or knows a leader.
    pub async fn recover(&self, address: SocketAddr) -> Result<(), InitializeError> {
        self.initialize_with(Box::new(move |replica| replica.recover(address, unix_ms()))).await
    }

    pub fn instruments(&self) -> &Instruments {
        &self.shared.instruments
    }

    /// Returns the term and the index of the last log entry.
    pub fn last_entry(&self) -> (u64, u64) {
        self.shared.replica.lock().last_entry()
    }

    async fn initialize_with(&self, initialize: Initializer) -> Result<(), InitializeError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox
            .send(Input::Initialize(initialize, reply_tx))
            .await
            .map_err(|_| InitializeError::Stopped)?;
        Ok(reply_rx.await.map_err(|_| InitializeError::Stopped)??)
    }

    /// Returns a copy of the cluster state, from which to make a Raft snapshot.
    pub fn draft(&self) -> SnapshotDraft {
        self.shared.replica.lock().draft()
    }

    /// Returns the configuration of this scheduler's Raft replica.
    pub fn config(&self) -> consensus::RaftConfig {
        self.shared.replica.lock().config().clone()
    }

    /// Returns the ID of this scheduler's cluster, or `None` if its data directory is empty.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view(|state| state.identity().cluster())
    }

    /// Requests a transfer of Raft leadership to another voter.
    pub async fn transfer_leader(&self, to: u64) {
        let _ = self.inbox.send(Input::Transfer(to)).await;
    }

    /// Returns the time in Unix milliseconds that this scheduler, as Raft leader, puts on commands.
    /// It is never earlier than the latest timestamp in `state`.
    pub fn now_ms(&self, state: &State) -> u64 {
        self.shared.now_ms(state)
    }

    /// Reads the local cluster state under a lock. Keep `read` short: it blocks the Raft thread.
    pub fn view<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.shared.durable.read().0)
    }

    /// Reads the local cluster state, and the ring buffer of recent changes to it, under one lock.
    pub fn view_with_ring<T>(&self, read: impl FnOnce(&State, &ChangeRing) -> T) -> T {
        let (state, ring) = &*self.shared.durable.read();
        read(state, ring)
    }

    /// Returns this scheduler's current view of the Raft leader and term.
    pub fn status(&self) -> RaftStatus {
        *self.shared.status.borrow()
    }

    /// Subscribes to changes in this scheduler's view of the Raft leader and term.
    pub fn subscribe_status(&self) -> watch::Receiver<RaftStatus> {
        self.shared.status.subscribe()
    }

    /// Subscribes to the index of the last applied Raft log entry.
    pub fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    /// Takes the set of nodes whose assignments may have changed through the Raft log entries
    /// applied since the last call.
    pub fn take_affected(&self) -> AffectedNodes {
        std::mem::take(&mut *self.shared.affected.lock())
    }

    /// Waits until this scheduler has applied the Raft log entry at `index`.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.shared.applied.subscribe();
        // The sender lives as long as this handle.
        let _ = applied.wait_for(|applied| *applied >= index).await;
    }
}

/// The result of serializing a Raft snapshot and writing it to a temporary file, on a background
/// thread.
type SnapshotWriteResult = Result<(EncodedSnapshot, StagedSnapshot), HostError>;

struct Host {
    shared: Arc<Shared>,
    written_snapshots: mpsc::Sender<SnapshotWriteResult>,
    log: RaftLog,
    transport: Transport,
    peers: Peers,
    proposals: HashMap<Ticket, Proposer>,
    reads: HashMap<Ticket, Vec<Reader>>,
    /// Callers that wait for this scheduler's first snapshot to be persisted.
    initialize_waiters: Vec<oneshot::Sender<Result<(), StartError>>>,
    /// The ID of the last other cluster whose Raft messages caused a warning, so that the warning
    /// isn't repeated.
    other_cluster: Option<ClusterId>,
}

impl Host {
    /// Feeds inputs, link events and ticks to the replica, and performs its I/O after each, until
    /// the last handle is dropped. `written_snapshots` come from a background thread.
    async fn run(
        &mut self,
        mut inputs: mpsc::Receiver<Input>,
        mut link_events: mpsc::UnboundedReceiver<LinkEvent>,
        mut written_snapshots: mpsc::Receiver<SnapshotWriteResult>,
        tick: Duration,
    ) -> Result<(), HostError> {
        let mut clock = tokio::time::interval(tick);
        // Don't catch up on missed ticks: a local stall says nothing about the peers and must not
        // trigger an election.
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::with_capacity(INPUT_BATCH_MAX);
        let mut may_have_more_effects = false;
        loop {
            // Cancel safe: each arm either only waits, or returns everything that it takes.
            tokio::select! {
                taken = inputs.recv_many(&mut batch, INPUT_BATCH_MAX) => match taken {
                    // The channel is closed.
                    0 => return Ok(()),
                    _ => self.handle_inputs(batch.drain(..)),
                },
                Some(written) = written_snapshots.recv() => self.finish_snapshot(written)?,
                Some(event) = link_events.recv() =>
                    report_link_event(&mut self.shared.replica.lock(), event),
                _ = clock.tick() => self.shared.replica.lock().tick(),
                // Yield between turns to process ticks and peer messages. Otherwise followers would
                // miss a busy leader's heartbeats.
                () = yield_now(), if may_have_more_effects => {}
            }

            let effects = self.process_ready()?;
            // Callers that have initialized the cluster wait until its first snapshot is on disk.
            // `process_ready` has just written it, so they can be answered.
            for reply in self.initialize_waiters.drain(..) {
                let _ = reply.send(Ok(()));
            }

            // Performing effects can make more of them ready, so the next turn must not block.
            may_have_more_effects = effects.is_some();
            if let Some(effects) = effects {
                self.respond(effects);
            }

            self.publish_status();
        }
    }

    /// Passes a batch of inputs to the replica. Proposals and reads are answered later, by their
    /// tickets.
    fn handle_inputs(&mut self, batch: impl Iterator<Item = Input>) {
        let shared = self.shared.clone();
        let replica = &mut shared.replica.lock();
        let mut readers = Vec::new();
        for input in batch {
            match input {
                Input::Propose(command, reply) => {
                    let now_ms = shared.now_ms(replica.state());
                    match replica.propose(&Command { now_ms, ..*command }) {
                        Ok(ticket) => {
                            self.proposals.insert(ticket, reply);
                        }
                        // Here and below, the caller may have stopped waiting, which is harmless.
                        Err(refused) => drop(reply.send(Err(refused.into()))),
                    }
                }
                Input::Read(reply) => readers.push(reply),
                Input::Transfer(to) => replica.transfer_leader(to),
                Input::Step(message) => self.step(replica, &message),
                Input::Initialize(initialize, reply) => match initialize(replica) {
                    Ok(()) => self.initialize_waiters.push(reply),
                    Err(error) => drop(reply.send(Err(error))),
                },
            }
        }

        // All readers share one Raft read index, and so one quorum round trip. If the replica
        // refuses, dropping the readers fails their calls.
        if !readers.is_empty()
            && let Ok(ticket) = replica.read_index()
        {
            self.reads.insert(ticket, readers);
        }
    }

    fn step(&mut self, replica: &mut RaftReplica, message: &[u8]) {
        match replica.step(message) {
            Ok(()) => {}
            Err(error @ StepError::OtherCluster { theirs, .. })
                if self.other_cluster != Some(theirs) =>
            {
                self.other_cluster = Some(theirs);
                tracing::warn!("{error}; unless it is being added, see docs/recovery.md");
            }
            Err(error) => tracing::debug!(%error, "ignoring Raft message from another scheduler"),
        }
    }

    fn quarantine_if_needed(&self, error: HostError) -> HostError {
        match error {
            HostError::RaftReplica(fatal) if fatal.needs_quarantine() => {
                HostError::Quarantined(quarantine(self.log.directory(), fatal.to_string()))
            }
            other => other,
        }
    }

    /// Performs the Raft replica's pending I/O: writes to disk and sends messages. Then shows
    /// readers the new state. Returns the remaining effects, which answer callers, or `None` if
    /// nothing was pending.
    fn process_ready(&mut self) -> Result<Option<Effects>, HostError> {
        let shared = self.shared.clone();
        let replica = &mut *shared.replica.lock();
        let Some(mut effects) = replica.ready()? else { return Ok(None) };

        // A leader sends its entries to the followers early, so that their disks work in parallel
        // with its own. All other messages are sent only after the save.
        self.send_to_peers(std::mem::take(&mut effects.early), replica);
        if !effects.persist.is_empty() {
            let started = Instant::now();
            self.log.save(std::mem::take(&mut effects.persist))?;
            shared.instruments.log_writes.observe(started.elapsed().as_secs_f64());
        }

        self.peers.set_members(replica.state().members());
        // Start writing a snapshot only after the save, which may remove all snapshot files but its
        // own.
        if let Some(draft) = effects.snapshot_draft.take() {
            self.spawn_snapshot_write(draft)?;
        }

        self.send_to_peers(std::mem::take(&mut effects.messages), replica);
        shared.show_to_readers(replica.state(), &mut effects);
        Ok(Some(effects))
    }

    /// Writes a Raft snapshot on a separate thread, so that log appends and heartbeats continue
    /// meanwhile.
    fn spawn_snapshot_write(&self, draft: SnapshotDraft) -> Result<(), HostError> {
        let directory = self.log.directory().to_owned();
        let written_snapshots = self.written_snapshots.clone();
        let write = move || {
            let written = write_snapshot(draft, &directory);
            // Drop the snapshot if the host has stopped.
            let _ = written_snapshots.blocking_send(written);
        };

        std::thread::Builder::new()
            .name("snapshot".into())
            .spawn(write)
            .map_err(HostError::Start)?;

        Ok(())
    }

    fn finish_snapshot(&mut self, written: SnapshotWriteResult) -> Result<(), HostError> {
        let (finished, staged) = written?;
        self.log.set_staged(staged);
        Ok(self.shared.replica.lock().finish_snapshot(finished)?)
    }

    fn send_to_peers(&mut self, messages: Vec<Envelope>, replica: &mut RaftReplica) {
        for message in messages {
            if let Some(lost) = self.transport.send(message) {
                report_link_event(replica, lost);
            }
        }
    }

    fn respond(&mut self, effects: Effects) {
        for reply in effects.responses {
            let Some(waiting) = self.proposals.remove(&reply.ticket) else { continue };
            let _ = waiting.send(reply.result.map_err(ProposeError::from));
        }

        for read in effects.reads {
            if let (Some(readers), Ok(index)) = (self.reads.remove(&read.ticket), read.index) {
                for reader in readers {
                    let _ = reader.send(index);
                }
            }
        }
    }

    fn publish_status(&self) {
        let (status, applied) = {
            let replica = &self.shared.replica.lock();
            let leader = replica.leader();
            let is_leader = replica.is_active_leader();
            (RaftStatus { leader, is_leader, term: replica.term() }, replica.state().applied())
        };
        self.shared
            .applied
            .send_if_modified(|published| std::mem::replace(published, applied) != applied);
        self.shared
            .status
            .send_if_modified(|published| std::mem::replace(published, status) != status);
    }
}

fn write_snapshot(draft: SnapshotDraft, directory: &Path) -> SnapshotWriteResult {
    let finished = draft.finish().map_err(FatalError::from)?;
    let staged = StagedSnapshot::write(directory, &finished.bytes).map_err(LogError::from)?;
    Ok((finished, staged))
}

fn report_link_event(replica: &mut RaftReplica, event: LinkEvent) {
    match event {
        LinkEvent::Unreachable(id) => replica.unreachable(id),
        LinkEvent::SnapshotSent(id) => replica.snapshot_sent(id, true),
        LinkEvent::SnapshotLost(id) => replica.snapshot_sent(id, false),
    }
}
