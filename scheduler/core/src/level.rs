//! Which rules a cluster goes by while its machines are upgraded one after the other.
//!
//! Every scheduler applies every entry of the log, and all must make the same state of it, whatever their versions. So
//! what an entry means never changes by itself: the replicated state has a **level**, and a new kind of entry, a new
//! field or a new rule belongs to the next one. The leader raises the level, by an entry of the log, once every scheduler
//! (and every agent, where agents are concerned) knows it. From then on an older scheduler can't take part any more.
//!
//! ```text
//! level 1 --all schedulers know level 2, and so do all agents--> level 2 --the same for level 3--> level 3
//! ```
//!
//! `tests/levels` has a log of each level, and the state that it made when it was written. A test applies them again.
//! Words for people (events, messages, warnings) are no part of this: each version may choose its own.

use crate::command::Op;
use dray_model::is_default;
use dray_model::spec::{Affinity, Container, NetworkPolicy, WorkloadKind, WorkloadSpec};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of a set of rules. A higher one includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u32);

impl Level {
    /// The rules by which each cluster begins, and by which every version goes that doesn't know levels.
    pub const FIRST: Level = Level(1);
    /// A few nodes answer for all when there is no leader ([`crate::council`]); nodes are told only of what concerns them;
    /// the log no longer holds why a task waits.
    pub const COUNCIL: Level = Level(2);
    /// Volumes are objects that outlive their tasks. Nodes say whether a task is ready, and updates wait for that.
    /// There are daemons and jobs. A task that has ended for good stays so if its node is lost.
    pub const VOLUMES: Level = Level(3);
    /// Workloads have an address for all of their tasks, and say who may reach them. Ports can be published.
    pub const NETWORK: Level = Level(4);
    /// There are secrets, configurations and registries. A task may have several containers, with more settings.
    pub const SECRETS: Level = Level(5);
    /// The log says who has entered a task, which tasks stand still, which nodes are silent, and how a drain ends. Users label
    /// nodes. A node can neither name an image nor take another node's address.
    pub const AUDIT: Level = Level(6);
    /// The highest level that this version knows.
    pub const LATEST: Level = Level::AUDIT;

    /// The level with a number, as another process gives it. Zero, as of one that doesn't know levels, is the first.
    pub fn of_number(number: u32) -> Level {
        Level(number).max(Level::FIRST)
    }

    /// As a number, for the wire and for people.
    pub fn number(self) -> u32 {
        self.0
    }

    /// The next level.
    #[must_use]
    pub fn next(self) -> Level {
        Level(self.0 + 1)
    }

    pub(crate) fn first() -> Level {
        Level::FIRST
    }

    /// Whether this is the first level. It isn't written, since the versions that write it don't know levels.
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's skip_serializing_if gives a reference")]
    pub(crate) fn is_first(&self) -> bool {
        *self == Level::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Op {
    /// The level at which this may first be put into the log.
    pub fn needs(&self) -> Level {
        match self {
            Op::ChooseCouncil { .. } | Op::SettleCouncil { .. } | Op::Steps { .. } => Level::COUNCIL,
            Op::DeleteVolume { .. }
            | Op::AttachVolume { .. }
            | Op::ImportVolume { .. }
            | Op::CopyVolume { .. }
            | Op::EndCopy { .. }
            | Op::TakeOver { .. } => Level::VOLUMES,
            Op::DeleteWorkload { volumes: true, .. } => Level::VOLUMES,
            // Everybody who has said that they know the next level knows this entry.
            Op::RaiseLevel { .. } => Level::FIRST,
            Op::UndoWorkload { .. }
            | Op::HoldUpdate { .. }
            | Op::BeginRun { .. }
            | Op::SkipRun { .. }
            | Op::EndRun { .. }
            | Op::SettleUpdate { .. }
            | Op::FailUpdate { .. } => Level::VOLUMES,
            Op::PutSecret { .. } | Op::DeleteSecret { .. } => Level::SECRETS,
            Op::ApplyWorkload { spec, .. } => needed_by(spec),
            Op::ImportCheckpoint { subject, .. } => needed_by(&subject.spec),
            Op::PauseTask { .. } => Level::SECRETS,
            Op::NoteAccess { .. }
            | Op::LabelNode { .. }
            | Op::NoteSilence { .. }
            | Op::SettleDrain { .. } => Level::AUDIT,
            Op::ScaleWorkload { .. }
            | Op::RestartWorkload { .. }
            | Op::DeleteWorkload { .. }
            | Op::Cordon { .. }
            | Op::Uncordon { .. }
            | Op::Drain { .. }
            | Op::CreateMigration { .. }
            | Op::IntroduceNode { .. }
            | Op::DeleteNode { .. }
            | Op::RemoveNode { .. }
            | Op::Rebalance { .. }
            | Op::AbortMigration { .. }
            | Op::ImportImage { .. }
            | Op::DeleteImage { .. }
            | Op::CreateCheckpoint { .. }
            | Op::DeleteCheckpoint { .. }
            | Op::RestoreCheckpoint { .. }
            | Op::RegisterNode { .. }
            | Op::LoseNode { .. }
            | Op::Report { .. }
            | Op::CreateTask { .. }
            | Op::Place { .. }
            | Op::ReserveMigration { .. }
            | Op::ForceMigration { .. }
            | Op::FailCheckpoint { .. }
            | Op::ReleaseFiles
            | Op::StopTask { .. }
            | Op::RemoveTask { .. }
            | Op::Explain { .. }
            | Op::Compare { .. }
            | Op::RemoveWorkload { .. } => Level::FIRST,
        }
    }
}

/// The level of a spec's newest fields. Schedulers of earlier levels would leave them out.
fn needed_by(spec: &WorkloadSpec) -> Level {
    let containers = &spec.template.containers;
    if containers.len() > 1 || spec.template.share_processes || containers.iter().any(needs_fifth_level) {
        return Level::SECRETS;
    }
    if !spec.hosts.is_empty() {
        return Level::SECRETS;
    }
    let mut ports = spec.template.containers.iter().flat_map(|container| &container.ports);
    let has_policy = spec.network() != NetworkPolicy::default() || spec.affinity != Affinity::None;
    if has_policy || ports.any(|port| port.publish.is_some()) {
        return Level::NETWORK;
    }
    let is_new = |container: &Container| {
        let volumes = container.volumes.iter().any(|volume| !volume.is_plain());
        volumes || !container.host_paths.is_empty() || container.health.is_some() || container.live.is_some()
    };
    let is_new = spec.kind != WorkloadKind::Service
        || spec.may_be_missing.is_some()
        || spec.template.restart.retries.is_some()
        || !spec.update.is_default()
        || spec.template.containers.iter().any(is_new);
    if is_new { Level::VOLUMES } else { Level::FIRST }
}

fn needs_fifth_level(container: &Container) -> bool {
    let Container { init, pull_policy, stdin, tty, limits, tmpfs, security, .. } = container;
    let is_plain = is_default(pull_policy) && is_default(limits) && is_default(security) && tmpfs.is_empty();
    let fills = container.volumes.iter().any(|volume| volume.from_image);
    fills || *init || *stdin || *tty || !is_plain || container.sources().next().is_some()
}
