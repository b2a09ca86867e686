//! The cluster's invariants, checked after every simulated event.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{CheckpointName, Epoch, GroupId, InstanceId, MigrationId, NodeName, TaskId};
use dray_model::{
    Checkpoint, CheckpointPhase, DesiredState, Liveness, Migration, MigrationPhase,
    MigrationReason, Task, TaskPhase, VolumeDir,
};
use dray_scheduler_core::checkpoints::chain;
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::state::CHECKPOINT_COPIES;
use dray_scheduler_core::{Change, ClusterVersion, Lane, RaftReplica, State};

use crate::fabric::ContainerStart;
use crate::kernel::{Container, ContainerState, PAGES, VolumeContents};
use crate::names::number_of;
use crate::node::Node;
use crate::replicas::ReplicaCheck;
use crate::scheduler::Scheduler;
use crate::violation::InvariantViolation;

/// Checks the invariants, and keeps the history and counters that the checks need.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    planning: PlannerConfig,
    /// The latest counter value of each execution, by execution ID.
    seen: BTreeMap<u64, u64>,
    /// The changes that each log entry produced on the first scheduler to apply it.
    history: BTreeMap<u64, Vec<Change>>,
    /// For each scheduler, the last log index that was compared with `history`.
    compared: BTreeMap<u64, u64>,
    applied: u64,
    /// Migration phase changes since the last call to `take_entered`.
    entered: Vec<PhaseChange>,
    migrations: BTreeMap<MigrationId, TrackedMigration>,
    /// Instances that arrived by a committed migration on a node that hasn't rebooted since.
    migrated: BTreeSet<InstanceId>,
    /// The last observed contents of each volume, by lineage and creation time.
    written: BTreeMap<(String, u64), VolumeContents>,
    /// Checker for the volume replication invariants.
    pub replicas: ReplicaCheck,
    /// The epoch in which each task finished, by task ID, creation time and revision.
    done: BTreeMap<(TaskId, u64, u64), Epoch>,
    /// Number of committed migrations.
    pub committed: u64,
    /// Number of aborted migrations.
    pub aborted: u64,
    /// Committed migrations that were part of a migration group.
    pub grouped: u64,
    /// Committed migrations whose freeze was forced.
    pub forced: u64,
    /// Committed migrations that went through pre-copy.
    pub copied: u64,
    /// Committed migrations that the balancer started.
    pub balanced: u64,
    /// Post-copy page fetches by a task already running on its target node.
    pub fetched: u64,
    /// Number of restores from a checkpoint.
    pub restored: u64,
    /// Set from the loss of the log until the cluster has a generation above this one.
    pub lost_generation: Option<u64>,
    /// While the cluster is on hold: the result of [`removed_unseen`].
    removed_unseen: BTreeSet<InstanceId>,
    /// The checkpoints that a resumed cluster lists although no node has their files.
    pub deleted_checkpoints: BTreeSet<CheckpointName>,
    /// They have lost their groups, so they count for more than they did.
    adopted_migrations: BTreeSet<MigrationId>,
    /// Number of times that the cluster was resumed.
    pub adoptions: u64,
    /// The volumes that a resumed cluster lists although no node has them. A task refuses to start
    /// with one.
    pub missing_volumes: BTreeSet<VolumeDir>,
}

/// A migration's transition to a new phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PhaseChange {
    pub phase: MigrationPhase,
    pub source: NodeName,
    pub target: NodeName,
}

/// What the checker last observed of a migration.
#[derive(Debug, Clone, Copy)]
struct TrackedMigration {
    phase: MigrationPhase,
    /// Boot counts of the source and target nodes when the migration started.
    boots: (u64, u64),
    /// Whether the source node had the task's container when the migration started.
    source_had_task: bool,
}

impl InvariantChecker {
    /// Creates a checker that enforces the migration limits in `planning`.
    pub fn new(planning: PlannerConfig) -> InvariantChecker {
        InvariantChecker { planning, ..InvariantChecker::default() }
    }

