//! Runs the `clusterctl` binary against fake schedulers, including ones that fail mid-operation.

#![expect(clippy::unwrap_used, reason = "a test that can't be set up must fail")]

mod bundle;
mod fake;
mod namespaces;
mod running;
mod waiting;

use std::io::{BufRead, Read, Write};
use std::process::Stdio;

use dray_api::Object;
use dray_proto::status::Reason;
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1 as wire;
use fake::{Recorder, Schedulers, Script, Watched};
use rustix::termios::{self, tcgetattr, tcsetwinsize};
use tonic::Status;

const MANIFEST: &str = "\
apiVersion: dray/v1
kind: Workload
metadata:
  name: NAME
spec:
  type: service
  template:
    containers:
      - {name: main, image: redis:7}
";

/// Writes a manifest file with one workload per name, and returns its path.
fn manifest(schedulers: &Schedulers, names: &[&str]) -> String {
    let path = schedulers.path().join("a.yaml");
    let documents: Vec<String> = names.iter().map(|name| MANIFEST.replace("NAME", name)).collect();
    std::fs::write(&path, documents.join("---\n")).unwrap();
    path.display().to_string()
}

fn no_leader() -> Status {
    Reason::NoLeader.status("no leader is known")
}

fn named(name: &str) -> Option<wire::Metadata> {
    Some(wire::Metadata { name: name.into(), ..Default::default() })
}

/// Builds a workload at its first revision, with a `Ready` condition that has this message.
fn workload_with(name: &str, is_ready: bool, failed: bool, message: &str) -> wire::Workload {
    let ready = wire::Condition {
        r#type: "Ready".into(),
        status: is_ready,
        failed,
        message: message.into(),
        ..Default::default()
    };
    let status =
        wire::WorkloadStatus { revision: 1, conditions: vec![ready], ..Default::default() };
    wire::Workload { status: Some(status), ..wire::Workload::named(name) }
}

/// Reports that every workload of the request was created.
fn applied(request: wire::ApplyRequest) -> Vec<wire::ApplyResponse> {
    let created = |document: wire::Document| {
        let Some(wire::document::Object::Workload(asked)) = document.object else {
            panic!("not a workload")
        };

        let workload =
            wire::Workload { status: workload_with("", false, false, "").status, ..asked };
        let change = wire::Change::Created.into();
        let response =
            wire::PutWorkloadResponse { workload: Some(workload), change, ..Default::default() };
        let result =
            wire::ApplyResult { result: Some(wire::apply_result::Result::Workload(response)) };
        wire::ApplyResponse { message: Some(wire::apply_response::Message::Result(result)) }
    };

    request.documents.into_iter().map(created).collect()
}

#[test]
fn write_fails_over_with_same_request_id() {
    let first = Recorder::default();
    let second = Recorder::default();
    let seen_first = first.clone();
    let seen_second = second.clone();

    let schedulers = Schedulers::new()
        .with_dead_socket()
        .with(Script {
            apply: Box::new(move |request| {
                seen_first.add(request.request_id);
                Err(no_leader())
            }),
            ..Default::default()
        })
        .with(Script {
            apply: Box::new(move |request| {
                seen_second.add(request.request_id.clone());
                Ok(applied(request))
            }),
            ..Default::default()
        });
    let file = manifest(&schedulers, &["redis"]);
    let (code, out, err) = schedulers.run(&format!("apply --no-wait -f {file}"));
    assert_eq!((code, out.as_str(), err.as_str()), (0, "workload/redis created\n", ""));
    assert_eq!(first.all(), second.all());

    assert!(first.all().len() == 1 && !first.all()[0].is_empty());
}

#[test]
fn connection_error_lists_schedulers_tried() {
    let schedulers = Schedulers::new().with_dead_socket().with_dead_socket();
    let (code, out, err) = schedulers.run("get tasks");
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.starts_with("error: unable to connect to any scheduler; tried:"), "{err}");
    assert!(
        err.contains("scheduler-1/api.sock: Connection refused") && err.contains("scheduler-2/"),
        "{err}"
    );
    let (code, _, err) = Schedulers::new().run("get tasks");
    assert!(code == 1 && err.contains("no cluster found"), "{err}");
}

#[test]
fn apply_changes_nothing_if_one_document_is_rejected() {
    let seen = Recorder::default();
    let applies = seen.clone();
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(move |request| {
            applies.add(request.documents.len());
            let field = "documents[1].spec.template.containers[0].image";
            Err(dray_proto::convert::ValidationError::field(field, "there is no such image").into())
        }),
        ..Default::default()
    });
    let file = manifest(&schedulers, &["a", "b", "c"]);
    let (code, out, err) = schedulers.run(&format!("apply --no-wait -f {file}"));
    assert_eq!((code, out.as_str()), (1, ""));

    let first =
        format!("error: {file}:19:22: spec.template.containers[0].image: there is no such image\n");
    assert!(err.starts_with(&first), "{err}");

    assert_eq!(seen.all(), [3], "all documents must be in one atomic request");
}

