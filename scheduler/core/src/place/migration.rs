//! Decides whether a running task can migrate, and to which node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use dray_model::ids::{MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::migration::MigrationParams;
use dray_model::spec::{MigrationMode, MigrationOverrides, MigrationPolicy, WorkloadKind};
use dray_model::task::Migratability;
use dray_model::validate::policy_violations;
use dray_model::{DesiredState, Liveness, Node, Task, TaskPhase};

use super::params::migration_params;
use super::waiting;
use super::{
    ClusterSnapshot, Constraints, Horizon, Ranking, RestoreRequirements, TaskRequirements,
};
use crate::checkpoints::checkpoint_in_progress;
use crate::refusal::{PlacementBlocker, Refusal};
use crate::state::State;

/// A validated migration that can start now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeasibleMigration {
    pub source: NodeName,
    pub target: NodeName,
    pub params: MigrationParams,
}

/// A request to migrate one task.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationRequest<'a> {
    pub(crate) task: &'a TaskId,
    /// The target node. `None` selects the best node.
    pub(crate) target: Option<&'a NodeName>,
    /// Settings that override the workload's migration policy for this migration only.
    pub(crate) overrides: &'a MigrationOverrides,
}

impl<'a> MigrationRequest<'a> {
    /// Creates a request to migrate a task to the best node, under its workload's migration policy.
    pub(crate) fn new(task: &'a TaskId) -> MigrationRequest<'a> {
        static NONE: LazyLock<MigrationOverrides> = LazyLock::new(MigrationOverrides::default);
        MigrationRequest { task, target: None, overrides: &NONE }
    }
}

/// Checks whether a task can migrate now, to the requested node or to the best one.
///
/// # Errors
/// The first blocker found.
pub(crate) fn check_migration(
    snapshot: &ClusterSnapshot<'_>,
    request: MigrationRequest<'_>,
) -> Result<FeasibleMigration, Refusal> {
    check_group_member(snapshot, request, &[])
}

/// Checks whether a task can migrate now, provided that the tasks in `group` get the same target.
fn check_group_member(
    snapshot: &ClusterSnapshot<'_>,
    request: MigrationRequest<'_>,
    group: &[&Task],
) -> Result<FeasibleMigration, Refusal> {
    let (mut constraints, policy, source) = migration_constraints(snapshot, request)?;
    constraints.waive_partners(request.task, group);

    let target = match request.target {
        Some(target) => check_target(snapshot, request.task, &constraints, target)?,
        None => choose_target(snapshot, request.task, constraints)?,
    };
    let params = migration_params(&policy, &source.info.capabilities, &target.info.capabilities);
    Ok(FeasibleMigration { source: source.name.clone(), target: target.name.clone(), params })
}

/// Checks that a task's manifest and node allow it to migrate, wherever to.
pub(crate) fn check_allowed(state: &State, task: &Task) -> Result<(), Refusal> {
    let id = task.id.clone();
    let (Some(node), Some(template)) = (state.node_of(task), state.template_of(task)) else {
        return Err(Refusal::UnknownTask { task: id });
    };

    if policy(state, MigrationRequest::new(&task.id))?.mode == MigrationMode::Never {
        return Err(Refusal::NotMigratable { task: id });
    }
    if task.paused {
        return Err(Refusal::Paused { task: id });
    }
    if let Err(problem) = check_can_dump(node) {
        return Err(Refusal::SourceUnfit { task: id, node: node.name.clone(), problem });
    }

    for mount in template.containers.iter().flat_map(|container| &container.host_paths) {
        if node.info.capabilities.share_at(&mount.path).is_none() {
            let blocker = format!(
                "it mounts the host path {}, which {} doesn't share with other nodes",
                mount.path, node.name
            );
            return Err(Refusal::Blocked { task: id, blocker });
        }
    }

    Ok(())
}

/// Checks the result of the periodic preflight. Only drains and the balancer rely on it: it may be
/// some seconds old, and a user's request gets a new check.
pub(crate) fn check_preflight(task: &Task) -> Result<(), Refusal> {
    match &task.observed.migratability {
        Migratability::Blocked(blocker) => {
            Err(Refusal::Blocked { task: task.id.clone(), blocker: blocker.clone() })
        }
        Migratability::Unknown | Migratability::Migratable => Ok(()),
    }
}

/// Whether nothing is known to keep a task on its node.
pub fn can_migrate(state: &State, task: &Task) -> bool {
    check_allowed(state, task).and_then(|()| check_preflight(task)).is_ok()
}

/// Warns if a task is the last of its workload to leave a node on which another task must run with
/// that workload (`affinity.with`). Tasks that are migrating or in `group` count as having left.
pub fn separation_warning(state: &State, id: &TaskId, group: &BTreeSet<TaskId>) -> Option<String> {
    let node = state.task(id)?.node.as_ref()?;
    let staying: Vec<&Task> = state
        .tasks_on(node)
        .filter(|task| task.id != *id && task.migration.is_none() && !group.contains(&task.id))
        .filter(|task| task.desired == DesiredState::Run && !state.has_exited(task))
        .collect();
    if staying.iter().any(|task| task.id.workload == id.workload) {
        return None;
    }

    let follower = staying.iter().find(|task| {
        let workload = state.workload(&task.id.workload);
        workload.is_some_and(|workload| workload.spec.template.affinity.with.contains(&id.workload))
    })?;
    Some(format!(
        "{} must run with {id} (`affinity.with`), and is left behind on {node} unless both migrate \
         as a group",
        follower.id
    ))
}

/// Returns the constraints on a task's target node, its effective migration policy, and its source
/// node.
///
/// # Errors
/// The reason why the task can't migrate to any node.
pub(crate) fn migration_constraints<'a>(
    snapshot: &ClusterSnapshot<'a>,
    request: MigrationRequest<'_>,
) -> Result<(Constraints, MigrationPolicy, &'a Node), Refusal> {
    let state = snapshot.state();
    let id = request.task;
    let unknown = || Refusal::UnknownTask { task: id.clone() };
    let task = state.task(id).ok_or_else(unknown)?;
    let policy = policy(state, request)?;
    let source = check_task_and_source(state, task, &policy)?;
    let template = state.template(&id.workload, task.revision).ok_or_else(unknown)?;

    let mut restore = RestoreRequirements {
        source: source.info.capabilities.clone(),
        precopy: matches!(policy.mode, MigrationMode::PreCopy | MigrationMode::PostCopy),
    };
    // A task with a CPU baseline uses only that baseline's features, so the target needn't have the
    // source's other ones.
    restore.source.cpu_features.limit_to(template.cpu_baseline);
    if snapshot.ignores_releases {
        restore.source.agent_version.clear();
    }

    let mut needs = TaskRequirements::to_migrate(state, task, template, restore);
    needs.volumes = snapshot.volumes(task);

    // A rolling update may need a task's volumes on a node that only the latest revision selects.
    // It migrates the old task there, volumes and all, before it replaces the task. So a requested
    // target may match the latest node selector instead of the task's own.
    let latest_selector = &state.require_workload(&id.workload)?.spec.template.node_selector;
    if let Some(target) = request.target.and_then(|name| state.node(name))
        && super::check_selector(latest_selector, target).is_ok()
    {
        needs.selector.clone_from(latest_selector);
    }

    let mut constraints = Constraints::new(snapshot, &id.workload, needs);
    constraints.demand = snapshot.demand(task);
    Ok((constraints, policy, source))
}

