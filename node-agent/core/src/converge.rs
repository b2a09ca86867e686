//! Pre-copy convergence: decides when to freeze a task that is being copied while it runs.
//!
//! ```text
//! scan -> next -+- Send, Idle: copy the changes (or nothing), then scan again
//!               +- Throttle: reduce the task's CPU quota, then act as for Send
//!               +- Freeze: the remaining data fits the downtime budget
//!               +- Force, Cancel: timed out; the policy picks one of the two
//! ```
//!
//! Each pre-copy round sends what was dirtied during the previous one, so the remaining data
//! shrinks by the factor `dirty rate / bandwidth`. If it doesn't shrink, the task's CPU is
//! throttled in steps. If the last step doesn't help either, a migration that may be canceled is
//! canceled early. After the timeout, the decision always ends pre-copy, regardless of the
//! measurements.
//!
//! The remaining data is expressed as time: how long sending it would take while the task is
//! frozen. That includes the time to read files to find their changes; see [`estimate`].

mod estimate;
mod policy;
mod reason;

use std::borrow::Cow;
use std::time::Duration;

use dray_model::migration::FreezeTrigger;
use estimate::Rates;
pub use estimate::{FileMeasurement, FreezeEstimate, RoundMeasurement};
pub use policy::PrecopyPolicy;

use crate::rate::{bytes, transfer_time};

/// Minimum freeze time that another pre-copy round must save to be worth running once the downtime
/// budget is met. Less is lost in the tens of milliseconds that any freeze takes.
const MIN_ROUND_GAIN: Duration = Duration::from_millis(3);
/// Maximum number of extra pre-copy rounds to shorten a freeze that already fits the downtime
/// budget. Few, because each saves less than the one before, and delays the migration.
const MAX_EXTRA_ROUNDS: u32 = 4;
/// A pre-copy round makes progress if the data left to send shrinks to this percentage of the
/// previous round's. Closer to 100, noise would count as progress, and further below, tasks that
/// converge slowly would be throttled.
const SHRINK_PERCENT: u32 = 85;
/// The successive CPU quotas that slow a task down so that pre-copy converges, in permille of the
/// task's unthrottled usage.
const THROTTLE_STEPS: [u32; 7] = [700, 500, 350, 250, 150, 100, 50];
/// The least that throttling must be able to save. Requests queue up at a throttled server:
/// PostgreSQL's clients waited 250 to 400 ms for a freeze of 100 ms.
const MIN_THROTTLE_GAIN: Duration = Duration::from_millis(100);
/// Time without progress, with the task's CPU fully throttled, after which the migration is
/// canceled. Long enough for a burst of writes to end, but the task barely runs meanwhile.
const STUCK_TIME: Duration = Duration::from_secs(10);
/// Number of rounds without progress that must also have passed, so that one long round doesn't
/// cancel a migration.
const STUCK_ROUNDS: u32 = 3;
/// Bandwidth to a migration's target node that is assumed until the first measurement, in bytes per
/// second (1 Gbit/s).
pub const ASSUMED_BANDWIDTH: u64 = 125_000_000;
/// Fixed freeze time (everything but sending memory) assumed until a freeze has been measured. Near
/// the freeze of a small task (docs/measured.md).
pub const ASSUMED_FREEZE_OVERHEAD: Duration = Duration::from_millis(50);
/// Minimum time between reductions of a migrating task's CPU quota when most of the data left to
/// send is files. A file written in the last second must be read again even if it has not changed
/// since, so the effect of throttling only shows after that second.
const FILES_THROTTLE_INTERVAL: Duration = Duration::from_millis(1500);
/// Pause between pre-copy rounds that mostly read files. Without it, rounds would reread the same
/// recent files at full speed, but the changes pile up meanwhile.
const FILES_PAUSE: Duration = Duration::from_millis(100);
/// Pause between pre-copy rounds while a task waits for the other tasks of its migration group,
/// which are frozen together. Balances the CPU time of the rounds against the changes that pile up
/// for the freeze.
const GROUP_WAIT_PAUSE: Duration = Duration::from_millis(50);
/// Pause between pre-copy rounds that find few changes. Just enough that the loop doesn't spin,
/// since what changes meanwhile may add to the freeze.
const ROUND_PAUSE: Duration = Duration::from_millis(2);
/// How long past its own pre-copy timeout a task waits for the other tasks of its migration group,
/// which are frozen together. Generous, since the others have started at about the same time, and
/// time out by themselves.
pub const GROUP_GRACE: Duration = Duration::from_secs(30);

