//! A simulated scheduler: a Raft replica, its disk, the leader loop and the agent sessions.
//!
//! This module hosts `dray-scheduler-core` and performs its effects in the required order: messages
//! that may be sent early, then the disk write, then everything else. All input is queued while a
//! write is in progress.

mod disk;
mod lead;
mod operator;
mod sessions;

use std::collections::BTreeMap;

pub use disk::Disk;
use dray_scheduler_core::admission::Admission;
use dray_scheduler_core::assignment::CheckpointAssignments;
use dray_scheduler_core::consensus::{
    Effects, EncodedSnapshot, FatalError, ProposalResponse as Applied, RaftConfig, ReadResponse,
    StartError, Ticket,
};
use dray_scheduler_core::liveness::HeartbeatTiming;
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{AffectedNodes, Change, ClusterVersion, Command, Op, RaftReplica, State};
use lead::LeaderState;
pub use operator::machine_of;
use sessions::Session;

use crate::events::{Host, SchedulerTimer, SimEvent};
use crate::fabric::Fabric;
use crate::messages::{FromNode, Packet, ToNode, UserRequest, UserResponse};
use crate::node::DriftingClock;
use crate::violation::InvariantViolation;

/// Duration of one Raft tick, in milliseconds.
const TICK_MS: u64 = 100;

/// Input that is queued during a disk write or while the process is paused.
#[derive(Debug)]
enum Input {
    Tick,
    Raft(Vec<u8>),
    SnapshotSent(u64, bool),
    Snapshot(Box<EncodedSnapshot>),
    Session(u64, u64, FromNode),
    Request(UserRequest),
}

/// The originator of a Raft proposal, which awaits its result.
#[derive(Debug, Clone)]
enum Proposer {
    Nobody,
    Planner,
    Hello(u64),
    /// A cluster hold caused by a node: node ID and Raft term.
    Hold(u64, u64),
    Report(u64),
    User(u64),
}

/// The originator of a linearizable read, which awaits its result.
#[derive(Debug, Clone)]
enum Reader {
    /// The leader loop, confirming its election in the given term.
    Term(u64),
    /// A heartbeat that awaits acknowledgment: session ID and sequence number.
    Heartbeat(u64, u64),
    /// A user's read, with its request number.
    User(u64),
}

/// A simulated scheduler process and its disk.
pub struct Scheduler {
    /// The machine's number.
    pub id: u64,
    /// The Raft ID, which changes when the machine is reinstalled.
    pub member_id: u64,
    /// Incarnation of the process. Timers of earlier incarnations are ignored.
    pub process: u64,
    /// The machine's monotonic clock.
    pub clock: DriftingClock,
    /// Offset of the wall clock from the monotonic clock, in milliseconds.
    pub wall_offset_ms: i64,
    /// The clock that timestamps commands while this scheduler leads.
    leader_clock: dray_scheduler_core::Clock,
    /// The highest cluster version that the installed binary supports. A restart may install
    /// another binary.
    pub supported_version: ClusterVersion,
    /// Whether the operator wants to replace this member.
    pub is_retiring: bool,
    /// Whether the operator error phase is active. If so, the process may refuse to run while its
    /// machine stays up.
    pub is_tampered_with: bool,
    admission: Admission,
    timing: HeartbeatTiming,
    planning: PlannerConfig,
    /// The Raft replica; `None` while the process is down.
    pub replica: Option<RaftReplica>,
    disk: Disk,
    /// Effects whose disk write is in progress.
    writing: Option<Effects>,
    paused: bool,
    waiting: Vec<Input>,
    proposers: BTreeMap<Ticket, Proposer>,
    readers: BTreeMap<Ticket, Reader>,
    sessions: BTreeMap<u64, Session>,
    leading: Option<LeaderState>,
    /// Every node's checkpoint assignments, as of the last log entry that changed them.
    assignments: CheckpointAssignments,
    /// Describes a node whose assignment a log entry changed without marking the node as affected.
    missed_update: Option<String>,
    /// A snapshot that a simulated background thread is writing.
    drafted: Option<Box<EncodedSnapshot>>,
    /// The changes that each log entry produced, for comparing replicas.
    pub history: BTreeMap<u64, Vec<Change>>,
}

impl Scheduler {
    /// Creates a scheduler whose process hasn't started yet.
    pub fn new(
        id: u64,
        clock: DriftingClock,
        timing: HeartbeatTiming,
        planning: PlannerConfig,
    ) -> Scheduler {
        Scheduler {
            id,
            member_id: id,
            process: 0,
            clock,
            wall_offset_ms: 0,
            leader_clock: dray_scheduler_core::Clock::default(),
            supported_version: ClusterVersion::TEST_NEXT,
            is_retiring: false,
            is_tampered_with: false,
            admission: Admission::new(timing.lease_ms),
            timing,
            planning,
            replica: None,
            disk: Disk::default(),
            writing: None,
            paused: false,
            waiting: Vec::new(),
            proposers: BTreeMap::new(),
            readers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            leading: None,
            assignments: CheckpointAssignments::default(),
            missed_update: None,
            drafted: None,
            history: BTreeMap::new(),
        }
    }

