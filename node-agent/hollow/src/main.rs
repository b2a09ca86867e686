//! Hollow nodes: each has a real session with the leading scheduler, and says that whatever it is given runs. So one machine
//! shows how large a cluster the schedulers carry, without a thousand machines.
//!
//! ```text
//! a certificate for each node  -->  node: one session after the other  -->  duty: what to report
//! ```

#![forbid(unsafe_code)]

mod duty;
mod node;

use anyhow::{Context, Result};
use clap::Parser;
use dray_proto::authority::{Authority, Holder};
use dray_proto::tls::Peer;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;

/// Nodes without containers. Workloads for them name any image that a real node has imported.
#[derive(Debug, Parser)]
#[command(name = "dray-hollow", version, about, after_help = "`clusterctl local up --hollow N` starts this.")]
struct Options {
    /// The configuration file (TOML): `schedulers`, `authority` and `count`
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    /// The schedulers' addresses.
    schedulers: Vec<SocketAddr>,
    /// The directory of the cluster's CA, which signs a certificate for each node.
    authority: PathBuf,
    /// How many nodes.
    count: u32,
}

/// So many nodes look for the leader at a time. Each real one has a processor of its own for that; these would wait for each other
/// until the schedulers lose patience.
const SEARCHES: usize = 64;

fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let config = load(&Options::parse().config)?;
    dray_proto::tls::install_crypto();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().context("start the runtime")?;
    runtime.block_on(run(config))
}

fn load(file: &Path) -> Result<Config> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    toml::from_str(&text).with_context(|| file.display().to_string())
}

async fn run(config: Config) -> Result<()> {
    let authority = Authority::load(&config.authority)?;
    let schedulers: Arc<[SocketAddr]> = config.schedulers.into();
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let turns = Arc::new(Semaphore::new(SEARCHES));
    for number in 1..=config.count {
        let name = format!("hollow-{number}");
        let holder = Holder { peer: Peer::Node(name.parse()?), addresses: Vec::new() };
        let credentials = authority.credentials(&holder)?;
        tokio::spawn(node::keep(name, number, schedulers.clone(), credentials, turns.clone()));
    }
    tracing::info!(nodes = config.count, "all hollow nodes have begun");
    terminate.recv().await;
    Ok(())
}
