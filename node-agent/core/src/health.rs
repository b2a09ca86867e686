//! Derives a container's health from its probe results since it started.
//!
//! ```text
//! (start) --success--> ready <--success-- failure threshold reached
//!     |                  '-------------------^   '--> restart
//!     '--failureThreshold failures after startPeriod--^
//! ```
//!
//! A single probe decides both readiness (whether the container can serve requests) and liveness
//! (whether it must be restarted). If the container also has a `livenessProbe`, that probe alone
//! decides liveness. The image's check decides only readiness.

use std::fmt;
use std::time::Duration;

use dray_model::health::{Health, Hook, Probe};
use dray_model::spec::{Container, RestartPolicy};
use serde::{Deserialize, Serialize};

/// Initial probe interval for a container that has just started. Balances how soon a quick starter
/// is ready against the probes that a slow one gets.
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A container's health, as derived from its probe results.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HealthStatus {
    /// The container can serve requests. A container without probes is always ready.
    #[default]
    Ready,
    /// The container runs, but can't serve requests now.
    Unready {
        /// Human-readable reason.
        reason: String,
    },
    /// The container has reached its failure threshold and must be restarted.
    Unhealthy {
        /// Human-readable reason.
        reason: String,
    },
}

/// The health probes of a container, from its manifest or its container image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerProbes {
    /// The readiness probe.
    pub ready: Option<Probe>,
    /// The liveness probe. Without one, `ready` also decides about restarts, unless
    /// `readiness_only` is set.
    pub live: Option<Probe>,
    /// Whether failures of `ready` never restart the container.
    pub readiness_only: bool,
    /// Must succeed before any probe runs.
    pub post_start: Option<Hook>,
}

impl ContainerProbes {
    /// Returns a container's health probes. `image` is the `HEALTHCHECK` of its container image, if
    /// any.
    pub fn of_container(
        container: &Container,
        policy: &RestartPolicy,
        image: Option<Probe>,
    ) -> ContainerProbes {
        let live = container.liveness_probe.clone();
        let post_start = container.lifecycle.post_start.clone();

        if container.readiness_probe.is_none() {
            let ready = match &container.healthcheck {
                Some(Health::Probe(probe)) => Some(probe.clone()),
                Some(Health::Off) => None,
                None => image,
            };
            let readiness_only = container.has_advisory_check(policy);
            return ContainerProbes { ready, live, readiness_only, post_start };
        }

        // With a readiness probe, the image's check is unused, and the manifest's `healthcheck` can
        // only stand in for a missing liveness probe.
        let healthcheck = match &container.healthcheck {
            Some(Health::Probe(probe)) => Some(probe.clone()),
            Some(Health::Off) | None => None,
        };
        ContainerProbes {
            ready: container.readiness_probe.clone(),
            live: live.or(healthcheck),
            readiness_only: true,
            post_start,
        }
    }

    /// Returns the probe of the given kind, if the container has one.
    pub fn get(&self, kind: ProbeKind) -> Option<&Probe> {
        match kind {
            ProbeKind::Readiness => self.ready.as_ref(),
            ProbeKind::Liveness => self.live.as_ref(),
        }
    }
}

/// Distinguishes the readiness probe from the liveness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// Decides whether the container can serve requests.
    Readiness,
    /// Decides whether the container must be restarted.
    Liveness,
}

/// A health probe attempt that failed or got no response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeFailure {
    /// Description that is identical for repeats of the same failure, such as
    /// `HTTP 503 from :8080/healthz`.
    pub summary: String,
    /// Output of an exec probe, or empty. A change in output alone doesn't count as a new failure
    /// reason.
    pub output: String,
}

impl fmt::Display for ProbeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.output.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", self.summary, self.output)
    }
}

/// The accumulated results of one health probe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeState {
    /// Whether the probe has ever succeeded.
    pub succeeded: bool,
    /// Number of consecutive probe failures, excluding those in the start period before the first
    /// success.
    pub failures: u32,
    /// The health probe's latest failure. Cleared by a success.
    pub failure: Option<ProbeFailure>,
}

