//! Sets up a node's network when the agent starts. The other modules operate on the resulting
//! [`NodeNetwork`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{fs, io};

use ipnet::Ipv4Net;
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::rule::{RuleAttribute, RulePortRange};
use rtnetlink::{LinkVeth, RouteMessageBuilder};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::address::Mac;
use crate::bridge::{self, BRIDGE, BridgeSpec, PortRole, VOID_BRIDGE};
use crate::netlink::{Link, LinkError, Netlink};
use crate::netns::NetNs;
use crate::sys::PacketSocket;
use crate::vxlan::{self, TunnelSpec};

/// Number of 8-byte buckets in each new network namespace's TCP connection hash table. It doesn't
/// limit the number of connections.
const TCP_EHASH_ENTRIES: &str = "16384";

/// Minimum container MTU in bytes: the packet size that every IPv4 host must accept (RFC 791).
pub const MTU_MIN: u32 = 576;

/// Minimum underlay MTU: the minimum container MTU plus the VXLAN and WireGuard overhead.
const UNDERLAY_MTU_MIN: u32 = MTU_MIN + vxlan::OVERHEAD_BYTES + WIREGUARD_OVERHEAD_BYTES;

/// The configuration of a node's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    /// The node's own address on the overlay, with the whole cluster's prefix.
    pub overlay: Ipv4Net,
    /// Address of the DNS resolver for containers. Every node serves its own containers on this
    /// address.
    pub resolver: Ipv4Addr,
    /// The service IP range ([`crate::service`]).
    pub services: Ipv4Net,
    /// The node's address on the network between the nodes. It must be assigned to one of the
    /// node's interfaces.
    pub underlay: Ipv4Addr,
    /// VXLAN network identifier of the cluster.
    pub vni: u32,
    /// VXLAN's UDP port.
    pub port: u16,
    /// Whether container traffic between nodes is encrypted ([`crate::encryption`]).
    pub is_encrypted: bool,
}

/// A handle to a node's configured network. Open it in the network namespace it belongs to.
#[derive(Debug)]
pub struct NodeNetwork {
    pub(crate) netlink: Netlink,
    namespace: NetNs,
    spec: NodeSpec,
    /// The current overlay MTU in bytes, which every node in the cluster supports.
    pub(crate) mtu: AtomicU32,
    pub(crate) links: NodeLinks,
    /// Whether the machine was a router when the firewall was last loaded.
    pub(crate) was_router: AtomicBool,
    /// Packet socket for sending Ethernet frames. Kept open because opening and closing one takes
    /// longer than a send.
    pub(crate) frame_sender: PacketSocket,
    /// Ends the forwarding of packets to a task that has just migrated away, if it migrates back.
    pub(crate) relays: Mutex<BTreeMap<Ipv4Addr, CancellationToken>>,
    /// In-memory copy of the VXLAN tunnel's FDB: the node of each remote task address. Locked while
    /// the kernel's FDB and neighbor tables are updated.
    pub(crate) remote_endpoints: Mutex<BTreeMap<Ipv4Addr, Ipv4Addr>>,
    /// Signaled when a veth pair is created or unblocked.
    pub(crate) veth_changes: watch::Sender<()>,
}

/// Interface indexes of the bridges, VXLAN tunnel and veths that Dray creates once per node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct NodeLinks {
    pub(crate) bridge: u32,
    pub(crate) void: u32,
    pub(crate) tunnel: u32,
    /// The bridge port that receives Ethernet frames addressed to frozen tasks.
    pub(crate) buffer_port: u32,
    /// The veth on which Ethernet frames for frozen tasks are captured for buffering.
    pub(crate) buffer_peer: u32,
    /// The veth on which Ethernet frames without a forwarding entry are captured.
    pub(crate) miss_peer: u32,
}

