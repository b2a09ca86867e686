//! Multi-container tasks: how the exits and health of individual containers affect the task.

use std::fmt;
use std::time::Duration;

use dray_model::spec::{Container, RestartMode, RestartPolicy, Template};
use dray_model::task::Exit;
use serde::{Deserialize, Serialize};

use crate::backoff::{is_stable, restart_at_ms, should_restart};
use crate::health::HealthStatus;

/// The exit of a sidecar or init container that terminated its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitCause {
    /// Name of the container that exited.
    pub container: String,
    /// The container's exit status, which also becomes the task's.
    pub exit: Exit,
    /// Human-readable cause of the container's exit, if the exit status doesn't show it.
    pub reason: Option<String>,
}

impl ExitCause {
    fn describe(&self) -> String {
        self.reason.clone().unwrap_or_else(|| describe_exit(&self.exit))
    }
}

impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "container {}: {}", self.container, self.describe())
    }
}

/// A container that has exited while its task keeps running. The container is not frozen or
/// migrated; only this record and its logs migrate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitedContainer {
    pub exit: Exit,
    /// The pending restart, or `None` if the task continues without the container.
    pub restart: Option<SidecarBackoff>,
    /// Whether the container stays exited even when the whole task restarts on its node. See
    /// [`completes`].
    pub is_complete: bool,
}

/// The restart backoff of an exited sidecar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarBackoff {
    /// When the sidecar restarts, in Unix milliseconds.
    pub until_ms: u64,
    /// Number of times in a row that the sidecar has exited without running long enough to reset
    /// its backoff.
    pub consecutive_exits: u32,
    /// The health status that the sidecar contributes to its task during the backoff.
    pub health: HealthStatus,
}

/// A sidecar's exit and the history needed to decide on its restart.
#[derive(Debug, Clone)]
pub struct SidecarExit {
    /// The sidecar's name, its exit status, and the cause if the exit status doesn't show it.
    pub cause: ExitCause,
    /// Whether the sidecar was stopped because its probe failed.
    pub failed_probe: bool,
    /// Whether the sidecar may have been stopped because the main container had exited. The
    /// task's restart policy then applies instead of the sidecar's own.
    pub stopped_with_task: bool,
    /// How long the sidecar ran.
    pub ran: Duration,
    /// [`SidecarBackoff::consecutive_exits`] before this run.
    pub earlier_exits: u32,
}

/// An action that a sidecar of a running task needs from the agent. The most urgent sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SidecarNeed {
    /// The sidecar has reached its probe's failure threshold and must be stopped.
    Stop,
    /// The sidecar has exited and is due to restart at this time, in Unix milliseconds.
    StartAt(u64),
}

/// Whether a sidecar's failure leaves the other containers of its task running.
pub fn fails_alone(policy: &RestartPolicy, sidecar: &Container) -> bool {
    sidecar.restart_policy.is_some() || restarts_separately(policy)
}

/// Whether the sidecars keep running after this exit of the main container. They can't if they
/// share its PID namespace, which dies with its init process.
pub fn sidecars_survive(template: &Template, exit: &Exit, failed_probe: bool) -> bool {
    let policy = &template.restart;
    !template.share_process_namespace
        && restarts_separately(policy)
        && should_restart(policy, exit, failed_probe)
}

/// Whether this exit completes a sidecar: it has succeeded, and its own restart policy asks for no
/// further run. The exit status of a sidecar that the agent has stopped doesn't say that it has
/// done its work. What the task's other containers do is irrelevant.
pub fn completes(sidecar: &Container, exit: &Exit, was_stopped: bool) -> bool {
    let runs_once = sidecar.restart_policy.is_some_and(|mode| !mode.restarts(false));
    runs_once && exit.success() && !was_stopped
}

/// Decides whether a sidecar that has exited without being complete ([`completes`]) stays exited or
/// restarts. Returns `None` if its exit terminates the task, or the template has no such sidecar.
pub fn exit_record_if_task_continues(
    template: &Template,
    exited: &SidecarExit,
) -> Option<ExitedContainer> {
    let policy = &template.restart;
    let sidecar = template
        .secondary_containers()
        .find(|container| container.name == exited.cause.container)?;
    // The sidecar's own restart mode, or `None` if the task's applies. A sidecar that was stopped
    // with its task hasn't finished its work, so its own mode doesn't decide.
    let own_mode = if exited.stopped_with_task { None } else { sidecar.restart_policy };
    let exit = exited.cause.exit;
    let has_failed = exited.failed_probe || !exit.success();

    let must_restart = own_mode.unwrap_or(policy.mode).restarts(has_failed);
    if !must_restart {
        // The sidecar stays exited. If it is under the task's restart mode and has exited with an
        // error, the task fails with it. Otherwise the task continues without the sidecar.
        if own_mode.is_none() && !exit.success() {
            return None;
        }
        return Some(ExitedContainer { exit, restart: None, is_complete: false });
    }
    // The sidecar must restart. If the task's policy applies and only restarts the task as a whole,
    // the task has to terminate for that.
    if own_mode.is_none() && !restarts_separately(policy) {
        return None;
    }

    let restart = sidecar_backoff(policy, sidecar, exited);
    Some(ExitedContainer { exit, restart: Some(restart), is_complete: false })
}

