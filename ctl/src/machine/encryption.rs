//! Whether a machine is to encrypt the traffic between tasks, and whether it can.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;
use toml::Table;

const KEY: &str = "encryption";
const WIREGUARD: &str = "wireguard";
/// The interface and the UDP port that the agent uses.
const LINK: &str = "dray-wg";
const PORT: u16 = 51820;

/// Makes a node encrypt, unless its configuration has the setting.
pub(super) fn enable_by_default(node: &mut Table) {
    node.entry(KEY).or_insert(WIREGUARD.into());
}

/// Fails, with the remedy, if a node with this configuration wouldn't encrypt even by default.
pub(super) async fn check_possible(node: &Table) -> Result<()> {
    let mut node = node.clone();
    enable_by_default(&mut node);
    ensure!(is_enabled(&node), "this machine's `{KEY}` isn't \"{WIREGUARD}\"; remove that setting");
    check_if_enabled(&node).await
}

/// Fails, with the remedy, if a node with this configuration is to encrypt, but can't.
pub(super) async fn check_if_enabled(node: &Table) -> Result<()> {
    // An existing link may be that of a WireGuard in user space.
    if !is_enabled(node) || run("ip", &format!("link show {LINK}")).await?.status.success() {
        return Ok(());
    }

    // The network namespace ends with the command.
    let created = run("unshare", "--net ip link add probe type wireguard").await?;
    ensure!(
        created.status.success(),
        "this kernel has no WireGuard ({}); boot one that has, such as the distribution's own",
        String::from_utf8_lossy(&created.stderr).trim()
    );

    run("wg", "--version").await.context("install the package wireguard-tools")?;
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).map(drop).with_context(|| {
        format!(
            "WireGuard needs UDP port {PORT}; give its present user another one (see `ss -lunp`)"
        )
    })
}

fn is_enabled(node: &Table) -> bool {
    node.get(KEY).and_then(|kind| kind.as_str()) == Some(WIREGUARD)
}

async fn run(program: &str, arguments: &str) -> Result<Output> {
    let output = Command::new(program).args(arguments.split(' ')).output().await;
    output.with_context(|| format!("failed to run {program}"))
}
