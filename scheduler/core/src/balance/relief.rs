//! Relieves CPU and memory contention: repeatedly plans the best migration off the most contended
//! node, as long as the reduction in contention cost exceeds the migration's own cost.
//!
//! A node's *contention cost* and a migration's own cost, its *price*, are both in cores of unmet
//! demand. *Relief* is the reduction on the source, and *gain* is what remains of it after the
//! price and the added contention on the target.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;

use dray_model::balancer::BalancerMode;
use dray_model::usage::millis;
use dray_model::{CpuMillis, MigrationReason, Node, NodeName, Task};

use super::planner::Planner;
use crate::load::{Demand, NodeLoad};
use crate::place::{Constraints, Horizon, mebibytes};

/// Number of a node's tasks considered for migration. Each is compared against
/// [`TARGET_BATCH_SIZE`] nodes at a time, least loaded first. Both are judgments: larger values
/// find better pairs, but use up a round's search budget sooner.
const CANDIDATE_TASKS: usize = 12;
/// Number of further tasks considered for migration, from those that would help the least. A third
/// of [`CANDIDATE_TASKS`], since they are the fallback for larger tasks that fit nowhere.
const SMALL_CANDIDATE_TASKS: usize = 4;
/// Number of targets that are compared at a time. [`CANDIDATE_TASKS`] gives the trade-off.
const TARGET_BATCH_SIZE: usize = 16;
/// Maximum number of migration target nodes searched when placement rules or resource reservations
/// exclude the least loaded ones. More would find rarer targets, but let one node use up the search
/// budget.
const TARGETS_MAX: usize = 512;
/// Maximum number of contended nodes that one balancing round tries to relieve. More would share
/// the same search budget, and the rest get later rounds.
const SOURCES_MAX: usize = 64;
/// Minimum usage history that a task needs before it is migrated for CPU, because startup inflates
/// CPU usage. This is three usage reports.
const MEASURED_MIN_MS: u64 = 30_000;

/// A task whose migration would lower its node's contention cost by more than the migration itself
/// costs.
struct Candidate<'a> {
    task: &'a Task,
    demand: Demand,
    /// Reduction in contention cost on the source node, minus the cost of the migration itself.
    net_relief: f32,
    constraints: Constraints,
}

/// A migration that would lower the total contention cost by more than it costs itself.
struct GainfulMigration<'a, 'c> {
    gain: f32,
    candidate: &'c Candidate<'a>,
    target: &'a Node,
    target_load: NodeLoad,
}

/// Why a task doesn't migrate to a node that can run it, whatever that would gain.
#[derive(Debug, Clone, Copy)]
enum TargetObjection {
    MemoryShortage,
    SoftRules,
    /// See [`Planner::is_eligible_target`].
    NotAccepted,
}

impl fmt::Display for TargetObjection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MemoryShortage => "migrating there would leave it short of memory",
            Self::SoftRules => {
                "migrating there would worsen the workload's spread or node affinity"
            }
            Self::NotAccepted => {
                "it can't receive a pre-copy, or migrations to it have just failed"
            }
        })
    }
}

/// What migrating a task would gain and cost, in cores of unmet demand.
#[derive(Debug, Clone, PartialEq)]
pub struct Tradeoff {
    /// `None` if the tradeoff covers only the task's own node.
    pub target: Option<NodeName>,
    /// By how much the contention cost of the task's node would fall.
    pub relief: f32,
    /// By how much the contention cost of the target would rise.
    pub target_cost: f32,
    /// The cost of the migration itself.
    pub price: f32,
}

pub(super) fn relieve(planner: &mut Planner<'_>) {
    let state = planner.state;
    let sources = contended(planner);
    if sources.is_empty() {
        return;
    }

    let consolidates = state.balancer().mode == BalancerMode::Consolidate;
    let mut targets: Vec<&Node> = state
        .nodes()
        .values()
        .filter(|node| node.is_schedulable())
        .filter(|node| !consolidates || planner.snapshot.is_in_use(&node.name))
        .collect();
    targets.sort_by_cached_key(|node| {
        planner.snapshot.load(&node.name).map_or(u64::MAX, NodeLoad::utilization_permille)
    });

    relieve_onto(planner, &sources, &targets);
}

