//! Networking: DNS, service IPs, egress, published ports and network policy. Connections survive the
//! migration of either end.

use crate::THREE;
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, program, with};
use dray_e2e::manifest::shell;
use dray_e2e::talk::{IMAGE, Said};
use dray_e2e::wait;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::TcpListener;
use std::process::{Child, Stdio};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);
/// Connections of each kind, migrations per task, and test duration in seconds. Override with, for example,
/// `DRAY_TALK=1000,10,300`.
const SCALE: [usize; 3] = [100, 3, 30];

fn scale() -> [usize; 3] {
    let wanted = std::env::var("DRAY_TALK").unwrap_or_default();
    let numbers: Vec<usize> = wanted.split(',').filter_map(|number| number.parse().ok()).collect();
    numbers.try_into().unwrap_or(SCALE)
}

/// Returns the manifest of a workload that runs `dray-talk` and is never restarted.
fn talk(name: &str, words: &[&str], more: &str) -> String {
    let command = serde_json::json!([&["/bin/dray-talk"], words].concat());
    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{type: service, template: {{terminationGracePeriod: 0s, \
         restart: {{mode: never}}, containers: [{{name: main, image: '{IMAGE}', command: {command}, {more}}}]}}}}}}"
    )
}

/// Spawns `dray-talk` on the client machine, which is outside the cluster.
fn outside(cluster: &Cluster, words: &[&str]) -> Result<Child> {
    let talk = program("dray-talk")?.to_string_lossy().into_owned();
    let words = [&["local", "exec", "client", &talk], words].concat();
    let mut command = cluster.command(&words)?;
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Parses the JSON report of `dray-talk`, and checks that it completed over 20 round trips without errors.
fn check(kind: &str, said: &str) -> Result<Said> {
    let said: Said = serde_json::from_str(said.trim()).with_context(|| format!("{kind}: {said}"))?;
    ensure!(said.errors.is_empty() && said.rounds > 20, "{kind}: {said:?}");
    eprintln!(
        "{kind}: {} rounds over {} connections, the longest took {} ms",
        said.rounds, said.connections, said.longest_ms
    );
    Ok(said)
}

fn heard_once(child: Child) -> Result<()> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn heard(kind: &str, child: Child) -> Result<Said> {
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{kind}: {}", String::from_utf8_lossy(&output.stderr));
    check(kind, &String::from_utf8_lossy(&output.stdout))
}

#[test]
fn connections_of_all_kinds_live_through_moves() -> Result<()> {
    with("outside", THREE, |cluster| {
        cluster.import_own("dray-talk", IMAGE)?;
        cluster.apply(&talk("echo", &["serve", "7000"], "ports: [{port: 7000, publish: 7000}]"))?;
        let mut server = outside(cluster, &["serve", "9000"])?;
        let result = all_kinds(cluster);
        server.kill()?;
        server.wait()?;
        result
    })
}

/// Returns the `dray-talk` arguments that hold `connections` connections to `to` for `seconds`.
fn call<'a>(to: &'a str, [connections, seconds]: &'a [String; 2]) -> [&'a str; 6] {
    ["call", to, "--connections", connections, "--seconds", seconds]
}

fn all_kinds(cluster: &Cluster) -> Result<()> {
    let home = cluster.running("echo-0")?.node;
    let [connections, moves, seconds] = scale();
    let scale = [connections, seconds].map(|number| number.to_string());
    cluster.apply(&talk("inside", &call("echo:7000", &scale), ""))?;
    cluster.apply(&talk("outgoing", &call("10.77.0.200:9000", &scale), ""))?;
    let dial =
        |node: &str| outside(cluster, &call(&format!("{}:7000", cluster.member(node)?.underlay()), &scale));
    let nodes = cluster.node_names();
    let other = nodes.iter().find(|node| **node != home).context("no second node")?;
    for node in [&home, other] {
        wait::settled("the published port to be open", SOON, || {
            let to = format!("{}:7000", cluster.member(node)?.underlay());
            heard_once(outside(cluster, &["call", &to, "--seconds", "0"])?)
        })?;
    }
    let (mut direct, mut passed_on) = (dial(&home)?, dial(other)?);
    for task in ["inside-0", "outgoing-0"] {
        cluster.running(task).with_context(|| cluster.ctl(&["logs", task]).unwrap_or_default())?;
    }
    for _ in 0..moves {
        for task in ["echo-0", "inside-0", "outgoing-0"] {
            let here = cluster.task(task)?.node;
            let at = nodes.iter().position(|node| *node == here).context("the task's node is unknown")?;
            cluster.moved(task, &nodes[(at + 1) % nodes.len()])?;
        }
    }
    let was_long_enough = direct.try_wait()?.is_none() && passed_on.try_wait()?.is_none();
    heard("external, via the task's node", direct)?;
    heard("external, via another node", passed_on)?;
    ensure!(was_long_enough, "the clients finished before the migrations did");
    for task in ["inside-0", "outgoing-0"] {
        let said = wait::until(&format!("{task} to print its report"), Duration::from_secs(90), || {
            Ok(Some(cluster.ctl(&["logs", task])?).filter(|said| said.contains('}')))
        })?;
        check(task, &said)?;
    }
    cluster.ctl(&["delete", "inside", "outgoing", "--wait"])?;
    Ok(())
}

