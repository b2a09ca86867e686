//! Multi-container tasks: shared namespaces and volumes, exits and restarts, and migration as one
//! unit.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::{process, wait};
use serde_json::{Value, json};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Script that requests the page repeatedly over one connection. Once `/tmp/stop` exists, it
/// requests nginx's status page.
const CLIENT_SCRIPT: &str = include_str!("multi_container/client.sh");

/// Returns a busybox container that runs `script`, with `fields` as additional manifest fields.
fn script(name: &str, script: &str, mut fields: Value) -> Value {
    fields["name"] = name.into();
    fields["image"] = "busybox:1".into();
    fields["command"] = json!(["/bin/sh", "-c", script]);
    fields
}

fn apply(cluster: &Cluster, name: &str, restart: &str, mut template: Value) -> Result<()> {
    template["restart"] = json!({"mode": restart, "backoff": "100ms"});
    template["terminationGracePeriod"] = "200ms".into();
    let spec = json!({"replicas": 1, "template": template});
    cluster.apply(
        &json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    )
}

fn exec(cluster: &Cluster, task: &str, container: &str, script: &str) -> Result<String> {
    Ok(cluster
        .ctl(&["exec", "-c", container, task, "--", "/bin/sh", "-c", script])?
        .trim()
        .to_owned())
}

/// Waits until `get task` shows the expected `[name, running, last exit code]` for each container.
fn wait_for_containers(cluster: &Cluster, task: &str, expected: &Value) -> Result<()> {
    wait::until_ok(&format!("the containers of {task}"), WAIT_TIMEOUT, || {
        let task: Value =
            serde_json::from_str(&cluster.ctl(&["get", "task", task, "-o", "json"])?)?;
        let containers = task["containers"].as_array().into_iter().flatten();
        let shown: Value = containers
            .map(|one| json!([one["name"], one["running"], one["lastExit"]["code"]]))
            .collect();
        ensure!(shown == *expected, "{task}");
        Ok(())
    })
}

/// Waits until the container logs another line, and checks that each line ends with its line
/// number.
fn wait_for_log_progress(cluster: &Cluster, task: &str, container: &str) -> Result<()> {
    let log = || cluster.ctl(&["logs", task, "-c", container]);
    let before = wait::until("the log", WAIT_TIMEOUT, || log().map(Some))?;
    let now =
        wait::until(
            "another line",
            WAIT_TIMEOUT,
            || Ok(Some(log()?).filter(|now| *now != before)),
        )?;

    ensure!(
        now.lines().zip(1..).all(|(line, number)| line.ends_with(&format!(" {number}"))),
        "{now}"
    );

    Ok(())
}

/// Returns the boot ID of a task's `containers`, which must agree and differ from the node's.
fn boot_id(cluster: &Cluster, task: &str, containers: &[&str]) -> Result<String> {
    let mut seen = BTreeSet::new();
    for container in containers {
        // An exec is rejected while the task is migrating or restarting.
        seen.insert(wait::until("the boot ID", WAIT_TIMEOUT, || {
            exec(cluster, task, container, &format!("cat {BOOT_ID_PATH}")).map(Some)
        })?);
    }
    ensure!(seen.len() == 1, "the containers of {task} have the boot IDs {seen:?}");

    let boot_id = seen.pop_first().context("no container")?;
    let of_node = std::fs::read_to_string(BOOT_ID_PATH)?;
    ensure!(boot_id.len() == 36 && boot_id != of_node.trim(), "{task} has the boot ID {boot_id:?}");
    Ok(boot_id)
}

/// Checks that a task gets a new boot ID when its only container restarts in place.
fn check_restart_changes_boot_id(cluster: &Cluster) -> Result<()> {
    let main = script("main", "until [ -e /tmp/end ]; do sleep 0.1; done; exit 5", json!({}));
    apply(cluster, "solo", "always", json!({"containers": [main]}))?;
    let before = boot_id(cluster, "solo-0", &["main"])?;

    // The exec command may be killed together with its container, so ignore its status.
    cluster.ctl_output(&["exec", "solo-0", "touch", "/tmp/end"], b"")?;
    wait::until_ok("a new boot ID", WAIT_TIMEOUT, || {
        ensure!(boot_id(cluster, "solo-0", &["main"])? != before, "it is still {before}");
        Ok(())
    })?;

    cluster.ctl(&["delete", "workload", "solo"]).map(drop)
}

