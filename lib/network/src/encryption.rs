//! Encrypts container traffic between nodes with WireGuard.
//!
//! ```text
//! dray-vx --datagram to another node's tunnel--> dray-wg
//!                                                   | encrypted
//!                                                   v
//!                      its dray-vx <-- dray-wg of that node
//! ```
//!
//! A routing rule sends the VXLAN datagrams through the WireGuard link, transparently to the
//! tunnel. The private key is generated on the node and stored only in the kernel. An existing link
//! with the same name is reused: a userspace implementation may have created it on a kernel without
//! WireGuard.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use rtnetlink::LinkWireguard;

use crate::netlink::{LinkError, Netlink, by_index};
use crate::netns::NetNsError;
use crate::node::{
    NodeNetwork, NodeNetworkError, WIREGUARD_LINK, WIREGUARD_OVERHEAD_BYTES,
    ensure_wireguard_route, set_sysctl, underlay_mtu,
};
use crate::tool;

/// The binary that configures WireGuard keys and peers.
const WG: &str = "wg";
/// Placeholder IP address of the WireGuard interface. It is the same on every node and carries no
/// traffic.
const WIREGUARD_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 47, 89);
/// WireGuard's default UDP port.
pub const WIREGUARD_PORT: u16 = 51820;

/// An error while setting up WireGuard encryption.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// `wg` could not be run.
    #[error("failed to run {WG} (install the wireguard-tools package)")]
    Run(#[source] io::Error),
    /// `wg` exited with an error. Holds its stderr.
    #[error("{WG} failed: {0}")]
    Refused(String),
    /// The WireGuard interface, its route or its routing rule could not be created.
    #[error("failed to set up the WireGuard link (the kernel must support WireGuard)")]
    Link(#[from] LinkError),
    /// No network interface has the node's underlay (physical network) address, or its MTU is too
    /// small.
    #[error(transparent)]
    Underlay(#[from] NodeNetworkError),
    /// The node's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

/// Sets up the WireGuard link, routes UDP traffic to `port` on other nodes through it, and returns
/// this node's public key. Idempotent: an existing link and key are kept.
///
/// # Errors
/// Fails if the kernel lacks WireGuard, `wg` is missing or fails, or `underlay` is on no interface
/// with a large enough MTU. What has been set up stays.
pub async fn ensure_encryption(underlay: Ipv4Addr, port: u16) -> Result<String, EncryptionError> {
    let netlink = Netlink::open()?;
    if netlink.find(WIREGUARD_LINK).await?.is_none() {
        netlink.create(WIREGUARD_LINK, LinkWireguard::new(WIREGUARD_LINK).build()).await?;
    }
    ensure_private_key()?;

    let mtu = underlay_mtu(&netlink, underlay).await? - WIREGUARD_OVERHEAD_BYTES;
    let link = netlink.get(WIREGUARD_LINK).await?;

    // Routing is asymmetric here, so use loose reverse path filtering. The kernel applies it only
    // to links that have an address.
    set_sysctl(&format!("net/ipv4/conf/{WIREGUARD_LINK}/rp_filter"), "2");
    netlink.add_address(&link, WIREGUARD_ADDRESS.into()).await?;
    let index = link.index;
    netlink.change("set the MTU of", WIREGUARD_LINK, by_index(index).mtu(mtu).up().build()).await?;
    ensure_wireguard_route(&netlink, port).await?;

    Ok(wg(&["show", WIREGUARD_LINK, "public-key"])?.trim().to_owned())
}

/// Gives the WireGuard link a new private key and its listening port, unless it has a key.
fn ensure_private_key() -> Result<(), EncryptionError> {
    if wg(&["show", WIREGUARD_LINK, "private-key"])?.trim() != "(none)" {
        return Ok(());
    }

    let key = wg(&["genkey"])?;
    let port = WIREGUARD_PORT.to_string();
    wg_with_input(
        &["set", WIREGUARD_LINK, "listen-port", &port, "private-key", "/dev/stdin"],
        &key,
    )?;
    Ok(())
}

impl NodeNetwork {
    /// Replaces the WireGuard peers with `nodes`, a map from underlay address to public key. Blocks
    /// for a few milliseconds.
    ///
    /// # Errors
    /// Fails if `wg` is missing, or refuses because the WireGuard link is gone or a key is
    /// malformed.
    pub fn set_wireguard_peers(
        &self,
        nodes: &BTreeMap<Ipv4Addr, String>,
    ) -> Result<(), EncryptionError> {
        self.namespace().run(|| {
            let known = wg(&["show", WIREGUARD_LINK, "allowed-ips"])?;
            let changes = peer_changes(&known, nodes);
            if changes.is_empty() {
                return Ok(());
            }

            let arguments =
                ["set", WIREGUARD_LINK].into_iter().chain(changes.iter().map(String::as_str));
            wg(&arguments.collect::<Vec<_>>()).map(drop)
        })?
    }
}

/// Returns the `wg set` arguments that turn the current peers, as listed by `wg show`, into
/// `nodes`.
fn peer_changes(known: &str, nodes: &BTreeMap<Ipv4Addr, String>) -> Vec<String> {
    let known = known.lines().filter_map(|line| line.split_once('\t'));
    let known: BTreeSet<(String, String)> =
        known.map(|(key, ip)| (key.to_owned(), ip.to_owned())).collect();
    let wanted: BTreeSet<(String, String)> =
        nodes.iter().map(|(address, key)| (key.clone(), format!("{address}/32"))).collect();
    let gone = known
        .difference(&wanted)
        .map(|(key, _)| ["peer", key, "remove"].map(str::to_owned).to_vec());

    let new = wanted.difference(&known).map(|(key, range)| {
        let endpoint = format!("{}:{WIREGUARD_PORT}", range.trim_end_matches("/32"));
        ["peer", key, "endpoint", &endpoint, "allowed-ips", range].map(str::to_owned).to_vec()
    });
    gone.chain(new).flatten().collect()
}

/// Runs `wg` and returns its stdout.
fn wg(arguments: &[&str]) -> Result<String, EncryptionError> {
    wg_with_input(arguments, "")
}

/// Runs `wg` with `input` on its stdin, and returns its stdout.
fn wg_with_input(arguments: &[&str], input: &str) -> Result<String, EncryptionError> {
    let output = tool::run(WG, arguments, input).map_err(EncryptionError::Run)?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(EncryptionError::Refused(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_peers_are_updated() {
        let node = |last| Ipv4Addr::new(10, 77, 0, last);
        let nodes = [(node(2), "b".to_owned()), (node(3), "new".to_owned())].into();
        let known = "b\t10.77.0.2/32\nold\t10.77.0.3/32\n";
        let wanted =
            "peer old remove peer new endpoint 10.77.0.3:51820 allowed-ips 10.77.0.3/32".split(' ');
        assert_eq!(peer_changes(known, &nodes), wanted.collect::<Vec<_>>());
        assert_eq!(
            peer_changes("b\t10.77.0.2/32\nnew\t10.77.0.3/32\n", &nodes),
            Vec::<String>::new()
        );
    }
}