fn migration(phase: wire::MigrationPhase, failure: &str) -> wire::Migration {
    wire::Migration {
        metadata: named("m-1"),
        task: "redis-0".into(),
        source: "node-1".into(),
        target: "node-2".into(),
        phase: phase.into(),
        failure: failure.into(),
        history: vec![wire::PhaseTime { phase: phase.into(), at: from_ms(1_000) }],
        ..Default::default()
    }
}

fn sent(index: u64, object: Watched) -> Result<(u64, Watched), Status> {
    Ok((index, object))
}

/// Scripts a scheduler whose migration reaches phase `end` after the first watch stream breaks.
fn migrating(end: wire::MigrationPhase, failure: &'static str, watches: &Recorder<u64>) -> Script {
    use Watched::{Migration, Synced};

    let watches = watches.clone();
    Script {
        create_migration: Box::new(|_| Ok(migration(wire::MigrationPhase::Reserved, ""))),
        task: Box::new(|_| {
            Ok(wire::Task {
                node: "node-1".into(),
                phase: wire::TaskPhase::Running.into(),
                ..Default::default()
            })
        }),
        watch: Box::new(move |request| {
            watches.add(request.after_index);
            let begun = migration(wire::MigrationPhase::Reserved, "");
            match watches.all().len() {
                1 => vec![sent(0, Migration(begun)), sent(7, Synced), Err(no_leader())],
                2 => vec![Err(Reason::Compacted.status("too long ago"))],
                _ => vec![sent(0, Migration(migration(end, failure))), sent(9, Synced)],
            }
        }),
        ..Default::default()
    }
}

#[test]
fn migrate_wait_survives_broken_watch() {
    let watches = Recorder::default();
    let schedulers = Schedulers::new().with(migrating(wire::MigrationPhase::Cleaned, "", &watches));
    let (code, out, err) = schedulers.run("migrate redis-0 --to node-2 --wait");
    assert_eq!(code, 0, "{err}");
    assert!(out.contains("redis-0 migrated to node-2"), "{out}");
    // A full list, then a resume from the synced index, then a full list again after compaction.
    assert_eq!(watches.all(), [0, 7, 0]);
}

#[test]
fn piped_progress_has_no_duplicate_lines() {
    use Watched::Migration;
    use wire::MigrationPhase::{Cleaned, Converged, Reserved};

    let at = |(phase, round)| {
        let progress = Some(wire::TransferStatus { round, ..Default::default() });
        sent(0, Migration(wire::Migration { progress, ..migration(phase, "") }))
    };

    let script = Script {
        create_migration: Box::new(|_| Ok(migration(Reserved, ""))),
        watch: Box::new(move |_| [(Converged, 1), (Converged, 2), (Cleaned, 2)].map(at).into()),
        ..Default::default()
    };

    assert_eq!(
        Schedulers::new().with(script).run("migrate redis-0 --wait").2,
        "redis-0: converged\n"
    );
}

#[test]
fn migrate_says_once_that_it_waits_for_a_blocker() {
    use Watched::Migration;
    use wire::MigrationPhase::{Cleaned, PreCopy, Reserved};

    let at = |(phase, round)| {
        let waiting_for = "a command runs".to_owned();
        let progress = Some(wire::TransferStatus { round, waiting_for, ..Default::default() });
        sent(0, Migration(wire::Migration { progress, ..migration(phase, "") }))
    };

    let script = Script {
        create_migration: Box::new(|_| Ok(migration(Reserved, ""))),
        watch: Box::new(move |_| [(PreCopy, 1), (PreCopy, 2), (Cleaned, 2)].map(at).into()),
        ..Default::default()
    };

    let stderr = Schedulers::new().with(script).run("migrate redis-0 --wait").2;
    let after_phase: Vec<&str> = stderr.lines().skip(1).collect();
    assert_eq!(after_phase, ["redis-0: the freeze is postponed: a command runs"]);
}

#[test]
fn migrate_prints_the_schedulers_warnings() {
    let script = Script {
        create_migration: Box::new(|_| {
            let warnings = vec!["app-0 is left behind".to_owned()];
            Ok(wire::Migration { warnings, ..migration(wire::MigrationPhase::Reserved, "") })
        }),
        ..Default::default()
    };

    let stderr = Schedulers::new().with(script).run("migrate redis-0 --no-wait").2;
    assert!(stderr.contains("warning: app-0 is left behind"), "{stderr}");
}

