//! Closed-loop tests of the load balancer with modeled nodes: cases in which other balancers
//! oscillate, and properties of every plan.

use std::collections::BTreeSet;

use dray_model::balancer::BalancerMode;
use dray_model::placement::CountedResources;
use dray_model::{MigrationReason, NodeName, TaskId};
use dray_scheduler_core::balance::{RebalanceTrigger, balance};
use dray_sim::load::{ClusterModel, DayTrace, NumpyRng, STEP_MS, index_of};
use proptest::prelude::*;
use serde_json::json;

/// Replays one day on four-core nodes. The balancer must settle within three hours, with a
/// migration count in `expected`.
#[track_caller]
fn check(
    nodes: usize,
    start: Vec<usize>,
    mut cores: impl FnMut(usize, usize) -> f32,
    expected: std::ops::RangeInclusive<usize>,
) {
    let demand = (0..start.len())
        .map(|task| (0..288).map(|step| (cores(task, step), 1 << 30)).collect())
        .collect();
    let migrations =
        DayTrace { demand, start, nodes, cores: 4 }.replay(BalancerMode::Auto).migrations;
    let steps: Vec<usize> = migrations.iter().map(|(step, _)| *step).collect();
    assert!(
        expected.contains(&steps.len()) && steps.iter().all(|step| *step < 36),
        "unexpected migrations at steps {steps:?}"
    );
}

fn round_robin(tasks: usize, nodes: usize) -> Vec<usize> {
    (0..tasks).map(|task| task % nodes).collect()
}

#[test]
fn no_migrations_without_benefit() {
    // Cases: a task that saturates any node; all nodes overloaded; idle but uneven; noise around
    // the cost curve's knee.
    check(3, vec![0, 1, 2], |task, _| if task == 0 { 3.9 } else { 0.1 }, 0..=0);
    check(3, round_robin(16, 3), |_, _| 1.0, 0..=0);
    check(3, vec![0; 12], |_, _| 0.05, 0..=0);
    let mut rng = NumpyRng::default();
    check(3, round_robin(12, 3), |_, _| rng.uniform(0.4, 1.2), 0..=0);
}

#[test]
fn busy_tasks_spread_and_settle() {
    check(4, vec![0; 12], |_, _| 1.0, 8..=9);
}

#[test]
fn alternating_peaks_are_mixed_and_settle() {
    let cores = |task: usize, step: usize| if (step / 3 + task / 4) % 2 == 1 { 1.3 } else { 0.1 };
    check(2, (0..8).map(|task| task / 4).collect(), cores, 2..=4);
}

#[test]
fn rng_matches_numpy() {
    assert_eq!(NumpyRng::default().permutation(10), [8, 4, 7, 0, 1, 2, 5, 9, 6, 3]);
}

#[test]
fn bogus_usage_causes_bounded_migrations() {
    let workloads: Vec<_> = (0..4)
        .map(|node| Workload { starts: vec![node; 3], cores: 0.3, mib: 10, rule: 0 })
        .collect();
    let mut model = build(4, &workloads);
    let mut migrations = 0;

    // For six hours, the first node alternates between reporting huge and near-zero usage.
    for step in 0..720 {
        let there: BTreeSet<TaskId> =
            model.state.usage(&dray_sim::load::node_name(0)).tasks.clone();
        let lie = if step / 4 % 2 == 0 { (1e9, u64::MAX) } else { (0.0, 1) };
        model.run_for(30_000, |task| if there.contains(task) { lie } else { (0.3, 10 << 20) });
        migrations += model.balance().len();
    }

    assert!(migrations <= 12 * 6, "{migrations} migrations: more than one per task and hour");
}

#[test]
fn three_busy_tasks_on_two_nodes_do_not_migrate() {
    let workloads =
        [0, 0, 1].map(|node| Workload { starts: vec![node], cores: 2.0, mib: 1, rule: 0 });
    let mut model = build(2, &workloads);
    for _ in 0..48 {
        step(&mut model, &workloads);
        assert!(model.balance().is_empty());
    }
}

#[test]
fn affinity_does_not_follow_pending_task() {
    let workloads =
        [(vec![0, 0, 0], 0.0, 4), (vec![0], 2.0, 5), (vec![1, 0], 2.5, 0), (vec![2], 0.0, 1)];
    let workloads = workloads.map(|(starts, cores, rule)| Workload { starts, cores, mib: 1, rule });
    let mut model = build(4, &workloads);
    for _ in 0..6 {
        step(&mut model, &workloads);
        // Panics if the state machine rejects part of the plan.
        model.balance();
    }
}

#[derive(Debug, Clone)]
struct Workload {
    starts: Vec<usize>,
    cores: f32,
    mib: u64,
    rule: u8,
}

