//! Drives an outgoing transfer: pre-copies a running container, freezes it, dumps it with CRIU, and
//! sends the remaining state.
//!
//! ```text
//! running:                                      preflight -> stream open -> pre-copy
//!                                               -> CRIU started
//! frozen until commit (kill) or abort (thaw):   -> [ frozen, isolated, held ] -> dumped -> sent
//! ```
//!
//! A failure before the freeze leaves the container unchanged. After the freeze, only
//! [`thaw::thaw`] resumes the container and only [`super::kill`] terminates it, each as decided in
//! the Raft log.
//!
//! A transfer is either a migration or a checkpoint. Its *engine* is CRIU or *pre-restore*, which
//! builds the task's processes on the target during pre-copy, and falls back to CRIU for a task
//! that it doesn't support. A *blocker* is something about the task that prevents its transfer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_agent_core::InstanceEvent;
use dray_agent_core::connections::ConnectionScaler;
use dray_agent_core::converge::{PrecopyController, PrecopyPolicy};
use dray_host::clock::unix_ms;
use dray_migration::dirty::{DirtyPageTracker, DirtyTracking};
use dray_migration::preflight::Blocker;
use dray_migration::verify::VerifyMode;
use dray_model::Backoff;
use dray_model::assignment::{Assignment, MigrationAssignment};
use dray_model::ids::InstanceId;
use dray_model::migration::{FreezeTrigger, MigrationParams, MigrationStats};
use dray_model::spec::{MigrationEngine, MigrationMode, OnTimeout};
use dray_prerestore::Unsupported;
use tokio::sync::SemaphorePermit;
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

use super::engine::{CriuEngine, Engine, EngineChoice, Fallback, is_plain_precopy};
use super::execs::ExecEviction;
use super::freeze::{
    CompletedDump, Freeze, FreezeAttempt, FreezeFailure, RemainingState, TaskState, freeze_and_dump,
};
use super::frozen::FrozenContainer;
use super::history::MigrationHistory;
use super::memory::MemorySender;
use super::outgoing::{OutgoingTransfer, TransferRequest};
use super::pre_restore::PreRestoreSender;
use super::precopy::Precopy;
use super::progress::ProgressReporter;
use super::stream::MigrationStream;
use super::task::{DumpCandidate, blocks, ensure_no_blockers};
use super::throttle::{Throttle, lift_throttle};
use super::transient::TransientBlockers;
use super::trees::FileSender;
use super::{MigrationSource, stop_and_copy, thaw};
use crate::instance::lift_io_limits;
use crate::machine::{Machine, blocking, spawn_blocking};
use crate::transfer::{CHUNK_BYTES, PageStreamWriter};

/// Maximum number of times to retry freezing a container after a transient condition prevents its
/// dump, such as a TCP handshake in progress.
const MAX_FREEZE_RETRIES: u32 = 24;
/// Number of freezes in which pre-restore may find something unsupported, which is often
/// short-lived.
const PRE_RESTORE_ATTEMPTS: u32 = 4;
/// Number of attempts to freeze a container that are retried if a socket has an unread UDP
/// datagram. Later attempts let CRIU drop the datagram, as a network might.
const DATAGRAM_WAIT_ATTEMPTS: u32 = 6;
/// How long before a retried freeze to start buffering incoming packets, so that the container can
/// accept all pending connections.
const CONNECTION_SETTLE_TIME: Duration = Duration::from_millis(3);
/// The delays between failed attempts to freeze and dump a container.
const FREEZE_BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(5), Duration::from_millis(40));
/// How long a freeze waits for others. Meanwhile, the task dirties more memory.
const FREEZE_QUEUE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long after its dump a task may be sent without a separate report of the freeze.
const QUICK_TRANSFER_TIME: Duration = Duration::from_millis(30);

/// Why sending a task's state for a migration or checkpoint failed, and whether the container was
/// left frozen.
pub(super) struct TransferFailure {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// Migration statistics collected before the failure.
    pub(super) stats: MigrationStats,
}

impl TransferFailure {
    pub(super) fn new(cause: anyhow::Error, frozen: bool) -> TransferFailure {
        TransferFailure { cause, frozen, stats: MigrationStats::default() }
    }
}

/// Converts an error into a `TransferFailure` that says the container is still running, not frozen.
pub(super) fn failed_while_running(cause: anyhow::Error) -> TransferFailure {
    TransferFailure::new(cause, false)
}

