//! Each test lets a cluster go on after a backup, and resumes the backup with the reports of its
//! nodes. The simulation adds faults.

use std::collections::BTreeMap;

use dray_model::assignment::{
    Assignment, CheckpointEvent, CheckpointReport, MigrationReport, TaskReport, VolumeAction,
};
use dray_model::checkpoint::{CheckpointFile, CheckpointOrigin, CheckpointStats};
use dray_model::ids::{CheckpointName, Epoch, MigrationId};
use dray_model::migration::{MigrationReason, MigrationStats, Milestone, Side};
use dray_model::secret::{PutMode, SealedValue, SecretId, SecretKind};
use dray_model::spec::NodeLossPolicy;
use dray_model::task::Exit;
use dray_model::volume::StoredVolume;
use dray_model::{ClusterId, DesiredState, MigrationPhase, NodeName, TaskId, TaskPhase};
use serde_json::{Value, json};

use crate::apply::plan_record_held_node;
use crate::checkpoints::start_source;
use crate::command::{CheckpointRequest, Command, ImportedImage, NodeReport, Op};
use crate::outcome::Reply;
use crate::plan::{PlannerConfig, plan};
use crate::refusal::Refusal;
use crate::state::{ClusterIdentity, HeldNode, State};
use crate::testing::{cluster, join, run};

type Reports = BTreeMap<NodeName, HeldNode>;

fn start() -> State {
    let mut state = cluster(2);
    *state.identity_mut() = ClusterIdentity::new(ClusterId(1));
    let node = node(1);
    let reference = "app:1".into();
    let digest = "sha256:a".into();
    submit(
        &mut state,
        Op::ImportImage(ImportedImage {
            node,
            reference,
            digest,
            size_bytes: 1,
            charge: None,
            volumes: Vec::new(),
        }),
    );
    state
}

fn node(number: u8) -> NodeName {
    format!("node-{number}").parse().unwrap()
}

/// Applies `op`, and lets the planner and obedient nodes settle.
fn submit(state: &mut State, op: Op) {
    run(state, op).unwrap();
    for _ in 0..5 {
        for step in plan(state, state.clock_ms(), &PlannerConfig::default()).steps {
            drop(run(state, step.op));
        }

        for task in state.tasks().clone().values() {
            let Some(node) = task.node.clone() else { continue };
            let phase = if task.desired == DesiredState::Run {
                TaskPhase::Running
            } else {
                TaskPhase::Stopped
            };
            let tasks = vec![TaskReport::new(task.id.clone(), task.epoch, phase, 1)];
            let session = state.session(&node).unwrap();
            run(state, Op::Report(NodeReport { tasks, ..NodeReport::empty(node, session) }))
                .unwrap();
        }
    }

    record_position(state);
}

/// Records the last entry, as a leader does. Assignments from then on are ahead of older backups.
fn record_position(state: &mut State) {
    let index = state.applied();
    let leadership = state.identity().generation();
    state.identity_mut().record(leadership, index);
}

fn apply(state: &mut State, name: &str, replicas: u32, mut container: Value) {
    container["name"] = "main".into();
    container["image"] = "app:1".into();
    let spec = json!({"kind": "service", "replicas": replicas, "priority": 3, "template": {"containers": [container]}});
    let labels = [("app".into(), name.into())].into();
    let spec = serde_json::from_value(spec).unwrap();
    submit(state, Op::ApplyWorkload { name: name.parse().unwrap(), labels, spec });
}

fn with_volume() -> Value {
    json!({"volumes": [{"name": "data", "mountPath": "/data"}]})
}

