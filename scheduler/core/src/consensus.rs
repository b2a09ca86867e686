//! A Raft voter: the Raft node and the state machine that its log drives.
//!
//! Sans-I/O: the caller (the host) does all disk and network I/O. The inputs are
//! [`RaftReplica::tick`], [`RaftReplica::step`], [`RaftReplica::propose`] and
//! [`RaftReplica::read_index`]. After any number of them, the host calls [`RaftReplica::ready`]
//! until it returns `None`, and performs each [`Effects`] in order: **persist, then send, then
//! respond**. Only a leader's early messages may be sent before persisting. The replica's state
//! already includes the effects, so it must not be read until the host has persisted them.
//!
//! Membership is stored in the log. An empty replica neither campaigns nor responds, so one that
//! has lost its data never votes again. It founds a cluster with [`RaftReplica::bootstrap`], or
//! joins one with [`RaftReplica::initialize`].

mod appends;
mod continuity;
mod draft;
mod effects;
mod errors;
mod log;
mod membership;
mod recovery;
mod setup;
mod timeouts;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use continuity::{Header, OwnLog, Verdict};
pub use draft::{EncodedSnapshot, SnapshotDraft};
use dray_model::{ClusterId, LogMismatch, LogPosition};
pub use effects::{
    AppliedEntry, AppliedProposal, Effects, Envelope, LeadershipLost, LogEntry, Persist,
    ProposalResponse, ReadResponse, Recovered, Ticket,
};
pub use errors::{FatalError, StartError, StepError, SubmitError, UnsupportedClusterVersion};
use log::MemoryLog;
use prost_raft::Message as _;
use raft::prelude::{ConfChange, Entry, EntryType, Message, MessageType, Snapshot};
use raft::{RawNode, SnapshotStatus, StateRole};
pub use recovery::Backup;
pub use setup::RaftConfig;
use setup::{check_config, decode, empty_snapshot, first_snapshot, raft_config};
use timeouts::{mix, seed_election_timeout};

use crate::apply::{apply, apply_noop};
use crate::codec;
use crate::command::{Command, Op};
use crate::outcome::OpResult;
use crate::state::State;
use crate::version::ClusterVersion;

/// The size from which the log is compacted at once, unless the state is larger. The log is also
/// kept in memory. A lower limit saves memory, but takes more snapshots.
const LOG_BYTES_MAX: u64 = 16 << 20;

/// One member of the schedulers' Raft group, with its copy of the replicated state.
pub struct RaftReplica {
    raw: RawNode<MemoryLog>,
    state: State,
    config: RaftConfig,
    issued_tickets: u64,
    /// The Raft term and the caller's request handle of each pending proposal, by log index.
    proposals: BTreeMap<u64, (u64, Ticket)>,
    /// Linearizable reads that Raft has confirmed, each waiting for its log index to be applied.
    confirmed_reads: Vec<(Ticket, u64)>,
    /// Linearizable read requests that haven't been answered yet.
    reads: Vec<Ticket>,
    /// Log index and state hash of this scheduler's latest Raft snapshot.
    own_hash: Option<(u64, u64)>,
    /// Whether the leader has yet to propose that all schedulers compare the state hash of the
    /// latest Raft snapshot.
    must_propose_comparison: bool,
    /// Log index and state hash of the leader's Raft snapshot, to check for divergence once this
    /// scheduler's own snapshot is serialized.
    leader_hash: Option<(u64, u64)>,
    /// Whether a Raft snapshot is being serialized in the background.
    is_serializing_snapshot: bool,
    /// What the next [`RaftReplica::ready`] returns besides Raft's own work: a snapshot to write.
    pending: Effects,
    /// Raft ticks since the oldest log entry that was applied after the schedulers last compared
    /// their state hashes, or `None` if there is no such entry.
    uncompared_ticks: Option<usize>,
    /// The size of the entries that were applied since a Raft snapshot was last due.
    uncompacted_bytes: u64,
    /// Raft log positions that other voters reported but this voter's log doesn't contain, which
    /// means that the logs have forked. By voter id.
    disputed: BTreeMap<u64, LogPosition>,
    /// The membership changes that the state machine has applied, and Raft hasn't yet.
    conf_changes: Vec<ConfChange>,
    /// A fatal error detected while checking an incoming Raft message. The next
    /// [`RaftReplica::ready`] returns it.
    fatal: Option<FatalError>,
    logger: slog::Logger,
}

