//! Postpones a freeze while something blocks it that passes by itself, such as a login in progress
//! or an `exec` command. Pre-copy continues meanwhile, so the task is neither frozen in vain nor
//! for longer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_migration::preflight::deferred::{DEFERRED_HANDSHAKE_TIMEOUT, DeferAcceptPorts};
use dray_migration::preflight::diag::pending_sockets;
use dray_migration::preflight::{Blocker, TRANSIENT_BLOCKER_TIMEOUT, summarize};
use dray_model::spec::MigrationEngine;

use super::execs::ExecEviction;
use super::task::{DumpCandidate, blocks_engine, ensure_no_blockers};
use crate::handle::NodeHandle;

/// How long an `exec` command may still run once its task is ready to be frozen. Enough for a probe
/// or a short command, while an open shell delays the migration only this long.
pub(crate) const EXEC_GRACE: Duration = Duration::from_secs(10);
/// How long a freeze that is overdue still waits, so that `exec` commands can be ended.
const URGENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between inspections of a blocked task. A judgment: each one reads `/proc` for all its
/// processes, and the pause delays the migration but not the task.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The wait of one migration or checkpoint for a moment without blockers.
pub(super) struct TransientBlockers {
    candidate: DumpCandidate,
    node: NodeHandle,
    /// `None` for checkpoints and the balancer's migrations, which wait only for sockets, and end
    /// no commands.
    execs: Option<ExecEviction>,
    /// See [`super::freeze::FreezeAttempt::wait_for_closed_sockets`].
    waits_for_closed_sockets: bool,
    found: Vec<Blocker>,
    /// For each timeout, since when there has always been a blocker that has it.
    blocked_since: BTreeMap<Option<Duration>, Instant>,
    checked_at: Option<Instant>,
    ready_at: Option<Instant>,
    urgent_at: Option<Instant>,
    is_announced: bool,
    wait_reason: String,
}

impl TransientBlockers {
    pub(super) fn new(
        candidate: &DumpCandidate,
        node: &NodeHandle,
        execs: Option<ExecEviction>,
        waits_for_closed_sockets: bool,
    ) -> TransientBlockers {
        TransientBlockers {
            found: candidate.report.blockers.clone(),
            candidate: candidate.clone(),
            node: node.clone(),
            execs,
            waits_for_closed_sockets,
            blocked_since: BTreeMap::new(),
            checked_at: None,
            ready_at: None,
            urgent_at: None,
            is_announced: false,
            wait_reason: String::new(),
        }
    }

    /// Returns whether a task that is otherwise ready to be frozen must keep running for now.
    /// `is_urgent` says that the migration has timed out, or that its group is being frozen.
    ///
    /// # Errors
    /// Fails if a blocker won't pass, or hasn't in time.
    pub(super) fn should_wait(&mut self, engine: MigrationEngine, is_urgent: bool) -> Result<bool> {
        let waited = self.ready_at.get_or_insert_with(Instant::now).elapsed();
        let reason = if self.has_blockers(engine, waited, is_urgent)? {
            summarize(&self.found)
        } else if !is_urgent && self.has_busy_sockets(waited)? {
            "the task has connections that aren't accepted yet, or undelivered data".to_owned()
        } else {
            return Ok(false);
        };

        // A wait that ends with the first recheck isn't worth a message.
        if waited >= RECHECK_INTERVAL {
            self.wait_reason = reason;
        }
        Ok(true)
    }

    /// Returns what has postponed the freeze since the last call, for people, or an empty string.
    pub(super) fn take_wait_reason(&mut self) -> String {
        std::mem::take(&mut self.wait_reason)
    }

    /// Returns the time until the next pre-copy round. It grows, so that a long wait sends little.
    pub(super) fn pause(&self) -> Duration {
        let waited = self.ready_at.map(|at| at.elapsed()).unwrap_or_default();
        (waited / 10).clamp(Duration::from_millis(50), Duration::from_millis(500))
    }