    /// Advances all containers from `from_ms` to `to_ms`.
    ///
    /// # Errors
    /// Fails if a task runs on two nodes, loses progress, or has corrupt memory.
    pub fn advance(
        &mut self,
        nodes: &mut BTreeMap<u64, Node>,
        from_ms: u64,
        to_ms: u64,
    ) -> Result<(), InvariantViolation> {
        let mut ran: BTreeMap<TaskId, Vec<String>> = BTreeMap::new();
        for node in nodes.values_mut() {
            let from_ms = node.clock.local(from_ms);
            let to_ms = node.clock.local(to_ms);
            for (id, container) in &mut node.kernel.containers {
                if std::mem::take(&mut container.fetched) {
                    self.fetched += u64::from(container.state == ContainerState::Running);
                    check_memory(id, container, node.id)?;
                }

                let Some(count) = container.advance(from_ms, to_ms) else { continue };
                ran.entry(id.task.clone()).or_default().push(format!("node-{}", node.id));
                let seen = self.seen.insert(container.execution_id, container.counter).unwrap_or(0);
                if count < seen {
                    let task = id.task.clone();
                    let node = format!("node-{}", node.id);
                    return Err(InvariantViolation::ProgressLost { task, node, count, seen });
                }
            }
        }

        match ran.into_iter().find(|(_, nodes)| nodes.len() > 1) {
            Some((task, nodes)) => Err(InvariantViolation::RunsTwice { task, nodes }),
            None => Ok(()),
        }
    }

