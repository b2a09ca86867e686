//! Networking: DNS, service IPs, egress, published ports and network policy. Connections survive
//! the migration of either end.

use std::io::Read as _;
use std::net::TcpListener;
use std::ops::Range;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, built_binary, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::outside::CLIENT;
use dray_e2e::talk::{EchoStats, IMAGE};
use dray_e2e::{short_or_full, wait};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the connections of each kind, the migrations per task, and the test's duration in
/// seconds. Override with, for example, `DRAY_TALK=1000,10,300`.
fn scale() -> [usize; 3] {
    let wanted = std::env::var("DRAY_TALK").unwrap_or_default();
    let numbers: Vec<usize> = wanted.split(',').filter_map(|number| number.parse().ok()).collect();
    numbers.try_into().unwrap_or(short_or_full([10, 1, 18], [100, 3, 30]))
}

/// Returns the manifest of a workload that runs `dray-talk` and is never restarted.
fn talk_command(name: &str, args: &[&str], extra_fields: &str) -> String {
    let command = serde_json::json!([&["/bin/dray-talk"], args].concat());
    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{type: \
         service, lease: 0s, template: {{terminationGracePeriod: 0s, restart: {{mode: never}}, \
         containers: [{{name: main, image: '{IMAGE}', command: {command}, {extra_fields}}}]}}}}}}"
    )
}

/// Spawns `dray-talk` on the client machine, which is outside the cluster.
fn spawn_external(cluster: &Cluster, args: &[&str]) -> Result<Child> {
    let talk = built_binary("dray-talk")?.to_string_lossy().into_owned();
    let args = [&["local", "exec", "client", &talk], args].concat();
    let mut command = cluster.command(&args)?;
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Parses the JSON report of `dray-talk`, and checks that it completed over 20 round trips without
/// errors.
fn check_report(kind: &str, report: &str) -> Result<EchoStats> {
    let report: EchoStats =
        serde_json::from_str(report.trim()).with_context(|| format!("{kind}: {report}"))?;
    ensure!(report.errors.is_empty() && report.rounds > 20, "{kind}: {report:?}");
    eprintln!(
        "{kind}: {} rounds over {} connections, the longest took {} ms",
        report.rounds, report.connections, report.longest_ms
    );
    Ok(report)
}

fn wait_for_success(child: Child) -> Result<()> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn wait_for_report(kind: &str, child: Child) -> Result<EchoStats> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{kind}: {}", String::from_utf8_lossy(&output.stderr));
    check_report(kind, &String::from_utf8_lossy(&output.stdout))
}

#[test]
fn all_connection_kinds_survive_migration() -> Result<()> {
    with_cluster("outside", THREE_NODES, |cluster| {
        cluster.import_binary("dray-talk", IMAGE)?;
        cluster.apply(&talk_command(
            "echo",
            &["serve", "7000"],
            "ports: [{port: 7000, publish: 7000}]",
        ))?;

        let mut server = spawn_external(cluster, &["serve", "9000"])?;
        let result = check_all_connection_kinds(cluster);
        server.kill()?;
        server.wait()?;

        result
    })
}

/// Returns the `dray-talk` arguments that hold `connections` connections to `to` for `seconds`.
fn call_args<'a>(to: &'a str, [connections, seconds]: &'a [String; 2]) -> [&'a str; 6] {
    ["call", to, "--connections", connections, "--seconds", seconds]
}

fn check_all_connection_kinds(cluster: &Cluster) -> Result<()> {
    let home = cluster.wait_running("echo-0")?.node;
    let [connections, migrations, seconds] = scale();
    let scale = [connections, seconds].map(|number| number.to_string());
    cluster.apply(&talk_command("inside", &call_args("echo:7000", &scale), ""))?;
    cluster.apply(&talk_command("outgoing", &call_args("10.77.0.200:9000", &scale), ""))?;

    let dial = |node: &str| {
        spawn_external(
            cluster,
            &call_args(&format!("{}:7000", cluster.member(node)?.underlay()), &scale),
        )
    };

    let other = &cluster.other_node(&home)?;
    for node in [&home, other] {
        wait::until_ok("the published port to be open", WAIT_TIMEOUT, || {
            let to = format!("{}:7000", cluster.member(node)?.underlay());
            wait_for_success(spawn_external(cluster, &["call", &to, "--seconds", "0"])?)
        })?;
    }

    let mut direct = dial(&home)?;
    let mut forwarded = dial(other)?;
    for task in ["inside-0", "outgoing-0"] {
        cluster
            .wait_running(task)
            .with_context(|| cluster.ctl(&["logs", task]).unwrap_or_default())?;
    }

    let nodes = cluster.node_names();
    for _ in 0..migrations {
        for task in ["echo-0", "inside-0", "outgoing-0"] {
            let here = cluster.task(task)?.node;
            let at = nodes
                .iter()
                .position(|node| *node == here)
                .context("the task's node is unknown")?;
            cluster.migrate_and_wait(task, &nodes[(at + 1) % nodes.len()])?;
        }
    }

    let was_long_enough = direct.try_wait()?.is_none() && forwarded.try_wait()?.is_none();
    wait_for_report("external, via the task's node", direct)?;
    wait_for_report("external, via another node", forwarded)?;
    ensure!(was_long_enough, "the clients finished before the migrations did");

    for task in ["inside-0", "outgoing-0"] {
        let log =
            wait::until(&format!("{task} to print its report"), Duration::from_secs(90), || {
                Ok(Some(cluster.ctl(&["logs", task])?).filter(|log| log.contains('}')))
            })?;
        check_report(task, &log)?;
    }

    cluster.ctl(&["delete", "inside", "outgoing", "--wait"])?;
    Ok(())
}