/// The next step of the pre-copy loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrecopyAction {
    /// Send the changed memory and files to the target node, then scan for changes again.
    Send {
        /// Minimum time between the previous scan for changed memory and files and the next.
        pause: Duration,
    },
    /// Reduce the task's CPU quota, then continue as for [`PrecopyAction::Send`].
    Throttle {
        /// The new CPU quota, in permille of the task's unthrottled CPU usage.
        permille: u32,
    },
    /// Send no migration data for the duration of `pause`.
    Idle { pause: Duration },
    /// Freeze the task: the remaining data fits the downtime budget.
    Freeze,
    /// Freeze the task even though the remaining data exceeds the downtime budget.
    Force,
    /// Cancel the migration and leave the task on the source node.
    Cancel,
}

/// The next pre-copy step, with the reason and the estimate behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrecopyDecision {
    pub action: PrecopyAction,
    /// Whether the task could be frozen within its downtime budget now.
    pub converged: bool,
    /// Human-readable reason for the decision.
    pub reason: Cow<'static, str>,
    pub estimate: FreezeEstimate,
}

type ActionWithReason = (PrecopyAction, Cow<'static, str>);

/// Drives the pre-copy rounds of one migration until the task can be frozen.
#[derive(Debug, Clone)]
pub struct PrecopyController {
    policy: PrecopyPolicy,
    rates: Rates,
    /// Time to send the remaining memory and files, as estimated after the previous pre-copy round.
    previous_send_time: Option<Duration>,
    extra_rounds: u32,
    /// Whether the next scan finds all memory, which says nothing about the dirty rate.
    starts_over: bool,
    /// Number of times that the task's CPU quota has been reduced so far to make pre-copy converge.
    throttle_steps: usize,
    /// Time since pre-copy started at which the task's CPU quota was last reduced or, before the
    /// first reduction, at which the data left to send stopped shrinking.
    throttle_wait_since: Option<Duration>,
    progress: Option<Progress>,
    /// Whether throttling the task further has been found to cost its clients more than it saves.
    is_throttling_futile: bool,
}

/// The latest pre-copy round in which the data left to send shrank while the task's CPU was fully
/// throttled.
#[derive(Debug, Clone, Copy)]
struct Progress {
    remaining: Duration,
    at: Duration,
    rounds_since: u32,
}

impl PrecopyController {
    /// Creates the pre-copy controller for one migration. `bandwidth` is the rate measured by an
    /// earlier migration to the same node, if any.
    pub fn new(policy: PrecopyPolicy, bandwidth: Option<u64>) -> PrecopyController {
        let rates = Rates::new(bandwidth.unwrap_or(ASSUMED_BANDWIDTH));
        PrecopyController {
            policy,
            rates,
            previous_send_time: None,
            extra_rounds: 0,
            starts_over: false,
            throttle_steps: 0,
            throttle_wait_since: None,
            progress: None,
            is_throttling_futile: false,
        }
    }

    /// Current estimate of the bandwidth to the migration's target node, in bytes per second.
    pub fn bandwidth(&self) -> u64 {
        self.rates.bandwidth
    }

    /// Estimated bandwidth capped by the rate limit, in bytes per second.
    pub fn effective_bandwidth(&self) -> u64 {
        self.rates.limited_bandwidth(self.policy.limit)
    }

    /// Whether data is copied while the task runs (pre-copy), as opposed to stop-and-copy.
    pub fn is_precopy(&self) -> bool {
        self.policy.precopy
    }

    /// Returns the error message for a migration that timed out before the data in `measured` was
    /// sent.
    pub fn not_converged_message(&self, measured: &RoundMeasurement) -> String {
        reason::not_converged(self.policy.budget, measured, &self.estimate(measured))
    }

    /// Maximum duration of the pre-copy phase.
    pub fn timeout(&self) -> Duration {
        self.policy.timeout
    }

    /// Whether the migration is canceled at its timeout. If so, there is no point in finishing a
    /// pre-copy round that runs past the timeout.
    pub fn cancels_on_timeout(&self) -> bool {
        !self.policy.force
    }

    /// Number of bytes that can be sent within the downtime budget, given a `fixed` freeze
    /// overhead.
    pub fn budget_bytes(&self, fixed: Duration) -> u64 {
        bytes(self.effective_bandwidth(), self.send_budget(fixed))
    }

    /// Expects all memory to be pending again, which is then no reason to throttle the task.
    pub fn start_over(&mut self) {
        self.previous_send_time = None;
        self.extra_rounds = 0;
        self.starts_over = true;
    }

    /// Decides the next pre-copy step after a scan for changed memory and files.
    pub fn next(&mut self, measured: &RoundMeasurement, trigger: FreezeTrigger) -> PrecopyDecision {
        let dirtied_in = if std::mem::take(&mut self.starts_over) {
            Duration::ZERO
        } else {
            measured.dirtied_in
        };
        let measured = &RoundMeasurement { dirtied_in, ..*measured };

        self.rates.update(measured);
        let estimate = self.estimate(measured);
        let converged = !self.policy.precopy || self.fits(&estimate) || self.is_single_round_done();
        let (action, reason) = self.decide(measured, trigger, &estimate, converged);
        if converged {
            self.progress = None;
        }
        self.previous_send_time = Some(estimate.send_time());
        let estimate = FreezeEstimate { throttle_permille: self.permille(), ..estimate };
        PrecopyDecision { action, converged, reason, estimate }
    }

    fn estimate(&self, measured: &RoundMeasurement) -> FreezeEstimate {
        let estimate = self.rates.estimate(measured, self.policy.limit);
        FreezeEstimate { throttle_permille: self.permille(), ..estimate }
    }

    fn permille(&self) -> u32 {
        self.throttle_steps
            .checked_sub(1)
            .and_then(|step| THROTTLE_STEPS.get(step))
            .copied()
            .unwrap_or(1000)
    }

    /// Whether the data left to migrate can be sent within the downtime budget. The freeze's fixed
    /// overhead is only an estimate and no pre-copy round can reduce it, so sending always gets at
    /// least a quarter of the budget and an eighth of the overhead. Throttling a task to save less
    /// than that isn't worth it.
    fn fits(&self, estimate: &FreezeEstimate) -> bool {
        estimate.send_time() <= self.send_budget(estimate.fixed)
            || (self.is_throttling_futile && self.throttling_saves_too_little(estimate))
    }

    /// Whether throttling can save too little: a moment, or half of a freeze that misses its budget
    /// anyway.
    fn throttling_saves_too_little(&self, estimate: &FreezeEstimate) -> bool {
        let budget = self.policy.budget;
        let gain_min =
            if estimate.fixed >= budget { estimate.fixed } else { budget.min(MIN_THROTTLE_GAIN) };
        estimate.send_time() <= gain_min
    }

    fn send_budget(&self, fixed: Duration) -> Duration {
        let budget = self.policy.budget;
        budget.saturating_sub(fixed).max(budget / 4).max(fixed / 8)
    }

    fn is_single_round_done(&self) -> bool {
        self.policy.single_round && self.previous_send_time.is_some()
    }

    /// Chooses the next pre-copy action. `converged` says whether the task could be frozen now,
    /// usually because the estimated freeze fits the downtime budget.
    fn decide(
        &mut self,
        measured: &RoundMeasurement,
        trigger: FreezeTrigger,
        estimate: &FreezeEstimate,
        converged: bool,
    ) -> ActionWithReason {
        // Even without pre-copy, a member of a migration group must wait for the others.
        if !self.policy.precopy && trigger != FreezeTrigger::Wait {
            return (PrecopyAction::Freeze, "the policy requires stop-and-copy".into());
        }

        match trigger {
            FreezeTrigger::Now => {
                (PrecopyAction::Freeze, "the scheduler requested the freeze".into())
            }
            FreezeTrigger::Wait => self.wait_for_group(measured, estimate, converged),
            FreezeTrigger::WhenReady if measured.elapsed >= self.policy.timeout => {
                self.on_timeout(measured, converged)
            }
            // A post-copy migration makes only one pre-copy round.
            FreezeTrigger::WhenReady if self.is_single_round_done() => {
                (PrecopyAction::Freeze, "the remaining memory follows by post-copy".into())
            }
            FreezeTrigger::WhenReady if converged => self.shorten_freeze(measured, estimate),
            FreezeTrigger::WhenReady => self.shrink_remaining(measured, estimate),
        }
    }

    fn on_timeout(&self, measured: &RoundMeasurement, fits: bool) -> ActionWithReason {
        match (fits, self.policy.force) {
            (true, _) => (
                PrecopyAction::Freeze,
                "timed out, but the remaining data fits the downtime budget".into(),
            ),
            (false, true) => {
                (PrecopyAction::Force, "timed out, and the policy forces the freeze".into())
            }
            (false, false) => (PrecopyAction::Cancel, self.not_converged_message(measured).into()),
        }
    }

    /// Decides whether another pre-copy round is worthwhile once the remaining data fits the
    /// downtime budget.
    fn shorten_freeze(
        &mut self,
        measured: &RoundMeasurement,
        estimate: &FreezeEstimate,
    ) -> ActionWithReason {
        let pending = measured.pending_bytes();
        let round = transfer_time(pending, estimate.bandwidth);
        let after =
            transfer_time(bytes(estimate.dirty_rate, round).min(pending), estimate.bandwidth);
        if round - after < MIN_ROUND_GAIN || self.extra_rounds >= MAX_EXTRA_ROUNDS {
            return (PrecopyAction::Freeze, "the remaining data fits the downtime budget".into());
        }

        self.extra_rounds += 1;
        (PrecopyAction::Send { pause: Duration::ZERO }, "another round shortens the freeze".into())
    }

    /// Chooses the next action while the remaining data doesn't fit the downtime budget: sends
    /// another round, throttles the task if rounds don't help, or gives up.
    fn shrink_remaining(
        &mut self,
        measured: &RoundMeasurement,
        estimate: &FreezeEstimate,
    ) -> ActionWithReason {
        let send = PrecopyAction::Send { pause: ROUND_PAUSE };
        let Some(previous) = self.previous_send_time else {
            return (send, "first pre-copy round".into());
        };

        let send_time = estimate.send_time();
        // If even full throttling doesn't help, cancel now rather than slow the task down until the
        // timeout cancels the migration anyway.
        let is_fully_throttled = self.throttle_steps == THROTTLE_STEPS.len();
        if is_fully_throttled && self.cancels_on_timeout() {
            let is_stuck = self.record_throttled_round(send_time, measured.elapsed);
            if is_stuck {
                let reason = reason::stuck(self.policy.budget, measured, estimate);
                return (PrecopyAction::Cancel, reason.into());
            }
        }

        // A round makes progress if sending what remains takes clearly less time than two things:
        // sending what remained after the previous round (`has_shrunk`), and the time in which the
        // task dirtied it (`keeps_up`). `dirtied_in` is zero if that time is unknown.
        let keeps_up =
            measured.dirtied_in.is_zero() || send_time < measured.dirtied_in * SHRINK_PERCENT / 100;
        let has_shrunk = send_time <= previous * SHRINK_PERCENT / 100;
        if has_shrunk && keeps_up {
            return (send, "the remaining data is shrinking".into());
        }

        self.throttle_further(measured, estimate)
    }

    /// Chooses the next action after a round that made no progress: reduces the task's CPU quota by
    /// one step, unless it is too early for that, it wouldn't pay, or no step is left.
    fn throttle_further(
        &mut self,
        measured: &RoundMeasurement,
        estimate: &FreezeEstimate,
    ) -> ActionWithReason {
        // A recently written file is read again even if it hasn't changed since, so throttling
        // shows its effect on files only after a delay. If most of what remains is files, therefore
        // wait between throttling steps. The first wait starts with the first round that made no
        // progress. There is no reason to wait for a step that wouldn't pay.
        let waiting_since = self.throttle_wait_since.unwrap_or(measured.elapsed);
        self.throttle_wait_since = Some(waiting_since);

        let is_mostly_files = estimate.is_mostly_files();
        let saves_too_little = self.throttling_saves_too_little(estimate);
        if is_mostly_files
            && !saves_too_little
            && measured.elapsed < waiting_since + FILES_THROTTLE_INTERVAL
        {
            let reason = "recently written files must be read again";
            return (PrecopyAction::Send { pause: FILES_PAUSE }, reason.into());
        }

        let Some(&permille) = THROTTLE_STEPS.get(self.throttle_steps) else {
            let pause = if is_mostly_files { FILES_PAUSE } else { ROUND_PAUSE };
            let reason = "the remaining data is not shrinking, and the task is fully throttled";
            return (PrecopyAction::Send { pause }, reason.into());
        };

        if saves_too_little {
            // From the next round on, this little remaining data counts as converged.
            self.is_throttling_futile = true;
            let reason = "throttling would cost more than it saves in freeze time";
            return (PrecopyAction::Send { pause: ROUND_PAUSE }, reason.into());
        }

        self.throttle_steps += 1;
        self.throttle_wait_since = Some(measured.elapsed);
        let reason = "the remaining data is not shrinking; throttling the task";
        (PrecopyAction::Throttle { permille }, reason.into())
    }

    /// Records a pre-copy round that ran with the task's CPU fully throttled. Returns whether such
    /// rounds have stopped making progress.
    fn record_throttled_round(&mut self, remaining: Duration, now: Duration) -> bool {
        let progress = match self.progress {
            Some(last) if remaining > last.remaining * SHRINK_PERCENT / 100 => {
                Progress { rounds_since: last.rounds_since + 1, ..last }
            }
            Some(_) | None => Progress { remaining, at: now, rounds_since: 0 },
        };
        self.progress = Some(progress);
        progress.rounds_since >= STUCK_ROUNDS && now >= progress.at + STUCK_TIME
    }

    /// Chooses the next action while the task waits for the rest of its migration group, which is
    /// frozen together. A task that is ready to freeze keeps its copy current with slow rounds.
    fn wait_for_group(
        &mut self,
        measured: &RoundMeasurement,
        estimate: &FreezeEstimate,
        converged: bool,
    ) -> ActionWithReason {
        if measured.elapsed >= self.policy.timeout.saturating_add(GROUP_GRACE) {
            return (PrecopyAction::Cancel, "timed out waiting for the migration group".into());
        }

        let waiting = "waiting for the migration group".into();
        if !self.policy.precopy {
            return (PrecopyAction::Idle { pause: GROUP_WAIT_PAUSE }, waiting);
        }

        let timed_out = measured.elapsed >= self.policy.timeout;
        let is_ready_to_freeze =
            converged || self.is_single_round_done() || (self.policy.force && timed_out);
        if is_ready_to_freeze {
            return (PrecopyAction::Send { pause: GROUP_WAIT_PAUSE }, waiting);
        }
        if timed_out {
            return self.on_timeout(measured, converged);
        }

        self.shrink_remaining(measured, estimate)
    }
}

#[cfg(test)]
mod tests;