/// Converts an error into a `TransferFailure` that says the container was left frozen.
pub(super) fn failed_while_frozen(cause: anyhow::Error) -> TransferFailure {
    TransferFailure::new(cause, true)
}

/// Sends a container to a migration's target. On success, the container is left frozen.
#[tracing::instrument(skip_all, fields(migration = %migration.migration, to = %migration.peer))]
pub(crate) async fn send(
    source: &MigrationSource,
    id: &InstanceId,
    migration: &MigrationAssignment,
    cancel: &CancellationToken,
) -> InstanceEvent {
    match try_send(source, id, migration, cancel).await {
        Ok(stats) => InstanceEvent::Sent { stats },
        Err(TransferFailure { cause, frozen, stats }) => {
            tracing::warn!(frozen, "failed to send container: {cause:#}");
            if !frozen {
                unthrottle(source, id).await;
            }
            source.rechecks.put(id, ());
            InstanceEvent::SendFailed { message: format!("{cause:#}"), frozen, stats }
        }
    }
}

/// Restores the CPU quota of a container that keeps running, if it was throttled.
pub(super) async fn unthrottle(source: &MigrationSource, id: &InstanceId) {
    if let Err(error) = source.machine.blocking_for(id, lift_throttle).await {
        tracing::error!("failed to restore the container's CPU quota: {error:#}");
    }
}

/// Checks the task, connects to the target and runs the transfer.
async fn try_send(
    source: &MigrationSource,
    id: &InstanceId,
    migration: &MigrationAssignment,
    cancel: &CancellationToken,
) -> Result<MigrationStats, TransferFailure> {
    let candidate = preflight(source, id, migration.params, Some(migration))
        .await
        .map_err(failed_while_running)?;
    let stream = MigrationStream::open(source, migration, id, &candidate, cancel).await;
    let stream = stream.map_err(failed_while_running)?;

    let request = TransferRequest {
        params: migration.params,
        ip: migration.task.ip,
        deadline_ms: migration.deadline_ms,
        to: migration.peer.clone(),
        migration: Some(migration.clone()),
    };
    let transfer = OutgoingTransfer { source, id, request, cancel, candidate, stream };
    let mut result = transfer.run().await;

    if let Err(failure) = &mut result
        && !cancel.is_cancelled()
    {
        // Tell the target why the transfer failed. If it failed first, it answers with its own
        // reason, which is the real cause.
        let target_reason = transfer.stream.fail(format!("{:#}", failure.cause)).await;
        if let Some(reason) = target_reason {
            failure.cause = anyhow!("{}: {reason}", migration.peer);
        }
    }

    result
}

/// Whether a transfer waits for transient blockers, and ends `exec` commands. Checkpoints and the
/// balancer don't.
fn waits_for_blockers(migration: Option<&MigrationAssignment>) -> bool {
    migration.is_some_and(|migration| !migration.is_optional)
}

/// Checks that a container can be migrated or checkpointed, and prepares its dump directories.
pub(super) async fn preflight(
    source: &MigrationSource,
    id: &InstanceId,
    params: MigrationParams,
    migration: Option<&MigrationAssignment>,
) -> Result<DumpCandidate> {
    let check = Preflight {
        params,
        waits_for_blockers: waits_for_blockers(migration),
        is_checkpoint: migration.is_none(),
        history: source.history.clone(),
        assignment: source.node.assignment(),
        lowered_limit: if migration.is_some() { source.check_lowered_limits(id)? } else { None },
    };
    source.machine.blocking_for(id, move |machine, id| check.run(machine, id)).await
}

/// What [`preflight`] takes to its blocking thread.
struct Preflight {
    params: MigrationParams,
    waits_for_blockers: bool,
    is_checkpoint: bool,
    history: MigrationHistory,
    assignment: Arc<Assignment>,
    lowered_limit: Option<Blocker>,
}