/// Every new connection to a service, internal or external, is served while its tasks migrate,
/// scale and restart.
#[test]
fn new_connections_always_reach_a_ready_task() -> Result<()> {
    with_cluster("reconnect", THREE_NODES, |cluster| {
        cluster.import_binary("dray-talk", IMAGE)?;
        let echo = |replicas: u32| {
            let manifest =
                talk_command("echo", &["serve", "7000"], "ports: [{port: 7000, publish: 7000}]");
            manifest.replace(
                "type: service,",
                &format!("type: service, replicas: {replicas}, update: {{minReady: 1s}},"),
            )
        };
        cluster.apply(&echo(2))?;

        let home = cluster.wait_running("echo-0")?.node;
        cluster.wait_running("echo-1")?;
        let ports = cluster.node_names().into_iter().map(|node| {
            let to = format!("{}:7000", cluster.member(&node)?.underlay());
            wait::until_ok("the published port to be open", WAIT_TIMEOUT, || {
                wait_for_success(spawn_external(cluster, &["call", &to, "--seconds", "0"])?)
            })?;
            Ok((node, spawn_external(cluster, &["call", &to, "--seconds", "40", "--reconnect"])?))
        });
        let ports = ports.collect::<Result<Vec<_>>>()?;

        cluster.apply(&talk_command(
            "inside",
            &["call", "echo:7000", "--seconds", "40", "--reconnect"],
            "",
        ))?;

        cluster.wait_running("inside-0")?;
        let nodes = cluster.node_names();
        for node in nodes.iter().filter(|node| **node != home).chain([&home]) {
            cluster.migrate_and_wait("echo-0", node)?;
        }

        for replicas in [3, 1, 2] {
            cluster.ctl(&["scale", "echo", "--replicas", &replicas.to_string(), "--wait"])?;
        }

        cluster.ctl(&["restart", "echo", "--wait"])?;
        let was_long_enough = cluster.ctl(&["logs", "inside-0"])?.is_empty();
        for (node, client) in ports {
            wait_for_report(&format!("new connections from outside to {node}"), client)?;
        }

        let log = wait::until("inside-0 to print its report", WAIT_TIMEOUT, || {
            Ok(Some(cluster.ctl(&["logs", "inside-0"])?).filter(|log| log.contains('}')))
        })?;
        check_report("new connections between tasks", &log)?;
        ensure!(
            was_long_enough,
            "the clients finished before the migrations, scaling and restart did"
        );

        cluster.ctl(&["delete", "inside", "--wait"]).map(drop)
    })
}

/// Runs a shell script in the task and returns its trimmed output.
fn shell_in(cluster: &Cluster, task: &str, script: &str) -> Result<String> {
    Ok(cluster.ctl(&["exec", task, "--", "sh", "-c", script])?.trim().to_owned())
}

/// Fetches `http://<whom>/` from inside the task. Returns the server's hostname, or `nobody` if the
/// request fails.
fn http_get(cluster: &Cluster, task: &str, host: &str) -> Result<String> {
    shell_in(cluster, task, &format!("wget -qO- http://{host}/ || echo nobody"))
}

/// Script for a web server that serves its hostname on port 80, even as a non-root user.
const WEB_SERVER_SCRIPT: &str =
    "mkdir -p /tmp/www; hostname >/tmp/www/index.html; exec httpd -f -p 80 -h /tmp/www";

