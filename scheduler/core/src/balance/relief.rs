//! Relieves CPU and memory contention: repeatedly plans the best migration off the most contended
//! node, as long as the reduction in contention cost exceeds the migration's own cost.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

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
const TARGET_BATCH_SIZE: usize = 16;
/// Maximum number of migration target nodes searched when placement rules or resource reservations
/// exclude the least loaded ones.
const TARGETS_MAX: usize = 512;
/// Maximum number of contended nodes that one balancing round tries to relieve.
const SOURCES_MAX: usize = 64;
/// Minimum usage history that a task needs before it is migrated for CPU, because startup inflates
/// CPU usage.
const MEASURED_MIN_MS: u64 = 30_000;

/// A task whose migration would lower its node's contention cost by more than the migration itself
/// costs.
struct Candidate<'a> {
    task: &'a Task,
    demand: Demand,
    /// Reduction in contention cost on the source node, minus the cost of the migration itself.
    relief: f32,
    constraints: Constraints,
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

    let mut nodes = planner.rotated(nodes, SOURCES_MAX);
    nodes.sort_by_key(|node| {
        !planner.snapshot.load(&node.name).is_some_and(NodeLoad::is_short_of_memory)
    });
    nodes.truncate(SOURCES_MAX);

    nodes
}

fn is_contended(planner: &Planner<'_>, node: &Node) -> bool {
    let Some(load) = planner.snapshot.load(&node.name) else { return false };

    if planner.is_quiet {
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
    while !planner.is_done()
        && let Some((_, Reverse(index))) = queue.pop()
    {
        let source = sources[index];
        if let Some(gain) = relieve_once(planner, source, targets) {
            gained += gain;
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

    let targets: Vec<&Node> = targets
        .iter()
        .copied()
        .filter(|node| node.name != source.name && planner.is_below_migration_limit(&node.name))
        .take(TARGETS_MAX)
        .collect();

    // Take the best pair of the first batch that has an admissible one, so that a large cluster
    // isn't searched in full.
    for batch in targets.chunks(TARGET_BATCH_SIZE) {
        let pairs = gainful_pairs(planner, &load, &candidates, batch);
        planner.spend(TARGET_BATCH_SIZE + pairs.len() / 4);

        for (gain, candidate, target) in pairs {
            if !admits(planner, candidate, (source, &load), target) {
                continue;
            }

            // `gainful_pairs` returns only targets whose load is known.
            let target_load = planner.snapshot.load(&target.name)?;
            let detail = reason(source, &load, &candidate.demand, (target, target_load));
            let reason = MigrationReason::Contention { detail };
            let is_planned = planner.migrate(candidate.task, &target.name, reason);
            return if is_planned { Some(gain) } else { None };
        }

        if planner.is_done() {
            break;
        }
    }

    for candidate in &candidates {
        planner.record_blocked(candidate.task, |planner| {
            explain_no_relief(planner, candidate.task, &candidate.constraints, source)
        });
    }

    None
}

/// Returns the migratable tasks whose departure would lower the node's contention cost the most.
fn candidates<'a>(planner: &mut Planner<'a>, source: &Node, load: &NodeLoad) -> Vec<Candidate<'a>> {
    let mut helping = helpful_departures(planner, source, load);

    // Small tasks fit where large ones don't, so after the largest come the smallest.
    if let Some(rest) = helping.get_mut(CANDIDATE_TASKS..) {
        rest.reverse();
    }

    let mut candidates = Vec::new();
    for (task, demand, relief) in helping {
        match planner.check_migratable(task) {
            Ok(constraints) => candidates.push(Candidate { task, demand, relief, constraints }),
            Err(why) => planner.record_blocked(task, |_| why),
        }
        // The four extra places are for tasks from the small end of the list.
        if candidates.len() == CANDIDATE_TASKS + 4 {
            break;
        }
    }

    candidates
}

/// Returns the tasks whose departure would save more than it costs, each with its demand and the
/// net saving. The largest saving comes first.
fn helpful_departures<'a>(
    planner: &Planner<'a>,
    source: &Node,
    load: &NodeLoad,
) -> Vec<(&'a Task, Demand, f32)> {
    let mut helping = Vec::new();
    for task in planner.state.tasks_on(&source.name) {
        if planner.touched.contains(&task.id) {
            continue;
        }
        let Some(measured) = planner.snapshot.loads().task(&task.id) else { continue };

        // Startup inflates a task's CPU usage, but a memory shortage can't wait for more metrics.
        let trusts_metrics = measured.span_ms >= MEASURED_MIN_MS || load.is_short_of_memory();
        let saving = load.cost() - load.without(&measured.demand).cost();
        let relief = saving - planner.price(task, load.cores);
        if trusts_metrics && relief > 0.0 {
            helping.push((task, measured.demand, relief));
        }
    }

    helping.sort_by(|(_, _, one), (_, _, other)| other.total_cmp(one));
    helping
}

