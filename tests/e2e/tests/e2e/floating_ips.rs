//! Floating IPs: what they admit, that their connections need no former node, and that they never
//! have two owners.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint, Partition};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::outside::CLIENT;
use dray_e2e::shop::{ADDRESS, pool};
use dray_e2e::{short_or_full, wait};

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Answers everything on the TCP and UDP ports 7000, 7001 and 40000 with the client's address.
/// Holds a TCP connection and a UDP flow to the client machine, which it only echoes on.
const SERVER: &str = include_str!("floating_ips/server.py");

/// Prints what each `PROTOCOL/PORT` of an address answers to a packet that needs two fragments, or
/// `closed`.
const ASK: &str = include_str!("floating_ips/ask.py");

/// Uses one connection in each direction all the time. At the end, also uses the task's UDP flow,
/// which was idle.
const HOLD: &str = include_str!("floating_ips/hold.py");

/// Asks by ARP all the time, and prints how many runs of replies from one MAC address there were.
const WATCH_ARP: &str = include_str!("floating_ips/watch_arp.py");

fn server(name: &str, fields: &str) -> String {
    let container = serde_json::json!({
        "image": "python:3.11", "command": ["/usr/bin/python3", "-c", SERVER],
        "ports": [{ "port": 7000 }, { "port": 7000, "protocol": "udp" }],
    });

    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{{fields}, \
         lease: 0s, update: {{minReady: 0s}}, template: {{terminationGracePeriod: 0s, containers: \
         [{container}]}}}}}}"
    )
}

/// Starts `echo-0` with [`ADDRESS`], and returns its node, followed by the other nodes.
fn start(cluster: &Cluster, fields: &str) -> Result<Vec<String>> {
    cluster.import("python")?;
    let workload = server("echo", &format!("floatingIP: {ADDRESS}, {fields}"));
    cluster.apply(&format!("{workload}\n---\n{}", pool("10.77.0.150-10.77.0.151")))?;

    let home = cluster.wait_running("echo-0")?.node;
    let mut nodes = cluster.node_names();
    nodes.sort_by_key(|node| *node != home);
    wait_for_answers(cluster, "tcp/7000 udp/7000", &format!("{CLIENT} {CLIENT}"))?;

    Ok(nodes)
}

fn wait_for_answers(cluster: &Cluster, ports: &str, expected: &str) -> Result<()> {
    let args: Vec<_> = [ADDRESS].into_iter().chain(ports.split(' ')).collect();
    wait::until_ok(&format!("{ports} to answer {expected}"), WAIT_TIMEOUT, || {
        let answers = cluster.python("client", ASK, &args)?;
        ensure!(answers == expected, "{answers}");
        Ok(())
    })
}

#[test]
fn connections_outlive_their_former_nodes() -> Result<()> {
    with_cluster("floating", THREE_NODES, |cluster| {
        let nodes = start(cluster, "priority: 0")?;
        let holding = cluster.start_script(HOLD, &[ADDRESS])?;
        wait_for_answers(cluster, "tcp/7001 udp/7001 udp/40000", "closed closed closed")?;
        cluster.ctl(&["local", "exec", "client", "busybox", "ping", "-c1", ADDRESS])?;

        for node in &nodes[..2] {
            let answers = cluster.python(node, ASK, &[ADDRESS, "tcp/7000", "udp/7000"])?;
            ensure!(answers.matches("10.88.").count() == 2, "from {node}: {answers}");
            cluster.ctl(&[
                "local",
                "exec",
                node,
                "busybox",
                "nslookup",
                "-type=a",
                "echo.",
                "10.88.0.1",
            ])?;
        }

        check_arp_during_freeze(cluster, &nodes)?;
        for (source, target) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[2])] {
            cluster.migrate_and_wait("echo-0", target)?;
            cluster.set_partitioned(source, true)?;
            wait_for_answers(cluster, "tcp/7000 udp/7000", &format!("{CLIENT} {CLIENT}"))?;
        }

        let result = holding.finish()?;
        ensure!(result == format!("{ADDRESS} {ADDRESS} still there?"), "{result}");
        nodes[..2].iter().try_for_each(|node| cluster.set_partitioned(node, false))
    })
}

