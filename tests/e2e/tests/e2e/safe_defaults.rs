//! With default settings, a crash, a restart, a failing health check or a failed release loses no
//! data.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::wait;
use serde_json::{Value, json};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A server with a `VOLUME` that has a file, and a health check that fails on demand.
const DOCKERFILE: &str = r#"FROM busybox:1
COPY Dockerfile /data/seed
VOLUME /data
HEALTHCHECK --interval=1s --timeout=1s --retries=1 CMD test ! -e /sick
STOPSIGNAL SIGKILL
CMD ["httpd", "-f", "-p", "8080", "-h", "/data"]
"#;

const COMPOSE_FILE: &[u8] = b"name: shop
services:
  db: {image: 'store:1', restart: always}
  web:
    image: store:1
    healthcheck: {test: 'test ! -e /sick', interval: 500ms, retries: 1}
  billing:
    image: busybox:1
    volumes: ['log:/log']
    command: sh -c 'echo charged >>/log/charges; wc -l </log/charges; exit 1'
volumes: {log: {}}";

#[test]
fn images_and_compose_services_keep_their_data() -> Result<()> {
    with_cluster("safe-images", TWO_NODES, |cluster| {
        build_store(cluster)?;

        std::thread::scope(|scope| {
            let compose = scope.spawn(|| check_compose(cluster).context("Compose"));
            check_image_volume(cluster).context("manifest")?;
            compose.join().ok().context("a thread panicked")?
        })?;

        check_reboot(cluster)?;
        cluster
            .ctl_with_stdin(&["delete", "-f", "-", "--volumes", "--wait"], COMPOSE_FILE)
            .map(drop)
    })
}

#[test]
fn task_stays_with_its_host_path_and_its_converted_data() -> Result<()> {
    with_cluster("safe-paths", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        for node in cluster.node_names() {
            // Each node has a `/run` of its own.
            cluster.sh(&node, "mkdir -p /run/app")?;
            cluster.configure(&node, r#"host_paths = ["/run/app:rw"]"#)?;
        }

        check_host_path(cluster).context("host path")?;
        check_failed_release(cluster).context("failed release")
    })
}

fn build_store(cluster: &Cluster) -> Result<()> {
    cluster.import("busybox")?;
    let context = tempfile::tempdir()?;
    std::fs::write(context.path().join("Dockerfile"), DOCKERFILE)?;

    let dir = context.path().to_string_lossy();
    cluster.ctl(&["image", "build", "-t", "store:1", &dir]).map(drop)
}

fn check_image_volume(cluster: &Cluster) -> Result<()> {
    // The declared volume is inside the image's.
    let volumes = json!([{"name": "inner", "mountPath": "/data/inner", "size": "16Mi"}]);
    let release = |number: &str| {
        let env = json!([{"name": "RELEASE", "value": number}]);
        apply(cluster, "db", json!({"image": "store:1", "env": env, "volumes": volumes}))
    };
    let has_data = |when: &'static str| {
        let script = "test -s /data/seed && cat /data/table /data/inner/table";
        ensure!(sh(cluster, "db-0", script).context(when)? == "row\nrow\n", when);
        Ok(())
    };

    release("1")?;
    sh(cluster, "db-0", "echo row | tee /data/table /data/inner/table /table")?;
    crash(cluster, "db-0")?;
    has_data("after a crash")?;
    sh(cluster, "db-0", "test ! -e /table").context("a manifest's container starts afresh")?;

    release("2")?;
    has_data("after an update")?;
    for engine in ["prerestore", "criu"] {
        let (_, target) = cluster.source_and_target("db-0")?;
        cluster.migrate_and_wait_with("db-0", &target, &["--engine", engine])?;
        has_data(engine)?;
    }
    check_failing_health_check(cluster, "db-0", "db")?;

    let output = cluster.ctl(&["run", "--rm", "--name", "once", "store:1", "ls", "/data"])?;
    ensure!(output.trim() == "seed", "{output}");
    wait::until_ok("the one-off task's volume to be deleted", WAIT_TIMEOUT, || {
        let volumes = cluster.volumes()?;
        ensure!(volumes.iter().all(|volume| !volume.name.starts_with("once")), "{volumes:?}");
        Ok(())
    })
}

fn check_compose(cluster: &Cluster) -> Result<()> {
    let apply = || cluster.ctl_with_stdin(&["apply", "-f", "-", "--no-wait"], COMPOSE_FILE);
    apply()?;

    let db = "db-0.shop";
    cluster.wait_running(db)?;
    sh(cluster, db, "echo row | tee /data/table /table; rm /bin/vi")?;
    crash(cluster, db)?;
    let (_, target) = cluster.source_and_target(db)?;
    cluster.migrate_and_wait(db, &target)?;
    crash(cluster, db)?;
    let rows = sh(cluster, db, "test ! -e /bin/vi && cat /data/table /table")?;
    ensure!(rows == "row\nrow\n", "{rows}");

    check_failing_health_check(cluster, "web-0.shop", "web")?;

    // A service without a restart policy runs once for each `apply`.
    let has_charged = |times: &str| {
        wait::until_ok("the service to stay exited", WAIT_TIMEOUT, || {
            let task = cluster.task("billing-0.shop")?;
            ensure!(task.phase == "exited" && task.restarts == 0, "{task:?}");
            let log = cluster.ctl(&["logs", "billing-0.shop"])?;
            ensure!(log.trim() == times, "{log}");
            Ok(())
        })
    };
    has_charged("1")?;
    apply()?;
    has_charged("2")
}

