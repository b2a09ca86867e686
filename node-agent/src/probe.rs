//! Container health checks: runs readiness and liveness probes, and lifecycle hooks.
//!
//! ```text
//! node actor --running containers--> probe loop --one async task each--> probe --> container
//!     ^---------- health derived from the results (dray_agent_core::health) ----'
//! ```
//!
//! Probe results are stored in a file ([`record`]), so they survive an agent restart and migrate
//! with the task.

mod check;
mod command;
mod failure;
mod hooks;
mod http;
mod ingress;
mod locks;
mod permits;
mod record;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use dray_agent_core::InstanceEvent;
use dray_agent_core::health::{
    ContainerProbes, HealthRecord, HealthStatus, ProbeFailure, ProbeKind, ProbeResults,
};
use dray_agent_core::multi_container::fails_alone;
use dray_agent_core::observed::ContainerRun;
use dray_host::clock::unix_ms;
use dray_image::Healthcheck;
use dray_model::assignment::TaskAssignment;
use dray_model::health::{Probe, ProbeCheck};
use dray_model::ids::InstanceId;
use futures::future::try_join_all;
pub(crate) use hooks::run_pre_stop;
pub(crate) use ingress::inspect_ingress;
pub(crate) use locks::ProbeLocks;
use permits::FairPermits;
pub(crate) use record::{extend_start_period, load_health, save_health, task_health};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::handle::NodeHandle;
use crate::instance::InstanceContainer;
use crate::machine::Machine;

/// Maximum number of health probes that are being launched at the same time on this node. With
/// more, probes that are due together would take the CPUs from tasks, and with fewer they would be
/// late.
const MAX_CONCURRENT_PROBES: usize = 8;
/// How long a probe counts against [`MAX_CONCURRENT_PROBES`]. A probe's cost is in starting it, so
/// one that is merely waiting doesn't block others. Longer than starting a process takes on a busy
/// node.
const PROBE_PERMIT_DURATION: Duration = Duration::from_millis(300);
/// Lower bound for the interval of an image's `HEALTHCHECK`. The image's author chooses it, and
/// each probe starts a process.
const MIN_IMAGE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a probe that was skipped because the container was frozen. Longer than
/// most freezes.
const FROZEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the health probes of this node's containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Prober {
    machine: Machine,
    node: NodeHandle,
    locks: ProbeLocks,
    permits: Arc<FairPermits>,
}

impl Prober {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle, locks: &ProbeLocks) -> Prober {
        let permits = Arc::new(FairPermits::new(MAX_CONCURRENT_PROBES));
        Prober { machine: machine.clone(), node: node.clone(), locks: locks.clone(), permits }
    }
}

/// Starts and stops probing as containers start and exit. Runs for the lifetime of the agent.
pub(crate) async fn run_probes(prober: Prober, mut runs: watch::Receiver<BTreeSet<ContainerRun>>) {
    let mut examined: BTreeMap<ContainerRun, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let now = runs.borrow_and_update().clone();
        examined.retain(|run, _| now.contains(run));
        for run in now {
            examined
                .entry(run)
                .or_insert_with_key(|(id, _)| spawn_probes(prober.clone(), id.clone()));
        }

        if runs.changed().await.is_err() {
            return;
        }
    }
}

/// Starts the health probes of a task's containers. Dropping the returned handle stops them, and
/// aborts any probe in flight.
fn spawn_probes(prober: Prober, id: InstanceId) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = probe_task(&prober, &id).await {
            tracing::warn!(instance = %id, "failed to run health probes: {error:#}");
        }
    }))
}

/// Initializes the health probe results of a task that has just started, and returns its health. A
/// failure to read the container image's `HEALTHCHECK` is ignored here and surfaces during probing.
pub(crate) async fn init_health(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
) -> HealthStatus {
    let mut all = HealthStatus::Ready;
    // A sidecar that outlived its main container keeps its probe results.
    let is_new = |member: &InstanceContainer| {
        member.is_main() || task.restore.is_some() || load_health(machine, member).is_none()
    };
    for (member, own) in probed_containers(machine, id, task).filter(|(member, _)| is_new(member)) {
        all = init_container_health(machine, &member, &own).await;
    }

    all
}

/// Resets one container's probe results and returns the task's health. `own` is the task with its
/// template reduced to this one container.
pub(crate) async fn init_container_health(
    machine: &Machine,
    member: &InstanceContainer,
    own: &TaskAssignment,
) -> HealthStatus {
    let probes = container_probes(machine, own).await.unwrap_or_default();
    // The processes in a checkpoint have had their hook.
    let results = ProbeResults {
        post_start: own.restore.as_ref().map(|_| Ok(())),
        ..ProbeResults::new(unix_ms())
    };
    record_result(machine, member, &HealthRecord::new(&results, &probes, false))
}

