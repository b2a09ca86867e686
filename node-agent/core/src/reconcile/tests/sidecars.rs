//! Sidecars restart while their task keeps running.

use super::*;
use crate::multi_container::SidecarNeed;
use crate::observed::probe_targets;

/// Returns a node whose running task has a sidecar that needs the given action.
fn needing(need: SidecarNeed) -> TestNode {
    let mut node = TestNode::default();
    node.step(&running());
    node.observe("redis-0@1", InstanceEvent::Started);
    for instance in node.observed.instances.values_mut() {
        instance.sidecar_needs = [("side".into(), need)].into();
    }
    node
}

fn running() -> Assignment {
    assignment(&[task(1, DesiredState::Run)], &[])
}

fn migrating() -> Assignment {
    assignment(&[task(1, DesiredState::Run)], &[migration(Side::Source, MigrationPhase::Prepared)])
}

#[test]
fn sidecar_restart_waits_for_backoff_and_is_counted() {
    assert_eq!(needing(SidecarNeed::StartAt(u64::MAX)).step(&running()), []);
    let mut node = needing(SidecarNeed::StartAt(0));
    assert_eq!(
        node.step(&running()),
        [InstanceAction::StartSidecar(task(1, DesiredState::Run), "side".into())]
    );
    assert!(probe_targets(&running(), &node.observed).is_empty());
    assert_eq!(
        StatusReports::new(&running(), &node.observed).tasks.into_values().next().unwrap().restarts,
        1
    );
}

#[test]
fn migration_and_sidecar_restart_never_overlap() {
    let mut node = needing(SidecarNeed::StartAt(0));
    assert!(matches!(node.step(&migrating())[..], [InstanceAction::Send(_)]));
    assert_eq!(node.step(&migrating()), []);

    let mut node = needing(SidecarNeed::Stop);
    assert_eq!(node.step(&running()), [InstanceAction::StopSidecar("side".into())]);
    assert_eq!(node.step(&migrating()), []);
    node.observe("redis-0@1", InstanceEvent::SidecarHandled);
    assert!(matches!(node.step(&migrating())[..], [InstanceAction::Send(_)]));
}

#[test]
fn sidecar_restart_is_canceled_before_removal() {
    let mut node = needing(SidecarNeed::StartAt(0));
    let nothing = assignment(&[], &[]);
    node.step(&running());
    assert_eq!(node.step(&nothing), [InstanceAction::Cancel]);
    assert_eq!(node.step(&nothing), []);
    node.observe("redis-0@1", InstanceEvent::SidecarHandled);
    assert_eq!(node.step(&nothing), [InstanceAction::Remove]);
}