/// Takes a checkpoint of `web-0`, which must run on `node-1`.
fn take_checkpoint(state: &mut State) -> CheckpointName {
    let name: CheckpointName = "mine".parse().unwrap();
    let request = CheckpointRequest {
        task: "web-0".parse().unwrap(),
        name: Some(name.clone()),
        leave_running: true,
        base: None,
        origin: CheckpointOrigin::User,
    };
    run(state, Op::CreateCheckpoint(request)).unwrap();
    let file = CheckpointFile { digest: "sha256:b".into(), size_bytes: 1, at_ms: state.clock_ms() };
    let event = CheckpointEvent::Taken { file, stats: CheckpointStats::default() };
    let checkpoints = vec![CheckpointReport { checkpoint: name.clone(), event }];
    let empty = NodeReport::empty(node(1), state.session(&node(1)).unwrap());
    submit(state, Op::Report(NodeReport { checkpoints, ..empty }));

    name
}

/// Starts a cluster in which `web-0` runs on `node-1`.
fn start_with_task() -> (State, TaskId) {
    let mut state = start();
    submit(&mut state, Op::Cordon { node: node(2) });
    apply(&mut state, "web", 1, json!({}));
    submit(&mut state, Op::Uncordon { node: node(2) });
    (state, "web-0".parse().unwrap())
}

/// Migrates a task to `node-2`, up to the freeze.
fn freeze(state: &mut State, task: &TaskId) -> MigrationId {
    let create = Op::CreateMigration {
        tasks: [task.clone()].into(),
        target: Some(node(2)),
        overrides: Box::default(),
        reason: MigrationReason::User,
        chosen: None,
    };
    submit(state, create);

    let id = state.task(task).unwrap().migration.unwrap();
    report_milestone(state, id, Side::Target, Milestone::Prepared);
    report_milestone(state, id, Side::Source, Milestone::Frozen);
    id
}

fn report_milestone(state: &mut State, migration: MigrationId, side: Side, milestone: Milestone) {
    let reporter = if side == Side::Source { node(1) } else { node(2) };
    let stats = MigrationStats::default();
    let migrations = vec![MigrationReport { migration, side, milestone, stats }];
    let empty = NodeReport::empty(reporter.clone(), state.session(&reporter).unwrap());
    run(state, Op::Report(NodeReport { migrations, ..empty })).unwrap();
    record_position(state);
}

fn reports(state: &State) -> Reports {
    let report = |node: &dray_model::Node| {
        let stored = StoredVolume { size_bytes: 1, modified_ms: 1 };
        let volumes = state
            .volumes()
            .on_node(&node.name)
            .map(|volume| (volume.dir.clone(), stored))
            .collect();

        let mut assignment = crate::assignment(state, &node.name);
        for image in assignment.images.values_mut() {
            image.holders.clear();
        }

        (node.name.clone(), HeldNode { info: node.info.clone(), assignment, volumes })
    };

    state.nodes().values().map(report).collect()
}

fn record(backup: &mut State, reports: Reports) {
    backup.identity_mut().restart_hold(1);
    for (node, report) in reports {
        if let Some(op) = plan_record_held_node(backup, &node, report) {
            run(backup, op).unwrap();
        }
    }
}

/// Returns the differences, one per line.
fn resume(backup: &mut State, reports: Reports) -> Result<String, Refusal> {
    resume_with(backup, reports, false)
}

fn resume_with(
    backup: &mut State,
    reports: Reports,
    ignore_missing_nodes: bool,
) -> Result<String, Refusal> {
    record(backup, reports);
    let reply = run(backup, Op::ResumeCluster { ignore_missing_nodes, etag: None })?;
    let Reply::Resumed { differences, .. } = reply else { panic!("{reply:?}") };
    let steps = plan(backup, backup.clock_ms(), &PlannerConfig::default()).steps;
    assert!(!steps.iter().any(|step| matches!(step.op, Op::StopTask { .. })), "{steps:?}");
    Ok(differences.iter().map(|one| format!("{}: {}\n", one.object, one.change)).collect())
}