/// An error while setting up a node's network.
#[derive(Debug, thiserror::Error)]
pub enum NodeNetworkError {
    #[error("underlay address {0} is not assigned to any network interface on this machine")]
    NoUnderlay(Ipv4Addr),
    /// The underlay MTU is too small to carry encapsulated container packets.
    #[error(
        "MTU {mtu} of {link} is too small for the overlay network: set it to at least \
         {UNDERLAY_MTU_MIN}"
    )]
    SmallUnderlay { link: String, mtu: u32 },
    /// An existing route on this machine overlaps with an address range of the cluster.
    #[error(
        "route {route} on {link} conflicts with the cluster range {range}: remove that network, \
         or create the cluster with a different `cluster_cidr`"
    )]
    RangeConflict {
        range: Ipv4Net,
        /// Destination of the conflicting route.
        route: Ipv4Net,
        /// Output interface of the conflicting route.
        link: String,
    },
    /// The packet socket for sending Ethernet frames could not be opened (requires `CAP_NET_RAW`).
    #[error("failed to open a packet socket")]
    Sender(#[source] io::Error),
    /// A network interface could not be created or configured.
    #[error(transparent)]
    Link(#[from] LinkError),
}

impl NodeNetwork {
    /// Sets up the node's bridges, VXLAN tunnel and packet capture ports in the calling thread's
    /// network namespace. Interfaces that are already correct are left untouched, so containers
    /// don't notice an agent restart.
    ///
    /// # Errors
    /// Fails if the underlay address is on no interface with a large enough MTU, a route conflicts
    /// with the cluster's ranges (checked only if `dray0` is new), or the kernel rejects a step.
    pub async fn ensure(spec: NodeSpec) -> Result<Self, NodeNetworkError> {
        let namespace = NetNs::current().map_err(LinkError::from)?;
        Self::ensure_in(namespace, spec).await
    }

    /// Like [`Self::ensure`], but in the given network namespace.
    ///
    /// # Errors
    /// As for [`Self::ensure`], and if the namespace can't be entered.
    pub async fn ensure_in(namespace: NetNs, spec: NodeSpec) -> Result<Self, NodeNetworkError> {
        let netlink = Netlink::open_in(&namespace)?;
        // Check only at the first setup. Afterwards, Dray's own routes would count as conflicts.
        if netlink.find(BRIDGE).await?.is_none() {
            check_ranges(&netlink, [spec.overlay.trunc(), spec.services]).await?;
        }

        let largest_mtu = max_overlay_mtu(&netlink, spec.underlay, spec.is_encrypted).await?;
        let links = ensure_links(&netlink, &spec, largest_mtu).await?;
        let is_other_bridge =
            |link: &Link| link.is_bridge && link.name != BRIDGE && link.name != VOID_BRIDGE;
        let has_other_bridges = netlink.list().await?.iter().any(is_other_bridge);

        namespace.run(apply_node_sysctls).map_err(LinkError::from)?;
        // Passing bridged frames through the IP rules costs time and isn't needed, but other
        // bridges may rely on it.
        if !has_other_bridges {
            namespace.run(disable_bridge_netfilter).map_err(LinkError::from)?;
        }

        let frame_sender = namespace.run(PacketSocket::sender).map_err(LinkError::from)?;
        let frame_sender = frame_sender.map_err(NodeNetworkError::Sender)?;

        let network = Self {
            netlink,
            namespace,
            spec,
            mtu: AtomicU32::new(largest_mtu),
            links,
            was_router: AtomicBool::default(),
            frame_sender,
            relays: Mutex::default(),
            remote_endpoints: Mutex::default(),
            veth_changes: watch::Sender::default(),
        };
        // After a restart, the kernel still has the previous agent process's forwarding entries.
        network.adopt_forwarding().await?;

        tracing::debug!(?spec, mtu = largest_mtu, "set up the node's network");
        Ok(network)
    }

    /// Undoes what other programs have done to Dray's interfaces and routing rules. Returns `false`
    /// if an interface had been deleted: the sockets and entries of this value are then useless.
    ///
    /// # Errors
    /// Stops at the first route, rule or interface that can't be restored, which includes a deleted
    /// WireGuard link. Earlier repairs stay.
    pub async fn repair(&self) -> Result<bool, LinkError> {
        if self.spec.is_encrypted {
            ensure_wireguard_route(&self.netlink, self.spec.port).await?;
        }
        self.repair_gateway_rules().await?;
        Ok(ensure_links(&self.netlink, &self.spec, self.mtu()).await? == self.links)
    }

    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// The current overlay MTU in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu.load(Ordering::Relaxed)
    }

    /// The node's network namespace.
    pub fn namespace(&self) -> &NetNs {
        &self.namespace
    }
}