#[test]
fn migrate_wait_trusts_only_an_outcome_that_it_has_seen() {
    use Watched::{Migration, Removed};
    use wire::MigrationPhase::{Cleaned, Reserved};

    let member =
        |name: &str, phase| wire::Migration { metadata: named(name), ..migration(phase, "") };
    let run = |removed: &'static str| {
        let script = Script {
            create_group: Box::new(move |_| {
                let items = vec![member("m-1", Reserved), member("m-2", Reserved)];
                Ok(wire::CreateMigrationGroupResponse { items })
            }),
            watch: Box::new(move |_| {
                let removal = Removed(Box::new(Migration(member(removed, Cleaned))));
                let last = wire::Migration { target: "node-3".into(), ..member("m-2", Cleaned) };
                vec![
                    sent(0, Migration(member("m-1", Cleaned))),
                    sent(0, Migration(member("m-2", Reserved))),
                    sent(7, Watched::Synced),
                    sent(8, removal),
                    sent(9, Migration(last)),
                ]
            }),
            ..Default::default()
        };
        Schedulers::new().with(script).run("migrate web-0 db-0 --group --to node-2 --wait")
    };

    let (code, out, err) = run("m-1");
    assert!(code == 0 && out.contains("migrated to node-3"), "{out}{err}");

    let (code, out, err) = run("m-2");
    assert!(code != 0 && !out.contains("migrated to"), "{out}");
    assert!(err.contains("the outcome of migration/m-2 is unknown"), "{err}");
}

#[test]
fn migrate_wait_fails_on_abort() {
    let watches = Recorder::default();
    let script = migrating(wire::MigrationPhase::Aborted, "cancelled by the user", &watches);
    let (code, out, err) = Schedulers::new().with(script).run("migrate redis-0 --wait");
    assert_eq!(code, 1);
    assert!(out.ends_with("redis-0 is still running on node-1\n"), "{out}");
    assert!(err.contains("warning: migration/m-1 was aborted: cancelled by the user"), "{err}");

    let watches = Recorder::default();
    let script = migrating(wire::MigrationPhase::Aborted, "cancelled by the user", &watches);
    let (code, out, _) = Schedulers::new().with(script).run("migrate redis-0 --wait -o json");
    let json: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, json["phase"].as_str()), (1, Some("aborted")));
}

#[test]
fn migrate_group_sends_one_request_and_waits() {
    use Watched::{Migration, Synced};

    let recorded = Recorder::default();
    let requests = recorded.clone();
    let member = |name: &str, task: &str, phase| wire::Migration {
        metadata: named(name),
        task: task.into(),
        group: "g-1".into(),
        ..migration(phase, "")
    };
    let both = move |phase| [member("m-1", "db-0", phase), member("m-2", "web-0", phase)];

    let schedulers = Schedulers::new().with(Script {
        create_group: Box::new(move |request| {
            requests.add((request.tasks, request.target, request.policy.unwrap_or_default()));
            let items = both(wire::MigrationPhase::Requested).to_vec();
            Ok(wire::CreateMigrationGroupResponse { items })
        }),
        watch: Box::new(move |_| {
            let now = both(wire::MigrationPhase::Cleaned).map(|member| sent(0, Migration(member)));
            now.into_iter().chain([sent(7, Synced)]).collect()
        }),
        ..Default::default()
    });

    let line = "migrate web-0 task/db-0 --group --to node-2 --wait --downtime-budget 50ms \
                --on-timeout force";
    let (code, out, err) = schedulers.run(line);
    assert_eq!(code, 0, "{err}");
    assert!(out.contains("migration/m-1: db-0 from node-1 to node-2 in g-1"), "{out}");
    assert!(
        out.contains("db-0 migrated to node-2") && out.contains("web-0 migrated to node-2"),
        "{out}"
    );

    let (tasks, target, policy) = recorded.all().remove(0);
    assert_eq!((tasks, target.as_str()), (vec!["web-0".to_owned(), "db-0".to_owned()], "node-2"));
    assert_eq!((policy.downtime_budget.ms(), policy.on_timeout()), (50, wire::OnTimeout::Force));
}

#[test]
fn migrate_reports_rejected_task_and_starts_the_rest() {
    let asked = Recorder::default();
    let script = |asked: Recorder<String>| Script {
        create_migration: Box::new(move |request| {
            asked.add(request.task.clone());
            match request.task.as_str() {
                "b-0" => Err(Reason::TaskNotRunning.status("b-0 does not run")),
                task => Ok(wire::Migration {
                    metadata: named(&format!("m-{task}")),
                    task: task.into(),
                    ..migration(wire::MigrationPhase::Requested, "")
                }),
            }
        }),
        ..Default::default()
    };
    let (code, out, err) =
        Schedulers::new().with(script(asked.clone())).run("migrate --no-wait a-0 b-0 c-0");
    assert_eq!(asked.all(), ["a-0", "b-0", "c-0"]);
    assert_eq!(code, 1);

    assert!(
        out.contains("migration/m-a-0 started: a-0")
            && out.contains("migration/m-c-0 started: c-0"),
        "{out}"
    );

    assert!(err.contains("warning: cannot migrate b-0: b-0 does not run"), "{err}");
    assert!(err.contains("were still started: migration/m-a-0, migration/m-c-0"), "{err}");
    let (code, out, err) =
        Schedulers::new().with(script(asked.clone())).run("migrate --no-wait b-0 b-0 -o json");
    let json: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, json["items"].as_array().map(Vec::len)), (1, Some(0)), "{err}");
    assert!(err.contains("no migrations were started"), "{err}");

    let (code, out, err) = Schedulers::new().with(script(asked)).run("migrate --no-wait b-0");
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.starts_with("error: b-0 does not run"), "{err}");
}

