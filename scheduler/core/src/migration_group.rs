//! Migration groups (migrations that are frozen and committed together) and their concurrency
//! limits. A single migration is treated as a group of one.
//!
//! A group counts once against the limit of each of its nodes and each source-target pair of nodes
//! (a *link*), however many tasks it has. Its members are frozen together, so they can't wait for
//! each other's turn.
//!
//! The limits are fair: a migration doesn't wait for those that it [overtakes](Lane::overtakes).

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{GroupId, MigrationId, NodeName, TaskId};
use dray_model::spec::OnTimeout;
use dray_model::{Migration, MigrationPhase, Node, Task};

use crate::refusal::Refusal;
use crate::state::{MigrationTrigger, State};

/// All members of a migration's group, including the migration itself.
pub(crate) fn members_of(state: &State, id: MigrationId) -> Option<Vec<Migration>> {
    let migration = state.migration(id)?;
    Some(match migration.group {
        Some(group) => state.group(group).cloned().collect(),
        None => vec![migration.clone()],
    })
}

/// Identifies a migration group, or a migration that has no group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum GroupKey {
    Single(MigrationId),
    Group(GroupId),
}

fn group_key(migration: &Migration) -> GroupKey {
    migration.group.map_or(GroupKey::Single(migration.id), GroupKey::Group)
}

/// All migration groups that are neither committed nor aborted yet, oldest first.
pub(crate) fn undecided(state: &State) -> Vec<Vec<&Migration>> {
    let mut found: BTreeMap<GroupKey, Vec<&Migration>> = BTreeMap::new();
    for migration in state.migrations().values().filter(|m| m.is_undecided()) {
        found.entry(group_key(migration)).or_default().push(migration);
    }
    let mut found: Vec<_> = found.into_values().collect();
    found.sort_by_key(|members| members.first().map(|m| m.id));
    found
}

/// How long a migration may keep those of other namespaces waiting. Most take less than a second,
/// so only unusually slow ones lose their turn.
const TURN_MS: u64 = 10_000;

/// Migrations that wait for each other, however long they take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane<'a> {
    pub(crate) is_drain: bool,
    pub(crate) namespace: &'a str,
}

impl<'a> Lane<'a> {
    pub fn of(migration: &'a Migration) -> Lane<'a> {
        Lane {
            is_drain: MigrationTrigger::of(migration) == MigrationTrigger::Drain,
            namespace: migration.task.namespace(),
        }
    }

    /// Whether this lane's migrations ignore `other`. A drain overtakes users' migrations, and
    /// every namespace overtakes the slow migrations of the others.
    pub fn overtakes(self, other: &Migration, now_ms: u64) -> bool {
        let started =
            other.history.iter().find(|entered| entered.phase >= MigrationPhase::Reserved);
        let is_slow = started.is_some_and(|started| now_ms >= started.at_ms + TURN_MS);

        (self.is_drain && MigrationTrigger::of(other) == MigrationTrigger::User)
            || (self.namespace != other.task.namespace() && is_slow)
    }
}

/// A scope in which the number of concurrent migrations is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LimitScope<'a> {
    /// A node, counting both incoming and outgoing migrations.
    Node(&'a NodeName),
    /// A pair of nodes, in either direction. The names are sorted.
    Link(&'a NodeName, &'a NodeName),
}

impl LimitScope<'_> {
    pub(crate) fn is_link(self) -> bool {
        match self {
            LimitScope::Link(..) => true,
            LimitScope::Node(_) => false,
        }
    }
}

fn scopes_of(migration: &Migration) -> [LimitScope<'_>; 3] {
    let source = &migration.source;
    let target = &migration.target;
    [
        LimitScope::Node(source),
        LimitScope::Node(target),
        LimitScope::Link(source.min(target), source.max(target)),
    ]
}

/// The nodes and node pairs whose concurrent migration limits a migration group counts against.
pub(crate) fn limit_scopes<'a>(
    members: impl IntoIterator<Item = &'a Migration>,
) -> BTreeSet<LimitScope<'a>> {
    members.into_iter().flat_map(scopes_of).collect()
}