    /// Whether the newest log can be checked against the nodes, which it can't between its loss and
    /// the resume.
    ///
    /// # Errors
    /// Fails if the cluster has just been resumed without a task that runs.
    pub fn trusts_log(
        &mut self,
        schedulers: &BTreeMap<u64, Scheduler>,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<bool, InvariantViolation> {
        let Some(lost) = self.lost_generation else { return Ok(true) };
        let states =
            || schedulers.values().filter_map(Scheduler::durable_replica).map(RaftReplica::state);
        let Some(state) = states().find(|state| state.identity().generation() > lost) else {
            if let Some(on_hold) = states().find(|state| state.identity().is_on_hold()) {
                self.removed_unseen = removed_unseen(on_hold, nodes);
            }
            return Ok(false);
        };

        running_tasks_are_adopted(state, nodes, &std::mem::take(&mut self.removed_unseen))?;
        let decided = |m: &Migration| {
            (m.id, TrackedMigration { phase: m.phase, boots: (0, 0), source_had_task: false })
        };
        self.migrations = state.migrations().values().map(decided).collect();

        let is_stored = |node: &NodeName, dir| {
            number_of(node)
                .and_then(|id| nodes.get(&id))
                .is_some_and(|node| node.volumes.contains_key(dir))
        };

        let missing = state
            .volumes()
            .records()
            .values()
            .filter(|one| one.used && !is_stored(&one.node, &one.dir));
        self.missing_volumes.extend(missing.map(|one| one.dir.clone()));

        // The log may list a checkpoint that a missing node has deleted since.
        let is_gone = |one: &&Checkpoint| {
            !nodes.values().any(|node| node.checkpoint_files.contains_key(&one.name))
        };
        self.deleted_checkpoints = state
            .checkpoints()
            .values()
            .filter(|one| one.file.is_some())
            .filter(is_gone)
            .map(|one| one.name.clone())
            .collect();

        self.adopted_migrations = self.migrations.keys().copied().collect();
        // A known limit: an outdated copy is adopted if the task has ended everywhere else.
        let containers = || nodes.values().flat_map(|node| node.kernel.containers.values());
        self.seen.retain(|id, count| {
            containers().any(|one| one.execution_id == *id && one.counter >= *count)
        });

        // What no node knows of is lost with the log, and may happen again.
        self.done.clear();
        self.migrated.clear();
        self.replicas.forget();
        (self.lost_generation, self.adoptions) = (None, self.adoptions + 1);

        Ok(true)
    }

    /// Checks that the schedulers agree with each other, and that their newest state matches what
    /// is on the nodes.
    pub fn check_state(
        &mut self,
        schedulers: &BTreeMap<u64, Scheduler>,
        nodes: &BTreeMap<u64, Node>,
        now_ms: u64,
    ) -> Result<(), InvariantViolation> {
        if let Some(instance) = nodes.values().find_map(Node::needlessly_throttled) {
            return Err(InvariantViolation::LeftThrottled { instance: instance.clone() });
        }

        for scheduler in schedulers.values() {
            self.compare(scheduler)?;
        }

        let states = schedulers.values().filter_map(Scheduler::state);
        let Some(newest) = states.max_by_key(|state| state.applied()) else { return Ok(()) };
        if newest.applied() > self.applied {
            self.applied = newest.applied();
            for migration in newest.migrations().values() {
                self.track_migration(newest, migration, nodes)?;
            }

            self.nothing_is_done_twice(newest)?;
            self.replicas.check(newest, nodes)?;
            groups_are_atomic(newest)?;
            crate::tenants::check(newest)?;
            migration_limits_hold(newest, &self.planning, &self.adopted_migrations)?;

            nothing_suspended_runs(newest, nodes, now_ms)?;
        }

        if newest.applied() == self.applied {
            every_checkpoint_is_somewhere(newest, nodes, &self.deleted_checkpoints)?;
            self.every_volume_is_there(newest, nodes)?;
        }

        if newest.applied() == self.applied { nobody_froze_alone(newest, nodes) } else { Ok(()) }
    }

    /// Checks that a finished task never gets another instance of the same revision.
    fn nothing_is_done_twice(&mut self, state: &State) -> Result<(), InvariantViolation> {
        for task in state.tasks().values() {
            let work = (task.id.clone(), task.created_ms, task.revision);
            if let Some(done) = self.done.get(&work)
                && *done != task.epoch
                && task.restore.is_none()
            {
                return Err(InvariantViolation::DoneTwice {
                    instance: InstanceId { task: task.id.clone(), epoch: task.epoch },
                });
            }

            if state.is_done(task) {
                self.done.insert(work, task.epoch);
            }
        }

        Ok(())
    }

    /// Checks that each volume is on the node that the Raft log names, and has lost no writes.
    fn every_volume_is_there(
        &mut self,
        state: &State,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), InvariantViolation> {
        for volume in state.volumes().records().values().filter(|volume| volume.used) {
            if self.missing_volumes.contains(&volume.dir) {
                continue;
            }

            let Some(node) = number_of(&volume.node).and_then(|id| nodes.get(&id)) else {
                continue;
            };

            let lost = |what: String| {
                Err(InvariantViolation::VolumeLost {
                    volume: volume.id.clone(),
                    node: volume.node.clone(),
                    what,
                })
            };
            let Some(written) = node.volumes.get(&volume.dir) else {
                return lost("does not have it".into());
            };

            let identity = (volume.dir.lineage().to_owned(), volume.created_ms);
            let seen = self.written.insert(identity, *written).unwrap_or_default();
            if *written < seen {
                return lost(format!("has stale contents {written:?}, older than {seen:?}"));
            }
        }

        Ok(())
    }

    /// Drains the migration phase changes recorded since the last call.
    pub fn take_entered(&mut self) -> Vec<PhaseChange> {
        std::mem::take(&mut self.entered)
    }

    fn compare(&mut self, scheduler: &Scheduler) -> Result<(), InvariantViolation> {
        let compared = self.compared.entry(scheduler.id).or_default();
        for (index, changes) in scheduler.history.range(*compared + 1..) {
            let first = self.history.entry(*index).or_insert_with(|| changes.clone());
            if first != changes {
                return Err(InvariantViolation::Diverged { index: *index });
            }
            *compared = *index;
        }
        Ok(())
    }

    fn track_migration(
        &mut self,
        state: &State,
        migration: &Migration,
        nodes: &BTreeMap<u64, Node>,
    ) -> Result<(), InvariantViolation> {
        let side = |name| number_of(name).and_then(|id| nodes.get(&id));
        let (Some(source), Some(target)) = (side(&migration.source), side(&migration.target))
        else {
            return Ok(());
        };

        let instance = |epoch| InstanceId { task: migration.task.clone(), epoch };
        let at_source = source.kernel.containers.get(&instance(migration.epoch));
        let at_target = target.kernel.containers.get(&instance(migration.epoch.next()));
        let boots = (source.boot, target.boot);

        let begun = TrackedMigration {
            phase: MigrationPhase::Requested,
            boots,
            source_had_task: at_source.is_some(),
        };
        let known = self.migrations.get(&migration.id).copied().unwrap_or(begun);
        let previous = self
            .migrations
            .insert(migration.id, TrackedMigration { phase: migration.phase, ..known });

        if previous.is_none_or(|before| before.phase != migration.phase) {
            let source = migration.source.clone();
            let target = migration.target.clone();
            self.entered.push(PhaseChange { phase: migration.phase, source, target });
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
                    self.migrated.insert(instance(migration.epoch.next()));
                }
            }
            MigrationPhase::Aborted => {
                self.aborted += 1;
                let expected = known.source_had_task
                    && boots.0 == known.boots.0
                    && source_still_owns_task(state, migration);
                if expected && at_source.is_none() {
                    return Err(InvariantViolation::InvalidAbort { migration: migration.id });
                }
            }
        }