/// The results of all of a container's probes since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResults {
    /// When the container started, in Unix milliseconds.
    pub since_ms: u64,
    /// State of the readiness probe, [`ContainerProbes::ready`].
    pub ready: ProbeState,
    /// State of the liveness probe, [`ContainerProbes::live`].
    pub live: ProbeState,
    /// The outcome of the `postStart` hook, once it has ended.
    pub post_start: Option<Result<(), ProbeFailure>>,
}

/// A container's persisted health. Survives agent restarts and migrates with the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRecord {
    pub results: ProbeResults,
    /// The health status derived from the probe results.
    pub status: HealthStatus,
    /// Whether the container is an unhealthy sidecar that restarts on its own, which only makes its
    /// task unready.
    pub restarts_alone: bool,
}

impl HealthRecord {
    /// Creates a container's health record from its probe results. `separately` means that the
    /// container is a sidecar that can restart without its task.
    pub fn new(results: &ProbeResults, probes: &ContainerProbes, separately: bool) -> HealthRecord {
        let (status, restarts_alone) = match results.status(probes) {
            HealthStatus::Unhealthy { reason } if separately => {
                (HealthStatus::Unready { reason }, true)
            }
            status @ (HealthStatus::Ready
            | HealthStatus::Unready { .. }
            | HealthStatus::Unhealthy { .. }) => (status, false),
        };
        HealthRecord { results: results.clone(), status, restarts_alone }
    }
}

impl HealthStatus {
    /// Whether the container must be restarted.
    pub fn is_unhealthy(&self) -> bool {
        match self {
            HealthStatus::Unhealthy { .. } => true,
            HealthStatus::Ready | HealthStatus::Unready { .. } => false,
        }
    }

    /// Returns why the container is not ready, or `None` if it is ready.
    pub fn unready_reason(&self) -> Option<&str> {
        match self {
            HealthStatus::Ready => None,
            HealthStatus::Unready { reason } | HealthStatus::Unhealthy { reason } => Some(reason),
        }
    }
}

impl ProbeResults {
    /// Creates empty health probe results for a container that has just started.
    pub fn new(since_ms: u64) -> ProbeResults {
        ProbeResults { since_ms, ..ProbeResults::default() }
    }

    /// Creates health probe results for an already running container with no recorded health.
    /// Assumes that its probes have succeeded.
    pub fn assume_healthy(since_ms: u64) -> ProbeResults {
        let count = ProbeState { succeeded: true, ..ProbeState::default() };
        ProbeResults { since_ms, ready: count.clone(), live: count, post_start: Some(Ok(())) }
    }

    /// Returns the state of the probe of the given kind.
    pub fn get(&self, kind: ProbeKind) -> &ProbeState {
        match kind {
            ProbeKind::Readiness => &self.ready,
            ProbeKind::Liveness => &self.live,
        }
    }

    /// Records the result of one probe attempt.
    pub fn record(
        &mut self,
        kind: ProbeKind,
        probe: &Probe,
        result: Result<(), ProbeFailure>,
        now_ms: u64,
    ) {
        let is_starting = self.uptime(now_ms) < probe.start_period;
        let state = match kind {
            ProbeKind::Readiness => &mut self.ready,
            ProbeKind::Liveness => &mut self.live,
        };

        match result {
            Ok(()) => *state = ProbeState { succeeded: true, failures: 0, failure: None },
            Err(failure) => {
                // Failures in the start period are forgiven, unless the probe has already
                // succeeded.
                if state.succeeded || !is_starting {
                    state.failures = state.failures.saturating_add(1);
                }

                // Keep the first of several failures with the same summary. An exec probe's output
                // may differ each time, which must not count as a new reason for being unready.
                let is_new_reason =
                    state.failure.as_ref().is_none_or(|last| last.summary != failure.summary);
                if is_new_reason {
                    state.failure = Some(failure);
                }
            }
        }
    }

