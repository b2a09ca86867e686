//! Derives a container's health from its probe results since it started.
//!
//! ```text
//! (start) --success--> ready <--success-- failure threshold reached
//!     |                  '-------------------^   '--> restart
//!     '--failureThreshold failures after startPeriod--^
//! ```
//!
//! A single probe decides both readiness (whether the container can serve requests) and liveness (whether it
//! must be restarted). If the container also has a `livenessProbe`, that probe alone decides liveness.

use dray_model::health::{Health, Probe};
use dray_model::spec::Container;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Initial probe interval for a container that has just started.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// A container's health, as derived from its probe results.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Standing {
    /// The container can serve requests. A container without probes is always ready.
    #[default]
    Ready,
    /// The container runs, but can't serve requests now.
    Unready {
        /// Human-readable reason.
        why: String,
    },
    /// The container has reached its failure threshold and must be restarted.
    Ill {
        /// Human-readable reason.
        why: String,
    },
}

/// The probes of a container, from its manifest or its image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probes {
    /// The readiness probe.
    pub ready: Option<Probe>,
    /// The liveness probe. Without one, `ready` also decides about restarts, unless `readiness_only` is set.
    pub live: Option<Probe>,
    /// Whether failures of `ready` never restart the container.
    pub readiness_only: bool,
}

impl Probes {
    /// The probes of a container whose image has this HEALTHCHECK.
    pub fn of_container(container: &Container, image: Option<Probe>) -> Probes {
        let own = container.healthcheck.as_ref().map(|health| match health {
            Health::Off => None,
            Health::Probe(probe) => Some(probe.clone()),
        });
        let live = container.liveness_probe.clone();
        match container.readiness_probe.clone() {
            None => Probes { ready: own.unwrap_or(image), live, readiness_only: false },
            ready @ Some(_) => Probes { ready, live: live.or(own.flatten()), readiness_only: true },
        }
    }
}

/// Distinguishes the readiness probe from the liveness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Decides whether the container can serve requests.
    Ready,
    /// Decides whether the container must be restarted.
    Live,
}

/// A probe that failed or got no response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Description that is identical for repeats of the same failure, such as `HTTP 503 from :8080/healthz`.
    pub what: String,
    /// Output of an exec probe, or empty. A change in output alone doesn't count as a new failure reason.
    pub said: String,
}

/// The accumulated results of one probe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Whether the probe has ever succeeded.
    pub succeeded: bool,
    /// Number of consecutive failures, excluding those in the start period before the first success.
    pub failures: u32,
    /// The latest failure. Cleared by a success.
    pub failure: Option<Failure>,
}

/// The results of all of a container's probes since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkup {
    /// When the container started, in Unix milliseconds.
    pub since_ms: u64,
    /// State of the readiness probe, [`Probes::ready`].
    pub ready: Count,
    /// State of the liveness probe, [`Probes::live`].
    pub live: Count,
}

/// A container's persisted health. Survives agent restarts and migrates with the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub checkup: Checkup,
    /// The health status derived from the probe results.
    pub standing: Standing,
    /// Whether the container is an unhealthy sidecar that restarts on its own, which only makes its task
    /// unready.
    pub restarts_alone: bool,
}

impl Record {
    /// Creates a record from probe results. `separately` means that the container is a sidecar that can
    /// restart without its task.
    pub fn new(checkup: &Checkup, probes: &Probes, separately: bool) -> Record {
        let (standing, restarts_alone) = match checkup.standing(probes) {
            Standing::Ill { why } if separately => (Standing::Unready { why }, true),
            standing @ (Standing::Ready | Standing::Unready { .. } | Standing::Ill { .. }) => {
                (standing, false)
            }
        };
        Record { checkup: checkup.clone(), standing, restarts_alone }
    }
}

impl Standing {
    /// Whether the container must be restarted.
    pub fn is_ill(&self) -> bool {
        match self {
            Standing::Ill { .. } => true,
            Standing::Ready | Standing::Unready { .. } => false,
        }
    }