        Ok(())
    }

    fn count(&mut self, migration: &Migration) {
        let copied = migration.history.iter().any(|time| time.phase == MigrationPhase::PreCopy);
        self.committed += 1;
        self.balanced += u64::from(matches!(
            migration.reason,
            MigrationReason::Contention { .. }
                | MigrationReason::Placement { .. }
                | MigrationReason::Capacity { .. }
        ));
        self.grouped += u64::from(migration.group.is_some());
        self.forced += u64::from(migration.forced);
        self.copied += u64::from(copied);
    }

    /// Checks a container start, either from scratch or from a checkpoint.
    ///
    /// # Errors
    /// Fails if the task had already finished, or started from scratch when it should have kept its
    /// migrated or checkpointed state.
    pub fn check_start(
        &mut self,
        start: &ContainerStart,
        schedulers: &BTreeMap<u64, Scheduler>,
    ) -> Result<(), InvariantViolation> {
        let instance = || start.instance.clone();
        let moved = self.migrated.remove(&start.instance);
        let newest =
            schedulers.values().filter_map(Scheduler::state).max_by_key(|state| state.applied());
        let task = newest.and_then(|state| state.task(&start.instance.task));
        let is_of_task = |task: &&Task| task.epoch == start.instance.epoch;

        if task
            .filter(is_of_task)
            .is_some_and(|task| newest.is_some_and(|state| state.has_exited(task)))
        {
            return Err(InvariantViolation::DoneTwice { instance: instance() });
        }

        self.restored += u64::from(start.restored);
        if start.restored || start.had_exited {
            return Ok(());
        }
        if moved {
            return Err(InvariantViolation::RestartedAfterMigration { instance: instance() });
        }

        // A restore that is requested during a start stops this instance, and applies to the next.
        if task
            .filter(is_of_task)
            .is_some_and(|task| task.desired == DesiredState::Run && task.restore.is_some())
        {
            return Err(InvariantViolation::RestoreSkipped { instance: instance() });
        }

        Ok(())
    }
}

/// Returns the containers whose tasks the log has removed since their node's last assignment.
fn removed_unseen(state: &State, nodes: &BTreeMap<u64, Node>) -> BTreeSet<InstanceId> {
    let lags = |node: &&Node| state.identity().check_contains(node.seen().as_ref()).is_ok();
    let containers = nodes.values().filter(lags).flat_map(|node| node.kernel.containers.keys());
    containers.filter(|id| state.task(&id.task).is_none()).cloned().collect()
}

/// Checks that each container that a node runs, as its assignment wants, still belongs to that
/// node. The exception is a change that the restored log has and the node hasn't heard of.
fn running_tasks_are_adopted(
    state: &State,
    nodes: &BTreeMap<u64, Node>,
    removed: &BTreeSet<InstanceId>,
) -> Result<(), InvariantViolation> {
    for node in nodes.values() {
        let running =
            node.kernel.containers.iter().filter(|(_, one)| one.state == ContainerState::Running);
        for (id, _) in running.filter(|(id, _)| {
            node.assignment().task(id).is_some_and(|task| task.desired == DesiredState::Run)
        }) {
            let is_kept = |task: &Task| {
                task.epoch > id.epoch || (task.epoch == id.epoch && task.node == Some(node.name()))
            };
            let is_known = state.node(&node.name()).is_some_and(|known| known.is_ready());
            if is_known && !removed.contains(id) && !state.task(&id.task).is_some_and(is_kept) {
                return Err(InvariantViolation::NotAdopted { instance: id.clone(), node: node.id });
            }
        }
    }

    Ok(())
}

