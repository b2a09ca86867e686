//! The pre-copy loop: copies a running task in rounds until the remainder is small enough to send during the
//! freeze.
//!
//! ```text
//! scan -> decide -> (throttle) -> send changes -> target acknowledges -> scan ...
//! ```
//!
//! The loop runs on a dedicated thread and never stops the task. Whatever the outcome, the task's original
//! CPU quota is restored.

use super::Source;
use super::memory::Memory;
use super::progress::Reporter;
use super::stream::Stream;
use super::throttle::Throttle;
use super::trees::Trees;
use super::widening::Widening;
use crate::failpoint;
use crate::transfer::Item;
use agent_core::Event;
use agent_core::connections::Connections;
use agent_core::converge::{Converge, Decision, Files, Leave, Measured, Verdict};
use anyhow::{Result, bail, ensure};
use container_checkpoint::preflight::deferred::{DeferringPorts, SILENCE_TIMEOUT};
use container_checkpoint::preflight::diag::handshakes;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::{Freeze, Round};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// How many times per second a round checks its deadline.
const LOOKS_PER_SECOND: u64 = 4;
/// Interval between rounds while the freeze is postponed for a client that has not sent data yet.
const SILENCE_PAUSE: Duration = Duration::from_millis(50);

/// The pre-copy state of one task.
pub(super) struct Precopy {
    pub(super) source: Source,
    pub(super) id: InstanceId,
    /// The migration, or `None` when taking a checkpoint.
    pub(super) migration: Option<MigrationAssignment>,
    pub(super) connections: Connections,
    pub(super) stream: Stream,
    /// The task's memory, or `None` if the CRIU images contain all of it.
    pub(super) memory: Option<Memory>,
    pub(super) trees: Trees,
    pub(super) throttle: Throttle,
    pub(super) converge: Converge,
    pub(super) reporter: Reporter,
    pub(super) cancel: CancellationToken,
    pub(super) deferring: DeferringPorts,
    /// See [`super::freeze::Attempt::delivers`].
    pub(super) delivers: bool,
    pub(super) fixed: Duration,
    pub(super) rounds: Vec<Round>,
    pub(super) said_converged: bool,
    /// The highest CPU throttling applied to the task, in percent.
    pub(super) throttle_percent: u32,
}

/// Timestamps and measurements of the last pre-copy round.
struct Clock {
    began: Instant,
    scanned: Option<Instant>,
    sent_bytes: u64,
    link_bytes: u64,
    sent_in: Duration,
    /// The input to the last convergence decision.
    measured: Measured,
    converged: bool,
    /// When the task first became ready to freeze.
    ready: Option<Instant>,
}

impl Precopy {
    /// Runs pre-copy rounds until the task should be frozen. An error means that the task must not be frozen.
    pub(super) fn run(&mut self) -> Result<()> {
        let copied = self.copy();
        // Data sent during the freeze must arrive in order, so switch to a single connection.
        Handle::current().block_on(self.stream.narrow());
        let lifted = if copied.is_err() { self.throttle.lift() } else { Ok(()) };
        copied.and(lifted)
    }

    fn copy(&mut self) -> Result<()> {
        self.reach("source-precopy")?;
        self.send_logs()?;
        let mut clock = Clock {
            began: Instant::now(),
            scanned: None,
            sent_bytes: 0,
            link_bytes: 0,
            sent_in: Duration::ZERO,
            measured: Measured::default(),
            converged: false,
            ready: None,
        };
        loop {
            let decision = self.look(&mut clock)?;
            match decision.verdict {
                Verdict::Freeze if self.awaits_client(&mut clock)? => match self.converge.has_rounds() {
                    true => self.round(&mut clock, SILENCE_PAUSE)?,
                    false => self.rest(SILENCE_PAUSE)?,
                },
                Verdict::Freeze | Verdict::Force => {
                    self.stream.outbox.lift_limit();
                    tracing::info!(instance = %self.id, rounds = self.rounds.len(), reason = &*decision.reason, "freezing task");
                    return self.reach("source-converged");
                }
                Verdict::Cancel => bail!("{}", decision.reason),
                Verdict::Throttle { permille } => {
                    self.throttle.apply(permille)?;
                    self.throttle_percent = (1000 - permille.min(1000)) / 10;
                    self.reach("source-throttled")?;
                    self.round(&mut clock, Duration::ZERO)?;
                }
                Verdict::Send { pause } => self.round(&mut clock, pause)?,
                Verdict::Rest { pause } => self.rest(pause)?,
            }
        }
    }

