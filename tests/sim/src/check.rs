//! The promises, asked for after every event.

use crate::fabric::Start;
use crate::kernel::{Container, PAGES, State as Run};
use crate::node::{Node, Written, number_of};
use crate::replicas::{ReplicaCheck, lineage};
use crate::scheduler::Scheduler;
use dray_model::ids::{CheckpointName, Epoch, GroupId, InstanceId, MigrationId, NodeName, TaskId};
use dray_model::{Checkpoint, Desired, Liveness, Migration, MigrationPhase, Task, TaskPhase, VolumeId};
use scheduler_core::checkpoints::chain;
use scheduler_core::plan::Config;
use scheduler_core::state::CHECKPOINT_COPIES;
use scheduler_core::{Change, Level, State};
use std::collections::{BTreeMap, BTreeSet};

/// A promise that was not kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// Promise 2.
    #[error("the write {acknowledged} was acknowledged, but a later read shows {read}")]
    WriteLost {
        /// What the user was told.
        acknowledged: u64,
        /// What the user read.
        read: u64,
    },
    /// Promise 9.
    #[error("an accident of the control plane has stopped {instance} on node-{node}")]
    StoppedByAccident {
        /// The instance.
        instance: InstanceId,
        /// Where it ran.
        node: u64,
    },
    /// Promise 3.
    #[error("{task} runs on {} at once", .nodes.join(" and "))]
    RunsTwice {
        /// The task.
        task: TaskId,
        /// Where.
        nodes: Vec<String>,
    },
    /// Promise 4: nothing that was computed is undone.
    #[error("{task} goes on at {count} on {node}, but it had come to {seen}")]
    WentBack {
        /// The task.
        task: TaskId,
        /// Where.
        node: String,
        /// Where it goes on.
        count: u64,
        /// How far it had come.
        seen: u64,
    },
    /// Promise 4: memory that is fetched later is that of the same moment.
    #[error("{task} has wrong memory on {node}")]
    WrongMemory {
        /// The task.
        task: TaskId,
        /// Where.
        node: String,
    },
    /// Promise 4: committed means that the target has it, whole.
    #[error("{migration} is committed, but {what}")]
    CommittedBadly {
        /// The migration.
        migration: MigrationId,
        /// What is wrong.
        what: String,
    },
    /// Promise 4: aborted means that the source has it.
    #[error("{migration} is aborted, but the source no longer has the task")]
    AbortedBadly {
        /// The migration.
        migration: MigrationId,
    },
    /// Promise 4: a moved task was started anew, though its node was well.
    #[error("{instance} was moved, and then started anew")]
    MovedAndRestarted {
        /// The instance.
        instance: InstanceId,
    },
    /// All of a group move, or none.
    #[error("{group} is torn: {what}")]
    GroupTorn {
        /// The group.
        group: GroupId,
        /// How.
        what: String,
    },
    /// Each node takes part in so many moves at a time, and each two in so many
    /// between them.
    #[error("{} take part in {moves} moves at once", .nodes.join(" and "))]
    TooManyMoves {
        /// The node, or both.
        nodes: Vec<String>,
        /// How many.
        moves: usize,
    },
    /// Only a transfer slows a task down.
    #[error("{instance} runs, takes part in no transfer, and is slowed down")]
    SlowedDown {
        /// The instance.
        instance: InstanceId,
    },
    /// Who was stopped by a checkpoint waits for somebody to restore it.
    #[error("{task} was stopped by a checkpoint, and runs on {node}")]
    RunsSuspended {
        /// The task.
        task: TaskId,
        /// Where.
        node: String,
    },
    /// Who is to go on from a checkpoint never begins anew.
    #[error("{instance} was to be restored, and was started anew")]
    BeganAnew {
        /// The instance.
        instance: InstanceId,
    },
    /// What has ended for good isn't done again, whatever becomes of its node.
    #[error("{instance} was started, although it had ended for good")]
    DoneTwice {
        /// The instance.
        instance: InstanceId,
    },
    /// No node removes the last file of what can be restored.
    #[error("{checkpoint} is ready, and no node has {lost}")]
    CheckpointLost {
        /// The checkpoint.
        checkpoint: CheckpointName,
        /// It, or what it builds on.
        lost: CheckpointName,
    },
    /// What a task must not lose is where the log says.
    #[error("volume {volume} is to be on {node}, which {what}")]
    VolumeLost {
        /// The volume.
        volume: VolumeId,
        /// The node.
        node: NodeName,
        /// What it has instead.
        what: String,
    },
    /// A rule about the replicas of volumes.
    #[error("this doesn't hold for {task}: {rule}")]
    Replica {
        /// The slot.
        task: TaskId,
        /// The rule.
        rule: &'static str,
    },
    /// Two replicas made different things of one entry.
    #[error("entry {index} changed one thing here and another there")]
    Diverged {
        /// The entry.
        index: u64,
    },
    /// An entry changes what a node is to do, and doesn't say so.
    #[error("{what}")]
    Overlooked {
        /// Which node, and what it should have been told.
        what: String,
    },
    /// A process stopped for good.
    #[error("scheduler-{id} stopped: {why}")]
    Stopped {
        /// Which.
        id: u64,
        /// Why.
        why: String,
    },
    /// All is mended, and still something isn't as it should be.
    #[error("it never came to rest: {what}")]
    Restless {
        /// What isn't.
        what: String,
    },
}