/// Checks that the pages fetched during post-copy match what the task had written.
fn check_memory(
    id: &InstanceId,
    container: &Container,
    node: u64,
) -> Result<(), InvariantViolation> {
    let wrong =
        || InvariantViolation::WrongMemory { task: id.task.clone(), node: format!("node-{node}") };
    if container.memory_is_intact() { Ok(()) } else { Err(wrong()) }
}

/// Checks that the members of each migration group are all undecided, all committed or all aborted.
fn groups_are_atomic(state: &State) -> Result<(), InvariantViolation> {
    let mut fates: BTreeMap<GroupId, BTreeSet<(bool, bool)>> = BTreeMap::new();
    for migration in state.migrations().values() {
        if let Some(group) = migration.group {
            let aborted = migration.phase == MigrationPhase::Aborted;
            fates.entry(group).or_default().insert((migration.is_undecided(), aborted));
        }
    }

    match fates.into_iter().find(|(_, fates)| fates.len() > 1) {
        Some((group, _)) => Err(InvariantViolation::GroupNotAtomic {
            group,
            what: "its migrations have different outcomes".into(),
        }),
        None => Ok(()),
    }
}

/// Whether a migration's target node was lost after the commit. Other migrations may have taken its
/// concurrency slot since.
fn target_lost_after_commit(state: &State, migration: &Migration) -> bool {
    let committed = migration.history.iter().find(|time| time.phase == MigrationPhase::Committed);
    let target = state.node(&migration.target);
    committed.is_some_and(|committed| target.is_none_or(|target| target.since_ms > committed.at_ms))
}

