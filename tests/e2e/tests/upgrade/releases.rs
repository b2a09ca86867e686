//! The two releases of an upgrade, and the switch of a daemon from one to the other.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, built_binaries_dir};
use dray_e2e::wait;

use crate::WAIT_TIMEOUT;

/// The directories with each release's `clusterctl` and daemons.
pub(crate) struct Releases {
    pub(crate) earlier: PathBuf,
    pub(crate) current: PathBuf,
}

impl Releases {
    pub(crate) fn find() -> Result<Releases> {
        let earlier = std::env::var_os("DRAY_EARLIER_BINARIES");
        let earlier = earlier.context("run `make test-upgrade`")?.into();
        Ok(Releases { earlier, current: built_binaries_dir()? })
    }

    /// Restarts daemons of the earlier release with the current one, whose `clusterctl` is used
    /// from now on.
    pub(crate) fn upgrade(&self, cluster: &mut Cluster, daemons: &[&str]) -> Result<()> {
        cluster.use_binaries(&self.current);
        for daemon in daemons {
            check_runs_from(cluster, daemon, &self.earlier)?;
            cluster.restart(daemon)?;
            check_runs_from(cluster, daemon, &self.current)?;
        }
        wait_for_nodes(cluster)
    }
}

/// Checks that a daemon's binary is in `dir`.
pub(crate) fn check_runs_from(cluster: &Cluster, daemon: &str, dir: &Path) -> Result<()> {
    let binary = std::fs::read_link(format!("/proc/{}/exe", cluster.pid(daemon)?))?;
    let dir = dir.canonicalize()?;
    ensure!(binary.parent() == Some(dir.as_path()), "{daemon} runs {}", binary.display());
    Ok(())
}

pub(crate) fn wait_for_nodes(cluster: &Cluster) -> Result<()> {
    wait::until_ok("all nodes to be ready", WAIT_TIMEOUT, || {
        let nodes = cluster.nodes()?;
        ensure!(nodes.iter().all(|node| node.liveness == "ready"), "{nodes:?}");
        Ok(())
    })
}

/// Waits until a node's agent has registered with a release other than `former`.
pub(crate) fn wait_for_new_agent(cluster: &Cluster, node: &str, former: &str) -> Result<()> {
    wait::until(&format!("the new agent of {node}"), WAIT_TIMEOUT, || {
        Ok((agent_version(cluster, node)? != former).then_some(()))
    })
}

pub(crate) fn agent_version(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.ctl(&["get", "node", node, "-o", "jsonpath={.capabilities.agentVersion}"])
}

pub(crate) fn wait_for_cluster_version(cluster: &Cluster, expected: u64) -> Result<()> {
    wait::until_ok(&format!("cluster version {expected}"), WAIT_TIMEOUT, || {
        let version = cluster_version(cluster)?;
        ensure!(version == expected, "the cluster version is {version}");
        Ok(())
    })
}

pub(crate) fn cluster_version(cluster: &Cluster) -> Result<u64> {
    // The exit code is 1 while a scheduler or a node is down.
    let output = cluster.ctl_output(&["cluster", "status", "-o", "json"], b"")?;
    let status: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    status["clusterVersion"].as_u64().context("the status has no cluster version")
}
