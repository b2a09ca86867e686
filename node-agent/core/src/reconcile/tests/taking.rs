//! Checkpoint tests: a checkpoint is taken once, the assignment decides whether the task is thawed
//! afterwards, and a restore is retried until the container has run.

use super::*;
use crate::report::files;
use dray_model::assignment::CheckpointNews;
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile, Subject};
use dray_model::spec::RestartMode;
use dray_model::task::TaskPhase;
use std::collections::BTreeMap;
use std::sync::Arc;

fn order(name: &str, leave_running: bool) -> CheckpointAssignment {
    let spec = serde_json::json!({
        "kind": "service", "replicas": 1, "template": {"containers": [{"name": "main", "image": "redis:7"}]},
    });
    let terms = migration(Side::Source, MigrationPhase::Prepared).terms;
    CheckpointAssignment {
        checkpoint: name.parse().unwrap(),
        subject: Subject {
            task: "redis-0".parse().unwrap(),
            labels: Default::default(),
            spec: serde_json::from_value(spec).unwrap(),
            revision: 1,
            ip: [10, 88, 0, 9].into(),
            image_digest: None,
            base: None,
        },
        duty: Duty::Take { epoch: Epoch(1), leave_running, terms, deadline_ms: 60_000 },
        holders: Vec::new(),
        readers: Default::default(),
    }
}

fn taking(order: &CheckpointAssignment) -> Assignment {
    let mut wanted = assignment(&[task(1, Desired::Run)], &[]);
    wanted.checkpoints.insert(order.checkpoint.clone(), order.clone());
    wanted
}

fn news(node: &Bench, wanted: &Assignment) -> Option<CheckpointNews> {
    Reports::of(wanted, &node.observed).checkpoints.into_values().next().map(|report| report.news)
}

fn file() -> CheckpointFile {
    CheckpointFile { digest: "sha256:1".into(), size_bytes: 1, at_ms: 1 }
}

fn captured(frozen: bool) -> Event {
    Event::Captured { file: file(), figures: CheckpointFigures::default(), frozen }
}

fn running() -> Bench {
    let mut node = Bench::default();
    node.todo(&assignment(&[task(1, Desired::Run)], &[]));
    node.happens("redis-0@1", Event::Started);
    node
}

#[test]
fn one_is_taken_once_and_said() {
    let mut node = running();
    let wanted = taking(&order("one", true));
    assert_eq!(node.todo(&wanted), [Action::Take(order("one", true).into())]);
    assert_eq!((node.todo(&wanted), news(&node, &wanted)), (vec![], None));
    node.happens("redis-0@1", captured(false));
    assert_eq!(node.todo(&wanted), []);
    let taken = CheckpointNews::Taken { file: file(), figures: CheckpointFigures::default() };
    assert_eq!(news(&node, &wanted), Some(taken));
    let next = taking(&order("two", true));
    assert_eq!(node.todo(&next), [Action::Take(order("two", true).into())]);
}

#[test]
fn a_task_that_is_to_stop_stays_frozen_until_the_log_has_its_checkpoint() {
    let mut node = running();
    let wanted = taking(&order("one", false));
    node.todo(&wanted);
    node.happens("redis-0@1", captured(true));
    assert_eq!(node.todo(&wanted), []);
    let stop = assignment(&[task(1, Desired::Stop)], &[]);
    assert_eq!(node.todo(&stop), [Action::Remove]);
}

#[test]
fn a_task_whose_checkpoint_is_not_wanted_any_more_runs_on() {
    let mut node = running();
    node.todo(&taking(&order("one", false)));
    node.happens("redis-0@1", captured(true));
    assert_eq!(node.todo(&assignment(&[task(1, Desired::Run)], &[])), [Action::Thaw]);
    let mut node = running();
    node.todo(&taking(&order("one", true)));
    assert_eq!(node.todo(&assignment(&[task(1, Desired::Run)], &[])), [Action::Cancel]);
}

#[test]
fn a_task_that_was_left_frozen_by_a_failure_runs_on() {
    let mut node = running();
    let wanted = taking(&order("one", false));
    node.todo(&wanted);
    node.happens("redis-0@1", Event::CaptureFailed { message: "no room".into(), frozen: true });
    assert_eq!(node.todo(&wanted), [Action::Thaw]);
    assert_eq!(news(&node, &wanted), Some(CheckpointNews::Failed { failure: "no room".into() }));
    node.happens("redis-0@1", Event::Thawed);
    assert_eq!(node.todo(&wanted), [], "a failed checkpoint is not retried");
}