    /// Returns why the container is not ready, or `None` if it is ready.
    pub fn why_not(&self) -> Option<&str> {
        match self {
            Standing::Ready => None,
            Standing::Unready { why } | Standing::Ill { why } => Some(why),
        }
    }
}

impl Probes {
    /// Returns the probe of the given kind, if the container has one.
    pub fn of(&self, role: Role) -> Option<&Probe> {
        match role {
            Role::Ready => self.ready.as_ref(),
            Role::Live => self.live.as_ref(),
        }
    }
}

impl Checkup {
    /// Creates empty results for a container that has just started.
    pub fn begin(since_ms: u64) -> Checkup {
        Checkup { since_ms, ..Checkup::default() }
    }

    /// Creates results for an already running container with no recorded health. Assumes that its probes have
    /// succeeded.
    pub fn resume(since_ms: u64) -> Checkup {
        let count = Count { succeeded: true, ..Count::default() };
        Checkup { since_ms, ready: count.clone(), live: count }
    }

    /// Returns the state of the probe of the given kind.
    pub fn of(&self, role: Role) -> &Count {
        match role {
            Role::Ready => &self.ready,
            Role::Live => &self.live,
        }
    }

    /// Records the result of one probe attempt.
    pub fn hear(&mut self, role: Role, probe: &Probe, answer: Result<(), Failure>, now_ms: u64) {
        let starts = self.ran(now_ms) < probe.start_period;
        let count = match role {
            Role::Ready => &mut self.ready,
            Role::Live => &mut self.live,
        };
        match answer {
            Ok(()) => *count = Count { succeeded: true, failures: 0, failure: None },
            Err(failure) => {
                let counts = count.succeeded || !starts;
                count.failures = count.failures.saturating_add(u32::from(counts));
                let is_news = count.failure.as_ref().is_none_or(|last| last.what != failure.what);
                if is_news {
                    count.failure = Some(failure);
                }
            }
        }
    }

    /// Derives the container's health status from the results.
    pub fn standing(&self, probes: &Probes) -> Standing {
        let role = if probes.live.is_some() || probes.readiness_only { Role::Live } else { Role::Ready };
        if let Some(probe) = probes.of(role).filter(|probe| self.of(role).failures >= probe.failure_threshold)
        {
            let why = format!("{}, {} times in a row", self.why(role), probe.failure_threshold);
            return Standing::Ill { why };
        }
        match &probes.ready {
            Some(probe) if !self.ready.succeeded || self.ready.failures >= probe.failure_threshold => {
                Standing::Unready { why: self.why(Role::Ready) }
            }
            Some(_) | None => Standing::Ready,
        }
    }

    fn why(&self, role: Role) -> String {
        let name = match role {
            Role::Ready => "readiness",
            Role::Live => "liveness",
        };
        match &self.of(role).failure {
            None => format!("{name}: no result yet"),
            Some(Failure { what, said }) if said.is_empty() => format!("{name}: {what}"),
            Some(Failure { what, said }) => format!("{name}: {what}: {said}"),
        }
    }

    /// Returns the delay until the next probe attempt. A starting container is probed more often, so that it
    /// is marked ready soon after it can serve.
    pub fn pause(&self, role: Role, probe: &Probe, now_ms: u64) -> Duration {
        let ran = self.ran(now_ms);
        if self.of(role).succeeded || ran >= probe.start_period {
            return probe.interval;
        }
        (ran / 4).max(FIRST_PAUSE).min(probe.interval)
    }