/// Returns up to [`SOURCES_MAX`] nodes whose contention could justify a migration, those short of
/// memory first.
pub(super) fn contended<'a>(planner: &Planner<'a>) -> Vec<&'a Node> {
    let nodes = planner
        .state
        .nodes()
        .values()
        .filter(|node| !node.draining && is_contended(planner, node))
        .collect();

    let mut nodes = planner.rotated_if_longer_than(nodes, SOURCES_MAX);
    nodes.sort_by_key(|node| {
        !planner.snapshot.load(&node.name).is_some_and(NodeLoad::is_short_of_memory)
    });
    nodes.truncate(SOURCES_MAX);

    nodes
}

fn is_contended(planner: &Planner<'_>, node: &Node) -> bool {
    let Some(load) = planner.snapshot.load(&node.name) else { return false };

    if planner.in_quiet_hours {
        load.is_short_of_memory()
    } else {
        load.cost() > planner.min_price(load.cores)
    }
}

/// Plans migrations from the contended nodes `sources` to `targets`. Returns the total reduction in
/// contention cost, minus the cost of the migrations.
pub(super) fn relieve_onto<'a>(
    planner: &mut Planner<'a>,
    sources: &[&'a Node],
    targets: &[&'a Node],
) -> f32 {
    // The most contended node comes first and, on a tie, the earlier one.
    let mut queue = BinaryHeap::new();
    for (index, source) in sources.iter().enumerate() {
        queue.push((ordered_cost(planner, source), Reverse(index)));
    }

    let mut gained = 0.0;
    while !planner.is_out_of_budget()
        && let Some((_, Reverse(index))) = queue.pop()
    {
        let source = sources[index];
        if let Some(gain) = relieve_once(planner, source, targets) {
            gained += gain;
            // The node may still be contended, so it gets another turn at its lower cost.
            queue.push((ordered_cost(planner, source), Reverse(index)));
        }
    }

    gained
}

/// Returns a node's contention cost as a sort key. Costs are never negative, so their bit patterns
/// sort like their values.
fn ordered_cost(planner: &Planner<'_>, node: &Node) -> Option<u32> {
    planner.snapshot.load(&node.name).map(|load| load.cost().to_bits())
}

/// Plans the most gainful migration from `source`, and returns its gain. If there is none, records
/// why for each task that should leave.
fn relieve_once<'a>(
    planner: &mut Planner<'a>,
    source: &'a Node,
    targets: &[&'a Node],
) -> Option<f32> {
    if !planner.is_below_migration_limit(&source.name) {
        return None;
    }

    let load = *planner.snapshot.load(&source.name)?;
    let candidates = candidates(planner, source, &load);
    if candidates.is_empty() {
        return None;
    }

    let Some(best) = search_migration(planner, source, &load, &candidates, targets) else {
        for candidate in &candidates {
            planner.record_blocked(candidate.task, |planner| {
                explain_no_relief(planner, candidate.task, &candidate.constraints, source)
            });
        }
        return None;
    };

    let reason = MigrationReason::Contention { detail: describe_contention(source, &load, &best) };
    let is_planned = planner.migrate(best.candidate.task, &best.target.name, reason);
    if is_planned { Some(best.gain) } else { None }
}

/// Searches `targets` in batches, and returns the most gainful migration of the first batch that
/// has an admissible one. A large cluster thus isn't searched in full.
fn search_migration<'a, 'c>(
    planner: &mut Planner<'a>,
    source: &Node,
    source_load: &NodeLoad,
    candidates: &'c [Candidate<'a>],
    targets: &[&'a Node],
) -> Option<GainfulMigration<'a, 'c>> {
    let targets: Vec<&Node> = targets
        .iter()
        .copied()
        .filter(|node| node.name != source.name && planner.is_below_migration_limit(&node.name))
        .take(TARGETS_MAX)
        .collect();

    for batch in targets.chunks(TARGET_BATCH_SIZE) {
        let migrations = gainful_migrations_best_first(planner, source_load, candidates, batch);
        // The budget is in examined nodes. Each migration to check counts as a quarter of a node.
        planner.spend_search_budget(TARGET_BATCH_SIZE + migrations.len() / 4);

        for migration in migrations {
            if is_admissible(planner, source, &migration) {
                return Some(migration);
            }
        }
        if planner.is_out_of_budget() {
            break;
        }
    }

    None
}

/// Returns the migratable tasks to consider for relieving `source`: those whose departure would
/// help the most, and a few that would help the least.
fn candidates<'a>(planner: &mut Planner<'a>, source: &Node, load: &NodeLoad) -> Vec<Candidate<'a>> {
    let mut helping = helpful_departures(planner, source, load);

    // The list starts with the largest net relief. Those tasks may be too large for every target,
    // so reverse the rest of the list, to consider the smallest tasks next.
    if let Some(rest) = helping.get_mut(CANDIDATE_TASKS..) {
        rest.reverse();
    }

    let mut candidates = Vec::new();
    for (task, demand, net_relief) in helping {
        match planner.check_migratable(task) {
            Ok(constraints) => candidates.push(Candidate { task, demand, net_relief, constraints }),
            Err(why) => planner.record_blocked(task, |_| why),
        }
        if candidates.len() == CANDIDATE_TASKS + SMALL_CANDIDATE_TASKS {
            break;
        }
    }

    candidates
}

