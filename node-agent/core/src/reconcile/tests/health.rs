//! Tests for how probe results affect a container.

use super::*;
use crate::health::Standing;
use crate::observed::examined;
use dray_model::spec::{RestartMode, RestartPolicy};
use dray_model::{Desired, TaskPhase};

fn ill() -> Event {
    Event::Examined(Standing::Ill { why: "readiness: HTTP 503 from :80/, 3 times in a row".into() })
}

/// Returns the task's reported phase, readiness and message.
fn reported(node: &Bench, assignment: &Assignment) -> (TaskPhase, bool, String) {
    let report = Reports::of(assignment, &node.observed).tasks.into_values().next().unwrap();
    (report.phase, !report.unready, report.message)
}

#[test]
fn a_task_is_not_ready_before_its_probe_has_succeeded() {
    let mut node = Bench::default();
    let run = assignment(&[task(1, Desired::Run)], &[]);
    node.todo(&run);
    node.happens("redis-0@1", Event::Examined(Standing::Unready { why: "readiness: no result yet".into() }));
    assert_eq!(reported(&node, &run), (TaskPhase::Preparing, true, String::new()));
    node.happens("redis-0@1", Event::Started);
    assert_eq!(reported(&node, &run), (TaskPhase::Running, false, "readiness: no result yet".into()));
    node.happens("redis-0@1", Event::Examined(Standing::Ready));
    assert_eq!(reported(&node, &run), (TaskPhase::Running, true, String::new()));
}

#[test]
fn an_ill_container_is_ended_and_started_again_with_back_off() {
    let mut node = Bench::default();
    let run = assignment(&[task(1, Desired::Run)], &[]);
    node.todo(&run);
    node.happens("redis-0@1", Event::Started);
    let first = examined(&run, &node.observed);
    node.happens("redis-0@1", ill());
    assert!(matches!(node.todo(&run)[..], [Action::Stop { .. }]));
    assert_eq!(node.todo(&run), [], "one worker at a time");
    assert!(examined(&run, &node.observed).is_empty());
    node.happens("redis-0@1", exit(0));
    let why = "readiness: HTTP 503 from :80/, 3 times in a row".into();
    assert_eq!(reported(&node, &run), (TaskPhase::BackOff, true, why));
    assert_eq!(node.todo(&run), [], "the container is in restart backoff");
    node.now_ms = 1_000;
    assert_eq!(node.todo(&run), [Action::Start(task(1, Desired::Run))]);
    node.happens("redis-0@1", Event::Started);
    assert!(reported(&node, &run).1, "a restart resets the health status");
    assert_ne!(examined(&run, &node.observed), first, "each run has its own probe results");
}

#[test]
fn a_policy_says_whether_an_ill_container_is_started_again() {
    for (mode, phase) in
        [(RestartMode::OnFailure, TaskPhase::BackOff), (RestartMode::Never, TaskPhase::Exited)]
    {
        let mut node = Bench::default();
        let restart = RestartPolicy { mode, ..RestartPolicy::default() };
        let template = Template { restart, ..template() };
        let run = assignment(&[TaskAssignment { template: template.into(), ..task(1, Desired::Run) }], &[]);
        node.todo(&run);
        for event in [Event::Started, ill()] {
            node.happens("redis-0@1", event);
        }
        node.todo(&run);
        node.happens("redis-0@1", exit(0));
        assert_eq!(reported(&node, &run).0, phase, "{mode:?}");
    }
}

/// If an unhealthy task's probes still fail after it migrates, the target node restarts the container.
#[test]
fn a_move_goes_on_though_the_task_is_ill() {
    let mut node = Bench::default();
    let moving = assignment(&[task(1, Desired::Run)], &[migration(Side::Source, MigrationPhase::Prepared)]);
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    assert!(matches!(node.todo(&moving)[..], [Action::Send(_)]));
    node.happens("redis-0@1", ill());
    assert_eq!(node.todo(&moving), []);
}