/// How target nodes are selected for a set of migrations.
#[derive(Debug, Clone, Copy)]
pub enum TargetSelection<'a> {
    /// All tasks migrate to the given node.
    Node(&'a NodeName),
    /// Each task migrates to the node already chosen for it.
    Chosen(&'a BTreeMap<TaskId, NodeName>),
    /// Each task migrates to the best available node.
    Best,
}

type TasksByWorkload<'a> = BTreeMap<WorkloadName, BTreeMap<TaskId, &'a Task>>;

/// Checks that all `tasks` can migrate together to the selected targets.
///
/// # Errors
/// The first blocker found.
pub fn check_migrations(
    mut snapshot: ClusterSnapshot<'_>,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
    selection: TargetSelection<'_>,
) -> Result<Vec<(TaskId, FeasibleMigration)>, Refusal> {
    let state = snapshot.state();
    let target_of = |id: &TaskId| match selection {
        TargetSelection::Node(target) => Some(target),
        TargetSelection::Chosen(chosen) => chosen.get(id),
        TargetSelection::Best => None,
    };

    let mut unassigned: BTreeMap<Option<&NodeName>, TasksByWorkload<'_>> = BTreeMap::new();
    for task in tasks.iter().filter_map(|id| state.task(id)) {
        let workloads = unassigned.entry(target_of(&task.id)).or_default();
        workloads.entry(task.id.workload.clone()).or_default().insert(task.id.clone(), task);
    }

    let mut migrations: BTreeMap<TaskId, FeasibleMigration> = BTreeMap::new();
    for id in tasks {
        // An earlier task may have taken this one along.
        if migrations.contains_key(id) {
            continue;
        }

        let task = state.task(id).ok_or_else(|| Refusal::UnknownTask { task: id.clone() })?;
        let target = target_of(id);
        let workloads = unassigned.entry(target).or_default();
        let available = possible_partners(state, task, workloads);
        let group = match target {
            Some(target) => {
                check_affinity_group(&mut snapshot, task, &available, target, overrides)?
            }
            None => place_affinity_group(&mut snapshot, task, &available, overrides)?,
        };
        // With `Chosen`, a missing target means that the leader found none for this task. Refuse
        // that only after the check above, because its error says why no node fits. If the check
        // has passed, the state has changed since the leader chose.
        if matches!(selection, TargetSelection::Chosen(_)) && target.is_none() {
            return Err(Refusal::Stale { what: format!("no node can run {id}") });
        }

        for (member, feasible) in group {
            workloads.entry(member.workload.clone()).or_default().remove(&member);
            migrations.insert(member, feasible);
        }
    }

    Ok(migrations.into_iter().collect())
}

/// Returns those of `tasks` that the [`affinity_group`] of `task` may contain, on any node. Their
/// number doesn't grow with a workload's replicas.
fn possible_partners<'a>(state: &State, task: &Task, tasks: &TasksByWorkload<'a>) -> Vec<&'a Task> {
    let mut partners = Vec::new();
    let mut visited = BTreeSet::new();
    let mut unvisited: Vec<_> = state.template_of(task).into_iter().collect();
    while let Some(template) = unvisited.pop() {
        for workload in &template.affinity.with {
            let Some(replicas) = tasks.get(workload) else { continue };
            if !visited.insert(workload) {
                continue;
            }

            // A task that names its own workload needs a second one.
            for &partner in replicas.values().take(2) {
                partners.push(partner);
                unvisited.extend(state.template_of(partner));
            }
        }
    }

    partners
}