    /// Returns whether to postpone the freeze because `TCP_DEFER_ACCEPT` is holding a connection that has
    /// sent no data yet, or because a socket that the task closed is still sending.
    fn awaits_client(&self, clock: &mut Clock) -> Result<bool> {
        let has_time = clock.ready.get_or_insert_with(Instant::now).elapsed() < SILENCE_TIMEOUT
            && clock.began.elapsed() < self.converge.within()
            && self.leave() == Leave::WhenReady;
        let is_delivering = || handshakes(self.deferring.init).map(|found| found.unsent > 0);
        Ok(has_time && (self.deferring.have_silent_client()? || self.delivers && is_delivering()?))
    }

    /// Sends the container logs. They are sent before the freeze even without pre-copy rounds, because
    /// copying them doesn't slow the task down.
    fn send_logs(&mut self) -> Result<()> {
        let (number, migration) = (self.round_number(), self.number());
        let (source, cancel) = (&self.source, &self.cancel);
        self.trees.send_logs(&|| !cancel.is_cancelled() && !is_urgent(source, migration))?;
        self.stream.outbox.put(Item::Round { number })?;
        self.stored(number, None).map(drop)
    }

    /// Scans for changes, decides the next step, and reports the decision.
    fn look(&mut self, clock: &mut Clock) -> Result<Decision> {
        let now = Instant::now();
        let (memory_bytes, files) = self.pending()?;
        let pending_bytes = memory_bytes.saturating_add(files.send_bytes);
        let measured = Measured {
            elapsed: clock.began.elapsed(),
            memory_bytes,
            files,
            dirtied_in: clock.scanned.replace(now).map_or(Duration::ZERO, |before| now - before),
            sent_bytes: clock.sent_bytes,
            link_bytes: clock.link_bytes,
            sent_in: clock.sent_in,
            // A fixed cost measured for this task already includes the time for shared memory.
            fixed: self.fixed.max(self.memory.as_ref().map_or(Duration::ZERO, Memory::sharing)),
        };
        if let Some(round) = self.rounds.last_mut() {
            round.dirty_bytes = pending_bytes;
        }
        let decision = self.converge.next(&measured, self.leave());
        (clock.measured, clock.converged) = (measured, decision.converged);
        tracing::debug!(instance = %self.id, ?measured, ?decision, "pre-copy decision");
        self.reporter.decided(&decision, self.round_number(), pending_bytes);
        // Convergence needs no separate report if the task is frozen immediately.
        let waits = matches!(decision.verdict, Verdict::Send { .. } | Verdict::Rest { .. });
        if decision.converged && waits && !std::mem::replace(&mut self.said_converged, true) {
            self.say(Event::Converged);
        }
        Ok(decision)
    }

    /// Returns the amount of changed memory and files, or zero if the migration mode has no pre-copy rounds.
    fn pending(&mut self) -> Result<(u64, Files)> {
        if !self.converge.has_rounds() {
            return Ok((0, Files::default()));
        }
        let memory_bytes = self.memory.as_mut().map_or(Ok(0), Memory::scan)?;
        Ok((memory_bytes, self.trees.look()?))
    }

    /// Runs one pre-copy round: sends the changes and waits for the target's acknowledgment. On timeout, the
    /// remainder is left for the freeze or the migration is canceled.
    fn round(&mut self, clock: &mut Clock, pause: Duration) -> Result<()> {
        let began = Instant::now();
        let number = self.round_number();
        let (link, content) = (self.stream.outbox.sent().total(), self.stream.outbox.content());
        let (until, cancel) = (clock.began + self.converge.within(), self.cancel.clone());
        let (source, migration) = (self.source.clone(), self.number());
        let goes_on = || Instant::now() < until && !cancel.is_cancelled() && !is_urgent(&source, migration);
        let part_bytes = self.converge.speed() / LOOKS_PER_SECOND;
        let widening = self.migration.as_ref().map(|migration| {
            Widening::begin(&self.source.machine, migration, &self.stream, &mut self.connections)
        });
        let goes_on_wider = || goes_on() && widening.as_ref().is_none_or(Widening::look);
        if let Some(memory) = &mut self.memory {
            memory.send_while(part_bytes, &goes_on_wider)?;
        }
        self.trees.send_while(&goes_on)?;
        self.flush(number)?;
        let late_at = Some(until).filter(|_| self.converge.is_called_off());
        if late_at.is_some_and(|late_at| Instant::now() >= late_at) {
            return self.late(clock);
        }
        if !goes_on() {
            self.stream.outbox.lift_limit();
        }
        self.stream.outbox.put(Item::Round { number })?;
        if !self.stored(number, late_at)? {
            return self.late(clock);
        }
        let took = began.elapsed();
        clock.sent_bytes = self.stream.outbox.content() - content;
        clock.link_bytes = self.stream.outbox.sent().total() - link;
        clock.sent_in = took;
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.rounds.push(Round { number, sent_bytes: clock.link_bytes, dirty_bytes: 0, took_us });
        self.rest(pause.saturating_sub(took))
    }