impl Preflight {
    /// Inspects the task, and fails if anything blocks its transfer. Otherwise lifts its CPU
    /// throttle and its I/O limits for the pre-copy.
    fn run(self, machine: &Machine, id: &InstanceId) -> Result<DumpCandidate> {
        let params = self.params;
        let mut candidate = DumpCandidate::inspect(machine, id)?;
        candidate.configure(params);
        if self.is_checkpoint {
            // A migration pre-copies large deleted files and huge pages. A checkpoint leaves them
            // to CRIU, so count them with the *ghost files*: the deleted files whose contents
            // CRIU's images include.
            candidate.report.ghost_bytes +=
                candidate.report.deleted_bytes + candidate.report.huge_bytes;
        } else {
            candidate = candidate.for_migration(machine, &self.assignment)?;
        }

        // Clear leftovers of an earlier dump before the free space is measured.
        candidate.clear_dumps()?;
        let mut blockers = candidate.blockers(machine, params)?;
        blockers.extend(self.lowered_limit);
        if self.waits_for_blockers {
            // A blocker with a timeout is transient, and pre-copy waits for it to go away.
            blockers.retain(|blocker| blocker.timeout().is_none());
        }
        if !self.is_checkpoint {
            let limit_ms = params.predicted_freeze_limit_ms();
            let too_slow = self.history.check_freeze(&id.task, &candidate.report.counts, limit_ms);
            blockers.extend(too_slow);
        }
        // Some blockers apply only to CRIU, and don't count if pre-restore may be used.
        blockers.retain(|blocker| blocks(blocker, params.engine));
        ensure_no_blockers(&blockers)?;

        lift_throttle(machine, id)?;
        // Each round flushes the volumes. Under I/O limits that would be slow, and a flush can't be
        // canceled.
        lift_io_limits(machine, id);
        Ok(candidate)
    }
}

enum FreezeOutcome {
    Dumped(Box<CompletedDump>),
    /// The task is running again. It has forked and its copy wouldn't fit, or the engine has
    /// changed.
    Postponed(Box<RemainingState>),
}