/// What was true before.
#[derive(Debug, Default)]
pub struct Checker {
    planning: Config,
    /// How far each run has come.
    seen: BTreeMap<u64, u64>,
    /// What each entry changed, on the first replica that applied it.
    history: BTreeMap<u64, Vec<Change>>,
    /// Up to which entry each replica was compared.
    compared: BTreeMap<u64, u64>,
    applied: u64,
    /// Phases that migrations have entered since somebody asked.
    entered: Vec<Entered>,
    migrations: BTreeMap<MigrationId, Known>,
    /// Instances that came by a commit to a machine that has not booted since.
    moved: BTreeSet<InstanceId>,
    /// What was in each volume, by its lineage and by when it was made.
    written: BTreeMap<(String, u64), Written>,
    /// The rules about replicas of volumes.
    pub replicas: ReplicaCheck,
    /// Which instance has done its work, by slot, by when that was made, and by revision.
    done: BTreeMap<(TaskId, u64, u64), Epoch>,
    /// How many there were.
    pub committed: u64,
    /// How many there were.
    pub aborted: u64,
    /// How many of the committed ones were of groups.
    pub grouped: u64,
    /// How many of them were forced.
    pub forced: u64,
    /// How many of them were copied while they ran.
    pub copied: u64,
    /// Migrations that the balancer has started, and that were committed.
    pub balanced: u64,
    /// How often memory was fetched by a task that ran at its target.
    pub fetched: u64,
    /// How often a task went on from a checkpoint.
    pub restored: u64,
}

/// A migration that has entered a phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entered {
    /// The phase.
    pub phase: MigrationPhase,
    /// From here.
    pub source: NodeName,
    /// To here.
    pub target: NodeName,
}

/// What was known of a migration.
#[derive(Debug, Clone, Copy)]
struct Known {
    phase: MigrationPhase,
    /// How often both machines had booted when it began.
    boots: (u64, u64),
    /// Whether the source had the task when it began.
    had: bool,
}

impl Checker {
    /// Asks for what leaders that plan so promise.
    pub fn new(planning: Config) -> Checker {
        Checker { planning, ..Checker::default() }
    }

    /// Lets time pass on all machines, and sees who runs.
    ///
    /// # Errors
    /// Two run the same task, or one runs on from too early.
    pub fn pass(&mut self, nodes: &mut BTreeMap<u64, Node>, from_ms: u64, to_ms: u64) -> Result<(), Broken> {
        let mut ran: BTreeMap<TaskId, Vec<String>> = BTreeMap::new();
        for node in nodes.values_mut() {
            let (from_ms, to_ms) = (node.clock.local(from_ms), node.clock.local(to_ms));
            for (id, container) in &mut node.kernel.containers {
                if std::mem::take(&mut container.fetched) {
                    self.fetched += u64::from(container.state == Run::Running);
                    remembers(id, container, node.id)?;
                }
                let Some(count) = container.pass(from_ms, to_ms) else { continue };
                ran.entry(id.task.clone()).or_default().push(format!("node-{}", node.id));
                let seen = self.seen.insert(container.life, container.counter).unwrap_or(0);
                if count < seen {
                    let (task, node) = (id.task.clone(), format!("node-{}", node.id));
                    return Err(Broken::WentBack { task, node, count, seen });
                }
            }
        }
        match ran.into_iter().find(|(_, nodes)| nodes.len() > 1) {
            Some((task, nodes)) => Err(Broken::RunsTwice { task, nodes }),
            None => Ok(()),
        }
    }

