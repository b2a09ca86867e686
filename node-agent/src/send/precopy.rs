//! The pre-copy loop: copies a running task in rounds until the remainder is small enough to send
//! during the freeze.
//!
//! ```text
//! scan -> decide -> (throttle) -> send changes -> target acknowledges -> scan ...
//! ```
//!
//! The loop runs on a dedicated thread and never stops the task. If it fails, it restores the
//! task's original CPU quota. If it succeeds, the task stays throttled, and the freeze restores the
//! quota.
//!
//! The *controller* makes the decisions. The *engine* copies the memory, and is either
//! CRIU or *pre-restore*, which builds the task's processes on the target during the rounds. If
//! pre-restore turns out not to support the task, CRIU takes over.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use dray_agent_core::InstanceEvent;
use dray_agent_core::connections::ConnectionScaler;
use dray_agent_core::converge::{
    FileMeasurement, PrecopyAction, PrecopyController, PrecopyDecision, RoundMeasurement,
};
use dray_migration::preflight::ObjectCounts;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::{FreezeTrigger, PreCopyRound};
use dray_prerestore::Unsupported;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::MigrationSource;
use super::engine::Engine;
use super::parallel::StreamScaler;
use super::progress::ProgressReporter;
use super::stream::MigrationStream;
use super::throttle::Throttle;
use super::transient::TransientBlockers;
use super::trees::FileSender;
use crate::instance::{lift_io_limits, may_warm_up};
use crate::transfer::OutboxItem;
use crate::transfer::clock::micros;

/// How many times per second a pre-copy round checks its deadline. Several checks then fall into
/// `MIN_DEADLINE_MARGIN`.
const DEADLINE_CHECKS_PER_SECOND: u64 = 4;

/// The second sends what has changed during the first, which is long.
const CATCH_UP_ROUNDS: u32 = 2;
/// After a longer pre-copy, even an empty round is needed: it finds out whether the copy's clocks
/// lag. Below `CLOCK_LAG_MAX`, up to which a freeze can wait for them instead.
const BRIEF_PRECOPY: Duration = Duration::from_millis(400);

/// The pre-copy state of one task.
pub(super) struct Precopy {
    pub(super) source: MigrationSource,
    pub(super) id: InstanceId,
    /// The migration, or `None` when taking a checkpoint.
    pub(super) migration: Option<MigrationAssignment>,
    pub(super) connections: ConnectionScaler,
    pub(super) stream: MigrationStream,
    pub(super) engine: Engine,
    pub(super) trees: FileSender,
    pub(super) throttle: Throttle,
    pub(super) controller: PrecopyController,
    /// `None` when taking a checkpoint, which reports no progress.
    pub(super) reporter: Option<ProgressReporter>,
    pub(super) cancel: CancellationToken,
    pub(super) blockers: TransientBlockers,
    pub(super) counts: ObjectCounts,
    pub(super) rounds: Vec<PreCopyRound>,
    pub(super) reported_converged: bool,
    /// The highest CPU throttling applied to the task, in percent.
    pub(super) throttle_percent: u32,
}

/// Timestamps and measurements of the last pre-copy round.
struct RoundState {
    began: Instant,
    last_scan_at: Option<Instant>,
    /// The measurements behind the last decision on whether pre-copy has converged. A completed
    /// round updates the amounts sent.
    measured: RoundMeasurement,
    converged: bool,
}

impl Precopy {
    /// Runs pre-copy rounds until the task should be frozen. An error means that the task must not
    /// be frozen.
    pub(super) fn run(&mut self) -> Result<()> {
        let copied = self.copy_until_freeze();
        // Data sent during the freeze must arrive in order, so switch to a single connection.
        Handle::current().block_on(self.stream.close_memory_streams());
        let lifted = if copied.is_err() { self.throttle.lift() } else { Ok(()) };
        copied.and(lifted)
    }

    /// Estimates the freeze time besides sending.
    pub(super) fn fixed_freeze_cost(&self) -> Duration {
        self.source.history.freeze_time(&self.id.task, self.engine.kind(), &self.counts)
    }