#[test]
fn dns_and_low_ports_work_without_privileges() -> Result<()> {
    with_cluster("names", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let server = shell("shop", 2, WEB_SERVER_SCRIPT)
            .replace("image: busybox:1", "image: busybox:1\n        user: '65534'");
        cluster.apply(&server)?;

        // The client sends requests continuously, including while agents restart.
        cluster.apply(&shell(
            "cli",
            1,
            "while sleep 0.1; do wget -qO- http://shop/ || echo nobody; done",
        ))?;
        for task in ["shop-0", "shop-1", "cli-0"] {
            cluster.wait_running(task)?;
        }

        wait::until_ok("both servers to receive requests", WAIT_TIMEOUT, || {
            let log = cluster.ctl(&["logs", "cli-0"])?;
            ensure!(log.contains("shop-0") && log.contains("shop-1"), "{log}");
            Ok(())
        })?;

        for (name, answer) in [("shop-0", "shop-0"), ("shop-1", "shop-1"), ("nothing", "nobody")] {
            let log = http_get(cluster, "cli-0", name)?;
            ensure!(log == answer, "{name}: {log}");
        }

        let capabilities = shell_in(cluster, "cli-0", "grep CapEff /proc/self/status")?;
        let bits = u64::from_str_radix(
            capabilities.split_whitespace().last().context("no capability mask")?,
            16,
        )?;
        ensure!(bits >> 13 & 1 == 0, "root has NET_RAW: {capabilities}");

        let unknown = cluster.ctl_refused(&["port-forward", "nobody", "39999:80"], b"")?;
        ensure!(unknown.contains("nobody"), "{unknown}");
        let taken = TcpListener::bind("127.0.0.1:0")?;
        let port = taken.local_addr()?.port();
        let busy = cluster.ctl_refused(&["port-forward", "shop", &format!("{port}:80")], b"")?;
        ensure!(busy.contains(&port.to_string()), "{busy}");

        let before = cluster.ctl(&["logs", "cli-0"])?.matches("nobody").count();
        for _ in 0..2 {
            cluster.restart(&cluster.task("cli-0")?.node)?;
            std::thread::sleep(Duration::from_secs(1));
        }

        cluster.migrate_and_wait("cli-0", &cluster.task("shop-0")?.node)?;
        std::thread::sleep(Duration::from_secs(2));
        let log = cluster.ctl(&["logs", "cli-0"])?;
        ensure!(
            log.matches("nobody").count() == before,
            "requests failed during agent restarts or migration: {log}"
        );

        Ok(())
    })
}

/// The address that the upstream resolver returns for every name.
const PUBLIC_ADDRESS: &str = "192.0.2.1";

#[test]
fn cluster_names_and_public_names_stay_apart() -> Result<()> {
    with_cluster("public-names", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["cordon", "node-2"])?;
        for namespace in ["shop", "staging"] {
            cluster.ctl(&["namespace", "create", namespace])?;
        }
        let admitting =
            shell("db.shop", 0, "true").replace("spec:\n", "spec:\n  allowFrom: [web.default]\n");
        let [web, stranger] = ["web", "stranger"].map(|name| shell(name, 1, "exec sleep 1000"));
        cluster.apply(&[admitting, shell("db.staging", 0, "true"), web, stranger].join("---\n"))?;

        let _upstream = cluster.start_script(include_str!("network/upstream.py"), &[CLIENT])?;
        let use_upstream = format!(
            "echo nameserver {CLIENT} >/run/upstream && mount --bind /run/upstream /etc/resolv.conf"
        );
        cluster.sh("node-1", &use_upstream)?;
        let result = check_public_names(cluster);
        cluster.sh("node-1", "umount /etc/resolv.conf && rm /run/upstream")?;

        result
    })
}

fn check_public_names(cluster: &Cluster) -> Result<()> {
    const SERVICE_IP: &str = "10.89.0.";

    wait_for_lookup(cluster, "web-0", "db.shop", SERVICE_IP)?;
    wait_for_lookup(cluster, "stranger-0", "db.staging", SERVICE_IP)?;
    wait_for_lookup(cluster, "stranger-0", "db.shop", PUBLIC_ADDRESS)?;
    wait_for_lookup(cluster, "stranger-0", "db.shop.dray.internal", SERVICE_IP)?;
    wait_for_lookup(cluster, "stranger-0", "nothing.shop.dray.internal", "NXDOMAIN")?;

    cluster.ctl(&["delete", "db.shop", "db.staging", "--wait"])?;
    wait_for_lookup(cluster, "web-0", "db.shop", "NXDOMAIN")?;
    wait_for_lookup(cluster, "stranger-0", "db.staging", "NXDOMAIN")?;
    wait_for_lookup(cluster, "stranger-0", "db.shop", PUBLIC_ADDRESS)
}