/// Returns the tasks whose departure would bring more relief than its price, each with its demand
/// and the relief net of the price. The largest net relief comes first.
fn helpful_departures<'a>(
    planner: &Planner<'a>,
    source: &Node,
    load: &NodeLoad,
) -> Vec<(&'a Task, Demand, f32)> {
    let mut helping = Vec::new();
    for task in planner.state.tasks_on(&source.name) {
        // Skip a task that the plan already migrates or preempts.
        if planner.displaced.contains(&task.id) {
            continue;
        }
        let Some(measured) = planner.snapshot.loads().task(&task.id) else { continue };

        // Startup inflates a task's CPU usage, but a memory shortage can't wait for more metrics.
        let trusts_metrics = measured.span_ms >= MEASURED_MIN_MS || load.is_short_of_memory();
        let relief = load.cost() - load.without(&measured.demand).cost();
        let net_relief = relief - planner.price(task, load.cores);
        if trusts_metrics && net_relief > 0.0 {
            helping.push((task, measured.demand, net_relief));
        }
    }

    helping.sort_by(|(_, _, one), (_, _, other)| other.total_cmp(one));
    helping
}

/// Returns the migrations of `candidates` to `targets` that would gain something, best first.
fn gainful_migrations_best_first<'a, 'c>(
    planner: &Planner<'a>,
    source_load: &NodeLoad,
    candidates: &'c [Candidate<'a>],
    targets: &[&'a Node],
) -> Vec<GainfulMigration<'a, 'c>> {
    let mut migrations = Vec::new();
    for &target in targets {
        let Some(&target_load) = planner.snapshot.load(&target.name) else { continue };
        if !accepts_load(&target_load, source_load) {
            continue;
        }

        for candidate in candidates {
            // `net_relief` doesn't account for copying volumes, whose price depends on the target.
            let added_cost = target_load.added_cost(&candidate.demand, source_load);
            let volume_price =
                planner.volume_price(&candidate.constraints, &target.name, source_load.cores);
            let gain = candidate.net_relief - added_cost - volume_price;
            if gain > 0.0 {
                migrations.push(GainfulMigration { gain, candidate, target, target_load });
            }
        }
    }

    // All targets that stay uncontended yield the same gain. Prefer the emptiest, in case the
    // task's demand is underestimated. Gains are positive, so their bits sort like their values.
    migrations.sort_by_cached_key(|migration| {
        (Reverse(migration.gain.to_bits()), migration.target_load.utilization_permille())
    });

    migrations
}