/// Sets the sysctls of the node's network namespace. None is essential, so those that the kernel
/// lacks are skipped.
fn apply_node_sysctls() {
    enable_per_netns_tcp_hash();
    // Containers use only IPv4. Disabling IPv6 also makes the node ignore router advertisements
    // from them.
    set_sysctl(&format!("net/ipv6/conf/{BRIDGE}/disable_ipv6"), "1");
}

/// Stops passing bridged frames through the IP and ARP rules, on all bridges of the namespace.
fn disable_bridge_netfilter() {
    for rules in ["iptables", "ip6tables", "arptables"] {
        set_sysctl(&format!("net/bridge/bridge-nf-call-{rules}"), "0");
    }
}

/// Writes a sysctl in the calling thread's network namespace. Skips one that the kernel lacks, and
/// only logs other errors.
pub(crate) fn set_sysctl(name: &str, value: &str) {
    if let Err(error) = fs::write(format!("/proc/sys/{name}"), value)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(sysctl = name, value, %error, "failed to set a sysctl");
    }
}

/// Gives each new network namespace its own TCP connection hash table, unless the sysctl is already
/// set (`tcp_child_ehash_entries` in the kernel's ip-sysctl.rst, Linux 6.1). The global table grows
/// with the machine's memory, and listing one namespace's connections scans all of it. With 24 GiB
/// that takes 2 to 3 ms, and a migration does it four times while the task is frozen.
fn enable_per_netns_tcp_hash() {
    let setting = "net/ipv4/tcp_child_ehash_entries";
    if fs::read_to_string(format!("/proc/sys/{setting}")).is_ok_and(|entries| entries.trim() == "0")
    {
        // A failure only makes migrations slower.
        set_sysctl(setting, TCP_EHASH_ENTRIES);
    }
}

/// Fails if an existing route lies within one of the cluster's IP ranges. Wider routes are fine,
/// because the cluster's more specific routes take precedence.
async fn check_ranges(netlink: &Netlink, ranges: [Ipv4Net; 2]) -> Result<(), NodeNetworkError> {
    for (route, link) in netlink.routes().await? {
        if let Some(range) = ranges.into_iter().find(|range| range.contains(&route)) {
            let links = netlink.list().await?;
            let link = links.into_iter().find(|found| found.index == link).map(|found| found.name);
            return Err(NodeNetworkError::RangeConflict {
                range,
                route,
                link: link.unwrap_or_default(),
            });
        }
    }

    Ok(())
}

/// Returns the largest overlay MTU that a node with this underlay address supports, in bytes.
///
/// # Errors
/// Returns `NoUnderlay` if no interface has the address, and `SmallUnderlay` if its MTU is too
/// small for an encrypted overlay, whatever `is_encrypted` says.
pub async fn overlay_mtu(underlay: Ipv4Addr, is_encrypted: bool) -> Result<u32, NodeNetworkError> {
    max_overlay_mtu(&Netlink::open()?, underlay, is_encrypted).await
}

/// Returns the underlay MTU minus the encapsulation overhead.
pub(crate) async fn max_overlay_mtu(
    netlink: &Netlink,
    underlay: Ipv4Addr,
    is_encrypted: bool,
) -> Result<u32, NodeNetworkError> {
    let added = if is_encrypted { WIREGUARD_OVERHEAD_BYTES } else { 0 } + vxlan::OVERHEAD_BYTES;
    Ok(underlay_mtu(netlink, underlay).await? - added)
}

/// Returns the MTU of the network interface that has the node's underlay address.
pub(crate) async fn underlay_mtu(
    netlink: &Netlink,
    underlay: Ipv4Addr,
) -> Result<u32, NodeNetworkError> {
    for link in netlink.list().await? {
        if netlink.addresses(&link).await?.iter().any(|address| address.addr() == underlay) {
            return match link.mtu {
                ..UNDERLAY_MTU_MIN => {
                    Err(NodeNetworkError::SmallUnderlay { link: link.name, mtu: link.mtu })
                }
                mtu => Ok(mtu),
            };
        }
    }
    Err(NodeNetworkError::NoUnderlay(underlay))
}