#[test]
fn migrate_dry_run_reports_blockers_and_estimate() {
    let response = |blocked: bool| {
        let finding = wire::PreflightFinding {
            severity: wire::Severity::Blocker.into(),
            check: "Traced".into(),
            message: "a debugger is attached".into(),
        };

        wire::PreflightMigrationResponse {
            task: "redis-0".into(),
            source: "node-1".into(),
            target: "node-2".into(),
            params: Some(wire::MigrationParams {
                downtime_budget: from_ms(100),
                ..Default::default()
            }),
            findings: if blocked { vec![finding] } else { Vec::new() },
            estimate: Some(wire::MigrationEstimate {
                processes: 3,
                memory_bytes: 64 << 20,
                freeze: from_ms(60),
                ..Default::default()
            }),
        }
    };

    let script = |blocked| Script {
        preflight: Box::new(move |_| Ok(response(blocked))),
        ..Default::default()
    };
    let (code, out, _) = Schedulers::new().with(script(false)).run("migrate redis-0 --dry-run");
    assert_eq!(code, 0);
    assert!(out.starts_with("redis-0 can be migrated from node-1 to node-2 (dry run)\n"), "{out}");
    assert!(out.contains("3 processes with 64Mi of memory"), "{out}");
    assert!(out.contains("freeze time: about 60.0 ms, plus the last dirty pages"), "{out}");

    let (code, out, _) =
        Schedulers::new().with(script(true)).run("migrate redis-0 --dry-run -o json");
    let json: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, json["findings"][0]["severity"].as_str()), (1, Some("blocker")));
}

#[test]
fn migrate_dry_run_names_the_group_only_for_a_group() {
    let groups = |line: &str| {
        let recorded: Recorder<String> = Recorder::default();
        let requests = recorded.clone();
        let script = Script {
            preflight: Box::new(move |request| {
                requests.add(request.group.join(","));
                Ok(wire::PreflightMigrationResponse::default())
            }),
            ..Default::default()
        };

        let (code, _, err) = Schedulers::new().with(script).run(line);
        assert_eq!(code, 0, "{err}");
        recorded.all()
    };

    assert_eq!(groups("migrate web-0 db-0 --dry-run"), ["", ""]);
    assert_eq!(groups("migrate web-0 db-0 --group --dry-run"), ["web-0,db-0", "web-0,db-0"]);
}

#[test]
fn ctrl_c_stops_waiting_but_not_the_migration() {
    use Watched::{Migration, Synced};

    let begun = || migration(wire::MigrationPhase::PreCopy, "");
    let watched = Recorder::default();
    let watches = watched.clone();
    let schedulers = Schedulers::new().with(Script {
        create_migration: Box::new(move |_| Ok(begun())),
        watch: Box::new(move |_| {
            watches.add(());
            vec![sent(0, Migration(begun())), sent(7, Synced), Err(no_leader())]
        }),
        ..Default::default()
    });
    let mut command = schedulers.clusterctl("migrate redis-0 --wait");
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until(|| !watched.all().is_empty());

    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(130), "{err}");
    assert!(err.contains("migration/m-1 is still in progress"), "{err}");

    assert!(err.contains("clusterctl cancel m-1"), "{err}");
}