#[test]
fn nodes_get_the_assignments_that_they_have() {
    let mut live = start();
    apply(&mut live, "web", 1, json!({}));
    apply(&mut live, "old", 1, json!({}));

    let mut backup = live.clone();
    join(&mut live, 3);
    apply(&mut live, "web", 3, json!({}));
    apply(&mut live, "db", 1, with_volume());
    submit(&mut live, Op::DeleteWorkload { name: "old".parse().unwrap(), volumes: false });
    submit(&mut live, Op::Cordon { node: node(2) });

    let mut some = reports(&live);
    some.remove(&node(2));
    assert_eq!(
        resume(&mut backup.clone(), some),
        Err(Refusal::NodesMissing { nodes: "node-2".into() })
    );

    let differences = resume(&mut backup, reports(&live)).unwrap();
    for expected in [
        "node/node-3: new",
        "node/node-2: changed: cordon",
        "workload/db: new",
        "workload/web: changed: replicas",
        "workload/old: no longer on any node: scaled to 0",
    ] {
        assert!(differences.contains(expected), "{expected:?} is missing in:\n{differences}");
    }

    for name in live.nodes().keys() {
        let essence = |state| {
            let Assignment { mut tasks, workloads, node, .. } = crate::assignment(state, name);
            for task in tasks.values_mut() {
                task.image = None;
            }
            (tasks, workloads, node)
        };
        assert_eq!(essence(&backup), essence(&live), "{name}");
    }

    assert_eq!(
        backup.workload(&"db".parse().unwrap()).unwrap().spec,
        live.workload(&"db".parse().unwrap()).unwrap().spec
    );
    apply(&mut backup, "later", 3, json!({}));
    let ips: std::collections::BTreeSet<_> = backup.tasks().values().map(|task| task.ip).collect();
    assert_eq!((ips.len(), backup.tasks().len()), (7, 7));
}

#[test]
fn current_backup_has_no_differences() {
    let mut live = start();
    apply(&mut live, "db", 2, with_volume());
    let mut backup = live.clone();
    // The nodes are ahead, but only by an entry that changes nothing for them.
    submit(&mut live, Op::TakeSnapshot);
    assert_eq!(resume(&mut backup, reports(&live)).unwrap(), "");
    assert_eq!((backup.tasks(), backup.workloads()), (live.tasks(), live.workloads()));
}

#[test]
fn adopted_stop_takes_the_task_out_of_service() {
    let mut live = start();
    apply(&mut live, "web", 2, json!({}));
    let mut backup = live.clone();
    let id: TaskId = "web-0".parse().unwrap();
    run(&mut live, Op::StopTask { task: id.clone() }).unwrap();
    record_position(&mut live);

    resume(&mut backup, reports(&live)).unwrap();

    let task = backup.task(&id).unwrap();
    assert_eq!((task.desired, task.stop_index), (DesiredState::Stop, backup.applied()));
}

#[test]
fn uncommitted_migration_leaves_the_task_on_its_source() {
    let (mut live, task) = start_with_task();
    let mut backup = live.clone();
    let id = freeze(&mut live, &task);

    resume(&mut backup, reports(&live)).unwrap();

    let adopted = backup.task(&task).unwrap();
    assert_eq!((&adopted.node, adopted.migration), (&Some(node(1)), None));
    assert!(backup.migration(id).is_none());
}

#[test]
fn commit_counts_whichever_node_has_heard_of_it() {
    let (mut live, task) = start_with_task();
    let before_request = live.clone();
    let id = freeze(&mut live, &task);
    let before_commit = live.clone();
    report_milestone(&mut live, id, Side::Target, Milestone::Restored);

    for backup in [&before_request, &before_commit] {
        for unaware in [None, Some(node(1)), Some(node(2))] {
            let mut held = reports(&live);
            if let Some(name) = &unaware {
                held.insert(name.clone(), reports(&before_commit).remove(name).unwrap());
            }

            let mut restored = backup.clone();
            resume(&mut restored, held).unwrap();

            let adopted = restored.task(&task).unwrap();
            assert_eq!(adopted.node, Some(node(2)), "{unaware:?}");
            assert_eq!(adopted.epoch, live.task(&task).unwrap().epoch);
            assert_eq!(restored.migration(id).unwrap().phase, MigrationPhase::Committed);

            report_milestone(&mut restored, id, Side::Target, Milestone::Resumed);
            report_milestone(&mut restored, id, Side::Source, Milestone::Cleaned);
            assert_eq!(restored.migration(id).unwrap().phase, MigrationPhase::Cleaned);
            assert_eq!(restored.task(&task).unwrap().migration, None);
        }
    }
}

