//! Load balancing with real containers, on nodes with enforced CPU and memory limits.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster, with_limits};
use dray_e2e::manifest::redis;
use dray_e2e::view::Migration;
use dray_e2e::wait;
use dray_local::Member;
use serde_json::{Value, json};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Script that waits for the file `/go`, then burns CPU for up to five minutes.
const BURN_CPU_SCRIPT: &str =
    "until [ -e /go ]; do sleep 0.2; done; timeout 300 sh -c 'while :; do :; done'; sleep 9999";
/// Script that allocates `first` MiB, waits for the file `/go`, then allocates `more` MiB at `rate`
/// MiB/s.
const GROW_MEMORY_SCRIPT: &str = include_str!("balancing/grow_memory.py");

/// Applies a single-container workload. `spec` and `template` supply additional manifest fields.
fn apply(
    cluster: &Cluster,
    name: &str,
    mut container: Value,
    mut spec: Value,
    mut template: Value,
) -> Result<()> {
    container["name"] = "main".into();
    template["containers"] = json!([container]);
    template["terminationGracePeriod"] = "0s".into();
    spec["type"] = "service".into();
    spec["template"] = template;
    cluster.apply(
        &json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
            .to_string(),
    )
}

fn start(cluster: &Cluster, name: &str, container: Value) -> Result<()> {
    apply(cluster, name, container, json!({}), json!({}))?;
    cluster.wait_running(&format!("{name}-0")).map(drop)
}

fn burner(resources: &Value) -> Value {
    json!({ "image": "busybox:1", "command": ["sh", "-c", BURN_CPU_SCRIPT], "resources": resources })
}

fn trigger_load(cluster: &Cluster, task: &str) -> Result<()> {
    cluster.ctl(&["exec", task, "--", "sh", "-c", ": >/go"]).map(drop)
}

