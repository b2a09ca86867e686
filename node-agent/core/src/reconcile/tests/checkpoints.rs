//! Checkpoint tests: a checkpoint is taken once, the assignment decides whether the task is thawed
//! afterwards, and a restore is retried until the container has run.

use std::collections::BTreeMap;
use std::sync::Arc;

use dray_model::assignment::CheckpointEvent;
use dray_model::checkpoint::{CheckpointFile, CheckpointStats, CheckpointSubject};
use dray_model::spec::RestartMode;
use dray_model::task::TaskPhase;

use super::*;
use crate::report::checkpoint_file_reports;

fn checkpoint_request(name: &str, leave_running: bool) -> CheckpointAssignment {
    let spec = serde_json::json!({
        "kind": "service", "replicas": 1,
        "template": {"containers": [{"name": "main", "image": "redis:7"}]},
    });
    let params = migration(Side::Source, MigrationPhase::Prepared).params;

    CheckpointAssignment {
        checkpoint: name.parse().unwrap(),
        subject: CheckpointSubject {
            task: "redis-0".parse().unwrap(),
            labels: Default::default(),
            spec: serde_json::from_value(spec).unwrap(),
            revision: 1,
            ip: [10, 88, 0, 9].into(),
            image_digest: None,
            base: None,
            key: None,
        },
        action: CheckpointAction::Take {
            epoch: Epoch(1),
            leave_running,
            params,
            deadline_ms: 60_000,
        },
        holders: Vec::new(),
        readers: Default::default(),
    }
}

fn with_checkpoint(order: &CheckpointAssignment) -> Assignment {
    let mut wanted = assignment(&[task(1, DesiredState::Run)], &[]);
    wanted.checkpoints.insert(order.checkpoint.clone(), order.clone());
    wanted
}

fn checkpoint_event(node: &TestNode, wanted: &Assignment) -> Option<CheckpointEvent> {
    StatusReports::new(wanted, &node.observed)
        .checkpoints
        .into_values()
        .next()
        .map(|report| report.event)
}

fn file() -> CheckpointFile {
    CheckpointFile { digest: "sha256:1".into(), size_bytes: 1, at_ms: 1 }
}

fn captured(frozen: bool) -> InstanceEvent {
    InstanceEvent::Captured { file: file(), stats: CheckpointStats::default(), frozen }
}

fn running() -> TestNode {
    let mut node = TestNode::default();
    node.step(&assignment(&[task(1, DesiredState::Run)], &[]));
    node.observe("redis-0@1", InstanceEvent::Started);
    node
}

#[test]
fn checkpoint_is_taken_once_and_reported() {
    let mut node = running();
    let wanted = with_checkpoint(&checkpoint_request("one", true));
    assert_eq!(
        node.step(&wanted),
        [InstanceAction::Checkpoint(checkpoint_request("one", true).into())]
    );
    assert_eq!((node.step(&wanted), checkpoint_event(&node, &wanted)), (vec![], None));
    node.observe("redis-0@1", captured(false));
    assert_eq!(node.step(&wanted), []);

    let taken = CheckpointEvent::Taken { file: file(), stats: CheckpointStats::default() };
    assert_eq!(checkpoint_event(&node, &wanted), Some(taken));
    let next = with_checkpoint(&checkpoint_request("two", true));
    assert_eq!(
        node.step(&next),
        [InstanceAction::Checkpoint(checkpoint_request("two", true).into())]
    );
}

#[test]
fn stopping_task_stays_frozen_until_checkpoint_commits() {
    let mut node = running();
    let wanted = with_checkpoint(&checkpoint_request("one", false));
    node.step(&wanted);
    node.observe("redis-0@1", captured(true));
    assert_eq!(node.step(&wanted), []);
    let stop = assignment(&[task(1, DesiredState::Stop)], &[]);
    assert_eq!(node.step(&stop), [InstanceAction::Remove]);
}

#[test]
fn canceled_checkpoint_resumes_task() {
    let mut node = running();
    node.step(&with_checkpoint(&checkpoint_request("one", false)));
    node.observe("redis-0@1", captured(true));
    assert_eq!(node.step(&assignment(&[task(1, DesiredState::Run)], &[])), [InstanceAction::Thaw]);

    let mut node = running();
    node.step(&with_checkpoint(&checkpoint_request("one", true)));
    assert_eq!(
        node.step(&assignment(&[task(1, DesiredState::Run)], &[])),
        [InstanceAction::Cancel]
    );
}

