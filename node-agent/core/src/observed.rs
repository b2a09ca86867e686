//! What this node has of each instance, and how events change it.
//!
//! ```text
//! owner:   Starting -> Running <-> Stopping -> Exited -> Removing -> (gone)
//!             |-> Failed              Exited | Failed -> Starting (again)
//! taken:   Running -> Copying -> Freezing -> Running | Frozen
//! source:  Running -> Copying -> Freezing -> Frozen -> Thawing -> Running
//!             ^----------'            |-> Running    '-> Removing -> (gone)
//!                                     '-> Lending -> Removing -> (gone)
//! target:  Preparing -> Waiting -> Restoring -> Held -> Releasing -> Running
//!              '-----------'----------'-> Broken   '-> Removing -> (gone)
//! adopted: Silent -> any of these
//! ```
//!
//! A stage whose name ends in `-ing` (but `Running` and `Waiting`) has a
//! worker, and only its event ends it.

use crate::backoff::{is_restarted, restart_at_ms};
use crate::health::Standing;
use crate::several::{Cause, SidecarNeed, describe};
use dray_model::Desired;
use dray_model::assignment::{Assignment, MigrationAssignment, TaskAssignment};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile};
use dray_model::ids::{CheckpointName, InstanceId, MigrationId};
use dray_model::migration::{Figures, Step};
use dray_model::task::{ContainerStatus, Exit};
use std::collections::{BTreeMap, BTreeSet};

/// All instances of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// By id.
    pub instances: BTreeMap<InstanceId, Instance>,
}

/// One container, or what there is of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// Where it stands.
    pub stage: Stage,
    /// When it entered the stage, in Unix milliseconds.
    pub since_ms: u64,
    /// How often its container was started again here.
    pub restarts: u32,
    /// How many of its ends came one after the other without a stable run.
    pub ends_in_a_row: u32,
    /// How its container last ended.
    pub last_exit: Option<Exit>,
    /// Why it isn't running, for a person.
    pub message: String,
    /// The migration it takes part in.
    pub part: Option<Part>,
    /// The checkpoint that is or was last taken of it.
    pub capture: Option<Capture>,
    /// Whether its container has run at this epoch: from then on it is started from its image.
    pub has_run: bool,
    /// Whether its worker was told to give up.
    pub cancelled: bool,
    /// Whether its container is frozen because a user wants that. Its stage stays [`Stage::Running`].
    pub pause: Pause,
    /// Whether its container has ended since it last ran.
    pub ended: bool,
    /// Whether it was restored and its memory is still being filled in. It
    /// runs, but can't be a source.
    pub filling: bool,
    /// What its probes say of its container.
    pub health: Standing,
    /// Each container, if the task has several.
    pub containers: Vec<ContainerStatus>,
    /// The sidecars that must be stopped or restarted, by name.
    pub sidecar_needs: BTreeMap<String, SidecarNeed>,
    /// Whether a worker is stopping or starting a sidecar. The stage stays [`Stage::Running`].
    pub sidecar_busy: bool,
}

/// Whether a container is frozen because a user has paused its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pause {
    /// The container isn't paused.
    Off,
    /// A worker is freezing the container.
    Beginning,
    /// The container is frozen.
    On,
    /// A worker is thawing the container.
    Ending,
}

/// An instance's part in a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The migration.
    pub migration: MigrationId,
    /// Why this side can't go on.
    pub failure: Option<String>,
    /// Source: whether it could be frozen within its budget by now.
    pub converged: bool,
    /// What was measured so far.
    pub figures: Figures,
}

/// A checkpoint that is taken of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capture {
    /// The checkpoint.
    pub checkpoint: CheckpointName,
    /// What came of it, once that is known: the file, or why there is none.
    pub outcome: Option<Result<(CheckpointFile, CheckpointFigures), String>>,
}

/// Where an instance stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Image, root file system, network and process are being made.
    Starting,
    /// Its container runs.
    Running,
    /// It was asked to end and will be killed after its grace.
    Stopping,
    /// Its container ended; directories are left.
    Exited,
    /// It couldn't be started; the message says why.
    Failed,
    /// Source: it runs, and is being copied, to a node or a file.
    Copying,
    /// Source: it is frozen, and is being dumped and sent or written.
    Freezing,
    /// Source: it is frozen until the log has decided; also if a checkpoint was taken after which it is to stop.
    Frozen,
    /// An earlier agent has left it, and its shim doesn't answer yet: nothing is known of it, and nothing is done to it.
    Silent,
    /// Source: it is the target's, frozen here for good, and memory that the
    /// target lacks is fetched from it.
    Lending,
    /// Source: it is being set running again.
    Thawing,
    /// Target: everything but the process is being made.
    Preparing,
    /// Target: it waits for the source's stream.
    Waiting,
    /// Target: the stream arrives and CRIU restores.
    Restoring,
    /// Target: restored, and held until the log has decided.
    Held,
    /// Target: it is being set running.
    Releasing,
    /// Target: it can't take part; the part's failure says why.
    Broken,
    /// Everything of it is being removed.
    Removing,
}