fn wait_for_output(cluster: &Cluster, arguments: &[&str], expected: &str) -> Result<()> {
    wait::until_ok(&format!("{arguments:?} to print {expected:?}"), WAIT_TIMEOUT, || {
        let output = cluster.ctl(arguments)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
}

/// Waits for the first successful migration whose reason starts with `reason`.
fn migration_for(cluster: &Cluster, reason: &str) -> Result<Migration> {
    wait::until(&format!("a migration for {reason}"), WAIT_TIMEOUT, || {
        sleep(Duration::from_millis(300));
        Ok(cluster
            .migrations()?
            .into_iter()
            .find(|one| one.reason.starts_with(reason) && one.phase == "cleaned"))
    })
}

/// Raises the CPU weight of the cgroup of all tasks, of which `task` is one. A local cluster yields
/// to the rest of the machine, so beside other tests its tasks could never saturate a node.
fn guarantee_node_cpu(cluster: &Cluster, task: &str) -> Result<()> {
    let parent = cluster.layout().cgroup();
    for (name, highest) in [("cpu.shares", "262144"), ("cpu.weight", "10000")] {
        for file in cluster.cgroup_paths(task, "cpu", &[name])? {
            let dir = file.ancestors().find(|dir| dir.ends_with(&parent));
            std::fs::write(dir.context("the task is outside of its cluster")?.join(name), highest)?;
        }
    }
    Ok(())
}

#[test]
fn rebalances_hot_node_but_ignores_throttled_task() -> Result<()> {
    with_limits("hot", ClusterSize { schedulers: 3, nodes: 2 }, ("200m", "512Mi"), |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
        cluster.ctl(&["cordon", "node-2"])?;
        start(cluster, "limited", burner(&json!({ "limits": { "cpu": "60m" } })))?;

        // This task's CPU limit exceeds the node's, which cgroup v1 would reject.
        start(
            cluster,
            "greedy",
            burner(&json!({ "requests": { "cpu": "60m" }, "limits": { "cpu": "1" } })),
        )?;

        cluster.ctl(&["uncordon", "node-2"])?;
        guarantee_node_cpu(cluster, "limited-0")?;
        trigger_load(cluster, "limited-0")?;
        wait_for_output(cluster, &["top", "tasks"], "(at limit)")?;

        // Followers get usage metrics from the leader.
        for number in 1..=3 {
            let socket = cluster.layout().socket(Member::scheduler(number));
            let on = |args: &[&str], expected| {
                wait_for_output(
                    cluster,
                    &[args, &["--socket", &socket.to_string_lossy()]].concat(),
                    expected,
                )
            };
            on(&["why", "limited-0"], "node-1 has too little contention")?;
            on(&["get", "node", "node-1", "-o", "json"], "\"used\"")?;
        }

        trigger_load(cluster, "greedy-0")?;
        let started = Instant::now();
        let migration = migration_for(cluster, "CPU: node-1 is at")?;
        println!("rebalanced after {:.0?}", started.elapsed());
        wait_for_output(cluster, &["why", &migration.task], "CPU: node-1 is at")?;
        wait_for_output(cluster, &["describe", "task", &migration.task], "CPU PRESSURE")?;
        ensure!(cluster.tasks()?.iter().all(|task| task.restarts == 0), "{:?}", cluster.tasks()?);

        Ok(())
    })
}

/// Starts two tasks on one node: a database that stays within its memory request, and a task that
/// can grow far beyond its request.
fn database_and_grower(cluster: &Cluster, mib_per_second: &str) -> Result<()> {
    let python = |arguments: [&str; 3], resources: Value| json!({ "image": "python:3.11", "user": "0", "command": ["python3", "-c", GROW_MEMORY_SCRIPT], "args": arguments, "resources": resources });
    cluster.import("python")?;
    cluster.ctl(&["cordon", "node-2"])?;
    start(cluster, "db", python(["280", "0", "1"], json!({ "limits": { "memory": "320Mi" } })))?;

    start(
        cluster,
        "grow",
        python(["40", "220", mib_per_second], json!({ "requests": { "memory": "16Mi" } })),
    )?;

    wait_for_output(cluster, &["logs", "db-0"], "started")
}

#[test]
fn memory_pressure_migrates_task_before_oom_kill() -> Result<()> {
    with_limits("memory", TWO_NODES, ("2", "512Mi"), |cluster| {
        database_and_grower(cluster, "5")?;
        cluster.ctl(&["uncordon", "node-2"])?;

        // Unpack the image on the target in advance, so that the migration doesn't wait for it.
        start(cluster, "warm", json!({ "image": "python:3.11", "command": ["sleep", "9999"] }))?;
        cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
        trigger_load(cluster, "grow-0")?;
        migration_for(cluster, "memory: node-1")?;
        wait_for_output(cluster, &["logs", "grow-0"], "grown")?;
        ensure!(cluster.tasks()?.iter().all(|task| task.restarts == 0), "{:?}", cluster.tasks()?);

        Ok(())
    })
}

#[test]
fn node_oom_kills_task_above_its_request() -> Result<()> {
    with_limits("oom", TWO_NODES, ("2", "512Mi"), |cluster| {
        database_and_grower(cluster, "200")?;
        let score = cluster.ctl(&["exec", "grow-0", "--", "cat", "/proc/self/oom_score_adj"])?;
        ensure!(score.trim() == "969", "unexpected OOM score {score} for an exec process");
        trigger_load(cluster, "grow-0")?;
        wait_for_output(cluster, &["describe", "task", "grow-0"], "(node out of memory)")?;

        let db = cluster.task("db-0")?;
        ensure!(db.restarts == 0 && db.last_exit.is_none(), "{db:?}");
        Ok(())
    })
}

#[test]
fn neighbors_yield_cpu_only_during_freeze() -> Result<()> {
    with_cluster("priority", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["cordon", "node-2"])?;
        let container = burner(&json!({ "requests": { "cpu": "250m" } }));
        for name in ["frozen", "neighbor"].iter() {
            start(cluster, name, container.clone())?;
        }

        cluster.ctl(&["uncordon", "node-2"])?;
        let class =
            |task| cluster.cgroup_files(task, "cpu", &["cpu.idle", "cpu.shares", "cpu.weight"]);
        let normal = class("neighbor-0")?;
        let weight = |class: &[String]| class[1].trim().parse::<u64>();
        start(cluster, "unreserved", burner(&json!({})))?;
        ensure!(
            weight(&class("unreserved-0")?)? < weight(&normal)?,
            "a task without a CPU request must have a lower weight than one with a request"
        );

        for kills_agent in [true, false] {
            let pause =
                cluster.failpoint("node-1", FaultPoint::SourceFrozen, FaultAction::Pause)?;
            let name = cluster.migrate("frozen-0", "node-2")?;
            pause.wait_reached()?;

            let during = (class("neighbor-0")?, class("frozen-0")?);
            ensure!(
                during.0[0].trim() == "1" && weight(&during.1)? > weight(&normal)?,
                "{during:?}"
            );
            if kills_agent {
                cluster.kill("node-1")?;
            }

            drop(pause);
            cluster.up()?;
            cluster.wait_for_migration(&name)?;
            wait::until_ok("the CPU weights to be restored", WAIT_TIMEOUT, || {
                let after = [class("neighbor-0")?, class("frozen-0")?];
                ensure!(after.iter().all(|one| *one == normal), "{after:?}");
                Ok(())
            })?;

            // A restarted agent aborts any migration that is requested before it has reconnected.
            let task_runs = || cluster.ctl(&["exec", "frozen-0", "--", "true"]).map(drop);
            wait::until_ok("the task to be thawed", WAIT_TIMEOUT, task_runs)?;
        }

        Ok(())
    })
}

