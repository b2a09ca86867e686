//! The migration queue, which enforces the limits on concurrent migrations per node and per link (pair of
//! nodes). Migrations that share a node or link start in request order, so that none starves. A migration
//! that waits only for its link doesn't block other migrations from using its nodes.

use super::{Plan, PlannerConfig};
use crate::command::Op;
use crate::migration_group::{self, LimitScope};
use crate::state::State;
use dray_model::ids::MigrationId;
use dray_model::{Migration, MigrationPhase};
use std::collections::BTreeSet;

pub(super) fn plan_admissions(state: &State, config: &PlannerConfig, plan: &mut Plan) {
    let mut busy = migration_group::in_progress(state);
    // Nodes and links that an earlier migration is queued for.
    let mut waited_for: BTreeSet<LimitScope<'_>> = BTreeSet::new();
    for members in waiting(state) {
        let Some(first) = members.first() else { continue };
        if let Some(failure) = blocker(state, &members) {
            plan.push(Op::AbortMigration { id: first.id, failure }, "the migration can no longer start");
            continue;
        }
        let sites = migration_group::limit_scopes(members.iter().copied());
        let full = |site: &LimitScope<'_>| {
            waited_for.contains(site) || busy.get(site).copied().unwrap_or(0) >= config.limit(*site)
        };
        let lacks: Vec<LimitScope<'_>> = sites.iter().copied().filter(full).collect();
        if !lacks.is_empty() {
            let links_only = lacks.into_iter().all(LimitScope::is_link);
            waited_for.extend(sites.into_iter().filter(|site| !links_only || site.is_link()));
            continue;
        }
        plan.push(reserve_op(first.id, &sites, config), "next in the migration queue");
        sites.into_iter().for_each(|site| *busy.entry(site).or_insert(0) += 1);
    }
}

fn reserve_op(id: MigrationId, sites: &BTreeSet<LimitScope<'_>>, config: &PlannerConfig) -> Op {
    let node = |site: &LimitScope<'_>| match site {
        LimitScope::Node(node) => Some(((*node).clone(), config.limit(*site))),
        LimitScope::Link(..) => None,
    };
    let limits = sites.iter().filter_map(node).collect();
    Op::ReserveMigration { id, limits, link_limit: config.migrations_per_link }
}

fn waiting(state: &State) -> impl Iterator<Item = Vec<&Migration>> {
    let waits = |members: &Vec<&Migration>| members.iter().all(|m| m.phase == MigrationPhase::Requested);
    migration_group::undecided(state).into_iter().filter(waits)
}

/// Returns the reason why a queued migration group can no longer start, if any.
fn blocker(state: &State, members: &[&Migration]) -> Option<String> {
    let closed = |m: &&&Migration| state.node(&m.target).is_none_or(|node| !node.is_schedulable());
    let closed = members.iter().find(closed)?;
    Some(format!("{} no longer accepts tasks", closed.target))
}