/// Checks that the Compose services are back after a reboot, with or without a restart policy.
fn check_reboot(cluster: &Cluster) -> Result<()> {
    let node = cluster.task("db-0.shop")?.node;
    if cluster.task("web-0.shop")?.node != node {
        cluster.migrate_and_wait("web-0.shop", &node)?;
    }
    sh(cluster, "db-0.shop", "sync")?;
    cluster.ctl(&["local", "reboot", &node])?;

    cluster
        .wait_for_output(&["exec", "db-0.shop", "cat", "/data/table", "/table"], "row\nrow\n")?;
    cluster.wait_for_output(&["exec", "web-0.shop", "ls", "/data"], "seed").map(drop)
}

/// Checks that a failing check makes a task unready, but neither stops it nor cuts it off.
fn check_failing_health_check(cluster: &Cluster, task: &str, service: &str) -> Result<()> {
    wait_for_readiness(cluster, task, true)?;
    let restarts = cluster.task(task)?.restarts;

    sh(cluster, task, "touch /sick")?;
    wait_for_readiness(cluster, task, false)?;
    // The requests take long enough for the nodes to learn of the change.
    let request = format!("wget -qO /dev/null http://{service}:8080/seed");
    sh(cluster, task, &format!("for _ in 1 2 3 4; do {request} || exit; sleep 0.5; done"))?;

    sh(cluster, task, "rm /sick")?;
    wait_for_readiness(cluster, task, true)?;
    ensure!(cluster.task(task)?.restarts == restarts, "the check has stopped {task}");
    Ok(())
}

fn check_host_path(cluster: &Cluster) -> Result<()> {
    let mut container = script("echo row >>/data/table; exec sleep 999");
    container["hostPaths"] = json!([{"path": "/run/app", "mountPath": "/data"}]);
    apply(cluster, "db", container)?;

    // Any other task would now start on the other node.
    let home = cluster.task("db-0")?.node;
    cluster.ctl(&["cordon", &home])?;
    cluster.ctl(&["restart", "db", "--wait"])?;
    cluster.ctl(&["scale", "db", "--replicas", "0", "--wait"])?;
    cluster.ctl(&["scale", "db", "--replicas", "1", "--wait"])?;

    cluster.wait_for_output(&["exec", "db-0", "cat", "/data/table"], "row\nrow\nrow\n")?;
    cluster.ctl(&["uncordon", &home]).map(drop)
}

fn check_failed_release(cluster: &Cluster) -> Result<()> {
    let release = |text: &str| {
        let mut container = script(text);
        container["volumes"] = json!([{"name": "data", "mountPath": "/data", "size": "16Mi"}]);
        container
    };
    apply(cluster, "app", release("echo cents >>/data/table; exec sleep 999"))?;

    let mut converts = manifest("app", release("echo euros >/data/table; exit 1"));
    converts["spec"]["update"]["minReady"] = "1m".into();
    let arguments = ["apply", "-f", "-", "--wait"];
    let error = cluster.ctl_refused(&arguments, converts.to_string().as_bytes())?;
    ensure!(error.contains("clusterctl rollout undo app"), "{error}");
    let events = cluster.events()?;
    ensure!(events.iter().all(|event| event.reason != "RolledBack"), "{events:?}");

    cluster.ctl(&["rollout", "undo", "app", "--no-wait"])?;
    cluster.wait_for_output(&["exec", "app-0", "cat", "/data/table"], "euros\ncents\n").map(drop)
}

fn script(text: &str) -> Value {
    json!({"image": "busybox:1", "command": ["sh", "-c", text]})
}

fn manifest(name: &str, container: Value) -> Value {
    let template = json!({
        "containers": [container], "terminationGracePeriod": "0s", "restart": {"backoff": "100ms"},
    });
    let spec = json!({"template": template, "update": {"minReady": "0s"}});
    json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": name}, "spec": spec})
}

fn apply(cluster: &Cluster, name: &str, container: Value) -> Result<()> {
    let manifest = manifest(name, container).to_string();
    cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait"], manifest.as_bytes()).map(drop)
}

fn sh(cluster: &Cluster, task: &str, script: &str) -> Result<String> {
    cluster.ctl(&["exec", task, "--", "sh", "-c", script])
}

/// Kills a task's container, and waits for the next one.
fn crash(cluster: &Cluster, task: &str) -> Result<()> {
    let restarts = cluster.task(task)?.restarts;
    cluster.ctl(&["kill", task])?;

    wait::until_ok("the task to restart", WAIT_TIMEOUT, || {
        let task = cluster.task(task)?;
        ensure!(task.restarts > restarts && task.phase == "running", "{task:?}");
        Ok(())
    })
}

fn wait_for_readiness(cluster: &Cluster, task: &str, ready: bool) -> Result<()> {
    wait::until_ok(&format!("{task} to have ready={ready}"), WAIT_TIMEOUT, || {
        let task = cluster.task(task)?;
        ensure!(task.ready == ready && task.phase == "running", "{task:?}");
        Ok(())
    })
}
