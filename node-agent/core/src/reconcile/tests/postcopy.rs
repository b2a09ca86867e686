//! Post-copy tests: the source keeps the frozen container until the target has all of its memory.

use super::*;

fn postcopy_migration(side: Side, phase: MigrationPhase) -> MigrationAssignment {
    let mut migration = migration(side, phase);
    migration.params.mode = MigrationMode::PostCopy;
    migration.params.dirty_tracking = DirtyTracking::WriteProtect;
    migration
}

/// Returns a source node that has frozen its task for a post-copy migration.
fn source() -> TestNode {
    let mut node = TestNode::default();
    node.step(&assignment(&[task(1, DesiredState::Run)], &[]));
    node.observe("redis-0@1", InstanceEvent::Started);
    let prepared = [postcopy_migration(Side::Source, MigrationPhase::Prepared)];
    node.step(&assignment(&[task(1, DesiredState::Run)], &prepared));
    node.observe("redis-0@1", InstanceEvent::Froze);
    node
}

#[test]
fn source_is_retained_until_target_is_filled() {
    let mut node = source();
    let committed = assignment(&[], &[postcopy_migration(Side::Source, MigrationPhase::Committed)]);
    assert_eq!(node.step(&committed), [], "the send worker finishes on its own");
    node.observe("redis-0@1", InstanceEvent::Sent { stats: MigrationStats::default() });
    assert_eq!(node.step(&committed), [InstanceAction::RetainFrozen]);

    let resumed = assignment(&[], &[postcopy_migration(Side::Source, MigrationPhase::Resumed)]);
    assert_eq!((node.step(&resumed), node.milestone(&resumed)), (vec![], None));
    let filled = assignment(&[], &[postcopy_migration(Side::Source, MigrationPhase::Filled)]);
    assert_eq!(node.step(&filled), [InstanceAction::Remove]);
    node.observe("redis-0@1", InstanceEvent::Removed);

    assert_eq!(node.milestone(&filled), Some(Milestone::Cleaned));
}

#[test]
fn source_without_memory_reports_cleaned() {
    let resumed = assignment(&[], &[postcopy_migration(Side::Source, MigrationPhase::Resumed)]);
    let mut node = TestNode::default();
    assert_eq!((node.step(&resumed), node.milestone(&resumed)), (vec![], Some(Milestone::Cleaned)));
    let mut ended = source();
    ended.observe("redis-0@1", send_failed("it ended", false));
    assert_eq!(ended.step(&resumed), [InstanceAction::Remove]);
}

#[test]
fn restarted_source_stays_retained() {
    let mut node = TestNode::default();
    node.observed
        .instances
        .insert("redis-0@1".parse().unwrap(), Instance::new(InstanceStage::Frozen, 0));
    let resumed = assignment(&[], &[postcopy_migration(Side::Source, MigrationPhase::Resumed)]);
    assert_eq!(
        (node.step(&resumed), node.step(&resumed)),
        (vec![InstanceAction::RetainFrozen], vec![])
    );
}

#[test]
fn target_reports_filled() {
    let mut node = TestNode::default();
    let mut adopted = Instance::new(InstanceStage::Running, 0);
    adopted.filling_memory = true;
    node.observed.instances.insert("redis-0@2".parse().unwrap(), adopted);

    let at = |phase| {
        assignment(&[task(2, DesiredState::Run)], &[postcopy_migration(Side::Target, phase)])
    };
    let resumed = at(MigrationPhase::Resumed);
    assert_eq!(node.milestone(&at(MigrationPhase::Committed)), Some(Milestone::Resumed));
    assert_eq!(node.milestone(&resumed), None);

    let mut ended = TestNode { observed: node.observed.clone(), now_ms: 0 };
    node.observe("redis-0@2", InstanceEvent::Filled);
    assert_eq!(node.milestone(&resumed), Some(Milestone::Filled));
    ended.observe("redis-0@2", exit(137));

    assert_eq!(ended.milestone(&resumed), Some(Milestone::Filled));
}