    fn ran(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.since_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::health::Check;

    /// Records one probe result every ten seconds (`.` for success, `x` for failure) and checks the status
    /// after each: `r` for ready, `u` for unready, `i` for unhealthy.
    fn check(probes: &Probes, role: Role, answers: &str, expected: &str) {
        let mut checkup = Checkup::begin(0);
        let standings = answers.chars().zip(1..).map(|(answer, nth)| {
            let failure = Failure { what: "HTTP 503 from :80/".into(), said: String::new() };
            let answer = if answer == '.' { Ok(()) } else { Err(failure) };
            checkup.hear(role, probes.of(role).unwrap(), answer, nth * 10_000);
            match checkup.standing(probes) {
                Standing::Ready => 'r',
                Standing::Unready { .. } => 'u',
                Standing::Ill { .. } => 'i',
            }
        });
        assert_eq!(standings.collect::<String>(), expected, "{answers}");
    }

    fn probe(starting_s: u64) -> Option<Probe> {
        let probe = Probe::new(Check::Tcp { port: 80 });
        Some(Probe { start_period: Duration::from_secs(starting_s), ..probe })
    }

    #[test]
    fn one_probe_says_whether_a_container_can_serve_and_whether_it_is_started_anew() {
        let probes = Probes { ready: probe(60), live: None, readiness_only: false };
        for (answers, expected) in [
            (".", "r"),
            ("xx.", "uur"),
            (".xx.xx.", "rrrrrrr"),
            (".xxx", "rrri"),
            // Failures during the one-minute start period don't count.
            ("xxxxxxxx", "uuuuuuui"),
        ] {
            check(&probes, Role::Ready, answers, expected);
        }
        check(&Probes { ready: probe(0), live: None, readiness_only: false }, Role::Ready, "xxx", "uui");
    }

    #[test]
    fn with_a_second_probe_only_that_one_has_a_container_started_anew() {
        let probes = Probes { ready: probe(0), live: probe(0), readiness_only: false };
        check(&probes, Role::Ready, "xxxxx.xxx", "uuuuurrru");
        check(&probes, Role::Live, "xxx", "uui");
        check(&Probes { ready: None, live: probe(0), readiness_only: false }, Role::Live, "xxx", "rri");
    }

    #[test]
    fn a_reason_names_the_probe_and_is_no_news_if_only_the_output_differs() {
        let probes = Probes { ready: probe(0), live: None, readiness_only: false };
        let probe = probes.ready.clone().unwrap();
        let mut checkup = Checkup::begin(0);
        assert_eq!(checkup.standing(&probes).why_not(), Some("readiness: no result yet"));
        for said in ["12:00 no route", "12:01 no route"] {
            let failure = Failure { what: "pg_isready exited with code 2".into(), said: said.into() };
            checkup.hear(Role::Ready, &probe, Err(failure), 1);
            let expected = "readiness: pg_isready exited with code 2: 12:00 no route";
            assert_eq!(checkup.standing(&probes).why_not(), Some(expected));
        }
    }

    #[test]
    fn a_container_that_starts_is_asked_soon_and_then_as_often_as_the_user_wants() {
        let probe = probe(60).unwrap();
        let mut checkup = Checkup::begin(1_000);
        let pause = |checkup: &Checkup, now_ms| checkup.pause(Role::Ready, &probe, now_ms).as_millis();
        assert_eq!(
            [1_100, 9_000, 50_000, 70_000].map(|now| pause(&checkup, now)),
            [500, 2_000, 10_000, 10_000]
        );
        checkup.hear(Role::Ready, &probe, Ok(()), 1_200);
        assert_eq!(pause(&checkup, 1_200), 10_000);
    }

    #[test]
    fn readiness_probe_never_restarts() {
        let mut container: Container = serde_json::from_str(r#"{"name": "a", "image": "a"}"#).unwrap();
        check(&Probes::of_container(&container, probe(0)), Role::Ready, "xxx", "uui");
        container.readiness_probe = probe(0);
        check(&Probes::of_container(&container, probe(0)), Role::Ready, "xxxx", "uuuu");
        container.healthcheck = probe(0).map(Health::Probe);
        check(&Probes::of_container(&container, None), Role::Live, "xxx", "uui");
    }
}
