//! Tests for instances adopted after an agent restart, about which the new agent may know little.

use super::*;
use dray_model::task::TaskPhase;

/// Returns a node whose agent has adopted one instance in the given stage.
fn adopted(instance: &str, stage: Stage) -> Bench {
    let mut node = Bench::default();
    node.observed.instances.insert(instance.parse().unwrap(), Instance::new(stage, 0));
    node
}

/// Regression test: when simulated agents lost writes to their persisted assignment, a task ran on both
/// nodes.
#[test]
fn what_was_frozen_for_a_migration_that_the_ledger_lacks_waits_for_the_log() {
    let mut node = adopted("redis-0@1", Stage::Frozen);
    let run = [task(1, Desired::Run)];
    for phase in [MigrationPhase::Prepared, MigrationPhase::Frozen, MigrationPhase::Restored] {
        let undecided = assignment(&run, &[migration(Side::Source, phase)]);
        assert_eq!(node.todo(&undecided), [], "{phase:?}: the migration may commit at any moment");
        let failure = "the source node's agent restarted during the migration".into();
        assert_eq!(node.milestone(&undecided), Some(Milestone::Failed { failure }), "{phase:?}");
    }
    // This migration was requested later, so nothing has been sent for it.
    let next = assignment(&run, &[migration(Side::Source, MigrationPhase::Reserved)]);
    assert_eq!((node.milestone(&next), node.todo(&next)), (None, vec![Action::Thaw]));
}

#[test]
fn of_a_silent_one_nothing_is_said_and_nothing_is_done_to_it() {
    let run = |epoch| vec![task(epoch, Desired::Run)];
    for (instance, tasks, part) in [
        ("redis-0@1", run(1), (Side::Source, MigrationPhase::Prepared)),
        ("redis-0@1", vec![], (Side::Source, MigrationPhase::Committed)),
        ("redis-0@2", vec![], (Side::Target, MigrationPhase::Restored)),
        ("redis-0@2", run(2), (Side::Target, MigrationPhase::Committed)),
    ] {
        let mut node = adopted(instance, Stage::Silent);
        let assigned = assignment(&tasks, &[migration(part.0, part.1)]);
        assert_eq!(node.todo(&assigned), [], "{part:?}");
        let said = Reports::of(&assigned, &node.observed);
        assert!(said.migrations.is_empty(), "{part:?}");
        // The scheduler ignores the `Unknown` phase.
        assert!(said.tasks.values().all(|report| report.phase == TaskPhase::Unknown), "{part:?}");
    }
    assert_eq!(adopted("redis-0@1", Stage::Silent).todo(&assignment(&[], &[])), [Action::Remove]);
}

#[test]
fn a_silent_one_that_is_to_end_has_its_grace() {
    let mut node = adopted("redis-0@1", Stage::Silent);
    let stop = assignment(&[task(1, Desired::Stop)], &[]);
    let grace_ms = u64::try_from(template().termination_grace_period.as_millis()).unwrap();
    let todo = reconcile(&stop, &node.observed, 0);
    assert_eq!((todo.actions, todo.wake_at_ms), (vec![], Some(grace_ms)));
    node.now_ms = grace_ms;
    assert_eq!(node.todo(&stop), [Action::Remove]);
}