/// Migrates a task, killing and restarting an agent at `point`. Returns the migration's final
/// phase.
fn migrate_with_crash(cluster: &Cluster, task: &str, point: FaultPoint) -> Result<String> {
    let (source, target) = cluster.source_and_target(task)?;
    let node = if point.is_on_source() { &source } else { &target };
    let failpoint = cluster.failpoint(node, point, FaultAction::Pause)?;
    let migration = cluster.migrate_with(task, &target, &["--engine=criu"])?;
    failpoint.wait_reached()?;

    let on_source =
        cluster.processes_of(task)?.into_iter().filter(|((node, _), _)| *node == source);
    let pids: Vec<i32> = on_source.flat_map(|(_, pids)| pids).collect();
    if point.is_on_source() {
        ensure!(pids.len() >= 2, "a container has no process: {pids:?}");
        ensure!(pids.into_iter().all(process::is_frozen), "a container isn't frozen");
    } else {
        // After the commit, the source kills its processes.
        ensure!(pids.into_iter().all(process::is_set_to_freeze), "a container has resumed");
    }

    cluster.kill(node)?;
    drop(failpoint);
    cluster.up()?;

    Ok(cluster.wait_for_migration(&migration)?.phase)
}

#[test]
fn nginx_and_sidecar_migrate_together_under_load() -> Result<()> {
    with_cluster("site", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.import("nginx")?;
        cluster.apply(include_str!("../../../../examples/site.yaml"))?;
        apply(
            cluster,
            "client",
            "never",
            json!({"containers": [script("main", CLIENT_SCRIPT, json!({}))]}),
        )?;

        let client_has = |text: &str| {
            wait::until(text, WAIT_TIMEOUT, || {
                Ok(Some(cluster.ctl(&["logs", "client-0"])?).filter(|log| log.contains(text)))
            })
        };
        client_has("200 OK")?;

        let moved = cluster.migrate_and_wait("site-0", &cluster.source_and_target("site-0")?.1)?;
        println!("frozen for {} ms", moved.freeze_us / 1000);
        for (point, phase) in
            [(FaultPoint::SourceFrozen, "aborted"), (FaultPoint::TargetCommitted, "cleaned")]
        {
            ensure!(
                migrate_with_crash(cluster, "site-0", point)? == phase,
                "{:?}",
                cluster.migrations()?
            );
            wait_for_log_progress(cluster, "site-0", "writer")?;
        }

        wait::until("the client to stop", WAIT_TIMEOUT, || {
            exec(cluster, "client-0", "main", "touch /tmp/stop").map(Some)
        })?;

        let client_log = client_has("Active connections")?;
        let pages: Vec<u32> = client_log.lines().filter_map(|line| line.parse().ok()).collect();
        ensure!(pages.is_sorted() && pages.first() < pages.last(), "{client_log}");
        ensure!(client_log.matches("HTTP/1.1").count() == pages.len() + 1, "{client_log}");

        wait_for_containers(
            cluster,
            "site-0",
            &json!([["setup", false, 0], ["nginx", true, null], ["writer", true, null]]),
        )?;

        ensure!(cluster.ctl(&["logs", "site-0", "-c", "setup"])? == "the first page is there\n");
        ensure!(cluster.ctl(&["describe", "task", "site-0"])?.contains("setup (init)"));
        let unknown = cluster.ctl_refused(&["logs", "site-0", "-c", "nope"], b"")?;
        ensure!(unknown.contains("choose one of: setup, nginx, writer"), "{unknown}");

        exec(
            cluster,
            "site-0",
            "writer",
            "wget -q -O - http://127.0.0.1/ && ! pidof nginx && ! test -e /etc/nginx",
        )?;

        for (container, mib) in [("nginx", 128), ("writer", 32)] {
            let limit =
                "cd /sys/fs/cgroup; cat memory.max 2>/dev/null || cat memory/memory.limit_in_bytes";
            ensure!(exec(cluster, "site-0", container, limit)? == (mib << 20).to_string());
        }

        cluster.ctl(&["checkpoint", "create", "site-0", "--name", "both"])?;
        cluster.ctl(&["checkpoint", "restore", "both", "--wait"])?;
        wait_for_log_progress(cluster, "site-0", "writer")?;
        ensure!(
            exec(cluster, "client-0", "main", "wget -q -O - http://site-0/")?.parse::<u32>().ok()
                >= pages.last().copied()
        );
        ["site", "client"]
            .iter()
            .try_for_each(|name| cluster.ctl(&["delete", "workload", name]).map(drop))
    })
}