/// Every new connection to a service, internal or external, is served while its tasks migrate, scale and
/// restart.
#[test]
fn new_connections_find_a_task_that_can_serve() -> Result<()> {
    with("anew", THREE, |cluster| {
        cluster.import_own("dray-talk", IMAGE)?;
        let echo = |replicas: u32| {
            let manifest = talk("echo", &["serve", "7000"], "ports: [{port: 7000, publish: 7000}]");
            manifest.replace(
                "type: service,",
                &format!("type: service, replicas: {replicas}, update: {{minReady: 1s}},"),
            )
        };
        cluster.apply(&echo(2))?;
        let home = cluster.running("echo-0")?.node;
        cluster.running("echo-1")?;
        let ports = cluster.node_names().into_iter().map(|node| {
            let to = format!("{}:7000", cluster.member(&node)?.underlay());
            wait::settled("the published port to be open", SOON, || {
                heard_once(outside(cluster, &["call", &to, "--seconds", "0", "--anew"])?)
            })?;
            Ok((node, outside(cluster, &["call", &to, "--seconds", "40", "--anew"])?))
        });
        let ports = ports.collect::<Result<Vec<_>>>()?;
        cluster.apply(&talk("inside", &["call", "echo:7000", "--seconds", "40", "--anew"], ""))?;
        cluster.running("inside-0")?;
        let nodes = cluster.node_names();
        for node in nodes.iter().filter(|node| **node != home).chain([&home]) {
            cluster.moved("echo-0", node)?;
        }
        for replicas in [3, 1, 2] {
            cluster.ctl(&["scale", "echo", "--replicas", &replicas.to_string(), "--wait"])?;
        }
        cluster.ctl(&["restart", "echo", "--wait"])?;
        let was_long_enough = cluster.ctl(&["logs", "inside-0"])?.is_empty();
        for (node, client) in ports {
            heard(&format!("new connections from outside to {node}"), client)?;
        }
        let said = wait::until("inside-0 to print its report", SOON, || {
            Ok(Some(cluster.ctl(&["logs", "inside-0"])?).filter(|said| said.contains('}')))
        })?;
        check("new connections between tasks", &said)?;
        ensure!(was_long_enough, "the clients finished before the migrations, scaling and restart did");
        cluster.ctl(&["delete", "inside", "--wait"]).map(drop)
    })
}

/// Runs a shell script in the task and returns its trimmed output.
fn shell_in(cluster: &Cluster, task: &str, script: &str) -> Result<String> {
    Ok(cluster.ctl(&["exec", task, "--", "sh", "-c", script])?.trim().to_owned())
}

/// Fetches `http://<whom>/` from inside the task. Returns the server's hostname, or `nobody` if the request
/// fails.
fn asks(cluster: &Cluster, task: &str, whom: &str) -> Result<String> {
    shell_in(cluster, task, &format!("wget -qO- http://{whom}/ || echo nobody"))
}

/// Script for a web server that serves its hostname on port 80, even as a non-root user.
const SERVER: &str = "mkdir -p /tmp/www; hostname >/tmp/www/index.html; exec httpd -f -p 80 -h /tmp/www";

#[test]
fn tasks_have_names_and_ports_without_privileges() -> Result<()> {
    with("names", THREE, |cluster| {
        cluster.import("busybox")?;
        let server =
            shell("shop", 2, SERVER).replace("image: busybox:1", "image: busybox:1\n        user: '65534'");
        cluster.apply(&server)?;
        // The client sends requests continuously, including while agents restart.
        cluster.apply(&shell("cli", 1, "while sleep 0.1; do wget -qO- http://shop/ || echo nobody; done"))?;
        for task in ["shop-0", "shop-1", "cli-0"] {
            cluster.running(task)?;
        }
        wait::settled("both servers to receive requests", SOON, || {
            let said = cluster.ctl(&["logs", "cli-0"])?;
            ensure!(said.contains("shop-0") && said.contains("shop-1"), "{said}");
            Ok(())
        })?;
        for (name, answer) in [("shop-0", "shop-0"), ("shop-1", "shop-1"), ("nothing", "nobody")] {
            let said = asks(cluster, "cli-0", name)?;
            ensure!(said == answer, "{name}: {said}");
        }
        let capabilities = shell_in(cluster, "cli-0", "grep CapEff /proc/self/status")?;
        let bits = u64::from_str_radix(capabilities.split_whitespace().last().context("no capability mask")?, 16)?;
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
        cluster.moved("cli-0", &cluster.task("shop-0")?.node)?;
        std::thread::sleep(Duration::from_secs(2));
        let said = cluster.ctl(&["logs", "cli-0"])?;
        ensure!(said.matches("nobody").count() == before, "requests failed during agent restarts or migration: {said}");
        Ok(())
    })
}

