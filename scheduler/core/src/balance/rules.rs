//! Enforces placement rules for running tasks. When a change to labels, taints, nodes or other
//! tasks violates a rule, a migration restores it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dray_model::balancer::BalancerMode;
use dray_model::spec::WorkloadKind;
use dray_model::{MigrationReason, Node, Task, TaskPhase, Template, Workload, WorkloadName};

use super::planner::{Planner, is_misplaced};
use crate::load::COST_KNEE;
use crate::place::{Constraints, Ranking, SoftRuleScore, TaskRequirements};
use crate::refusal::PlacementBlocker;
use crate::state::State;

/// Number of recent migrations at which a task is no longer migrated for a soft placement rule,
/// such as a preferred node or spread.
const RECENT_MIGRATIONS_MAX: f32 = 2.5;

pub(super) fn restore_hard_rules(planner: &mut Planner<'_>) {
    let state = planner.state;
    let has_taints = state.nodes().values().any(|node| !node.taints.is_empty());
    let has_rules = |workload: &&Workload| {
        let Template { node_selector, affinity, topology_spread, .. } = &workload.spec.template;
        has_taints
            || !node_selector.is_empty()
            || !dray_model::is_default(affinity)
            || topology_spread.iter().any(|rule| rule.strict)
    };
    let mut workloads = planner.rotated(migratable(state).filter(has_rules).collect(), 8);

    // When two tasks must be separated, the one with the lower priority migrates.
    workloads.sort_by_key(|workload| workload.spec.priority);
    for workload in workloads {
        let template = &workload.spec.template;
        let has_neighbors =
            template.affinity.names_workloads() || !template.topology_spread.is_empty();
        let suspects =
            running(state, workload).filter(|(task, _)| has_neighbors || is_misplaced(state, task));

        for (task, node) in planner.rotated(suspects.collect(), 64) {
            if planner.is_done() {
                return;
            }
            if let Err(broken) = check_current_node(planner, task, node) {
                restore(planner, task, node, &broken);
            }
        }
    }
}

fn migratable(state: &State) -> impl Iterator<Item = &Workload> {
    state
        .workloads()
        .values()
        .map(|workload| &**workload)
        .filter(|workload| workload.spec.kind != WorkloadKind::Daemon)
}

fn running<'a>(
    state: &'a State,
    workload: &Workload,
) -> impl Iterator<Item = (&'a Task, &'a Node)> + use<'a> {
    let tasks = state
        .tasks_of(&workload.name)
        .filter(|task| task.observed.phase == TaskPhase::Running && task.migration.is_none());
    tasks.filter_map(|task| Some((task, state.node_of(task).filter(|node| !node.draining)?)))
}

/// Checks that a task's current node meets its hard placement rules.
pub(super) fn check_current_node(
    planner: &mut Planner<'_>,
    task: &Task,
    node: &Node,
) -> Result<(), PlacementBlocker> {
    let Some(template) = planner.state.template_of(task) else { return Ok(()) };
    let needs = TaskRequirements {
        source_node: task.node.clone(),
        ..TaskRequirements::of_template(template)
    };
    let constraints = Constraints::new(&planner.snapshot, &task.id.workload, needs);
    planner.spend(if constraints.has_domains() { planner.state.nodes().len() } else { 2 });
    constraints.check_current_node(&planner.snapshot, node)
}

/// Migrates a task off a node that violates its rules. If anti-affinity is violated and the task
/// can't migrate, migrates the conflicting tasks instead.
fn restore<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    node: &'a Node,
    broken: &PlacementBlocker,
) {
    if !planner.is_below_migration_limit(&node.name) {
        return;
    }

    let detail =
        format!("placement rule: {} no longer meets the task's rules: {broken}", node.name);
    let Err(why) = evict(planner, task, &MigrationReason::Placement { detail }) else { return };

    planner.record_blocked(task, |_| {
        format!("{} violates the task's placement rules ({broken}), but {why}", node.name)
    });

    if let PlacementBlocker::AntiAffinity { workload } = broken {
        let detail = format!(
            "placement rule: {} can't migrate off {} and has anti-affinity with {workload}",
            task.id, node.name
        );
        let reason = MigrationReason::Placement { detail };
        let avoided = planner
            .state
            .tasks_on(&node.name)
            .filter(|other| other.id.workload == *workload && other.id != task.id);

        // Ignore conflicting tasks that can't migrate either; the violation was reported above.
        for other in avoided {
            let _ = evict(planner, other, &reason);
        }
    }
}

/// Migrates a task to the best other node.
///
/// # Errors
/// A user-facing reason why the task can't migrate.
pub(super) fn evict<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    reason: &MigrationReason,
) -> Result<(), String> {
    let constraints = planner.check_migratable(task)?;
    let ranking = planner.rank(constraints);
    let target = ranking.nodes().find(|node| planner.accepts(&ranking.constraints, node));
    let target = target.ok_or_else(|| format!("no other node can run it: {}", ranking.tally()))?;
    let is_planned = planner.migrate(task, &target.name, reason.clone());
    is_planned.then_some(()).ok_or_else(|| "the plan has reached its migration limit".into())
}

