//! When to freeze a task that is being copied while it runs.
//!
//! ```text
//! scan -> next -+- Send, Rest: copy what changed, or nothing; scan again
//!               +- Throttle: the same, but let the task have less CPU first
//!               +- Freeze: what is left fits into the budget
//!               +- Force, Cancel: time is up, and the policy says so
//! ```
//!
//! Each round sends what the round before has left behind, so what is left
//! shrinks by the factor `dirty rate / bandwidth`. When it doesn't shrink, the
//! task is slowed down in steps. If the last step doesn't help, a move that may
//! be called off is called off soon. Once the time for copying is over, the answer
//! is one of those that end it, whatever was measured.
//!
//! What is left is counted in time: how long sending it would take while the
//! task is frozen. Files are read before they are sent, to find what of them
//! changed, and that takes time, too, see [`estimate`].

mod estimate;
mod reason;
mod rules;

pub use estimate::{Estimate, Files, Measured, Part};
pub use rules::Rules;

use crate::rate::{bytes, time};
use estimate::Speeds;
use std::borrow::Cow;
use std::time::Duration;

/// Another round must be worth this much of the freeze, once it fits.
const GAIN_MIN: Duration = Duration::from_millis(3);
/// The most rounds that only make a freeze shorter which fits already.
const POLISH_ROUNDS_MAX: u32 = 4;
/// What is left must shrink to this part of what the round before left, in percent.
const SHRINK_PERCENT: u32 = 85;
/// CPU time that a task may have, in permille of what it used, step by step.
const LADDER: [u32; 7] = [700, 500, 350, 250, 150, 100, 50];
/// For how long, and for how many rounds, the last step of the ladder may bring no progress before the move is called off.
const STUCK_TIME: Duration = Duration::from_secs(10);
const STUCK_ROUNDS: u32 = 3;
/// Bytes per second assumed until something was measured: 1 Gbit/s.
pub const BANDWIDTH_ASSUMED: u64 = 125_000_000;
/// What a freeze costs besides sending memory, until one was seen.
pub const FIXED_ASSUMED: Duration = Duration::from_millis(50);
/// What was written less than a second ago has to be read again, whether or
/// not it is written again: files show that a task is slow only after that.
const FILES_STEP: Duration = Duration::from_millis(1500);
/// Between two rounds that mostly read files.
const FILES_PAUSE: Duration = Duration::from_millis(100);
/// Between two rounds of a task that only waits for others.
const WAIT_PAUSE: Duration = Duration::from_millis(50);
/// Between two rounds that find little.
const PAUSE: Duration = Duration::from_millis(2);
/// How long after its own time a task waits for others.
pub const GROUP_GRACE: Duration = Duration::from_secs(30);

/// Whether the task may be frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leave {
    /// As soon as it is worth it.
    WhenReady,
    /// Not yet: others that must be frozen together with it aren't ready.
    Wait,
    /// At once: all are ready, or time is up and the policy says so.
    Now,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Send what is pending, then scan again, but not before the pause is over.
    Send {
        /// From the last scan to the next, at least.
        pause: Duration,
    },
    /// Let the task have only so much of the CPU time it used, then go on as
    /// after [`Verdict::Send`].
    Throttle {
        /// In permille.
        permille: u32,
    },
    /// Do nothing until the pause is over.
    Rest {
        /// For so long.
        pause: Duration,
    },
    /// Freeze it: what is left fits.
    Freeze,
    /// Freeze it although what is left doesn't fit.
    Force,
    /// Leave it where it is.
    Cancel,
}

/// A verdict and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// What to do.
    pub verdict: Verdict,
    /// Whether the task could be frozen within its budget now.
    pub converged: bool,
    /// Why, for a person.
    pub reason: Cow<'static, str>,
    /// What was made of the measurements.
    pub estimate: Estimate,
}