#[test]
fn failed_checkpoint_thaws_task() {
    let mut node = running();
    let wanted = with_checkpoint(&checkpoint_request("one", false));
    node.step(&wanted);
    node.observe(
        "redis-0@1",
        InstanceEvent::CaptureFailed { message: "no room".into(), frozen: true },
    );
    assert_eq!(node.step(&wanted), [InstanceAction::Thaw]);
    assert_eq!(
        checkpoint_event(&node, &wanted),
        Some(CheckpointEvent::Failed { failure: "no room".into() })
    );
    node.observe("redis-0@1", InstanceEvent::Thawed);

    assert_eq!(node.step(&wanted), [], "a failed checkpoint is not retried");
}

#[test]
fn exit_during_checkpoint_fails_it() {
    let mut node = running();
    let wanted = with_checkpoint(&checkpoint_request("one", true));
    node.step(&wanted);
    node.observe("redis-0@1", exit(1));
    node.observe(
        "redis-0@1",
        InstanceEvent::CaptureFailed { message: "it is gone".into(), frozen: false },
    );
    assert_eq!(
        checkpoint_event(&node, &wanted),
        Some(CheckpointEvent::Failed { failure: "it is gone".into() })
    );

    assert_eq!(node.observed.instances[&"redis-0@1".parse().unwrap()].stage, InstanceStage::Exited);
}

#[test]
fn restore_is_retried_until_container_has_run() {
    let restored =
        TaskAssignment { restore: Some("one".parse().unwrap()), ..task(1, DesiredState::Run) };
    let wanted = assignment(std::slice::from_ref(&restored), &[]);
    let mut node = TestNode::default();
    assert_eq!(node.step(&wanted), [InstanceAction::Start(restored.clone())]);

    // The shim exits with an error before the worker reports the failure.
    node.observe("redis-0@1", exit(255));
    node.observe("redis-0@1", InstanceEvent::StartFailed { message: "no file".into() });
    node.now_ms = 60_000;
    assert_eq!(
        node.step(&wanted),
        [InstanceAction::Start(restored)],
        "must not fall back to the image"
    );

    node.observe("redis-0@1", InstanceEvent::Started);
    node.observe("redis-0@1", exit(1));
    node.now_ms = 120_000;
    assert_eq!(
        node.step(&wanted),
        [InstanceAction::Start(task(1, DesiredState::Run))],
        "a container that has run restarts from its image"
    );
}

#[test]
fn interrupted_restore_is_retried_from_checkpoint() {
    let mut restored =
        TaskAssignment { restore: Some("one".parse().unwrap()), ..task(1, DesiredState::Run) };
    Arc::make_mut(&mut restored.template).restart.mode = RestartMode::Never;

    let wanted = assignment(std::slice::from_ref(&restored), &[]);
    for (stage, phase, next) in [
        (InstanceStage::Broken, TaskPhase::Preparing, InstanceAction::Start(restored.clone())),
        (InstanceStage::Failed, TaskPhase::Failed, InstanceAction::Start(restored.clone())),
        // CRIU failed while the agent was down.
        (InstanceStage::Exited, TaskPhase::BackOff, InstanceAction::Start(restored.clone())),
        // The container only runs once it is released.
        (InstanceStage::Held, TaskPhase::Preparing, InstanceAction::Release),
    ] {
        let mut node = TestNode { now_ms: 60_000, ..TestNode::default() };
        let mut found = Instance::new(stage, 0);
        found.last_exit =
            Some(Exit { code: 255, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 });
        node.observed.instances.insert("redis-0@1".parse().unwrap(), found);

        let reported = StatusReports::new(&wanted, &node.observed)
            .tasks
            .into_values()
            .next()
            .map(|report| report.phase);
        assert_eq!((reported, node.step(&wanted)), (Some(phase), vec![next]), "{stage:?}");
    }
}

#[test]
fn file_is_reported_again_if_node_is_not_a_holder() {
    let here = "10.77.0.11:7100".parse().unwrap();
    let kept = BTreeMap::from([("one".parse().unwrap(), file().digest)]);
    let reports = |sent: &BTreeMap<_, _>, order: CheckpointAssignment| {
        let update = checkpoint_file_reports(&kept, sent, &with_checkpoint(&order), here);
        update.into_iter().map(|report| report.event).collect::<Vec<_>>()
    };
    let released = CheckpointAssignment {
        action: CheckpointAction::Keep { file: file() },
        ..checkpoint_request("one", true)
    };
    let known = CheckpointAssignment { holders: vec![here], ..released.clone() };

    let other = CheckpointFile { digest: "sha256:2".into(), ..file() };
    assert_eq!(
        reports(&BTreeMap::new(), known.clone()),
        [CheckpointEvent::Held { digest: file().digest }]
    );
    assert_eq!(reports(&kept, known), []);
    assert_eq!(reports(&kept, released.clone()), reports(&BTreeMap::new(), released.clone()));

    assert_eq!(
        reports(
            &kept,
            CheckpointAssignment { action: CheckpointAction::Keep { file: other }, ..released }
        ),
        []
    );
}