    /// Looks at what the schedulers have decided.
    ///
    /// # Errors
    /// They disagree, or decided what isn't so.
    pub fn decided(
        &mut self,
        schedulers: &BTreeMap<u64, Scheduler>,
        nodes: &BTreeMap<u64, Node>,
        now_ms: u64,
    ) -> Result<(), Broken> {
        if let Some(instance) = nodes.values().find_map(Node::slowed_for_nothing) {
            return Err(Broken::SlowedDown { instance: instance.clone() });
        }
        for scheduler in schedulers.values() {
            self.compare(scheduler)?;
        }
        let states = schedulers.values().filter_map(Scheduler::state);
        let Some(newest) = states.max_by_key(|state| state.applied()) else { return Ok(()) };
        if newest.applied() > self.applied {
            self.applied = newest.applied();
            for migration in newest.migrations().values() {
                self.follow(newest, migration, nodes)?;
            }
            self.nothing_is_done_twice(newest)?;
            self.replicas.check(newest, nodes)?;
            groups_are_whole(newest)?;
            nowhere_are_too_many_moves(newest, &self.planning)?;
            nothing_suspended_runs(newest, nodes, now_ms)?;
        }
        if newest.applied() == self.applied {
            every_checkpoint_is_somewhere(newest, nodes)?;
            self.every_volume_is_there(newest, nodes)?;
        }
        if newest.applied() == self.applied { nobody_froze_alone(newest, nodes) } else { Ok(()) }
    }

    /// What has ended for good gets no other instance for the same revision.
    fn nothing_is_done_twice(&mut self, state: &State) -> Result<(), Broken> {
        for task in state.tasks().values() {
            let work = (task.id.clone(), task.created_ms, task.revision);
            if let Some(done) = self.done.get(&work)
                && *done != task.epoch
                && task.restore.is_none()
            {
                return Err(Broken::DoneTwice {
                    instance: InstanceId { task: task.id.clone(), epoch: task.epoch },
                });
            }
            if state.is_done(task) {
                self.done.insert(work, task.epoch);
            }
        }
        Ok(())
    }

    /// The node that the log names has each volume, with all that was ever written to it.
    fn every_volume_is_there(&mut self, state: &State, nodes: &BTreeMap<u64, Node>) -> Result<(), Broken> {
        for volume in state.volumes().records().values().filter(|volume| volume.used) {
            let Some(node) = number_of(&volume.node).and_then(|id| nodes.get(&id)) else { continue };
            let lost = |what: String| {
                Err(Broken::VolumeLost { volume: volume.id.clone(), node: volume.node.clone(), what })
            };
            let Some(written) = node.volumes.get(&volume.dir) else {
                return lost("doesn't have it".into());
            };
            let identity = (lineage(&volume.dir).to_owned(), volume.created_ms);
            let seen = self.written.insert(identity, *written).unwrap_or_default();
            if *written < seen {
                return lost(format!("has {written:?} of {seen:?}"));
            }
        }
        Ok(())
    }

    /// Phases that were entered since this was last asked.
    pub fn take_entered(&mut self) -> Vec<Entered> {
        std::mem::take(&mut self.entered)
    }

    fn compare(&mut self, scheduler: &Scheduler) -> Result<(), Broken> {
        let compared = self.compared.entry(scheduler.id).or_default();
        for (index, changes) in scheduler.history.range(*compared + 1..) {
            let first = self.history.entry(*index).or_insert_with(|| changes.clone());
            if first != changes {
                return Err(Broken::Diverged { index: *index });
            }
            *compared = *index;
        }
        Ok(())
    }

