//! Connections between tasks and hosts outside the cluster, as tracked by conntrack, and how they
//! survive migration.
//!
//! An external connection is tied to the node where it was opened, its *gateway*: that node
//! performs NAT, so the remote end knows only that node's address. When the task migrates, the
//! source hands these connections to the target. The target adds a conntrack entry for each, with a
//! mark that identifies the gateway, and routes the connection's packets there:
//!
//! ```text
//!   before:  task on node 1 --> NAT on node 1 --> outside
//!   after:   task on node 2 --> node 2 routes by mark --> NAT on node 1 --> outside
//! ```
//!
//! Replies reach the task through the overlay like any other packet. The kernel removes the entry
//! when the connection closes.

mod closed;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::{fs, io};

use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Protocol,
    Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute};
use rtnetlink::packet_route::rule::RuleAttribute;
use serde::{Deserialize, Serialize};

use crate::bridge::BRIDGE;
use crate::netfilter::{self, NetfilterSocket};
use crate::netlink::LinkError;
use crate::netns::NetNsError;
use crate::node::NodeNetwork;
use crate::service::Service;
use crate::sets::{Endpoints, add_udp_requests, list_udp_requests};

/// Top byte of the conntrack mark of an external connection whose NAT is done by another node (its
/// gateway). The other bytes are the low bytes of that node's address.
pub(crate) const GATEWAY_MARK: u32 = 0xd7 << 24;
/// Selects the bits of a conntrack mark that hold [`GATEWAY_MARK`].
pub(crate) const GATEWAY_MARK_MASK: u32 = 0xff << 24;

/// Idle timeouts of the conntrack entries that Dray adds, in seconds. They match those of entries
/// that the kernel creates itself.
const TCP_TIMEOUT_S: u32 = 432_000;
/// The timeout for UDP. At least the kernel's default for a stream
/// (`nf_conntrack_udp_timeout_stream`).
const UDP_TIMEOUT_S: u32 = 180;

/// A connection without a packet for this long may be closed. Its task is then asked.
const IDLE_MIN_S: u32 = 2;
/// The timeout that a packet gives to the entry of an established connection.
const ESTABLISHED_TIMEOUT_SYSCTL: &str =
    "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";

/// The state ESTABLISHED of a TCP connection (`enum tcp_conntrack`).
const ESTABLISHED: u8 = 3;
/// The first TCP conntrack state in which both ends have closed the connection.
const TIME_WAIT: u8 = 7;
/// Conntrack flag that disables TCP window tracking (`IP_CT_TCP_FLAG_BE_LIBERAL`). Needed for a
/// migrated task's external connections, of which this node sees only one direction.
const LIBERAL: u8 = 0x08;
/// Netlink attributes for the TCP flags of each direction (`CTA_PROTOINFO_TCP_FLAGS_ORIGINAL` and
/// `_REPLY`).
const TCP_FLAGS_ORIGINAL: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;

/// A connection between a task and a host outside the cluster, or a UDP request whose replies the
/// task's ingress policy must admit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// The task's address and port.
    pub task: SocketAddrV4,
    /// The peer's address and port.
    pub outside: SocketAddrV4,
    pub transport: Transport,
    /// Overlay address of the node that performs NAT for the connection. `None` for a UDP flow
    /// without NAT, which is tracked only so that the firewall admits its replies.
    pub gateway: Option<Ipv4Addr>,
}