/// Ensures the node's two bridges, the ports that capture frames for frozen tasks and for unknown
/// addresses, and the VXLAN tunnel.
async fn ensure_links(
    netlink: &Netlink,
    spec: &NodeSpec,
    mtu: u32,
) -> Result<NodeLinks, LinkError> {
    // The void bridge stays down, so it passes no traffic for the links attached to it.
    let void = BridgeSpec { name: VOID_BRIDGE, mac: None, addresses: Vec::new(), mtu, up: false };
    let void = bridge::ensure_bridge(netlink, &void).await?;

    // The main bridge connects the tasks. It has the node's overlay address, and the address at
    // which the tasks reach the DNS resolver.
    let mac = Some(Mac::of(spec.overlay.addr()));
    let addresses = vec![spec.overlay, Ipv4Net::new_assert(spec.resolver, 32)];
    let main = BridgeSpec { name: BRIDGE, mac, addresses, mtu, up: true };
    let main = bridge::ensure_bridge(netlink, &main).await?;

    let (buffer_port, buffer_peer) =
        ensure_capture_port(netlink, BUFFER_PORT, BUFFER_PEER, PortRole::Buffer, &main, &void)
            .await?;
    let (_miss_port, miss_peer) =
        ensure_capture_port(netlink, MISS_PORT, MISS_PEER, PortRole::Miss, &main, &void).await?;

    let tunnel = TunnelSpec { vni: spec.vni, port: spec.port, local: spec.underlay, mtu };
    let tunnel = vxlan::ensure_tunnel(netlink, &tunnel, main.index).await?;

    Ok(NodeLinks {
        bridge: main.index,
        void: void.index,
        tunnel: tunnel.index,
        buffer_port: buffer_port.index,
        buffer_peer: buffer_peer.index,
        miss_peer: miss_peer.index,
    })
}

/// Ensures a bridge port whose frames Dray captures with packet sockets. The port is one end of a
/// veth pair. Its peer is up, for capturing, but attached to `dray-void`, so that the node's
/// network stack doesn't respond to the frames. Returns the port and its peer.
async fn ensure_capture_port(
    netlink: &Netlink,
    port_name: &str,
    peer_name: &str,
    role: PortRole,
    main: &Link,
    void: &Link,
) -> Result<(Link, Link), LinkError> {
    if netlink.find(port_name).await?.is_none() {
        netlink.create(port_name, LinkVeth::new(port_name, peer_name).build()).await?;
    }

    let port = netlink.get(port_name).await?;
    let peer = netlink.get(peer_name).await?;
    bridge::attach(netlink, &peer, void.index).await?;
    bridge::attach(netlink, &port, main.index).await?;
    bridge::set_port(netlink, &port, role).await?;
    for link in [&port, &peer].into_iter().filter(|link| !link.up) {
        netlink.bring_up(&link.name).await?;
    }

    Ok((port, peer))
}

/// Routes the VXLAN datagrams to `port` through the WireGuard link.
pub(crate) async fn ensure_wireguard_route(netlink: &Netlink, port: u16) -> Result<(), LinkError> {
    let link = netlink.get(WIREGUARD_LINK).await?.index;
    // Match only locally generated packets: the tunnel's datagrams, not those forwarded for tasks.
    let selector = vec![
        RuleAttribute::IifName("lo".to_owned()),
        RuleAttribute::IpProtocol(IpProtocol::Udp),
        RuleAttribute::DestinationPortRange(RulePortRange::new(port, port)),
    ];
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(link);
    netlink.add_policy_route(selector, WIREGUARD_TABLE, route).await
}

/// The routing table for traffic that must be encrypted.
const WIREGUARD_TABLE: u32 = 51820;
/// Name of the WireGuard interface.
pub const WIREGUARD_LINK: &str = "dray-wg";

/// Bytes that WireGuard adds to a packet, as assumed by its own default MTU.
pub(crate) const WIREGUARD_OVERHEAD_BYTES: u32 = 80;

/// The bridge port that receives Ethernet frames whose destination has no forwarding entry.
pub const MISS_PORT: &str = "dray-ask";

/// The veth peer of [`MISS_PORT`], on which the agent captures Ethernet frames whose destination
/// has no forwarding entry.
pub const MISS_PEER: &str = "dray-asked";

/// The bridge port that receives Ethernet frames addressed to frozen tasks, so that they can be
/// buffered.
pub const BUFFER_PORT: &str = "dray-hold";

/// The veth peer of [`BUFFER_PORT`], on which the agent captures Ethernet frames addressed to
/// frozen tasks.
pub const BUFFER_PEER: &str = "dray-held";
