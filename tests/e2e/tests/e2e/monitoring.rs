//! Metrics, alerts and logs, read by the real Prometheus and journald.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::background::Background;
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, ClusterSize, built_binary, repository, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::{short_or_full, wait};
use serde_json::Value;

use crate::{QUORUM, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const SCHEDULER: &str = "scheduler-1";
/// Serves one metric, and one that isn't a task's to export.
const EXPORTER: &str = "printf 'orders_total 7\\ndray_cluster_on_hold 1\\n' >/tmp/metrics; exec httpd -f -p 9100 -h /tmp";

fn output(command: &mut Command) -> Result<String> {
    let done = command.output().with_context(|| format!("failed to run {command:?}"))?;
    let stdout = String::from_utf8(done.stdout)?;
    let stderr = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{}: {stdout}{stderr}", command.get_program().display());
    Ok(stdout)
}

fn on(cluster: &Cluster, member: &str, program: &str) -> Result<Command> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", cluster.netns(member)?.display())).arg(program);
    Ok(command)
}

fn add_user(cluster: &Cluster, name: &str, role: &str) -> Result<String> {
    cluster.ctl(&["user", "add", name, "--role", role])?;
    Ok(cluster.ctl(&["token", "create", name])?.trim().into())
}

fn samples(text: &str) -> BTreeMap<String, f64> {
    let lines =
        text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    lines.filter_map(|(series, value)| Some((series.into(), value.parse().ok()?))).collect()
}

/// Debian's Prometheus on `node-1`, with the files of `deploy/monitoring`. Its alerts fire without
/// delay.
struct Prometheus<'a> {
    cluster: &'a Cluster,
    _process: Background,
    _dir: tempfile::TempDir,
}