#[test]
#[ignore = "takes minutes"]
fn campaign_rules_capacity_autoscaling_and_leader_change() -> Result<()> {
    with_limits("rules", ClusterSize { schedulers: 3, nodes: 2 }, ("500m", "512Mi"), |cluster| {
        let sleeper = |memory: &str| json!({ "image": "busybox:1", "command": ["sleep", "9999"], "resources": { "requests": { "memory": memory } } });
        cluster.import("busybox")?;
        cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
        for name in ["a", "b"].iter() {
            start(cluster, name, sleeper("200Mi"))?;
        }
        apply(cluster, "large", sleeper("400Mi"), json!({}), json!({}))?;
        migration_for(cluster, "capacity: large-0")?;
        cluster.wait_running("large-0")?;

        apply(cluster, "urgent", sleeper("500Mi"), json!({ "priority": 10 }), json!({}))?;
        wait_for_output(cluster, &["get", "events"], "Preempted")?;
        cluster.wait_running("urgent-0")?;
        cluster.ctl(&["delete", "workload", "urgent", "large", "a", "b", "--wait"])?;

        let scaling = json!({ "maxReplicas": 3, "targetCpu": "20m", "scaleDownDelay": "5s" });
        apply(
            cluster,
            "web",
            burner(&json!({ "limits": { "cpu": "100m" } })),
            json!({ "autoscaling": scaling }),
            json!({}),
        )?;
        cluster.wait_running("web-0")?;
        trigger_load(cluster, "web-0")?;
        wait_for_output(cluster, &["get", "events"], "from 1 to 3 replicas")?;
        cluster.wait_running("web-2")?;
        cluster.ctl(&["local", "up", "--isolated", "--nodes", "3"])?;
        ensure!(
            migration_for(cluster, "spread:")?.target == "node-3",
            "no task was migrated to the new node"
        );

        // The agents resend the usage history to a new leader, including that of migrated tasks.
        cluster.ctl(&["taint", "node", &cluster.task("web-0")?.node, "gpu"])?;
        let migration = migration_for(cluster, "placement rule")?;
        sleep(Duration::from_secs(15));
        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        cluster.leader_after(&leader)?;
        let node = wait::until("usage metrics on the new leader", WAIT_TIMEOUT, || {
            Ok(Some(cluster.ctl(&["why", &migration.target])?)
                .filter(|output| output.contains("web-0 (")))
        })?;
        println!("{node}");
        wait_for_output(cluster, &["why", "web-0"], "MiB of memory")?;
        cluster.ctl(&["delete", "workload", "web", "--wait"])?;
        cluster.ctl(&["local", "start", &leader]).map(drop)
    })
}