fn wait_for_lookup(cluster: &Cluster, task: &str, name: &str, expected: &str) -> Result<()> {
    wait::until_ok(&format!("{name} to be {expected} for {task}"), WAIT_TIMEOUT, || {
        let answer = shell_in(cluster, task, &format!("nslookup -type=a {name}. 2>&1 || true"))?;
        ensure!(answer.contains(expected), "{answer}");
        Ok(())
    })
}

#[test]
fn tasks_share_no_ids_with_a_nodes_users() -> Result<()> {
    const SUBORDINATE_IDS: Range<u32> = 100_000..50_000_000;

    with_cluster("host-users", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let entry = format!("ann:{}:{}", SUBORDINATE_IDS.start, SUBORDINATE_IDS.len());
        cluster.sh(
            "node-2",
            &format!("echo {entry} >/run/subuid && mount --bind /run/subuid /etc/subuid"),
        )?;
        cluster.restart("node-2")?;
        wait::until_ok("node-2 to register again", WAIT_TIMEOUT, || {
            ensure!(cluster.log("node-2")?.matches("connected to the leader").count() > 1);
            Ok(())
        })?;

        cluster.apply(&shell("app", 1, "exec sleep 1000"))?;
        cluster.wait_running("app-0")?;
        cluster.sh("node-2", "umount /etc/subuid && rm /run/subuid")?;

        let root: u32 =
            shell_in(cluster, "app-0", "awk '{print $2; exit}' /proc/self/uid_map")?.parse()?;
        ensure!(root >= SUBORDINATE_IDS.end, "the task has the IDs from {root}");
        Ok(())
    })
}

#[test]
fn a_policy_restricts_ingress_and_egress() -> Result<()> {
    with_cluster("policy", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let mut server = spawn_external(cluster, &["serve", "9000"])?;
        let closed = shell("db", 1, WEB_SERVER_SCRIPT)
            .replace("spec:\n", "spec:\n  allowFrom: [web]\n  egress: none\n");
        cluster.apply(&closed)?;
        for name in ["web", "other"] {
            cluster.apply(&shell(name, 1, "sleep 1000"))?;
        }

        for task in ["db-0", "web-0", "other-0"] {
            cluster.wait_running(task)?;
        }

        let result = check_network_policy(cluster).and_then(|()| {
            cluster.migrate_and_wait("db-0", &cluster.task("other-0")?.node)?;
            check_network_policy(cluster).context("after migration")?;
            check_policy_without_rules(cluster)
        });
        server.kill()?;
        server.wait()?;

        result
    })
}

fn check_network_policy(cluster: &Cluster) -> Result<()> {
    wait::until_ok("web to reach db", WAIT_TIMEOUT, || {
        let response = http_get(cluster, "web-0", "db")?;
        ensure!(response == "db-0", "{response}");
        Ok(())
    })?;

    let response = http_get(cluster, "other-0", "db")?;
    ensure!(response == "nobody", "other-0 can reach db despite allowFrom: {response}");
    let connects = |task: &str| {
        shell_in(cluster, task, "nc -w 2 10.77.0.200 9000 </dev/null && echo yes || echo no")
    };
    ensure!(connects("other-0")? == "yes", "other-0 can't reach the external server");
    ensure!(
        connects("db-0")? == "no",
        "db-0 can reach the external server despite its egress policy"
    );

    Ok(())
}

/// The agent is killed, so that it can't load the rules again.
fn check_policy_without_rules(cluster: &Cluster) -> Result<()> {
    let db = cluster.task("db-0")?;
    let other_node = cluster.other_node(&db.node)?;
    let get = format!("timeout 2 busybox wget -qO- http://{}/ || echo nobody", db.ip);

    // The other node learns where the task is while that is still possible.
    cluster.sh(&other_node, &get)?;
    cluster.kill(&db.node)?;
    cluster.sh(&db.node, "nft flush ruleset")?;
    let from_other_node = cluster.sh(&other_node, &get)?;
    let from_own_node = cluster.sh(&db.node, &get)?;
    cluster.ctl(&["local", "start", &db.node])?;

    ensure!(from_other_node.trim() == "nobody", "db is open without the firewall's rules");
    ensure!(from_own_node.trim() == "db-0", "health checks fail without the firewall's rules");
    wait::until_ok("the policy to be restored", WAIT_TIMEOUT, || check_network_policy(cluster))
}