    /// Runs rounds as the controller decides, and returns when it is time to freeze the task.
    fn copy_until_freeze(&mut self) -> Result<()> {
        self.source.machine.failpoint_blocking("source-precopy")?;
        if let Some(reporter) = &self.reporter {
            reporter.report_start(self.round_number());
        }

        // The timeout starts here, because the leader's deadline doesn't wait for these two steps.
        let mut state = RoundState {
            began: Instant::now(),
            last_scan_at: None,
            measured: RoundMeasurement::default(),
            converged: false,
        };
        self.trees.volumes.skip_blocks_on_target(&self.stream)?;
        self.send_container_logs()?;

        loop {
            let decision = self.scan_and_decide(&mut state)?;
            match decision.action {
                PrecopyAction::Send { pause } => self.run_round_and_pause(&mut state, pause)?,
                PrecopyAction::Throttle { permille } => {
                    self.throttle_task(permille)?;
                    self.run_round(&mut state)?;
                }
                // A pre-restore can't freeze the task before its first round has built the
                // processes on the target, so run that round however little there is to send.
                PrecopyAction::Idle { .. } if self.engine.needs_round() => {
                    self.run_round(&mut state)?;
                }
                PrecopyAction::Idle { pause } => self.sleep(pause)?,
                PrecopyAction::Cancel => bail!("{}", decision.reason),
                PrecopyAction::Freeze | PrecopyAction::Force => {
                    let can_freeze = self.prepare_for_freeze(&mut state)?;
                    if can_freeze {
                        self.stream.outbox.lift_limit();
                        tracing::info!(
                            rounds = self.rounds.len(),
                            reason = &*decision.reason,
                            "freezing task"
                        );
                        return self.source.machine.failpoint_blocking("source-converged");
                    }
                }
            }
        }
    }

    /// Leaves the task `permille` of its CPU time.
    fn throttle_task(&mut self, permille: u32) -> Result<()> {
        self.throttle.apply(permille)?;
        let lost_percent = (1000 - permille.min(1000)) / 10;
        self.throttle_percent = self.throttle_percent.max(lost_percent);
        self.source.machine.failpoint_blocking("source-throttled")
    }

    /// Does the work that must come before the freeze for which the controller asks. Returns
    /// whether the task can be frozen now. If not, the controller must decide again.
    fn prepare_for_freeze(&mut self, state: &mut RoundState) -> Result<bool> {
        // A pre-restore can't freeze the task before its first round has built the processes on the
        // target, so run that round however little there is to send.
        if self.engine.needs_round() {
            self.run_round(state)?;
            return Ok(false);
        }

        // Something transient, such as a busy socket, blocks the freeze. Wait for it to pass, and
        // keep the target up to date meanwhile if the migration's mode has pre-copy rounds.
        if self.should_postpone_freeze(state)? {
            let pause = self.blockers.pause();
            if self.controller.is_precopy() {
                self.run_round_and_pause(state, pause)?;
            } else {
                self.sleep(pause)?;
            }
            return Ok(false);
        }

        if !self.engine.is_pre_restore() {
            return Ok(true);
        }

        // The search for blockers above takes longer than a pre-restore's whole freeze. Send what
        // the task has changed in that time now, so that it doesn't lengthen the freeze.
        self.catch_up(state)?;
        // If CRIU has taken over during those rounds, it has copied no memory yet, so the task
        // isn't ready to be frozen.
        Ok(self.engine.is_pre_restore())
    }

    /// Sends what has changed during the search for blockers, which takes longer than a
    /// pre-restore's freeze. Stops early if CRIU takes over.
    fn catch_up(&mut self, state: &mut RoundState) -> Result<()> {
        for _ in 0..CATCH_UP_ROUNDS {
            if !state.converged || is_urgent(&self.source, self.migration_id()) {
                break;
            }

            let (memory_bytes, files) = self.scan_for_changes()?;
            let is_unchanged = memory_bytes == 0 && files.read_bytes == 0 && files.send_bytes == 0;
            if is_unchanged && state.began.elapsed() < BRIEF_PRECOPY {
                break;
            }

            self.run_round(state)?;
            if !self.engine.is_pre_restore() {
                break;
            }
        }

        Ok(())
    }

    /// Switches from pre-restore to CRIU, which has to copy all memory again. Fails if the leader
    /// counts this task as converged, because it may then freeze the task's group at any time.
    fn fall_back(&mut self, cause: &anyhow::Error) -> Result<()> {
        let is_in_group = self.migration.as_ref().is_some_and(is_group_member);
        if is_in_group && self.reported_converged && self.engine.is_pre_restore() {
            self.source.aborted_pre_restores.put(&self.id, ());
            bail!("{cause:#}, and the converged group can't wait for CRIU's pre-copy: try again");
        }

        self.controller.start_over();
        self.engine.fall_back(cause)
    }