/// Migrates tasks to preferred nodes and improves their spread. This is how a new node receives
/// tasks in a cluster without contention.
pub(super) fn improve_soft_rules(planner: &mut Planner<'_>) {
    let state = planner.state;
    let counts = state.nodes().keys().flat_map(|node| &state.usage(node).workloads);
    let crowded: BTreeSet<&WorkloadName> =
        counts.filter(|(_, count)| **count > 1).map(|(name, _)| name).collect();
    let may_improve = |workload: &&Workload| {
        has_soft_rules(&workload.spec.template) || crowded.contains(&workload.name)
    };
    for workload in planner.rotated(migratable(state).filter(may_improve).collect(), 2) {
        while !planner.is_done() && improve(planner, workload) {}
    }
}

fn has_soft_rules(template: &Template) -> bool {
    template.affinity.preferred().next().is_some() || !template.topology_spread.is_empty()
}

/// Plans one migration for a workload, trying its worst-placed tasks first. Returns whether a
/// migration was planned.
fn improve<'a>(planner: &mut Planner<'a>, workload: &'a Workload) -> bool {
    const TRIES: usize = 3;

    let is_calm = |task: &Task| {
        task.migration_history.recent(planner.now_ms) < RECENT_MIGRATIONS_MAX
            && !task.migration_history.is_placed_by_user(planner.now_ms)
            && !planner.touched.contains(&task.id)
    };
    let mut tasks: Vec<_> = running(planner.state, workload)
        .filter(|(task, node)| is_calm(task) && planner.is_below_migration_limit(&node.name))
        .collect();
    planner.spend(tasks.len() / 2);

    let any = Constraints::new(
        &planner.snapshot,
        &workload.name,
        TaskRequirements::of_spec(&workload.spec),
    );

    tasks.sort_by_cached_key(|(task, node)| {
        let backoff_ms = task.migration_history.backoff_ms(planner.now_ms);
        (Reverse(any.fit(&planner.snapshot, node)), backoff_ms, &node.name)
    });
    tasks.dedup_by_key(|(_, node)| &node.name);

    tasks.into_iter().take(TRIES).any(|(task, source)| {
        let Ok(constraints) = planner.check_migratable(task) else { return false };
        let here = constraints.fit(&planner.snapshot, source);
        let is_best = here == SoftRuleScore { unmet_preferences: 0, in_domains: 0, siblings: 0 };
        if is_best || planner.is_done() {
            return false;
        }

        let ranking = planner.rank(constraints);
        let better = better_node(planner, &ranking, here);
        better.is_some_and(|(target, there)| {
            let detail = reason(workload, (source, here), (target, there));
            planner.migrate(task, &target.name, MigrationReason::Placement { detail })
        })
    })
}

/// Finds a node that meets the task's soft placement rules (preferred nodes and spread) better than
/// its current one. User-defined rules outrank load, but the default spread across nodes never
/// selects a contended node.
fn better_node<'a>(
    planner: &Planner<'a>,
    ranking: &Ranking<'a>,
    here: SoftRuleScore,
) -> Option<(&'a Node, SoftRuleScore)> {
    let snapshot = &planner.snapshot;
    let constraints = &ranking.constraints;
    let consolidates = planner.state.balancer().mode == BalancerMode::Consolidate;
    let is_better = |(node, there): &(&Node, SoftRuleScore)| {
        let after = snapshot.load(&node.name).map(|load| load.with(&constraints.demand));
        let is_calm = after.is_none_or(|load| {
            !load.is_saturated
                && load.current_cpu_cost() == 0.0
                && load.cost() < planner.min_price(load.cores)
        });

        let is_wanted = !consolidates || (there.siblings == 0 && snapshot.is_in_use(&node.name));
        let meets_rules_better = SoftRuleScore { siblings: here.siblings, ..*there } < here;
        *there < here
            // Stay well below a memory shortage, because relieving one would break the rule again.
            && after.is_none_or(|load| load.memory_share() <= COST_KNEE)
            && (meets_rules_better || (is_calm && is_wanted))
    };

    let usable = ranking.nodes().filter(|node| {
        planner.is_below_migration_limit(&node.name) && planner.accepts(constraints, node)
    });
    usable
        .map(|node| (node, constraints.fit(snapshot, node)))
        .take_while(|(_, there)| there.above_load() <= here.above_load())
        .find(is_better)
}

fn reason(
    workload: &Workload,
    (source, here): (&Node, SoftRuleScore),
    (target, there): (&Node, SoftRuleScore),
) -> String {
    let name = &workload.name;
    let source = &source.name;
    let target = &target.name;
    if there.unmet_preferences < here.unmet_preferences {
        format!("node affinity: {name} prefers {target} to {source}")
    } else if there.in_domains < here.in_domains {
        let keys: Vec<&str> =
            workload.spec.template.topology_spread.iter().map(|rule| rule.key.as_str()).collect();
        format!(
            "topology spread: the {} of {source} has more tasks of {name} than that of {target}",
            keys.join(" and ")
        )
    } else {
        format!(
            "spread: {source} has {} tasks of {name}, {target} has {}",
            here.siblings + 1,
            there.siblings
        )
    }
}