    fn host(&self) -> Host {
        Host::Scheduler(self.id)
    }

    /// Returns the replicated state, or `None` while the process is down.
    pub fn state(&self) -> Option<&State> {
        self.replica.as_ref().map(RaftReplica::state)
    }

    fn after(&self, ms: u64, timer: SchedulerTimer, fabric: &mut Fabric) {
        fabric.after(ms, SimEvent::Scheduler(self.id, self.process, timer));
    }

    fn start(&mut self, seed: u64, fabric: &mut Fabric) -> Result<(), StartError> {
        if self.disk.is_quarantined {
            return Ok(());
        }

        fabric.note(|| format!("scheduler-{} starts", self.id));
        let config = RaftConfig {
            id: self.member_id,
            cidr: "10.88.0.0/16".parse().expect("a valid range"),
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_every: 150,
            entries_kept: 30,
            compare_ticks: 200,
            nonce: self.process << 8 | self.id,
            seed: seed.wrapping_mul(31) + self.id,
            max_version: self.supported_version,
        };

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        self.replica = Some(RaftReplica::new(config, self.disk.recovered(), &logger)?);
        self.observe_leader(fabric);
        self.after(TICK_MS, SchedulerTimer::Tick, fabric);
        self.after(TICK_MS / 2, SchedulerTimer::LeaderLoop, fabric);

        Ok(())
    }

    /// Kills the process and restarts it after `away_ms`, or a random delay. A disk write in
    /// progress is either completed or lost.
    pub fn crash(&mut self, away_ms: Option<u64>, fabric: &mut Fabric) {
        fabric.note(|| format!("scheduler-{} is killed", self.id));
        if let Some(effects) = self.writing.take().filter(|_| fabric.rng.chance(500)) {
            self.disk.persist(&effects.persist);
        }

        let disk = std::mem::take(&mut self.disk);
        let history = std::mem::take(&mut self.history);
        let process = self.process + 1;
        let supported_version = self.install(fabric);
        let restarted = Scheduler::new(self.id, self.clock, self.timing, self.planning.clone());
        let Scheduler { wall_offset_ms, is_tampered_with, member_id, is_retiring, .. } = *self;

        *self = Scheduler {
            disk,
            history,
            process,
            supported_version,
            wall_offset_ms,
            member_id,
            is_retiring,
            is_tampered_with,
            ..restarted
        };
        let default_delay_ms = fabric.rng.delay(200..4_000, 5_000..20_000);
        self.after(away_ms.unwrap_or(default_delay_ms), SchedulerTimer::Start, fabric);
    }

    /// Picks the binary version for the next process. An older version is never installed once the
    /// cluster version has been raised.
    fn install(&self, fabric: &mut Fabric) -> ClusterVersion {
        let first =
            self.state().is_none_or(|state| state.cluster_version() == ClusterVersion::LATEST);
        match fabric.rng.range(0..10) {
            _ if self.is_tampered_with => self.supported_version,
            0..=4 => ClusterVersion::TEST_NEXT,
            5 | 6 if first => ClusterVersion::LATEST,
            _ => self.supported_version,
        }
    }

    /// Installs the latest version and restarts the process.
    pub fn upgrade(&mut self, fabric: &mut Fabric) {
        self.crash(Some(100), fabric);
        self.supported_version = ClusterVersion::TEST_NEXT;
    }

    /// Proposes the next cluster version, if this scheduler is the leader.
    pub fn raise_cluster_version(&mut self, fabric: &mut Fabric) {
        let next = self
            .state()
            .map(|state| state.cluster_version().next())
            .filter(|next| *next <= ClusterVersion::TEST_NEXT);
        if let Some(to) = next.filter(|_| self.leads()) {
            self.propose(Op::RaiseClusterVersion { to }, Proposer::Nobody, fabric);
        }
    }

    /// Pauses the process for `ms` milliseconds without its knowledge, like SIGSTOP.
    pub fn pause(&mut self, ms: u64, fabric: &mut Fabric) {
        fabric.note(|| format!("scheduler-{} is paused for {ms} ms", self.id));
        self.paused = true;
        self.after(ms, SchedulerTimer::Resume, fabric);
    }