/// Scripts a scheduler that drains `node-1`, which has the given tasks. Running tasks are migrating
/// if `moves` is set, and blocked otherwise.
fn draining(tasks: Vec<(&'static str, wire::TaskPhase)>, can_migrate: bool) -> Script {
    use Watched::{Node, Synced};

    let running: Vec<_> =
        tasks.iter().filter(|(_, phase)| *phase == wire::TaskPhase::Running).collect();
    let migrating =
        running.iter().filter(|_| can_migrate).map(|(id, _)| (*id).to_owned()).collect();
    let why = |id: &str| wire::BlockedTask { task: id.into(), reason: "it never moves".into() };
    let blocked = running.iter().filter(|_| !can_migrate).map(|(id, _)| why(id)).collect();
    let plan = wire::DrainNodeResponse { migrating, blocked, ..Default::default() };

    let drained = wire::Condition {
        r#type: "Drained".into(),
        status: running.is_empty(),
        failed: !running.is_empty() && !can_migrate,
        message: format!("{} left to migrate from node-1", running.len()),
        ..Default::default()
    };
    let node =
        wire::Node { draining: true, conditions: vec![drained], ..wire::Node::named("node-1") };

    Script {
        drain: Box::new(move |_| Ok(plan.clone())),
        node: node.clone(),
        watch: Box::new(move |_| vec![sent(0, Node(node.clone())), sent(7, Synced)]),
        ..Default::default()
    }
}

#[test]
fn drain_names_the_tasks_that_a_lost_node_took_along() {
    use Watched::{Migration, Synced};
    use wire::MigrationPhase::{Aborted, Cleaned, PreCopy};
    use wire::TaskPhase::Running;

    let mut script = draining(vec![("web-0", Running), ("web-1", Running)], true);
    script.node.set_liveness(wire::Liveness::Lost);
    script.node.conditions[0].failed = true;

    let update = |index, name, task: &str, phase| {
        let task = task.into();
        sent(
            index,
            Migration(wire::Migration { metadata: named(name), task, ..migration(phase, "") }),
        )
    };
    script.watch = Box::new(move |_| {
        vec![
            // This one is from before the drain.
            update(0, "m-1", "web-1", Cleaned),
            update(0, "m-2", "web-0", PreCopy),
            update(0, "m-3", "web-1", PreCopy),
            sent(7, Synced),
            update(8, "m-2", "web-0", Cleaned),
            update(9, "m-3", "web-1", Aborted),
        ]
    });

    let (code, _, err) = Schedulers::new().with(script).run("drain node-1");
    assert!(code == 1 && err.contains("node-1 was lost before web-1 was migrated"), "{err}");
    assert!(
        err.contains("web-0 migrated to node-2 (m-2") && !err.contains("before web-0"),
        "{err}"
    );
    assert!(err.contains("web-1 failed to migrate (m-3") && !err.contains("m-1"), "{err}");
}

#[test]
fn wait_prints_the_exit_code_from_the_watch() {
    let running = wire::Task::named("import-0");
    let last_exit = Some(wire::Exit { code: 3, ..Default::default() });
    let exited = wire::Task { last_exit, ..running.clone() };
    let script = Script {
        task: Box::new(move |_| Ok(running.clone())),
        watch: Box::new(move |_| {
            vec![sent(0, Watched::Task(exited.clone())), sent(7, Watched::Synced)]
        }),
        ..Default::default()
    };

    let (code, out, err) = Schedulers::new().with(script).run("wait pod import-0");
    assert_eq!((code, out.as_str()), (0, "3\n"), "{err}");
}

#[test]
fn drain_fails_if_the_node_is_uncordoned() {
    let mut script = draining(vec![("web-0", wire::TaskPhase::Running)], true);
    script.node.draining = false;
    script.node.conditions[0].failed = true;
    script.events = Box::new(|_| {
        let items = vec![wire::Event { by: "ann".into(), ..Default::default() }];
        Ok(wire::ListEventsResponse { items, ..Default::default() })
    });

    let (code, _, err) = Schedulers::new().with(script).run("drain node-1");
    assert!(code == 1 && err.contains("was uncordoned by ann"), "{err}");
}

#[test]
fn drain_reports_connections_that_it_cannot_check() {
    for (line, succeeds) in [("drain node-1", true), ("drain node-1 --connections 5m", false)] {
        let mut script = draining(Vec::new(), true);
        script.connections = Box::new(|_| Err(Status::unavailable("node-1: no connection")));

        let (code, _, err) = Schedulers::new().with(script).run(line);
        assert_eq!(code == 0, succeeds, "{err}");
        assert!(err.contains("failed to check for external connections"), "{err}");
    }
}

#[test]
fn drain_completes_when_no_task_is_running() {
    use wire::TaskPhase::{Exited, Running, Stopped};

    let ended = vec![("once-0", Exited), ("kept-0", Stopped)];
    let (code, out, err) =
        Schedulers::new().with(draining(ended.clone(), true)).run("drain node-1");
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.ends_with("node/node-1 drained\n"), "{out}");

    let one_stays = ended.into_iter().chain([("fixed-0", Running)]).collect();
    let (code, _, err) =
        Schedulers::new().with(draining(one_stays, false)).run("drain node-1 --wait");
    assert_eq!(code, 1);
    assert!(err.contains("warning: fixed-0 is still on node-1: it never moves\n"), "{err}");
    assert!(!err.contains("kept-0") && !err.contains("once-0"), "{err}");
    assert!(err.contains("clusterctl restart"), "{err}");

    for (moves, expected) in [(true, 0), (false, 1)] {
        let schedulers = Schedulers::new().with(draining(vec![("web-0", Running)], moves));
        let (code, _, err) = schedulers.run("drain node-1 --dry-run");
        assert!(code == expected && err.contains("from the last periodic check"), "{err}");
    }
}