    fn follow(
        &mut self,
        state: &State,
        migration: &Migration,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), Broken> {
        let side = |name| number_of(name).and_then(|id| nodes.get(&id));
        let (Some(source), Some(target)) = (side(&migration.source), side(&migration.target)) else {
            return Ok(());
        };
        let instance = |epoch| InstanceId { task: migration.task.clone(), epoch };
        let at_source = source.kernel.containers.get(&instance(migration.epoch));
        let at_target = target.kernel.containers.get(&instance(migration.epoch.next()));
        let boots = (source.boot, target.boot);
        let begun = Known { phase: MigrationPhase::Requested, boots, had: at_source.is_some() };
        let known = self.migrations.get(&migration.id).copied().unwrap_or(begun);
        let news = self.migrations.insert(migration.id, Known { phase: migration.phase, ..known });
        if news.is_none_or(|before| before.phase != migration.phase) {
            let (source, target) = (migration.source.clone(), migration.target.clone());
            self.entered.push(Entered { phase: migration.phase, source, target });
        }
        if known.phase >= MigrationPhase::Committed {
            return Ok(());
        }
        match migration.phase {
            MigrationPhase::Requested
            | MigrationPhase::Reserved
            | MigrationPhase::Prepared
            | MigrationPhase::PreCopy
            | MigrationPhase::Converged
            | MigrationPhase::Frozen
            | MigrationPhase::Restored => {}
            MigrationPhase::Committed
            | MigrationPhase::Resumed
            | MigrationPhase::Filled
            | MigrationPhase::Cleaned => {
                self.count(migration);
                if boots.1 == known.boots.1 {
                    check_commit(migration, at_source, at_target)?;
                    self.moved.insert(instance(migration.epoch.next()));
                }
            }
            MigrationPhase::Aborted => {
                self.aborted += 1;
                let expected = known.had && boots.0 == known.boots.0 && stays(state, migration);
                if expected && at_source.is_none() {
                    return Err(Broken::AbortedBadly { migration: migration.id });
                }
            }
        }
        Ok(())
    }

    fn count(&mut self, migration: &Migration) {
        let copied = migration.history.iter().any(|time| time.phase == MigrationPhase::PreCopy);
        self.committed += 1;
        self.balanced +=
            u64::from(["CPU:", "spread:", "capacity:"].iter().any(|why| migration.reason.starts_with(why)));
        self.grouped += u64::from(migration.group.is_some());
        self.forced += u64::from(migration.forced);
        self.copied += u64::from(copied);
    }

    /// A container was started from nothing.
    ///
    /// # Errors
    /// It had just come from another node, and nothing had happened to it.
    pub fn started(&mut self, start: &Start, schedulers: &BTreeMap<u64, Scheduler>) -> Result<(), Broken> {
        let instance = || start.instance.clone();
        let moved = self.moved.remove(&start.instance);
        let newest = schedulers.values().filter_map(Scheduler::state).max_by_key(|state| state.applied());
        let task = newest.and_then(|state| state.task(&start.instance.task));
        let is_of_task = |task: &&Task| task.epoch == start.instance.epoch;
        if task.filter(is_of_task).is_some_and(|task| newest.is_some_and(|state| state.has_ended(task))) {
            return Err(Broken::DoneTwice { instance: instance() });
        }
        self.restored += u64::from(start.restored);
        if start.restored || start.fell {
            return Ok(());
        }
        if moved {
            return Err(Broken::MovedAndRestarted { instance: instance() });
        }
        if task.is_some_and(|task| task.epoch == start.instance.epoch && task.restore.is_some()) {
            return Err(Broken::BeganAnew { instance: instance() });
        }
        Ok(())
    }
}

/// What was fetched is what the task had written.
fn remembers(id: &InstanceId, container: &Container, node: u64) -> Result<(), Broken> {
    let wrong = || Broken::WrongMemory { task: id.task.clone(), node: format!("node-{node}") };
    if container.remembers() { Ok(()) } else { Err(wrong()) }
}

/// After every entry the members of a group are undecided, committed or
/// aborted, all of them.
fn groups_are_whole(state: &State) -> Result<(), Broken> {
    let mut fates: BTreeMap<GroupId, BTreeSet<(bool, bool)>> = BTreeMap::new();
    for migration in state.migrations().values() {
        if let Some(group) = migration.group {
            let aborted = migration.phase == MigrationPhase::Aborted;
            fates.entry(group).or_default().insert((migration.is_undecided(), aborted));
        }
    }
    match fates.into_iter().find(|(_, fates)| fates.len() > 1) {
        Some((group, _)) => Err(Broken::GroupTorn { group, what: "not all were decided alike".into() }),
        None => Ok(()),
    }
}

/// Whether a move's target was lost after the commit: others may have got its place since.
fn has_rested(state: &State, migration: &Migration) -> bool {
    let committed = migration.history.iter().find(|time| time.phase == MigrationPhase::Committed);
    let target = state.node(&migration.target);
    committed.is_some_and(|committed| target.is_none_or(|target| target.since_ms > committed.at_ms))
}