/// Probes a container of a starting task until it is ready, and tells the node actor why it isn't.
/// Fails when the probe reaches its failure threshold, unless it is advisory. `container_task` is
/// the task with its template reduced to this one container.
pub(crate) async fn until_ready(
    prober: &Prober,
    member: &InstanceContainer,
    container_task: &TaskAssignment,
) -> Result<()> {
    // Only the readiness probe decides, not the liveness probe or the `postStart` hook.
    let ready = container_probes(&prober.machine, container_task).await?.ready;
    let template = &container_task.template;
    let readiness_only = template.container().has_advisory_check(&template.restart);
    let probes = ContainerProbes { ready, readiness_only, ..ContainerProbes::default() };
    let Some(probe) = &probes.ready else { return Ok(()) };

    let mut results = ProbeResults::new(unix_ms());
    loop {
        // There is no result while the container is frozen.
        if let Some(result) = probe_once(prober, member, container_task, probe).await {
            results.record(ProbeKind::Readiness, probe, result, unix_ms());
        }

        match results.status(&probes) {
            HealthStatus::Ready => return Ok(()),
            HealthStatus::Unhealthy { reason } => anyhow::bail!(reason),
            HealthStatus::Unready { reason } => {
                let reason = Some(format!("container {}: {reason}", member.name));
                let event = InstanceEvent::StartWaiting { reason };
                prober.node.send_event(&member.instance, event).await;

                tokio::time::sleep(results.next_interval(ProbeKind::Readiness, probe, unix_ms()))
                    .await
            }
        }
    }
}

/// The containers of a task that are probed: all except init containers and complete sidecars.
fn probed_containers(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
) -> impl Iterator<Item = (InstanceContainer, TaskAssignment)> + use<> {
    let mut all = InstanceContainer::all_of(id, task);
    all.retain(|(member, own)| !own.template.container().is_init && !member.is_complete(machine));
    all.into_iter()
}

/// Stores one container's probe results and returns the task's resulting health.
fn record_result(
    machine: &Machine,
    member: &InstanceContainer,
    record: &HealthRecord,
) -> HealthStatus {
    save_health(machine, member, record);
    record::task_health_with(machine, &member.instance, Some((member, &record.status)))
}

/// A container's probes from its manifest. The readiness probe defaults to the image's
/// `HEALTHCHECK`.
async fn container_probes(machine: &Machine, task: &TaskAssignment) -> Result<ContainerProbes> {
    let container = task.template.container();
    let mut image_probe = None;
    if container.healthcheck.is_none()
        && let Some(image) = task.image.clone()
    {
        let image =
            machine.blocking(move |machine| Ok(machine.images.image(&image.digest.parse()?)?));
        image_probe = image.await?.config.healthcheck.map(from_healthcheck);
    }
    Ok(ContainerProbes::of_container(container, &task.template.restart, image_probe))
}

/// Converts an image's `HEALTHCHECK` to a probe. Defaults follow Docker, except for a start period
/// of one minute, in which the check runs more often, so that the container is ready sooner.
fn from_healthcheck(check: Healthcheck) -> Probe {
    /// Docker's default for both the interval and the timeout.
    const DOCKER_DEFAULT: Duration = Duration::from_secs(30);

    Probe {
        check: ProbeCheck::Exec { command: check.command },
        interval: check.interval.unwrap_or(DOCKER_DEFAULT).max(MIN_IMAGE_PROBE_INTERVAL),
        timeout: check.timeout.unwrap_or(DOCKER_DEFAULT),
        failure_threshold: check.retries.unwrap_or(Probe::DEFAULT_FAILURE_THRESHOLD),
        start_period: check.start_period.unwrap_or(Probe::DEFAULT_START_PERIOD),
    }
}

/// A probe and the time of its next run.
struct ScheduledProbe {
    at: Instant,
    kind: ProbeKind,
    probe: Probe,
}

/// Probes all containers of a task concurrently.
async fn probe_task(prober: &Prober, id: &InstanceId) -> Result<()> {
    let each = probed_containers(&prober.machine, id, &prober.node.task(id)?)
        .map(|(member, own)| async move { probe_container(prober, &member, own).await });
    try_join_all(each).await.map(drop)
}