/// Returns when an exited sidecar restarts, and what its health counts as until then.
fn sidecar_backoff(
    policy: &RestartPolicy,
    sidecar: &Container,
    exited: &SidecarExit,
) -> SidecarBackoff {
    let consecutive_exits =
        if is_stable(policy, exited.ran) { 1 } else { exited.earlier_exits.saturating_add(1) };
    let until_ms = restart_at_ms(policy, consecutive_exits, exited.cause.exit.at_ms);

    // A single exit of a sidecar that has no ports must not remove the task from its service's
    // endpoints.
    let has_ports = !sidecar.ports.is_empty();
    let health = if has_ports || exited.failed_probe || consecutive_exits > 1 {
        HealthStatus::Unready { reason: format!("{}; waiting to restart", exited.cause.describe()) }
    } else {
        HealthStatus::Ready
    };

    SidecarBackoff { until_ms, consecutive_exits, health }
}

/// Whether a task's containers restart individually. They don't if the restart policy limits
/// retries, because that limit counts attempts of the whole task.
fn restarts_separately(policy: &RestartPolicy) -> bool {
    policy.mode != RestartMode::Never && policy.retries.is_none()
}

/// Returns a task's health: the status of its least healthy container, with that container's name
/// in the reason.
pub fn combined_health(
    containers: impl IntoIterator<Item = (String, HealthStatus)>,
) -> HealthStatus {
    containers
        .into_iter()
        .filter_map(|(name, health_status)| named_problem(&name, health_status))
        .min_by_key(|health| !health.is_unhealthy())
        .unwrap_or_default()
}

/// Puts a container's name before the reason why it isn't ready. Returns `None` if it is ready.
fn named_problem(name: &str, health_status: HealthStatus) -> Option<HealthStatus> {
    match health_status {
        HealthStatus::Ready => None,
        HealthStatus::Unready { reason } => {
            Some(HealthStatus::Unready { reason: format!("container {name}: {reason}") })
        }
        HealthStatus::Unhealthy { reason } => {
            Some(HealthStatus::Unhealthy { reason: format!("container {name}: {reason}") })
        }
    }
}