impl RaftReplica {
    /// Creates a Raft replica from its persisted data, which is empty on the first start.
    ///
    /// # Errors
    /// Fails if the stored data can't be decoded, has a cluster version that is too new, or
    /// contradicts `config`, or if raft-rs rejects the configuration.
    pub fn new(
        config: RaftConfig,
        stored: Recovered,
        logger: &slog::Logger,
    ) -> Result<RaftReplica, StartError> {
        let snapshot = match &stored.snapshot {
            Some(bytes) => decode("snapshot", bytes)?,
            None => empty_snapshot(&config)?,
        };
        let state = codec::decode_state(&snapshot.data)?;
        check_version(&config, state.cluster_version())?;
        check_config(&config, &state)?;

        let entries: Result<Vec<Entry>, _> =
            stored.entries.iter().map(|e| decode("entry", e)).collect();
        let hard_state =
            stored.hard_state.as_deref().map(|bytes| decode("hard state", bytes)).transpose()?;
        let mut log = MemoryLog::new(snapshot);
        log.recover(entries?, hard_state);

        let raft = raft_config(&config, log.snapshot_index());
        raft.validate()?;
        let mut raw = RawNode::new(&raft, log, logger)?;
        seed_election_timeout(&mut raw, config.seed);

        Ok(RaftReplica {
            raw,
            state,
            config,
            issued_tickets: 0,
            proposals: BTreeMap::new(),
            confirmed_reads: Vec::new(),
            reads: Vec::new(),
            own_hash: None,
            must_propose_comparison: false,
            leader_hash: None,
            is_serializing_snapshot: false,
            pending: Effects::default(),
            uncompared_ticks: None,
            uncompacted_bytes: 0,
            disputed: BTreeMap::new(),
            conf_changes: Vec::new(),
            fatal: None,
            logger: logger.clone(),
        })
    }

    /// Founds a cluster whose only voter is this replica, at `address`. The next [`Effects`]
    /// persist it.
    ///
    /// # Errors
    /// The replica isn't empty. Nothing is changed.
    pub fn bootstrap(&mut self, address: SocketAddr) -> Result<(), StartError> {
        self.initialize(first_snapshot(&self.config, address)?.encode_to_vec())?;
        Ok(self.raw.campaign()?)
    }

    /// Starts an empty replica from a snapshot of a cluster that has added this process; see
    /// [`RaftReplica::draft`]. The next [`Effects`] persist it.
    ///
    /// # Errors
    /// The replica isn't empty, or the snapshot doesn't list this process. Nothing is changed.
    pub fn initialize(&mut self, snapshot: Vec<u8>) -> Result<(), StartError> {
        self.check_empty()?;
        self.restart_from(snapshot)
    }

    fn check_empty(&self) -> Result<(), StartError> {
        self.cluster().map_or(Ok(()), |own| Err(StartError::HasCluster(own)))
    }

    /// Replaces the log with a snapshot that lists this process.
    fn restart_from(&mut self, snapshot: Vec<u8>) -> Result<(), StartError> {
        let stored = Recovered { snapshot: Some(snapshot.clone()), ..Recovered::default() };
        let replica = RaftReplica::new(self.config.clone(), stored, &self.logger)?;
        if replica
            .state
            .members()
            .current()
            .get(&self.id())
            .is_none_or(|own| own.nonce != self.config.nonce)
        {
            return Err(StartError::NotAdded);
        }

        let persist = Persist { snapshot: Some(snapshot.into()), ..Persist::default() };
        let pending = Effects { persist, restored: true, ..Effects::default() };
        *self = RaftReplica { pending, issued_tickets: self.issued_tickets, ..replica };
        Ok(())
    }

    /// Returns a copy of the current state, from which to make a Raft snapshot.
    pub fn draft(&self) -> SnapshotDraft {
        let term = self.raw.store().term_of(self.state.applied()).unwrap_or_default();
        SnapshotDraft { tables: self.state.tables().clone(), term }
    }

