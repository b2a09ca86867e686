//! Builds the output of `clusterctl why` from the same plan that the balancer acts on.

mod history;

use std::cmp::Reverse;

use dray_model::balancer::BalancerMode;
use dray_model::usage::UsageHistory;
use dray_model::{CpuMillis, MemoryBytes, MigrationReason, Node, Quantities, Task};
use history::placement_history;

use super::assess::{NodeAssessment, TaskAssessment, assess_node, assess_task};
use super::capacity::{PREEMPTION_DELAY_MAX_MS, free_capacity};
use super::planner::Planner;
use super::relief::{cores, explain_no_relief, percent};
use super::rules::{check_current_node, migrate_away};
use super::{RebalanceTrigger, expected_freeze_ms, run_balancer_passes};
use crate::command::PlannedMigration;
use crate::disruption_budget::DisruptionBudgets;
use crate::load::{ClusterLoad, TaskLoad};
use crate::place::mebibytes;
use crate::place::waiting::{self, silent_reason};
use crate::state::State;

/// What `clusterctl why` shows: sentences for people, and their numbers for programs.
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation {
    pub lines: Vec<Line>,
    /// The explained node, or the explained task's. `None` without recent metrics.
    pub node: Option<NodeAssessment>,
    /// The explained task if its node responds, or the explained node's busiest tasks.
    pub tasks: Vec<TaskAssessment>,
}

