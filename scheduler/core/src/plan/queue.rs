//! The migration queue, which enforces the limits on concurrent migrations per node and per link
//! (pair of nodes). Drains go first, namespaces take turns, and each one's migrations start in
//! request order. A migration that waits only for its link doesn't block other migrations from
//! using its nodes.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::MigrationId;
use dray_model::{Migration, MigrationPhase};

use super::{Plan, PlanStep, PlannerConfig};
use crate::apply::apply;
use crate::command::{Command, Op};
use crate::migration_group::{self, Lane, LimitScope};
use crate::state::State;

/// Starts the queued migrations whose nodes and links are below their limits, and aborts those that
/// can no longer start. A *lane* is the queue of one namespace's drains, or of its other
/// migrations. A *scope* is a node or a link.
pub(super) fn plan_admissions(state: &State, now_ms: u64, config: &PlannerConfig, plan: &mut Plan) {
    // How many migrations are in progress in each scope. The counts are per lane, because a lane
    // ignores those that it overtakes: a drain overtakes users' migrations, and a namespace the
    // slow migrations of other namespaces.
    let mut in_progress_by_lane = BTreeMap::new();
    // How many migrations this call has started in each scope. They count for every lane.
    let mut admitted: BTreeMap<LimitScope<'_>, u32> = BTreeMap::new();

    // The scopes for which an earlier migration of the lane is waiting. Later migrations of that
    // lane may not use them, so that each lane starts its migrations in request order.
    let mut waited_for_by_lane: BTreeMap<Lane<'_>, BTreeSet<LimitScope<'_>>> = BTreeMap::new();

    // The members of a group start together. A single migration is a group of one.
    for members in queued_groups(state) {
        let Some(first) = members.first() else { continue };
        if let Some(failure) = reason_to_abort(state, &members) {
            plan.push(
                Op::AbortMigration { id: first.id, failure },
                "the migration can no longer start",
            );
            continue;
        }

        let lane = Lane::of(first);
        let in_progress = in_progress_by_lane
            .entry(lane)
            .or_insert_with(|| migration_group::count_by_scope(state, lane, now_ms));
        let waited_for = waited_for_by_lane.entry(lane).or_default();
        let scopes = migration_group::limit_scopes(members.iter().copied());

        let mut unavailable = Vec::new();
        for &scope in &scopes {
            let running =
                in_progress.get(&scope).unwrap_or(&0) + admitted.get(&scope).unwrap_or(&0);
            if waited_for.contains(&scope) || running >= config.limit(state, scope) {
                unavailable.push(scope);
            }
        }

        // A migration that waits keeps its place in the lane. If it only waits for a link, it
        // doesn't hold up the other links of its nodes.
        if !unavailable.is_empty() {
            let waits_for_node = unavailable.iter().any(|scope| !scope.is_link());
            waited_for.extend(scopes.into_iter().filter(|scope| waits_for_node || scope.is_link()));
            continue;
        }

        plan.push(reserve_op(state, first.id, &scopes, config), "next in the migration queue");
        for scope in scopes {
            *admitted.entry(scope).or_insert(0) += 1;
        }
    }
}

/// If `steps` only request migrations, returns those that start them, so that a drain needs one log
/// entry for both. If another request comes first and takes an ID, `apply` still checks the limits.
pub fn admissions_after(
    steps: &[PlanStep],
    state: &State,
    config: &PlannerConfig,
) -> Vec<PlanStep> {
    if steps.is_empty() || !steps.iter().all(|step| matches!(step.op, Op::CreateMigration { .. })) {
        return Vec::new();
    }

    let mut projected = state.clone();
    let requests = Op::Batch { steps: steps.iter().map(|step| step.op.clone()).collect() };
    apply(&mut projected, state.applied() + 1, &Command::new(state.clock_ms(), requests));

    let mut plan = Plan { steps_max: config.steps_max, ..Plan::default() };
    plan_admissions(&projected, state.clock_ms(), config, &mut plan);
    plan.steps.retain(|step| matches!(step.op, Op::ReserveMigration { .. }));
    plan.steps
}

fn reserve_op(
    state: &State,
    id: MigrationId,
    scopes: &BTreeSet<LimitScope<'_>>,
    config: &PlannerConfig,
) -> Op {
    let mut limits = BTreeMap::new();
    for &scope in scopes {
        if let LimitScope::Node(node) = scope {
            limits.insert(node.clone(), config.limit(state, scope));
        }
    }

    Op::ReserveMigration { id, limits, link_limit: config.migrations_per_link }
}

/// Returns the queued migration groups, in the order in which they get their turn.
fn queued_groups(state: &State) -> impl Iterator<Item = Vec<&Migration>> {
    let mut lengths: BTreeMap<Lane<'_>, usize> = BTreeMap::new();
    let mut queue = BTreeMap::new();
    for members in migration_group::undecided(state) {
        let lane = Lane::of(members[0]);
        let position = lengths.entry(lane).or_default();
        *position += 1;

        if members.iter().all(|member| member.phase == MigrationPhase::Requested) {
            queue.insert((!lane.is_drain, *position, members[0].id), members);
        }
    }

    queue.into_values()
}

/// Returns the reason why a queued migration group can no longer start, if any.
fn reason_to_abort(state: &State, members: &[&Migration]) -> Option<String> {
    let closed = |m: &&&Migration| state.node(&m.target).is_none_or(|node| !node.is_schedulable());
    let closed = members.iter().find(closed)?;
    Some(format!("{} no longer accepts tasks", closed.target))
}