    /// Ends the round on the parallel memory streams and waits until the target has stored their data.
    fn flush(&self, number: u32) -> Result<()> {
        Handle::current().block_on(async {
            tokio::select! {
                flushed = self.stream.flush(number) => flushed,
                // Cancel-safe: the stream is not used after a cancellation.
                () = self.cancel.cancelled() => bail!("transfer canceled"),
            }
        })
    }

    /// Handles a timeout in the middle of a round. Fails unless the task had converged, in which case the
    /// remainder can be sent during the freeze.
    fn late(&self, clock: &Clock) -> Result<()> {
        let measured = Measured { elapsed: clock.began.elapsed(), ..clock.measured };
        ensure!(clock.converged, "{}", self.converge.not_converged(&measured));
        Ok(())
    }

    fn round_number(&self) -> u32 {
        u32::try_from(self.rounds.len()).unwrap_or(u32::MAX).saturating_add(1)
    }

    /// Waits until the target has stored a round. Returns `false` if `late_at` passes first.
    fn stored(&self, number: u32, late_at: Option<Instant>) -> Result<bool> {
        let mut assignment = self.source.node.watch_assignment();
        let stored = Handle::current().block_on(async {
            let stored = self.stream.stored();
            tokio::pin!(stored);
            loop {
                tokio::select! {
                    // Cancel-safe: if another arm ends the wait, the acknowledgment is no longer needed.
                    stored = &mut stored => break stored.map(Some),
                    () = past(late_at) => break Ok(None),
                    () = self.cancel.cancelled() => bail!("transfer canceled"),
                    // The loop keeps waiting for the target after this arm.
                    changed = assignment.changed() => {
                        changed?;
                        if is_urgent(&self.source, self.number()) {
                            self.stream.outbox.lift_limit();
                        }
                    }
                }
            }
        })?;
        let Some(stored) = stored else { return Ok(false) };
        ensure!(stored.round == number, "the target acknowledged round {}, expected {number}", stored.round);
        Ok(true)
    }

    /// Sleeps for `pause`, or until this node's assignment changes.
    fn rest(&self, pause: Duration) -> Result<()> {
        if pause.is_zero() {
            return Ok(());
        }
        let mut assignment = self.source.node.watch_assignment();
        Handle::current().block_on(async {
            tokio::select! {
                // All arms are cancel-safe.
                () = tokio::time::sleep(pause) => Ok(()),
                _ = assignment.changed() => Ok(()),
                () = self.cancel.cancelled() => bail!("transfer canceled"),
            }
        })
    }

    /// Returns whether the assignment allows the task to be frozen now.
    fn leave(&self) -> Leave {
        match wanted(&self.source, self.number()) {
            Freeze::WhenReady => Leave::WhenReady,
            Freeze::Wait => Leave::Wait,
            Freeze::Now => Leave::Now,
        }
    }

    fn number(&self) -> Option<MigrationId> {
        self.migration.as_ref().map(|migration| migration.migration)
    }

    fn say(&self, event: Event) {
        Handle::current().block_on(self.source.node.happened(&self.id, event));
    }

    fn reach(&self, point: &str) -> Result<()> {
        Handle::current().block_on(failpoint::reach(&self.source.machine.config.name, point))
    }
}

async fn past(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Returns the assignment's freeze instruction for a migration.
fn wanted(source: &Source, migration: Option<MigrationId>) -> Freeze {
    let assignment = source.node.assignment();
    let migration = migration.and_then(|id| assignment.migrations.get(&id));
    migration.map_or(Freeze::WhenReady, |migration| migration.freeze)
}

/// Returns whether the assignment demands an immediate freeze, in which case the current round is cut short.
fn is_urgent(source: &Source, migration: Option<MigrationId>) -> bool {
    wanted(source, migration) == Freeze::Now
}
