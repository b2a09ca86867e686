//! Container health checks: runs readiness and liveness probes.
//!
//! ```text
//! node actor --running containers--> probe loop --one async task each--> probe --> container
//!     ^---------- health derived from the results (agent_core::health) ----'
//! ```
//!
//! Probe results are stored in a file ([`record`]), so they survive an agent restart and migrate with the
//! task.

mod ask;
mod command;
mod http;
mod record;
#[cfg(test)]
mod tests;
mod tls;
mod turns;

pub(crate) use record::{extend_start, recall, remember, standing};
pub(crate) use turns::Turns;

use crate::handle::NodeHandle;
use crate::instance::Member;
use crate::machine::Machine;
use agent_core::Event;
use agent_core::health::{Checkup, Failure, Probes, Record, Role, Standing};
use agent_core::observed::Run;
use agent_core::several::restarts_separately;
use anyhow::Result;
use container_image::Healthcheck;
use dray_linux::clock::unix_ms;
use dray_model::assignment::TaskAssignment;
use dray_model::health::{Check, Probe};
use dray_model::ids::InstanceId;
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Maximum number of probes in their startup phase at the same time on this node.
const ASKED_MAX: usize = 8;
/// How long a probe counts against [`ASKED_MAX`]. A probe's cost is in starting it, so one that is merely
/// waiting doesn't block others.
const BEGINNING: Duration = Duration::from_millis(300);
/// Lower bound for the interval of an image's `HEALTHCHECK`.
const IMAGE_EVERY_MIN: Duration = Duration::from_secs(1);
/// Delay before retrying a probe that was skipped because the container was frozen.
const FROZEN_PAUSE: Duration = Duration::from_secs(1);

/// Runs the health probes of this node's containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Examiner {
    machine: Machine,
    node: NodeHandle,
    turns: Turns,
    room: Arc<Semaphore>,
}

impl Examiner {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle, turns: &Turns) -> Examiner {
        Examiner {
            machine: machine.clone(),
            node: node.clone(),
            turns: turns.clone(),
            room: Arc::new(Semaphore::new(ASKED_MAX)),
        }
    }
}

/// Starts and stops probing as containers start and exit. Runs for the lifetime of the agent.
pub(crate) async fn keep(examiner: Examiner, mut runs: watch::Receiver<BTreeSet<Run>>) {
    let mut examined: BTreeMap<Run, DropGuard> = BTreeMap::new();
    loop {
        let now = runs.borrow_and_update().clone();
        examined.retain(|run, _| now.contains(run));
        for run in now {
            examined.entry(run).or_insert_with_key(|(id, _)| begin(examiner.clone(), id.clone()));
        }
        if runs.changed().await.is_err() {
            return;
        }
    }
}

/// Starts probing an instance. Probing stops when the returned guard is dropped.
fn begin(examiner: Examiner, id: InstanceId) -> DropGuard {
    let cancel = CancellationToken::new();
    let cancelled = cancel.clone();
    tokio::spawn(async move {
        tokio::select! {
            // Dropping the other arm aborts any probe in flight.
            () = cancelled.cancelled() => {}
            examined = examine(&examiner, &id) => {
                if let Err(error) = examined {
                    tracing::warn!(instance = %id, "failed to run health probes: {error:#}");
                }
            }
        }
    });
    cancel.drop_guard()
}

