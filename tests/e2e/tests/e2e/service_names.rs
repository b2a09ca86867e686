//! What applications expect of a container's network: stable names, Docker's resolver address, plain TCP, free ports.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::python;
use dray_e2e::wait;
use std::time::Duration;

const TWO: Size = Size { schedulers: 1, nodes: 2 };
const SOON: Duration = Duration::from_secs(30);

/// Listens as Go does since 1.24: with MPTCP if the kernel offers it, and otherwise with TCP.
const GO_LISTENER: &str = "
import socket, time
def listen():
    try:
        server = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 262)
    except OSError:
        server = socket.socket()
    server.bind(('', 0))
    server.listen()
    return server
servers = [listen()]
print('listens', flush=True)
while True:
    time.sleep(0.2)
    servers = [servers[0], listen()]
";

#[test]
fn a_server_that_prefers_mptcp_migrates() -> Result<()> {
    with("mptcp", TWO, |cluster| {
        cluster.import("python")?;
        cluster.apply(&python("go", GO_LISTENER))?;
        let home = cluster.running("go-0")?.node;
        wait::settled("the server to listen", SOON, || {
            ensure!(cluster.ctl(&["logs", "go-0"])?.contains("listens"), "not yet");
            Ok(())
        })?;
        cluster.moved("go-0", &other_node(cluster, &home)?)?;
        // The namespace on the target must have the same setting.
        let setting = "print(open('/proc/sys/net/mptcp/enabled').read().strip())";
        let enabled = cluster.ctl_output(&["exec", "go-0", "--", "python3", "-c", setting], b"")?;
        ensure!(enabled.stdout != b"1\n", "MPTCP is on after the migration");
        Ok(())
    })
}

fn other_node(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.node_names().into_iter().find(|other| other != node).context("there is one node only")
}