#[test]
fn source_cannot_push_a_task_onto_a_target_that_denies_the_migration() {
    let (mut live, task) = start_with_task();
    let mut backup = live.clone();
    let id = freeze(&mut live, &task);
    report_milestone(&mut live, id, Side::Target, Milestone::Restored);

    let mut held = reports(&live);
    held.insert(node(2), reports(&backup).remove(&node(2)).unwrap());
    resume(&mut backup, held).unwrap();

    assert!(crate::assignment(&backup, &node(2)).tasks.is_empty());
    assert!(backup.migration(id).is_none());
}

#[test]
fn finished_task_keeps_its_exit_code() {
    let mut live = start();
    apply(&mut live, "web", 1, json!({}));
    let mut backup = live.clone();
    let id: TaskId = "web-0".parse().unwrap();
    let exit = Exit { code: 3, signal: 0, oom_killed: false, node_oom: false, at_ms: 1 };
    live.edit_task(&id, |task| {
        task.observed.phase = TaskPhase::Exited;
        task.observed.last_exit = Some(exit);
    });
    submit(&mut live, Op::TakeSnapshot);

    resume(&mut backup, reports(&live)).unwrap();

    assert_eq!(backup.task(&id).unwrap().observed.last_exit, Some(exit));
}

#[test]
fn task_that_the_backup_lacks_restores_only_its_own_checkpoints() {
    let mut live = start();
    let mut backup = live.clone();
    submit(&mut live, Op::Cordon { node: node(2) });
    apply(&mut live, "web", 1, json!({}));
    take_checkpoint(&mut live);

    // The cluster is resumed after the checkpoint was taken.
    let index = backup.applied() + 1;
    let later = Command::new(live.clock_ms() + 1000, Op::TakeSnapshot);
    crate::apply(&mut backup, index, &later).result.unwrap();

    let is_restored_after_node_loss = |reports: Reports| {
        let mut state = backup.clone();
        resume(&mut state, reports).unwrap();

        let id: TaskId = "web-0".parse().unwrap();
        let mut workload = state.workload(&id.workload).unwrap().clone();
        workload.spec.on_node_loss = Some(NodeLossPolicy::Restore);
        start_source(&state, state.task(&id).unwrap(), &workload).checkpoint().is_some()
    };
    assert!(is_restored_after_node_loss(reports(&live)));

    let mut of_earlier_task = reports(&live);
    for report in of_earlier_task.values_mut() {
        for checkpoint in report.assignment.checkpoints.values_mut() {
            checkpoint.subject.ip = [10, 88, 9, 9].into();
        }
    }
    assert!(!is_restored_after_node_loss(of_earlier_task));
}

#[test]
fn volume_keeps_the_creation_time_that_identifies_its_backups() {
    let mut live = start();
    let mut backup = live.clone();
    for _ in 0..10 {
        submit(&mut live, Op::TakeSnapshot);
    }
    apply(&mut live, "db", 1, with_volume());

    resume(&mut backup, reports(&live)).unwrap();

    let volume = live.volumes().records().values().next().unwrap();
    assert_eq!(backup.volume(&volume.id).unwrap().created_ms, volume.created_ms);
}