#[test]
fn shared_pid_namespace_and_full_connection_migrate() -> Result<()> {
    with_cluster("pair", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        // The reader is slow, so the buffers at both ends of the connection are full. It prints the
        // number of each valid block.
        let reads = "sleep 9999 | nc -l -p 7000 | while :; do n=$((n + 1)); [ $(dd bs=65536 \
                     count=1 iflag=fullblock 2>/dev/null | tr -d ' ') = $n ] || exit 9; echo \
                     block $n; sleep 0.1; done";
        let sends = "(sleep 9999 &); until netstat -ltn | grep -q 7000; do sleep 0.1; done; \
            while n=$((n + 1)); printf %65536d $n; do :; done | nc 127.0.0.1 7000; exit 8";

        let containers = [
            script("sender", sends, json!({})),
            script("reader", reads, json!({})),
            script("once", "echo done", json!({})),
        ];

        apply(
            cluster,
            "pair",
            "never",
            json!({"shareProcessNamespace": true, "containers": containers}),
        )?;

        let running = json!([["sender", true, null], ["reader", true, null], ["once", false, 0]]);
        wait_for_containers(cluster, "pair-0", &running)?;
        wait_for_log_progress(cluster, "pair-0", "reader")?;

        let processes = exec(cluster, "pair-0", "sender", "pidof nc")?;
        ensure!(processes.split(' ').count() == 2, "{processes}");
        for (number, mode) in (1..).zip(["auto", "postcopy", "stopcopy"]) {
            cluster.ctl(&["migrate", "--no-wait", "pair-0", "--mode", mode])?;
            let moved = cluster.wait_for_migration(&format!("m-{number}"))?;
            ensure!(moved.phase == "cleaned", "{mode}: {}", moved.failure);
            wait_for_log_progress(cluster, "pair-0", "reader")?;
            ensure!(exec(cluster, "pair-0", "reader", "pidof nc")? == processes, "after {mode}");
        }

        // Check the connection directly: the reader wouldn't notice a reset until it has drained
        // its buffer.
        ensure!(exec(cluster, "pair-0", "reader", "netstat -tn | grep -c ESTABLISHED")? == "2");
        wait_for_containers(cluster, "pair-0", &running)?;
        cluster.ctl(&["delete", "workload", "pair"]).map(drop)
    })
}