fn workloads(rules: u8) -> impl Strategy<Value = Vec<Workload>> {
    let one = (prop::collection::vec(0..6usize, 1..4), 0.0..3.0f32, 1..400u64, 0..rules);
    prop::collection::vec(
        one.prop_map(|(starts, cores, mib, rule)| Workload { starts, cores, mib, rule }),
        1..8,
    )
}

/// Builds a cluster of nodes with four cores and 1 GiB. A task that its initial node rejects is
/// placed by the planner or stays pending.
fn build(nodes: usize, workloads: &[Workload]) -> ClusterModel {
    let mut model = ClusterModel::default();
    for _ in 0..nodes {
        model.add_node(4_000, 1 << 30, CountedResources::new());
    }

    for (index, workload) in workloads.iter().enumerate() {
        let template = match workload.rule {
            1 => json!({"affinity": {"awayFrom": ["w00000"]}}),
            2 => json!({"affinity": {"nodes": [{"require": "zone!=z0"}]}}),
            3 => json!({"affinity": {"nodes": [{"prefer": "zone=z1"}]}}),
            4 => json!({"topologySpread": [{"key": "zone", "strict": index % 2 == 0}]}),
            5 if index > 0 => json!({"affinity": {"with": ["w00000"]}}),
            _ => json!({}),
        };

        let replicas = u32::try_from(workload.starts.len()).expect("few replicas");
        let name = model
            .add_workload(index, replicas, &json!({"memory": "100Mi"}), template)
            .expect("a valid workload");
        for (slot, node) in (0..replicas).zip(&workload.starts) {
            let _ = model.place(&name, slot, node % nodes);
        }
    }

    model.settle();
    model
}

fn step(model: &mut ClusterModel, workloads: &[Workload]) {
    model.run_for(STEP_MS, |task| {
        let workload = &workloads[index_of(task.workload.as_str())];
        (workload.cores, workload.mib << 20)
    });
}

/// Whether running `task` on `node` violates a required node affinity or anti-affinity rule.
fn violates_constraint(
    model: &ClusterModel,
    workloads: &[Workload],
    task: &TaskId,
    node: &NodeName,
) -> bool {
    let own = index_of(task.workload.as_str());
    let rule = |index: usize| workloads[index].rule;
    let others = model
        .state
        .tasks_on(node)
        .filter(|other| other.id != *task)
        .map(|other| index_of(other.id.workload.as_str()));
    let mut clashes =
        others.map(|other| (rule(own) == 1 && other == 0) || (rule(other) == 1 && own == 0));
    clashes.any(|clash| clash) || (rule(own) == 2 && index_of(node.as_str()).is_multiple_of(3))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn load_migrations_lower_cost(nodes in 2..6usize, workloads in workloads(6)) {
        let mut model = build(nodes, &workloads);
        for _ in 0..6 {
            step(&mut model, &workloads);
            let measured = model.loads();
            let mut loads = measured.nodes.clone();
            for planned in balance(&model.state, &measured, model.now_ms, RebalanceTrigger::Automatic).migrations {
                let source = model.state.task(&planned.task).and_then(|task| task.node.clone()).expect("the task is placed on a node");
                let (demand, from, to) = (&measured.task(&planned.task).expect("the task has usage metrics").demand, loads[&source], loads[&planned.target]);
                let (left, joined) = (from.without(demand), to.with(demand));
                let is_for_load = matches!(planned.reason, MigrationReason::Contention { .. });
                // The plan also counts capacity reserved for pending tasks, which these loads don't
                // include.
                let is_for_load = is_for_load && model.state.waiting().next().is_none();
                prop_assert!(!is_for_load || left.cost() + joined.cost() < from.cost() + to.cost(), "{planned:?}");
                prop_assert!(joined.memory_share() <= 0.951, "{planned:?} overfills memory");
                loads.extend([(source, left), (planned.target, joined)]);
            }
            model.balance();
        }
    }

    #[test]
    fn constant_load_settles_within_constraints(nodes in 2..6usize, workloads in workloads(6), consolidates: bool) {
        let mut model = build(nodes, &workloads);
        let mode = consolidates.then_some(BalancerMode::Consolidate);
        model.apply(dray_scheduler_core::Op::ConfigureBalancer { mode, eagerness: None, quiet_hours: None }).expect("valid settings");
        for nth in 0..288 {
            step(&mut model, &workloads);
            for migration in model.balance() {
                prop_assert!(nth < 192, "still migrating after 16 hours: {}: {}", migration.task, migration.reason);
                prop_assert!(!violates_constraint(&model, &workloads, &migration.task, &migration.target), "{migration:?}");
                let target = model.state.node(&migration.target).expect("the target node exists");
                prop_assert!(model.state.used(&target.name).fits(target.info.allocatable()));
            }
            model.settle();
        }
    }
}
