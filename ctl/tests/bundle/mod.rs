//! Tests of `debug bundle`: what the archive contains, and what it must not.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use tonic::Status;

use crate::fake::{Recorder, Schedulers, Script};
use crate::{migration, named, no_leader, wait_until};

const SECRET: &str = "correct \"horse\"\nbattery staple";
const SHORT: &str = "s3c";

/// Scripts a scheduler whose workload leaks a secret in its environment, arguments, status
/// messages, events and logs.
fn leaky_script(logs: Recorder<wire::LogsRequest>) -> Script {
    Script {
        status: Box::new(|_| {
            let scheduler =
                wire::SchedulerStatus { id: 2, leader: true, term: 7, ..Default::default() };
            Ok(wire::Cluster {
                version: "9.9.9".into(),
                schedulers: vec![scheduler],
                ..Default::default()
            })
        }),
        workloads: Box::new(|_| {
            Ok(wire::ListWorkloadsResponse { items: vec![workload()], ..Default::default() })
        }),
        secrets: Box::new(|_| Ok(wire::ListSecretsResponse::default())),
        tasks: Box::new(|_| Ok(wire::ListTasksResponse { items: tasks(), ..Default::default() })),
        migrations: Box::new(|_| {
            let failed =
                migration(wire::MigrationPhase::Aborted, &format!("CRIU said:\n{SECRET:?}"));
            Ok(wire::ListMigrationsResponse { items: vec![failed], ..Default::default() })
        }),
        events: Box::new(|_| {
            let message = format!("template: env TOKEN={SECRET}");
            let event = wire::Event { object: "task/web-0".into(), message, ..Default::default() };
            Ok(wire::ListEventsResponse { items: vec![event], ..Default::default() })
        }),
        logs: Box::new(move |request| {
            logs.add(request.clone());
            if request.task == "lost-0" {
                return vec![Err(Status::unavailable("node-2: no connection"))];
            }

            let line = |text: &str| wire::LogLine {
                at: from_ms(1),
                stream: wire::Stream::Stderr.into(),
                text: format!("{text}\n").into(),
            };

            // Also put the secret where the log gets truncated.
            let long = format!("{}{}", "battery staple".repeat(10), "x".repeat((256 << 10) - 70));
            let lines =
                [vec![line(&long)], SECRET.lines().map(line).collect(), vec![line("the end")]]
                    .concat();
            vec![Ok(wire::LogsResponse { lines, cursor: None })]
        }),
        ..Default::default()
    }
}

fn workload() -> wire::Workload {
    let manifest = serde_json::json!({
        "kind": "service",
        "replicas": 1,
        "template": { "containers": [{
            "name": "main",
            "image": "web:1",
            "args": [format!("--token={SECRET}")],
            "env": [{ "name": "TOKEN", "value": SECRET }, { "name": "PIN", "value": SHORT }],
        }]},
    });
    let spec: dray_model::WorkloadSpec = serde_json::from_value(manifest).unwrap();

    wire::Workload {
        metadata: named("web"),
        spec: Some(dray_api::spec::write(spec)),
        ..Default::default()
    }
}

fn tasks() -> Vec<wire::Task> {
    let task = |id: &str, node: &str, restarts: u32| wire::Task {
        metadata: named(id),
        workload: "web".into(),
        node: node.into(),
        restarts,
        phase: wire::TaskPhase::BackOff.into(),
        message: format!("it printed {SECRET}"),
        ..Default::default()
    };

    vec![
        task("web-0", "node-1", 1),
        task("lost-0", "node-2", 0),
        task("lost-1", "node-2", 0),
        task("new-0", "", 0),
    ]
}

/// Returns the contents of every file in a bundle, keyed by its path below the top-level directory.
fn unpack(archive: &Path) -> BTreeMap<String, String> {
    let gzip = flate2::read::GzDecoder::new(std::fs::File::open(archive).unwrap());
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(gzip).entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().into_owned();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        let below = path.components().skip(1).collect::<std::path::PathBuf>();
        files.insert(below.display().to_string(), text);
    }
    files
}

fn only_file(dir: &Path) -> std::path::PathBuf {
    let entries: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(entries.len(), 1, "{entries:?}");
    entries[0].clone()
}