/// The pool's network is new to the running agent, and its interface keeps changing.
#[test]
fn address_follows_the_hosts_interface() -> Result<()> {
    const FLOATING: &str = "10.78.0.150";
    const ADD_LINK: &str = "ip link add lan link eth0 type macvlan && ip link set lan up && ip \
                            address add dev lan 10.78.0.11/24";

    with_cluster("changed-link", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.sh("client", "ip address add 10.78.0.200/24 dev eth0")?;
        cluster.sh("node-1", ADD_LINK)?;
        wait::until_ok("the pool", WAIT_TIMEOUT, || cluster.apply(&pool(FLOATING)))?;
        cluster.apply(&(shell("app", 1, "exec sleep 1000") + "  floatingIP: auto\n"))?;

        let recreate = format!("ip link delete lan && {ADD_LINK}");
        for change in ["true", "ip link set lan address 02:00:00:00:00:97", &recreate] {
            cluster.sh("node-1", change)?;
            wait::until_ok(&format!("an answer after `{change}`"), WAIT_TIMEOUT, || {
                cluster.sh("client", &format!("busybox ping -c1 -W1 {FLOATING}")).map(drop)
            })?;
        }

        cluster.ctl(&["delete", "app", "--wait"])?;
        cluster.sh("node-1", "ip link delete lan").map(drop)
    })
}

/// Migrates the task to the second node and back. The source answers while the task is frozen, and
/// stops in time even if it doesn't learn of the commit.
fn check_arp_during_freeze(cluster: &Cluster, nodes: &[String]) -> Result<()> {
    let arping = || {
        cluster
            .ctl(&["local", "exec", "client", "busybox", "arping", "-f", "-w5", "-Ieth0", ADDRESS])
    };
    let watching = cluster.start_script(WATCH_ARP, &[ADDRESS])?;
    let paused = cluster.failpoint(&nodes[1], FaultPoint::TargetRestored, FaultAction::Pause)?;
    cluster.migrate("echo-0", &nodes[1])?;
    paused.wait_reached()?;
    arping()?;

    let cut = Partition::between(cluster, "scheduler-1", &nodes[0])?;
    drop(paused);
    wait::until("the commit", WAIT_TIMEOUT, || {
        Ok((cluster.task("echo-0")?.node == nodes[1]).then_some(()))
    })?;
    wait_for_answers(cluster, "tcp/7000", CLIENT)?;

    let owners = watching.finish()?;
    ensure!(owners == "2", "the owner should change once, but there were {owners} in turn");
    drop(cut);
    cluster.wait_for_exit_on(&nodes[0], "echo-0")?;
    wait::until_ok("the task to migrate back", WAIT_TIMEOUT, || {
        cluster.migrate_and_wait("echo-0", &nodes[0]).map(drop)
    })
}

/// The node loses the schedulers and the other nodes, but not the client.
#[test]
fn partitioned_node_stops_answering_before_another_begins() -> Result<()> {
    with_cluster("floating-lost", THREE_NODES, |cluster| {
        let nodes = start(cluster, "priority: 0")?;
        let watching = cluster.start_script(WATCH_ARP, &[ADDRESS])?;
        let others = ["scheduler-1", &nodes[1], &nodes[2]];
        let cuts = others.map(|other| Partition::between(cluster, other, &nodes[0]));
        let cuts: Vec<_> = cuts.into_iter().collect::<Result<_>>()?;
        wait::until("the task to restart elsewhere", WAIT_TIMEOUT, || {
            Ok(Some(cluster.task("echo-0")?).filter(|task| task.ready && task.node != nodes[0]))
        })?;
        wait_for_answers(cluster, "tcp/7000", CLIENT)?;
        drop(cuts);
        cluster.wait_for_exit_on(&nodes[0], "echo-0")?;
        wait_for_answers(cluster, "tcp/7000", CLIENT)?;

        let owners = watching.finish()?;
        ensure!(owners == "2", "the owner should change once, but there were {owners} in turn");
        Ok(())
    })
}