    fn should_postpone_freeze(&mut self, state: &RoundState) -> Result<bool> {
        let is_late = state.began.elapsed() >= self.controller.timeout();
        self.blockers.should_wait(
            self.engine.kind(),
            is_late || is_urgent(&self.source, self.migration_id()),
        )
    }

    /// Sends the container logs. They are sent before the freeze even without pre-copy rounds,
    /// because copying them doesn't slow the task down.
    fn send_container_logs(&mut self) -> Result<()> {
        let number = self.round_number();
        let migration = self.migration_id();
        let source = &self.source;
        let cancel = &self.cancel;
        self.trees.send_logs(&|| !cancel.is_cancelled() && !is_urgent(source, migration))?;
        self.sync_with_target(number, None).map(drop)
    }

    /// Scans for changed memory and files, decides the next pre-copy step (such as another round or
    /// the freeze), and reports the decision.
    fn scan_and_decide(&mut self, state: &mut RoundState) -> Result<PrecopyDecision> {
        let now = Instant::now();
        let (memory_bytes, files) = self.scan_for_changes()?;
        let pending_bytes = memory_bytes.saturating_add(files.send_bytes);
        let previous_scan = state.last_scan_at.replace(now);
        let measured = RoundMeasurement {
            elapsed: state.began.elapsed(),
            memory_bytes,
            files,
            dirtied_in: previous_scan.map_or(Duration::ZERO, |previous| now - previous),
            // The freeze also has to compare the task's shared memory. A freeze time that was
            // measured for this task already includes that, so take the larger of the two costs,
            // not their sum.
            fixed: self.fixed_freeze_cost().max(self.engine.shared_memory_cost()),
            ..state.measured
        };

        // What is pending now is what the task has dirtied during the last round.
        if let Some(round) = self.rounds.last_mut() {
            round.dirty_bytes = pending_bytes;
        }

        let decision =
            self.controller.next(&measured, freeze_instruction(&self.source, self.migration_id()));
        state.measured = measured;
        state.converged = decision.converged;
        tracing::debug!(?measured, ?decision, "pre-copy decision");
        if let Some(reporter) = &self.reporter {
            let waiting_for = self.blockers.take_wait_reason();
            reporter.report_decision(&decision, self.round_number(), pending_bytes, waiting_for);
        }

        self.report_convergence_once(&decision, state)?;
        Ok(decision)
    }

    /// Tells the leader when the task is first ready to be frozen. The leader waits for this report
    /// to freeze a group, so it isn't needed if the task is frozen immediately.
    fn report_convergence_once(
        &mut self,
        decision: &PrecopyDecision,
        state: &RoundState,
    ) -> Result<()> {
        let keeps_running =
            matches!(decision.action, PrecopyAction::Send { .. } | PrecopyAction::Idle { .. });
        let is_ready = decision.converged && !self.engine.needs_round();
        if self.reported_converged || !keeps_running || !is_ready {
            return Ok(());
        }
        if self.should_postpone_freeze(state)? {
            return Ok(());
        }

        self.reported_converged = true;
        Handle::current().block_on(self.source.node.send_event(&self.id, InstanceEvent::Converged));
        Ok(())
    }

    /// Returns the amount of changed memory and files, or zero if the migration mode has no
    /// pre-copy rounds.
    fn scan_for_changes(&mut self) -> Result<(u64, FileMeasurement)> {
        if !self.controller.is_precopy() {
            return Ok((0, FileMeasurement::default()));
        }
        // A snapshot for the replica may have restored the task's I/O limits.
        lift_io_limits(&self.source.machine, &self.id);
        let memory_bytes = self.engine.scan()?;
        Ok((memory_bytes, self.trees.scan()?))
    }

    /// Runs one pre-copy round, with no pause after it.
    fn run_round(&mut self, state: &mut RoundState) -> Result<()> {
        self.run_round_and_pause(state, Duration::ZERO)
    }