#[test]
fn containers_have_separate_health_and_exit_status() -> Result<()> {
    with_cluster("ends", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let wait_for_status = |task: &str, phase: &str, message: &str| {
            wait::until(message, WAIT_TIMEOUT, || {
                let task = cluster.task(task)?;
                ensure!(task.phase == phase && task.message.starts_with(message), "{task:?}");
                Ok(Some(task))
            })
        };

        let waits = script("main", "sleep 9999", json!({}));
        apply(
            cluster,
            "early",
            "never",
            json!({"initContainers": [script("setup", "exit 3", json!({}))], "containers": [waits]}),
        )?;

        apply(
            cluster,
            "late",
            "never",
            json!({"containers": [waits, script("side", "exit 4", json!({}))]}),
        )?;

        apply(
            cluster,
            "done",
            "never",
            json!({"shareProcessNamespace": true, "containers": [script("work", "true", json!({})), waits]}),
        )?;

        // The init container installs the main container's executable.
        let volumes = json!([{"name": "tools", "mountPath": "/tools", "size": "16Mi"}]);
        let install = r"cd /tools; rm -f pipe; mkfifo pipe; printf '#!/bin/sh\nsleep 9999 3<>/tools/pipe' >run; chmod +x run";
        let health = json!({"exec": {"command": ["test", "-e", "/tmp/well"]}, "interval": "1s", "timeout": "1s", "startPeriod": "1h", "failureThreshold": 30});
        let side =
            "exec 3<>/tools/pipe; until [ -e /tmp/end ]; do sleep 0.2; done; echo bye; exit 5";
        let setup = script("setup", install, json!({"volumes": volumes}));
        let containers = [
            json!({"name": "main", "image": "busybox:1", "command": ["/tools/run"], "volumes": volumes}),
            script("side", side, json!({"healthcheck": health, "volumes": volumes})),
        ];

        apply(
            cluster,
            "duo",
            "always",
            json!({"initContainers": [setup], "containers": containers}),
        )?;

        let task = wait_for_status("duo-0", "running", "container side: readiness: `test")?;
        cluster.restart(&task.node)?;
        wait::until_ok("the task to be ready", WAIT_TIMEOUT, || {
            exec(cluster, "duo-0", "side", "touch /tmp/well")?;
            ensure!(cluster.task("duo-0")?.ready);
            Ok(())
        })?;

        let refused = cluster
            .wait_for_migration(&cluster.migrate("duo-0", &cluster.source_and_target("duo-0")?.1)?)?
            .failure;

        ensure!(
            refused
                .contains("two containers share the open pipe, socket or unnamed file /tools/pipe"),
            "{refused}"
        );

        // The exec command may be killed together with its container, so ignore its status.
        cluster.ctl_output(&["exec", "-c", "side", "duo-0", "touch", "/tmp/end"], b"")?;
        wait_for_containers(
            cluster,
            "duo-0",
            &json!([["setup", false, 0], ["main", true, null], ["side", true, 5]]),
        )?;

        ensure!(cluster.ctl(&["logs", "duo-0", "-c", "side", "--previous"])? == "bye\n");

        for (task, message, code) in [
            ("early-0", "container setup: exited with code 3", 3),
            ("late-0", "container side: exited with code 4", 4),
            ("done-0", "", 0),
        ] {
            ensure!(
                wait_for_status(task, "exited", message)?
                    .last_exit
                    .is_some_and(|exit| exit.code == code),
                "{task}"
            );
            ensure!(cluster.processes_of(task)?.is_empty(), "{task} still has processes");
        }

        ["early", "late", "done", "duo"]
            .iter()
            .try_for_each(|name| cluster.ctl(&["delete", "workload", name]).map(drop))
    })
}

#[test]
fn main_container_waits_for_its_dependency() -> Result<()> {
    with_cluster("awaited", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let awaited = json!({"healthcheck": {"tcp": {"port": 80}}});
        let calls = script(
            "main",
            "wget -qO- http://localhost/etc/hostname",
            json!({"dependsOn": ["side"]}),
        );

        for (name, side, code) in
            [("slow", "sleep 2; exec httpd -f -h /", 0), ("broken", "exit 7", 7)]
        {
            apply(
                cluster,
                name,
                "never",
                json!({"containers": [calls, script("side", side, awaited.clone())]}),
            )?;

            let exit = wait::until("the task to exit", WAIT_TIMEOUT, || {
                Ok(cluster.task(&format!("{name}-0"))?.last_exit)
            })?;
            ensure!(exit.code == code, "{name} exited with {exit:?}");

            cluster.ctl(&["delete", "workload", name])?;
        }

        // `setup` completes without ever being ready, nothing waits for `seed`, and `late` makes
        // the first start fail. The main container succeeds only if both steps have run once.
        let volumes = json!([{"name": "v", "mountPath": "/v", "size": "16Mi"}]);
        let probed = json!({"volumes": volumes, "healthcheck": {"tcp": {"port": 80}}});
        let mut once = probed.clone();
        once["restartPolicy"] = "onFailure".into();
        let fails_once = "if mkdir /v/tried; then until [ $(wc -l </v/runs) = 2 ]; do sleep 0.1; \
                          done; sleep 2; exit 9; fi; exec httpd -f -h /";
        let waits = json!({"volumes": volumes, "dependsOn": ["setup", "late"]});
        let containers = [
            script("main", "[ $(wc -l </v/runs) = 2 ]", waits),
            script("seed", "echo >>/v/runs", once.clone()),
            script("setup", "echo >>/v/runs", once),
            script("late", fails_once, probed),
        ];
        apply(cluster, "once", "onFailure", json!({"containers": containers}))?;

        wait::until_ok("the main container to succeed", WAIT_TIMEOUT, || {
            let task = cluster.task("once-0")?;
            ensure!(task.last_exit.as_ref().is_some_and(|exit| exit.code == 0), "{task:?}");
            Ok(())
        })?;

        cluster.ctl(&["delete", "workload", "once"]).map(drop)
    })
}