#[test]
fn drain_fails_for_a_blocker_that_the_condition_does_not_know() {
    let mut script = draining(vec![("large-0", wire::TaskPhase::Running)], false);
    script.node.conditions[0].failed = false;

    let (code, _, err) = Schedulers::new().with(script).run("drain node-1 --timeout 60s");
    assert!(code == 1 && err.contains("large-0 is still on node-1: it never moves"), "{err}");
}

#[test]
fn drain_fails_if_it_misses_its_deadline() {
    for (deadline, expected) in [("1h", 0), ("1ns", 1)] {
        let schedulers = Schedulers::new().with(draining(Vec::new(), true));
        let (code, _, err) = schedulers.run(&format!("drain node-1 --deadline {deadline}"));
        assert!(code == expected && err.contains("missed its deadline") == (code == 1), "{err}");
    }
}

#[test]
fn drain_continues_after_client_stops_waiting() {
    let script = || draining(vec![("redis-0", wire::TaskPhase::Running)], true);
    let (code, out, _) = Schedulers::new().with(script()).run("drain node-1 --no-wait");
    assert!(
        code == 0 && out.starts_with("node/node-1 draining\n") && !out.contains("drained"),
        "{out}"
    );

    let (code, _, err) = Schedulers::new().with(script()).run("drain node-1 --timeout 2s");
    assert_eq!(code, 1);
    assert!(
        err.ends_with(
            "timed out after 2s waiting for node/node-1 (still draining): 1 left to migrate from node-1\n"
        ),
        "{err}"
    );

    let schedulers = Schedulers::new().with(script());
    let mut child = schedulers
        .clusterctl("drain node-1")
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    // Once clusterctl prints what it is waiting for, its Ctrl-C handler is installed.
    let mut stderr = std::io::BufReader::new(child.stderr.take().unwrap());
    let mut first = String::new();
    stderr.read_line(&mut first).unwrap();

    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let mut last = String::new();
    stderr.read_to_string(&mut last).unwrap();
    assert_eq!(
        last, "node/node-1 is still draining; to cancel, run `clusterctl uncordon node-1`\n",
        "after {first}"
    );

    assert_eq!(child.wait().unwrap().code(), Some(130));
}

#[test]
fn rebalance_prints_plan_and_projected_load() {
    let shares = |cpu_permille| Some(wire::LoadShares { cpu_permille, memory_permille: 200 });
    let load = move |node: &str, before, after| wire::NodeLoad {
        name: node.into(),
        before: shares(before),
        after: shares(after),
    };

    let script = || Script {
        rebalance: Box::new(move |request| {
            assert!(request.validate_only && request.max_migrations == Some(1), "{request:?}");
            let migration = wire::Migration {
                metadata: named("m-1"),
                task: "web-1".into(),
                source: "node-1".into(),
                target: "node-3".into(),
                reason: "spread".into(),
                ..Default::default()
            };

            Ok(wire::RebalanceResponse {
                migrations: vec![wire::PlannedMigration {
                    migration: Some(migration),
                    expected_freeze: from_ms(90),
                }],
                nodes: vec![load("node-1", 585, 488), load("node-3", 0, 97)],
                blocked: vec![wire::BlockedTask {
                    task: "db-0".into(),
                    reason: "it never moves".into(),
                }],
            })
        }),
        ..Default::default()
    };
    let (code, out, err) =
        Schedulers::new().with(script()).run("rebalance --max-migrations 1 --dry-run");

    assert_eq!(
        out,
        "\
TASK    PLAN                                       REASON
web-1   node-1 to node-3, frozen for about 90 ms   spread
db-0    blocked                                    it never moves

NODE     CPU   CPU AFTER   MEMORY   MEMORY AFTER
node-1   59%   49%         20%      20%
node-3   0%    10%         20%      20%
"
    );

    assert_eq!(
        (code, err.as_str()),
        (0, "reached the limit of --max-migrations 1; more tasks may benefit from migration\n")
    );

    let (_, json, _) =
        Schedulers::new().with(script()).run("rebalance --max-migrations 1 --dry-run -o json");
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        (&json["migrations"][0]["migration"]["task"], &json["nodes"][1]["after"]["cpuPermille"]),
        (&"web-1".into(), &97.into())
    );
}

#[test]
fn apply_wait_reports_pending_and_exited_tasks() {
    for (failed, expected) in [
        (false, "0 of 1 ready; redis-0 is Pending: no node has room"),
        (true, "task/redis-0 exited with code 0 and will not be restarted"),
    ] {
        let workload = move || Watched::Workload(workload_with("redis", false, failed, expected));
        let schedulers = Schedulers::new().with(Script {
            apply: Box::new(|request| Ok(applied(request))),
            watch: Box::new(move |_| vec![sent(0, workload()), sent(7, Watched::Synced)]),
            ..Default::default()
        });
        let file = manifest(&schedulers, &["redis"]);
        let (code, _, err) = schedulers.run(&format!("apply -f {file} --wait --timeout 2s"));
        let last = err.lines().last().unwrap();
        assert!(code == 1 && last.starts_with("error: ") && last.ends_with(expected), "{err}");
    }
}