/// One line of `clusterctl why` output: a one-word topic and its text.
type Line = (&'static str, String);

/// Maximum number of tasks listed when explaining a node. Few, so that the explanation stays
/// readable.
const TASKS_EXPLAINED: usize = 5;
/// Minimum usage history required to recommend resource requests. With less, a task's startup would
/// dominate the recommendation.
const RECOMMENDATION_MIN_MS: u64 = 600_000;

/// Recommends resource requests that cover a task's typical peak usage plus 15%, the margin of
/// Kubernetes' VerticalPodAutoscaler.
pub fn recommended_requests(history: &UsageHistory) -> Option<Quantities> {
    if history.span_ms < RECOMMENDATION_MIN_MS {
        return None;
    }

    Some(Quantities {
        cpu: Some(CpuMillis(with_margin(history.p90_cpu_millis(), 10))),
        memory: Some(MemoryBytes(with_margin(history.peak_bytes, 4 << 20))),
        pids: None,
    })
}

/// Adds 15%, and rounds up to a multiple of `unit`.
fn with_margin(amount: u64, unit: u64) -> u64 {
    let raised = amount.saturating_mul(115) / 100;
    raised.max(1).next_multiple_of(unit)
}

/// Explains a task's placement, and why the balancer will or won't migrate it.
pub fn explain_task(state: &State, loads: &ClusterLoad, task: &Task, now_ms: u64) -> Explanation {
    let mut planner = run_balancer_passes(state, loads, now_ms, RebalanceTrigger::Automatic);
    // A vacant task is waiting to be placed, even if its record still names its last node.
    let node = if state.is_vacant(task) { None } else { state.node_of(task) };
    let assessed = node.and_then(|node| assess_node(&planner, node));

    let mut lines: Vec<Line> = placement_history(state, task);
    let mut tasks = Vec::new();
    match node {
        None => {
            lines.push(("Pending", waiting::reason(state, task)));
            lines.push(("Capacity", capacity_outlook(&planner, loads, task)));
        }
        Some(node) if !node.is_responsive() => {
            lines.push(("Unknown", waiting::reason(state, task)))
        }
        Some(node) => {
            if let Some(TaskLoad { demand, .. }) = loads.task(&task.id) {
                let cpu = cores(demand.current_cores());
                let MemoryBytes(bytes) = mebibytes(demand.memory_bytes);
                let memory_mib = bytes >> 20;
                lines.push(("Usage", format!("{cpu}, {memory_mib} MiB of memory")));
            }

            lines.push(("Node", format!("{}: {}", node.name, describe_load(assessed.as_ref()))));
            lines.extend(failing_probes(state, node));

            lines.push(explain_decision(&mut planner, task, node));
            tasks.push(assess_task(&mut planner, task, node));
        }
    }

    lines.extend(balancer_mode_note(&planner));
    // `lines` are for people. The two assessments have the numbers behind them, for programs.
    Explanation { lines, node: assessed, tasks }
}

/// Says what the balancer will do for a pending task: now, or once the task may preempt others.
/// If it will do nothing, says whether disruption budgets are the reason.
fn capacity_outlook(planner: &Planner<'_>, loads: &ClusterLoad, task: &Task) -> String {
    if let Some(remedy) = remedy(planner, task) {
        return format!("the task will fit once {remedy}");
    }

    let later_ms = planner.now_ms + PREEMPTION_DELAY_MAX_MS;
    let later = run_balancer_passes(planner.state, loads, later_ms, RebalanceTrigger::Automatic);
    if let Some(remedy) = remedy(&later, task) {
        return format!(
            "the task will fit once {remedy}, unless capacity is freed within a minute"
        );
    }

    let mut unlimited = Planner::new(planner.state, loads, later_ms, RebalanceTrigger::Automatic);
    unlimited.budgets = DisruptionBudgets::unlimited(planner.state);
    unlimited.run(free_capacity);
    match remedy(&unlimited, task) {
        Some(remedy) => format!(
            "the task would fit once {remedy}, but a disruption budget (`disruptionBudget`) \
             prevents that"
        ),
        None => "no further migration or preemption would make the task fit".into(),
    }
}

fn failing_probes(state: &State, node: &Node) -> Vec<Line> {
    state
        .faults_of(node)
        .map(|(probe, fault)| ("Failing", format!("{probe}: {}", fault.message)))
        .collect()
}

/// Explains a node's load, and the balancer's decision for each of its busiest tasks.
pub fn explain_node(state: &State, loads: &ClusterLoad, node: &Node, now_ms: u64) -> Explanation {
    let mut planner = run_balancer_passes(state, loads, now_ms, RebalanceTrigger::Automatic);
    let assessed = assess_node(&planner, node);
    let mut lines = vec![("Load", describe_load(assessed.as_ref()))];
    for why in reasons_to_refuse_tasks(node) {
        lines.push(("Closed", format!("accepts no new tasks: {why}")));
    }
    lines.extend(failing_probes(state, node));
    for taint in &node.taints {
        lines.push(("Taint", format!("accepts only tasks that tolerate {taint}")));
    }

    let arriving = planner.plan.migrations.iter().filter(|planned| planned.target == node.name);
    lines.extend(
        arriving.map(|planned| ("Incoming", format!("{}; {}", planned.task, planned.reason))),
    );

    let mut tasks = Vec::new();
    for task in busiest_tasks(&planner, node) {
        tasks.push(assess_task(&mut planner, task, node));
        let (topic, text) = explain_decision(&mut planner, task, node);
        let cpu = cores(planner.snapshot.demand(task).current_cores());
        lines.push((topic, format!("{} ({cpu}): {text}", task.id)));
    }

    lines.extend(balancer_mode_note(&planner));
    // `lines` are for people. The two assessments have the numbers behind them, for programs.
    Explanation { lines, node: assessed, tasks }
}

fn reasons_to_refuse_tasks(node: &Node) -> Vec<String> {
    let mut reasons = Vec::new();
    if node.cordoned {
        reasons.push("the node is cordoned".into());
    }
    if node.disk_pressure {
        reasons.push("the node is under disk pressure".into());
    }
    if node.silent {
        reasons.push(silent_reason(&node.name));
    }
    reasons
}

/// Returns the few measured tasks on a node that currently need the most CPU.
fn busiest_tasks<'a>(planner: &Planner<'a>, node: &Node) -> Vec<&'a Task> {
    let state = planner.state;
    let loads = planner.snapshot.loads();
    let mut tasks: Vec<&Task> =
        state.tasks_on(&node.name).filter(|task| loads.task(&task.id).is_some()).collect();

    // Demand is never negative, so its bits sort like its value.
    tasks.sort_by_cached_key(|task| {
        Reverse(planner.snapshot.demand(task).current_cores().to_bits())
    });
    tasks.truncate(TASKS_EXPLAINED);
    tasks
}