    /// Handles an expired timer of the current process. Fails if the scheduler hits a fatal error.
    pub fn on_timer(
        &mut self,
        timer: SchedulerTimer,
        seed: u64,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        match timer {
            SchedulerTimer::Start => {
                return match self.start(seed, fabric) {
                    Ok(()) => Ok(()),
                    // The cluster version was raised just as an older binary was installed. That
                    // binary refuses to start, so upgrade it.
                    Err(StartError::Version(_)) => {
                        self.upgrade(fabric);
                        Ok(())
                    }
                    Err(error) => Err(InvariantViolation::SchedulerFailed {
                        id: self.id,
                        why: format!("{error:?}"),
                    }),
                };
            }
            SchedulerTimer::Tick => {
                self.after(TICK_MS * 1000 / self.clock.rate, SchedulerTimer::Tick, fabric);
                // Ticks missed while the process is busy or paused are dropped.
                if self.is_free() {
                    self.waiting.push(Input::Tick);
                }
            }
            SchedulerTimer::Persisted => self.persisted(fabric),
            SchedulerTimer::LeaderLoop => {
                self.after(TICK_MS / 2, SchedulerTimer::LeaderLoop, fabric);
                if self.is_free() {
                    self.run_leader_loop(fabric);
                }
            }
            SchedulerTimer::SnapshotWritten => {
                self.waiting.extend(self.drafted.take().map(Input::Snapshot))
            }
            SchedulerTimer::Resume => self.paused = false,
        }

        self.pump(fabric)
    }

    /// Handles an incoming packet. Fails if the scheduler hits a fatal error.
    pub fn receive(
        &mut self,
        from: Host,
        packet: Packet,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        if self.replica.is_none() {
            if let (Host::Node(node), Packet::Up(session, _), true) =
                (from, packet, self.is_tampered_with)
            {
                self.send_to_agent(session, node, ToNode::Closed, fabric);
            }
            return Ok(());
        }

        match (from, packet) {
            (_, Packet::Raft(bytes)) => self.waiting.push(Input::Raft(bytes)),
            (Host::Node(node), Packet::Up(session, message)) => {
                self.waiting.push(Input::Session(session, node, *message));
            }
            (_, Packet::Request(request)) => self.waiting.push(Input::Request(*request)),
            (_, Packet::Up(..) | Packet::Down(..) | Packet::Peer(_) | Packet::Response(_)) => {}
        }

        self.pump(fabric)
    }

    fn is_free(&self) -> bool {
        !self.paused && self.writing.is_none() && self.replica.is_some()
    }

    /// Processes queued input and performs its effects, until a disk write starts or nothing is
    /// left.
    fn pump(&mut self, fabric: &mut Fabric) -> Result<(), InvariantViolation> {
        while self.is_free() {
            for input in std::mem::take(&mut self.waiting) {
                self.handle_input(input, fabric).or_else(|fatal| self.stop_for(&fatal, fabric))?;
            }

            let Some(replica) = &mut self.replica else { return Ok(()) };
            match replica.ready() {
                Ok(Some(effects)) => self.perform(effects, fabric),
                Ok(None) => break,
                Err(FatalError::Version(_)) => self.upgrade(fabric),
                Err(fatal) => self.stop_for(&fatal, fabric)?,
            }

            if let Some(what) = self.missed_update.take() {
                return Err(InvariantViolation::MissedAssignmentUpdate { what });
            }
        }

        Ok(())
    }

    fn stop_for(
        &mut self,
        fatal: &FatalError,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        if !(self.is_tampered_with && fatal.needs_quarantine()) {
            return Err(InvariantViolation::SchedulerFailed {
                id: self.id,
                why: format!("{fatal:?}"),
            });
        }

        fabric.note(|| format!("scheduler-{} is quarantined: {fatal}", self.id));
        fabric.safeguards.quarantines += 1;
        self.crash(None, fabric);
        self.disk.is_quarantined = true;

        Ok(())
    }

    fn handle_input(&mut self, input: Input, fabric: &mut Fabric) -> Result<(), FatalError> {
        let Some(replica) = &mut self.replica else { return Ok(()) };
        match input {
            Input::Tick => replica.tick(),
            // An unusable message is treated as lost.
            Input::Raft(bytes) => drop(replica.step(&bytes)),
            Input::SnapshotSent(to, arrived) => replica.snapshot_sent(to, arrived),
            Input::Snapshot(finished) => replica.finish_snapshot(*finished)?,
            Input::Session(session, node, message) => {
                self.on_agent_message(session, node, message, fabric)
            }
            Input::Request(request) => self.serve(request, fabric),
        }

        Ok(())
    }