#[test]
fn other_creation_time_of_a_volume_is_a_difference() {
    let mut live = start();
    apply(&mut live, "db", 1, with_volume());
    let mut backup = live.clone();
    submit(&mut live, Op::TakeSnapshot);

    let mut reports = reports(&live);
    for task in reports.values_mut().flat_map(|report| report.assignment.tasks.values_mut()) {
        task.volumes[0].created_ms -= 1;
    }

    let differences = resume(&mut backup, reports).unwrap();
    assert!(differences.contains("has another backup history"), "{differences}");
}

#[test]
fn unused_volume_is_adopted_only_if_its_copy_is_certain() {
    let mut live = start();
    let backup = live.clone();
    apply(&mut live, "db", 1, with_volume());
    apply(&mut live, "db", 0, with_volume());
    let volume = live.volumes().records().values().next().unwrap();
    let mut restored = backup.clone();
    resume(&mut restored, reports(&live)).unwrap();
    assert_eq!(restored.volume(&volume.id).unwrap().dir, volume.dir);

    let mut restored = backup;
    let mut twice = reports(&live);
    let stored = StoredVolume { size_bytes: 1, modified_ms: 1 };
    twice.get_mut(&node(2)).unwrap().volumes.insert(volume.dir.for_replica(9), stored);
    assert!(resume(&mut restored, twice).unwrap().contains("its current copy is unknown"));
    let adopted = restored.volume(&volume.id).unwrap();
    assert!(adopted.used && adopted.dir == volume.dir.for_missing());
}

#[test]
fn lost_secret_is_named() {
    let mut live = start();
    let mut backup = live.clone();
    let id = SecretId { kind: SecretKind::Secret, name: "shop".into() };
    let values =
        [("password".into(), SealedValue { fingerprint: 5, ..SealedValue::default() })].into();
    let mode = PutMode::Replace;
    let deferred = Default::default();

    let project = String::new();
    submit(
        &mut live,
        Op::PutSecret(crate::command::SecretWrite {
            id: id.clone(),
            values,
            mode,
            deferred,
            project,
        }),
    );

    apply(
        &mut live,
        "web",
        1,
        json!({"env": [{"name": "P", "value": "", "source": {"id": id, "key": "password"}}]}),
    );

    let differences = resume(&mut backup, reports(&live)).unwrap();
    assert!(
        differences.contains("secret/shop: the value that web runs with is lost"),
        "{differences}"
    );
    assert!(
        differences.contains("workload/web: revision 1 has image app:1, secret/shop"),
        "{differences}"
    );
}

#[test]
fn implausible_claims_are_not_adopted() {
    let mut live = start();
    let backup = live.clone();
    apply(&mut live, "web", 1, json!({}));

    let lies: [fn(&mut Assignment); 4] = [
        |one| one.tasks.values_mut().for_each(|task| task.epoch = Epoch(u64::MAX)),
        |one| one.tasks.values_mut().for_each(|task| task.ip = [192, 0, 2, 1].into()),
        |one| {
            one.tasks.values_mut().for_each(|task| task.ip = one.node.as_ref().unwrap().overlay_ip)
        },
        |one| {
            one.workloads
                .values_mut()
                .for_each(|workload| std::sync::Arc::make_mut(workload).spec.replicas = u32::MAX)
        },
    ];

    for (number, lie) in lies.iter().enumerate() {
        let mut restored = backup.clone();
        let mut reports = reports(&live);
        for report in reports.values_mut() {
            lie(&mut report.assignment);
        }
        resume(&mut restored, reports).unwrap();
        assert!(restored.tasks().is_empty() && restored.workloads().is_empty(), "lie {number}");
    }
}

