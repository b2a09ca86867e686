//! Asks containers whether they work.
//!
//! ```text
//! node task --which containers run--> keep --an async task for each--> ask --> container
//!     ^------- what follows from the answers (agent_core::health) ------'
//! ```
//!
//! What the answers have come to is kept in a file ([`record`]). So it outlives the agent, and moves along with the task.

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

/// How many containers begin to be asked at the same time.
const ASKED_MAX: usize = 8;
/// What a question costs the node, it costs at its beginning. After this it takes no other one's place, however long it waits.
const BEGINNING: Duration = Duration::from_millis(300);
/// A command is run no more often, whatever its image says.
const IMAGE_EVERY_MIN: Duration = Duration::from_secs(1);
/// The pause before a frozen container is looked at again.
const FROZEN_PAUSE: Duration = Duration::from_secs(1);

/// Asks all containers of this node. Cheap to clone.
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

/// Asks the containers that run, as long as the agent runs.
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

/// Begins to ask one container. That ends when the guard is dropped.
fn begin(examiner: Examiner, id: InstanceId) -> DropGuard {
    let cancel = CancellationToken::new();
    let cancelled = cancel.clone();
    tokio::spawn(async move {
        tokio::select! {
            // What is dropped with this is a question under way, which ends with that.
            () = cancelled.cancelled() => {}
            examined = examine(&examiner, &id) => {
                if let Err(error) = examined {
                    tracing::warn!(instance = %id, "ask the container whether it works: {error:#}");
                }
            }
        }
    });
    cancel.drop_guard()
}

/// The checkup of a container that has just begun to run. An error of its image is shown when it is asked.
pub(crate) async fn admit(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Standing {
    let mut all = Standing::Ready;
    // A sidecar that has outlived its main container still has its results.
    let is_new =
        |member: &Member| member.is_main() || task.restore.is_some() || recall(machine, member).is_none();
    for (member, own) in asked(id, task).filter(|(member, _)| is_new(member)) {
        all = admit_one(machine, &member, &own).await;
    }
    all
}

/// Resets the probe results of one container. `own` has only this container. Returns the task's standing.
pub(crate) async fn admit_one(machine: &Machine, member: &Member, own: &TaskAssignment) -> Standing {
    let probes = probes(machine, own).await.unwrap_or_default();
    note(machine, member, &Record::new(&Checkup::begin(unix_ms()), &probes, false))
}

/// Asks a container of a task that is starting until it is ready. Fails when its probe has failed too often.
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

/// The containers that are asked: all but the init containers.
fn asked(id: &InstanceId, task: &TaskAssignment) -> impl Iterator<Item = (Member, TaskAssignment)> + use<> {
    Member::all_of(id, task).into_iter().filter(|(_, own)| !own.template.container().is_init)
}

/// Keeps the checkup of one container. Returns what follows for its task.
fn note(machine: &Machine, member: &Member, record: &Record) -> Standing {
    remember(machine, member, record);
    record::standing_with(machine, &member.instance, Some((member, &record.standing)))
}

/// The probes of a task: those of its manifest, or else that of its image.
async fn probes(machine: &Machine, task: &TaskAssignment) -> Result<Probes> {
    let container = task.template.container();
    let mut image_probe = None;
    if let Some(image) = task.image.clone().filter(|_| container.healthcheck.is_none()) {
        let image = machine.blocking(move |machine| Ok(machine.images.image(&image.digest.parse()?)?));
        image_probe = image.await?.config.healthcheck.map(of_image);
    }
    Ok(Probes::of_container(container, image_probe))
}

/// An image's own check. What the image leaves out is as Docker has it, but a program has a minute to start: no author of an
/// image expects it to be ended for being slow.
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

/// A probe and when it is asked next.
struct Due {
    at: Instant,
    role: Role,
    probe: Probe,
}

/// Asks all containers of a task.
async fn examine(examiner: &Examiner, id: &InstanceId) -> Result<()> {
    let each = asked(id, &examiner.node.task(id)?)
        .map(|(member, own)| async move { examine_one(examiner, &member, own).await });
    try_join_all(each).await.map(drop)
}

/// Asks a container again and again, and tells the node task what follows.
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

/// The pause before a container is asked for the first time. A container that has worked before can wait: after a restart of
/// the agent not all of them are asked at once.
fn first_pause(id: &InstanceId, checkup: &Checkup, role: Role, probe: &Probe) -> Duration {
    match checkup.of(role).succeeded {
        true => probe
            .interval
            .mul_f64(f64::from(crc32fast::hash(id.to_string().as_bytes())) / f64::from(u32::MAX)),
        false => Duration::ZERO,
    }
}

/// Asks a container once. `None` if it is frozen, and so can't answer.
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