/// Returns the (gain, task, target node) combinations whose migration would save more contention
/// cost than it costs itself, best first.
fn gainful_pairs<'a, 'c>(
    planner: &Planner<'a>,
    source: &NodeLoad,
    candidates: &'c [Candidate<'a>],
    targets: &[&'a Node],
) -> Vec<(f32, &'c Candidate<'a>, &'a Node)> {
    let mut pairs = Vec::new();
    for &target in targets {
        let Some(load) =
            planner.snapshot.load(&target.name).filter(|load| accepts_load(load, source))
        else {
            continue;
        };

        let gains = candidates.iter().map(|candidate| {
            let price = planner.volume_price(&candidate.constraints, &target.name, source.cores);
            (
                candidate.relief - load.added_cost(&candidate.demand, source) - price,
                candidate,
                target,
            )
        });
        pairs.extend(gains.filter(|(gain, ..)| *gain > 0.0));
    }

    // All targets that stay uncontended yield the same gain. Prefer the emptiest, in case the
    // task's demand is underestimated. Gains are positive, so their bits sort like their values.
    pairs.sort_by_cached_key(|(gain, _, target)| {
        (
            Reverse(gain.to_bits()),
            planner.snapshot.load(&target.name).map(NodeLoad::utilization_permille),
        )
    });

    pairs
}

/// Whether the node `target` may take load from the node `source`. The real demand on a node with
/// saturated CPUs is unknown, so it is a target only to relieve a memory shortage.
fn accepts_load(target: &NodeLoad, source: &NodeLoad) -> bool {
    !target.is_saturated || source.is_short_of_memory()
}

/// Whether a candidate task may migrate to the node `target`. Placement rules and spread outrank
/// load, unless the source node risks an OOM kill.
fn admits(
    planner: &Planner<'_>,
    one: &Candidate<'_>,
    (source, load): (&Node, &NodeLoad),
    target: &Node,
) -> bool {
    let snapshot = &planner.snapshot;
    let constraints = &one.constraints;

    // Relieving CPU must not cause a memory shortage: relieving that could break a rule, and the
    // balancer would cycle.
    let causes_shortage =
        snapshot.load(&target.name).is_some_and(|load| load.with(&one.demand).is_short_of_memory());
    (load.is_short_of_memory()
        || (!causes_shortage
            && constraints.fit(snapshot, target).above_load()
                <= constraints.fit(snapshot, source).above_load()))
        && constraints.check(snapshot, target, Horizon::Now).is_ok()
        && planner.accepts(constraints, target)
}

/// Describes, for the user, the contention that a migration relieves: memory if that causes more
/// than half of the source's contention cost, and otherwise CPU.
fn reason(
    source: &Node,
    load: &NodeLoad,
    task_demand: &Demand,
    (target, target_load): (&Node, &NodeLoad),
) -> String {
    let source = &source.name;
    let target = &target.name;
    let cpu_only = NodeLoad { memory_bytes: f32::INFINITY, ..*load };
    if cpu_only.cost() < load.cost() / 2.0 {
        let here = percent(load.memory_share());
        let there = percent(target_load.memory_share());
        let used = mebibytes(task_demand.memory_bytes);
        return format!(
            "memory: {source} is projected at {here}, {target} at {there}, the task at {used}"
        );
    }

    // Find the most recent sample with the highest CPU demand.
    let peak = (0..load.demand.cpu.len())
        .rev()
        .max_by(|a, b| load.demand.cpu[*a].total_cmp(&load.demand.cpu[*b]));
    // Quote the newest sample, at index 0, if the node is contended right now, and else the peak.
    let (sample, tense) =
        if load.current_cpu_cost() > 0.0 { (0, "is at") } else { (peak.unwrap_or(0), "peaks at") };
    let share = |load: &NodeLoad| percent(load.demand.cpu[sample] / load.cores);

    format!(
        "CPU: {source} {tense} {}, {target} at {}, the task needs {}",
        share(load),
        share(target_load),
        cores(task_demand.cpu[sample])
    )
}

/// Explains, with the costs involved, why a migratable task isn't migrated to relieve its node.
pub(super) fn explain_no_relief(
    planner: &mut Planner<'_>,
    task: &Task,
    constraints: &Constraints,
    source: &Node,
) -> String {
    let name = &source.name;
    let Some(load) = planner.snapshot.load(name).copied() else {
        return format!("{name} has reported no recent metrics");
    };

    // First come the reasons that hold whatever the target.
    let Tradeoff { relief, price, .. } = weigh(planner, task, constraints, &load, None);
    if load.cost() <= planner.min_price(load.cores) {
        let when = if planner.snapshot.loads().nodes.get(name) == Some(&load) {
            ""
        } else {
            " after the planned migrations"
        };
        return format!("{name} has too little contention to justify a migration{when}");
    }

    if planner.is_quiet && !load.is_short_of_memory() {
        return "CPU contention causes no migrations at the moment".into();
    }

    if relief <= price {
        return format!(
            "migrating would lower contention on {name} by only {}, and the migration costs {}",
            cores(relief),
            cores(price)
        );
    }

    // The task is worth migrating, so the reason lies with the best target.
    let (best, best_load) = match best_target(planner, constraints, &load) {
        Ok(found) => found,
        Err(why) => return why,
    };

    let fit = |node| constraints.fit(&planner.snapshot, node).above_load();
    let target = &best.name;
    let Tradeoff { target_cost, price, .. } =
        weigh(planner, task, constraints, &load, Some(target));
    if !accepts_load(&best_load, &load) {
        format!("the best target node, {target}, is also saturated")
    } else if relief - target_cost <= price {
        format!(
            "migrating would lower contention on {name} by {}, but raise it on {target}, the best \
             target node, by {}; the migration costs {}",
            cores(relief),
            cores(target_cost),
            cores(price)
        )
    } else if fit(best) > fit(source) {
        format!(
            "{target} has capacity, but migrating there would worsen the workload's spread or \
             node affinity"
        )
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
