//! Enforces placement rules for running tasks. When a change to labels, taints, nodes or other
//! tasks violates a rule, a migration restores it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dray_model::balancer::BalancerMode;
use dray_model::spec::WorkloadKind;
use dray_model::{MigrationReason, Node, Task, TaskPhase, Template, Workload, WorkloadName};

use super::planner::{Planner, violates_labels_or_taints};
use crate::load::{COST_KNEE, NodeLoad};
use crate::place::{
    Constraints, Horizon, Ranking, SoftRulePenalty, TaskRequirements, affinity_group,
};
use crate::refusal::PlacementBlocker;
use crate::state::State;

/// Number of recent migrations at which a task is no longer migrated for a soft placement rule,
/// such as a preferred node or spread. A judgment, and lower than the planner's limit, so that a
/// task can still migrate for a better reason.
const RECENT_MIGRATIONS_MAX: f32 = 2.5;

/// Plans migrations for the running tasks whose nodes violate their hard placement rules.
pub(super) fn restore_hard_rules(planner: &mut Planner<'_>) {
    // The pass may run out of search budget, so longer lists start at a different item in each
    // round.
    const UNROTATED_WORKLOADS_MAX: usize = 8;
    /// Longer lists of tasks start at a different item in each round. Shorter ones are expected to
    /// fit into the search budget.
    const UNROTATED_TASKS_MAX: usize = 64;

    let state = planner.state;
    let has_taints = state.nodes().values().any(|node| !node.taints.is_empty());
    let workloads = non_daemon_workloads(state)
        .filter(|workload| has_taints || may_have_hard_rules(&workload.spec.template))
        .collect();
    let mut workloads = planner.rotated_if_longer_than(workloads, UNROTATED_WORKLOADS_MAX);

    // When two tasks must be separated, the one with the lower priority migrates.
    workloads.sort_by_key(|workload| workload.spec.priority);

    for workload in workloads {
        let template = &workload.spec.template;
        let depends_on_other_tasks =
            template.affinity.names_workloads() || !template.topology_spread.is_empty();
        // The full check is costly. If only the node matters, a cheap one rules out most tasks.
        let suspects = running_tasks(state, workload)
            .filter(|(task, _)| depends_on_other_tasks || violates_labels_or_taints(state, task))
            .collect();

        for (task, node) in planner.rotated_if_longer_than(suspects, UNROTATED_TASKS_MAX) {
            if planner.is_out_of_budget() {
                return;
            }
            if let Err(violation) = check_current_node(planner, task, node) {
                fix_violation(planner, task, node, &violation);
            }
        }
    }
}

fn may_have_hard_rules(template: &Template) -> bool {
    !template.node_selector.is_empty()
        || !dray_model::is_default(&template.affinity)
        || template.topology_spread.iter().any(|rule| rule.strict)
}

fn non_daemon_workloads(state: &State) -> impl Iterator<Item = &Workload> {
    state
        .workloads()
        .values()
        .map(|workload| &**workload)
        .filter(|workload| workload.spec.kind != WorkloadKind::Daemon)
}

fn running_tasks<'a>(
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
    planner.spend_search_budget(if constraints.has_topology_spread() {
        planner.state.nodes().len()
    } else {
        2
    });
    constraints.check_current_node(&planner.snapshot, node)
}

/// Migrates a task off a node that violates its rules. If anti-affinity is violated and the task
/// can't migrate, migrates the conflicting tasks instead.
fn fix_violation<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    node: &'a Node,
    violation: &PlacementBlocker,
) {
    if !planner.is_below_migration_limit(&node.name) {
        return;
    }

    let detail =
        format!("placement rule: {} no longer meets the task's rules: {violation}", node.name);
    let why = match migrate_away(planner, task, &MigrationReason::Placement { detail }) {
        Ok(()) => return,
        Err(why) => why,
    };

    planner.record_blocked(task, |_| {
        format!("{} violates the task's placement rules ({violation}), but {why}", node.name)
    });

    if let PlacementBlocker::AntiAffinity { workload } = violation {
        let detail = format!(
            "placement rule: {} can't migrate off {} and has anti-affinity with {workload}",
            task.id, node.name
        );
        let reason = MigrationReason::Placement { detail };
        let conflicting = planner
            .state
            .tasks_on(&node.name)
            .filter(|other| other.id.workload == *workload && other.id != task.id);

        // Ignore conflicting tasks that can't migrate either; the violation was reported above.
        for other in conflicting {
            let _ = migrate_away(planner, other, &reason);
        }
    }
}

/// Migrates a task to the best other node, along with the tasks that it can't leave without.
///
/// # Errors
/// A user-facing reason why the task can't migrate.
pub(super) fn migrate_away<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    reason: &MigrationReason,
) -> Result<(), String> {
    let constraints = planner.check_migratable(task)?;
    let ranking = planner.rank(constraints);
    let target =
        ranking.nodes().find(|node| planner.is_eligible_target(&ranking.constraints, node));
    let Some(target) = target else {
        // Only a task whose node no longer suits it, for example because of a taint, takes others
        // along.
        if ranking.constraints.has_partners() && violates_labels_or_taints(planner.state, task) {
            return migrate_affinity_group(planner, task, ranking.constraints, reason);
        }
        return Err(no_target(&ranking));
    };

    let is_planned = planner.migrate(task, &target.name, reason.clone());
    if is_planned { Ok(()) } else { Err("the plan has reached its migration limit".into()) }
}

