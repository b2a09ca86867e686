//! `clusterctl cluster upgrade` takes a cluster to a release with another transfer protocol.

use anyhow::{Result, ensure};
use dray_e2e::client::CounterClient;
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::wait;

use crate::releases::{cluster_version, wait_for_cluster_version, wait_for_nodes};
use crate::{THREE_MACHINES, WAIT_TIMEOUT, load};

#[test]
fn upgrade_installs_the_next_release_everywhere_before_it_drains() -> Result<()> {
    with_cluster("upgrade", THREE_MACHINES, |cluster| {
        for node in cluster.node_names() {
            set_install_command(cluster, &node)?;
        }
        let client = load::start(cluster)?;
        let generations = load::generations(cluster)?;
        let version = cluster_version(cluster)?;

        cluster.simulate_next_release(true);
        cluster.ctl(&["cluster", "upgrade", "--no-reboot", "--no-wait"])?;
        for _turn in cluster.node_names() {
            let node = wait_for_install_command(cluster)?;
            ensure!(cluster_version(cluster)? == version, "the version rose before {node}");
            ensure!(cluster.migrations()?.is_empty(), "a task migrated before {node}");
            ensure!(cluster.nodes()?.iter().all(|node| !node.cordoned), "a node is cordoned");

            // This is what the packages do.
            cluster.restart(&node.replace("node", "scheduler"))?;
            cluster.restart(&node)?;
            std::fs::remove_file(cluster.dir().join(format!("installing-{node}")))?;
        }

        cluster.ctl(&["cluster", "maintenance", "follow", "--timeout", "5m"])?;
        wait_for_cluster_version(cluster, version + 1)?;
        ensure!(cluster.migrations()?.len() >= generations.len(), "not every task has migrated");
        ensure!(load::generations(cluster)? == generations, "a task has restarted");
        load::check_reachable(cluster)?;

        check_old_agent_is_rejected(cluster, &client, version)?;
        load::stop(client)
    })
}

/// Gives a node an install command that creates a file, and succeeds once that is removed.
fn set_install_command(cluster: &Cluster, node: &str) -> Result<()> {
    let marker = cluster.dir().join(format!("installing-{node}"));
    let command = format!(
        "touch {0}; for _ in $(seq 600); do [ -e {0} ] || exit 0; sleep 0.2; done; exit 1",
        marker.display()
    );

    let path = cluster.layout().config(cluster.member(node)?);
    let section = format!("[maintenance]\ninstall_command = '{command}'\n");
    std::fs::write(&path, std::fs::read_to_string(&path)?.replace("[maintenance]\n", &section))?;
    cluster.restart(node)
}

/// Returns the node whose install command runs, and fails if several do.
fn wait_for_install_command(cluster: &Cluster) -> Result<String> {
    let mut nodes = wait::until("an install command", WAIT_TIMEOUT, || {
        let mut nodes = cluster.node_names();
        nodes.retain(|node| cluster.dir().join(format!("installing-{node}")).exists());
        Ok((!nodes.is_empty()).then_some(nodes))
    })?;

    ensure!(nodes.len() == 1, "several nodes install at once: {nodes:?}");
    Ok(nodes.remove(0))
}

/// Checks that an agent downgraded after the cluster version increased logs both protocol versions,
/// and rejoins once it is upgraded.
fn check_old_agent_is_rejected(
    cluster: &mut Cluster,
    client: &CounterClient,
    version: u64,
) -> Result<()> {
    cluster.simulate_next_release(false);
    cluster.restart("node-1")?;
    let expected = format!(
        "supports version {version} of the agent protocol, but the cluster uses version {}",
        version + 1
    );
    wait::until_ok("the old agent to log the version mismatch", WAIT_TIMEOUT, || {
        let log = cluster.log("node-1")?;
        ensure!(log.contains(&expected), "{log}");
        Ok(())
    })?;

    cluster.simulate_next_release(true);
    cluster.restart("node-1")?;
    wait_for_nodes(cluster)?;
    client.wait_for_progress(WAIT_TIMEOUT)
}