#[test]
fn drain_waits_for_connections_until_interrupted() -> Result<()> {
    with_cluster("hanging", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let mut server = spawn_external(cluster, &["serve", "9000"])?;
        cluster.apply(&shell("caller", 1, "sleep 60 | nc 10.77.0.200 9000"))?;

        let home = cluster.wait_running("caller-0")?.node;
        wait::until_ok("the node to list the task's external connection", WAIT_TIMEOUT, || {
            let output = cluster.ctl(&["describe", "node", &home])?;
            ensure!(output.contains("(caller-0 1)"), "{output}");
            Ok(())
        })?;

        let mut drain = cluster.command(&["drain", &home, "--connections", "1m"])?.spawn()?;
        let moved = wait::until("the task to leave the drained node", WAIT_TIMEOUT, || {
            Ok(Some(cluster.task("caller-0")?.node).filter(|node| *node != home))
        });
        std::thread::sleep(Duration::from_secs(2));

        let waits = drain.try_wait()?.is_none();
        kill(Pid::from_raw(i32::try_from(drain.id())?), Signal::SIGINT)?;
        let ended = wait::until("the drain command to exit", Duration::from_secs(5), || {
            Ok(drain.try_wait()?)
        });
        drain.kill()?;
        drain.wait()?;
        server.kill()?;
        server.wait()?;
        ended.and(moved)?;
        ensure!(waits, "the drain didn't wait for the connection");

        cluster.ctl(&["uncordon", &home]).map(drop)
    })
}

/// Script that connects, sends nothing, and prints `gone` when the connection closes.
const IDLE_CLIENT_SCRIPT: &str = "mkfifo /tmp/nothing; sleep 1000 >/tmp/nothing & nc echo 7000 \
                                  </tmp/nothing; echo gone; sleep 1000";

/// Script that connects to `$0` and prints a line. Once its stdin ends, it sends a request.
const SENDING_CLIENT_SCRIPT: &str =
    "set -e; exec 3<>/dev/tcp/$0/7000; echo connected; cat; echo request >&3; exec cat <&3";

/// If the kernel kept acknowledging packets for a frozen container, a sending client would wait
/// forever for a response. A client that only receives would wait forever too, unless its
/// connection is closed.
#[test]
fn clients_of_frozen_task_are_disconnected() -> Result<()> {
    with_cluster("frozen-link", THREE_NODES, |cluster| {
        cluster.import_binary("dray-talk", IMAGE)?;
        cluster.import("busybox")?;
        cluster.apply(&talk_command("echo", &["serve", "7000"], ""))?;

        let task = cluster.wait_running("echo-0")?;
        cluster.apply(&shell("listener", 2, IDLE_CLIENT_SCRIPT))?;
        let listeners = [cluster.wait_running("listener-0")?, cluster.wait_running("listener-1")?];
        let listener = listeners
            .iter()
            .find(|listener| listener.node != task.node)
            .context("all listeners are on the server's node")?;

        let other = &cluster.other_node(&task.node)?;
        let ip = task.ip.to_string();
        let mut client = cluster
            .command(&["local", "exec", other, "bash", "-c", SENDING_CLIENT_SCRIPT, &ip])?
            .stdin(Stdio::piped())
            .spawn()?;
        client.stdout.as_mut().context("no stdout")?.read_exact(&mut [0])?;
        cluster.ctl(&["local", "kill", &task.node, "--signal", "STOP"])?;

        // The kernel may still acknowledge a request that arrives between the freeze and this.
        let fenced = wait::until_ok("the task's link to go down", Duration::from_secs(30), || {
            let links = cluster.sh(&task.node, "ip -o link show type veth")?;
            ensure!(links.contains("state DOWN"), "{links}");
            Ok(())
        });
        drop(client.stdin.take());

        let ended =
            wait::until("the sending client to be disconnected", Duration::from_secs(55), || {
                Ok(client.try_wait()?)
            });

        let listened =
            wait::until_ok("the idle client to be disconnected", Duration::from_secs(5), || {
                let stderr = cluster.ctl(&["logs", &listener.name])?;
                ensure!(stderr.contains("gone"), "the idle client's log is {stderr:?}");
                Ok(())
            });

        cluster.ctl(&["local", "kill", &task.node, "--signal", "CONT"])?;
        if ended.is_err() {
            client.kill()?;
        }

        let stderr = client.wait_with_output()?;
        let stderr = String::from_utf8_lossy(&stderr.stderr).into_owned();
        fenced?;
        ensure!(ended.is_ok() && stderr.contains("reset"), "{ended:?}: {stderr}");
        listened?;

        cluster.wait_running("echo-0").map(drop)
    })
}