/// Each node, and each two of them, take part in so many moves at a time.
fn nowhere_are_too_many_moves(state: &State, planning: &Config) -> Result<(), Broken> {
    let mut moves: BTreeMap<BTreeSet<&NodeName>, BTreeSet<String>> = BTreeMap::new();
    for m in state.migrations().values().filter(|m| m.is_under_way() && !has_rested(state, m)) {
        let name = m.group.map_or_else(|| m.id.to_string(), |group| group.to_string());
        let sites = [vec![&m.source], vec![&m.target], vec![&m.source, &m.target]];
        for site in sites {
            moves.entry(site.into_iter().collect()).or_default().insert(name.clone());
        }
    }
    let most = |site: &BTreeSet<&NodeName>| match site.len() {
        1 => planning.moves_per_node,
        _ => planning.moves_per_link.unwrap_or(u32::MAX),
    };
    match moves.into_iter().find(|(site, moves)| moves.len() > most(site) as usize) {
        Some((site, moves)) => {
            let nodes = site.into_iter().map(ToString::to_string).collect();
            Err(Broken::TooManyMoves { nodes, moves: moves.len() })
        }
        None => Ok(()),
    }
}

/// What a checkpoint has stopped runs nowhere.
fn nothing_suspended_runs(state: &State, nodes: &BTreeMap<u64, Node>, now_ms: u64) -> Result<(), Broken> {
    for task in state.tasks().values().filter(|task| task.suspended.is_some()) {
        let runs = |node: &&Node| {
            let mut here = node.kernel.containers.iter().filter(|(id, _)| id.task == task.id);
            here.any(|(_, container)| container.runs(node.clock.local(now_ms)))
        };
        if let Some(node) = nodes.values().find(runs) {
            return Err(Broken::RunsSuspended { task: task.id.clone(), node: format!("node-{}", node.id) });
        }
    }
    Ok(())
}

/// Of what is ready, some node has the file, and those of all that it builds on.
fn every_checkpoint_is_somewhere(state: &State, nodes: &BTreeMap<u64, Node>) -> Result<(), Broken> {
    for checkpoint in state.checkpoints().values().filter(|c| c.is_ready() && !c.deleted) {
        let is_lost = |one: &&Checkpoint| {
            let digest = one.file.as_ref().map(|file| &file.digest);
            let has = |node: &Node| node.kept.get(&one.name).map(|saved| &saved.digest) == digest;
            !nodes.values().any(has)
        };
        if let Some(lost) = chain(state, checkpoint).find(is_lost) {
            let (checkpoint, lost) = (checkpoint.name.clone(), lost.name.clone());
            return Err(Broken::CheckpointLost { checkpoint, lost });
        }
    }
    Ok(())
}

/// A member of a group is frozen only when all have converged, or by force.
fn nobody_froze_alone(state: &State, nodes: &BTreeMap<u64, Node>) -> Result<(), Broken> {
    let containers = nodes.values().flat_map(|node| node.kernel.containers.values());
    for migration in containers.filter(|c| c.state == Run::Frozen).filter_map(|c| c.frozen_for) {
        let Some(group) = state.migration(migration).and_then(|m| m.group) else { continue };
        let waits = |m: &&Migration| m.phase < MigrationPhase::Converged && !m.forced;
        if let Some(other) = state.group(group).find(waits) {
            let what = format!("{migration} is frozen, but {} is {:?}", other.id, other.phase);
            return Err(Broken::GroupTorn { group, what });
        }
    }
    Ok(())
}

/// Whether the source of an aborted migration still has the right to run it.
fn stays(state: &State, migration: &Migration) -> bool {
    state.task(&migration.task).is_some_and(|task| {
        task.node.as_ref() == Some(&migration.source)
            && task.epoch == migration.epoch
            && task.observed.phase != TaskPhase::Stopped
    })
}

/// At a commit the target holds exactly what the source has frozen.
fn check_commit(
    migration: &Migration,
    at_source: Option<&Container>,
    at_target: Option<&Container>,
) -> Result<(), Broken> {
    let bad = |what: &str| Broken::CommittedBadly { migration: migration.id, what: what.into() };
    let target = at_target.ok_or_else(|| bad("the target doesn't have it"))?;
    if let Some(source) = at_source {
        if source.state == Run::Running {
            return Err(bad("the source runs it"));
        }
        if (source.life, source.counter) != (target.life, target.counter) {
            return Err(bad("the target has something else"));
        }
        let differs = |page: &usize| !target.lacks(*page) && source.memory[*page] != target.memory[*page];
        if (0..PAGES).any(|page| differs(&page)) {
            return Err(bad("some of its memory is of another moment"));
        }
    }
    Ok(())
}

