//! Makes the links between the nodes of a local cluster slow or lossy, in each node's network
//! namespace.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;

/// The interface that connects a node to the others (created by `dray-network`).
const LINK: &str = "eth0";

/// A bandwidth limit on all nodes' links, removed on drop.
#[derive(Debug)]
pub struct BandwidthLimit {
    namespaces: Vec<String>,
}

impl BandwidthLimit {
    /// Limits each node's egress to `rate`. Like a switch, the link queues packets for 10 ms and
    /// then drops them.
    pub fn all(cluster: &Cluster, rate: &str) -> Result<BandwidthLimit> {
        Self::with_queue(cluster, &["rate", rate, "burst", "128kb", "latency", "10ms"])
    }

    /// Limits each node's egress to 1 Mbit/s, with the deep queue of an overloaded uplink.
    pub fn slow(cluster: &Cluster) -> Result<BandwidthLimit> {
        Self::with_queue(cluster, &["rate", "1mbit", "burst", "128kb", "latency", "400ms"])
    }

    /// `limits` are parameters of tc-tbf(8).
    fn with_queue(cluster: &Cluster, limits: &[&str]) -> Result<BandwidthLimit> {
        let mut shaped = BandwidthLimit { namespaces: Vec::new() };
        for node in cluster.node_names() {
            let namespace = format!("--net={}", cluster.netns(&node)?.display());
            tc(&namespace, &[&["qdisc", "add", "dev", LINK, "root", "tbf"], limits].concat())?;
            shaped.namespaces.push(namespace);
        }
        Ok(shaped)
    }
}

impl Drop for BandwidthLimit {
    fn drop(&mut self) {
        for namespace in &self.namespaces {
            if let Err(error) = tc(namespace, &["qdisc", "del", "dev", LINK, "root"]) {
                eprintln!("{error:#}");
            }
        }
    }
}

/// Delays all that the nodes send by 2 ms, and drops 0.1 % of it, until dropped.
#[derive(Debug)]
pub struct LossyLinks(Vec<Child>);

impl LossyLinks {
    /// Starts a relay for each node, since not every kernel has netem.
    pub fn all(cluster: &Cluster) -> Result<Self> {
        let mut links = Self(Vec::new());
        for node in cluster.node_names() {
            let mut relay = Command::new("nsenter")
                .arg(format!("--net={}", cluster.netns(&node)?.display()))
                .args(["python3", "-c", include_str!("link/relay.py"), LINK])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            let mut output = relay.stdout.take().context("the relay has no output")?;
            links.0.push(relay);
            output.read_exact(&mut [0]).context("the relay has failed to start")?;
        }

        Ok(links)
    }
}

impl Drop for LossyLinks {
    fn drop(&mut self) {
        for relay in &mut self.0 {
            // This closes the relay's input first.
            let _status = relay.wait();
        }
    }
}

fn tc(namespace: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new("nsenter")
        .args([namespace, "tc"])
        .args(arguments)
        .output()
        .context("failed to run tc")?;

    ensure!(
        output.status.success(),
        "tc {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );

    Ok(())
}

/// Converts a tc rate such as `1gbit` to bytes per second.
#[must_use]
pub fn bytes_per_second(rate: &str) -> Option<f64> {
    let (number, unit) = rate.split_at(rate.find(|c: char| !c.is_ascii_digit())?);
    let bits = match unit {
        "gbit" => 1e9,
        "mbit" => 1e6,
        _other => return None,
    };
    Some(number.parse::<f64>().ok()? * bits / 8.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_tc_rates() {
        assert_eq!(bytes_per_second("1gbit"), Some(125e6));
        assert_eq!(bytes_per_second("100mbit"), Some(12.5e6));
        assert_eq!(bytes_per_second("fast"), None);
    }
}