impl Stage {
    /// Whether a worker is at it.
    pub fn is_busy(self) -> bool {
        match self {
            Stage::Starting
            | Stage::Stopping
            | Stage::Copying
            | Stage::Freezing
            | Stage::Thawing
            | Stage::Preparing
            | Stage::Restoring
            | Stage::Releasing
            | Stage::Removing => true,
            Stage::Running
            | Stage::Exited
            | Stage::Failed
            | Stage::Frozen
            | Stage::Silent
            | Stage::Lending
            | Stage::Waiting
            | Stage::Held
            | Stage::Broken => false,
        }
    }
}

/// What a worker, a shim or the peer says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Its container runs.
    Started,
    /// Its container has other limits now, or still the old ones: then the message says why.
    Adjusted {
        /// For a person; empty if it has them.
        message: String,
    },
    /// The health probes of the container have come to another result. The first result is sent before [`Event::Started`]: so a
    /// container isn't taken for ready before it was asked.
    Examined(Standing),
    /// It couldn't be started.
    StartFailed {
        /// Why, for a person.
        message: String,
    },
    /// An init container has failed. That counts as an end of the task.
    InitFailed(Cause),
    /// Its container ended.
    Exited {
        /// How.
        exit: Exit,
        /// Whether its run was long enough to count ends anew.
        stable: bool,
        /// Why, for a person, if that can't be seen from the exit.
        reason: Option<String>,
    },
    /// The worker that was to pause or unpause the container is done.
    PauseChanged {
        /// Whether the container is paused now.
        paused: bool,
        /// Why the worker has failed, for a person.
        failure: Option<String>,
    },
    /// The worker that was to stop or start a sidecar is done, whether it succeeded or not.
    SidecarHandled,
    /// It could neither be asked to end nor be killed: it is removed, which ends it by all means.
    StopFailed {
        /// Why, for a person.
        message: String,
    },
    /// Target: everything but the process is there.
    Prepared,
    /// Target: the source's stream began.
    Receiving,
    /// Target: restored and held.
    Restored {
        /// What was done.
        steps: Vec<Step>,
    },
    /// Target: preparing, receiving or restoring failed.
    Broken {
        /// Why, for a person.
        message: String,
    },
    /// Target: it runs.
    Released {
        /// What was done.
        steps: Vec<Step>,
        /// From the freeze on the source to the resume here, in µs.
        freeze_us: u64,
    },
    /// Target: its memory begins to be filled in.
    Filling,
    /// Target: all its memory is there. May come before it runs.
    Filled,
    /// Source: it could be frozen within its budget.
    Converged,
    /// Source: it is frozen, and the dump goes on.
    Froze,
    /// Source: everything was sent; it is frozen.
    Sent {
        /// What was measured.
        figures: Figures,
    },
    /// Source: it could not be dumped or sent.
    SendFailed {
        /// Why, for a person.
        message: String,
        /// Whether it is left frozen.
        frozen: bool,
        /// What was measured until then.
        figures: Figures,
    },
    /// A checkpoint was taken, and its file is on the disk.
    Captured {
        /// The file.
        file: CheckpointFile,
        /// What was measured.
        figures: CheckpointFigures,
        /// Whether it is left frozen.
        frozen: bool,
    },
    /// A checkpoint could not be taken.
    CaptureFailed {
        /// Why, for a person.
        message: String,
        /// Whether it is left frozen.
        frozen: bool,
    },
    /// Source: it runs again.
    Thawed,
    /// Source: it could not be set running again; it is frozen as before, and
    /// tried again.
    ThawFailed {
        /// Why, for a person.
        message: String,
    },
    /// Nothing is left of it.
    Removed,
    /// Something is left of it; removing is tried again.
    RemoveFailed {
        /// What, for a person.
        message: String,
    },
}

impl Instance {
    /// An instance in a stage, with nothing behind it.
    pub fn new(stage: Stage, since_ms: u64) -> Instance {
        Instance {
            stage,
            since_ms,
            restarts: 0,
            ends_in_a_row: 0,
            last_exit: None,
            message: String::new(),
            part: None,
            capture: None,
            has_run: false,
            cancelled: false,
            pause: Pause::Off,
            ended: false,
            filling: false,
            health: Standing::Ready,
            containers: Vec::new(),
            sidecar_needs: BTreeMap::new(),
            sidecar_busy: false,
        }
    }

    /// Enters a stage.
    pub fn enter(&mut self, stage: Stage, now_ms: u64) {
        self.stage = stage;
        self.since_ms = now_ms;
        self.cancelled = false;
    }

