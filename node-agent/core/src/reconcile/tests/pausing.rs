//! Tests for tasks that a user pauses.

use super::*;
use crate::observed::examined;

fn wanted(paused: bool) -> Assignment {
    assignment(&[TaskAssignment { paused, ..task(1, Desired::Run) }], &[])
}

/// Returns a node whose container is being paused.
fn pausing() -> Bench {
    let mut node = Bench::default();
    node.todo(&wanted(false));
    node.happens("redis-0@1", Event::Started);
    assert_eq!(node.todo(&wanted(true)), [Action::Pause]);
    node
}

fn changed(paused: bool) -> Event {
    Event::PauseChanged { paused, failure: None }
}

#[test]
fn a_paused_task_is_not_probed_and_not_ready() {
    let mut node = pausing();
    node.happens("redis-0@1", changed(true));
    assert_eq!(node.todo(&wanted(true)), []);
    assert!(examined(&wanted(true), &node.observed).is_empty());
    let report = Reports::of(&wanted(true), &node.observed).tasks.into_values().next().unwrap();
    assert!(report.paused && report.unready);
}

#[test]
fn a_move_begins_only_when_the_pause_has_ended() {
    let mut node = pausing();
    let moving = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    assert_eq!(node.todo(&moving), []);
    node.happens("redis-0@1", changed(true));
    assert_eq!(node.todo(&moving), [Action::Unpause]);
    node.happens("redis-0@1", changed(false));
    assert!(matches!(node.todo(&moving)[..], [Action::Send(_)]));
}

#[test]
fn a_container_that_is_started_again_is_not_paused() {
    let mut node = pausing();
    node.happens("redis-0@1", exit(137));
    node.now_ms = 60_000;
    assert_eq!(node.todo(&wanted(true)), [], "one worker at a time");
    node.happens("redis-0@1", changed(true));
    assert!(matches!(node.todo(&wanted(true))[..], [Action::Start(_)]));
    node.happens("redis-0@1", Event::Started);
    assert_eq!(node.todo(&wanted(true)), []);
    assert_eq!(examined(&wanted(true), &node.observed).len(), 1);
}