fn no_target(ranking: &Ranking<'_>) -> String {
    format!("no other node can run it: {}", ranking.tally())
}

/// Migrates a task and its [`affinity_group`] from its node to one other node, or none of them.
fn migrate_affinity_group<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    mut constraints: Constraints,
    reason: &MigrationReason,
) -> Result<(), String> {
    /// Few, because each try copies the planner.
    const TARGETS_TRIED: usize = 8;

    let state = planner.state;
    let neighbors: Vec<&Task> = task
        .node
        .iter()
        .flat_map(|node| state.tasks_on(node))
        .filter(|other| other.observed.phase == TaskPhase::Running)
        .filter(|other| !planner.snapshot.is_leaving(other))
        .collect();
    constraints.waive_partners(&task.id, &neighbors);

    let ranking = planner.rank(constraints);
    let targets = ranking
        .nodes()
        .filter(|node| planner.is_eligible_target(&ranking.constraints, node))
        .collect();
    let targets = planner.rotated_if_longer_than(targets, TARGETS_TRIED);

    let mut why = no_target(&ranking);
    for target in targets.into_iter().take(TARGETS_TRIED) {
        let group = affinity_group(&planner.snapshot, task, &neighbors, &target.name);
        let partners = || group.iter().copied().filter(|member| member.id != task.id);
        let is_planned = planner.attempt(|trial| {
            trial.migrate(task, &target.name, reason.clone())
                && partners().all(|partner| migrate_partner(trial, partner, &group, target))
        });
        if is_planned {
            return Ok(());
        }

        let names: Vec<String> =
            partners().map(|partner| partner.id.workload.to_string()).collect();
        why = format!("{} can't migrate along with it (`affinity.with`)", names.join(" and "));
    }

    Err(why)
}

/// Migrates a task along with the first one of its affinity group. Returns whether that was
/// planned.
fn migrate_partner<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    group: &[&Task],
    target: &'a Node,
) -> bool {
    let Some(first) = group.first() else { return false };
    let Ok(constraints) = planner.check_migratable_in_group(task, group) else { return false };

    let detail = format!("placement rule: it migrates along with {} (`affinity.with`)", first.id);
    constraints.check(&planner.snapshot, target, Horizon::Now).is_ok()
        && planner.is_eligible_target(&constraints, target)
        && planner.migrate(task, &target.name, MigrationReason::Placement { detail })
}

/// Migrates tasks to preferred nodes and improves their spread. This is how a new node receives
/// tasks in a cluster without contention.
pub(super) fn improve_soft_rules(planner: &mut Planner<'_>) {
    let state = planner.state;

    // The workloads with several tasks on one node.
    let mut crowded: BTreeSet<&WorkloadName> = BTreeSet::new();
    for node in state.nodes().keys() {
        for (workload, task_count) in &state.usage(node).workloads {
            if *task_count > 1 {
                crowded.insert(workload);
            }
        }
    }

    let improvable = non_daemon_workloads(state)
        .filter(|one| has_soft_rules(&one.spec.template) || crowded.contains(&one.name))
        .collect();
    for workload in planner.rotated_if_longer_than(improvable, 2) {
        while !planner.is_out_of_budget() && improve_workload(planner, workload) {}
    }
}

fn has_soft_rules(template: &Template) -> bool {
    template.affinity.preferred().next().is_some() || !template.topology_spread.is_empty()
}

/// Plans one migration that makes a workload meet its soft placement rules better, trying its
/// worst-placed tasks first. Returns whether a migration was planned.
fn improve_workload<'a>(planner: &mut Planner<'a>, workload: &'a Workload) -> bool {
    /// Few, because each try searches for a target, and other workloads share the search budget.
    const TRIES: usize = 3;

    let mut tasks: Vec<_> = running_tasks(planner.state, workload)
        .filter(|(task, _)| may_migrate_for_soft_rule(planner, task))
        .filter(|(_, node)| planner.is_below_migration_limit(&node.name))
        .collect();
    // The budget bounds the work of one balancing round, so charge it for scoring these tasks.
    planner.spend_search_budget(tasks.len() / 2);

    let needs = TaskRequirements::of_spec(&workload.spec);
    let constraints = Constraints::new(&planner.snapshot, &workload.name, needs);
    tasks.sort_by_cached_key(|(task, node)| {
        let backoff_ms = task.migration_history.backoff_ms(planner.now_ms);
        let penalty = constraints.soft_rule_penalty(&planner.snapshot, node);
        (Reverse(penalty), backoff_ms, &node.name)
    });

    // Tasks on the same node have the same alternatives, so only the first of each node is tried.
    let mut seen_nodes = BTreeSet::new();
    tasks.retain(|&(_, node)| seen_nodes.insert(&node.name));

    for (task, source) in tasks.into_iter().take(TRIES) {
        if improve_task(planner, workload, task, source) {
            return true;
        }
    }

    false
}

