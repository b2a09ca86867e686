//! Lifecycle hooks: `postStart` and `preStop`. A hook runs at least once: an agent restart or a
//! migration interrupts it, and it then starts again.

use std::time::Duration;

use dray_agent_core::health::ProbeFailure;
use dray_model::assignment::TaskAssignment;
use dray_model::health::{Hook, ProbeCheck};
use tokio::time::{Instant, sleep, timeout};

use super::check;
use super::locks::ProbeLocks;
use crate::handle::NodeHandle;
use crate::instance::InstanceContainer;
use crate::machine::Machine;

/// A judgment: long enough for a hook that loads data, yet a stuck one fails eventually.
const POST_START_TIMEOUT: Duration = Duration::from_mins(10);
/// How long an HTTP `postStart` hook waits for the container to listen. The same as a probe's
/// `DEFAULT_START_PERIOD`.
const LISTEN_TIMEOUT: Duration = Duration::from_mins(1);
/// Delays the task's readiness, while a refused connection costs little.
const LISTEN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs a container's `postStart` hook. `own` is the task with its template reduced to this one
/// container.
pub(super) async fn run_post_start(
    machine: &Machine,
    locks: &ProbeLocks,
    (member, own): (&InstanceContainer, &TaskAssignment),
    hook: &Hook,
) -> Result<(), ProbeFailure> {
    if let Hook::Action(ProbeCheck::Http { port, .. }) = hook {
        let deadline = Instant::now() + LISTEN_TIMEOUT;
        while check::connect(own.ip, *port).await.is_err() && Instant::now() < deadline {
            sleep(LISTEN_RETRY_DELAY).await;
        }
    }
    run_hook(machine, locks, (member, own), hook, POST_START_TIMEOUT).await
}

/// Runs a running container's `preStop` hook, if it has one, for at most the grace period. A
/// failure becomes an event, and doesn't keep the container from being stopped. `container_task` is
/// the task with its template reduced to this one container.
pub(crate) async fn run_pre_stop(
    machine: &Machine,
    node: &NodeHandle,
    member: InstanceContainer,
    container_task: TaskAssignment,
) {
    let Some(hook) = &container_task.template.container().lifecycle.pre_stop else { return };
    let limit = container_task.template.termination_grace_period;
    if limit.is_zero() || member.finished(machine).is_some() {
        return;
    }

    // A stopping container can't migrate, so the hook needs no mutual exclusion with migrations.
    let unshared_locks = ProbeLocks::default();
    let result = run_hook(machine, &unshared_locks, (&member, &container_task), hook, limit).await;
    if let Err(failure) = result {
        let message = format!(
            "the preStop hook of container {} failed: {}",
            container_task.template.container().name,
            failure.summary
        );
        node.warn(Some(&container_task.task), "PreStopFailed", message);
    }
}

async fn run_hook(
    machine: &Machine,
    locks: &ProbeLocks,
    (member, own): (&InstanceContainer, &TaskAssignment),
    hook: &Hook,
    limit: Duration,
) -> Result<(), ProbeFailure> {
    match hook {
        Hook::Sleep(duration) => {
            sleep(limit.min(*duration)).await;
            Ok(())
        }
        Hook::Action(action) => {
            let guard = locks.lock(&member.instance).await;
            let ran =
                timeout(limit, check::run_check(machine, (member, own.ip), action, guard)).await;
            ran.unwrap_or_else(|_| Err(check::timed_out(action, limit)))
        }
    }
}