#[test]
fn containers_restart_separately_also_after_migrations() -> Result<()> {
    with_cluster("separate", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        check_restart_changes_boot_id(cluster)?;

        // Each start and each graceful stop appends a line to a file in the volume.
        let serves = |name: &str, port: u16| {
            let run = format!(
                "echo {name} >>/v/starts; trap 'echo {name} stops >>/v/starts; exit' TERM; httpd \
                 -p {port} -h /etc; exec 7<{BOOT_ID_PATH}; until [ -e /tmp/end ]; do sleep 0.1; \
                 done; exit 5"
            );
            let live = json!({"exec": {"command": ["test", "!", "-e", "/tmp/sick"]}, "interval": "1s", "timeout": "1s", "failureThreshold": 3});
            let volumes = json!([{"name": "v", "mountPath": "/v", "size": "16Mi"}]);

            script(
                name,
                &run,
                if name == "worker" {
                    json!({"volumes": volumes, "livenessProbe": live})
                } else {
                    json!({"volumes": volumes})
                },
            )
        };

        let volumes = json!([{"name": "v", "mountPath": "/v", "size": "16Mi"}]);
        let fields = json!({"volumes": volumes, "restartPolicy": "onFailure"});
        let setup = script("setup", "echo setup >>/v/starts", fields);

        apply(
            cluster,
            "app",
            "always",
            json!({"containers": [serves("web", 80), serves("worker", 81), setup]}),
        )?;

        // Nothing that follows may run `setup` again.
        let mut expected = vec!["setup", "web", "worker"];
        let mut restarts = |how: Option<(&str, &str)>, lines: &[&'static str]| {
            if let Some((container, file)) = how {
                // An exec is rejected while the task is migrating, and may be killed together with
                // its container.
                wait::until_ok("the container to accept exec", WAIT_TIMEOUT, || {
                    exec(cluster, "app-0", container, "true").map(drop)
                })?;
                cluster.ctl_output(&["exec", "-c", container, "app-0", "touch", file], b"")?;
            }

            expected.extend(lines);
            expected.sort_unstable();
            wait::until_ok("the restart", WAIT_TIMEOUT, || {
                let reach = "wget -qO/dev/null http://app-0:80/hostname && wget -qO/dev/null \
                             http://localhost:81/hostname";
                let starts = exec(cluster, "app-0", "web", &format!("{reach} && sort /v/starts"))?;
                ensure!(
                    starts.lines().eq(expected.iter().copied()) && cluster.task("app-0")?.ready,
                    "{starts}"
                );
                Ok(())
            })
        };
        restarts(None, &[])?;
        let current_boot_id = || boot_id(cluster, "app-0", &["web", "worker"]);
        let first_boot_id = current_boot_id()?;

        for _ in 0..2 {
            restarts(Some(("worker", "/tmp/end")), &["worker"])?;
            restarts(Some(("web", "/tmp/end")), &["web"])?;
            cluster.migrate_and_wait("app-0", &cluster.source_and_target("app-0")?.1)?;
            restarts(None, &[])?;
        }

        for engine in ["--engine=prerestore", "--engine=criu"] {
            let (_, target) = cluster.source_and_target("app-0")?;
            cluster.migrate_and_wait_with("app-0", &target, &[engine])?;
            ensure!(current_boot_id()? == first_boot_id, "another boot ID after {engine}");
        }

        cluster.restart(&cluster.task("app-0")?.node)?;
        restarts(Some(("worker", "/tmp/sick")), &["worker stops", "worker"])?;
        ensure!(cluster.task("app-0")?.restarts == 5, "{:?}", cluster.task("app-0")?);

        cluster.ctl(&["checkpoint", "create", "app-0", "--name", "app"])?;
        cluster.ctl(&["checkpoint", "restore", "app", "--wait"])?;
        restarts(None, &[])?;
        ensure!(current_boot_id()? == first_boot_id, "another boot ID after the restore");

        cluster.ctl(&["local", "reboot", &cluster.task("app-0")?.node])?;
        cluster.up()?;
        restarts(None, &["web", "worker"])?;
        ensure!(current_boot_id()? != first_boot_id, "the same boot ID after a reboot");

        let containers = [serves("web", 80), script("worker", "exit 6", json!({}))];
        let spec = json!({"template": {"terminationGracePeriod": "1s", "containers": containers}});
        let broken = json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": "app"}, "spec": spec});
        let refused =
            cluster.ctl_refused(&["apply", "-f", "-", "--wait"], broken.to_string().as_bytes())?;
        ensure!(refused.contains("container worker exited with code 6"), "{refused}");

        cluster.ctl(&["delete", "workload", "app"]).map(drop)
    })
}