    /// Derives the container's health status from its probe results.
    pub fn status(&self, probes: &ContainerProbes) -> HealthStatus {
        match self.post_start.as_ref() {
            None if probes.post_start.is_some() => {
                return HealthStatus::Unready { reason: "postStart: running".into() };
            }
            Some(Err(failure)) => {
                return HealthStatus::Unhealthy { reason: format!("postStart: {failure}") };
            }
            None | Some(Ok(())) => {}
        }

        // Which probe's failures restart the container. With `readiness_only` that is the liveness
        // probe even if there is none, so that nothing restarts it.
        let restart_probe = if probes.live.is_some() || probes.readiness_only {
            ProbeKind::Liveness
        } else {
            ProbeKind::Readiness
        };

        if let Some(probe) = probes.get(restart_probe)
            && self.get(restart_probe).failures >= probe.failure_threshold
        {
            let reason = format!(
                "{}, {} times in a row",
                self.failure_reason(restart_probe),
                probe.failure_threshold
            );
            return HealthStatus::Unhealthy { reason };
        }

        match &probes.ready {
            Some(probe)
                if !self.ready.succeeded || self.ready.failures >= probe.failure_threshold =>
            {
                HealthStatus::Unready { reason: self.failure_reason(ProbeKind::Readiness) }
            }
            Some(_) | None => HealthStatus::Ready,
        }
    }

    fn failure_reason(&self, kind: ProbeKind) -> String {
        let name = match kind {
            ProbeKind::Readiness => "readiness",
            ProbeKind::Liveness => "liveness",
        };
        match &self.get(kind).failure {
            None => format!("{name}: no result yet"),
            Some(failure) => format!("{name}: {failure}"),
        }
    }

    /// Returns the delay until the next probe attempt. A starting container is probed more often,
    /// so that it is marked ready soon after it can serve.
    pub fn next_interval(&self, kind: ProbeKind, probe: &Probe, now_ms: u64) -> Duration {
        let ran = self.uptime(now_ms);
        if self.get(kind).succeeded || ran >= probe.start_period {
            return probe.interval;
        }
        (ran / 4).max(INITIAL_PROBE_INTERVAL).min(probe.interval)
    }

    fn uptime(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.since_ms))
    }
}

#[cfg(test)]
mod tests {
    use dray_model::health::ProbeCheck;

    use super::*;

    /// Records one probe result every ten seconds (`.` for success, `x` for failure) and checks the
    /// status after each: `r` for ready, `u` for unready, `i` for unhealthy.
    fn check(probes: &ContainerProbes, role: ProbeKind, results: &str, expected: &str) {
        let mut checkup = ProbeResults::new(0);
        let standings = results.chars().zip(1..).map(|(answer, nth)| {
            let failure =
                ProbeFailure { summary: "HTTP 503 from :80/".into(), output: String::new() };
            let answer = if answer == '.' { Ok(()) } else { Err(failure) };
            checkup.record(role, probes.get(role).unwrap(), answer, nth * 10_000);

            match checkup.status(probes) {
                HealthStatus::Ready => 'r',
                HealthStatus::Unready { .. } => 'u',
                HealthStatus::Unhealthy { .. } => 'i',
            }
        });

        assert_eq!(standings.collect::<String>(), expected, "{results}");
    }

    fn probe(starting_s: u64) -> Option<Probe> {
        let probe = Probe::new(ProbeCheck::Tcp { port: 80 });
        Some(Probe { start_period: Duration::from_secs(starting_s), ..probe })
    }

    #[test]
    fn single_probe_decides_readiness_and_liveness() {
        let probes = ContainerProbes {
            ready: probe(60),
            live: None,
            readiness_only: false,
            post_start: None,
        };

        for (answers, expected) in [
            (".", "r"),
            ("xx.", "uur"),
            (".xx.xx.", "rrrrrrr"),
            (".xxx", "rrri"),
            // Failures during the one-minute start period don't count.
            ("xxxxxxxx", "uuuuuuui"),
        ] {
            check(&probes, ProbeKind::Readiness, answers, expected);
        }

        check(
            &ContainerProbes {
                ready: probe(0),
                live: None,
                readiness_only: false,
                post_start: None,
            },
            ProbeKind::Readiness,
            "xxx",
            "uui",
        );
    }