    fn perform(&mut self, mut effects: Effects, fabric: &mut Fabric) {
        self.send_all(std::mem::take(&mut effects.early), fabric);
        if let Some(finished) = effects.snapshot_draft.take().and_then(|draft| draft.finish().ok())
        {
            self.drafted = Some(Box::new(finished));
            let takes_ms = fabric.rng.delay(1..50, 50..5_000);
            self.after(takes_ms, SchedulerTimer::SnapshotWritten, fabric);
        }

        if effects.persist.is_empty() {
            self.finish(effects, fabric);
        } else {
            self.writing = Some(effects);
            let slow = fabric.rng.chance(fabric.fault_rates.slow_writes);
            let takes_ms = fabric.rng.range(if slow { 20..600 } else { 1..6 });
            self.after(takes_ms, SchedulerTimer::Persisted, fabric);
        }
    }

    fn persisted(&mut self, fabric: &mut Fabric) {
        if let Some(effects) = self.writing.take() {
            self.disk.persist(&effects.persist);
            self.finish(effects, fabric);
        }
    }

    /// Performs the effects that had to wait for the disk write.
    fn finish(&mut self, effects: Effects, fabric: &mut Fabric) {
        self.send_all(effects.messages, fabric);
        let mut concerned =
            if effects.restored { AffectedNodes::all() } else { AffectedNodes::default() };
        for applied in effects.applied {
            concerned.merge(applied.affected);
            self.history.insert(applied.index, applied.changes);
        }

        for answer in effects.responses {
            self.on_proposal_result(answer, fabric);
        }

        for read in effects.reads {
            self.on_read_result(read, fabric);
        }

        if !concerned.is_empty() {
            self.assign(&concerned, fabric);
        }
    }

    fn send_all(
        &mut self,
        messages: Vec<dray_scheduler_core::consensus::Envelope>,
        fabric: &mut Fabric,
    ) {
        for message in messages {
            let sent = fabric.send(
                self.host(),
                Host::Scheduler(machine_of(message.to)),
                Packet::Raft(message.bytes),
            );
            if message.snapshot {
                self.waiting.push(Input::SnapshotSent(message.to, sent));
            }
        }
    }

    fn on_proposal_result(&mut self, answer: Applied, fabric: &mut Fabric) {
        match self.proposers.remove(&answer.ticket) {
            Some(Proposer::Planner) => self.on_plan_result(),
            Some(Proposer::Nobody) => {}
            Some(Proposer::Hello(session)) => self.registered(session, answer.result, fabric),
            Some(Proposer::Hold(node, term)) if answer.result.is_ok() => {
                fabric.safeguards.holds += 1;
                self.admission.record_response(term, &crate::names::name(node));
            }
            Some(Proposer::Hold(..)) => {}
            Some(Proposer::Report(session)) => self.reported(session, &answer.result, fabric),
            Some(Proposer::User(request)) => {
                let result = answer.result.ok().map(|done| done.result);
                self.reply(UserResponse::Written { request, result }, fabric);
            }
            None => {}
        }
    }

    fn on_read_result(&mut self, read: ReadResponse, fabric: &mut Fabric) {
        let led = read.index.is_ok();
        match self.readers.remove(&read.ticket) {
            Some(Reader::Term(term)) if led => self.lead(term, fabric),
            Some(Reader::Heartbeat(session, sequence)) if led => {
                self.acknowledge(session, sequence, fabric)
            }
            Some(Reader::User(request)) => {
                let value = self.state().filter(|_| led).map(crate::user::counter_value);
                self.reply(UserResponse::Read { request, value }, fabric);
            }
            Some(Reader::Term(_) | Reader::Heartbeat(..)) | None => {}
        }
    }

    /// Returns the time that the leader uses to stamp commands and to plan.
    fn now_ms(&mut self, fabric: &Fabric) -> u64 {
        let run_ms = self.clock.local(fabric.now_ms);
        let logged_ms = self.state().map_or(0, State::clock_ms);
        self.leader_clock.now_ms(
            run_ms.saturating_add_signed(self.wall_offset_ms),
            run_ms,
            logged_ms,
        )
    }

    /// Handles a user's write or read request. A non-leader responds with `Unavailable`.
    fn serve(&mut self, request: UserRequest, fabric: &mut Fabric) {
        let now_ms = self.now_ms(fabric);
        let Some(replica) = &mut self.replica else { return };
        let ticket = match request.command {
            Some(command) => {
                let ticket = replica.propose(&Command { now_ms, ..command }).ok();
                self.proposers
                    .extend(ticket.map(|ticket| (ticket, Proposer::User(request.number))));
                ticket
            }
            None => {
                let ticket = replica.read_index().ok();
                self.readers.extend(ticket.map(|ticket| (ticket, Reader::User(request.number))));
                ticket
            }
        };
        if ticket.is_none() {
            self.reply(UserResponse::Unavailable { request: request.number }, fabric);
        }
    }

    fn reply(&self, answer: UserResponse, fabric: &mut Fabric) {
        fabric.send(self.host(), Host::User, Packet::Response(answer));
    }
}
