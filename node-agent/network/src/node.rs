//! A node's network as a whole: made once when the agent starts, then handed to everything else here.

use crate::bridge::{self, BRIDGE, BridgeSpec, Role, VOID};
use crate::vxlan::{self, TUNNEL, TunnelSpec};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{fs, io};

use tokio::sync::Mutex;

use ipnet::Ipv4Net;
use rtnetlink::LinkVeth;

use crate::address::{HOST_END_PREFIX, Mac};
use crate::netlink::{Link, LinkError, Netlink};
use crate::netns::NetNs;
use crate::sys::PacketSocket;

/// What new namespaces' own tables of TCP connections have, in entries of 8 bytes. More connections than that share them.
const CONNECTIONS: &str = "16384";

/// The largest packet that every IPv4 host can take, in bytes (RFC 791): there is no smaller limit for containers.
pub const MTU_MIN: u32 = 576;

/// Packets between nodes must have room for those of containers, and for what is added.
const UNDERLAY_MTU_MIN: u32 = MTU_MIN + vxlan::OVERHEAD_BYTES + WIREGUARD_OVERHEAD_BYTES;

/// What a node's network is made from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    /// The node's own address on the overlay, with the whole cluster's prefix.
    pub overlay: Ipv4Net,
    /// The address at which containers ask for names. Each node has it, for its own containers.
    pub resolver: Ipv4Addr,
    /// The range of the addresses that stand for several tasks ([`crate::service`]).
    pub services: Ipv4Net,
    /// The node's address on the network between the nodes; some link must have it.
    pub underlay: Ipv4Addr,
    /// VXLAN network identifier of the cluster.
    pub vni: u32,
    /// VXLAN's UDP port.
    pub port: u16,
    /// Whether what nodes send each other for their containers is encrypted ([`crate::encryption`]).
    pub is_encrypted: bool,
}

/// A node's network, ready for instances. Open it in the namespace it belongs to.
#[derive(Debug)]
pub struct NodeNetwork {
    netlink: Netlink,
    namespace: NetNs,
    spec: NodeSpec,
    /// The largest packet between containers that the network between the nodes lets this one take, in bytes.
    pub(crate) largest_mtu: u32,
    /// The largest packet that containers send each other now, in bytes: one that every node of the cluster can take.
    pub(crate) mtu: AtomicU32,
    links: NodeLinks,
    /// Kept open, because opening and closing one takes longer than what it is for.
    sender: PacketSocket,
    /// Tasks whose frames are relayed to where they went; told to end when a task comes back.
    pub(crate) relays: Mutex<BTreeMap<Ipv4Addr, Arc<AtomicBool>>>,
    /// What the tunnel's table says: the node that has each address. Locked while the kernel's tables are changed.
    pub(crate) elsewhere: Mutex<BTreeMap<Ipv4Addr, Ipv4Addr>>,
}

/// Indexes of a node's own links.
#[derive(Clone, Copy, Debug)]
struct NodeLinks {
    bridge: u32,
    void: u32,
    tunnel: u32,
    hold: u32,
    hold_tail: u32,
    ask_tail: u32,
}

