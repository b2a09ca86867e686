//! Whether a container works, by what its probes have said since it began to run.
//!
//! ```text
//! (begins) --success--> ready <--success-- failed too often
//!     |                   '-------------------^   '--> it is started anew
//!     '--as many failures as the probe allows, once its time to start is over-----^
//! ```
//!
//! One probe answers two questions: whether the container can serve, and whether it has to be started anew. A user who wants
//! two answers gives it a second probe, `live`, which then decides about the second question alone.

use dray_model::health::{Health, Probe};
use dray_model::spec::Container;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How soon a container that has just begun is asked again, at first.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// What follows from the answers of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Standing {
    /// The container can serve requests. One without probes always can.
    #[default]
    Ready,
    /// The container runs, but can't serve requests now.
    Unready {
        /// Why, for a person.
        why: String,
    },
    /// The container has failed too often: it has to be stopped and started again.
    Ill {
        /// Why, for a person.
        why: String,
    },
}

/// The probes of a container, from its manifest or its image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probes {
    /// Whether it can serve.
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

/// Which of a container's probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The probe that says whether the container can serve requests.
    Ready,
    /// The probe that says whether the container has to be started again.
    Live,
}

/// A wrong answer, or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What went wrong, in words that are the same each time: `HTTP 503 from :8080/healthz`.
    pub what: String,
    /// What a command has printed, or empty. It may be another text each time, and isn't news then.
    pub said: String,
}

/// What one probe has come to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Whether it has ever succeeded.
    pub succeeded: bool,
    /// How often it has failed since, one after the other. What doesn't count isn't counted.
    pub failures: u32,
    /// The last failure, unless it has succeeded since.
    pub failure: Option<Failure>,
}

/// What all probes of a container have come to since it began to run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkup {
    /// When the container began to run, in Unix milliseconds.
    pub since_ms: u64,
    /// Of [`Probes::ready`].
    pub ready: Count,
    /// Of [`Probes::live`].
    pub live: Count,
}

/// What is known of a container's health. It outlives the agent, and moves along with the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// What the probes have said.
    pub checkup: Checkup,
    /// What follows from that.
    pub standing: Standing,
    /// Whether this is a sidecar that has failed its probe and restarts by itself. Its task is then only unready.
    pub restarts_alone: bool,
}

impl Record {
    /// `separately`: the container is a sidecar that can restart without its task.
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
    /// Whether the container has to be started anew.
    pub fn is_ill(&self) -> bool {
        match self {
            Standing::Ill { .. } => true,
            Standing::Ready | Standing::Unready { .. } => false,
        }
    }

    /// Why the container can't serve; `None` if it can.
    pub fn why_not(&self) -> Option<&str> {
        match self {
            Standing::Ready => None,
            Standing::Unready { why } | Standing::Ill { why } => Some(why),
        }
    }
}

impl Probes {
    /// The probe in a role.
    pub fn of(&self, role: Role) -> Option<&Probe> {
        match role {
            Role::Ready => self.ready.as_ref(),
            Role::Live => self.live.as_ref(),
        }
    }
}

impl Checkup {
    /// Of a container that begins to run.
    pub fn begin(since_ms: u64) -> Checkup {
        Checkup { since_ms, ..Checkup::default() }
    }

    /// Of a container that has run for a while, and of which nothing is known.
    pub fn resume(since_ms: u64) -> Checkup {
        let count = Count { succeeded: true, ..Count::default() };
        Checkup { since_ms, ready: count.clone(), live: count }
    }

    /// What a probe has come to.
    pub fn of(&self, role: Role) -> &Count {
        match role {
            Role::Ready => &self.ready,
            Role::Live => &self.live,
        }
    }

    /// Takes in the answer to a probe.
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

    /// What follows for the container.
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
            None => format!("{name}: no answer yet"),
            Some(Failure { what, said }) if said.is_empty() => format!("{name}: {what}"),
            Some(Failure { what, said }) => format!("{name}: {what}: {said}"),
        }
    }

    /// How long after a question the next one is asked. A container that still starts is asked sooner, so that it is ready
    /// soon after it can serve.
    pub fn pause(&self, role: Role, probe: &Probe, now_ms: u64) -> Duration {
        let ran = self.ran(now_ms);
        if self.of(role).succeeded || ran >= probe.start_period {
            return probe.interval;
        }
        (ran / 4).max(FIRST_PAUSE).min(probe.interval)
    }

    /// How long the container has run.
    fn ran(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.since_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::health::Check;

    /// Answers, one every ten seconds: `.` is a success, `x` a failure. After each: `r`eady, `u`nready or `i`ll.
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
            // What begins may fail for a minute.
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
        assert_eq!(checkup.standing(&probes).why_not(), Some("readiness: no answer yet"));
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