/// Initializes the probe results of a task that has just started, and returns its health. Image errors
/// surface later, during probing.
pub(crate) async fn admit(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Standing {
    let mut all = Standing::Ready;
    // A sidecar that outlived its main container keeps its probe results.
    let is_new =
        |member: &Member| member.is_main() || task.restore.is_some() || recall(machine, member).is_none();
    for (member, own) in asked(id, task).filter(|(member, _)| is_new(member)) {
        all = admit_one(machine, &member, &own).await;
    }
    all
}

/// Resets one container's probe results and returns the task's health. `own` must contain only this
/// container.
pub(crate) async fn admit_one(machine: &Machine, member: &Member, own: &TaskAssignment) -> Standing {
    let probes = probes(machine, own).await.unwrap_or_default();
    note(machine, member, &Record::new(&Checkup::begin(unix_ms()), &probes, false))
}

/// Probes a container of a starting task until it is ready. Fails when the probe reaches its failure
/// threshold.
pub(crate) async fn until_ready(examiner: &Examiner, member: &Member, own: &TaskAssignment) -> Result<()> {
    let probes = Probes { live: None, readiness_only: false, ..probes(&examiner.machine, own).await? };
    let Some(probe) = &probes.ready else { return Ok(()) };
    let mut checkup = Checkup::begin(unix_ms());
    loop {
        if let Some(answer) = ask(examiner, member, own, probe).await {
            checkup.hear(Role::Ready, probe, answer, unix_ms());
        }
        match checkup.standing(&probes) {
            Standing::Ready => return Ok(()),
            Standing::Ill { why } => anyhow::bail!(why),
            Standing::Unready { .. } => {
                tokio::time::sleep(checkup.pause(Role::Ready, probe, unix_ms())).await
            }
        }
    }
}

/// The containers of a task that are probed: all except init containers.
fn asked(id: &InstanceId, task: &TaskAssignment) -> impl Iterator<Item = (Member, TaskAssignment)> + use<> {
    Member::all_of(id, task).into_iter().filter(|(_, own)| !own.template.container().is_init)
}

/// Stores one container's probe results and returns the task's resulting health.
fn note(machine: &Machine, member: &Member, record: &Record) -> Standing {
    remember(machine, member, record);
    record::standing_with(machine, &member.instance, Some((member, &record.standing)))
}

/// A container's probes from its manifest. The readiness probe defaults to the image's `HEALTHCHECK`.
async fn probes(machine: &Machine, task: &TaskAssignment) -> Result<Probes> {
    let container = task.template.container();
    let mut image_probe = None;
    if let Some(image) = task.image.clone().filter(|_| container.healthcheck.is_none()) {
        let image = machine.blocking(move |machine| Ok(machine.images.image(&image.digest.parse()?)?));
        image_probe = image.await?.config.healthcheck.map(of_image);
    }
    Ok(Probes::of_container(container, image_probe))
}

/// Converts an image's `HEALTHCHECK` to a probe. Defaults follow Docker, except for a start period of one
/// minute: image authors don't expect a slow start to get the container killed.
fn of_image(check: Healthcheck) -> Probe {
    const DOCKERS: Duration = Duration::from_secs(30);
    Probe {
        check: Check::Exec { command: check.command },
        interval: check.interval.unwrap_or(DOCKERS).max(IMAGE_EVERY_MIN),
        timeout: check.timeout.unwrap_or(DOCKERS),
        failure_threshold: check.retries.unwrap_or(Probe::DEFAULT_FAILURE_THRESHOLD),
        start_period: check.start_period.unwrap_or(Probe::DEFAULT_START_PERIOD),
    }
}

/// A probe and the time of its next run.
struct Due {
    at: Instant,
    role: Role,
    probe: Probe,
}

/// Probes all containers of a task concurrently.
async fn examine(examiner: &Examiner, id: &InstanceId) -> Result<()> {
    let each = asked(id, &examiner.node.task(id)?)
        .map(|(member, own)| async move { examine_one(examiner, &member, own).await });
    try_join_all(each).await.map(drop)
}

/// Probes one container periodically and reports health changes to the node actor.
async fn examine_one(examiner: &Examiner, id: &Member, task: TaskAssignment) -> Result<()> {
    let probes = probes(&examiner.machine, &task).await?;
    let separately = !id.is_main() && restarts_separately(&task.template.restart);
    let known = recall(&examiner.machine, id);
    let mut checkup = known.map_or_else(|| Checkup::resume(unix_ms()), |known| known.checkup);
    let mut all: Vec<Due> = [Role::Ready, Role::Live]
        .into_iter()
        .filter_map(|role| Some((role, probes.of(role)?.clone())))
        .map(|(role, probe)| Due {
            at: Instant::now() + first_pause(&id.instance, &checkup, role, &probe),
            role,
            probe,
        })
        .collect();
    loop {
        let Some(due) = all.iter_mut().min_by_key(|due| due.at) else { return Ok(()) };
        sleep_until(due.at).await;
        let asked_at = Instant::now();
        let Some(answer) = ask(examiner, id, &task, &due.probe).await else {
            due.at = asked_at + FROZEN_PAUSE;
            continue;
        };
        if id.finished(&examiner.machine).is_some() {
            return Ok(());
        }
        let before = checkup.clone();
        checkup.hear(due.role, &due.probe, answer, unix_ms());
        due.at = asked_at + checkup.pause(due.role, &due.probe, unix_ms());
        if checkup != before {
            let standing = note(&examiner.machine, id, &Record::new(&checkup, &probes, separately));
            examiner.node.happened(&id.instance, Event::Examined(standing)).await;
        }
    }
}

/// Delay before a container's first probe. Containers that have already passed a probe get a jittered delay,
/// so that an agent restart doesn't probe them all at once.
fn first_pause(id: &InstanceId, checkup: &Checkup, role: Role, probe: &Probe) -> Duration {
    match checkup.of(role).succeeded {
        true => probe
            .interval
            .mul_f64(f64::from(crc32fast::hash(id.to_string().as_bytes())) / f64::from(u32::MAX)),
        false => Duration::ZERO,
    }
}

/// Runs a probe once. Returns `None` if the container is frozen and therefore can't respond.
async fn ask(
    examiner: &Examiner,
    id: &Member,
    task: &TaskAssignment,
    probe: &Probe,
) -> Option<Result<(), Failure>> {
    let turn = examiner.turns.take(&id.instance).await;
    let room = examiner.room.acquire().await.ok()?;
    if ask::is_frozen(&examiner.machine, id) {
        return None;
    }
    let asking = timeout(probe.timeout, ask::ask(&examiner.machine, (id, task.ip), &probe.check, turn));
    tokio::pin!(asking);
    let answer = match timeout(BEGINNING, &mut asking).await {
        Ok(answer) => answer,
        Err(_) => {
            drop(room);
            asking.await
        }
    };
    let answer = answer.unwrap_or_else(|_| Err(ask::no_answer(&probe.check, probe.timeout)));
    let is_void = answer.is_err() && ask::is_frozen(&examiner.machine, id);
    (!is_void).then_some(answer)
}