    /// Whether an earlier agent may have frozen it for a migration without that being in the ledger.
    pub(crate) fn may_be_frozen_for(&self, migration: &MigrationAssignment) -> bool {
        self.stage == Stage::Frozen && self.part.is_none() && migration.phase.is_transfer()
    }

    /// Whether it is still to become what a checkpoint has of it: nothing of it has run yet.
    pub(crate) fn is_to_be_restored(&self, task: &TaskAssignment) -> bool {
        task.restore.is_some() && !self.has_run
    }

    /// Whether its container, which has ended, is started again. One that was ended because it was ill has failed, whatever
    /// its exit code.
    pub(crate) fn is_started_again(&self, task: &TaskAssignment) -> bool {
        let policy = &task.template.restart;
        let may_retry = policy.retries.is_none_or(|most| self.restarts_of(task) < most);
        // The end of a restore is none of the task's.
        self.is_to_be_restored(task)
            || self
                .last_exit
                .is_none_or(|exit| may_retry && is_restarted(policy, &exit, self.health.is_ill()))
    }

    /// How often its container was started again. An agent that was restarted doesn't know that, but the scheduler does.
    pub(crate) fn restarts_of(&self, task: &TaskAssignment) -> u32 {
        self.restarts.max(task.restarts)
    }

    /// When a container that has ended or failed is started again, in Unix milliseconds.
    pub(crate) fn retry_ms(&self, task: &TaskAssignment) -> u64 {
        restart_at_ms(&task.template.restart, self.ends_in_a_row, self.since_ms)
    }

    fn fail_part(&mut self, message: String) {
        self.capture_ended(Err(message.clone()));
        if let Some(part) = &mut self.part {
            part.failure = Some(message);
        }
    }

    /// What comes first counts.
    fn capture_ended(&mut self, outcome: Result<(CheckpointFile, CheckpointFigures), String>) {
        if let Some(capture) = &mut self.capture {
            capture.outcome.get_or_insert(outcome);
        }
    }

    /// Is left as its worker says, unless it has ended meanwhile.
    fn leave(&mut self, frozen: bool, now_ms: u64) {
        let left = if frozen { Stage::Frozen } else { Stage::Running };
        self.enter(if self.ended { Stage::Exited } else { left }, now_ms);
    }

    fn add_figures(&mut self, figures: &Figures) {
        if let Some(part) = &mut self.part {
            part.figures.merge(figures);
        }
    }
}

impl Observed {
    /// Takes in what happened to an instance. Events about instances that
    /// are gone are late and change nothing.
    pub fn observe(&mut self, id: &InstanceId, event: Event, now_ms: u64) {
        let Some(instance) = self.instances.get_mut(id) else { return };
        match event {
            Event::Removed => {
                self.instances.remove(id);
            }
            Event::RemoveFailed { message } => {
                instance.message = message;
                instance.enter(Stage::Failed, now_ms);
            }
            Event::Started => run(instance, now_ms),
            Event::Examined(standing) => instance.health = standing,
            Event::Adjusted { message } if instance.stage == Stage::Running => instance.message = message,
            Event::Adjusted { .. } => {}
            Event::PauseChanged { paused, failure } => pause_changed(instance, paused, failure),
            Event::SidecarHandled => (instance.sidecar_busy, instance.cancelled) = (false, false),
            Event::Thawed => go_on(instance, now_ms),
            Event::Released { steps, freeze_us } => {
                instance.add_figures(&Figures { steps, freeze_us, ..Figures::default() });
                go_on(instance, now_ms);
            }
            Event::Filling => instance.filling = true,
            Event::Filled => instance.filling = false,
            Event::Converged => {
                if let Some(part) = &mut instance.part {
                    part.converged = true;
                }
            }
            Event::StartFailed { message } => {
                instance.message = message;
                instance.filling = false;
                instance.ends_in_a_row += 1;
                instance.enter(Stage::Failed, now_ms);
            }
            // Its end may have come meanwhile.
            Event::StopFailed { message } if instance.stage == Stage::Stopping => {
                instance.message = message;
                instance.enter(Stage::Failed, now_ms);
            }
            Event::StopFailed { .. } => {}
            Event::Exited { exit, stable, reason } => exited(instance, (exit, stable), reason, now_ms),
            Event::InitFailed(cause) => init_failed(instance, &cause, now_ms),
            Event::Prepared => instance.enter(Stage::Waiting, now_ms),
            Event::Receiving => instance.enter(Stage::Restoring, now_ms),
            Event::Restored { steps } => restored(instance, steps, now_ms),
            Event::Broken { message } => {
                instance.fail_part(message);
                instance.enter(Stage::Broken, now_ms);
            }
            Event::Froze => instance.enter(Stage::Freezing, now_ms),
            Event::Sent { figures } => {
                instance.add_figures(&figures);
                instance.enter(Stage::Frozen, now_ms);
            }
            Event::SendFailed { message, frozen, figures } => {
                instance.add_figures(&figures);
                instance.fail_part(message);
                instance.leave(frozen, now_ms);
            }
            Event::Captured { file, figures, frozen } => {
                instance.capture_ended(Ok((file, figures)));
                instance.leave(frozen, now_ms);
            }
            Event::CaptureFailed { message, frozen } => {
                instance.capture_ended(Err(message));
                instance.leave(frozen, now_ms);
            }
            Event::ThawFailed { message } => {
                instance.message = message;
                instance.enter(if instance.ended { Stage::Exited } else { Stage::Frozen }, now_ms);
            }
        }
    }
}

