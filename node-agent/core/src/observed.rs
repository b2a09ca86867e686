//! The observed state of each instance on this node, and the events that change it.
//!
//! ```text
//! owner:   Starting -> Running <-> Stopping -> Exited -> Removing -> (gone)
//!             |-> Failed              Exited | Failed -> Starting (again)
//! checkpt: Running -> Copying -> Freezing -> Running | Frozen
//! source:  Running -> Copying -> Freezing -> Frozen -> Thawing -> Running
//!             ^----------'            |-> Running    '-> Removing -> (gone)
//!                                     '-> Lending -> Removing -> (gone)
//! target:  Preparing -> Waiting -> Restoring -> Held -> Releasing -> Running
//!              '-----------'----------'-> Broken   '-> Removing -> (gone)
//! adopted: Silent -> any of these
//! ```
//!
//! In a stage whose name ends in `-ing` (except `Running`, `Waiting` and `Lending`), a worker is operating on
//! the instance, and only that worker's event ends the stage.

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

/// The observed state of all instances on the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    pub instances: BTreeMap<InstanceId, Instance>,
}

/// The observed state of one instance: a task at one epoch on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub stage: Stage,
    /// When the instance entered its current stage, in Unix milliseconds.
    pub since_ms: u64,
    /// Number of times the container has been restarted.
    pub restarts: u32,
    /// Number of consecutive exits without a stable run. Determines the restart backoff.
    pub ends_in_a_row: u32,
    pub last_exit: Option<Exit>,
    /// Human-readable reason why the instance isn't running.
    pub message: String,
    /// The migration that the instance takes part in, as source or target.
    pub part: Option<Part>,
    /// The current or most recent checkpoint of the instance.
    pub capture: Option<Capture>,
    /// Whether the container has run at this epoch. If so, it restarts from its image and not from a
    /// checkpoint.
    pub has_run: bool,
    /// Whether the instance's worker has been asked to cancel.
    pub cancelled: bool,
    /// Whether a user has paused the container. The stage stays [`Stage::Running`] while it is paused.
    pub pause: Pause,
    /// Whether the container has exited since it last ran.
    pub ended: bool,
    /// Whether the memory of a restored container is still being filled in. The container runs, but can't be
    /// migrated yet.
    pub filling: bool,
    /// The container's health according to its probes.
    pub health: Standing,
    /// Per-container status, for a multi-container task.
    pub containers: Vec<ContainerStatus>,
    /// The sidecars that must be stopped or restarted, by name.
    pub sidecar_needs: BTreeMap<String, SidecarNeed>,
    /// Whether a worker is stopping or starting a sidecar. The stage stays [`Stage::Running`].
    pub sidecar_busy: bool,
}

/// Whether a container is frozen because a user paused its task.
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

/// The local state of a migration in which an instance is the source or the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub migration: MigrationId,
    /// Why the migration failed on this node.
    pub failure: Option<String>,
    /// Source only: whether the task could now be frozen within its downtime budget.
    pub converged: bool,
    /// Migration statistics collected so far.
    pub figures: Figures,
}

/// The local state of a checkpoint of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capture {
    pub checkpoint: CheckpointName,
    /// The checkpoint file or an error message. `None` while the checkpoint is in progress.
    pub outcome: Option<Result<(CheckpointFile, CheckpointFigures), String>>,
}

/// The lifecycle stage of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The image, root file system, network and process are being set up.
    Starting,
    Running,
    /// The container has been sent its stop signal and is killed after the grace period.
    Stopping,
    /// The container has exited. Its directories still exist.
    Exited,
    /// The container failed to start. The instance's message has the reason.
    Failed,
    /// Source: the running container is being copied to another node or to a checkpoint file.
    Copying,
    /// Source: the container is frozen and is being dumped to another node or to a checkpoint file.
    Freezing,
    /// Source: the container stays frozen until the migration is committed or aborted. Also follows a
    /// checkpoint after which the task is to stop.
    Frozen,
    /// The instance was adopted from a previous agent and its shim hasn't responded yet. Its state is
    /// unknown, so it is left alone.
    Silent,
    /// Source: the target now owns the task. The container stays frozen here and serves the memory pages that
    /// the target still lacks.
    Lending,
    /// Source: the container is being thawed.
    Thawing,
    /// Target: everything except the process is being set up.
    Preparing,
    /// Target: waiting for the source's stream.
    Waiting,
    /// Target: the stream is being received and CRIU is restoring the container.
    Restoring,
    /// Target: the container is restored and stays frozen until the migration is committed or aborted.
    Held,
    /// Target: the restored container is being resumed.
    Releasing,
    /// Target: the migration failed on this node. [`Part::failure`] has the reason.
    Broken,
    /// The instance and all of its resources are being removed.
    Removing,
}