#[test]
fn ignored_node_loses_its_tasks_but_not_its_files() {
    let mut live = start();
    submit(&mut live, Op::Cordon { node: node(2) });
    apply(&mut live, "web", 1, json!({}));

    let name = take_checkpoint(&mut live);

    let mut backup = live.clone();
    submit(&mut live, Op::TakeSnapshot);
    let mut reports = reports(&live);
    let settings = reports.get_mut(&node(1)).unwrap().assignment.node.as_mut().unwrap();
    settings.overlay_ip = [192, 0, 2, 1].into();
    reports.get_mut(&node(2)).unwrap().assignment.checkpoints.clear();
    let differences = resume(&mut backup, reports).unwrap();

    assert!(differences.contains("node/node-1: ignored"), "{differences}");
    assert!(backup.tasks().is_empty());
    assert!(backup.images().get("app:1").unwrap().holders.contains(&node(1)));
    assert!(backup.checkpoint(&name).unwrap().holders.contains(&node(1)));
}

#[test]
fn slot_of_a_missing_node_does_not_start_empty() {
    let mut live = start();
    let mut backup = live.clone();
    apply(
        &mut live,
        "db",
        2,
        json!({"volumes": [{"name": "data", "mountPath": "/data", "replicas": 2}]}),
    );

    let lost = live.volumes().on_node(&node(2)).next().unwrap();
    let mut reports = reports(&live);
    reports.remove(&node(2));
    resume_with(&mut backup, reports, true).unwrap();

    let adopted = backup.volume(&lost.id).unwrap();
    assert!(adopted.used && adopted.dir == adopted.dir.for_missing());

    // Deleting the node would discard a replica that seems empty. As a found volume, it stays.
    assert!(lost.replica.is_some() && adopted.replica.is_none());
}

#[test]
fn workload_that_only_a_missing_node_ran_does_not_start_empty() {
    let mut live = start();
    let mut container = with_volume();
    container["name"] = "main".into();
    container["image"] = "app:1".into();
    let spec = json!({"kind": "service", "replicas": 1, "template": {"containers": [container]}});
    let spec = serde_json::from_value(spec).unwrap();
    let name = "db".parse().unwrap();
    run(&mut live, Op::ApplyWorkload { name, labels: Default::default(), spec }).unwrap();

    // The backup has the workload, but not the placement of its task.
    let backup = live.clone();
    submit(&mut live, Op::TakeSnapshot);
    let lost = live.volumes().records().values().next().unwrap();

    // The other node is either ahead of the backup or not.
    for mut reports in [reports(&live), reports(&backup)] {
        reports.remove(&lost.node);
        let mut restored = backup.clone();
        resume_with(&mut restored, reports, true).unwrap();

        let adopted = restored.volume(&lost.id).unwrap();
        assert!(adopted.used && adopted.dir == adopted.dir.for_missing());
        assert_ne!(adopted.node, lost.node);
    }
}

#[test]
fn volume_whose_task_may_be_on_a_missing_node_is_not_reused() {
    let mut live = start();
    apply(&mut live, "db", 1, with_volume());
    let mut backup = live.clone();
    let volume = live.volumes().records().values().next().unwrap().clone();
    apply(&mut live, "db", 0, with_volume());

    let mut reports = reports(&live);
    reports.retain(|node, _| *node == volume.node);
    resume_with(&mut backup, reports, true).unwrap();

    assert_eq!(backup.volume(&volume.id).unwrap().dir, volume.dir.for_missing());
}

#[test]
fn old_deletion_keeps_the_volumes_of_a_later_workload() {
    let mut live = start();
    apply(&mut live, "db", 1, with_volume());
    let mut backup = live.clone();
    let delete = Op::DeleteWorkload { name: "db".parse().unwrap(), volumes: true };
    run(&mut backup, delete.clone()).unwrap();
    submit(&mut live, delete);

    for replicas in [1, 0] {
        apply(&mut live, "db", replicas, with_volume());
    }

    resume(&mut backup, reports(&live)).unwrap();
    submit(&mut backup, Op::TakeSnapshot);
    assert!(backup.workloads().is_empty() && backup.volumes().records().len() == 1);
}