#[test]
fn task_migrates_while_sidecar_is_in_backoff() -> Result<()> {
    with_cluster("backoff", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let counts =
            script("main", "while n=$((n + 1)); do echo line $n; sleep 0.1; done", json!({}));
        let side =
            script("side", "echo started; sleep 1; exit 3", json!({"ports": [{"port": 80}]}));
        let template = json!({"terminationGracePeriod": "0s", "restart": {"backoff": "10s"}, "containers": [counts, side]});
        let spec = json!({"template": template});
        cluster.apply(
            &json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": "loop"}, "spec": spec})
                .to_string(),
        )?;

        let waits = |restarts| {
            wait::until_ok("the backoff", WAIT_TIMEOUT, || {
                let task = cluster.task("loop-0")?;
                let has_reason =
                    task.message == "container side: exited with code 3; waiting to restart";
                ensure!(has_reason && !task.ready && task.restarts >= restarts, "{task:?}");
                Ok(())
            })
        };
        waits(0)?;
        cluster.migrate_and_wait("loop-0", &cluster.source_and_target("loop-0")?.1)?;
        waits(cluster.task("loop-0")?.restarts + 1)?;
        wait_for_log_progress(cluster, "loop-0", "main")?;
        ensure!(cluster.ctl(&["logs", "loop-0", "-c", "side", "--previous"])? == "started\n");

        cluster.ctl(&["delete", "workload", "loop"]).map(drop)
    })
}

#[test]
fn sidecar_is_watched_while_main_container_is_in_backoff() -> Result<()> {
    with_cluster("survivor", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        let volumes = json!({"volumes": [{"name": "v", "mountPath": "/v", "size": "16Mi"}]});
        let main = script(
            "main",
            "until [ -e /v/side ]; do sleep 0.1; done; touch /v/main; exit 5",
            volumes.clone(),
        );

        let side = script(
            "side",
            "touch /v/side; until [ -e /v/main ]; do sleep 0.1; done; sleep 2; exit 6",
            volumes,
        );
        let template = json!({"terminationGracePeriod": "0s", "restart": {"backoff": "5m", "backoffMax": "5m"}, "containers": [main, side]});
        let spec = json!({"template": template});
        cluster.apply(
            &json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": "both"}, "spec": spec})
                .to_string(),
        )?;

        wait::until_ok("both containers to exit", WAIT_TIMEOUT, || {
            let task: Value =
                serde_json::from_str(&cluster.ctl(&["get", "task", "both-0", "-o", "json"])?)?;
            ensure!(
                [0, 1].map(|at| task["containers"][at]["lastExit"]["code"].as_i64())
                    == [Some(5), Some(6)],
                "{task}"
            );
            Ok(())
        })?;

        cluster.ctl(&["delete", "workload", "both"]).map(drop)
    })
}