/// Why a node's network could not be made.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// No link has the underlay address.
    #[error("no link of this machine has the underlay address {0}")]
    NoUnderlay(Ipv4Addr),
    /// The underlay's packets are too small to carry ours.
    #[error("MTU {mtu} of {link} is too small for VXLAN")]
    SmallUnderlay {
        /// The underlay's link.
        link: String,
        /// Its MTU in bytes.
        mtu: u32,
    },
    /// Something else on this machine uses addresses of the cluster.
    #[error(
        "this machine sends {route} through {link}, but the cluster uses {range}: remove that network, or begin a cluster with \
         another `cluster_cidr`"
    )]
    Taken {
        /// The cluster's range.
        range: Ipv4Net,
        /// What the machine has.
        route: Ipv4Net,
        /// The link where it leads.
        link: String,
    },
    /// No socket for announcements (needs `CAP_NET_RAW`).
    #[error("open a packet socket")]
    Sender(#[source] io::Error),
    /// A link could not be made as wanted.
    #[error(transparent)]
    Link(#[from] LinkError),
}

impl NodeNetwork {
    /// Makes the node's bridges, tunnel and hold port in the calling thread's network namespace. What is
    /// there already and right stays untouched: containers do not notice an agent's restart.
    pub async fn ensure(spec: NodeSpec) -> Result<Self, NodeError> {
        let namespace = NetNs::current().map_err(LinkError::from)?;
        Self::ensure_in(namespace, spec).await
    }

    /// The same in another namespace.
    pub async fn ensure_in(namespace: NetNs, spec: NodeSpec) -> Result<Self, NodeError> {
        let netlink = Netlink::open_in(&namespace)?;
        if netlink.find(BRIDGE).await?.is_none() {
            check_ranges(&netlink, [spec.overlay.trunc(), spec.services]).await?;
        }
        let largest_mtu = largest_packet(&netlink, spec.underlay, spec.is_encrypted).await?;
        let links = ensure_links(&netlink, &spec, largest_mtu).await?;
        let has_others = netlink.bridges().await?.iter().any(|name| ![BRIDGE, VOID].contains(&name.as_str()));
        namespace.run(|| settle(has_others)).map_err(LinkError::from)?;
        let sender =
            namespace.run(PacketSocket::sender).map_err(LinkError::from)?.map_err(NodeError::Sender)?;
        let (relays, elsewhere) = (Mutex::default(), Mutex::default());
        let mtu = AtomicU32::new(largest_mtu);
        let network = Self { netlink, namespace, spec, largest_mtu, mtu, links, sender, relays, elsewhere };
        network.adopt_forwarding().await?;
        Ok(network)
    }

    /// Deletes everything of ours in the namespace, instances' links included.
    pub async fn remove(&self) -> Result<(), LinkError> {
        for link in self.netlink.list().await? {
            if is_ours(&link.name) {
                self.netlink.delete(&link.name).await?;
            }
        }
        Ok(())
    }

    /// What it was made from.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Largest packet between containers, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu.load(Ordering::Relaxed)
    }

    /// The namespace the network is in.
    pub fn namespace(&self) -> &NetNs {
        &self.namespace
    }

    pub(crate) fn netlink(&self) -> &Netlink {
        &self.netlink
    }

    pub(crate) fn sender(&self) -> &PacketSocket {
        &self.sender
    }

    pub(crate) fn bridge(&self) -> u32 {
        self.links.bridge
    }

    pub(crate) fn void(&self) -> u32 {
        self.links.void
    }

    pub(crate) fn tunnel(&self) -> u32 {
        self.links.tunnel
    }

    /// The port of the bridge that frames of frozen instances are sent to.
    pub(crate) fn hold_port(&self) -> u32 {
        self.links.hold
    }

    /// The link where frames sent to the hold port come out.
    pub(crate) fn hold_tail(&self) -> u32 {
        self.links.hold_tail
    }

    /// The link where frames come out that nobody takes.
    pub(crate) fn ask_tail(&self) -> u32 {
        self.links.ask_tail
    }
}

/// Settings of the kernel for the node's namespace. None is vital: a kernel that doesn't have one does without.
fn settle(has_others: bool) {
    separate_connections();
    // Containers use IPv4 alone. Whoever sends a router's advertisement is heard by nobody.
    set(&format!("net/ipv6/conf/{BRIDGE}/disable_ipv6"), "1");
    // What is sent from port to port needn't pass the rules for IP, which takes time. Other bridges may count on them.
    if !has_others {
        for rules in ["iptables", "ip6tables", "arptables"] {
            set(&format!("net/bridge/bridge-nf-call-{rules}"), "0");
        }
    }
}

/// Writes a setting of the calling thread's namespace (sysctl(8)).
pub(crate) fn set(name: &str, value: &str) {
    let _ = fs::write(format!("/proc/sys/{name}"), value);
}

/// Gives each network namespace that is made from here on a table of TCP connections of its own, unless somebody has chosen
/// otherwise (`tcp_child_ehash_entries` in the kernel's ip-sysctl.rst, Linux 6.1). The machine's table grows with its memory, and
/// whoever lists the connections of one namespace has the kernel go through all of it: 2 to 3 ms with 24 GiB, four times while
/// a task is frozen.
fn separate_connections() {
    let setting = "/proc/sys/net/ipv4/tcp_child_ehash_entries";
    if fs::read_to_string(setting).is_ok_and(|entries| entries.trim() == "0") {
        // Without it moves take longer, and that is all.
        let _ = fs::write(setting, CONNECTIONS);
    }
}

fn is_ours(name: &str) -> bool {
    let fixed = [BRIDGE, VOID, TUNNEL, ENCRYPTING, HOLD, HOLD_TAIL, ASK, ASK_TAIL];
    fixed.contains(&name) || name.starts_with(HOST_END_PREFIX) && name.len() == 15
}