pub(crate) fn describe_exit(exit: &Exit) -> String {
    match (exit.oom_killed, exit.signal) {
        (true, _) if exit.node_oom => {
            "OOM-killed: the node ran out of memory; set a memory request to protect the task"
                .into()
        }
        (true, _) => "OOM-killed: the container reached its memory limit".into(),
        (false, 0) => format!("exited with code {}", exit.code),
        (false, signal) => format!("killed by signal {signal}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template(restart: &serde_json::Value) -> Template {
        let server = json!({"name": "server", "image": "x", "ports": [{"port": 80}]});
        let containers =
            json!([{"name": "main", "image": "x"}, {"name": "worker", "image": "x"}, server]);
        serde_json::from_value(json!({"restart": restart, "containers": containers})).unwrap()
    }

    fn exited(container: &str, code: i32) -> SidecarExit {
        let exit = Exit { code, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 };
        let cause = ExitCause { container: container.into(), exit, reason: None };
        SidecarExit {
            cause,
            failed_probe: false,
            stopped_with_task: false,
            ran: Duration::ZERO,
            earlier_exits: 0,
        }
    }

    fn outcome(template: &Template, exited: &SidecarExit) -> &'static str {
        let sidecar = template.containers.iter().find(|one| one.name == exited.cause.container);
        let was_stopped = exited.failed_probe || exited.stopped_with_task;
        if completes(sidecar.unwrap(), &exited.cause.exit, was_stopped) {
            return "is complete";
        }

        match exit_record_if_task_continues(template, exited) {
            Some(ExitedContainer { restart: Some(_), .. }) => "restarts",
            Some(ExitedContainer { is_complete: true, .. }) => "is complete",
            Some(ExitedContainer { .. }) => "is done",
            None => "ends the task",
        }
    }

    #[test]
    fn only_unprompted_success_completes_a_sidecar() {
        for (mode, code, was_stopped, expected) in [
            (Some(RestartMode::OnFailure), 0, false, true),
            (Some(RestartMode::Never), 0, false, true),
            (Some(RestartMode::OnFailure), 0, true, false),
            (Some(RestartMode::Never), 0, true, false),
            (Some(RestartMode::Never), 1, false, false),
            (Some(RestartMode::Always), 0, false, false),
            (None, 0, false, false),
        ] {
            let mut sidecar = template(&json!({"mode": "never"})).containers[1].clone();
            sidecar.restart_policy = mode;

            let is_complete = completes(&sidecar, &exited("worker", code).cause.exit, was_stopped);
            assert_eq!(is_complete, expected, "{mode:?}, code {code}, stopped: {was_stopped}");
        }
    }

    #[test]
    fn own_restart_policy_replaces_that_of_the_task() {
        let exits = [
            exited("worker", 0),
            exited("worker", 1),
            SidecarExit { failed_probe: true, ..exited("worker", 0) },
        ];
        let policies = [
            json!({"mode": "always"}),
            json!({"mode": "onFailure", "retries": 3}),
            json!({"mode": "never"}),
        ];

        for restart in policies {
            for (mode, expected) in [
                (RestartMode::Always, ["restarts", "restarts", "restarts"]),
                (RestartMode::OnFailure, ["is complete", "restarts", "restarts"]),
                (RestartMode::Never, ["is complete", "is done", "is done"]),
            ] {
                let mut template = template(&restart);
                template.containers[1].restart_policy = Some(mode);

                let outcomes = exits.each_ref().map(|exited| outcome(&template, exited));
                assert_eq!(outcomes, expected, "{mode:?} in {restart}");
                assert!(fails_alone(&template.restart, &template.containers[1]));

                let stopped = SidecarExit { stopped_with_task: true, ..exited("worker", 0) };
                assert_ne!(outcome(&template, &stopped), "is complete", "{mode:?} in {restart}");
            }
        }
    }

    #[test]
    fn restart_policy_decides_effect_of_exit() {
        for (restart, sidecar, survive) in [
            (json!({"mode": "always"}), ["restarts", "restarts"], [true, true]),
            (json!({"mode": "onFailure"}), ["is done", "restarts"], [false, true]),
            (
                json!({"mode": "onFailure", "retries": 3}),
                ["is done", "ends the task"],
                [false, false],
            ),
            (json!({"mode": "never"}), ["is done", "ends the task"], [false, false]),
        ] {
            let template = template(&restart);
            let exits = [0, 1].map(|code| exited("worker", code));
            let outcomes = exits.each_ref().map(|exited| outcome(&template, exited));
            assert_eq!(outcomes, sidecar, "{restart}");

            assert_eq!(
                exits.map(|one| sidecars_survive(&template, &one.cause.exit, false)),
                survive,
                "{restart}"
            );
        }
    }

    #[test]
    fn serving_or_failing_sidecar_makes_task_unready() {
        let check = |exited: SidecarExit, until_ms, ready| {
            let backoff = exit_record_if_task_continues(&template(&json!({})), &exited)
                .unwrap()
                .restart
                .unwrap();
            assert_eq!(
                (backoff.until_ms, backoff.health == HealthStatus::Ready),
                (until_ms, ready),
                "{exited:?}"
            );
        };
        check(exited("worker", 1), 1_000, true);
        check(exited("server", 1), 1_000, false);
        check(SidecarExit { failed_probe: true, ..exited("worker", 0) }, 1_000, false);
        check(SidecarExit { earlier_exits: 2, ..exited("worker", 1) }, 4_000, false);

        check(
            SidecarExit { earlier_exits: 2, ran: Duration::from_secs(60), ..exited("worker", 1) },
            1_000,
            true,
        );
    }

    #[test]
    fn task_has_health_of_worst_container() {
        let of = |all: [HealthStatus; 2]| {
            combined_health(["a", "b"].map(String::from).into_iter().zip(all))
        };
        let unready = |why: &str| HealthStatus::Unready { reason: why.into() };
        let unhealthy = |why: &str| HealthStatus::Unhealthy { reason: why.into() };
        assert_eq!(of([HealthStatus::Ready, HealthStatus::Ready]), HealthStatus::Ready);
        assert_eq!(of([HealthStatus::Ready, unready("slow")]), unready("container b: slow"));
        assert_eq!(of([unready("slow"), unhealthy("dead")]), unhealthy("container b: dead"));
    }
}
