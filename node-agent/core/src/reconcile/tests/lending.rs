//! Post-copy tests: the source keeps the frozen container until the target has all of its memory.

use super::*;

fn moved(side: Side, phase: MigrationPhase) -> MigrationAssignment {
    let mut migration = migration(side, phase);
    migration.terms.mode = MigrationMode::PostCopy;
    migration.terms.engine = Engine::WriteProtect;
    migration
}

/// Returns a source node that has frozen its task for a post-copy migration.
fn source() -> Bench {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    let prepared = [moved(Side::Source, MigrationPhase::Prepared)];
    node.todo(&assignment(&[task(1, Desired::Run)], &prepared));
    node.happens("redis-0@1", Event::Froze);
    node
}

#[test]
fn a_source_lends_until_the_target_has_all() {
    let mut node = source();
    let committed = assignment(&[], &[moved(Side::Source, MigrationPhase::Committed)]);
    assert_eq!(node.todo(&committed), [], "the send worker finishes on its own");
    node.happens("redis-0@1", Event::Sent { figures: Figures::default() });
    assert_eq!(node.todo(&committed), [Action::Lend]);
    let resumed = assignment(&[], &[moved(Side::Source, MigrationPhase::Resumed)]);
    assert_eq!((node.todo(&resumed), node.milestone(&resumed)), (vec![], None));
    let filled = assignment(&[], &[moved(Side::Source, MigrationPhase::Filled)]);
    assert_eq!(node.todo(&filled), [Action::Remove]);
    node.happens("redis-0@1", Event::Removed);
    assert_eq!(node.milestone(&filled), Some(Milestone::Cleaned));
}

#[test]
fn a_source_without_the_memory_says_so() {
    let resumed = assignment(&[], &[moved(Side::Source, MigrationPhase::Resumed)]);
    let mut node = Bench::default();
    assert_eq!((node.todo(&resumed), node.milestone(&resumed)), (vec![], Some(Milestone::Cleaned)));
    let mut ended = source();
    ended.happens("redis-0@1", send_failed("it ended", false));
    assert_eq!(ended.todo(&resumed), [Action::Remove]);
}

#[test]
fn a_restarted_agent_lends_on() {
    let mut node = Bench::default();
    node.observed.instances.insert("redis-0@1".parse().unwrap(), Instance::new(Stage::Frozen, 0));
    let resumed = assignment(&[], &[moved(Side::Source, MigrationPhase::Resumed)]);
    assert_eq!((node.todo(&resumed), node.todo(&resumed)), (vec![Action::Lend], vec![]));
}

#[test]
fn a_target_says_when_it_needs_nothing_more() {
    let mut node = Bench::default();
    let mut adopted = Instance::new(Stage::Running, 0);
    adopted.filling = true;
    node.observed.instances.insert("redis-0@2".parse().unwrap(), adopted);
    let at = |phase| assignment(&[task(2, Desired::Run)], &[moved(Side::Target, phase)]);
    let resumed = at(MigrationPhase::Resumed);
    assert_eq!(node.milestone(&at(MigrationPhase::Committed)), Some(Milestone::Resumed));
    assert_eq!(node.milestone(&resumed), None);
    let mut ended = Bench { observed: node.observed.clone(), now_ms: 0 };
    node.happens("redis-0@2", Event::Filled);
    assert_eq!(node.milestone(&resumed), Some(Milestone::Filled));
    ended.happens("redis-0@2", exit(137));
    assert_eq!(ended.milestone(&resumed), Some(Milestone::Filled));
}