impl Stage {
    /// Whether a worker is operating on the instance in this stage.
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

/// A change to an instance, reported by a worker, a shim or the migration peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The container is running.
    Started,
    /// An in-place update of the container's limits has succeeded or failed.
    Adjusted {
        /// Why the update failed. Empty on success.
        message: String,
    },
    /// The container's health status changed. The first status is sent before [`Event::Started`], so that a
    /// container isn't considered ready before it has been probed.
    Examined(Standing),
    /// The container failed to start.
    StartFailed {
        message: String,
    },
    /// An init container failed. Counts as an exit of the task.
    InitFailed(Cause),
    /// The container exited.
    Exited {
        exit: Exit,
        /// Whether the container ran long enough to reset its restart backoff.
        stable: bool,
        /// Human-readable cause, if the exit status doesn't show it.
        reason: Option<String>,
    },
    /// The worker finished pausing or unpausing the container.
    PauseChanged {
        /// Whether the container is paused now.
        paused: bool,
        /// The worker's error message, if it failed.
        failure: Option<String>,
    },
    /// The worker finished stopping or starting a sidecar, successfully or not.
    SidecarHandled,
    /// The container could be neither signaled nor killed. The instance is then removed, which terminates it
    /// by force.
    StopFailed {
        message: String,
    },
    /// Target: everything except the process is set up.
    Prepared,
    /// Target: the source's stream has started.
    Receiving,
    /// Target: the container is restored and held frozen.
    Restored {
        /// The steps performed, for the migration statistics.
        steps: Vec<Step>,
    },
    /// Target: preparing, receiving or restoring failed.
    Broken {
        message: String,
    },
    /// Target: the restored container is running.
    Released {
        /// The steps performed, for the migration statistics.
        steps: Vec<Step>,
        /// Time from the freeze on the source to the resume on this node, in µs.
        freeze_us: u64,
    },
    /// Target: the pager has started to fill in the container's memory.
    Filling,
    /// Target: all of the container's memory is present. May arrive before the container runs.
    Filled,
    /// Source: the task could now be frozen within its downtime budget.
    Converged,
    /// Source: the container is frozen and the dump is in progress.
    Froze,
    /// Source: all state has been sent. The container is still frozen.
    Sent {
        figures: Figures,
    },
    /// Source: dumping or sending the container failed.
    SendFailed {
        message: String,
        /// Whether the container was left frozen.
        frozen: bool,
        /// Statistics collected up to the failure.
        figures: Figures,
    },
    /// A checkpoint is complete and its file is on disk.
    Captured {
        file: CheckpointFile,
        figures: CheckpointFigures,
        /// Whether the container was left frozen.
        frozen: bool,
    },
    /// Taking a checkpoint failed.
    CaptureFailed {
        message: String,
        /// Whether the container was left frozen.
        frozen: bool,
    },
    /// Source: the container is running again.
    Thawed,
    /// Source: thawing failed. The container stays frozen and the thaw is retried.
    ThawFailed {
        message: String,
    },
    /// The instance has been removed completely.
    Removed,
    /// Removing the instance failed and will be retried.
    RemoveFailed {
        message: String,
    },
}

impl Instance {
    /// Creates an instance in the given stage, with no history.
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

    /// Transitions to `stage` and clears any pending cancellation.
    pub fn enter(&mut self, stage: Stage, now_ms: u64) {
        self.stage = stage;
        self.since_ms = now_ms;
        self.cancelled = false;
    }