fn pause_changed(instance: &mut Instance, paused: bool, failure: Option<String>) {
    instance.pause = if paused { Pause::On } else { Pause::Off };
    if instance.stage == Stage::Running {
        instance.message = failure.unwrap_or_default();
    }
}

/// It is held, unless it has ended since. Then another worker may be at it already.
fn restored(instance: &mut Instance, steps: Vec<Step>, now_ms: u64) {
    if matches!(instance.stage, Stage::Starting | Stage::Running | Stage::Removing) {
        return;
    }
    instance.add_figures(&Figures { steps, ..Figures::default() });
    if instance.ended {
        instance.fail_part("the container ended".into());
    }
    instance.enter(if instance.ended { Stage::Exited } else { Stage::Held }, now_ms);
}

/// It was set running; it may have ended before its worker said so, and another be at it by now.
fn go_on(instance: &mut Instance, now_ms: u64) {
    instance.has_run = true;
    if !instance.ended {
        run(instance, now_ms);
    }
}

fn run(instance: &mut Instance, now_ms: u64) {
    instance.message.clear();
    instance.ended = false;
    instance.has_run = true;
    instance.enter(Stage::Running, now_ms);
}

/// An end may be heard of while a worker is busy with the instance; the
/// worker then fails by itself, and its event is the one that counts.
fn exited(instance: &mut Instance, (exit, stable): (Exit, bool), reason: Option<String>, now_ms: u64) {
    instance.last_exit = Some(exit);
    instance.ended = true;
    // Its memory went with it.
    instance.filling = false;
    let ends = if stable { 0 } else { instance.ends_in_a_row };
    match instance.stage {
        Stage::Running
        | Stage::Stopping
        | Stage::Frozen
        | Stage::Lending
        | Stage::Held
        | Stage::Thawing
        | Stage::Releasing => {
            instance.ends_in_a_row = ends + 1;
            instance.message = match &instance.health {
                Standing::Ill { why } => why.clone(),
                Standing::Ready | Standing::Unready { .. } => reason.unwrap_or_else(|| describe(&exit)),
            };
            instance.fail_part("the container ended".into());
            instance.enter(Stage::Exited, now_ms);
        }
        Stage::Starting
        | Stage::Exited
        | Stage::Failed
        | Stage::Silent
        | Stage::Copying
        | Stage::Freezing
        | Stage::Preparing
        | Stage::Waiting
        | Stage::Restoring
        | Stage::Broken
        | Stage::Removing => {}
    }
}

fn init_failed(instance: &mut Instance, cause: &Cause, now_ms: u64) {
    instance.health = Standing::Ready;
    run(instance, now_ms);
    exited(instance, (cause.exit, false), Some(cause.to_string()), now_ms);
}

/// One run of a container: an instance, and how often its container was started again before.
pub type Run = (InstanceId, u32);

/// The containers that are asked: those that this node owns and that run. While a container is copied for a move or a
/// checkpoint, nobody asks it: it may be slowed down, and a command of a probe would be in the way. Neither is it asked while
/// memory is still being filled in, while it is paused, or while one of its sidecars restarts.
pub fn examined(assignment: &Assignment, observed: &Observed) -> BTreeSet<Run> {
    let is_owned = |id: &InstanceId| {
        let task = assignment.tasks.get(&id.task);
        task.is_some_and(|task| task.epoch == id.epoch && task.desired == Desired::Run)
    };
    let runs = |have: &Instance| {
        have.stage == Stage::Running && !have.filling && have.pause == Pause::Off && !have.sidecar_busy
    };
    let running = observed.instances.iter().filter(|(id, have)| runs(have) && is_owned(id));
    running.map(|(id, have)| (id.clone(), have.restarts)).collect()
}

impl Instance {
    /// Takes in the present state of the containers. A container keeps its last exit when it is started again.
    pub fn see_containers(&mut self, mut now: Vec<ContainerStatus>) {
        for (now, before) in now.iter_mut().zip(&self.containers) {
            now.last_exit = now.last_exit.or(before.last_exit);
        }
        self.containers = now;
    }
}
