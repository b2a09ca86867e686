//! Tests for instances adopted after an agent restart, about which the new agent may know little.

use dray_model::task::TaskPhase;

use super::*;

/// Returns a node whose agent has adopted one instance in the given stage.
fn adopted(instance: &str, stage: InstanceStage) -> TestNode {
    let mut node = TestNode::default();
    node.observed.instances.insert(instance.parse().unwrap(), Instance::new(stage, 0));
    node
}

/// Regression test: when simulated agents lost writes to their persisted assignment, a task ran on
/// both nodes.
#[test]
fn frozen_source_of_unrecorded_migration_stays_frozen() {
    let mut node = adopted("redis-0@1", InstanceStage::Frozen);
    let run = [task(1, DesiredState::Run)];
    for phase in [MigrationPhase::Prepared, MigrationPhase::Frozen, MigrationPhase::Restored] {
        let undecided = assignment(&run, &[migration(Side::Source, phase)]);
        assert_eq!(node.step(&undecided), [], "{phase:?}: the migration may commit at any moment");
        let failure = "the source node's agent restarted during the migration".into();
        assert_eq!(node.milestone(&undecided), Some(Milestone::Failed { failure }), "{phase:?}");
    }

    // This migration was requested later, so nothing has been sent for it.
    let next = assignment(&run, &[migration(Side::Source, MigrationPhase::Reserved)]);
    assert_eq!((node.milestone(&next), node.step(&next)), (None, vec![InstanceAction::Thaw]));
}

#[test]
fn unresponsive_instance_is_left_alone() {
    let run = |epoch| vec![task(epoch, DesiredState::Run)];
    for (instance, tasks, part) in [
        ("redis-0@1", run(1), (Side::Source, MigrationPhase::Prepared)),
        ("redis-0@1", vec![], (Side::Source, MigrationPhase::Committed)),
        ("redis-0@2", vec![], (Side::Target, MigrationPhase::Restored)),
        ("redis-0@2", run(2), (Side::Target, MigrationPhase::Committed)),
    ] {
        let mut node = adopted(instance, InstanceStage::Unresponsive);
        let assigned = assignment(&tasks, &[migration(part.0, part.1)]);
        assert_eq!(node.step(&assigned), [], "{part:?}");

        let reports = StatusReports::new(&assigned, &node.observed);
        assert!(reports.migrations.is_empty(), "{part:?}");

        // The scheduler ignores the `Unknown` phase.
        assert!(
            reports.tasks.values().all(|report| report.phase == TaskPhase::Unknown),
            "{part:?}"
        );
    }

    assert_eq!(
        adopted("redis-0@1", InstanceStage::Unresponsive).step(&assignment(&[], &[])),
        [InstanceAction::Remove]
    );
}

#[test]
fn unresponsive_instance_gets_grace_period() {
    let mut node = adopted("redis-0@1", InstanceStage::Unresponsive);
    let stop = assignment(&[task(1, DesiredState::Stop)], &[]);
    let grace_ms = u64::try_from(template().termination_grace_period.as_millis()).unwrap();
    let todo = reconcile(&stop, &node.observed, 0);
    assert_eq!((todo.actions, todo.wake_at_ms), (vec![], Some(grace_ms)));
    node.now_ms = grace_ms;
    assert_eq!(node.step(&stop), [InstanceAction::Remove]);
}
