//! WireGuard encryption of task traffic between nodes.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::shell;
use dray_e2e::wait;
use std::process::{Child, Stdio};
use std::time::Duration;

const SIZE: Size = Size { schedulers: 1, nodes: 2 };
/// A workload that publishes WireGuard's UDP port, which would capture the nodes' own traffic.
const PUBLISHES_WIREGUARD: &str = "{apiVersion: dray/v1, kind: Workload, metadata: {name: vpn}, spec: {type: service, template: \
    {containers: [{name: main, image: 'busybox:1', ports: [{port: 51820, publish: 51820, protocol: udp}]}]}}}";
const SOON: Duration = Duration::from_secs(30);

/// Script that runs `wireguard-go`. It first creates `/dev/net/tun`, which some containers lack.
const WIREGUARD: &str = "[ -e /dev/net/tun ] || { mkdir -p /dev/net && mknod /dev/net/tun c 10 200; }
exec wireguard-go -f dray-wg";

/// Enables encryption on a node. If the kernel lacks WireGuard, starts and returns `wireguard-go`, which
/// creates the link for the agent.
fn encrypt(cluster: &Cluster, node: &str) -> Result<Option<Child>> {
    let probe = "ip link add probe type wireguard && ip link delete probe";
    let has_wireguard = cluster.ctl(&["local", "exec", node, "sh", "-c", probe]).is_ok();
    eprintln!("encrypted by {}", if has_wireguard { "the kernel" } else { "wireguard-go" });
    let program = if has_wireguard { None } else { Some(wireguard(cluster, node)?) };
    cluster.configure(node, "encryption = \"wireguard\"\n")?;
    Ok(program)
}

fn wireguard(cluster: &Cluster, node: &str) -> Result<Child> {
    let mut command = cluster.command(&["local", "exec", node, "sh", "-c", WIREGUARD])?;
    let program = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    wait::settled("the WireGuard link", SOON, || {
        cluster.ctl(&["local", "exec", node, "wg", "show", "dray-wg"]).map(drop)
    })?;
    Ok(program)
}

fn end(program: Option<Child>) -> Result<()> {
    if let Some(mut program) = program {
        program.kill()?;
        program.wait()?;
    }
    Ok(())
}

fn reaches(cluster: &Cluster) -> Result<bool> {
    let ask = "timeout 3 wget -qO- http://shop-0/ || echo nobody";
    Ok(cluster.ctl(&["exec", "cli-0", "--", "sh", "-c", ask])?.trim() == "hello")
}

#[test]
fn packets_between_nodes_are_encrypted() -> Result<()> {
    with("encryption", SIZE, |cluster| {
        cluster.import("busybox")?;
        let first = encrypt(cluster, "node-1")?;
        let result = only_encrypted(cluster);
        end(first)?;
        result
    })
}

fn only_encrypted(cluster: &Cluster) -> Result<()> {
    let serve = "mkdir -p /tmp/www; echo hello >/tmp/www/index.html; exec httpd -f -p 80 -h /tmp/www";
    cluster.apply(&shell("shop", 1, serve))?;
    cluster.apply(&shell("cli", 1, "sleep 1000"))?;
    let home = cluster.running("shop-0")?.node;
    let other = cluster.node_names().into_iter().find(|node| *node != home).context("no second node")?;
    if cluster.running("cli-0")?.node == home {
        cluster.moved("cli-0", &other)?;
    }
    ensure!(!reaches(cluster)?, "a node with encryption enabled accepted unencrypted traffic");
    let second = encrypt(cluster, "node-2")?;
    let result = wait::settled("a response over the encrypted link", SOON, || {
        let refused = cluster.ctl_refused(&["apply", "-f", "-"], PUBLISHES_WIREGUARD.as_bytes())?;
        ensure!(refused.contains("51820") && refused.contains("listens"), "{refused}");
        ensure!(reaches(cluster)?, "no response");
        Ok(())
    });
    // Migration still works: packets buffered for the frozen task travel over the encrypted link too.
    let result =
        result.and_then(|()| cluster.moved("cli-0", &home)).and_then(|_| cluster.moved("cli-0", &other));
    let answered = result.and_then(|_| reaches(cluster));
    end(second)?;
    ensure!(answered?, "no response after migration");
    Ok(())
}