/// Finds the best node to which `task` can migrate together with its [`affinity_group`], and adds
/// those migrations to `snapshot`.
///
/// # Errors
/// The reason why `task` can't migrate, or else the first blocker on the node that suits it best.
fn place_affinity_group(
    snapshot: &mut ClusterSnapshot<'_>,
    task: &Task,
    available: &[&Task],
    overrides: &MigrationOverrides,
) -> Result<Vec<(TaskId, FeasibleMigration)>, Refusal> {
    let request = MigrationRequest { task: &task.id, target: None, overrides };
    let (mut constraints, ..) = migration_constraints(snapshot, request)?;
    constraints.waive_partners(&task.id, available);
    let ranking = Ranking::new(snapshot, constraints);

    let mut refusals = Vec::new();
    for node in ranking.nodes() {
        let mut trial = snapshot.clone();
        match check_affinity_group(&mut trial, task, available, &node.name, overrides) {
            Ok(migrations) => {
                *snapshot = trial;
                return Ok(migrations);
            }
            Err(refusal) => refusals.push(refusal),
        }
    }

    Err(refusals.into_iter().next().unwrap_or_else(|| no_target(&task.id, &ranking)))
}

/// Checks that `task` and the rest of its [`affinity_group`] can all migrate to `target`, and adds
/// those migrations to `snapshot`, so that no other task counts on the same free capacity.
///
/// # Errors
/// The first blocker found. `snapshot` may then have some of the migrations.
pub(crate) fn check_affinity_group(
    snapshot: &mut ClusterSnapshot<'_>,
    task: &Task,
    available: &[&Task],
    target: &NodeName,
    overrides: &MigrationOverrides,
) -> Result<Vec<(TaskId, FeasibleMigration)>, Refusal> {
    let group = affinity_group(snapshot, task, available, target);

    let mut migrations = Vec::new();
    for member in &group {
        let request = MigrationRequest { task: &member.id, target: Some(target), overrides };
        migrations.push((member.id.clone(), check_group_member(snapshot, request, &group)?));
        snapshot.migrate(member, target);
    }

    Ok(migrations)
}