    /// Returns whether the task has blockers that may still pass, and fails once one has outlasted
    /// its timeout. `waited` is the time since the task was otherwise ready to be frozen.
    /// `is_urgent` means that the freeze is overdue, so blockers get at most [`URGENT_TIMEOUT`].
    fn has_blockers(
        &mut self,
        engine: MigrationEngine,
        waited: Duration,
        is_urgent: bool,
    ) -> Result<bool> {
        // Checkpoints and the balancer's migrations have no `execs`, and don't wait for blockers.
        if self.execs.is_none() {
            return Ok(false);
        }

        self.refresh_blockers(engine)?;
        self.update_blocked_since();
        if self.found.is_empty() {
            return Ok(false);
        }

        ensure_no_blockers(&self.expired_blockers(is_urgent))
            .with_context(|| format!("gave up after waiting {} s", waited.as_secs()))?;

        // An `exec` command may never end by itself, so set a deadline at which it is killed. Later
        // calls don't extend the deadline.
        if let Some(execs) = &self.execs
            && self.found.iter().any(Blocker::is_exec)
        {
            execs.end_after(if is_urgent { Duration::ZERO } else { EXEC_GRACE });
        }

        // Warn once, and not about a wait that ends with the first recheck.
        if waited >= RECHECK_INTERVAL && !self.is_announced {
            self.is_announced = true;
            let message = format!("the freeze is postponed: {}", summarize(&self.found));
            self.node.warn(Some(&self.candidate.member.instance.task), "MigrationWaiting", message);
        }

        Ok(true)
    }

    /// Inspects the task again. Known blockers are rechecked only at intervals, but an all-clear
    /// must always be fresh.
    fn refresh_blockers(&mut self, engine: MigrationEngine) -> Result<()> {
        let is_due = self.checked_at.is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL);
        if self.found.is_empty() || is_due {
            // The cheaper check is enough if the last one found nothing but forked children.
            let is_thorough = !self.found.iter().all(Blocker::is_passing_fork);
            self.found = self.candidate.current_blockers(is_thorough)?;
            self.found.retain(|blocker| blocks_engine(blocker, engine));
            self.checked_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Blockers with the same timeout share a clock, which stops only when none of them is left.
    fn update_blocked_since(&mut self) {
        let since = |blocker: &Blocker| {
            self.blocked_since.get(&blocker.timeout()).copied().unwrap_or_else(Instant::now)
        };
        self.blocked_since =
            self.found.iter().map(|blocker| (blocker.timeout(), since(blocker))).collect();
    }

    /// Returns the blockers that have outlasted their timeout, or all of them once an urgent freeze
    /// has waited for [`URGENT_TIMEOUT`].
    fn expired_blockers(&mut self, is_urgent: bool) -> Vec<Blocker> {
        if is_urgent {
            let urgent_since = self.urgent_at.get_or_insert_with(Instant::now);
            if urgent_since.elapsed() >= URGENT_TIMEOUT {
                return self.found.clone();
            }
        }

        let has_expired = |blocker: &&Blocker| {
            // A blocker without a timeout isn't expected to pass, and expires at once.
            let timeout = blocker.timeout();
            self.blocked_since[&timeout].elapsed() >= timeout.unwrap_or_default()
        };
        self.found.iter().filter(has_expired).cloned().collect()
    }

    /// Whether the task has connections that no process owns. After a timeout, the freeze is
    /// attempted anyway.
    fn has_busy_sockets(&self, waited: Duration) -> Result<bool> {
        let init = self.candidate.spec.init;
        let deferring =
            DeferAcceptPorts { init, ports: self.candidate.report.defer_accept_ports.clone() };
        let sockets = pending_sockets(init)?;
        let is_delivering = self.waits_for_closed_sockets && sockets.unsent > 0;
        Ok((waited < TRANSIENT_BLOCKER_TIMEOUT && sockets.unix_waiting + sockets.unix_unread > 0)
            || (waited < DEFERRED_HANDSHAKE_TIMEOUT
                && (is_delivering || deferring.has_deferred_handshake()?)))
    }
}