    /// Runs one pre-copy round: sends the changes and waits for the target's acknowledgment. On
    /// timeout, the remainder is left for the freeze or the migration is canceled. The round lasts
    /// at least `pause`, unless the assignment changes.
    fn run_round_and_pause(&mut self, state: &mut RoundState, pause: Duration) -> Result<()> {
        let started = Instant::now();
        let number = self.round_number();
        // `cleaned_bytes` is the dirty memory that a complete round of a pre-restore has dealt
        // with, which the controller uses to estimate the freeze. Clear the previous round's value,
        // in case this round doesn't complete.
        state.measured.cleaned_bytes = 0;

        // The target must know of a new memfd before its pages arrive on the parallel connections.
        if self.engine.take_new_memfds() {
            self.sync_with_target(number, None)?;
        }

        // Content is counted before compression, and link bytes as they are sent.
        let link_bytes_before = self.stream.outbox.sent().total();
        let content_bytes_before = self.stream.outbox.content();
        let timeout_at = state.began + self.controller.timeout();
        let should_continue = self.continue_until(timeout_at);
        let cancel_at = self.controller.cancels_on_timeout().then_some(timeout_at);

        // A pre-restore's first round needs the files before the memory.
        if self.engine.needs_round() {
            self.send_mount_points(number, cancel_at, &should_continue)?;
        }
        self.send_changes(number, &should_continue)?;
        let is_stored = self.end_round(number, cancel_at, &should_continue)?;
        if !is_stored {
            self.fail_unless_converged(state)?;
            return self.sleep(pause);
        }

        // Measure the round for the next decision.
        let took = started.elapsed();
        state.measured.sent_bytes = self.stream.outbox.content() - content_bytes_before;
        state.measured.link_bytes = self.stream.outbox.sent().total() - link_bytes_before;
        state.measured.sent_in = took;
        // Only a round that wasn't cut short has dealt with all dirty memory.
        if self.engine.is_pre_restore() && should_continue() {
            state.measured.cleaned_bytes = state.measured.memory_bytes;
        }

        self.rounds.push(PreCopyRound {
            number,
            sent_bytes: state.measured.link_bytes,
            // The next scan fills this in.
            dirty_bytes: 0,
            took_us: micros(took),
        });

        self.sleep(pause.saturating_sub(took))
    }

    /// Returns the test of whether a round may go on sending. It turns false at `timeout_at`, on
    /// cancellation, or when the leader demands the freeze.
    fn continue_until(&self, timeout_at: Instant) -> impl Fn() -> bool + use<> {
        let cancel = self.cancel.clone();
        let source = self.source.clone();
        let migration = self.migration_id();
        move || {
            Instant::now() < timeout_at && !cancel.is_cancelled() && !is_urgent(&source, migration)
        }
    }

    /// Sends the changed memory, and then the changed files.
    fn send_changes(&mut self, round: u32, should_continue: &dyn Fn() -> bool) -> Result<()> {
        self.send_memory(should_continue)?;
        self.trees.send_while(should_continue)?;

        // The list of cached files is only a hint for the target, so it is sent once.
        if round == 1
            && let Some(migration) = &self.migration
            && may_warm_up(&migration.task)
        {
            self.trees.send_page_cache(should_continue)?;
        }
        Ok(())
    }

    /// Sends the changed memory. Falls back to CRIU if pre-restore turns out not to support the
    /// task.
    fn send_memory(&mut self, should_continue: &dyn Fn() -> bool) -> Result<()> {
        let part_bytes = self.controller.effective_bandwidth() / DEADLINE_CHECKS_PER_SECOND;
        let scaler = self.migration.as_ref().map(|migration| StreamScaler {
            machine: &self.source.machine,
            migration,
            stream: &self.stream,
            connections: &mut self.connections,
            since: (Instant::now(), self.stream.outbox.sent().memory),
        });

        let sent = self.engine.send_while(part_bytes, should_continue, scaler);
        if let Err(cause) = &sent
            && let Some(dray_prerestore::Error::Unsupported(_)) = cause.downcast_ref()
        {
            return self.fall_back(cause);
        }
        sent
    }