/// Runs a container's `postStart` hook, then probes the container periodically and reports health
/// changes to the node actor. Returns if it has no probes, or has finished.
/// `container_task` is the task with its template reduced to this one container.
async fn probe_container(
    prober: &Prober,
    member: &InstanceContainer,
    container_task: TaskAssignment,
) -> Result<()> {
    let Prober { machine, node, locks, .. } = prober;
    let template = &container_task.template;
    let probes = container_probes(machine, &container_task).await?;
    // Whether a failed probe restarts only this container, instead of the whole task.
    let restarts_alone = !member.is_main() && fails_alone(&template.restart, template.container());

    let report = async |results: &ProbeResults| {
        // The restart policy can change while the container runs.
        let mut probes = probes.clone();
        if let Ok(now) = node.task(&member.instance) {
            probes.readiness_only |= template.container().has_advisory_check(&now.template.restart);
        }

        let task_health =
            record_result(machine, member, &HealthRecord::new(results, &probes, restarts_alone));
        node.send_event(&member.instance, InstanceEvent::HealthChanged(task_health)).await;
    };

    // Continue from the results of an earlier agent or node.
    let mut results = match load_health(machine, member) {
        Some(stored) => stored.results,
        None => ProbeResults::assume_healthy(unix_ms()),
    };

    // Run the hook only if the stored results lack its outcome. `assume_healthy` counts the hook as
    // done.
    if results.post_start.is_none()
        && let Some(hook) = &probes.post_start
    {
        let result = hooks::run_post_start(machine, locks, (member, &container_task), hook).await;
        results.post_start = Some(result);
        // A sidecar may have exited during the hook, and then has no health to report.
        if member.finished(machine).is_some() {
            return Ok(());
        }
        // The probes' start period begins after the hook.
        results.since_ms = unix_ms();
        report(&results).await;
    }

    let mut scheduled = schedule_first_probes(&member.instance, &probes, &results);
    while let Some(next) = scheduled.iter_mut().min_by_key(|probe| probe.at) {
        sleep_until(next.at).await;
        let started_at = Instant::now();
        // A frozen container gives no result.
        let Some(result) = probe_once(prober, member, &container_task, &next.probe).await else {
            next.at = started_at + FROZEN_RETRY_DELAY;
            continue;
        };

        // A probe that failed because the sidecar has exited must not be recorded.
        if member.finished(machine).is_some() {
            return Ok(());
        }

        // A task's exit is reported only after its writes are synced. A probe that fails meanwhile
        // would turn its success into a failure.
        if result.is_err() && has_main_exited(machine, &member.instance) {
            return Ok(());
        }

        let before = results.clone();
        results.record(next.kind, &next.probe, result, unix_ms());
        next.at = started_at + results.next_interval(next.kind, &next.probe, unix_ms());
        if results != before {
            report(&results).await;
        }
    }

    Ok(())
}

fn has_main_exited(machine: &Machine, id: &InstanceId) -> bool {
    matches!(machine.last_state(id), Ok(Some(state)) if state.exit.is_some())
}

/// Schedules the first run of a container's readiness and liveness probes, if it has them.
fn schedule_first_probes(
    id: &InstanceId,
    probes: &ContainerProbes,
    results: &ProbeResults,
) -> Vec<ScheduledProbe> {
    let mut scheduled = Vec::new();
    for kind in [ProbeKind::Readiness, ProbeKind::Liveness] {
        if let Some(probe) = probes.get(kind) {
            let at = Instant::now() + initial_delay(id, results, kind, probe);
            scheduled.push(ScheduledProbe { at, kind, probe: probe.clone() });
        }
    }
    scheduled
}

/// Delay before a container's first probe. Containers that have already passed a probe get a
/// jittered delay, so that an agent restart doesn't probe them all at once.
fn initial_delay(
    id: &InstanceId,
    results: &ProbeResults,
    kind: ProbeKind,
    probe: &Probe,
) -> Duration {
    let jitter = f64::from(crc32fast::hash(id.to_string().as_bytes())) / f64::from(u32::MAX);
    if results.get(kind).succeeded { probe.interval.mul_f64(jitter) } else { Duration::ZERO }
}

/// Runs a probe once. Returns `None` if the container is frozen and therefore can't respond.
async fn probe_once(
    prober: &Prober,
    id: &InstanceContainer,
    task: &TaskAssignment,
    probe: &Probe,
) -> Option<Result<(), ProbeFailure>> {
    // The guard keeps a migration from starting during the probe.
    let guard = prober.locks.lock(&id.instance).await;
    let permit = prober.permits.acquire(task.task.namespace()).await?;
    if check::is_frozen(&prober.machine, id) {
        return None;
    }

    let checking = timeout(
        probe.timeout,
        check::run_check(&prober.machine, (id, task.ip), &probe.check, guard),
    );
    tokio::pin!(checking);

    // Permits limit how many probes start at once, because starting is what costs. A probe that
    // takes longer is only waiting, so it gives its permit back and continues without one.
    let result = match timeout(PROBE_PERMIT_DURATION, &mut checking).await {
        Ok(result) => result,
        Err(_) => {
            drop(permit);
            checking.await
        }
    };
    let result = result.unwrap_or_else(|_| Err(check::timed_out(&probe.check, probe.timeout)));

    // A failure says nothing if the container was frozen during the probe.
    if result.is_err() && check::is_frozen(&prober.machine, id) {
        return None;
    }
    Some(result)
}