#[test]
fn a_task_that_ends_meanwhile_has_no_checkpoint() {
    let mut node = running();
    let wanted = taking(&order("one", true));
    node.todo(&wanted);
    node.happens("redis-0@1", exit(1));
    node.happens("redis-0@1", Event::CaptureFailed { message: "it is gone".into(), frozen: false });
    assert_eq!(news(&node, &wanted), Some(CheckpointNews::Failed { failure: "it is gone".into() }));
    assert_eq!(node.observed.instances[&"redis-0@1".parse().unwrap()].stage, Stage::Exited);
}

#[test]
fn a_restore_is_tried_until_what_was_restored_has_run() {
    let restored = TaskAssignment { restore: Some("one".parse().unwrap()), ..task(1, Desired::Run) };
    let wanted = assignment(std::slice::from_ref(&restored), &[]);
    let mut node = Bench::default();
    assert_eq!(node.todo(&wanted), [Action::Start(restored.clone())]);
    // The shim exits with an error before the worker reports the failure.
    node.happens("redis-0@1", exit(255));
    node.happens("redis-0@1", Event::StartFailed { message: "no file".into() });
    node.now_ms = 60_000;
    assert_eq!(node.todo(&wanted), [Action::Start(restored)], "must not fall back to the image");
    node.happens("redis-0@1", Event::Started);
    node.happens("redis-0@1", exit(1));
    node.now_ms = 120_000;
    assert_eq!(
        node.todo(&wanted),
        [Action::Start(task(1, Desired::Run))],
        "a container that has run restarts from its image"
    );
}

#[test]
fn a_restore_that_a_new_agent_finds_half_done_is_begun_again_and_never_from_the_image() {
    let mut restored = TaskAssignment { restore: Some("one".parse().unwrap()), ..task(1, Desired::Run) };
    Arc::make_mut(&mut restored.template).restart.mode = RestartMode::Never;
    let wanted = assignment(std::slice::from_ref(&restored), &[]);
    for (stage, phase, next) in [
        (Stage::Broken, TaskPhase::Preparing, Action::Start(restored.clone())),
        (Stage::Failed, TaskPhase::Failed, Action::Start(restored.clone())),
        // CRIU failed while the agent was down.
        (Stage::Exited, TaskPhase::BackOff, Action::Start(restored.clone())),
        // The container only runs once it is released.
        (Stage::Held, TaskPhase::Preparing, Action::Release),
    ] {
        let mut node = Bench { now_ms: 60_000, ..Bench::default() };
        let mut found = Instance::new(stage, 0);
        found.last_exit = Some(Exit { code: 255, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 });
        node.observed.instances.insert("redis-0@1".parse().unwrap(), found);
        let said = Reports::of(&wanted, &node.observed).tasks.into_values().next().map(|report| report.phase);
        assert_eq!((said, node.todo(&wanted)), (Some(phase), vec![next]), "{stage:?}");
    }
}

#[test]
fn a_file_is_named_again_if_it_does_not_count_as_here() {
    let here = "10.77.0.11:7100".parse().unwrap();
    let kept = BTreeMap::from([("one".parse().unwrap(), file().digest)]);
    let says = |sent: &BTreeMap<_, _>, order: CheckpointAssignment| {
        let news = files(&kept, sent, &taking(&order), here);
        news.into_iter().map(|report| report.news).collect::<Vec<_>>()
    };
    let let_go = CheckpointAssignment { duty: Duty::Keep { file: file() }, ..order("one", true) };
    let known = CheckpointAssignment { holders: vec![here], ..let_go.clone() };
    let other = CheckpointFile { digest: "sha256:2".into(), ..file() };
    assert_eq!(says(&BTreeMap::new(), known.clone()), [CheckpointNews::Held { digest: file().digest }]);
    assert_eq!(says(&kept, known), []);
    assert_eq!(says(&kept, let_go.clone()), says(&BTreeMap::new(), let_go.clone()));
    assert_eq!(says(&kept, CheckpointAssignment { duty: Duty::Keep { file: other }, ..let_go }), []);
}