    #[test]
    fn liveness_probe_alone_decides_restarts() {
        let probes = ContainerProbes {
            ready: probe(0),
            live: probe(0),
            readiness_only: false,
            post_start: None,
        };
        check(&probes, ProbeKind::Readiness, "xxxxx.xxx", "uuuuurrru");
        check(&probes, ProbeKind::Liveness, "xxx", "uui");

        check(
            &ContainerProbes {
                ready: None,
                live: probe(0),
                readiness_only: false,
                post_start: None,
            },
            ProbeKind::Liveness,
            "xxx",
            "rri",
        );
    }

    #[test]
    fn reason_names_probe_and_ignores_output_changes() {
        let probes = ContainerProbes {
            ready: probe(0),
            live: None,
            readiness_only: false,
            post_start: None,
        };
        let probe = probes.ready.clone().unwrap();

        let mut checkup = ProbeResults::new(0);
        assert_eq!(checkup.status(&probes).unready_reason(), Some("readiness: no result yet"));
        for message in ["12:00 no route", "12:01 no route"] {
            let failure = ProbeFailure {
                summary: "pg_isready exited with code 2".into(),
                output: message.into(),
            };
            checkup.record(ProbeKind::Readiness, &probe, Err(failure), 1);
            let expected = "readiness: pg_isready exited with code 2: 12:00 no route";
            assert_eq!(checkup.status(&probes).unready_reason(), Some(expected));
        }
    }

    #[test]
    fn probes_more_often_during_startup() {
        let probe = probe(60).unwrap();
        let mut checkup = ProbeResults::new(1_000);
        let pause = |checkup: &ProbeResults, now_ms| {
            checkup.next_interval(ProbeKind::Readiness, &probe, now_ms).as_millis()
        };
        assert_eq!(
            [1_100, 9_000, 50_000, 70_000].map(|now| pause(&checkup, now)),
            [500, 2_000, 10_000, 10_000]
        );
        checkup.record(ProbeKind::Readiness, &probe, Ok(()), 1_200);
        assert_eq!(pause(&checkup, 1_200), 10_000);
    }

    fn container() -> Container {
        serde_json::from_str(r#"{"name": "a", "image": "a"}"#).unwrap()
    }

    #[test]
    fn readiness_probe_never_restarts() {
        let policy = RestartPolicy::default();
        let mut container = Container { readiness_probe: probe(0), ..container() };
        let probes = ContainerProbes::of_container(&container, &policy, probe(0));
        check(&probes, ProbeKind::Readiness, "xxxx", "uuuu");

        container.healthcheck = probe(0).map(Health::Probe);
        let probes = ContainerProbes::of_container(&container, &policy, None);
        check(&probes, ProbeKind::Liveness, "xxx", "uui");
    }

    #[test]
    fn only_a_manifest_s_own_check_restarts() {
        let own = Container { healthcheck: probe(0).map(Health::Probe), ..container() };
        for (container, ignore_unhealthy, expected) in
            [(container(), false, "rrruur"), (own.clone(), true, "rrruur"), (own, false, "rrriir")]
        {
            let policy = RestartPolicy { ignore_unhealthy, ..RestartPolicy::default() };
            let probes = ContainerProbes::of_container(&container, &policy, probe(0));
            check(&probes, ProbeKind::Readiness, ".xxxx.", expected);
        }
    }

    #[test]
    fn post_start_hook_gates_readiness() {
        let probes =
            ContainerProbes { post_start: Some(Hook::Sleep(Duration::ZERO)), ..Default::default() };
        let status =
            |post_start| ProbeResults { post_start, ..ProbeResults::new(0) }.status(&probes);
        let failure =
            ProbeFailure { summary: "`warm` exited with code 1".into(), output: "no cache".into() };
        assert_eq!(status(None), HealthStatus::Unready { reason: "postStart: running".into() });
        assert_eq!(status(Some(Ok(()))), HealthStatus::Ready);
        let reason = "postStart: `warm` exited with code 1: no cache".into();
        assert_eq!(status(Some(Err(failure))), HealthStatus::Unhealthy { reason });
    }
}