fn describe_load(node: Option<&NodeAssessment>) -> String {
    let Some(node) = node else { return "no recent metrics".into() };

    let load = &node.load;
    let cpu = percent(load.cpu_share());
    let memory = percent(load.memory_share());
    let usual = percent(node.average_cpu_share);
    let cost = cores(load.cost());
    let least = cores(node.min_price);
    format!(
        "CPU demand {cpu} (average {usual}), memory {memory}; contention cost {cost}, minimum \
         migration cost {least}"
    )
}

/// Says what the balancer does with a task on `node`, and why: the task is migrating, is planned
/// to, or stays.
fn explain_decision<'a>(planner: &mut Planner<'a>, task: &'a Task, node: &Node) -> Line {
    if let Some(migration) = task.migration.and_then(|id| planner.state.migration(id)) {
        return (
            "Migrating",
            format!("to {} ({}); {}", migration.target, migration.id, migration.describe_reason()),
        );
    }

    let planned = planner.plan.migrations.iter().find(|planned| planned.task == task.id);
    if let Some(PlannedMigration { target, reason, .. }) = planned {
        let freeze_ms = expected_freeze_ms(task);
        return (
            "Planned",
            format!("migration to {target} (expected freeze time {freeze_ms} ms); {reason}"),
        );
    }

    let placement_check = check_current_node(planner, task, node);
    let migratable = planner.check_migratable(task);
    if let Err(violation) = placement_check {
        let reason = MigrationReason::Placement { detail: violation.to_string() };
        // Try the migration on a copy of the planner, only to learn what prevents it.
        let why = match migrate_away(&mut planner.clone(), task, &reason) {
            Ok(()) => "its migration is deferred to a later round".into(),
            Err(why) => why,
        };
        let name = &node.name;
        return (
            "Stays",
            format!("{name} violates the task's placement rules ({violation}), but {why}"),
        );
    }

    match migratable {
        Ok(constraints) => ("Stays", explain_no_relief(planner, task, &constraints, node)),
        Err(why) => ("Stays", why),
    }
}

/// Describes the planned migrations and preemptions that would make a pending task fit.
fn remedy(planner: &Planner<'_>, task: &Task) -> Option<String> {
    let mut steps = Vec::new();
    for planned in &planner.plan.migrations {
        if let MigrationReason::Capacity { waiting, .. } = &planned.reason
            && *waiting == task.id
        {
            steps.push(format!("{} migrates to {}", planned.task, planned.target));
        }
    }

    for preemption in &planner.plan.preemptions {
        if preemption.pending == task.id {
            steps.extend(preemption.victims.iter().map(|victim| format!("{victim} is preempted")));
        }
    }

    if steps.is_empty() {
        return None;
    }
    Some(steps.join(" and "))
}

/// Returns a note for `clusterctl why` on how the balancer's mode or its configured quiet hours
/// restrict migrations.
fn balancer_mode_note(planner: &Planner<'_>) -> Option<Line> {
    let mode = planner.state.balancer().mode;
    let note = if !mode.migrates() {
        format!("mode is `{mode}`: only `clusterctl rebalance` starts migrations")
    } else if planner.in_quiet_hours {
        let why =
            if planner.state.open_maintenance().is_some() { "maintenance" } else { "quiet hours" };
        format!("{why}: no migrations for CPU contention or spread")
    } else if mode == BalancerMode::Consolidate {
        "consolidation empties a node once all its tasks can migrate and have 5 min of metrics, if \
         the other nodes could run everything even after losing the largest of them"
            .into()
    } else {
        return None;
    };

    Some(("Balancer", note))
}