/// Whether the node `target` may take load from the node `source`. The real demand on a node with
/// saturated CPUs is unknown, so it is a target only to relieve a memory shortage.
fn accepts_load(target: &NodeLoad, source: &NodeLoad) -> bool {
    !target.is_saturated || source.is_short_of_memory()
}

/// Whether the task may migrate to the target. Required placement rules always apply. Preferences,
/// such as spread, also outrank load, unless the source node is short of memory and risks an OOM
/// kill.
fn is_admissible(
    planner: &Planner<'_>,
    source: &Node,
    migration: &GainfulMigration<'_, '_>,
) -> bool {
    let constraints = &migration.candidate.constraints;

    objection(planner, constraints, source, migration.target).is_none()
        && constraints.check(&planner.snapshot, migration.target, Horizon::Now).is_ok()
}

/// Returns why a task must not relieve `source` by migrating to `target`. Placement rules and
/// spread outrank load, unless the source node risks an OOM kill.
fn objection(
    planner: &Planner<'_>,
    constraints: &Constraints,
    source: &Node,
    target: &Node,
) -> Option<TargetObjection> {
    let snapshot = &planner.snapshot;
    let is_urgent = snapshot.load(&source.name).is_some_and(NodeLoad::is_short_of_memory);
    // Relieving CPU must not cause a memory shortage: relieving that could break a rule, and the
    // balancer would cycle.
    let causes_shortage = snapshot
        .load(&target.name)
        .is_some_and(|load| load.with(&constraints.demand).is_short_of_memory());

    if !is_urgent && causes_shortage {
        Some(TargetObjection::MemoryShortage)
    } else if !is_urgent && constraints.worsens_soft_rules(snapshot, source, target) {
        Some(TargetObjection::SoftRules)
    } else if !planner.is_eligible_target(constraints, target) {
        Some(TargetObjection::NotAccepted)
    } else {
        None
    }
}

/// Describes, for the user, the contention that a migration relieves: memory if that causes more
/// than half of the source's contention cost, and otherwise CPU.
fn describe_contention(
    source: &Node,
    load: &NodeLoad,
    migration: &GainfulMigration<'_, '_>,
) -> String {
    let source = &source.name;
    let target = &migration.target.name;
    let target_load = &migration.target_load;
    let task_demand = &migration.candidate.demand;

    // With unlimited memory, only the CPU's part of the cost remains.
    let cpu_only = NodeLoad { memory_bytes: f32::INFINITY, ..*load };
    if cpu_only.cost() < load.cost() / 2.0 {
        let here = percent(load.memory_share());
        let there = percent(target_load.memory_share());
        let used = mebibytes(task_demand.memory_bytes);
        return format!(
            "memory: {source} is projected at {here}, {target} at {there}, the task at {used}"
        );
    }

    // Quote the newest sample, at index 0, if the node is contended right now, and else the peak.
    let (sample, tense) = if load.current_cpu_cost() > 0.0 {
        (0, "is at")
    } else {
        (peak_sample(&load.demand), "peaks at")
    };
    let share = |load: &NodeLoad| percent(load.demand.cpu[sample] / load.cores);

    format!(
        "CPU: {source} {tense} {}, {target} at {}, the task needs {}",
        share(load),
        share(target_load),
        cores(task_demand.cpu[sample])
    )
}

/// Returns the index of the most recent sample with the highest CPU demand.
fn peak_sample(demand: &Demand) -> usize {
    let oldest_first = (0..demand.cpu.len()).rev();
    oldest_first.max_by(|a, b| demand.cpu[*a].total_cmp(&demand.cpu[*b])).unwrap_or(0)
}