/// Returns `task`, followed by the `available` tasks that must migrate to `target` along with it:
/// one of each workload that `target` lacks and that a member names in `affinity.with`.
pub(crate) fn affinity_group<'a>(
    snapshot: &ClusterSnapshot<'_>,
    task: &'a Task,
    available: &[&'a Task],
    target: &NodeName,
) -> Vec<&'a Task> {
    let mut group = vec![task];
    let mut unvisited = vec![task];
    while let Some(member) = unvisited.pop() {
        let Some(template) = snapshot.state().template_of(member) else { continue };
        for workload in &template.affinity.with {
            let is_partner =
                |other: &&Task| other.id.workload == *workload && other.id != member.id;
            let is_met = snapshot.count(target, workload, Horizon::AfterDepartures) > 0
                || group.iter().any(is_partner);
            if !is_met && let Some(partner) = available.iter().copied().find(is_partner) {
                group.push(partner);
                unvisited.push(partner);
            }
        }
    }

    group
}

/// Chooses the best target node for each task.
///
/// # Errors
/// The first blocker found.
pub fn choose_targets(
    snapshot: ClusterSnapshot<'_>,
    tasks: &BTreeSet<TaskId>,
    overrides: &MigrationOverrides,
) -> Result<BTreeMap<TaskId, NodeName>, Refusal> {
    let feasible = check_migrations(snapshot, tasks, overrides, TargetSelection::Best)?;
    Ok(feasible.into_iter().map(|(task, feasible)| (task, feasible.target)).collect())
}

/// Returns the workload's migration policy with the request's overrides applied.
fn policy(state: &State, request: MigrationRequest<'_>) -> Result<MigrationPolicy, Refusal> {
    let unknown = || Refusal::UnknownTask { task: request.task.clone() };
    let workload = state.workload(&request.task.workload).ok_or_else(unknown)?;
    let mut policy = workload.spec.migration.with(request.overrides);
    if workload.spec.kind == WorkloadKind::Daemon {
        policy.mode = MigrationMode::Never;
    }
    Refusal::check_violations(policy_violations("policy.", &policy)).map(|()| policy)
}

/// Checks that a task and its source node are in a state that allows migration.
fn check_task_and_source<'a>(
    state: &'a State,
    task: &Task,
    policy: &MigrationPolicy,
) -> Result<&'a Node, Refusal> {
    let id = || task.id.clone();
    if policy.mode == MigrationMode::Never {
        return Err(Refusal::NotMigratable { task: id() });
    }

    let source = state.require_node(check_undisturbed(state, task, task.migration)?)?;
    let unfit = |problem| Refusal::SourceUnfit { task: id(), node: source.name.clone(), problem };
    check_can_dump(source).map_err(unfit)?;
    if task.observed.phase != TaskPhase::Running {
        return Err(Refusal::NotRunning { task: id(), phase: task.observed.phase });
    }

    Ok(source)
}

/// Checks that a task is placed, and is not being stopped, paused, checkpointed or migrated.
/// Returns its node. The caller says which migration, if any, is in the way, because a checkpoint
/// also has to wait for a post-copy that is no longer in `task.migration`.
pub(super) fn check_undisturbed<'a>(
    state: &State,
    task: &'a Task,
    blocking_migration: Option<MigrationId>,
) -> Result<&'a NodeName, Refusal> {
    let id = || task.id.clone();
    let node = task
        .node
        .as_ref()
        .ok_or_else(|| Refusal::NotPlaced { task: id(), why: waiting::reason(state, task) })?;
    if task.desired == DesiredState::Stop {
        return Err(Refusal::Stopping { task: id() });
    }
    if task.paused {
        return Err(Refusal::Paused { task: id() });
    }
    if let Some(migration) = blocking_migration {
        return Err(Refusal::AlreadyMigrating { task: id(), migration });
    }
    if let Some(taking) = checkpoint_in_progress(state, &task.id) {
        return Err(Refusal::BeingCheckpointed { task: id(), checkpoint: taking.name.clone() });
    }

    Ok(node)
}