#[test]
fn late_node_undoes_nothing_of_the_resumed_cluster() {
    let mut live = start();
    apply(&mut live, "web", 2, json!({}));
    let mut resumed = live.clone();
    resume(&mut resumed, reports(&live)).unwrap();
    submit(&mut resumed, Op::Cordon { node: node(2) });
    apply(&mut resumed, "web", 3, json!({}));
    // The former schedulers give the next IP to another task.
    submit(&mut live, Op::Cordon { node: node(1) });
    apply(&mut live, "other", 1, json!({}));

    let before = crate::assignment(&resumed, &node(1)).tasks;
    let mut mixed = reports(&resumed);
    mixed.extend(reports(&live).remove_entry(&node(2)));
    let differences = resume(&mut resumed, mixed).unwrap();
    assert!(differences.contains("task/other-0: will be stopped on node-2"), "{differences}");
    assert_eq!((before.len(), crate::assignment(&resumed, &node(1)).tasks), (2, before));
}

#[test]
fn late_node_keeps_no_revision_whose_number_was_reused() {
    let mut live = start();
    apply(&mut live, "web", 1, json!({}));
    let mut resumed = live.clone();
    resume(&mut resumed, reports(&live)).unwrap();

    for (state, args) in [(&mut resumed, "new"), (&mut live, "lost")] {
        apply(state, "web", 1, json!({"args": [args]}));
        for _ in 0..3 {
            submit(state, Op::TakeSnapshot);
        }
    }

    let web = "web".parse().unwrap();
    let before = resumed.workload(&web).unwrap().spec.template.clone();
    let differences = resume(&mut resumed, reports(&live)).unwrap();
    assert!(differences.contains("the cluster has another revision 2"), "{differences}");

    assert_eq!(resumed.workload(&web).unwrap().spec.template, before);
}

#[test]
fn node_cannot_make_itself_a_replica() {
    let mut live = start();
    let mut backup = live.clone();
    apply(&mut live, "db", 1, with_volume());

    let volume = live.volumes().records().values().next().unwrap();
    let mut reports = reports(&live);
    let keep = VolumeAction::Keep { from: volume.node.clone(), size_bytes: 1 };
    let liar = reports.iter_mut().find(|(node, _)| **node != volume.node).unwrap().1;
    liar.assignment.volumes.insert(volume.dir.for_replica(1), keep);
    resume(&mut backup, reports).unwrap();

    assert_eq!(backup.volume(&volume.id).unwrap().replica, None);
}

#[test]
fn retired_replica_is_not_taken_for_the_volume() {
    let mut live = start();
    let mut backup = live.clone();
    apply(&mut live, "db", 1, with_volume());
    let mut reports = reports(&live);

    let id: dray_model::VolumeId = "old-0/data".parse().unwrap();
    let dir = dray_model::VolumeDir::new(&id, 1, Epoch(1));
    for report in reports.values_mut() {
        report.assignment.volumes.insert(dir.clone(), VolumeAction::Retain);
        report.volumes.insert(dir.clone(), StoredVolume { size_bytes: 1, modified_ms: 1 });
    }

    resume(&mut backup, reports).unwrap();
    assert_eq!(backup.volume(&id), None);
}

#[test]
fn confirmation_is_for_the_reports_that_were_shown() {
    let mut state = start();
    let mut reports = reports(&state);
    record(&mut state, reports.clone());

    let etag = Some(state.identity().hold().unwrap().etag);
    let report = reports.get_mut(&node(1)).unwrap();
    let replaced = (0..10).filter(|_| {
        report.assignment.position.as_mut().unwrap().index += 1;
        plan_record_held_node(&state, &node(1), report.clone())
            .is_some_and(|op| run(&mut state, op).is_ok())
    });
    assert_eq!(replaced.count(), 4);
    assert_eq!(
        run(&mut state, Op::ResumeCluster { ignore_missing_nodes: false, etag }),
        Err(Refusal::ReportsChanged)
    );
}