impl OutgoingTransfer<'_> {
    /// Pre-copies the task, freezes it and sends its remaining state. The result has the pre-copy
    /// statistics, whichever phase fails.
    pub(super) async fn run(&self) -> Result<MigrationStats, TransferFailure> {
        let mut precopy = MigrationStats::default();
        match self.run_phases(&mut precopy).await {
            Ok(stats) => Ok(MigrationStats {
                rounds: precopy.rounds,
                throttle_percent: precopy.throttle_percent,
                ..stats
            }),
            Err(failure) => Err(TransferFailure { stats: precopy, ..failure }),
        }
    }

    /// Alternates between pre-copy and a freeze until the task is dumped, and then sends the rest.
    /// Returns the statistics of the freeze. Those of pre-copy go to `precopy_stats`, even on
    /// failure.
    async fn run_phases(
        &self,
        precopy_stats: &mut MigrationStats,
    ) -> Result<MigrationStats, TransferFailure> {
        let throttle =
            Throttle::new(&self.source.machine, self.id).map_err(failed_while_running)?;
        let mut remaining = self.open_senders().map_err(failed_while_running)?;
        // `blockers` also limits how long new `exec` commands may run, and must do so until the
        // freeze. It is therefore kept here, and only lent to each pre-copy.
        let mut blockers = self.transient_blockers();
        let began = Instant::now();
        let mut timeout_spent = Duration::ZERO;

        // The permit makes other freezes wait until the final state has been sent.
        let (dumped, _freeze_permit) = loop {
            let precopy = self.new_precopy(remaining, blockers, &throttle, timeout_spent);
            (remaining, blockers) =
                self.run_precopy(precopy, precopy_stats).await.map_err(failed_while_running)?;

            let permit = self.wait_for_other_freezes().await;
            match self.freeze_with_retries(remaining, &throttle).await? {
                FreezeOutcome::Dumped(dumped) => break (*dumped, permit),
                FreezeOutcome::Postponed(unsent) => remaining = *unsent,
            }

            // The task runs again. Pre-copy continues under its bandwidth limit, and without the
            // I/O limits that the thaw has restored.
            self.stream.outbox.restore_limit();
            lift_io_limits(&self.source.machine, self.id);
            timeout_spent = began.elapsed();
        };

        self.send_final_state(dumped).await.map_err(failed_while_frozen)
    }

    /// Freezes that share CPUs all take longer. A group's must overlap nevertheless.
    async fn wait_for_other_freezes(&self) -> Option<SemaphorePermit<'_>> {
        self.request
            .migration
            .as_ref()
            .filter(|migration| migration.freeze == FreezeTrigger::WhenReady)?;
        tokio::time::timeout(FREEZE_QUEUE_TIMEOUT, self.source.freeze_permits.acquire())
            .await
            .ok()?
            .ok()
    }

    fn open_senders(&self) -> Result<RemainingState> {
        Ok(RemainingState {
            engine: block_in_place(|| self.choose_engine())?,
            trees: block_in_place(|| FileSender::open(self))?,
        })
    }

    /// Chooses pre-restore if the task and the parameters allow it, and otherwise CRIU. Fails if
    /// pre-restore is impossible, and CRIU is forbidden or blocked.
    fn choose_engine(&self) -> Result<Engine> {
        let params = self.request.params;
        let memory = dirty_tracking(params).map(|tracking| self.memory_sender(tracking));
        let criu = CriuEngine { memory, ..CriuEngine::default() };

        let is_plain_migration = self.request.migration.is_some() && is_plain_precopy(params);
        let machine = &self.source.machine;
        match EngineChoice::new(machine, &self.candidate, params.engine, is_plain_migration) {
            EngineChoice::Criu => Ok(Engine::Criu(criu)),
            EngineChoice::Unsupported(cause) => self.fallback(criu).switch_to_criu(&cause),
            EngineChoice::PreRestore(source) => {
                self.start_pre_restore(*source, self.fallback(criu))
            }
        }
    }

    /// Connects a pre-restore to the target. Uses the `fallback` instead if that fails, or if the
    /// task's last pre-restore was aborted.
    fn start_pre_restore(
        &self,
        mut pre_restore: dray_prerestore::Source,
        mut fallback: Fallback,
    ) -> Result<Engine> {
        // Some failures of a pre-restore come too late to fall back to CRIU, and abort the
        // migration. So that this attempt doesn't fail in the same way, use CRIU if it can migrate
        // the task.
        let has_aborted_before = self.source.aborted_pre_restores.take(self.id).is_some();
        if has_aborted_before && matches!(fallback, Fallback::Criu(_)) {
            let cause = dray_prerestore::Error::from(Unsupported::Aborted);
            return fallback.switch_to_criu(&cause.into());
        }

        // The task's vDSO needn't be replaced if the target's is identical, so give pre-restore the
        // target's to compare. Tests that have only one kernel use the failpoint to withhold it,
        // which makes them exercise the replacement.
        if self.source.machine.failpoint_blocking("source-comparing-vdso").is_ok() {
            pre_restore.set_target_vdso(&self.stream.target_vdso);
        }

        let migration = self.request.migration.as_ref().context("a checkpoint has no target")?;
        let outbox = self.stream.outbox.clone();
        match PageStreamWriter::open(&self.source.machine.credentials, migration, &outbox) {
            Ok(pages) => {
                let sender = PreRestoreSender::new(pre_restore, outbox, pages);
                Ok(Engine::pre_restore(sender, fallback))
            }
            Err(cause) => fallback.switch_to_criu(&cause),
        }
    }

    /// Decides whether `criu` may take over if pre-restore can't migrate the task.
    fn fallback(&self, criu: CriuEngine) -> Fallback {
        let params = self.request.params;
        if params.engine == MigrationEngine::PreRestore {
            return Fallback::Forbidden;
        }

        let report = &self.candidate.report;
        let limit_ms = params.predicted_freeze_limit_ms();
        let too_slow = self.source.history.check_freeze(&self.id.task, &report.counts, limit_ms);
        match report.blockers.iter().chain(&too_slow).find(|blocker| blocker.timeout().is_none()) {
            Some(blocker) => Fallback::Blocked(blocker.clone()),
            None => Fallback::Criu(criu),
        }
    }

    fn transient_blockers(&self) -> TransientBlockers {
        let waits = waits_for_blockers(self.request.migration.as_ref());
        let execs = waits.then(|| ExecEviction::new(&self.source.execs, self.id));
        TransientBlockers::new(
            &self.candidate,
            &self.source.node,
            execs,
            self.waits_for_closed_sockets(),
        )
    }

    /// Assembles the state of the pre-copy loop. `spent` is the part of the timeout that passed
    /// before a freeze was postponed.
    fn new_precopy(
        &self,
        remaining: RemainingState,
        blockers: TransientBlockers,
        throttle: &Throttle,
        spent: Duration,
    ) -> Precopy {
        let Self { source, id, request, candidate, stream, .. } = self;
        let policy = precopy_policy(request, spent);
        let reporter = request.migration.as_ref().map(|assigned| ProgressReporter {
            transfers: source.transfers.clone(),
            migration: assigned.migration,
            outbox: stream.outbox.clone(),
        });

        Precopy {
            source: MigrationSource::clone(source),
            id: InstanceId::clone(id),
            migration: request.migration.clone(),
            connections: self.connections(),
            stream: stream.clone(),
            engine: remaining.engine,
            trees: remaining.trees,
            throttle: throttle.clone(),
            converge: PrecopyController::new(policy, source.history.bandwidth(&request.to)),
            reporter,
            cancel: self.cancel.clone(),
            blockers,
            counts: candidate.report.counts,
            rounds: Vec::new(),
            reported_converged: false,
            throttle_percent: 0,
        }
    }

    /// Tracks the dirty pages of every container of the task.
    fn memory_sender(&self, dirty_tracking: DirtyTracking) -> MemorySender {
        let trackers = self.candidate.all().map(|container| {
            let tracker = DirtyPageTracker::new(dirty_tracking, container.spec.freezer.clone());
            let tracker = if self.request.migration.is_some() {
                tracker.with_files(container.mount_points())
            } else {
                tracker
            };
            (container.member.number, tracker)
        });
        MemorySender::new(trackers.collect(), self.stream.outbox.clone())
    }

    /// Copies memory and files while the task runs. Returns what is left to send in the freeze, and
    /// gives `precopy`'s blockers back. Can be canceled at any time, and fills in `stats` even
    /// then.
    async fn run_precopy(
        &self,
        mut precopy: Precopy,
        stats: &mut MigrationStats,
    ) -> Result<(RemainingState, TransientBlockers)> {
        // After a postponed freeze, the statistics continue from the earlier rounds.
        precopy.rounds = std::mem::take(&mut stats.rounds);
        precopy.throttle_percent = stats.throttle_percent;

        // The state moves to a blocking thread, and comes back whatever the result.
        let (result, precopy) = blocking(move || Ok((precopy.run(), precopy))).await?;
        let fixed_freeze_cost = precopy.fixed_freeze_cost();
        let Precopy { mut engine, trees, rounds, throttle_percent, converge, blockers, .. } =
            precopy;
        stats.rounds = rounds;
        stats.throttle_percent = throttle_percent;

        if let Err(error) = result {
            // Dropping the senders releases the task's page tracking, which can take long.
            spawn_blocking(move || drop((engine, trees))).await?;
            return Err(error);
        }

        if !stats.rounds.is_empty() {
            self.source.history.record_bandwidth(&self.request.to, converge.bandwidth());
        }

        // Post-copy sends memory after the task has resumed on the target. Set the threshold so
        // that it is used only if more memory remains than fits into the downtime budget.
        let is_postcopy = self.request.migration.is_some() && self.request.params.is_postcopy();
        if is_postcopy && let Engine::Criu(criu) = &mut engine {
            criu.postcopy_threshold_bytes = Some(converge.budget_bytes(fixed_freeze_cost));
        }

        Ok((RemainingState { engine, trees }, blockers))
    }

    /// Returns whether the freeze must wait for closed sockets to finish sending. Not for
    /// checkpoints, which keep no connections, nor on nodes configured to accept such losses.
    fn waits_for_closed_sockets(&self) -> bool {
        self.request.migration.is_some()
            && self.source.machine.config.migration.verify != VerifyMode::Security
    }

    /// Determines how many parallel TCP connections the migration may open to its target.
    fn connections(&self) -> ConnectionScaler {
        let config = self.source.machine.config.migration;
        let is_limited = config.bandwidth.is_some()
            || self.request.params.bandwidth_bytes_per_s.is_some()
            || self.request.migration.is_none();

        ConnectionScaler::new(
            self.source.machine.about.capabilities.cpus,
            config.connections,
            is_limited,
        )
    }

    /// Freezes the container and dumps it. If the checks find something transient, such as a TCP
    /// handshake in progress, the container is briefly thawed and frozen again. If quick retries
    /// can't help, the freeze is postponed, and the caller goes back to pre-copy.
    ///
    /// Cancellation doesn't interrupt an attempt, because CRIU must let go of the task itself.
    async fn freeze_with_retries(
        &self,
        mut remaining: RemainingState,
        throttle: &Throttle,
    ) -> Result<FreezeOutcome, TransferFailure> {
        let mut retries = 0;
        let mut pre_restore_failures = 0;
        // `freeze_and_dump` sets this flag once it has told the leader of the freeze. The freeze's
        // deadline then leaves no time to fall back to CRIU.
        let mut is_reported_to_leader = false;

        loop {
            let freeze = self.new_freeze(retries, &remaining.engine, throttle);
            let attempt = freeze_and_dump(freeze, remaining, &mut is_reported_to_leader).await;
            let failure = match attempt {
                Ok(dumped) => return Ok(FreezeOutcome::Dumped(Box::new(dumped))),
                Err(failure) => failure,
            };
            let (cause, mut unsent) = self.thaw_if_retryable(failure, retries).await?;

            // If pre-restore keeps finding something unsupported, go back to pre-copy with CRIU.
            if cause.is::<dray_prerestore::Error>() {
                pre_restore_failures += 1;
            }
            if pre_restore_failures == PRE_RESTORE_ATTEMPTS {
                self.fall_back_to_criu(&mut unsent.engine, &cause, is_reported_to_leader)
                    .map_err(failed_while_running)?;
                return Ok(FreezeOutcome::Postponed(unsent));
            }

            if retries == MAX_FREEZE_RETRIES || self.cancel.is_cancelled() {
                return Err(failed_while_running(cause));
            }
            tokio::time::sleep(FREEZE_BACKOFF.delay(retries)).await;

            // If the task has forked, the processes that CRIU restores may not fit the task's
            // memory limit. That condition outlasts these quick retries, so go back to pre-copy and
            // wait there. A transfer that doesn't wait for blockers fails instead.
            if !unsent.engine.is_pre_restore() && self.candidate.is_over_memory_limit() {
                if !waits_for_blockers(self.request.migration.as_ref()) {
                    return Err(failed_while_running(cause));
                }
                return Ok(FreezeOutcome::Postponed(unsent));
            }

            remaining = *unsent;
            retries += 1;
        }
    }

    /// Thaws the task after a failed attempt to freeze it, if the attempt can be repeated. Returns
    /// the failure's cause, and the state that remains to be sent. Any other failure ends the
    /// transfer.
    async fn thaw_if_retryable(
        &self,
        failure: FreezeFailure,
        retries: u32,
    ) -> Result<(anyhow::Error, Box<RemainingState>), TransferFailure> {
        let FreezeFailure { cause, task } = failure;
        match *task {
            TaskState::Retryable(packets, unsent) => {
                tracing::info!(
                    tries = retries,
                    "retrying freeze after a transient blocker: {cause:#}"
                );
                thaw::thaw_detached(self.source, self.id, self.request.ip, Some(packets))
                    .await
                    .map_err(failed_while_frozen)?;
                self.candidate.clear_dumps().map_err(failed_while_running)?;
                Ok((cause, unsent))
            }
            TaskState::Running => {
                // Make the task's next migration prefer CRIU.
                if cause.is::<dray_prerestore::Error>() {
                    self.source.aborted_pre_restores.put(self.id, ());
                }
                Err(failed_while_running(cause))
            }
            TaskState::Frozen(packets) => {
                // The migration's abort thaws the task, and delivers these packets.
                let frozen = FrozenContainer { packets, ..FrozenContainer::default() };
                self.source.frozen.put(self.id, frozen);
                Err(failed_while_frozen(cause))
            }
        }
    }

    /// Sets up one attempt to freeze the task. `retries` is 0 for the first.
    fn new_freeze(&self, retries: u32, engine: &Engine, throttle: &Throttle) -> Freeze {
        let attempt = FreezeAttempt {
            ip: self.request.ip,
            settle_time: if retries == 0 { Duration::ZERO } else { CONNECTION_SETTLE_TIME },
            wait_for_datagrams: retries < DATAGRAM_WAIT_ATTEMPTS,
            wait_for_closed_sockets: self.waits_for_closed_sockets(),
            needs_inspection: !engine.is_pre_restore()
                || !waits_for_blockers(self.request.migration.as_ref()),
            max_downtime: self.request.params.max_downtime_ms.map(Duration::from_millis),
            cancel: self.cancel.clone(),
        };

        Freeze {
            source: self.source.clone(),
            candidate: self.candidate.clone(),
            throttle: throttle.clone(),
            stream: self.stream.clone(),
            attempt,
        }
    }

    /// Switches `engine` from pre-restore to CRIU, which has to copy all memory again. Fails if
    /// there is no time for that, because the task's group is frozen or the leader has been told of
    /// the freeze (`is_reported`).
    fn fall_back_to_criu(
        &self,
        engine: &mut Engine,
        cause: &anyhow::Error,
        is_reported: bool,
    ) -> Result<()> {
        // Record the failure first, so that the task's next migration starts with CRIU if one of
        // the steps below ends this one.
        self.source.aborted_pre_restores.put(self.id, ());
        block_in_place(|| engine.fall_back(cause))?;

        // Only the members of a migration group wait for a signal to freeze.
        let is_in_group = self
            .request
            .migration
            .as_ref()
            .is_some_and(|migration| migration.freeze == FreezeTrigger::Wait);
        ensure!(
            !is_in_group,
            "{cause:#}, and the frozen group can't wait for CRIU's pre-copy: try again"
        );
        ensure!(
            !is_reported,
            "{cause:#}, and the freeze's deadline leaves no time for CRIU's pre-copy: try again"
        );
        Ok(())
    }

    /// Sends the frozen task's state that has not been sent by the time CRIU finishes its dump.
    async fn send_final_state(&self, dumped: CompletedDump) -> Result<MigrationStats> {
        let sending = async {
            self.source.machine.failpoint("source-frozen").await?;
            let stats =
                stop_and_copy::send_final_state(self.source, &self.candidate, &self.stream, dumped)
                    .await?;
            self.source.machine.failpoint("source-sent").await?;
            anyhow::Ok(stats)
        };

        tokio::select! {
            // The stream is dropped with this transfer, which also ends the target's side.
            sent = sending => sent.context("failed to send the final state"),
            () = self.cancel.cancelled() => Err(anyhow!("transfer canceled")),
            never = self.report_freeze() => match never {},
        }
    }

    /// Tells the node's event loop that the task is frozen. A quick migration saves that Raft
    /// entry, because its result follows.
    async fn report_freeze(&self) -> Infallible {
        if self.request.migration.is_some() && self.request.params.max_downtime_ms.is_none() {
            tokio::time::sleep(QUICK_TRANSFER_TIME).await;
        }
        self.source.node.send_event(self.id, InstanceEvent::Froze).await;
        std::future::pending().await
    }
}