/// Checks that a node can dump a task's processes, for a migration or a checkpoint.
pub(super) fn check_can_dump(node: &Node) -> Result<(), PlacementBlocker> {
    match node.liveness {
        Liveness::Lost => Err(PlacementBlocker::Lost),
        Liveness::Ready if node.info.capabilities.criu.is_empty() => Err(PlacementBlocker::NoCriu),
        Liveness::Ready => Ok(()),
    }
}

fn check_target<'a>(
    snapshot: &ClusterSnapshot<'a>,
    task: &TaskId,
    constraints: &Constraints,
    target: &NodeName,
) -> Result<&'a Node, Refusal> {
    let node = snapshot.state().require_node(target)?;
    if constraints.needs.source_node.as_ref() == Some(target) {
        return Err(Refusal::AlreadyOnNode { task: task.clone(), node: target.clone() });
    }

    if let Err(problem) = constraints.check(snapshot, node, Horizon::Now) {
        return Err(Refusal::TargetUnfit { task: task.clone(), node: target.clone(), problem });
    }

    Ok(node)
}

/// Chooses the best node other than the task's current one.
fn choose_target<'a>(
    snapshot: &ClusterSnapshot<'a>,
    task: &TaskId,
    constraints: Constraints,
) -> Result<&'a Node, Refusal> {
    let ranking = Ranking::new(snapshot, constraints);
    ranking.nodes().next().ok_or_else(|| no_target(task, &ranking))
}

fn no_target(task: &TaskId, ranking: &Ranking<'_>) -> Refusal {
    Refusal::NoTarget { task: task.clone(), tally: ranking.tally().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ImportedImage, Op};
    use crate::testing;

    #[test]
    fn possible_partners_are_two_tasks_of_each_needed_workload() {
        let mut state = testing::cluster(1);
        testing::import_image(&mut state);

        for (name, partner) in [("c", None), ("b", Some("c")), ("a", Some("b")), ("d", None)] {
            let name: WorkloadName = name.parse().unwrap();
            let mut spec = testing::workload_spec();
            spec.replicas = 3;
            spec.template.affinity.with =
                partner.iter().map(|name| name.parse().unwrap()).collect();

            let apply =
                Op::ApplyWorkload { name: name.clone(), labels: [].into(), spec: spec.into() };
            testing::run(&mut state, apply).unwrap();
            for slot in 0..3 {
                testing::run(&mut state, Op::CreateTask { workload: name.clone(), slot }).unwrap();
            }
        }

        let mut tasks = TasksByWorkload::new();
        for name in state.workloads().keys() {
            let replicas = state.tasks_of(name).map(|task| (task.id.clone(), task));
            tasks.insert(name.clone(), replicas.collect());
        }

        let task = state.task(&"a-0".parse().unwrap()).unwrap();
        let partners = possible_partners(&state, task, &tasks);
        let names: Vec<String> = partners.iter().map(|task| task.id.to_string()).collect();
        assert_eq!(names, ["b-0", "b-1", "c-0", "c-1"]);
    }

    #[test]
    fn migration_avoids_a_node_that_uses_its_device_numbers() {
        let mut state = testing::cluster(2);
        let tasks = ["a-0", "b-0"].map(|id| id.parse::<TaskId>().unwrap());
        let nodes = ["node-1", "node-2"].map(|name| name.parse::<NodeName>().unwrap());

        for (task, node) in tasks.iter().zip(nodes) {
            let spec = testing::workload_spec().into();
            for op in [
                Op::ImportImage(ImportedImage {
                    node: node.clone(),
                    reference: "web:1".into(),
                    digest: "sha256:a".into(),
                    size_bytes: 1,
                    charge: None,
                    volumes: Vec::new(),
                }),
                Op::ApplyWorkload { name: task.workload.clone(), labels: [].into(), spec },
                Op::CreateTask { workload: task.workload.clone(), slot: 0 },
                Op::Place { task: task.clone(), node },
            ] {
                testing::run(&mut state, op).unwrap();
            }

            state.edit_task(task, |task| task.observed.phase = TaskPhase::Running);
        }

        let check = |state: &State| {
            check_migration(&ClusterSnapshot::new(state), MigrationRequest::new(&tasks[0]))
                .map(drop)
        };
        check(&state).unwrap();

        let devices = state.task(&tasks[0]).unwrap().devices;
        state.edit_task(&tasks[1], |task| task.devices = devices);
        let refusal = check(&state).unwrap_err().to_string();
        assert!(refusal.contains("device numbers"), "{refusal}");
    }
}