/// Counts the migration groups in progress on each node and pair of nodes, as they count against
/// the limits for a new migration in `lane`. A migration's lane is its namespace, and whether it is
/// part of a drain.
///
/// Migrations that the lane overtakes don't count. Neither does a committed migration with a lost
/// target node, because the target may never come back to finish it.
pub(crate) fn count_by_scope<'a>(
    state: &'a State,
    lane: Lane<'_>,
    now_ms: u64,
) -> BTreeMap<LimitScope<'a>, u32> {
    let has_lost_target = |m: &Migration| !m.is_undecided() && !state.is_ready(&m.target);
    let mut counted = BTreeSet::new();
    let mut groups_by_scope = BTreeMap::new();
    for migration in state
        .migrations()
        .values()
        .filter(|m| m.is_in_progress() && !has_lost_target(m) && !lane.overtakes(m, now_ms))
    {
        for scope in scopes_of(migration) {
            // A group counts once in each scope, however many of its members are there.
            if counted.insert((group_key(migration), scope)) {
                *groups_by_scope.entry(scope).or_insert(0) += 1;
            }
        }
    }

    groups_by_scope
}

/// Whether a migration group is queued, its target nodes are schedulable, and all its nodes and
/// node pairs are below their limits of concurrent migrations.
pub(crate) fn can_start(
    state: &State,
    members: &[Migration],
    limit: impl Fn(LimitScope<'_>) -> u32,
) -> bool {
    let Some(first) = members.first() else { return false };
    let busy = count_by_scope(state, Lane::of(first), state.clock_ms());
    let has_capacity =
        |scope: LimitScope<'_>| busy.get(&scope).copied().unwrap_or(0) < limit(scope);
    let open = |node: &NodeName| state.node(node).is_some_and(|node| node.is_schedulable());
    members.iter().all(|m| m.phase == MigrationPhase::Requested && open(&m.target))
        && limit_scopes(members).into_iter().all(has_capacity)
}

/// Whether a migration group whose pre-copy doesn't converge may be forced to freeze.
pub(crate) fn may_be_forced<'a>(
    state: &State,
    members: impl IntoIterator<Item = &'a Migration>,
) -> bool {
    members.into_iter().all(|migration| match migration.params.on_timeout {
        OnTimeout::Cancel => false,
        OnTimeout::Force | OnTimeout::PostCopy => is_copying(state, migration),
    })
}

/// Whether progress restarts a migration's timeout.
pub(crate) fn may_be_extended(state: &State, migration: &Migration) -> bool {
    migration.params.is_stall_timeout && is_copying(state, migration)
}

fn is_copying(state: &State, migration: &Migration) -> bool {
    (MigrationPhase::Prepared..=MigrationPhase::Converged).contains(&migration.phase)
        && !migration.forced
        && state.is_ready(&migration.source)
}

/// Maximum number of attempts by a drain to migrate a task. Each attempt may freeze the task
/// briefly. Three get past a transient failure without freezing a hopeless task over and over.
const DRAIN_ATTEMPTS_MAX: usize = 3;

/// Returns a refusal if the current drain has used up its attempts to migrate the task.
pub(crate) fn drain_retries_exhausted(state: &State, task: &Task) -> Option<Refusal> {
    let node = state.node_of(task).filter(|node| node.draining)?;
    let failed: Vec<&Migration> = state
        .migrations()
        .values()
        .filter(|migration| migration.task == task.id && has_failed_in_drain(migration, node))
        .collect();
    if failed.len() < DRAIN_ATTEMPTS_MAX {
        return None;
    }

    let failure = failed.last()?.failure.as_deref().unwrap_or_default();
    Some(Refusal::DrainRetriesExhausted {
        task: task.id.clone(),
        node: node.name.clone(),
        tries: failed.len(),
        failure: failure.lines().next().unwrap_or_default().to_owned(),
    })
}

/// Whether a migration is a failed attempt of a node's current drain.
fn has_failed_in_drain(migration: &Migration, node: &Node) -> bool {
    migration.source == node.name
        && MigrationTrigger::of(migration) == MigrationTrigger::Drain
        && migration.phase == MigrationPhase::Aborted
        && migration.history.first().is_some_and(|start| start.at_ms >= node.draining_since_ms)
}

/// The task's migrations that were aborted after `since_ms`.
pub(crate) fn failed_since<'a>(
    state: &'a State,
    task: &'a TaskId,
    since_ms: u64,
) -> impl Iterator<Item = &'a Migration> {
    state
        .migrations()
        .values()
        .filter(move |m| m.task == *task && m.phase == MigrationPhase::Aborted)
        .filter(move |m| m.history.last().is_some_and(|end| end.at_ms > since_ms))
}