#[test]
fn delete_continues_past_errors_and_reports_them() {
    let schedulers = Schedulers::new().with(Script {
        delete: Box::new(|request| match request.name.as_str() {
            "b" => Err(Reason::NotFound.status("there is no workload b")),
            _ => Ok(wire::Workload::named(request.name)),
        }),
        watch: Box::new(|_| vec![sent(7, Watched::Synced)]),
        ..Default::default()
    });
    let (code, out, err) = schedulers.run("delete a b c");
    assert_eq!((code, out.as_str()), (1, "workload/a deleted\nworkload/c deleted\n"));
    assert_eq!(err, "error: there is no workload b\n");

    let (code, _, err) = schedulers.run("delete event 1");
    let why = "error: cannot delete objects of kind event; supported kinds: workloads, nodes, checkpoints, images, volumes, backupschedules, ippools, secrets, configs, namespaces, users\n";
    assert_eq!((code, err.as_str()), (2, why));
}

#[test]
fn delete_follows_a_watch_and_names_a_lost_node() {
    let workload = |deleting| {
        let status = Some(wire::WorkloadStatus { deleting, ..Default::default() });
        Watched::Workload(wire::Workload { status, ..wire::Workload::named("db") })
    };
    let lost = wire::Task { node: "node-2".into(), ..wire::Task::named("db-0") };

    let schedulers = Schedulers::new().with(Script {
        delete: Box::new(|request| Ok(wire::Workload::named(request.name))),
        watch: Box::new(move |_| {
            vec![
                sent(0, workload(true)),
                sent(0, Watched::Task(lost.clone())),
                sent(7, Watched::Synced),
                // Somebody has created the workload again.
                sent(8, workload(false)),
            ]
        }),
        ..Default::default()
    });

    let (code, out, err) = schedulers.run("delete db");
    assert_eq!((code, out.as_str()), (0, "workload/db deleted\n"), "{err}");
    assert!(err.contains("db-0 is on lost node node-2"), "{err}");
}

#[test]
fn noop_migrate_succeeds_and_rejection_names_flag() {
    let schedulers = Schedulers::new().with(Script {
        tasks: Box::new(|_| {
            let phase = wire::TaskPhase::Running.into();
            let task = wire::Task {
                metadata: named("redis-0"),
                node: "node-2".into(),
                phase,
                ..Default::default()
            };
            Ok(wire::ListTasksResponse { items: vec![task], ..Default::default() })
        }),
        create_migration: Box::new(|_| {
            Err(dray_proto::convert::ValidationError::field(
                "policy.timeout",
                "1ms is out of range",
            )
            .into())
        }),
        ..Default::default()
    });
    let (code, out, err) = schedulers.run("migrate --no-wait -l app=redis --to node-2");
    assert_eq!(
        (code, out.as_str(), err.as_str()),
        (0, "", "all selected tasks are already running on node-2\n")
    );
    let (code, _, err) = schedulers.run("migrate --no-wait redis-0 --copy-timeout 1ms");
    assert_eq!((code, err.as_str()), (1, "error: --copy-timeout: 1ms is out of range\n"));
}

#[test]
fn large_list_into_closed_pipe_succeeds() {
    let event = wire::Event { message: "x".repeat(100), ..Default::default() };
    let schedulers = Schedulers::new().with(Script {
        events: Box::new(move |request| {
            // Twenty pages.
            let next_page_token = if request.page_token.len() < 19 {
                request.page_token + "x"
            } else {
                String::new()
            };

            Ok(wire::ListEventsResponse {
                items: vec![event.clone(); 5000],
                next_page_token,
                index: 1,
            })
        }),
        ..Default::default()
    });

    let mut child = schedulers
        .clusterctl("get events")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), b"".as_slice()));
}

fn lines(texts: &str) -> Vec<wire::LogLine> {
    let line =
        |text: &str| wire::LogLine { text: format!("{text}\n").into(), ..Default::default() };
    texts.split(' ').map(line).collect()
}