/// A verdict and its reason.
type Judged = (Verdict, Cow<'static, str>);

/// One migration's way to its freeze.
#[derive(Debug, Clone)]
pub struct Converge {
    rules: Rules,
    speeds: Speeds,
    /// What was left at the scan before the last.
    before: Option<Duration>,
    polished: u32,
    /// How far down the ladder.
    steps: usize,
    /// Since when it has been there, or since when what is left doesn't shrink.
    stepped: Option<Duration>,
    progress: Option<Progress>,
    /// Whether further throttling has been found to cost more than it saves.
    is_throttling_futile: bool,
}

/// The last time that what is left has shrunk at the last step of the ladder.
#[derive(Debug, Clone, Copy)]
struct Progress {
    left: Duration,
    at: Duration,
    rounds_since: u32,
}

impl Converge {
    /// Begins; `bandwidth` is what an earlier migration to the same node has
    /// measured, if there was one.
    pub fn new(rules: Rules, bandwidth: Option<u64>) -> Converge {
        let speeds = Speeds::new(bandwidth.unwrap_or(BANDWIDTH_ASSUMED));
        Converge {
            rules,
            speeds,
            before: None,
            polished: 0,
            steps: 0,
            stepped: None,
            progress: None,
            is_throttling_futile: false,
        }
    }

    /// Bytes per second, as far as is known by now.
    pub fn bandwidth(&self) -> u64 {
        self.speeds.bandwidth
    }

    /// Bytes per second that can be sent, and may.
    pub fn speed(&self) -> u64 {
        self.speeds.limited(self.rules.limit)
    }

    /// Whether anything is copied while the task runs.
    pub fn has_rounds(&self) -> bool {
        self.rules.rounds
    }

    /// Why it is called off, if what was measured last wasn't sent in time.
    pub fn not_converged(&self, measured: &Measured) -> String {
        reason::not_converged(self.rules.budget, measured, &self.estimate(measured))
    }

    /// How long the copying may go on.
    pub fn within(&self) -> Duration {
        self.rules.within
    }

    /// Whether it is called off when its time is up: then nothing is worth
    /// finishing any more.
    pub fn is_called_off(&self) -> bool {
        !self.rules.force
    }

    /// What can be sent within the budget of a freeze that costs `fixed` besides, in bytes.
    pub fn room_bytes(&self, fixed: Duration) -> u64 {
        bytes(self.speed(), self.room(fixed))
    }

    /// Decides after a scan.
    pub fn next(&mut self, measured: &Measured, leave: Leave) -> Decision {
        self.speeds.learn(measured);
        let estimate = self.estimate(measured);
        let converged = !self.rules.rounds || self.fits(&estimate) || self.went_once();
        let (verdict, reason) = self.decide(measured, leave, &estimate, converged);
        self.progress = self.progress.filter(|_| !converged);
        self.before = Some(estimate.left());
        let estimate = Estimate { throttle_permille: self.permille(), ..estimate };
        Decision { verdict, converged, reason, estimate }
    }

    fn estimate(&self, measured: &Measured) -> Estimate {
        let estimate = self.speeds.estimate(measured, self.rules.limit);
        Estimate { throttle_permille: self.permille(), ..estimate }
    }

    fn permille(&self) -> u32 {
        self.steps.checked_sub(1).and_then(|step| LADDER.get(step)).copied().unwrap_or(1000)
    }

    /// Whether what is left can be sent within the budget. The fixed part is an
    /// estimate, too, and no round makes it shorter: a quarter of the budget is
    /// always there for the rest, and so is an eighth of the fixed part. To slow
    /// a task down for less than that isn't worth it.
    fn fits(&self, estimate: &Estimate) -> bool {
        estimate.left() <= self.room(estimate.fixed)
            || (self.is_throttling_futile && estimate.left() <= estimate.fixed)
    }

    /// Whether a step of the ladder takes a larger share of the task's CPU than it can save of the freeze. That only counts if the
    /// fixed part is most of the freeze and misses the budget by itself: otherwise the user's budget is worth the throttling.
    fn is_futile(&self, permille: u32, estimate: &Estimate) -> bool {
        let (left, fixed) = (estimate.left(), estimate.fixed);
        fixed >= self.rules.budget && left <= fixed && (fixed + left) * (1000 - permille) > left * 1000
    }

    fn room(&self, fixed: Duration) -> Duration {
        let budget = self.rules.budget;
        budget.saturating_sub(fixed).max(budget / 4).max(fixed / 8)
    }

    fn went_once(&self) -> bool {
        self.rules.once && self.before.is_some()
    }

    fn decide(&mut self, measured: &Measured, leave: Leave, estimate: &Estimate, fits: bool) -> Judged {
        if !self.rules.rounds && leave != Leave::Wait {
            return (Verdict::Freeze, "the policy asks for stop and copy".into());
        }
        match leave {
            Leave::Now => (Verdict::Freeze, "the scheduler says so".into()),
            Leave::Wait => self.wait(measured, estimate, fits),
            Leave::WhenReady if measured.elapsed >= self.rules.within => self.time_is_up(measured, fits),
            Leave::WhenReady if self.went_once() => {
                (Verdict::Freeze, "the rest follows when it runs there".into())
            }
            Leave::WhenReady if fits => self.polish(measured, estimate),
            Leave::WhenReady => self.shrink(measured, estimate),
        }
    }

    fn time_is_up(&self, measured: &Measured, fits: bool) -> Judged {
        match (fits, self.rules.force) {
            (true, _) => (Verdict::Freeze, "time is up, and what is left fits into the budget".into()),
            (false, true) => {
                (Verdict::Force, "time is up, and the policy says to freeze it all the same".into())
            }
            (false, false) => (Verdict::Cancel, self.not_converged(measured).into()),
        }
    }

    /// It could be frozen: is another round worth it?
    fn polish(&mut self, measured: &Measured, estimate: &Estimate) -> Judged {
        let pending = measured.pending_bytes();
        let round = time(pending, estimate.bandwidth);
        let after = time(bytes(estimate.dirty_rate, round).min(pending), estimate.bandwidth);
        if round - after < GAIN_MIN || self.polished >= POLISH_ROUNDS_MAX {
            return (Verdict::Freeze, "what is left fits into the budget".into());
        }
        self.polished += 1;
        (Verdict::Send { pause: Duration::ZERO }, "another round makes the freeze shorter".into())
    }

    fn shrink(&mut self, measured: &Measured, estimate: &Estimate) -> Judged {
        let send = Verdict::Send { pause: PAUSE };
        let Some(before) = self.before else { return (send, "the first round".into()) };
        let left = estimate.left();
        if self.is_called_off() && self.steps == LADDER.len() && self.is_stuck(left, measured.elapsed) {
            return (Verdict::Cancel, reason::stuck(self.rules.budget, measured, estimate).into());
        }
        let keeps_up = measured.dirtied_in.is_zero() || left < measured.dirtied_in * SHRINK_PERCENT / 100;
        if left <= before * SHRINK_PERCENT / 100 && keeps_up {
            return (send, "what is left shrinks".into());
        }
        let since = *self.stepped.get_or_insert(measured.elapsed);
        let files = estimate.most() == Part::Files;
        if files && measured.elapsed < since + FILES_STEP {
            let send = Verdict::Send { pause: FILES_PAUSE };
            return (send, "files that were written a moment ago have to be read once more".into());
        }
        match LADDER.get(self.steps) {
            Some(permille) if self.is_futile(*permille, estimate) => {
                self.is_throttling_futile = true;
                (send, "throttling would cost the task more than it saves of the freeze".into())
            }
            Some(permille) => {
                self.steps += 1;
                self.stepped = Some(measured.elapsed);
                (
                    Verdict::Throttle { permille: *permille },
                    "what is left doesn't shrink: the task is slowed down".into(),
                )
            }
            None => {
                let pause = if files { FILES_PAUSE } else { PAUSE };
                let reason = "what is left doesn't shrink, and the task can't be slowed down further";
                (Verdict::Send { pause }, reason.into())
            }
        }
    }

    /// Notes a round at the last step of the ladder. Returns whether such rounds have stopped to help.
    fn is_stuck(&mut self, left: Duration, now: Duration) -> bool {
        let progress = match self.progress {
            Some(last) if left > last.left * SHRINK_PERCENT / 100 => {
                Progress { rounds_since: last.rounds_since + 1, ..last }
            }
            Some(_) | None => Progress { left, at: now, rounds_since: 0 },
        };
        self.progress = Some(progress);
        progress.rounds_since >= STUCK_ROUNDS && now >= progress.at + STUCK_TIME
    }

    fn wait(&mut self, measured: &Measured, estimate: &Estimate, fits: bool) -> Judged {
        if measured.elapsed >= self.rules.within.saturating_add(GROUP_GRACE) {
            return (Verdict::Cancel, "its group did not become ready".into());
        }
        if !self.rules.rounds {
            return (Verdict::Rest { pause: WAIT_PAUSE }, "it waits for its group".into());
        }
        let time_is_up = measured.elapsed >= self.rules.within;
        if fits || self.went_once() || self.rules.force && time_is_up {
            return (Verdict::Send { pause: WAIT_PAUSE }, "it waits for its group".into());
        }
        if time_is_up {
            return self.time_is_up(measured, fits);
        }
        self.shrink(measured, estimate)
    }
}

#[cfg(test)]
mod tests;
