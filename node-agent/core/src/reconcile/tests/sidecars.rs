//! Sidecars restart while their task keeps running.

use super::*;
use crate::observed::examined;
use crate::several::SidecarNeed;

/// Returns a node whose running task has a sidecar that needs the given action.
fn needing(need: SidecarNeed) -> Bench {
    let mut node = Bench::default();
    node.todo(&running());
    node.happens("redis-0@1", Event::Started);
    node.observed.instances.values_mut().for_each(|have| have.sidecar_needs = [("side".into(), need)].into());
    node
}

fn running() -> Assignment {
    assignment(&[task(1, Desired::Run)], &[])
}

fn moving() -> Assignment {
    assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)])
}

#[test]
fn a_sidecar_restarts_after_its_backoff_and_counts_as_a_restart() {
    assert_eq!(needing(SidecarNeed::StartAt(u64::MAX)).todo(&running()), []);
    let mut node = needing(SidecarNeed::StartAt(0));
    assert_eq!(node.todo(&running()), [Action::StartSidecar(task(1, Desired::Run), "side".into())]);
    assert!(examined(&running(), &node.observed).is_empty());
    assert_eq!(Reports::of(&running(), &node.observed).tasks.into_values().next().unwrap().restarts, 1);
}

#[test]
fn a_migration_and_a_restart_never_overlap() {
    let mut node = needing(SidecarNeed::StartAt(0));
    assert!(matches!(node.todo(&moving())[..], [Action::Send(_)]));
    assert_eq!(node.todo(&moving()), []);

    let mut node = needing(SidecarNeed::Stop);
    assert_eq!(node.todo(&running()), [Action::StopSidecar("side".into())]);
    assert_eq!(node.todo(&moving()), []);
    node.happens("redis-0@1", Event::SidecarHandled);
    assert!(matches!(node.todo(&moving())[..], [Action::Send(_)]));
}

#[test]
fn a_restart_is_cancelled_before_its_task_is_removed() {
    let (mut node, nothing) = (needing(SidecarNeed::StartAt(0)), assignment(&[], &[]));
    node.todo(&running());
    assert_eq!(node.todo(&nothing), [Action::Cancel]);
    assert_eq!(node.todo(&nothing), []);
    node.happens("redis-0@1", Event::SidecarHandled);
    assert_eq!(node.todo(&nothing), [Action::Remove]);
}