#[test]
fn logs_follow_resumes_from_last_position() {
    // The second node's clock is behind the first node's.
    let first = wire::LogCursor { position: 100, at_ms: 9 };
    let second = wire::LogCursor { position: 200, at_ms: 2 };
    let schedulers = Schedulers::new().with(Script {
        logs: Box::new(move |request| {
            let query = (request.tail_lines, request.since.ms(), request.after);
            let response =
                |text, read| Ok(wire::LogsResponse { lines: lines(text), cursor: Some(read) });
            match query {
                (Some(1), 60_000, None) => vec![response("two", first), Err(no_leader())],
                (None, 0, Some(after)) if after == first => vec![response("three four", second)],
                other => panic!("unexpected logs request: {other:?}"),
            }
        }),
        ..Default::default()
    });
    let (code, out, err) = schedulers.run("logs -f redis-0 --tail 1 --since 1m");
    assert_eq!((code, out.as_str(), err.as_str()), (0, "two\nthree\nfour\n", ""));
}

#[test]
fn logs_of_multiple_tasks_are_prefixed() {
    let schedulers = Schedulers::new().with(Script {
        tasks: Box::new(|request| {
            assert_eq!(request.label_selector, "app=shop");
            let task = |id: &str| wire::Task { metadata: named(id), ..Default::default() };
            let tasks = ["web-0", "web-1", "db-0"].map(task).to_vec();
            Ok(wire::ListTasksResponse { items: tasks, ..Default::default() })
        }),
        logs: Box::new(|request| match request.task.as_str() {
            "web-1" => vec![Err(Status::not_found("web-1 has no container on this node yet"))],
            _ => vec![Ok(wire::LogsResponse { lines: lines("one two"), cursor: None })],
        }),
        ..Default::default()
    });
    let (code, out, err) = schedulers.run("logs -l app=shop");
    assert_eq!((code, out.as_str()), (1, "[web-0] one\n[web-0] two\n[db-0] one\n[db-0] two\n"));

    assert!(err.contains("web-1: web-1 has no container"), "{err}");
}

#[test]
fn exec_forwards_stdin_and_exit_code() {
    let schedulers = Schedulers::new().with(Script::default());
    let mut command = schedulers.clusterctl("exec -i redis-0 -- cat");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"hello").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "tty false \nread \"hello\"\n");
    assert_eq!(output.status.code(), Some(3));
}

#[test]
fn exec_restores_terminal_mode() {
    let schedulers = Schedulers::new().with(Script::default());
    let (mut master, terminal) = terminal();
    let before = tcgetattr(&terminal).unwrap();
    for (input, code) in [("exit 9", Some(9)), ("", Some(143))] {
        let mut command = schedulers.clusterctl("exec -it redis-0 -- sh");
        let io = || Stdio::from(terminal.try_clone().unwrap());
        let mut child = command.stdin(io()).stdout(io()).stderr(io()).spawn().unwrap();
        read_until(&mut master, "tty true 40x100");
        wait_until(|| {
            !tcgetattr(&terminal).unwrap().local_modes.contains(termios::LocalModes::ICANON)
        });

        if input.is_empty() {
            let pid = rustix::process::Pid::from_child(&child);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        }

        master.write_all(input.as_bytes()).unwrap();
        assert_eq!(child.wait().unwrap().code(), code);
        let after = tcgetattr(&terminal).unwrap();
        assert_eq!(
            (after.local_modes, after.input_modes),
            (before.local_modes, before.input_modes)
        );
    }
}

#[test]
fn secret_prompt_refuses_keys_that_would_raise_a_signal() {
    let schedulers = Schedulers::new().with(Script::default());
    for input in ["hunter\x1a2\n", "hunter\x1c2\n"] {
        let (mut master, terminal) = terminal();
        let mut command = schedulers.clusterctl("secret create shop --from-stdin password");
        command.stdin(terminal.try_clone().unwrap()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        wait_until(|| {
            !tcgetattr(&terminal).unwrap().local_modes.contains(termios::LocalModes::ECHO)
        });

        master.write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && err.contains("don't work at this prompt"), "{err}");
    }
}

/// Opens a pseudoterminal of 40 rows by 100 columns, and returns its master and slave ends.
fn terminal() -> (std::fs::File, std::fs::File) {
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();

    let name = ptsname(&master, Vec::new()).unwrap().into_string().unwrap();
    let open = |name: String| {
        use std::os::unix::fs::OpenOptionsExt;
        let noctty = i32::try_from(rustix::fs::OFlags::NOCTTY.bits()).unwrap();
        std::fs::OpenOptions::new().read(true).write(true).custom_flags(noctty).open(name).unwrap()
    };
    let terminal = open(name);
    let size = termios::Winsize { ws_row: 40, ws_col: 100, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&terminal, size).unwrap();

    (master.into(), terminal)
}

fn read_until(master: &mut std::fs::File, text: &str) {
    let mut seen = String::new();
    let mut piece = [0; 1024];
    while !seen.contains(text) {
        let n = master.read(&mut piece).unwrap();
        assert!(n > 0, "{seen}");
        seen.push_str(&String::from_utf8_lossy(&piece[..n]));
    }
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < std::time::Duration::from_secs(10),
            "timed out waiting for the condition"
        );
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}