#[test]
fn a_policy_says_who_reaches_whom() -> Result<()> {
    with("policy", THREE, |cluster| {
        cluster.import("busybox")?;
        let mut server = outside(cluster, &["serve", "9000"])?;
        let closed = shell("db", 1, SERVER).replace("spec:\n", "spec:\n  allowFrom: [web]\n  egress: none\n");
        cluster.apply(&closed)?;
        for name in ["web", "other"] {
            cluster.apply(&shell(name, 1, "sleep 1000"))?;
        }
        for task in ["db-0", "web-0", "other-0"] {
            cluster.running(task)?;
        }
        let result = reach(cluster).and_then(|()| {
            cluster.moved("db-0", &cluster.task("other-0")?.node)?;
            reach(cluster).context("after migration")
        });
        server.kill()?;
        server.wait()?;
        result
    })
}

fn reach(cluster: &Cluster) -> Result<()> {
    wait::settled("web to reach db", SOON, || {
        let said = asks(cluster, "web-0", "db")?;
        ensure!(said == "db-0", "{said}");
        Ok(())
    })?;
    let said = asks(cluster, "other-0", "db")?;
    ensure!(said == "nobody", "other-0 can reach db despite allowFrom: {said}");
    let connects =
        |task: &str| shell_in(cluster, task, "nc -w 2 10.77.0.200 9000 </dev/null && echo yes || echo no");
    ensure!(connects("other-0")? == "yes", "other-0 can't reach the external server");
    ensure!(connects("db-0")? == "no", "db-0 can reach the external server despite its egress policy");
    Ok(())
}

#[test]
fn a_drain_waits_for_connections_until_it_is_interrupted() -> Result<()> {
    with("hanging", THREE, |cluster| {
        cluster.import("busybox")?;
        let mut server = outside(cluster, &["serve", "9000"])?;
        cluster.apply(&shell("caller", 1, "sleep 60 | nc 10.77.0.200 9000"))?;
        let home = cluster.running("caller-0")?.node;
        wait::settled("the node to list the task's external connection", SOON, || {
            let said = cluster.ctl(&["describe", "node", &home])?;
            ensure!(said.contains("(caller-0 1)"), "{said}");
            Ok(())
        })?;
        let mut drain = cluster.command(&["drain", &home, "--connections", "1m"])?.spawn()?;
        let moved = wait::until("the task to leave the drained node", SOON, || {
            Ok(Some(cluster.task("caller-0")?.node).filter(|node| *node != home))
        });
        std::thread::sleep(Duration::from_secs(2));
        let waits = drain.try_wait()?.is_none();
        kill(Pid::from_raw(i32::try_from(drain.id())?), Signal::SIGINT)?;
        let ended = wait::until("the drain command to exit", Duration::from_secs(5), || Ok(drain.try_wait()?));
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
const LISTENER: &str =
    "mkfifo /tmp/nothing; sleep 1000 >/tmp/nothing & nc echo 7000 </tmp/nothing; echo gone; sleep 1000";

/// If the kernel kept acknowledging packets for a frozen container, a sending client would wait forever for a
/// response. A client that only receives would wait forever too, unless its connection is closed.
#[test]
fn clients_of_a_frozen_task_hear_that_it_is_gone() -> Result<()> {
    with("frozen-link", THREE, |cluster| {
        cluster.import_own("dray-talk", IMAGE)?;
        cluster.import("busybox")?;
        cluster.apply(&talk("echo", &["serve", "7000"], ""))?;
        let task = cluster.running("echo-0")?;
        cluster.apply(&shell("listener", 2, LISTENER))?;
        let listeners = [cluster.running("listener-0")?, cluster.running("listener-1")?];
        let listener =
            listeners.iter().find(|listener| listener.node != task.node).context("all listeners are on the server's node")?;
        let nodes = cluster.node_names();
        let other = nodes.iter().find(|node| **node != task.node).context("no second node")?;
        let program = program("dray-talk")?.to_string_lossy().into_owned();
        let to = format!("{}:7000", task.ip);
        let mut client =
            cluster.command(&["local", "exec", other, &program, "call", &to, "--seconds", "90"])?.spawn()?;
        cluster.ctl(&["local", "kill", &task.node, "--signal", "STOP"])?;
        let ended =
            wait::until("the sending client to be disconnected", Duration::from_secs(55), || Ok(client.try_wait()?));
        let listened = wait::settled("the idle client to be disconnected", Duration::from_secs(5), || {
            let said = cluster.ctl(&["logs", &listener.name])?;
            ensure!(said.contains("gone"), "the idle client's log is {said:?}");
            Ok(())
        });
        cluster.ctl(&["local", "kill", &task.node, "--signal", "CONT"])?;
        if ended.is_err() {
            client.kill()?;
        }
        let said = client.wait_with_output()?;
        let said = String::from_utf8_lossy(&said.stderr).into_owned();
        ensure!(ended.is_ok() && said.contains("reset"), "{ended:?}: {said}");
        listened?;
        cluster.running("echo-0").map(drop)
    })
}