#[test]
fn policies_hold_and_bad_addresses_are_refused() -> Result<()> {
    with_cluster("floating-policy", TWO_NODES, |cluster| {
        start(cluster, "egress: none, allowFrom: []")?;
        let listening = cluster.start_script(
            "import socket, sys; l = socket.create_server(('', 9001)); print(); sys.stdin.read()",
            &[],
        )?;
        let from = |task, args: &[&str]| {
            cluster.ctl(&[&["exec", task, "--", "python3", "-c", ASK], args].concat())
        };

        let connect = "import socket; socket.create_connection(('10.77.0.200', 9001), 2, ('', 0))";
        ensure!(
            cluster.ctl(&["exec", "echo-0", "--", "python3", "-c", connect]).is_err(),
            "`egress: none` was ignored"
        );
        cluster.apply(&server("other", "floatingIP: auto"))?;

        let ip = cluster.wait_running("other-0")?.ip;
        cluster.ctl(&["exec", "other-0", "--", "python3", "-c", connect])?;
        let answers = from("other-0", &[ADDRESS, "tcp/7000", "tcp/7001"])?;
        ensure!(answers == "10.77.0.151 closed ", "{ip} got {answers}");
        drop(listening);

        let refusals = [
            (server("third", "floatingIP: 10.77.0.99"), "10.77.0.99 is in no IpPool"),
            (server("third", "floatingIP: 10.77.0.150"), "10.77.0.150 is in use by workload echo"),
            (server("third", "floatingIP: 10.77.0.151"), "10.77.0.151 is in use by task other-0"),
            (server("third", "floatingIP: lan"), "too few free addresses (needs 1, 0 free)"),
            (
                server("third", "floatingIP: 10.77.0.150, replicas: 2"),
                "one address can't serve several tasks",
            ),
            (pool("10.77.0.150"), "10.77.0.151 is in use by workload other"),
            (pool("10.77.0.10-10.77.0.151"), "contains 10.77.0.11, the address of node-1"),
            (pool("10.88.3.16/28"), "overlaps the tasks' range"),
            (
                pool("10.77.0.150").replace("10.77.0.0", "192.0.2.0"),
                "the nodes' networks are 10.77.0.0/24",
            ),
        ];
        for (manifest, expected) in refusals {
            let refusal = cluster.ctl_refused(&["apply", "-f", "-"], manifest.as_bytes())?;
            ensure!(refusal.contains(expected), "{refusal}");
        }

        cluster.apply(&format!(
            "{}\n---\n{}",
            pool("10.77.0.150/31, 10.77.0.200"),
            server("third", "floatingIP: auto")
        ))?;

        wait::until("the probe to find the client machine", WAIT_TIMEOUT, || {
            Ok(cluster
                .task("third-0")?
                .message
                .contains("10.77.0.200 is in use by the machine with MAC")
                .then_some(()))
        })?;

        cluster.ctl(&["delete", "workload", "third", "--wait"]).map(drop)
    })
}

#[test]
fn tasks_start_together_and_follow_a_changed_address() -> Result<()> {
    with_cluster("floating-change", TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.apply(&pool("10.77.0.150-10.77.0.159"))?;
        let apply = |fields| {
            cluster.ctl_with_stdin(
                &["apply", "-f", "-", "--timeout", "60s"],
                server("echo", fields).as_bytes(),
            )
        };
        apply("floatingIP: auto, replicas: 8")?;

        let failed: Vec<_> = cluster
            .events()?
            .into_iter()
            .filter(|event| event.message.contains("failed"))
            .collect();
        ensure!(failed.is_empty(), "{failed:?}");

        for (fields, shown) in [("floatingIP: 10.77.0.159", "10.77.0.159"), ("priority: 0", "")] {
            apply(fields)?;
            let address =
                cluster.ctl(&["get", "task", "echo-0", "-o", "jsonpath={.floatingIP}"])?;
            ensure!(address.trim() == shown, "{fields}: {address}");
        }

        Ok(())
    })
}

/// The client ignores the announcement, like a cloud's router before its API has been called.
#[test]
fn hook_follows_the_address_while_the_former_node_forwards() -> Result<()> {
    with_cluster("floating-hook", TWO_NODES, |cluster| {
        let (hook, log) = (cluster.dir().join("hook"), cluster.dir().join("hook.log"));
        std::fs::write(
            &hook,
            format!("#!/bin/sh\necho $DRAY_NODE $1 $2 $DRAY_TASK >>{}\n", log.display()),
        )?;
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755))?;

        for node in cluster.node_names() {
            cluster.configure(&node, &format!("floating_ip_hook = {hook:?}"))?;
        }

        let nodes = start(cluster, "priority: 0")?;
        let via = cluster.member(&nodes[0])?.underlay().to_string();
        cluster.ctl(&["local", "exec", "client", "ip", "route", "add", ADDRESS, "via", &via])?;

        let holding = cluster.start_script(HOLD, &[ADDRESS])?;
        cluster.migrate_and_wait("echo-0", &nodes[1])?;
        let calls = [(0, "acquire"), (1, "acquire"), (0, "release")]
            .map(|(node, verb)| format!("{} {verb} {ADDRESS} echo-0\n", nodes[node]));

        wait::until_ok("the hook to follow, and the detour to show", WAIT_TIMEOUT, || {
            let called = std::fs::read_to_string(&log)?;
            let node = cluster.ctl(&["describe", "node", &nodes[0]])?;
            ensure!(
                called.starts_with(&calls.concat()) && node.contains("(echo-0 1)"),
                "{called}{node}"
            );
            Ok(())
        })?;

        holding.finish()?;
        // `acquire` is repeated after 30 seconds.
        wait::until("the hook's last call", WAIT_TIMEOUT, || {
            Ok((std::fs::read_to_string(&log)?.matches(&calls[1]).count() >= short_or_full(1, 2))
                .then_some(()))
        })?;
        std::fs::write(&hook, "#!/bin/sh\nexit 1\n")?;

        let reboot = ["cluster", "reboot", &nodes[1], "--connections", "2s", "--cut-connections"];
        let stopped = cluster.ctl_refused(&reboot, b"")?;
        ensure!(stopped.contains("hasn't moved the floating IP of echo-0"), "{stopped}");

        Ok(())
    })
}