impl<'a> Prometheus<'a> {
    fn start(cluster: &'a Cluster) -> Result<Prometheus<'a>> {
        let dir = tempfile::tempdir()?;
        let shipped = repository().join("deploy/monitoring");
        let config = fs::read_to_string(shipped.join("prometheus.yml"))?;
        let config = config
            .replace("192.0.2.", "10.77.0.")
            .replace("15s", "1s")
            .replace("{ url:", "{ refresh_interval: 2s, url:");

        let rules = fs::read_to_string(shipped.join("alerts.yml"))?
            .replace(":15s]", ":1s]")
            .replace("[2m", "[5s");
        let rules: Vec<&str> = rules.lines().filter(|line| !line.contains(" for: ")).collect();
        fs::write(dir.path().join("prometheus.yml"), config)?;
        fs::write(dir.path().join("alerts.yml"), rules.join("\n"))?;
        cluster.ctl(&["user", "add", "prometheus", "--role", "metrics", "--allow-certificate"])?;

        let certificate = dir.path().join("dray").display().to_string();
        cluster.ctl(&["cluster", "certificate", "--user", "prometheus", "--dir", &certificate])?;
        let mut command = on(cluster, "node-1", "prometheus")?;
        command
            .arg("--config.file")
            .arg(dir.path().join("prometheus.yml"))
            .arg("--storage.tsdb.path")
            .arg(dir.path());

        command.args(["--web.listen-address", "127.0.0.1:9090", "--log.level", "error"]);
        Ok(Prometheus {
            cluster,
            _process: Background::spawn(&command, Stdio::inherit())?,
            _dir: dir,
        })
    }

    fn query(&self, query: &str) -> Result<Vec<Value>> {
        let mut curl = on(self.cluster, "node-1", "curl")?;
        curl.args([
            "--silent",
            "--fail-with-body",
            "http://127.0.0.1:9090/api/v1/query",
            "--data-urlencode",
        ]);

        let mut response: Value =
            serde_json::from_str(&output(curl.arg(format!("query={query}")))?)?;
        Ok(serde_json::from_value(response["data"]["result"].take())?)
    }

    fn wait_for(&self, query: &str) -> Result<()> {
        wait::until_ok(query, WAIT_TIMEOUT, || {
            let found = self.query(query)?;
            ensure!(
                found.iter().any(|one| one["value"][1] != "NaN"),
                "no data; {:?}",
                self.query("up == 0")?
            );
            Ok(())
        })
    }

    /// Waits until exactly these alerts fire, apart from those that this machine's speed decides.
    fn wait_for_alerts(&self, expected: &str) -> Result<()> {
        let firing = r#"ALERTS{alertstate="firing", alertname!~"Dray(SlowRaftWrites|LongFreezes|NodeSaturated|ApiErrors|FrequentElections)"}"#;
        wait::until_ok(&format!("the alerts {expected:?}"), WAIT_TIMEOUT, || {
            let alerts = self.query(firing)?;
            let names: BTreeSet<&str> =
                alerts.iter().filter_map(|one| one["metric"]["alertname"].as_str()).collect();
            ensure!(names == expected.split_whitespace().collect(), "firing: {names:?}");
            Ok(())
        })
    }
}

#[test]
fn prometheus_finds_the_cluster_and_faults_fire_alerts() -> Result<()> {
    with_cluster("prometheus", QUORUM, |cluster| {
        let prometheus = Prometheus::start(cluster)?;
        let extra = "ports: [{ name: metrics, port: 9100 }]\n        \
            volumes: [{ name: data, mountPath: /data, size: 16Mi, replicas: 2, replicationInterval: 5s }]\n        resources:";
        cluster.import("busybox")?;
        cluster.apply(&shell("shop", 1, EXPORTER).replace("resources:", extra))?;
        prometheus.wait_for(r#"count(up == 1) == 7 and on () orders_total{pod="shop-0"} == 7"#)?;

        for node in ["node-3", "node-2", "node-3"] {
            if cluster.task("shop-0")?.node != node {
                cluster.migrate_and_wait("shop-0", node)?;
            }
        }

        let dashboard: Value = serde_json::from_slice(&fs::read(
            repository().join("deploy/monitoring/dashboard.json"),
        )?)?;
        let panels = dashboard["panels"].as_array().context("no panels")?;
        for target in panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten() {
            let query = target["expr"].as_str().context("no query")?;
            prometheus.wait_for(
                &query
                    .replace("$__rate_interval", "1m")
                    .replace("$namespace", ".*")
                    .replace(":15s]", ":1s]"),
            )?;
        }

        prometheus.wait_for("count(count_over_time(orders_total[5m])) == 1")?;
        prometheus.wait_for_alerts("")?;

        cluster.apply(&shell("crash", 1, "exec tail /dev/zero"))?;
        cluster.apply(&shell("large", 4, "sleep 999").replace("cpu: 10m", "cpu: 1500m"))?;
        for _ in 0..3 {
            let _fault =
                cluster.failpoint("node-3", FaultPoint::SourceDumping, FaultAction::Fail)?;
            cluster.wait_for_migration(&cluster.migrate("shop-0", "node-2")?)?;
        }

        let broken =
            "DrayTaskCrashLooping DrayTaskPending DrayWorkloadNotReady DrayMigrationsFailing";
        prometheus.wait_for_alerts(broken)?;
        prometheus.wait_for(r#"dray_task_last_exit_oom_killed{pod="crash-0"} == 1"#)?;
        prometheus.wait_for(r#"dray_migrations_total{trigger="user", result="failed"} == 3"#)?;

        if short_or_full(false, true) {
            check_alerts_for_lost_daemons(cluster, &prometheus, broken)?;
        }

        cluster.ctl(&["delete", "workload", "crash", "large"]).map(drop)
    })
}

/// Kills the leader, a node and the next leader, while the alerts in `broken` already fire.
fn check_alerts_for_lost_daemons(
    cluster: &Cluster,
    prometheus: &Prometheus<'_>,
    broken: &str,
) -> Result<()> {
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    prometheus.wait_for_alerts(&format!("{broken} DraySchedulerDown"))?;
    prometheus.wait_for(r#"dray_migrations_total{trigger="user", result="failed"} == 3"#)?;
    cluster.kill("node-3")?;
    prometheus.wait_for(r#"ALERTS{alertname="DrayNodeLost", node="node-3"}"#)?;

    // The task has stopped writing, so its replica falls no further behind.
    prometheus.wait_for(
        "changes(dray_volume_replica_lag_seconds[8s]) == 0 and \
         count_over_time(dray_volume_replica_lag_seconds[8s]) > 4",
    )?;
    cluster.kill(&cluster.leader_after(&leader)?)?;
    prometheus.wait_for_alerts("DraySchedulerDown DrayNoLeader DrayTaskCrashLooping")?;
    cluster.up()
}

#[test]
fn rules_pass_their_tests_and_have_runbooks() -> Result<()> {
    let dir = repository().join("deploy/monitoring");
    output(Command::new("promtool").args(["test", "rules", "alerts.test.yml"]).current_dir(&dir))?;
    let rules = fs::read_to_string(dir.join("alerts.yml"))?;
    let tests = fs::read_to_string(dir.join("alerts.test.yml"))?;
    let runbooks = fs::read_to_string(repository().join("docs/alerts.md"))?;

    for name in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        let is_linked = rules.contains(&format!("alerts.md#{}\n", name.to_lowercase()));
        ensure!(is_linked && runbooks.contains(&format!("## {name}\n")), "{name} has no runbook");
        ensure!(tests.contains(&format!("alertname: {name}\n")), "{name} has no test");
    }

    Ok(())
}

#[test]
fn prometheus_keeps_a_nodes_own_metrics_and_none_that_a_node_could_forge() -> Result<()> {
    let config = fs::read_to_string(repository().join("deploy/monitoring/prometheus.yml"))?;
    let kept =
        config.lines().find_map(|line| line.trim().strip_prefix("regex: ")).context("no filter")?;
    let kept = regex::Regex::new(&format!("^{}$", kept.trim_matches('"')))?;
    let reference = fs::read_to_string(repository().join("docs/metrics.md"))?;
    let (of_schedulers, of_nodes) =
        reference.split_once("\n## Nodes").context("no metrics of nodes")?;
    let rows = of_schedulers.lines().chain(of_nodes.lines());

    for name in rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()) {
        ensure!(
            kept.is_match(name) == of_nodes.contains(&format!("| `{name}`")),
            "{name} is misfiltered"
        );
    }

    Ok(())
}

#[test]
fn migrating_task_is_counted_once_and_its_counters_continue() -> Result<()> {
    with_cluster("counters", TWO_NODES, |cluster| {
        let token = add_user(cluster, "prometheus", "metrics")?;
        let sidecar = "      - { name: side, image: 'busybox:1', command: [sh, -c, 'while usleep 20000; do :; done'] }\n    restart:";
        cluster.import("busybox")?;
        cluster.apply(
            &shell("busy", 1, "while usleep 20000; do :; done").replace("    restart:", sidecar),
        )?;

        let mut node = cluster.wait_running("busy-0")?.node;
        let read = |node: &str| {
            let mut all = samples(&cluster.scrape(node, &token)?);
            all.retain(|series, _| {
                series.contains("_total{") || series.starts_with("container_start")
            });

            // The ID tells the task's stays on a node apart.
            let id = format!("@{}", cluster.task("busy-0")?.epoch);
            ensure!(
                all.keys().all(|series| !series.starts_with("container") || series.contains(&id)),
                "{all:?}"
            );
            Ok(all
                .into_iter()
                .map(|(series, value)| (series.replace(&id, ""), value))
                .collect::<BTreeMap<_, _>>())
        };

        for _ in 0..short_or_full(3, 50) {
            let other = if node == "node-1" { "node-2" } else { "node-1" };
            let before = read(&node)?;
            cluster.migrate_and_wait("busy-0", other)?;

            let after = read(other)?;
            ensure!(read(&node)?.is_empty(), "the source still exports the task");
            ensure!(
                before.keys().eq(after.keys()) && before.len() > 10,
                "the series differ: {before:?} {after:?}"
            );

            for (series, value) in before {
                let is_right = if series.contains("_total{") {
                    after[&series] >= value
                } else {
                    after[&series] == value
                };
                ensure!(is_right, "{series} went from {value} to {}", after[&series]);
            }

            node = other.into();
        }

        let all = check_metrics(cluster, &token)?;
        ensure!(
            all.contains("dray_migration_freeze_seconds_count ")
                && !all.contains("freeze_seconds_count 0"),
            "{all}"
        );

        check_user_actions(cluster, &node, &token)?;
        // A checkpoint's counters are from the past, which a rate would take for a reset and a
        // leap.
        cluster.ctl(&["checkpoint", "create", "busy-0", "--name", "saved"])?;
        let stopped = samples(&cluster.scrape(SCHEDULER, &token)?);
        let is_wanted = |(series, value): (&String, &f64)| {
            series.starts_with("dray_task_pending")
                || (series.starts_with("dray_workload_replicas_desired") && *value > 0.0)
        };
        ensure!(!stopped.iter().any(is_wanted), "a stopped task counts as missing");

        let stopped_s = (dray_e2e::client::now_us() / 1_000_000) as f64;
        cluster.ctl(&["checkpoint", "restore", "saved"])?;
        let restored = read(&cluster.wait_running("busy-0")?.node)?;
        let started = restored.iter().find(|(series, _)| series.starts_with("container_start"));
        ensure!(
            started.is_some_and(|(_, at_s)| *at_s >= stopped_s - 1.0),
            "{started:?} is from the checkpoint"
        );

        cluster.ctl(&["delete", "workload", "busy"]).map(drop)
    })
}

/// What a user does to a task on purpose is no failure.
fn check_user_actions(cluster: &Cluster, node: &str, token: &str) -> Result<()> {
    let held = cluster.failpoint(node, FaultPoint::SourceDumping, FaultAction::Pause)?;
    let migration =
        cluster.migrate("busy-0", if node == "node-1" { "node-2" } else { "node-1" })?;
    held.wait_reached()?;
    ensure!(
        !cluster.scrape(node, token)?.contains("busy-0"),
        "the source exports counters that it won't send"
    );
    cluster.ctl(&["cancel", &migration])?;
    drop(held);
    cluster.ctl(&["pause", "busy-0"])?;

    let all = samples(&cluster.scrape(SCHEDULER, token)?);
    let value = |prefix: &str| {
        all.iter().find(|(series, _)| series.starts_with(prefix)).map(|(_, value)| *value)
    };
    ensure!(value(r#"dray_migrations_total{trigger="user",result="cancelled"}"#) == Some(1.0));
    ensure!(
        value("dray_task_migration_failures").is_none()
            && value("dray_task_migratable") == Some(0.0)
    );

    cluster.ctl(&["unpause", "busy-0"]).map(drop)
}

/// Lints what both daemons export, and compares it with the reference. Returns the scheduler's
/// text.
fn check_metrics(cluster: &Cluster, token: &str) -> Result<String> {
    let node = cluster.scrape("node-1", token)?;
    let scheduler = cluster.scrape(SCHEDULER, token)?;
    let mut tables = String::new();
    for (title, text) in [("Schedulers", &scheduler), ("Nodes", &node)] {
        let file = cluster.dir().join("metrics.txt");
        fs::write(&file, text)?;
        output(Command::new("promtool").args(["check", "metrics"]).stdin(File::open(&file)?))?;
        let helps: BTreeMap<_, _> =
            text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')).collect();
        tables += &format!("\n## {title}\n\n| Metric | Meaning |\n| --- | --- |\n");
        tables.extend(helps.iter().map(|(name, help)| format!("| `{name}` | {help} |\n")));
    }

    let path = repository().join("docs/metrics.md");
    let old = fs::read_to_string(&path)?;
    let new = old.split("\n## ").next().unwrap_or_default().to_owned() + &tables;
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(path, &new)?;
    } else {
        ensure!(old == new, "docs/metrics.md is out of date; run this test with UPDATE_DOCS=1");
    }

    Ok(scheduler)
}

#[test]
fn only_the_metrics_role_scrapes_and_nodes_need_no_scheduler_for_that() -> Result<()> {
    with_cluster("metrics-access", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.ctl(&["namespace", "create", "shop"])?;
        let all = add_user(cluster, "all", "metrics")?;
        let one = add_user(cluster, "one", "operator:shop")?;
        let refused = |daemon, token: &str, code| {
            let error =
                cluster.scrape(daemon, token).err().context("the scrape was allowed")?.to_string();
            ensure!(error.contains(&format!("error: {code}")), "{daemon}: {error}");
            Ok(())
        };

        for daemon in [SCHEDULER, "node-1"] {
            cluster.scrape(daemon, &all)?;
            for (token, code) in [("", 401), ("x", 401), (&format!("{all}0"), 401), (&one, 403)] {
                refused(daemon, token, code)?;
            }
        }

        check_strangers_take_turns(|| refused("node-1", "x", 401))?;
        cluster.import("busybox")?;
        cluster.apply(&shell("idle", 2, "exec sleep 999"))?;
        for task in ["idle-0", "idle-1"] {
            cluster.wait_running(task).map(drop)?;
        }

        cluster.ctl(&["pause", "idle-0"])?;
        let exports = |count| {
            let text = cluster.scrape("node-1", &all)?;
            ensure!(text.matches("\ncontainer_last_seen{").count() == count, "{text}");
            Ok(())
        };
        exports(2)?;
        cluster.kill(SCHEDULER)?;
        refused("node-1", &one, 503)?;

        // Without a leader, a node can't know whether a frozen container has migrated.
        wait::until_ok("the frozen container's series to end", WAIT_TIMEOUT, || exports(1))?;
        // The node checks a token again after half a minute.
        std::thread::sleep(Duration::from_secs(short_or_full(0, 31)));
        cluster.scrape("node-1", &all)?;
        cluster.up()?;
        ensure!(!cluster.log("node-1")?.contains(&all), "the token was logged");

        if short_or_full(false, true) {
            cluster.ctl(&["delete", "user", "all"])?;
            wait::until_ok("the revocation", WAIT_TIMEOUT, || refused("node-1", &all, 401))?;
        }

        cluster.ctl(&["delete", "workload", "idle"]).map(drop)
    })
}

/// A node passes at most ten unknown tokens a second on to the schedulers. No slow machine can fail
/// this bound.
fn check_strangers_take_turns(scrape: impl Fn() -> Result<()> + Sync) -> Result<()> {
    let started = std::time::Instant::now();
    std::thread::scope(|scope| {
        let strangers: Vec<_> = (0..10).map(|_| scope.spawn(&scrape)).collect();
        strangers.into_iter().try_for_each(|one| one.join().ok().context("a client panicked")?)
    })?;
    ensure!(started.elapsed() >= Duration::from_secs(1), "the node checked ten tokens at once");
    Ok(())
}

#[test]
fn logs_of_tasks_and_daemons_reach_journald() -> Result<()> {
    with_cluster("journald", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.configure("node-1", "journald = true")?;
        let inside = |script: &str| {
            let mut command = Command::new("nsenter");
            command.args([
                "--mount",
                "--net",
                "--target",
                &cluster.pid("node-1")?.to_string(),
                "sh",
                "-ec",
                script,
            ]);
            anyhow::Ok(command)
        };

        // A local node has its own /run.
        let start = include_str!("monitoring/journald.sh");
        let journald = Background::spawn(&inside(start)?, Stdio::null())?;
        wait::until_ok("journald", WAIT_TIMEOUT, || {
            output(&mut inside("test -S /run/systemd/journal/socket")?).map(drop)
        })?;

        let find = |fields: &str| {
            wait::until(fields, WAIT_TIMEOUT, || {
                let found = output(&mut inside(&format!(
                    "journalctl -D /run/log/journal -o json {fields}"
                ))?)?;
                Ok(found.lines().next().map(serde_json::from_str::<Value>).transpose()?)
            })
        };

        cluster.import("busybox")?;
        cluster.apply(&shell(
            "shop",
            1,
            "echo DRAY_TASK=other >&2; while echo tick; do usleep 100000; done",
        ))?;

        let record = find("DRAY_TASK=shop-0 PRIORITY=3")?;
        ensure!(
            record["MESSAGE"] == "DRAY_TASK=other" && record["IMAGE_NAME"] == "busybox:1",
            "{record}"
        );

        let agent = built_binary("dray-node-agent")?;
        inside(&format!("DRAY_LOG=journald {} --config /missing", agent.display()))?.status()?;
        ensure!(
            find("TARGET=dray_node_agent PRIORITY=3")?["MESSAGE"].to_string().contains("/missing")
        );

        // The task runs on while journald is gone, and the gap is reported.
        let socket = "/run/systemd/journal/socket";
        output(&mut inside(&format!(
            "mv {socket} {socket}.away; sleep 0.5; mv {socket}.away {socket}"
        ))?)?;
        ensure!(
            find("DRAY_TASK=shop-0 PRIORITY=4")?["MESSAGE"].to_string().contains("were not sent")
        );
        drop(journald);
        ensure!(cluster.task("shop-0")?.restarts == 0);

        Ok(())
    })
}