/// Explains, with the costs involved, why a migratable task isn't migrated to relieve its node.
pub(super) fn explain_no_relief(
    planner: &mut Planner<'_>,
    task: &Task,
    constraints: &Constraints,
    source: &Node,
) -> String {
    let name = &source.name;
    // This is the projected load, which includes the migrations that are already planned.
    let Some(load) = planner.snapshot.load(name).copied() else {
        return format!("{name} has reported no recent metrics");
    };

    if load.cost() <= planner.min_price(load.cores) {
        let measured_load = planner.snapshot.loads().nodes.get(name);
        let when = if measured_load == Some(&load) { "" } else { " after the planned migrations" };
        return format!("{name} has too little contention to justify a migration{when}");
    }

    // During the balancer's quiet hours, only a memory shortage causes migrations.
    if planner.in_quiet_hours && !load.is_short_of_memory() {
        return "CPU contention causes no migrations at the moment".into();
    }

    // First weigh the migration without a target. If the relief on the source doesn't even cover
    // the price, no target can make the migration worthwhile.
    let Tradeoff { relief, price, .. } = weigh(planner, task, constraints, &load, None);
    if relief <= price {
        return format!(
            "migrating would lower contention on {name} by only {}, and the migration costs {}",
            cores(relief),
            cores(price)
        );
    }

    explain_best_target(planner, task, constraints, source, &load)
}

/// Explains why a task that is worth migrating off `source` doesn't go to the best target node.
fn explain_best_target(
    planner: &mut Planner<'_>,
    task: &Task,
    constraints: &Constraints,
    source: &Node,
    source_load: &NodeLoad,
) -> String {
    let (best, best_load) = match best_target(planner, constraints, source_load) {
        Ok(found) => found,
        Err(why) => return why,
    };

    let name = &source.name;
    let target = &best.name;
    let Tradeoff { relief, target_cost, price, .. } =
        weigh(planner, task, constraints, source_load, Some(target));

    if !accepts_load(&best_load, source_load) {
        format!("the best target node, {target}, is also saturated")
    } else if relief - target_cost <= price {
        format!(
            "migrating would lower contention on {name} by {}, but raise it on {target}, the best \
             target node, by {}; the migration costs {}",
            cores(relief),
            cores(target_cost),
            cores(price)
        )
    } else if let Some(why) = objection(planner, constraints, source, best) {
        format!("{target} has capacity, but {why}")
    } else {
        format!(
            "{target} has capacity; the task will migrate once it has enough metrics and both \
             nodes are below their migration limit"
        )
    }
}

/// Returns the node, and its load, whose contention cost a task would raise the least.
///
/// # Errors
/// A user-facing reason why there is no such node.
pub(super) fn best_target<'a>(
    planner: &mut Planner<'a>,
    constraints: &Constraints,
    source: &NodeLoad,
) -> Result<(&'a Node, NodeLoad), String> {
    let ranking = planner.rank(constraints.clone());
    let added = |load: &NodeLoad| load.added_cost(&constraints.demand, source);

    ranking
        .nodes()
        .filter_map(|node| Some((node, *planner.snapshot.load(&node.name)?)))
        .min_by(|(_, one), (_, other)| added(one).total_cmp(&added(other)))
        .ok_or_else(|| format!("no other node with recent metrics can run it: {}", ranking.tally()))
}

/// Computes what a task's migration from a node with the load `source` would gain and cost.
pub(super) fn weigh(
    planner: &Planner<'_>,
    task: &Task,
    constraints: &Constraints,
    source: &NodeLoad,
    target: Option<&NodeName>,
) -> Tradeoff {
    let demand = &constraints.demand;
    let target_load = target.and_then(|name| planner.snapshot.load(name));
    let volume_price =
        target.map_or(0.0, |name| planner.volume_price(constraints, name, source.cores));

    Tradeoff {
        target: target.cloned(),
        relief: source.cost() - source.without(demand).cost(),
        target_cost: target_load.map_or(0.0, |load| load.added_cost(demand, source)),
        price: planner.price(task, source.cores) + volume_price,
    }
}

pub(super) fn percent(share: f32) -> String {
    format!("{:.0}%", share.max(0.0) * 100.0)
}

pub(super) fn cores(cores: f32) -> String {
    format!("{} CPU", CpuMillis(millis(cores)))
}