    /// Whether a previous agent may have frozen the instance for `migration` without a record in the
    /// persisted assignment.
    pub(crate) fn may_be_frozen_for(&self, migration: &MigrationAssignment) -> bool {
        self.stage == Stage::Frozen && self.part.is_none() && migration.phase.is_transfer()
    }

    /// Whether the instance must be restored from its task's checkpoint, because it has not run yet.
    pub(crate) fn is_to_be_restored(&self, task: &TaskAssignment) -> bool {
        task.restore.is_some() && !self.has_run
    }

    /// Whether the exited container should be restarted. A container that was stopped for being unhealthy
    /// counts as failed, regardless of its exit code.
    pub(crate) fn is_started_again(&self, task: &TaskAssignment) -> bool {
        let policy = &task.template.restart;
        let may_retry = policy.retries.is_none_or(|most| self.restarts_of(task) < most);
        // An exit during a restore doesn't count as an exit of the task.
        self.is_to_be_restored(task)
            || self
                .last_exit
                .is_none_or(|exit| may_retry && is_restarted(policy, &exit, self.health.is_ill()))
    }

    /// Returns the restart count. A restarted agent has lost its own count, so the scheduler's is used if it
    /// is higher.
    pub(crate) fn restarts_of(&self, task: &TaskAssignment) -> u32 {
        self.restarts.max(task.restarts)
    }

    /// Returns when an exited or failed container is due to restart, in Unix milliseconds.
    pub(crate) fn retry_ms(&self, task: &TaskAssignment) -> u64 {
        restart_at_ms(&task.template.restart, self.ends_in_a_row, self.since_ms)
    }

    fn fail_part(&mut self, message: String) {
        self.capture_ended(Err(message.clone()));
        if let Some(part) = &mut self.part {
            part.failure = Some(message);
        }
    }

    /// Records the checkpoint's outcome. The first outcome wins.
    fn capture_ended(&mut self, outcome: Result<(CheckpointFile, CheckpointFigures), String>) {
        if let Some(capture) = &mut self.capture {
            capture.outcome.get_or_insert(outcome);
        }
    }

    /// Enters `Frozen` or `Running` as the worker reported, or `Exited` if the container exited in the
    /// meantime.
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
    /// Applies an event to an instance. Late events for removed instances are ignored.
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
            // The container may have exited in the meantime.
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

/// Marks a restored instance as held, unless its container has exited. In that case another worker may
/// already be operating on it.
fn restored(instance: &mut Instance, steps: Vec<Step>, now_ms: u64) {
    if matches!(instance.stage, Stage::Starting | Stage::Running | Stage::Removing) {
        return;
    }
    instance.add_figures(&Figures { steps, ..Figures::default() });
    if instance.ended {
        instance.fail_part("the container exited".into());
    }
    instance.enter(if instance.ended { Stage::Exited } else { Stage::Held }, now_ms);
}

/// Marks a thawed or released instance as running. The container may have exited before the worker reported,
/// and another worker may already be operating on it.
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

/// Records a container exit. If a worker is busy with the instance, the worker fails on its own, and the
/// worker's event determines the next stage.
fn exited(instance: &mut Instance, (exit, stable): (Exit, bool), reason: Option<String>, now_ms: u64) {
    instance.last_exit = Some(exit);
    instance.ended = true;
    // An exited container has no memory left to fill in.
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
            instance.fail_part("the container exited".into());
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

/// Identifies one run of a container by its instance and restart count.
pub type Run = (InstanceId, u32);

/// Returns the containers to probe: those that this node owns and that are running.
///
/// A container is not probed while it is being copied for a migration or checkpoint, because it may be
/// throttled and an exec probe would block the dump. Probes are also suspended while its memory is being
/// filled in, while it is paused, and while one of its sidecars restarts.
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
    /// Updates the per-container statuses. A restarted container keeps its last exit status.
    pub fn see_containers(&mut self, mut now: Vec<ContainerStatus>) {
        for (now, before) in now.iter_mut().zip(&self.containers) {
            now.last_exit = now.last_exit.or(before.last_exit);
        }
        self.containers = now;
    }
}