/// What isn't at rest, once everything was mended; `None` when all is.
pub fn restless(schedulers: &BTreeMap<u64, Scheduler>, nodes: &BTreeMap<u64, Node>) -> Option<String> {
    let states: Vec<&State> = schedulers.values().filter_map(Scheduler::state).collect();
    let [first, ..] = states.as_slice() else { return Some("no scheduler is there".into()) };
    if states.len() < 3 || states.iter().any(|state| state.applied() != first.applied()) {
        return Some("the schedulers aren't level".into());
    }
    if states.iter().any(|state| state != first) {
        return Some("the schedulers' states differ".into());
    }
    restless_state(first).or_else(|| restless_nodes(first, nodes)).or_else(|| restless_files(first, nodes))
}

fn restless_state(state: &State) -> Option<String> {
    if state.level() < Level::TEST_NEXT {
        return Some(format!("the cluster is at level {}", state.level()));
    }
    let lost = state.nodes().values().find(|node| node.liveness == Liveness::Lost);
    let open = state.migrations().values().find(|m| !m.phase.is_final());
    let wanted = |w: &&dray_model::Workload| state.tasks_of(&w.name).count() != w.spec.replicas as usize;
    let short = state.workloads().values().find(wanted);
    let idle = |task: &&Task| task.observed.phase != TaskPhase::Running && task.suspended.is_none();
    let idle = state.tasks().values().find(idle);
    let is_updated = |w: &&dray_model::Workload| {
        w.rollout.is_some()
            || state.tasks_of(&w.name).any(|task| task.revision != w.revision && task.suspended.is_none())
    };
    let updated = state.workloads().values().find(is_updated);
    None.or_else(|| lost.map(|node| format!("{} is lost", node.name)))
        .or_else(|| open.map(|m| format!("{} is {:?}", m.id, m.phase)))
        .or_else(|| short.map(|w| format!("{} has too few or too many tasks", w.name)))
        .or_else(|| idle.map(|task| format!("{} is {:?}", task.id, task.observed.phase)))
        .or_else(|| updated.map(|w| format!("{} isn't at revision {}: {:?}", w.name, w.revision, w.rollout)))
}

/// Each checkpoint's file is on two nodes, and nothing else is there; the schedulers know.
fn restless_files(state: &State, nodes: &BTreeMap<u64, Node>) -> Option<String> {
    for checkpoint in state.checkpoints().values().filter(|c| c.is_ready()) {
        let has = |node: &&Node| node.kept.contains_key(&checkpoint.name);
        let holders: BTreeSet<NodeName> = nodes.values().filter(has).map(Node::name).collect();
        if holders != checkpoint.holders || holders.len() < nodes.len().min(CHECKPOINT_COPIES) {
            return Some(format!("{} is on {holders:?}, not {:?}", checkpoint.name, checkpoint.holders));
        }
    }
    let unknown = |name: &&CheckpointName| state.checkpoint(name).is_none();
    let mut kept = nodes.values().flat_map(|node| node.kept.keys());
    kept.find(unknown).map(|name| format!("the file of {name} is left"))
}

/// Every task runs where it belongs, and nothing else is there.
fn restless_nodes(state: &State, nodes: &BTreeMap<u64, Node>) -> Option<String> {
    let mut wanted = BTreeSet::new();
    for task in state.tasks().values().filter(|task| task.desired == Desired::Run) {
        let node = task.node.as_ref().and_then(number_of)?;
        wanted.insert((node, InstanceId { task: task.id.clone(), epoch: task.epoch }));
    }
    let there = |node: &Node| {
        let containers = node.kernel.containers.iter();
        containers.map(|(id, c)| (node.id, id.clone(), c.state)).collect::<Vec<_>>()
    };
    let there: Vec<_> = nodes.values().flat_map(there).collect();
    let slow = nodes.values().flat_map(|node| node.kernel.containers.iter());
    if let Some((id, _)) = slow.into_iter().find(|(_, container)| container.quota_permille < 1000) {
        return Some(format!("{id} is still slowed down"));
    }
    let running = there.iter().filter(|(_, _, run)| *run == Run::Running);
    let running: BTreeSet<_> = running.map(|(node, id, _)| (*node, id.clone())).collect();
    if let Some((node, id)) = wanted.difference(&running).next() {
        return Some(format!("{id} doesn't run on node-{node}"));
    }
    let left = there.iter().find(|(node, id, _)| !wanted.contains(&(*node, id.clone())));
    left.map(|(node, id, run)| format!("{id} is left on node-{node}, {run:?}"))
}