    /// The index of the last entry that is known to be committed.
    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub fn config(&self) -> &RaftConfig {
        &self.config
    }

    /// The term and index of the last log entry. Raft considers the log with the larger pair more
    /// up to date.
    pub fn last_entry(&self) -> (u64, u64) {
        (self.raw.raft.raft_log.last_term(), self.raw.raft.raft_log.last_index())
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.state.identity().cluster()
    }

    /// The replicated cluster state as of the last locally applied Raft log entry.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// This voter's Raft id.
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// The current Raft term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The Raft leader's id, if this voter knows it.
    pub fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != raft::INVALID_ID)
    }

    /// Whether this voter is the Raft leader and has applied all log entries committed in earlier
    /// terms. Only then may it make scheduling decisions and serve requests.
    pub fn is_active_leader(&self) -> bool {
        let applied = self.raw.store().term_of(self.state.applied());
        self.raw.raft.state == StateRole::Leader && applied == Some(self.raw.raft.term)
    }

    /// Advances Raft's logical clock by one tick.
    pub fn tick(&mut self) {
        self.raw.tick();
        self.uncompared_ticks = self.uncompared_ticks.map(|ticks| ticks + 1);
        if self.is_active_leader()
            && self.uncompared_ticks.take_if(|ticks| *ticks >= self.config.compare_ticks).is_some()
        {
            // Fails only if too many proposals are pending; the next entry then restarts the count.
            drop(self.append(&Command::new(self.state.clock_ms(), Op::TakeSnapshot)));
        }

        if self.is_active_leader() {
            self.promote_learner();
        }

        seed_election_timeout(&mut self.raw, self.config.seed);
    }

    /// Processes a Raft message from another voter.
    ///
    /// # Errors
    /// The message is malformed, misdirected or rejected by Raft. Nothing is changed.
    pub fn step(&mut self, bytes: &[u8]) -> Result<(), StepError> {
        let (header, bytes) = Header::decode(bytes).ok_or(StepError::NoHeader)?;
        let theirs = header.sender.cluster;
        if self.cluster() != Some(theirs) {
            return Err(StepError::OtherCluster { theirs, own: self.cluster() });
        }

        let message = Message::decode(bytes)?;
        if message.to != self.config.id {
            return Err(StepError::Misdirected { to: message.to });
        }
        if self.state.members().removed().contains(&message.from) {
            return Err(StepError::Removed { from: message.from });
        }

        // Reject proposals and reads forwarded by a follower, because they would never get a
        // response.
        if matches!(message.get_msg_type(), MessageType::MsgPropose | MessageType::MsgReadIndex) {
            return Err(StepError::Raft(raft::Error::ProposalDropped));
        }
        // A message that reveals a forked or lost log never reaches Raft.
        let may_reach_raft = self.screen_message(&header, &message);
        if !may_reach_raft {
            return Ok(());
        }

        let stepped = self.raw.step(message);
        // raft-rs may have drawn a random election timeout, even if the step has failed. Replace it
        // with a seeded one, so that simulations are reproducible.
        seed_election_timeout(&mut self.raw, self.config.seed);
        Ok(stepped?)
    }

    /// Checks the sender's log position in a Raft message against the local log, to detect forked
    /// or lost history. Returns whether to pass the message to Raft.
    fn screen_message(&mut self, header: &Header, message: &Message) -> bool {
        let own = OwnLog {
            identity: self.state.identity(),
            term: self.term(),
            last_index: self.last_entry().1,
        };

        match continuity::check_message(own, header, message) {
            Verdict::Step => return self.fatal.is_none(),
            Verdict::Ignore => {}
            Verdict::Dispute => drop(self.disputed.insert(message.from, header.sender)),
            Verdict::Stop(fatal) => self.fatal = Some(fatal),
        }

        false
    }

    /// Proposes a command for the Raft log. Returns a ticket, which identifies the command's result
    /// in a later [`Effects`].
    ///
    /// # Errors
    /// The proposal was rejected. Nothing is changed.
    pub fn propose(&mut self, command: &Command) -> Result<Ticket, SubmitError> {
        self.check_leader()?;
        let needs = command.op.min_version();
        let current = self.state.cluster_version();
        if needs > current {
            return Err(SubmitError::VersionTooLow { needs, current });
        }

        let before = self.raw.raft.raft_log.last_index();
        self.append(command)?;
        let index = before + 1;
        debug_assert_eq!(self.raw.raft.raft_log.last_index(), index, "one proposal, one entry");

        let ticket = self.ticket();
        self.proposals.insert(index, (self.raw.raft.term, ticket));
        Ok(ticket)
    }

    /// Proposes a command to Raft, tagging the log entry with an id that is unique to this leader
    /// and term (see [`LogPosition::leadership`]).
    fn append(&mut self, command: &Command) -> Result<(), SubmitError> {
        if self.raw.raft.lead_transferee.is_some() {
            return Err(SubmitError::NotReady);
        }

        let leadership = mix(self.config.nonce ^ mix(self.term())).to_be_bytes().to_vec();
        let bytes = codec::encode_command(command)?;
        let proposed = if let Op::ChangeMembership(change) = &command.op {
            self.prepare_change(change)?;
            self.raw.propose_conf_change(
                leadership,
                ConfChange { context: bytes, ..ConfChange::default() },
            )
        } else {
            self.raw.propose(leadership, bytes)
        };

        proposed.map_err(|_| SubmitError::Busy)
    }

    /// Starts a linearizable read (Raft ReadIndex). The state may be read once later [`Effects`]
    /// confirm that this voter is still the leader.
    ///
    /// # Errors
    /// `NotLeader` on a follower or candidate, and `NotReady` on a leader that can't serve yet or
    /// is handing over its leadership.
    pub fn read_index(&mut self) -> Result<Ticket, SubmitError> {
        self.check_leader()?;
        let ticket = self.ticket();
        self.raw.read_index(ticket.0.to_be_bytes().to_vec());
        self.reads.push(ticket);
        Ok(ticket)
    }

    /// Transfers leadership to another voter, such as before a planned shutdown.
    pub fn transfer_leader(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Tells Raft that a message to voter `id` couldn't be sent.
    pub fn unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Tells Raft whether a Raft snapshot was delivered to voter `to`. Until this is called, Raft
    /// sends that voter no more log entries.
    pub fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to, status);
    }

    /// Returns the Raft work that the caller must perform now (disk writes, messages and
    /// responses), or `None` if there is none.
    ///
    /// # Errors
    /// Any error is fatal: the process must stop.
    pub fn ready(&mut self) -> Result<Option<Effects>, FatalError> {
        if let Some(fatal) = self.fatal.take() {
            return Err(fatal);
        }

        let mut effects = std::mem::take(&mut self.pending);
        self.fail_if_deposed(&mut effects);
        if self.raw.has_ready() {
            self.process_ready(&mut effects)?;
        }
        self.serve_reads(&mut effects);

        // A snapshot replaces the stored log, so the entries that follow it are written again.
        if effects.persist.snapshot.is_some() {
            let log = self.raw.store();
            effects.persist.entries = log.after(log.snapshot_index()).map(log_entry).collect();
        }

        Ok(if effects.is_empty() { None } else { Some(effects) })
    }

    /// Processes one raft-rs `Ready`. Log entries are reported to Raft as persisted before they are
    /// on disk. That is safe because the caller writes them before it makes any other result of
    /// this call visible.
    fn process_ready(&mut self, effects: &mut Effects) -> Result<(), FatalError> {
        let mut ready = self.raw.ready();
        // The order of the steps is the one that raft-rs prescribes. Only a leader has messages
        // that may be sent before the entries are on disk.
        effects.early = self.envelopes(ready.take_messages());
        if !ready.snapshot().is_empty() {
            self.install_leader_snapshot(ready.snapshot().clone(), effects)?;
        }

        for entry in ready.take_committed_entries().iter() {
            self.apply_entry(entry, effects)?;
        }

        self.raw.mut_store().append(ready.entries());
        effects.persist.entries = ready.entries().iter().map(log_entry).collect();
        if let Some(hard_state) = ready.hs() {
            self.raw.mut_store().set_hard_state(hard_state.clone());
        }

        // A new commit index alone isn't worth an fsync: it is learned again after a restart.
        if ready.must_sync() {
            effects.persist.hard_state = Some(self.raw.store().hard_state().encode_to_vec());
        }

        effects.messages = self.envelopes(ready.take_persisted_messages());
        // Each confirmed read carries its ticket's number, which `read_index` gave it.
        self.confirmed_reads.extend(ready.take_read_states().iter().filter_map(|read| {
            let number = u64::from_be_bytes(read.request_ctx.as_slice().try_into().ok()?);
            Some((Ticket(number), read.index))
        }));

        // Counting the entries as persisted may commit more of them, and produce more messages.
        let mut light_ready = self.raw.advance(ready);
        if let Some(commit) = light_ready.commit_index() {
            self.raw.mut_store().set_commit(commit);
        }

        effects.messages.extend(self.envelopes(light_ready.take_messages()));
        for entry in light_ready.take_committed_entries().iter() {
            self.apply_entry(entry, effects)?;
        }

        // After a membership change, the commit index is persisted after all. Otherwise a restart
        // could need the vote of a removed scheduler, which may be gone, to commit its removal
        // again.
        let has_membership_changed = self.apply_conf_changes()?;
        if has_membership_changed {
            effects.persist.hard_state = Some(self.raw.store().hard_state().encode_to_vec());
        }

        self.raw.advance_apply();

        // If a snapshot has finished, the leader has all schedulers compare their state hashes.
        self.propose_hash_comparison_if_due();
        // raft-rs may have drawn a random timeout, which would make simulations irreproducible.
        seed_election_timeout(&mut self.raw, self.config.seed);

        Ok(())
    }

    /// Applies a committed log entry, and starts a Raft snapshot if one is due.
    ///
    /// To detect divergence, the schedulers compare hashes of their state some time after it has
    /// changed. Each entry therefore also drives that comparison, which fails if the hashes differ.
    fn apply_entry(&mut self, entry: &Entry, effects: &mut Effects) -> Result<(), FatalError> {
        let index = entry.index;
        let mut is_snapshot_due = index.is_multiple_of(self.snapshot_every());

        if entry.data.is_empty() {
            // An entry without a command, such as a new leader's first, only advances the applied
            // index. That still counts as a change of the state.
            self.start_comparison_timer();
            apply_noop(&mut self.state, index);
            effects.applied.push(AppliedEntry { index, ..AppliedEntry::default() });
        } else {
            let command = command_of(entry).map_err(|cause| FatalError::Entry { index, cause })?;
            self.track_hash_comparison(&command.op)?;
            self.apply_command(entry, &command, effects)?;
            is_snapshot_due |= command.op == Op::TakeSnapshot;
        }
        self.count_log_bytes(entry);

        // The caller serializes this copy of the state, and then calls `finish_snapshot`.
        if is_snapshot_due && !self.is_serializing_snapshot {
            self.is_serializing_snapshot = true;
            self.uncompacted_bytes = 0;
            effects.snapshot_draft = Some(self.draft());
        }

        Ok(())
    }

    /// Applies a log entry's command to the state, and answers the proposal that it came from.
    fn apply_command(
        &mut self,
        entry: &Entry,
        command: &Command,
        effects: &mut Effects,
    ) -> Result<(), FatalError> {
        // Record which leadership wrote this entry, so that a log position that a node or a peer
        // reports can later be checked against this log's history.
        self.state.identity_mut().record(leadership_of(entry), entry.index);
        // A scheduler must stop rather than go on under rules that it doesn't know.
        if let Op::RaiseClusterVersion { to } = command.op {
            check_version(&self.config, to)?;
        }

        let outcome = apply(&mut self.state, entry.index, command);
        // Queue the change for raft-rs, which must be told of every configuration entry. It is
        // derived from the resulting members, so a change that the state has refused alters
        // nothing.
        if let Op::ChangeMembership(change) = &command.op {
            self.conf_changes.push(membership::conf_change(self.state.members(), change.id()));
        }

        effects.applied.push(AppliedEntry {
            index: entry.index,
            clock_ms: self.state.clock_ms(),
            changes: outcome.changes,
            affected: outcome.affected,
        });
        self.respond(entry, outcome.result, effects);

        Ok(())
    }

    /// Once the log is too large, brings the next comparison forward, which takes a snapshot on all
    /// schedulers.
    fn count_log_bytes(&mut self, entry: &Entry) {
        self.uncompacted_bytes += entry.data.len() as u64;
        if self.uncompacted_bytes > LOG_BYTES_MAX.max(self.state.cluster_footprint().bytes) {
            self.uncompacted_bytes = 0;
            self.uncompared_ticks = Some(self.config.compare_ticks);
        }
    }

    /// Responds to the proposal that this scheduler made at this Raft log entry's index, if there
    /// is one.
    fn respond(&mut self, entry: &Entry, result: OpResult, effects: &mut Effects) {
        if let Some((term, ticket)) = self.proposals.remove(&entry.index) {
            let done = AppliedProposal { index: entry.index, result };
            let result = if term == entry.term { Ok(done) } else { Err(LeadershipLost::Dropped) };
            effects.responses.push(ProposalResponse { ticket, result });
        }
    }

    /// Replaces the local cluster state and Raft log with a Raft snapshot from the leader.
    fn install_leader_snapshot(
        &mut self,
        snapshot: Snapshot,
        effects: &mut Effects,
    ) -> Result<(), FatalError> {
        let state = codec::decode_state(&snapshot.data)?;
        if let Err(LogMismatch::Behind { seen }) =
            state.identity().check_contains(self.state.identity().position().as_ref())
        {
            return Err(FatalError::Forked { leader: self.raw.raft.leader_id, index: seen.index });
        }

        self.state = state;
        check_version(&self.config, self.state.cluster_version())?;
        effects.persist.snapshot = Some(snapshot.encode_to_vec().into());
        effects.restored = true;
        self.raw.mut_store().restore(snapshot);

        Ok(())
    }

    /// The number of log entries between Raft snapshots. It is the same on all schedulers so that
    /// they can compare snapshots, and grows with the task count so that serializing snapshots
    /// doesn't dominate their work.
    fn snapshot_every(&self) -> u64 {
        let every = self.config.snapshot_every;
        every * (self.state.tasks().len() as u64 / every).max(1).next_power_of_two()
    }

    /// Installs a Raft snapshot serialized from a [`SnapshotDraft`], and compacts the Raft log.
    /// Call [`RaftReplica::ready`] next.
    ///
    /// # Errors
    /// The snapshot differs from the leader's: the process must stop.
    pub fn finish_snapshot(&mut self, finished: EncodedSnapshot) -> Result<(), FatalError> {
        self.is_serializing_snapshot = false;
        let EncodedSnapshot { snapshot, bytes, fingerprint } = finished;
        let index = snapshot.get_metadata().index;
        if index <= self.raw.store().snapshot_index() {
            // A snapshot from the leader has superseded this one.
            return Ok(());
        }

        self.raw.mut_store().compact(snapshot, self.config.entries_kept);
        self.pending.persist.snapshot = Some(bytes);
        self.own_hash = Some((index, fingerprint));
        self.must_propose_comparison = true;

        self.check_hashes_match()
    }

    /// On the leader, proposes that all schedulers compare the state hash of the latest Raft
    /// snapshot, to detect divergence. A lost proposal isn't retried, because the next snapshot is
    /// compared anyway.
    fn propose_hash_comparison_if_due(&mut self) {
        if std::mem::take(&mut self.must_propose_comparison)
            && self.is_active_leader()
            && let Some((index, digest)) = self.own_hash
        {
            let op = Op::Compare { release: codec::RELEASE.into(), index, digest };
            let command = Command::new(self.state.clock_ms(), op);
            // Fails only if too many proposals are pending.
            drop(self.append(&command));
        }
    }

    /// Follows the schedulers' comparison of state hashes through the log: any change starts a
    /// timer, `TakeSnapshot` has all of them hash their state, and `Compare` brings the leader's
    /// hash. Fails if this scheduler's differs.
    fn track_hash_comparison(&mut self, op: &Op) -> Result<(), FatalError> {
        if let Op::Compare { release, index, digest } = op {
            self.leader_hash = (release == codec::RELEASE).then_some((*index, *digest));
        } else if *op == Op::TakeSnapshot {
            self.uncompared_ticks = None;
        } else {
            self.start_comparison_timer();
        }
        self.check_hashes_match()
    }

    /// Starts counting the ticks until the next comparison of state hashes, unless that has begun.
    fn start_comparison_timer(&mut self) {
        self.uncompared_ticks.get_or_insert(0);
    }

    /// Checks that the latest local Raft snapshot has the same state hash as the leader's, once
    /// both hashes are known.
    fn check_hashes_match(&self) -> Result<(), FatalError> {
        match (self.leader_hash, self.own_hash) {
            (Some((index, leaders)), Some((own_index, own)))
                if index == own_index && leaders != own =>
            {
                Err(FatalError::Diverged { index, own, leaders })
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// Fails all pending proposals and reads after leadership is lost, because their outcome is
    /// unknown here.
    fn fail_if_deposed(&mut self, effects: &mut Effects) {
        if self.raw.raft.state == StateRole::Leader {
            return;
        }

        let unknown = LeadershipLost::Unknown;
        let proposals = std::mem::take(&mut self.proposals).into_values();
        effects
            .responses
            .extend(proposals.map(|(_, ticket)| ProposalResponse { ticket, result: Err(unknown) }));
        self.confirmed_reads.clear();
        let reads = std::mem::take(&mut self.reads).into_iter();
        effects.reads.extend(reads.map(|ticket| ReadResponse { ticket, index: Err(unknown) }));
    }

    fn serve_reads(&mut self, effects: &mut Effects) {
        let applied = self.state.applied();
        let served = self.confirmed_reads.extract_if(.., |(_, index)| *index <= applied);
        for (ticket, index) in served {
            self.reads.retain(|waiting| *waiting != ticket);
            effects.reads.push(ReadResponse { ticket, index: Ok(index) });
        }
    }

    fn check_leader(&self) -> Result<(), SubmitError> {
        match self.raw.raft.state {
            StateRole::Leader if self.is_active_leader() => Ok(()),
            StateRole::Leader => Err(SubmitError::NotReady),
            StateRole::Follower | StateRole::Candidate | StateRole::PreCandidate => {
                Err(SubmitError::NotLeader { leader: self.leader() })
            }
        }
    }

    fn envelopes(&self, messages: Vec<Message>) -> Vec<Envelope> {
        let Some(sender) = self.state.identity().position() else { return Vec::new() };

        let mut envelopes = Vec::new();
        for message in appends::merge(messages) {
            let header = Header { sender, disputed: self.disputed.get(&message.to).copied() };
            envelopes.push(Envelope {
                to: message.to,
                bytes: [header.encode(), message.encode_to_vec()].concat(),
                snapshot: message.get_msg_type() == MessageType::MsgSnapshot,
            });
        }
        envelopes
    }

    fn ticket(&mut self) -> Ticket {
        self.issued_tickets += 1;
        Ticket(self.issued_tickets)
    }
}

/// Checks that this scheduler supports the given cluster version.
fn check_version(
    config: &RaftConfig,
    version: ClusterVersion,
) -> Result<(), UnsupportedClusterVersion> {
    let supported = config.max_version;
    if version > supported {
        Err(UnsupportedClusterVersion { current: version, supported })
    } else {
        Ok(())
    }
}

fn leadership_of(entry: &Entry) -> u64 {
    entry.context.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn command_of(entry: &Entry) -> Result<Command, codec::DecodeError> {
    if entry.get_entry_type() == EntryType::EntryNormal {
        return codec::decode_command(&entry.data);
    }
    codec::decode_command(&ConfChange::decode(entry.data.as_slice()).unwrap_or_default().context)
}

fn log_entry(entry: &Entry) -> LogEntry {
    LogEntry { index: entry.index, bytes: entry.encode_to_vec() }
}
