//! Debian's ufw, firewalld, Docker and systemd-networkd, in a node's network namespace.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, repository, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::outside::CLIENT;
use dray_e2e::wait;

use crate::TWO_NODES;

const NODE: &str = "node-1";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const SERVER: &str =
    "import socket, sys; s = socket.create_server(('', 9000)); print('ready'); sys.stdin.read()";

/// Nothing outside the network namespace is writable.
const ENTER: &str = include_str!("host_software/enter.sh");

#[test]
#[ignore = "downloads Debian's packages"]
fn campaign_works_beside_ufw() -> Result<()> {
    check_firewall("ufw", "ufw allow 7100/tcp && ufw allow 4789/udp && ufw --force enable")
}

#[test]
#[ignore = "downloads Debian's packages"]
fn campaign_works_beside_firewalld() -> Result<()> {
    check_firewall(
        "firewall-cmd",
        "firewall-offline-cmd --add-port 7100/tcp --add-port 4789/udp && mkdir /run/dbus && \
         dbus-daemon --system && firewalld",
    )
}

#[test]
#[ignore = "downloads Debian's packages"]
fn campaign_works_beside_docker() -> Result<()> {
    check_firewall("iptables", "dockerd --storage-driver vfs & true")
}

#[test]
#[ignore = "downloads Debian's packages"]
fn campaign_works_beside_networkd() -> Result<()> {
    with_cluster("networkd", TWO_NODES, |cluster| {
        // A connection that began on another node needs a routing rule.
        let _server = cluster.start_script(SERVER, &[])?;
        cluster.import("busybox")?;
        cluster.ctl(&["cordon", NODE])?;
        cluster.apply(&shell("app", 1, &format!("sleep 9999 | nc {CLIENT} 9000")))?;
        cluster.wait_running("app-0")?;
        cluster.ctl(&["uncordon", NODE])?;
        cluster.migrate_and_wait("app-0", NODE)?;

        let mut host = HostShell::open(cluster)?;
        host.run("ip monitor rule >/run/changes & printf '[Match]\\nName=extra' >/etc/systemd/network/extra.network")?;
        host.run("/lib/systemd/systemd-networkd & sleep 3 && ip link add extra up type bridge")?;
        wait::until_ok("the rule to be deleted and repaired", WAIT_TIMEOUT, || {
            host.run("grep Deleted /run/changes && ip rule | grep fwmark")
        })?;
        host.run("ip link delete extra")
    })
}

/// Starts a firewall, and runs the command of `program` that the node's condition names.
fn check_firewall(program: &str, start: &str) -> Result<()> {
    with_cluster(program, TWO_NODES, |cluster| {
        let published = "ports: [{ port: 80, publish: 8080 }]\n        resources:";
        cluster.import("busybox")?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster
            .apply(&shell("app", 1, "exec httpd -f -h /etc").replace("resources:", published))?;
        wait_until_working(cluster)?;

        let mut host = HostShell::open(cluster)?;
        host.run(start)?;
        let described =
            cluster.wait_for_output(&["describe", "node", NODE], &format!("run `{program} "))?;
        host.run(
            described.split('`').find(|text| text.starts_with(program)).context("no command")?,
        )?;
        wait_until_working(cluster)?;

        // Now the firewall has started first.
        cluster.kill(NODE)?;
        cluster.sh(NODE, "nft delete table ip dray")?;
        cluster.up()?;
        wait_until_working(cluster)?;
        host.run("ip link delete docker0 || true")
    })
}

/// Checks DNS, egress, the published port and the status.
fn wait_until_working(cluster: &Cluster) -> Result<()> {
    let inside = format!("nslookup -type=a app. && nc -w1 {CLIENT} 9000 -e true");
    let _server = cluster.start_script(SERVER, &[])?;
    let outside =
        format!("curl -fsS -m2 --noproxy '*' {}:8080/hosts", cluster.member(NODE)?.underlay());

    wait::until_ok("the task's network to work", WAIT_TIMEOUT, || {
        cluster.ctl(&["exec", "app-0", "--", "sh", "-c", &inside])?;
        cluster.sh("client", &outside)?;
        cluster.ctl(&["cluster", "status"]).map(drop)
    })
}

/// A shell with the packages. It is the init of a PID namespace, so its daemons end with it.
struct HostShell(Child);

impl HostShell {
    fn open(cluster: &Cluster) -> Result<HostShell> {
        let root = repository().join("target/host-software");
        let script = "tests/e2e/tests/e2e/host_software.sh";
        let unpacked = Command::new("flock")
            .args([script, script])
            .arg(&root)
            .current_dir(repository())
            .status()?;
        ensure!(unpacked.success(), "failed to unpack the packages");

        let mut command = cluster.command(&[
            "local",
            "exec",
            NODE,
            "--",
            "unshare",
            "--mount",
            "--pid",
            "--kill-child",
            "sh",
            "-ec",
            ENTER,
        ])?;

        Ok(HostShell(
            command
                .arg(root)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::inherit())
                .spawn()?,
        ))
    }

    fn run(&mut self, script: &str) -> Result<()> {
        writeln!(self.0.stdin.as_mut().context("no stdin")?, "({script}) </dev/null >&2; echo $?")?;

        let mut code = String::new();
        BufReader::new(self.0.stdout.as_mut().context("no stdout")?).read_line(&mut code)?;
        ensure!(code == "0\n", "`{script}` failed");
        Ok(())
    }
}

impl Drop for HostShell {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.0.wait();
    }
}