/// Selects the dirty page tracking method, or `None` if the CRIU images contain all memory. The
/// migration parameters only determine whether memory is sent as pages; the source picks the
/// tracking method itself.
fn dirty_tracking(params: MigrationParams) -> Option<DirtyTracking> {
    use dray_model::migration::DirtyTracking as ModelTracking;
    match params.dirty_tracking {
        ModelTracking::WriteProtect | ModelTracking::SoftDirty => Some(DirtyTracking::detect()),
        ModelTracking::None => None,
    }
}

/// Derives the pre-copy policy from a transfer's parameters. `spent` is the part of the timeout
/// that has already passed.
fn precopy_policy(request: &TransferRequest, spent: Duration) -> PrecopyPolicy {
    /// Unlike `Duration::MAX`, this can be added to an `Instant`.
    const NEVER: Duration = Duration::from_secs(1 << 32);

    let params = request.params;
    let policy = PrecopyPolicy {
        precopy: params.mode.has_precopy(),
        single_round: params.mode == MigrationMode::PostCopy,
        budget: Duration::from_millis(params.downtime_budget_ms),
        timeout: Duration::from_millis(params.timeout_ms).saturating_sub(spent),
        force: match params.on_timeout {
            OnTimeout::Cancel => false,
            OnTimeout::Force | OnTimeout::PostCopy => true,
        },
        limit: params.bandwidth_bytes_per_s,
    };

    // A stall timeout restarts whenever the migration makes progress, and only the leader enforces
    // it. Any other timeout is shortened to end before the leader's deadline, because only the
    // source can report what failed to converge.
    if params.is_stall_timeout {
        PrecopyPolicy { timeout: NEVER, ..policy }
    } else {
        policy.end_before(request.deadline_ms, unix_ms(), CHUNK_BYTES as u64)
    }
}
