//! The migration queue. Migrations that share a node or link start in request order, so that none starves. A
//! migration that waits only for its link doesn't block other migrations from using its nodes.

use super::{Config, Plan};
use crate::command::Op;
use crate::moves::{self, Site};
use crate::state::State;
use dray_model::ids::MigrationId;
use dray_model::{Migration, MigrationPhase};
use std::collections::BTreeSet;

pub(super) fn plan_turns(state: &State, config: &Config, plan: &mut Plan) {
    let mut busy = moves::under_way(state);
    // Nodes and links that an earlier migration is queued for.
    let mut waited_for: BTreeSet<Site<'_>> = BTreeSet::new();
    for members in waiting(state) {
        let Some(first) = members.first() else { continue };
        if let Some(failure) = obstacle(state, &members) {
            plan.push(Op::AbortMigration { id: first.id, failure }, "the migration can no longer start");
            continue;
        }
        let sites = moves::sites(members.iter().copied());
        let full = |site: &Site<'_>| {
            waited_for.contains(site) || busy.get(site).copied().unwrap_or(0) >= config.limit(*site)
        };
        let lacks: Vec<Site<'_>> = sites.iter().copied().filter(full).collect();
        if !lacks.is_empty() {
            let links_only = lacks.into_iter().all(Site::is_link);
            waited_for.extend(sites.into_iter().filter(|site| !links_only || site.is_link()));
            continue;
        }
        plan.push(turn(first.id, &sites, config), "next in the migration queue");
        sites.into_iter().for_each(|site| *busy.entry(site).or_insert(0) += 1);
    }
}

fn turn(id: MigrationId, sites: &BTreeSet<Site<'_>>, config: &Config) -> Op {
    let node = |site: &Site<'_>| match site {
        Site::Node(node) => Some(((*node).clone(), config.limit(*site))),
        Site::Link(..) => None,
    };
    Op::ReserveMigration {
        id,
        limits: sites.iter().filter_map(node).collect(),
        link_limit: config.moves_per_link,
    }
}

fn waiting(state: &State) -> impl Iterator<Item = Vec<&Migration>> {
    let waits = |members: &Vec<&Migration>| members.iter().all(|m| m.phase == MigrationPhase::Requested);
    moves::undecided(state).into_iter().filter(waits)
}

/// Returns the reason why a queued migration group can no longer start, if any.
fn obstacle(state: &State, members: &[&Migration]) -> Option<String> {
    let closed = |m: &&&Migration| state.node(&m.target).is_none_or(|node| !node.is_open());
    let closed = members.iter().find(closed)?;
    Some(format!("{} no longer accepts tasks", closed.target))
}