/// Taints each node in turn to force automatic migrations, while clients increment Redis counters
/// and SQLite checks its own integrity.
#[test]
#[ignore = "takes minutes"]
fn campaign_automatic_migrations() -> Result<()> {
    const REPLICAS: u32 = 48;
    const MIGRATIONS: u32 = 200;

    with_cluster("automatic", ClusterSize { schedulers: 1, nodes: 3 }, |cluster| {
        for image in ["redis", "python"].iter() {
            cluster.import(image)?;
        }

        cluster.apply(&redis(REPLICAS, "60s").replace("cpu: 50m", "cpu: 10m"))?;
        let volumes = json!([{ "name": "data", "mountPath": "/data", "size": "1Gi" }]);
        let command = ["python3", "-u", "-c", include_str!("sqlite_writers.py")];
        let sqlite = json!({ "image": "python:3.11", "command": command, "volumes": volumes, "resources": { "limits": { "cpu": "200m" } } });

        apply(
            cluster,
            "sqlite",
            sqlite,
            json!({ "replicas": 2, "migration": { "downtimeBudget": "2s", "allowFileRenumbering": true } }),
            json!({}),
        )?;

        let names: Vec<String> = (0..REPLICAS).map(|slot| format!("redis-{slot}")).collect();
        for name in &names {
            cluster.wait_running(name)?;
            wait_for_output(cluster, &["exec", name, "--", "redis-cli", "set", "own", name], "OK")?;
        }

        let clients: Vec<_> = names
            .iter()
            .step_by(12)
            .map(|name| cluster.start_counter(name, "node-1"))
            .collect::<Result<_>>()?;

        cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
        for node in cluster.node_names().iter().cycle().take(16) {
            cluster.ctl(&["taint", "node", node, "away"])?;
            let migrations = wait_for_idle_balancer(cluster)?;
            cluster.ctl(&["taint", "node", node, "away-"])?;
            if migrations >= MIGRATIONS {
                break;
            }
        }

        cluster.ctl(&["rebalance", "settings", "--mode", "off"])?;
        let migrations = wait_for_idle_balancer(cluster)?;
        let aborted: Vec<_> = cluster
            .migrations()?
            .into_iter()
            .filter(|one| one.phase == "aborted")
            .map(|one| one.failure)
            .collect();
        println!("{migrations} automatic migrations; aborted: {aborted:?}");
        ensure!(migrations >= MIGRATIONS, "only {migrations} migrations");

        for name in &names {
            ensure!(
                cluster.ctl(&["exec", name, "--", "redis-cli", "get", "own"])?.trim() == name,
                "{name} has lost its key"
            );
        }

        for task in ["sqlite-0", "sqlite-1"] {
            let log = cluster.ctl(&["logs", task])?;
            ensure!(
                !log.is_empty() && log.lines().all(|line| line.starts_with("good ")),
                "{task}: {log}"
            );
        }

        ensure!(cluster.tasks()?.iter().all(|task| task.restarts == 0), "{:?}", cluster.tasks()?);
        let errors: Vec<_> = clients.into_iter().flat_map(|client| client.stop().errors).collect();
        ensure!(errors.is_empty(), "{errors:?}");

        Ok(())
    })
}

/// Waits until the balancer has started no migration for two rounds. Returns the total number of
/// migrations.
fn wait_for_idle_balancer(cluster: &Cluster) -> Result<u32> {
    let finished_count = || {
        let all = cluster.migrations()?;
        let last = all
            .last()
            .map_or(Ok(0), |last| last.name.trim_start_matches("m-").parse())
            .context("invalid migration number")?;
        anyhow::Ok(all.iter().all(Migration::is_finished).then_some(last))
    };

    wait::until("the balancer to become idle", 3 * WAIT_TIMEOUT, || {
        let before = finished_count()?;
        sleep(Duration::from_secs(5));
        Ok(finished_count()?.filter(|now| before == Some(*now)))
    })
}
