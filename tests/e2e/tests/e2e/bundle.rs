//! Support bundles (`clusterctl debug bundle`) capture the state of a degraded cluster and redact
//! secrets.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::wait;
use serde_json::Value;

use crate::QUORUM;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const SECRET: &str = "e2e-password-9f3b";
/// Script that leaks the secret in both its log and its command line.
const LEAK_SECRET_SCRIPT: &str =
    "while true; do echo token is $TOKEN; echo e2e-password-9f3b >&2; sleep 0.2; done";
/// A project with one password in its command, and one in a Secret that its task prints in two
/// forms.
const PROJECT: &str = r#"
name: leak
services:
  web:
    image: busybox:1
    pull_policy: never
    stop_signal: SIGKILL
    environment: { DB_PASSWORD: made-up-one, COLOR: dark-green }
    command: sh -c 'env; echo "me:$$DB_PASSWORD" | busybox base64; echo done; sleep 999' ${UNSET:-made-up-two}
"#;

#[test]
fn bundle_of_degraded_cluster_is_complete_and_redacted() -> Result<()> {
    with_cluster("bundle", QUORUM, |cluster| {
        start_workloads(cluster)?;
        let dead = cluster.leader()?;
        cluster.kill(&dead)?;

        let dir = tempfile::tempdir()?;
        let archive = dir.path().join("case.tar.gz");
        let path = archive.to_string_lossy().into_owned();
        let output = cluster.ctl(&["debug", "bundle", "-o", &path])?;
        ensure!(output.starts_with(&format!("wrote {path} (")), "{output:?}");
        ensure!(
            std::fs::metadata(&archive)?.permissions().mode() & 0o777 == 0o600,
            "the bundle's mode must be 0600"
        );

        let files = unpack(&archive, dir.path())?;
        check_redacted(&files)?;
        check_complete(&files, &dead)?;

        let refused = cluster.ctl_refused(&["debug", "bundle", "-o", &path], b"")?;
        ensure!(refused.contains("already exists"), "{refused:?}");
        cluster.up()?;

        // The final cluster audit requires every task to be running.
        cluster.ctl(&["delete", "workload", "fails", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// Starts and migrates a task that logs its secret, and starts a task that fails.
fn start_workloads(cluster: &Cluster) -> Result<()> {
    cluster.import("busybox")?;
    let env = format!("        env: [{{ name: TOKEN, value: {SECRET} }}]\n        resources:");
    cluster.apply(&shell("tells", 1, LEAK_SECRET_SCRIPT).replace("        resources:", &env))?;
    cluster.apply(
        &shell("fails", 1, "echo here; exit 3").replace("backoff:", "mode: never, backoff:"),
    )?;

    cluster.apply(PROJECT)?;
    cluster.wait_running("web-0.leak")?;
    cluster.wait_for_output(&["logs", "web-0.leak"], "done")?;

    let source = cluster.wait_running("tells-0")?.node;
    let target = cluster.other_node(&source)?;
    cluster.migrate_and_wait("tells-0", &target)?;
    wait::until_ok("the secret to be logged and fails-0 to exit", WAIT_TIMEOUT, || {
        let log = cluster.ctl(&["logs", "tells-0"])?;
        ensure!(log.contains(SECRET), "{log:?}");
        let other = cluster.task("fails-0")?;
        ensure!(matches!(other.phase.as_str(), "exited" | "failed"), "{other:?}");
        Ok(())
    })
}

/// Extracts the archive and returns its files, keyed by their paths relative to its top-level
/// directory.
fn unpack(archive: &Path, to: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let status = Command::new("tar")
        .arg("-xzf")
        .arg(archive)
        .arg("-C")
        .arg(to)
        .status()
        .context("failed to run tar")?;
    ensure!(status.success(), "tar: {status}");

    let top = to.join("case");
    let mut files = BTreeMap::new();
    let mut dirs = vec![top.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let name = path.strip_prefix(&top)?.to_string_lossy().into_owned();
                files.insert(name, std::fs::read(&path)?);
            }
        }
    }

    Ok(files)
}

fn check_redacted(files: &BTreeMap<String, Vec<u8>>) -> Result<()> {
    for (name, content) in files {
        let text = String::from_utf8_lossy(content);
        // The last one is `made-up` in Base64.
        let secrets = [SECRET, "made-up", "bWFkZS11c"];
        let line = text.lines().find(|line| secrets.iter().any(|secret| line.contains(secret)));
        ensure!(line.is_none(), "{name}: {line:?}");
    }
    Ok(())
}

fn check_complete(files: &BTreeMap<String, Vec<u8>>, dead: &str) -> Result<()> {
    let text = |name: &str| -> Result<String> {
        let content =
            files.get(name).with_context(|| format!("no {name} in {:?}", files.keys()))?;
        Ok(String::from_utf8_lossy(content).into_owned())
    };
    let json = |name: &str| -> Result<Value> { Ok(serde_json::from_str(&text(name)?)?) };

    for (list, count) in
        [("workloads", 3), ("tasks", 3), ("nodes", 3), ("migrations", 1), ("images", 1)]
    {
        let items = json(&format!("{list}.json"))?["items"].as_array().map_or(0, Vec::len);
        ensure!(items == count, "{items} {list}");
    }

    ensure!(
        json("events.json")?["items"].as_array().is_some_and(|events| !events.is_empty()),
        "no events"
    );
    ensure!(
        text("workloads.json")?.contains("TOKEN"),
        "the environment variable's name is missing"
    );
    ensure!(json("version.json")?["server"].is_string(), "the server version is missing");

    let status = json("status.json")?;
    let schedulers = status["schedulers"].as_array().context("no schedulers")?;
    let gone = schedulers.iter().filter(|scheduler| scheduler["reachable"] == false);
    let gone: Vec<_> = gone.map(|scheduler| format!("scheduler-{}", scheduler["id"])).collect();
    ensure!(gone == [dead], "unexpected unreachable schedulers: {gone:?}");

    ensure!(
        text("describe/task-fails-0.txt")?.contains("code 3"),
        "{}",
        text("describe/task-fails-0.txt")?
    );

    let log = text("logs/tells-0.log")?;
    ensure!(
        log.contains("stdout token is <redacted>") && log.contains("stderr <redacted>"),
        "{log:?}"
    );
    let log = text("logs/web-0.leak.log")?;
    ensure!(
        ["DB_PASSWORD=<redacted>", "bWU6<redacted>", "COLOR=dark-green"]
            .iter()
            .all(|part| log.contains(part)),
        "{log:?}"
    );
    ensure!(text("workloads.json")?.contains("dark-green"), "a plain setting is redacted");
    ensure!(text("logs/fails-0.log")?.contains("here"), "{:?}", text("logs/fails-0.log")?);

    for daemon in ["scheduler-1", "scheduler-2", "scheduler-3", "node-1", "node-2", "node-3"] {
        ensure!(
            !text(&format!("daemons/{daemon}.log"))?.is_empty(),
            "the log of {daemon} is empty"
        );
    }

    ensure!(!files.contains_key("errors.txt"), "{}", text("errors.txt")?);
    Ok(())
}