/// An error while listing or rerouting tasks' connections to hosts outside the cluster.
#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    /// A conntrack netlink request failed.
    #[error("failed to access the conntrack table")]
    Conntrack(#[source] io::Error),
    #[error("failed to access the firewall's record of UDP requests")]
    Requests(#[source] io::Error),
    #[error("failed to ask the tasks which of their connections are open")]
    Keepalive(#[source] io::Error),
    /// The route to the node that performs NAT for an external connection could not be added.
    #[error(transparent)]
    Route(#[from] LinkError),
    /// The node's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Lists the external connections of a task that is migrating away, whichever node performs NAT
    /// for them. Inbound connections that are still in the handshake are deleted from conntrack, so
    /// that the client's retry reaches the task's new node.
    ///
    /// # Errors
    /// Fails if the conntrack table can't be listed or an entry can't be deleted. Some handshakes
    /// may have been deleted by then.
    pub fn list_flows_and_drop_handshakes(
        &self,
        task: Ipv4Addr,
        floating_ip: Option<Ipv4Addr>,
    ) -> Result<Vec<Flow>, FlowError> {
        let overlay = self.spec().overlay;
        let this_node = self.spec().overlay.addr();
        self.with_conntrack(|table| {
            let mut flows = Vec::new();
            for entry in table.list()? {
                let AddressPair { from, to } = entry.original;
                // A UDP flow from a floating IP has no NAT, but the target's firewall must know it
                // to admit the replies.
                if Some(*from.ip()) == floating_ip && entry.transport == Some(Transport::Udp) {
                    flows.push(Flow {
                        task: from,
                        outside: to,
                        transport: Transport::Udp,
                        gateway: None,
                    });
                }

                // Of the connections with NAT, keep those between this task and an outside host.
                let is_task = |address: &Ipv4Addr| overlay.contains(address);
                let Some(flow) = entry.nat_flow(this_node, is_task) else { continue };
                if *flow.task.ip() != task || is_task(flow.outside.ip()) {
                    continue;
                }

                let is_inbound = from == flow.outside;
                if is_inbound && entry.is_opening() {
                    table.delete(entry.original, flow.transport)?;
                } else {
                    flows.push(flow);
                }
            }

            Ok(flows)
        })
    }

    /// Lists the UDP requests of a task with an ingress policy that may still be answered.
    ///
    /// # Errors
    /// Fails if the node's namespace can't be entered or the firewall's set can't be listed.
    pub fn list_udp_requests(&self, address: Ipv4Addr) -> Result<Vec<Flow>, FlowError> {
        let requests = self.namespace().run(list_udp_requests)?.map_err(FlowError::Requests)?;
        let own = requests.into_iter().filter(|(task, _)| *task.ip() == address);
        let transport = Transport::Udp;
        Ok(own.map(|(task, outside)| Flow { task, outside, transport, gateway: None }).collect())
    }

    /// Counts, per task, the external connections for which this node performs NAT, including tasks
    /// that now run elsewhere. Leaves out those that their task has closed unnoticed.
    ///
    /// # Errors
    /// Fails if the node's namespace can't be entered or its conntrack table can't be listed.
    pub fn count_nat_flows(&self) -> Result<BTreeMap<Ipv4Addr, u32>, FlowError> {
        let range = self.spec().overlay;
        let (entries, timeout_s) =
            self.with_conntrack(|table| Ok((table.list()?, established_timeout_s()?)))?;

        let mut open = Vec::new();
        let mut idle = Vec::new();
        for entry in entries {
            let list = if entry.may_be_stale(timeout_s) { &mut idle } else { &mut open };
            list.extend(entry.nat_endpoints(|address| range.contains(address)));
        }

        let closed = self.find_closed(&idle).map_err(FlowError::Keepalive)?;
        open.extend(idle.into_iter().filter(|connection| !closed.contains(connection)));

        let mut count = BTreeMap::new();
        for (task, _) in open {
            *count.entry(*task.ip()).or_default() += 1;
        }
        Ok(count)
    }

    /// Routes the external connections of a task that migrated here through the nodes where they
    /// were opened, which still perform NAT for them. Its ingress policy then admits the replies to
    /// its UDP flows.
    ///
    /// # Errors
    /// Stops at the first route or conntrack entry that the kernel rejects. Earlier ones stay, and
    /// the call can be repeated.
    pub async fn route_via_gateways(&self, flows: &[Flow]) -> Result<(), FlowError> {
        let udp = flows.iter().filter(|flow| flow.transport == Transport::Udp);
        let requests: Vec<_> = udp.map(|flow| (flow.task, flow.outside)).collect();
        self.namespace().run(|| add_udp_requests(&requests))?.map_err(FlowError::Requests)?;

        let overlay = self.spec().overlay;
        let needs_entry = |flow: &&Flow| match flow.gateway {
            Some(gateway) => gateway != overlay.addr(),
            // The flow is from a floating IP.
            None => !overlay.contains(flow.task.ip()),
        };
        let elsewhere: Vec<&Flow> = flows.iter().filter(needs_entry).collect();
        let gateways: BTreeSet<Ipv4Addr> =
            elsewhere.iter().filter_map(|flow| flow.gateway).collect();
        for gateway in gateways {
            self.ensure_gateway_route(gateway).await?;
        }

        if elsewhere.is_empty() {
            return Ok(());
        }
        self.with_conntrack(|table| {
            for flow in elsewhere {
                table.insert(flow)?;
            }
            Ok(())
        })
    }

    /// Adds the routing rules for the gateways' routes again. systemd-networkd deletes rules that
    /// it doesn't know.
    pub(crate) async fn repair_gateway_rules(&self) -> Result<(), LinkError> {
        for route in self.netlink.route_messages().await? {
            for attribute in &route.attributes {
                if let RouteAttribute::Gateway(RouteAddress::Inet(gateway)) = *attribute
                    && route.attributes.contains(&RouteAttribute::Table(mark_of(gateway)))
                {
                    self.ensure_gateway_route(gateway).await?;
                }
            }
        }
        Ok(())
    }

    /// Adds a policy route that sends packets marked for `gateway`, the node that performs NAT for
    /// their connection, to that node. Idempotent.
    async fn ensure_gateway_route(&self, gateway: Ipv4Addr) -> Result<(), LinkError> {
        let by = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .gateway(gateway)
            .output_interface(self.links.bridge);
        let mark = mark_of(gateway);

        // Match only packets from tasks: the VXLAN datagram that carries them to the gateway
        // inherits the mark.
        let what = vec![RuleAttribute::IifName(BRIDGE.to_owned()), RuleAttribute::FwMark(mark)];
        self.netlink.add_policy_route(what, mark, by).await
    }

    fn with_conntrack<T: Send>(
        &self,
        work: impl FnOnce(&mut Conntrack) -> io::Result<T> + Send,
    ) -> Result<T, FlowError> {
        let opened =
            self.namespace().run(|| Conntrack::open().and_then(|mut table| work(&mut table)))?;
        opened.map_err(FlowError::Conntrack)
    }
}

/// Deletes the conntrack entries of UDP flows to published ports that don't lead to a ready task.
/// Otherwise a client that keeps sending would keep its stale entry alive forever. Blocks while the
/// kernel dumps the table.
pub(crate) fn delete_stale_udp_entries(
    own: Ipv4Addr,
    published: &BTreeMap<(Transport, u16), PublishedPort>,
) -> io::Result<()> {
    if published.keys().all(|(transport, _)| *transport != Transport::Udp) {
        return Ok(());
    }

    let mut table = Conntrack::open()?;
    for entry in table.list()?.iter().filter(|entry| entry.transport == Some(Transport::Udp)) {
        let target = published.get(&(Transport::Udp, entry.original.to.port()));
        let serves = |published: &PublishedPort| published.ready.contains(entry.reply.from.ip());
        if *entry.original.to.ip() == own && target.is_some_and(|published| !serves(published)) {
            table.delete(entry.original, Transport::Udp)?;
        }
    }

    Ok(())
}

fn established_timeout_s() -> io::Result<u32> {
    fs::read_to_string(ESTABLISHED_TIMEOUT_SYSCTL)?.trim().parse().map_err(io::Error::other)
}

/// Returns the conntrack mark for external connections whose NAT is done by the node with the
/// address `gateway`.
fn mark_of(gateway: Ipv4Addr) -> u32 {
    GATEWAY_MARK | u32::from(gateway) & !GATEWAY_MARK_MASK
}

/// A netlink connection to the kernel's conntrack table.
struct Conntrack {
    socket: NetfilterSocket,
}

/// A conntrack entry: the original and reply tuples of one connection.
#[derive(Debug, Default)]
struct ConntrackEntry {
    original: AddressPair,
    reply: AddressPair,
    transport: Option<Transport>,
    mark: u32,
    is_translated: bool,
    /// TCP conntrack state (`enum tcp_conntrack`).
    state: Option<u8>,
    /// When the entry expires unless a packet passes, in seconds from now.
    timeout_s: u32,
}

/// Source and destination of one direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AddressPair {
    from: SocketAddrV4,
    to: SocketAddrV4,
}

impl Default for AddressPair {
    fn default() -> AddressPair {
        let nobody = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        AddressPair { from: nobody, to: nobody }
    }
}

impl Conntrack {
    fn open() -> io::Result<Conntrack> {
        Ok(Conntrack { socket: NetfilterSocket::open()? })
    }

    fn list(&mut self) -> io::Result<Vec<ConntrackEntry>> {
        let request =
            netfilter::message(NetfilterProtoFamily::IPv4, ConntrackMessage::Get(Vec::new()));
        let mut entries = Vec::new();
        self.socket.dump(request, |message| entries.extend(ConntrackEntry::read(message)))?;
        Ok(entries)
    }

    /// Adds a conntrack entry for an external connection whose NAT is done by another node,
    /// replacing any entry with the same addresses and ports.
    fn insert(&mut self, flow: &Flow) -> io::Result<()> {
        let ends = AddressPair { from: flow.task, to: flow.outside };
        self.delete(ends, flow.transport)?;
        let reply = AddressPair { from: ends.to, to: ends.from };
        let mut attributes = vec![
            ConntrackAttribute::CtaTupleOrig(ends.tuple(flow.transport)),
            ConntrackAttribute::CtaTupleReply(reply.tuple(flow.transport)),
            ConntrackAttribute::CtaMark(flow.gateway.map_or(0, mark_of)),
        ];

        match flow.transport {
            Transport::Tcp => {
                // This node sees only one direction of the connection, so turn off conntrack's
                // checks of the TCP window. The attribute has two bytes: the flags, and the mask of
                // those to set.
                let liberal =
                    |side| ProtoInfoTCP::Other(DefaultNla::new(side, vec![LIBERAL, LIBERAL]));
                let info = vec![
                    ProtoInfoTCP::State(ESTABLISHED),
                    liberal(TCP_FLAGS_ORIGINAL),
                    liberal(TCP_FLAGS_REPLY),
                ];
                attributes.push(ConntrackAttribute::CtaProtoInfo(vec![ProtoInfo::TCP(info)]));
                attributes.push(ConntrackAttribute::CtaTimeout(TCP_TIMEOUT_S));
            }
            Transport::Udp => attributes.push(ConntrackAttribute::CtaTimeout(UDP_TIMEOUT_S)),
        }

        // The connection is already established, although this node has seen none of it.
        attributes.push(ConntrackAttribute::CtaStatus(
            Status::Assured | Status::SeenReply | Status::Confirmed,
        ));

        self.request(ConntrackMessage::New(attributes), NLM_F_CREATE)
    }

    /// Deletes a conntrack entry. Succeeds if it doesn't exist.
    fn delete(&mut self, original: AddressPair, transport: Transport) -> io::Result<()> {
        let original = ConntrackAttribute::CtaTupleOrig(original.tuple(transport));
        match self.request(ConntrackMessage::Delete(vec![original]), 0) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Sends a netlink request and waits for the kernel's acknowledgment.
    fn request(&mut self, message: ConntrackMessage, flags: u16) -> io::Result<()> {
        let request = netfilter::message(NetfilterProtoFamily::IPv4, message);
        self.socket.request(vec![(request, flags | NLM_F_ACK)])
    }
}

fn state(info: &[ProtoInfo]) -> Option<u8> {
    let mut states = info.iter().flat_map(|info| match info {
        ProtoInfo::TCP(info) => info.as_slice(),
        _ => &[],
    });
    states.find_map(|info| if let ProtoInfoTCP::State(state) = info { Some(*state) } else { None })
}

impl AddressPair {
    /// Parses a conntrack tuple. The transport is `None` unless it is TCP or UDP.
    fn read(tuples: &[Tuple]) -> (AddressPair, Option<Transport>) {
        let mut from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        let mut to = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        let mut transport = None;
        for tuple in tuples {
            match tuple {
                Tuple::Ip(fields) => {
                    for field in fields {
                        match field {
                            IPTuple::SourceAddress(IpAddr::V4(address)) => from.set_ip(*address),
                            IPTuple::DestinationAddress(IpAddr::V4(address)) => to.set_ip(*address),
                            _ => {}
                        }
                    }
                }
                Tuple::Proto(fields) => {
                    for field in fields {
                        match field {
                            ProtoTuple::SourcePort(port) => from.set_port(*port),
                            ProtoTuple::DestinationPort(port) => to.set_port(*port),
                            ProtoTuple::Protocol(Protocol::Tcp) => transport = Some(Transport::Tcp),
                            ProtoTuple::Protocol(Protocol::Udp) => transport = Some(Transport::Udp),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }

        (AddressPair { from, to }, transport)
    }

    fn tuple(self, transport: Transport) -> Vec<Tuple> {
        let protocol = match transport {
            Transport::Tcp => Protocol::Tcp,
            Transport::Udp => Protocol::Udp,
        };

        vec![
            Tuple::Ip(vec![
                IPTuple::SourceAddress((*self.from.ip()).into()),
                IPTuple::DestinationAddress((*self.to.ip()).into()),
            ]),
            Tuple::Proto(vec![
                ProtoTuple::Protocol(protocol),
                ProtoTuple::SourcePort(self.from.port()),
                ProtoTuple::DestinationPort(self.to.port()),
            ]),
        ]
    }
}

impl ConntrackEntry {
    /// Parses a conntrack netlink message. Returns `None` unless it describes a TCP or UDP
    /// connection.
    fn read(message: NetfilterMessage) -> Option<ConntrackEntry> {
        let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner
        else {
            return None;
        };

        let mut entry = ConntrackEntry::default();
        for attribute in attributes {
            match attribute {
                ConntrackAttribute::CtaTupleOrig(tuples) => {
                    (entry.original, entry.transport) = AddressPair::read(&tuples)
                }
                ConntrackAttribute::CtaTupleReply(tuples) => {
                    (entry.reply, _) = AddressPair::read(&tuples)
                }
                ConntrackAttribute::CtaMark(mark) => entry.mark = mark,
                ConntrackAttribute::CtaTimeout(seconds) => entry.timeout_s = seconds,
                ConntrackAttribute::CtaProtoInfo(info) => entry.state = state(&info),
                ConntrackAttribute::CtaStatus(status) => {
                    entry.is_translated = status.intersects(Status::SrcNat | Status::DstNat);
                }
                _ => {}
            }
        }

        entry.transport.is_some().then_some(entry)
    }

    /// Whether both ends have closed the connection. Conntrack keeps such entries for a while.
    fn is_closed(&self) -> bool {
        self.state.is_some_and(|state| state >= TIME_WAIT)
    }

    fn is_opening(&self) -> bool {
        self.state.is_some_and(|state| state < ESTABLISHED)
    }

    /// Whether this is a TCP connection that is idle, half-closed or retransmitting. The last two
    /// have shorter timeouts.
    fn may_be_stale(&self, established_timeout_s: u32) -> bool {
        self.state.is_some_and(|state| state >= ESTABLISHED)
            && self.timeout_s.saturating_add(IDLE_MIN_S) < established_timeout_s
    }

    /// Returns both ends as the task sees them, if this is an open external connection for which
    /// this node performs NAT.
    fn nat_endpoints(&self, is_ours: impl Fn(&Ipv4Addr) -> bool) -> Option<Endpoints> {
        let AddressPair { from: task, to: peer } =
            if is_ours(self.original.from.ip()) { self.original } else { self.reply };
        let outside =
            if is_ours(self.original.from.ip()) { self.original.to } else { self.original.from };
        let passes = !self.is_closed()
            && self.is_translated
            && self.mark & GATEWAY_MARK_MASK != GATEWAY_MARK;
        (passes && is_ours(task.ip()) && !is_ours(outside.ip())).then_some((task, peer))
    }

    /// Converts a conntrack entry to the connection as its task sees it, if it is open and a node
    /// performs NAT for it. `this_node` is this node's overlay address.
    fn nat_flow(&self, this_node: Ipv4Addr, is_task: impl Fn(&Ipv4Addr) -> bool) -> Option<Flow> {
        let transport = self.transport?;
        let has_remote_gateway = self.mark & GATEWAY_MARK_MASK == GATEWAY_MARK;
        let has_nat = has_remote_gateway || self.is_translated;
        if self.is_closed() || !has_nat {
            return None;
        }

        // NAT may have rewritten either end, so use the tuple in which the task is the sender.
        let from_task = if is_task(self.original.from.ip()) { self.original } else { self.reply };
        if !is_task(from_task.from.ip()) {
            return None;
        }

        // The gateway is the node that performs the NAT.
        let gateway = if has_remote_gateway {
            // The mark has only the three low bytes of the gateway's overlay address. All nodes'
            // addresses have the same top byte, so take it from this node's.
            let top_byte = u32::from(this_node) & GATEWAY_MARK_MASK;
            Ipv4Addr::from(top_byte | (self.mark & !GATEWAY_MARK_MASK))
        } else {
            this_node
        };
        Some(Flow {
            task: from_task.from,
            outside: from_task.to,
            transport,
            gateway: Some(gateway),
        })
    }
}

/// A transport protocol with ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// The protocol's name, as `nft` and `ss` spell it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        }
    }
}

/// The backends of a port that is published on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishedPort {
    /// The tasks behind the published port, from which one is chosen for each connection.
    pub backends: Service,
    /// The container port on which the backend tasks listen.
    pub port: u16,
    /// All ready tasks behind the published port, including those to which this node sends no new
    /// connections.
    pub ready: BTreeSet<Ipv4Addr>,
}
