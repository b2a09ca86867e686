//! Copies a task in rounds while it runs, until little enough is left to freeze it.
//!
//! ```text
//! scan -> decide -> (throttle) -> send what changed -> the target has stored it -> scan ...
//! ```
//!
//! This works on a thread of its own. It never stops the task. However it ends, the task gets the CPU quota back that
//! it had.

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

/// How often a round looks at the clock.
const LOOKS_PER_SECOND: u64 = 4;
/// The time from one round to the next while the task waits for a silent client.
const SILENCE_PAUSE: Duration = Duration::from_millis(50);

/// The copying of one task.
pub(super) struct Precopy {
    pub(super) source: Source,
    pub(super) id: InstanceId,
    /// What was agreed with the target. There is none if a checkpoint is taken.
    pub(super) migration: Option<MigrationAssignment>,
    pub(super) connections: Connections,
    pub(super) stream: Stream,
    /// The task's memory. `None` means that CRIU's images have all of it.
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
    /// The most CPU time that was taken from the task, in percent.
    pub(super) throttle_percent: u32,
}

/// What was measured of the last round, and when.
struct Clock {
    began: Instant,
    scanned: Option<Instant>,
    sent_bytes: u64,
    link_bytes: u64,
    sent_in: Duration,
    /// What the last decision was made from.
    measured: Measured,
    converged: bool,
    /// When the task could first have been frozen.
    ready: Option<Instant>,
}

impl Precopy {
    /// Copies until the task is to be frozen. An error says why it isn't.
    pub(super) fn run(&mut self) -> Result<()> {
        let copied = self.copy();
        // What is sent during the freeze must arrive in order, so it needs a single connection.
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
                    tracing::info!(instance = %self.id, rounds = self.rounds.len(), reason = &*decision.reason, "freeze the task");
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

    /// Whether the freeze is put off, because the kernel still keeps a silent client from the task, or still sends to a
    /// client whose connection the task has closed.
    fn awaits_client(&self, clock: &mut Clock) -> Result<bool> {
        let has_time = clock.ready.get_or_insert_with(Instant::now).elapsed() < SILENCE_TIMEOUT
            && clock.began.elapsed() < self.converge.within()
            && self.leave() == Leave::WhenReady;
        let is_delivering = || handshakes(self.deferring.init).map(|found| found.unsent > 0);
        Ok(has_time && (self.deferring.have_silent_client()? || self.delivers && is_delivering()?))
    }

    /// Sends the logs. They go first even if nothing else is sent while the task runs, because that doesn't slow the
    /// task down.
    fn send_logs(&mut self) -> Result<()> {
        let (number, migration) = (self.round_number(), self.number());
        let (source, cancel) = (&self.source, &self.cancel);
        self.trees.send_logs(&|| !cancel.is_cancelled() && !is_urgent(source, migration))?;
        self.stream.outbox.put(Item::Round { number })?;
        self.stored(number, None).map(drop)
    }

    /// Looks what has changed, decides what to do next, and tells the decision.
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
            // What was learnt from earlier freezes of this task has the time for shared memory in it.
            fixed: self.fixed.max(self.memory.as_ref().map_or(Duration::ZERO, Memory::sharing)),
        };
        if let Some(round) = self.rounds.last_mut() {
            round.dirty_bytes = pending_bytes;
        }
        let decision = self.converge.next(&measured, self.leave());
        (clock.measured, clock.converged) = (measured, decision.converged);
        tracing::debug!(instance = %self.id, ?measured, ?decision, "decided about the next round");
        self.reporter.decided(&decision, self.round_number(), pending_bytes);
        // If the task is frozen at once, nobody needs to hear that it has converged.
        let waits = matches!(decision.verdict, Verdict::Send { .. } | Verdict::Rest { .. });
        if decision.converged && waits && !std::mem::replace(&mut self.said_converged, true) {
            self.say(Event::Converged);
        }
        Ok(decision)
    }

    /// What has changed in memory and files. Nothing, if there are no rounds that could send it.
    fn pending(&mut self) -> Result<(u64, Files)> {
        if !self.converge.has_rounds() {
            return Ok((0, Files::default()));
        }
        let memory_bytes = self.memory.as_mut().map_or(Ok(0), Memory::scan)?;
        Ok((memory_bytes, self.trees.look()?))
    }

    /// Sends what has changed, and waits until the target has stored it. When time is up, the rest is left to the
    /// freeze, or the move is called off.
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

    /// Ends the round on the further connections, and waits until the target has stored what went over them.
    fn flush(&self, number: u32) -> Result<()> {
        Handle::current().block_on(async {
            tokio::select! {
                flushed = self.stream.flush(number) => flushed,
                // After a cancelled migration nobody needs the stream.
                () = self.cancel.cancelled() => bail!("no longer wanted"),
            }
        })
    }

    /// Time is up, and the target doesn't even have what the last look has found. That is an error, unless the task
    /// had converged: then the rest fits into the freeze.
    fn late(&self, clock: &Clock) -> Result<()> {
        let measured = Measured { elapsed: clock.began.elapsed(), ..clock.measured };
        ensure!(clock.converged, "{}", self.converge.not_converged(&measured));
        Ok(())
    }

    fn round_number(&self) -> u32 {
        u32::try_from(self.rounds.len()).unwrap_or(u32::MAX).saturating_add(1)
    }

    /// Waits until the target has stored a round. Returns false if it hasn't by `late_at`.
    fn stored(&self, number: u32, late_at: Option<Instant>) -> Result<bool> {
        let mut assignment = self.source.node.watch_assignment();
        let stored = Handle::current().block_on(async {
            let stored = self.stream.stored();
            tokio::pin!(stored);
            loop {
                tokio::select! {
                    // When another arm ends the wait, the target's answer is never asked for again.
                    stored = &mut stored => break stored.map(Some),
                    () = past(late_at) => break Ok(None),
                    () = self.cancel.cancelled() => bail!("no longer wanted"),
                    // The wait for the target goes on after this.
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
        ensure!(stored.round == number, "the target says it has round {}, not {number}", stored.round);
        Ok(true)
    }

    /// Waits for a while. A change of the assignment ends the wait.
    fn rest(&self, pause: Duration) -> Result<()> {
        if pause.is_zero() {
            return Ok(());
        }
        let mut assignment = self.source.node.watch_assignment();
        Handle::current().block_on(async {
            tokio::select! {
                // Nothing is lost when one of these is faster than the others.
                () = tokio::time::sleep(pause) => Ok(()),
                _ = assignment.changed() => Ok(()),
                () = self.cancel.cancelled() => bail!("no longer wanted"),
            }
        })
    }

    /// Whether the log allows the task to be frozen now.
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

/// What the log says about freezing the task.
fn wanted(source: &Source, migration: Option<MigrationId>) -> Freeze {
    let assignment = source.node.assignment();
    let migration = migration.and_then(|id| assignment.migrations.get(&id));
    migration.map_or(Freeze::WhenReady, |migration| migration.freeze)
}

/// Whether the log wants the task frozen at once. Then no round is worth finishing.
fn is_urgent(source: &Source, migration: Option<MigrationId>) -> bool {
    wanted(source, migration) == Freeze::Now
}