/// Checks the limits on concurrent migrations per node and per pair of nodes.
fn migration_limits_hold(
    state: &State,
    planning: &PlannerConfig,
    exempt: &BTreeSet<MigrationId>,
) -> Result<(), InvariantViolation> {
    let mut moves: BTreeMap<(Lane<'_>, BTreeSet<&NodeName>), BTreeSet<String>> = BTreeMap::new();
    for m in state.migrations().values().filter(|m| {
        m.is_in_progress() && !exempt.contains(&m.id) && !target_lost_after_commit(state, m)
    }) {
        let name = m.group.map_or_else(|| m.id.to_string(), |group| group.to_string());
        let sites = [vec![&m.source], vec![&m.target], vec![&m.source, &m.target]];
        for site in sites {
            moves
                .entry((Lane::of(m), site.into_iter().collect()))
                .or_default()
                .insert(name.clone());
        }
    }

    let most = |site: &BTreeSet<&NodeName>| match site.len() {
        1 => planning.migrations_per_node,
        _ => planning.migrations_per_link.unwrap_or(u32::MAX),
    };
    match moves.into_iter().find(|((_, site), moves)| moves.len() > most(site) as usize) {
        Some(((_, site), moves)) => {
            let nodes = site.into_iter().map(ToString::to_string).collect();
            Err(InvariantViolation::TooManyMigrations { nodes, moves: moves.len() })
        }
        None => Ok(()),
    }
}

/// Checks that no task suspended by a checkpoint is running on any node.
fn nothing_suspended_runs(
    state: &State,
    nodes: &BTreeMap<u64, Node>,
    now_ms: u64,
) -> Result<(), InvariantViolation> {
    for task in state.tasks().values().filter(|task| task.suspended.is_some()) {
        let runs = |node: &&Node| {
            let mut here = node.kernel.containers.iter().filter(|(id, _)| id.task == task.id);
            here.any(|(_, container)| container.runs(node.clock.local(now_ms)))
        };
        if let Some(node) = nodes.values().find(runs) {
            return Err(InvariantViolation::RunsSuspended {
                task: task.id.clone(),
                node: format!("node-{}", node.id),
            });
        }
    }

    Ok(())
}

/// Checks that the file of each ready checkpoint, and of each of its bases, exists on some node.
fn every_checkpoint_is_somewhere(
    state: &State,
    nodes: &BTreeMap<u64, Node>,
    exempt: &BTreeSet<CheckpointName>,
) -> Result<(), InvariantViolation> {
    for checkpoint in state.checkpoints().values().filter(|c| c.is_ready() && !c.deleted) {
        let is_lost = |one: &&Checkpoint| {
            let digest = one.file.as_ref().map(|file| &file.digest);
            let has = |node: &Node| {
                node.checkpoint_files.get(&one.name).map(|saved| &saved.digest) == digest
            };
            !nodes.values().any(has) && !exempt.contains(&one.name)
        };

        if let Some(lost) = chain(state, checkpoint).find(is_lost) {
            let checkpoint = checkpoint.name.clone();
            let lost = lost.name.clone();
            return Err(InvariantViolation::CheckpointLost { checkpoint, lost });
        }
    }

    Ok(())
}

/// Checks that a member of a migration group is frozen only after all members have converged or
/// been forced.
fn nobody_froze_alone(
    state: &State,
    nodes: &BTreeMap<u64, Node>,
) -> Result<(), InvariantViolation> {
    let containers = nodes.values().flat_map(|node| node.kernel.containers.values());
    for migration in
        containers.filter(|c| c.state == ContainerState::Frozen).filter_map(|c| c.frozen_for)
    {
        let Some(group) = state.migration(migration).and_then(|m| m.group) else { continue };
        let waits = |m: &&Migration| m.phase < MigrationPhase::Converged && !m.forced;
        if let Some(other) = state.group(group).find(waits) {
            let what = format!("{migration} is frozen, but {} is {:?}", other.id, other.phase);
            return Err(InvariantViolation::GroupNotAtomic { group, what });
        }
    }

    Ok(())
}

/// Whether the source node of an aborted migration still has the right to run the task.
fn source_still_owns_task(state: &State, migration: &Migration) -> bool {
    state.task(&migration.task).is_some_and(|task| {
        task.node.as_ref() == Some(&migration.source)
            && task.epoch == migration.epoch
            && task.observed.phase != TaskPhase::Stopped
    })
}

/// Checks that, at commit, the target holds exactly the state that the source froze.
fn check_commit(
    migration: &Migration,
    at_source: Option<&Container>,
    at_target: Option<&Container>,
) -> Result<(), InvariantViolation> {
    let bad = |what: &str| InvariantViolation::InvalidCommit {
        migration: migration.id,
        what: what.into(),
    };
    let target = at_target.ok_or_else(|| bad("the target node does not have the task"))?;

    if let Some(source) = at_source {
        if source.state == ContainerState::Running {
            return Err(bad("the task is still running on the source node"));
        }
        if (source.execution_id, source.counter) != (target.execution_id, target.counter) {
            return Err(bad("the task's state differs between source and target"));
        }

        let differs =
            |page: &usize| !target.lacks(*page) && source.memory[*page] != target.memory[*page];
        if (0..PAGES).any(|page| differs(&page)) {
            return Err(bad("some memory pages differ between source and target"));
        }
    }

    Ok(())
}

/// Returns why the cluster hasn't converged to its desired state, or `None` if it has.
pub fn unconverged(
    schedulers: &BTreeMap<u64, Scheduler>,
    nodes: &BTreeMap<u64, Node>,
) -> Option<String> {
    let states: Vec<&State> = schedulers.values().filter_map(Scheduler::state).collect();
    let [first, ..] = states.as_slice() else { return Some("no scheduler is running".into()) };
    if states.len() < 3 || states.iter().any(|state| state.applied() != first.applied()) {
        return Some("a scheduler is down or lags behind the others".into());
    }

    if first.members().voters().count() < 3
        || schedulers.values().any(|scheduler| scheduler.is_retiring)
    {
        return Some("a scheduler is still being replaced".into());
    }

    if states.iter().any(|state| state != first) {
        return Some("the schedulers' states differ".into());
    }

    unconverged_state(first)
        .or_else(|| unconverged_nodes(first, nodes))
        .or_else(|| unconverged_files(first, nodes))
}

fn unconverged_state(state: &State) -> Option<String> {
    if state.cluster_version() < ClusterVersion::TEST_NEXT {
        return Some(format!("the cluster version is still {}", state.cluster_version()));
    }

    let lost = state.nodes().values().find(|node| node.liveness == Liveness::Lost);
    let open = state.migrations().values().find(|m| !m.phase.is_final());
    let wanted =
        |w: &&dray_model::Workload| state.tasks_of(&w.name).count() != w.spec.replicas as usize;
    let short = state.workloads().values().map(AsRef::as_ref).find(wanted);
    let idle = |task: &&Task| task.observed.phase != TaskPhase::Running && task.suspended.is_none();
    let idle = state.tasks().values().map(AsRef::as_ref).find(idle);

    let is_updated = |w: &&dray_model::Workload| {
        w.rollout.is_some()
            || state
                .tasks_of(&w.name)
                .any(|task| task.revision != w.revision && task.suspended.is_none())
    };
    let updated = state.workloads().values().map(AsRef::as_ref).find(is_updated);

    let stopping = state
        .checkpoints()
        .values()
        .find(|one| one.phase == CheckpointPhase::Taking && !one.leave_running);

    None.or_else(|| {
        stopping.map(|one| format!("checkpoint {} is about to stop its task", one.name))
    })
    .or_else(|| lost.map(|node| format!("{} is lost", node.name)))
    .or_else(|| open.map(|m| format!("{} is {:?}", m.id, m.phase)))
    .or_else(|| short.map(|w| format!("{} has too few or too many tasks", w.name)))
    .or_else(|| idle.map(|task| format!("{} is {:?}", task.id, task.observed.phase)))
    .or_else(|| {
        updated.map(|w| {
            format!(
                "{} has not finished rolling out revision {}: {:?}",
                w.name, w.revision, w.rollout
            )
        })
    })
}

/// Returns a problem unless each checkpoint file is on two nodes, the schedulers know its holders,
/// and no orphaned files remain.
fn unconverged_files(state: &State, nodes: &BTreeMap<u64, Node>) -> Option<String> {
    for checkpoint in state.checkpoints().values().filter(|c| c.is_ready()) {
        let has = |node: &&Node| node.checkpoint_files.contains_key(&checkpoint.name);
        let holders: BTreeSet<NodeName> = nodes.values().filter(has).map(Node::name).collect();
        if holders != checkpoint.holders || holders.len() < nodes.len().min(CHECKPOINT_COPIES) {
            return Some(format!(
                "checkpoint {} is on {holders:?}, but the log records {:?}",
                checkpoint.name, checkpoint.holders
            ));
        }
    }

    let unknown = |name: &&CheckpointName| state.checkpoint(name).is_none();
    let mut kept = nodes.values().flat_map(|node| node.checkpoint_files.keys());
    kept.find(unknown).map(|name| format!("orphaned file of checkpoint {name} was not removed"))
}

/// Returns a problem unless every task runs unthrottled on its assigned node and no other
/// containers exist.
fn unconverged_nodes(state: &State, nodes: &BTreeMap<u64, Node>) -> Option<String> {
    let mut wanted = BTreeSet::new();
    for task in state.tasks().values().filter(|task| task.desired == DesiredState::Run) {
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
        return Some(format!("{id} is still CPU-throttled"));
    }

    let running = there.iter().filter(|(_, _, run)| *run == ContainerState::Running);
    let running: BTreeSet<_> = running.map(|(node, id, _)| (*node, id.clone())).collect();
    if let Some((node, id)) = wanted.difference(&running).next() {
        return Some(format!("{id} is not running on node-{node}"));
    }

    let left = there.iter().find(|(node, id, _)| !wanted.contains(&(*node, id.clone())));
    left.map(|(node, id, run)| {
        format!("orphaned container {id} remains on node-{node} in state {run:?}")
    })
}