/// Refuses ranges of which the machine sends a part elsewhere. A wider route may have them as its part: the cluster's ranges come
/// before it.
async fn check_ranges(netlink: &Netlink, ranges: [Ipv4Net; 2]) -> Result<(), NodeError> {
    for (route, link) in netlink.routes().await? {
        if let Some(range) = ranges.into_iter().find(|range| range.contains(&route)) {
            let links = netlink.list().await?;
            let link = links.into_iter().find(|found| found.index == link).map(|found| found.name);
            return Err(NodeError::Taken { range, route, link: link.unwrap_or_default() });
        }
    }
    Ok(())
}

/// The largest packet between containers that a node with this underlay address can take, in bytes.
pub async fn overlay_mtu(underlay: Ipv4Addr, is_encrypted: bool) -> Result<u32, NodeError> {
    largest_packet(&Netlink::open()?, underlay, is_encrypted).await
}

/// What the network between the nodes takes, less what is added to each packet.
async fn largest_packet(netlink: &Netlink, underlay: Ipv4Addr, is_encrypted: bool) -> Result<u32, NodeError> {
    let added = if is_encrypted { WIREGUARD_OVERHEAD_BYTES } else { 0 } + vxlan::OVERHEAD_BYTES;
    Ok(underlay_mtu(netlink, underlay).await? - added)
}

/// Packet size of the link with the underlay address.
pub(crate) async fn underlay_mtu(netlink: &Netlink, underlay: Ipv4Addr) -> Result<u32, NodeError> {
    for link in netlink.list().await? {
        let addresses = netlink.addresses(&link).await?;
        if !addresses.iter().any(|address| address.addr() == underlay) {
            continue;
        }
        let Link { name, mtu, .. } = link;
        return if mtu < UNDERLAY_MTU_MIN {
            Err(NodeError::SmallUnderlay { link: name, mtu })
        } else {
            Ok(mtu)
        };
    }
    Err(NodeError::NoUnderlay(underlay))
}

async fn ensure_links(netlink: &Netlink, spec: &NodeSpec, mtu: u32) -> Result<NodeLinks, LinkError> {
    let void = BridgeSpec { name: VOID, mac: None, addresses: Vec::new(), mtu, up: false };
    let void = bridge::ensure_bridge(netlink, &void).await?;
    let mac = Some(Mac::of(spec.overlay.addr()));
    let addresses = vec![spec.overlay, Ipv4Net::new_assert(spec.resolver, 32)];
    let main = BridgeSpec { name: BRIDGE, mac, addresses, mtu, up: true };
    let main = bridge::ensure_bridge(netlink, &main).await?;
    let bridges = [main.index, void.index];
    let (hold, hold_tail) = ensure_outlet(netlink, [HOLD, HOLD_TAIL], bridges, Role::Hold).await?;
    let (_, ask_tail) = ensure_outlet(netlink, [ASK, ASK_TAIL], bridges, Role::Ask).await?;
    let tunnel = TunnelSpec { vni: spec.vni, port: spec.port, local: spec.underlay, mtu };
    let tunnel = vxlan::ensure_tunnel(netlink, &tunnel, main.index).await?;
    Ok(NodeLinks {
        bridge: main.index,
        void: void.index,
        tunnel: tunnel.index,
        hold: hold.index,
        hold_tail: hold_tail.index,
        ask_tail: ask_tail.index,
    })
}

/// A port of the bridge whose frames go to sockets of ours. It is one end of a veth pair; the other, its tail, is up, for capturing,
/// but a port of the void, so that nobody answers what comes out of it.
async fn ensure_outlet(
    netlink: &Netlink,
    [port, tail]: [&str; 2],
    [bridge, void]: [u32; 2],
    role: Role,
) -> Result<(Link, Link), LinkError> {
    if netlink.find(port).await?.is_none() {
        netlink.create(port, LinkVeth::new(port, tail).build()).await?;
    }
    let (port, tail) = (netlink.get(port).await?, netlink.get(tail).await?);
    bridge::attach(netlink, &tail, void).await?;
    bridge::attach(netlink, &port, bridge).await?;
    bridge::set_port(netlink, &port, role).await?;
    for link in [&port, &tail].into_iter().filter(|link| !link.up) {
        netlink.bring_up(&link.name).await?;
    }
    Ok((port, tail))
}

/// The link that encrypts.
pub(crate) const ENCRYPTING: &str = "dray-wg";

/// Bytes that encryption adds to a packet. WireGuard's own default counts the same.
pub(crate) const WIREGUARD_OVERHEAD_BYTES: u32 = 80;

/// The bridge's port that receives what nobody takes.
pub const ASK: &str = "dray-ask";

/// The link where it comes out.
pub const ASK_TAIL: &str = "dray-asked";

/// The bridge's port that frames of frozen instances are sent to.
pub const HOLD: &str = "dray-hold";

/// The link where they come out.
pub const HOLD_TAIL: &str = "dray-held";
