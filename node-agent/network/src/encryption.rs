//! Encrypts what nodes send each other for their containers (WireGuard).
//!
//! ```text
//! dray-vx --datagram to another node's tunnel--> dray-wg --encrypted--> dray-wg of that node --> its dray-vx
//! ```
//!
//! A routing rule leads the tunnel's datagrams into the link. The tunnel knows nothing of it. The private key is made here and kept by
//! the kernel alone. If there is a link of this name already, it is used: a program may have made it on a kernel without WireGuard.

use crate::node::{ENCRYPTING, NodeError, NodeNetwork, WIREGUARD_OVERHEAD_BYTES, set, underlay_mtu};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::rule::{RuleAttribute, RulePortRange};
use rtnetlink::{LinkWireguard, RouteMessageBuilder};

use crate::netlink::{LinkError, Netlink, by_index};
use crate::netns::NetNsError;
use crate::tool;

/// The program that sets keys and peers.
const WG: &str = "wg";
/// The link's own address, which nobody uses: the same on each node.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 47, 89);
/// The usual port for encrypted packets (UDP).
pub const WIREGUARD_PORT: u16 = 51820;
/// The routing table for what is to be encrypted.
const TABLE: u32 = 51820;

/// Why nothing can be encrypted.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// `wg` could not be run.
    #[error("run {WG} (Debian's package wireguard-tools has it)")]
    Run(#[source] io::Error),
    /// `wg` has refused something.
    #[error("{WG}: {0}")]
    Refused(String),
    /// A link, a route or a rule could not be made.
    #[error("a kernel with WireGuard is needed")]
    Link(#[from] LinkError),
    /// The network between the nodes doesn't fit.
    #[error(transparent)]
    Underlay(#[from] NodeError),
    /// The node's namespace could not be joined.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

/// Makes the link that encrypts what goes from an underlay address to a port of other nodes. Returns this node's public key. May be
/// repeated: what is there stays.
pub async fn ensure_encryption(underlay: Ipv4Addr, port: u16) -> Result<String, EncryptionError> {
    let netlink = Netlink::open()?;
    if netlink.find(ENCRYPTING).await?.is_none() {
        netlink.create(ENCRYPTING, LinkWireguard::new(ENCRYPTING).build()).await?;
    }
    if wg(&["show", ENCRYPTING, "private-key"], "")?.trim() == "(none)" {
        let key = wg(&["genkey"], "")?;
        let port = WIREGUARD_PORT.to_string();
        wg(&["set", ENCRYPTING, "listen-port", &port, "private-key", "/dev/stdin"], &key)?;
    }
    let mtu = underlay_mtu(&netlink, underlay).await? - WIREGUARD_OVERHEAD_BYTES;
    let link = netlink.get(ENCRYPTING).await?;
    // Packets come in here from addresses to which others leave elsewhere. The kernel allows that to links with some address.
    set(&format!("net/ipv4/conf/{ENCRYPTING}/rp_filter"), "2");
    netlink.add_address(&link, ADDRESS.into()).await?;
    let link = link.index;
    netlink.change("set the MTU of", ENCRYPTING, by_index(link).mtu(mtu).up().build()).await?;
    // What this node itself sends: the tunnel's datagrams, and not those that it forwards for tasks.
    let what = vec![
        RuleAttribute::Iifname("lo".to_owned()),
        RuleAttribute::IpProtocol(IpProtocol::Udp),
        RuleAttribute::DestinationPortRange(RulePortRange { start: port, end: port }),
    ];
    netlink.lead(what, TABLE, RouteMessageBuilder::<Ipv4Addr>::new().output_interface(link)).await?;
    Ok(wg(&["show", ENCRYPTING, "public-key"], "")?.trim().to_owned())
}

impl NodeNetwork {
    /// Encrypts for these nodes from now on, and for no others: their underlay addresses, and their public keys. Blocks for some
    /// milliseconds.
    pub fn encrypt_for(&self, nodes: &BTreeMap<Ipv4Addr, String>) -> Result<(), EncryptionError> {
        self.namespace().run(|| {
            let known = wg(&["show", ENCRYPTING, "allowed-ips"], "")?;
            let changes = changes(&known, nodes);
            if changes.is_empty() {
                return Ok(());
            }
            let arguments = ["set", ENCRYPTING].into_iter().chain(changes.iter().map(String::as_str));
            wg(&arguments.collect::<Vec<_>>(), "").map(drop)
        })?
    }
}

/// The arguments of `wg set` that turn the known peers, as `wg show` lists them, into these.
fn changes(known: &str, nodes: &BTreeMap<Ipv4Addr, String>) -> Vec<String> {
    let known = known.lines().filter_map(|line| line.split_once('\t'));
    let known: BTreeSet<(String, String)> = known.map(|(key, ip)| (key.to_owned(), ip.to_owned())).collect();
    let wanted: BTreeSet<(String, String)> =
        nodes.iter().map(|(address, key)| (key.clone(), format!("{address}/32"))).collect();
    let gone = known.difference(&wanted).map(|(key, _)| ["peer", key, "remove"].map(str::to_owned).to_vec());
    let new = wanted.difference(&known).map(|(key, range)| {
        let endpoint = format!("{}:{WIREGUARD_PORT}", range.trim_end_matches("/32"));
        ["peer", key, "endpoint", &endpoint, "allowed-ips", range].map(str::to_owned).to_vec()
    });
    gone.chain(new).flatten().collect()
}

/// Runs `wg`, and returns what it prints.
fn wg(arguments: &[&str], input: &str) -> Result<String, EncryptionError> {
    let ended = tool::run(WG, arguments, input).map_err(EncryptionError::Run)?;
    if ended.status.success() {
        Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
    } else {
        Err(EncryptionError::Refused(String::from_utf8_lossy(&ended.stderr).trim().to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_replaced_by_their_differences() {
        let node = |last| Ipv4Addr::new(10, 77, 0, last);
        let nodes = [(node(2), "b".to_owned()), (node(3), "new".to_owned())].into();
        let known = "b\t10.77.0.2/32\nold\t10.77.0.3/32\n";
        let wanted = "peer old remove peer new endpoint 10.77.0.3:51820 allowed-ips 10.77.0.3/32".split(' ');
        assert_eq!(changes(known, &nodes), wanted.collect::<Vec<_>>());
        assert_eq!(changes("b\t10.77.0.2/32\nnew\t10.77.0.3/32\n", &nodes), Vec::<String>::new());
    }
}