#[test]
fn redacts_env_values_and_reports_missing_parts() {
    let requests = Recorder::default();
    let schedulers = Schedulers::new().with_dead_socket().with(leaky_script(requests.clone()));
    let dir = tempfile::tempdir().unwrap();
    let output = schedulers.clusterctl("debug bundle").current_dir(dir.path()).output().unwrap();
    let out = String::from_utf8(output.stdout).unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{err}");

    let file = only_file(dir.path());
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(
        name.starts_with("dray-debug-") && out.starts_with(&format!("wrote {name} (")),
        "{out}"
    );
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let files = unpack(&file);
    for (name, text) in &files {
        for piece in ["horse", "battery", "staple", SHORT] {
            assert!(!text.contains(piece), "{piece} in {name}:\n{}", &text[..text.len().min(2000)]);
        }
    }

    let names: Vec<&str> = files.keys().map(String::as_str).collect();
    assert_eq!(
        names,
        [
            "describe/migration-m-1.txt",
            "describe/task-lost-0.txt",
            "describe/task-lost-1.txt",
            "describe/task-new-0.txt",
            "describe/task-web-0.txt",
            "errors.txt",
            "events.json",
            "logs/web-0.log",
            "logs/web-0.previous.log",
            "migrations.json",
            "secrets.json",
            "status.json",
            "tasks.json",
            "version.json",
            "workloads.json",
        ]
    );

    let json = |name: &str| -> serde_json::Value { serde_json::from_str(&files[name]).unwrap() };
    let env =
        json("workloads.json")["items"][0]["spec"]["template"]["containers"][0]["env"].clone();
    assert_eq!(env[0], serde_json::json!({ "name": "TOKEN", "value": "<redacted>" }));
    assert_eq!(env[1], serde_json::json!({ "name": "PIN", "value": "<redacted>" }));
    assert_eq!(
        (&json("status.json")["schedulers"][0]["term"], &json("version.json")["server"]),
        (&7.into(), &"9.9.9".into())
    );

    let log = &files["logs/web-0.log"];
    assert!(log.len() < 257 << 10 && log.ends_with("stderr the end\n"), "{} bytes", log.len());
    for missing in [
        "nodes.json: ",
        "images.json: ",
        "logs/lost-0.log: node-2: no connection",
        "logs/lost-1.log: skipped because node-2 did not respond",
    ] {
        assert!(files["errors.txt"].contains(missing) && err.contains(missing), "{missing}: {err}");
    }

    let bounded =
        requests.all().iter().all(|request| request.tail_lines.is_some() && !request.follow);
    assert!(
        bounded && requests.all().iter().filter(|request| request.task == "lost-1").count() == 0
    );
}

#[test]
fn skips_logs_on_request_and_never_overwrites() {
    let requests = Recorder::default();
    let schedulers = Schedulers::new().with(leaky_script(requests.clone()));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("case.tar.gz");
    let line = format!("debug bundle --no-logs -o {}", file.display());
    let (code, _, err) = schedulers.run(&line);
    assert_eq!(code, 0, "{err}");
    assert!(
        unpack(&file).keys().all(|name| !name.starts_with("logs/")) && requests.all().is_empty()
    );
    assert!(!err.contains("users' data"), "{err}");

    let before = std::fs::read(&file).unwrap();
    let (code, out, err) = schedulers.run(&line);
    assert!((code, out.as_str()) == (1, "") && err.contains("case.tar.gz already exists"), "{err}");

    assert_eq!(std::fs::read(only_file(dir.path())).unwrap(), before);
}

#[test]
fn skips_logs_if_workloads_are_unavailable() {
    let requests = Recorder::default();
    let script =
        Script { workloads: Box::new(|_| Err(no_leader())), ..leaky_script(requests.clone()) };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("case.tar.gz");
    let line = format!("debug bundle --timeout 1s -o {}", file.display());
    let (code, _, err) = Schedulers::new().with(script).run(&line);
    assert_eq!(code, 0, "{err}");

    let errors = &unpack(&file)["errors.txt"];
    assert!(
        errors.contains("workloads.json: no leader is known") && errors.contains("logs/: skipped"),
        "{errors}"
    );

    assert!(requests.all().is_empty());
}

#[test]
fn skips_logs_and_arguments_if_a_secret_is_unreadable() {
    let requests = Recorder::default();
    let secret = wire::Secret { metadata: named("login"), ..Default::default() };
    let script = Script {
        secrets: Box::new(move |_| {
            Ok(wire::ListSecretsResponse { items: vec![secret.clone()], ..Default::default() })
        }),
        reveal: Box::new(|_| Err(Status::permission_denied("ann is a viewer"))),
        ..leaky_script(requests.clone())
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("case.tar.gz");
    let line = format!("debug bundle -o {}", file.display());
    let (code, _, err) = Schedulers::new().with(script).run(&line);
    assert!(code == 0 && err.contains("ann is a viewer"), "{err}");

    assert!(!unpack(&file)["workloads.json"].contains("--token"));
    assert!(requests.all().is_empty());
}

#[test]
fn writes_no_file_if_cluster_is_unreachable() {
    let dir = tempfile::tempdir().unwrap();
    for (schedulers, why) in [
        (Schedulers::new().with_dead_socket(), "unable to connect to any scheduler"),
        (Schedulers::new(), "no cluster found"),
    ] {
        let output =
            schedulers.clusterctl("debug bundle").current_dir(dir.path()).output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(1) && err.contains(why) && err.contains("was not written"),
            "{err}"
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    use rustix::process::{Pid, Signal, kill_process};

    let schedulers = Schedulers::new().with_unresponsive_socket();
    for (sent, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = schedulers.clusterctl("debug bundle");
        let child = command
            .current_dir(dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        wait_until(|| files() == 1);
        kill_process(Pid::from_child(&child), sent).unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!((output.status.code(), files()), (Some(code), 0), "{output:?}");
    }
}