    /// Waits until the target has stored a whole round. Returns `false` if `cancel_at` comes first.
    fn end_round(
        &mut self,
        number: u32,
        cancel_at: Option<Instant>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<bool> {
        // Wait for the pages on the parallel connections first. Otherwise the next round's copy of
        // a page could overtake this round's.
        self.stream.outbox.block_on(self.stream.flush_memory_streams(number))??;

        if cancel_at.is_some_and(|cancel_at| Instant::now() >= cancel_at) {
            return Ok(false);
        }

        // The round was cut short, so the freeze or a cancellation comes next. Send what is still
        // queued at full speed, because the bandwidth limit would only delay that.
        if !should_continue() {
            self.stream.outbox.lift_limit();
        }

        self.sync_with_target(number, cancel_at)
    }

    /// Sends the file trees, in which a pre-restore mounts and maps from its first update on. Falls
    /// back to CRIU if the target doesn't have them in time.
    fn send_mount_points(
        &mut self,
        round: u32,
        cancel_at: Option<Instant>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<()> {
        self.trees.send_trees_while(should_continue)?;
        let is_stored = should_continue() && self.sync_with_target(round, cancel_at)?;
        if !is_stored {
            self.fall_back(&dray_prerestore::Error::from(Unsupported::NoTime).into())?;
        }
        Ok(())
    }

    /// Waits until the target has stored all that was sent on the main stream. Returns `false` if
    /// `deadline` passes first.
    fn sync_with_target(&mut self, round: u32, deadline: Option<Instant>) -> Result<bool> {
        self.stream.outbox.put(OutboxItem::round(round))?;
        self.wait_for_round_ack(round, deadline)
    }

    /// Handles a timeout in the middle of a pre-copy round. Fails unless pre-copy had converged, in
    /// which case the remaining data is small enough to send during the freeze.
    fn fail_unless_converged(&self, state: &RoundState) -> Result<()> {
        let measured = RoundMeasurement { elapsed: state.began.elapsed(), ..state.measured };
        ensure!(state.converged, "{}", self.controller.not_converged_message(&measured));
        Ok(())
    }

    fn round_number(&self) -> u32 {
        u32::try_from(self.rounds.len()).unwrap_or(u32::MAX).saturating_add(1)
    }

    /// Waits until the migration's target acknowledges that it has stored a pre-copy round. Returns
    /// `false` if `deadline` passes first. If the target reports that its pre-restore has failed,
    /// falls back to CRIU.
    fn wait_for_round_ack(&mut self, number: u32, deadline: Option<Instant>) -> Result<bool> {
        let mut assignment = self.source.node.watch_assignment();
        let ack_or_timeout = self.stream.outbox.block_on(async {
            let mut next_ack = std::pin::pin!(self.stream.next_round_ack());
            loop {
                tokio::select! {
                    // Cancel-safe: if the deadline ends the wait, the acknowledgment is no longer
                    // needed.
                    ack = &mut next_ack => break ack.map(Some),
                    () = sleep_until(deadline) => break Ok(None),
                    // If the leader now demands the freeze, send what is queued at full speed. The
                    // loop keeps waiting for the target.
                    changed = assignment.changed() => {
                        changed?;
                        if is_urgent(&self.source, self.migration_id()) {
                            self.stream.outbox.lift_limit();
                        }
                    }
                }
            }
        })??;
        let Some(ack) = ack_or_timeout else { return Ok(false) };

        ensure!(
            ack.round == number,
            "the target acknowledged round {}, expected {number}",
            ack.round
        );
        if let Some(failure) = ack.pre_restore_failure {
            self.fall_back(&anyhow!(failure))?;
        }

        Ok(true)
    }

    /// Sleeps for `pause`, or until the scheduler changes this node's assignment (its desired
    /// state).
    fn sleep(&self, pause: Duration) -> Result<()> {
        if pause.is_zero() {
            return Ok(());
        }
        let mut assignment = self.source.node.watch_assignment();
        self.stream.outbox.block_on(tokio::time::timeout(pause, assignment.changed())).map(drop)
    }

    fn migration_id(&self) -> Option<MigrationId> {
        self.migration.as_ref().map(|migration| migration.migration)
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Returns the scheduler's instruction on when to freeze a migrating task: when ready, not yet, or
/// now.
fn freeze_instruction(source: &MigrationSource, migration: Option<MigrationId>) -> FreezeTrigger {
    let assignment = source.node.assignment();
    let migration = migration.and_then(|id| assignment.migrations.get(&id));
    migration.map_or(FreezeTrigger::WhenReady, |migration| migration.freeze)
}

/// Only the members of a migration group start by waiting for a signal to freeze.
pub(super) fn is_group_member(migration: &MigrationAssignment) -> bool {
    migration.freeze == FreezeTrigger::Wait
}

/// Returns whether the scheduler demands that the migrating task be frozen immediately, in which
/// case the current pre-copy round is cut short.
fn is_urgent(source: &MigrationSource, migration: Option<MigrationId>) -> bool {
    freeze_instruction(source, migration) == FreezeTrigger::Now
}