/// Whether a task has been left alone for long enough to migrate for a soft rule.
fn may_migrate_for_soft_rule(planner: &Planner<'_>, task: &Task) -> bool {
    task.migration_history.recent(planner.now_ms) < RECENT_MIGRATIONS_MAX
        && !task.migration_history.is_placed_by_user(planner.now_ms)
        && !planner.displaced.contains(&task.id)
}

/// Returns whether a migration of the task to a better node was planned.
fn improve_task<'a>(
    planner: &mut Planner<'a>,
    workload: &Workload,
    task: &'a Task,
    source: &Node,
) -> bool {
    let Ok(constraints) = planner.check_migratable(task) else { return false };
    let here = constraints.soft_rule_penalty(&planner.snapshot, source);
    let is_best =
        here == SoftRulePenalty { unmet_preferences: 0, siblings_in_domains: 0, siblings: 0 };
    if is_best || planner.is_out_of_budget() {
        return false;
    }

    let ranking = planner.rank(constraints);
    let Some((target, there)) = better_node(planner, &ranking, here) else { return false };

    let detail = describe_improvement(workload, (source, here), (target, there));
    planner.migrate(task, &target.name, MigrationReason::Placement { detail })
}

/// Finds a node that meets the task's soft placement rules (preferred nodes and spread) better than
/// its current one, and returns it with its penalty. `here` is the penalty of the current node, and
/// a lower penalty is better.
///
/// The user's rules justify a move even to a contended node. The default spread, which keeps a
/// workload's tasks on different nodes, only justifies a move to an uncontended one.
fn better_node<'a>(
    planner: &Planner<'a>,
    ranking: &Ranking<'a>,
    here: SoftRulePenalty,
) -> Option<(&'a Node, SoftRulePenalty)> {
    let constraints = &ranking.constraints;

    for node in ranking.nodes() {
        if !planner.is_below_migration_limit(&node.name)
            || !planner.is_eligible_target(constraints, node)
        {
            continue;
        }

        let there = constraints.soft_rule_penalty(&planner.snapshot, node);
        // The ranking is sorted by this part of the penalty first, so once a node is worse in it
        // than the current node, all the remaining ones are too.
        if there.part_ranked_before_load() > here.part_ranked_before_load() {
            break;
        }
        if there >= here {
            continue;
        }

        // Skip a node that the task would bring close to a memory shortage. The balancer would
        // relieve the shortage by migrating a task away, which would break the rule again.
        let load_with_task =
            planner.snapshot.load(&node.name).map(|load| load.with(&constraints.demand));
        let has_spare_memory = load_with_task.is_none_or(|load| load.memory_share() <= COST_KNEE);

        // Compare by the user's rules alone, leaving out the default spread (`siblings`).
        let meets_user_rules_better = (there.unmet_preferences, there.siblings_in_domains)
            < (here.unmet_preferences, here.siblings_in_domains);
        let stays_uncontended = load_with_task.is_none_or(|load| is_uncontended(planner, &load));
        if has_spare_memory
            && (meets_user_rules_better
                || (stays_uncontended && may_spread_to(planner, node, there)))
        {
            return Some((node, there));
        }
    }

    None
}

fn is_uncontended(planner: &Planner<'_>, load: &NodeLoad) -> bool {
    !load.is_saturated
        && load.current_cpu_cost() == 0.0
        && load.cost() < planner.min_price(load.cores)
}

/// While the balancer consolidates, the default spread only selects nodes that are in use anyway
/// and run no other task of the workload.
fn may_spread_to(planner: &Planner<'_>, node: &Node, penalty: SoftRulePenalty) -> bool {
    planner.state.balancer().mode != BalancerMode::Consolidate
        || (penalty.siblings == 0 && planner.snapshot.is_in_use(&node.name))
}

/// Describes, for the user, the most important soft rule that `target` meets better than `source`.
/// Each node comes with its penalty.
fn describe_improvement(
    workload: &Workload,
    (source, here): (&Node, SoftRulePenalty),
    (target, there): (&Node, SoftRulePenalty),
) -> String {
    let name = &workload.name;
    let source = &source.name;
    let target = &target.name;
    if there.unmet_preferences < here.unmet_preferences {
        format!("node affinity: {name} prefers {target} to {source}")
    } else if there.siblings_in_domains < here.siblings_in_domains {
        let keys: Vec<&str> =
            workload.spec.template.topology_spread.iter().map(|rule| rule.key.as_str()).collect();
        format!(
            "topology spread: the {} of {source} has more tasks of {name} than that of {target}",
            keys.join(" and ")
        )
    } else {
        // `siblings` doesn't count the task itself.
        format!(
            "spread: {source} has {} tasks of {name}, {target} has {}",
            here.siblings + 1,
            there.siblings
        )
    }
}
