//! The kernel's side of floating IPs. Nothing is translated, so a migration has no state to lose.
//!
//! ```text
//!   client --ARP--> the task's node, whose agent answers
//!   client --> any node: route FLOATING via TASK dev dray0 --> the container (has both addresses)
//!   container: default route with the source FLOATING --> its node --> client
//! ```
//!
//! No node has the address itself, so none of its own services is reachable there, and a node whose
//! agent is dead can't claim the address.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::address::{Mac, host_end_name};
use crate::arp::{ArpMessage, ArpOperation};
use crate::bridge::BRIDGE;
use crate::netlink::{Link, LinkError, Netlink, ignore_errno};
use crate::node::NodeNetwork;
use crate::sys::PacketSocket;

/// Marks the routes to floating IPs as Dray's (`proto 215` in `ip route`).
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(0xd7);
/// How many ARP probes ask whether an address is in use. RFC 5227 sends as many.
const PROBES: u32 = 3;
/// How long each probe waits for a reply. Far above a round trip on a link, but shorter than RFC
/// 5227's seconds, because the address is unreachable meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends and receives the ARP messages about one floating IP, on the node's interface to its
/// network.
#[derive(Debug)]
pub struct ArpResponder {
    socket: AsyncFd<PacketSocket>,
    /// The interface as it was when the socket was opened.
    link: Link,
    address: Ipv4Addr,
    network: Ipv4Net,
}

/// A host that has asked for a floating IP's MAC address.
#[derive(Debug, Clone, Copy)]
pub struct ArpRequester((Mac, Ipv4Addr));

/// An error while answering for a floating IP.
#[derive(Debug, thiserror::Error)]
pub enum FloatingIpError {
    #[error("this node has no address in {0}")]
    NotOnNetwork(Ipv4Net),
    #[error("failed to send or receive ARP messages")]
    Arp(#[from] io::Error),
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// Lists the machine's IPv4 addresses, each with its prefix, except those of loopback and Dray's
/// own interfaces.
///
/// # Errors
/// Fails if no netlink socket can be opened, or the interfaces or their addresses can't be listed.
pub async fn machine_addresses() -> Result<Vec<Ipv4Net>, LinkError> {
    Ok(uplinks(&Netlink::open()?).await?.into_iter().map(|(address, _)| address).collect())
}

pub(crate) async fn uplinks(netlink: &Netlink) -> Result<Vec<(Ipv4Net, Link)>, LinkError> {
    let mut found = Vec::new();
    for link in netlink.list().await? {
        if link.name != "lo" && !link.name.starts_with("dray") && link.controller.is_none() {
            found.extend(
                netlink.addresses(&link).await?.into_iter().map(|address| (address, link.clone())),
            );
        }
    }
    Ok(found)
}

impl NodeNetwork {
    /// Replaces the routes to floating IPs. `wanted` maps each to the IP address of its task.
    ///
    /// # Errors
    /// Stops at the first route that the kernel rejects, for example one via an address outside the
    /// bridge's network. Earlier changes stay.
    pub async fn set_floating_routes(
        &self,
        wanted: &BTreeMap<Ipv4Addr, Ipv4Addr>,
    ) -> Result<(), LinkError> {
        let routes = self.netlink.handle().route();
        let listed = self.netlink.route_messages().await?;

        for route in listed {
            let is_wanted = destination(&route).is_some_and(|to| wanted.contains_key(&to));
            if route.header.protocol == ROUTE_PROTOCOL && !is_wanted {
                let deleted = ignore_errno(libc::ESRCH, routes.del(route).execute().await);
                deleted.map_err(LinkError::of("delete a floating IP's route on", BRIDGE))?;
            }
        }

        for (address, task) in wanted {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                .destination_prefix(*address, 32)
                .gateway(*task);
            let route = route.output_interface(self.links.bridge).protocol(ROUTE_PROTOCOL).build();
            let added = routes.replace(route).execute().await;
            added.map_err(LinkError::of("add a floating IP's route on", BRIDGE))?;
        }

        Ok(())
    }

    /// Whether a task instance's traffic is unblocked. `None` if it has no veth pair.
    ///
    /// # Errors
    /// As for [`Netlink::find`].
    pub async fn is_unblocked(&self, instance: &str) -> Result<Option<bool>, LinkError> {
        let link = self.netlink.find(&host_end_name(instance)).await?;
        Ok(link.map(|link| link.controller == Some(self.links.bridge)))
    }

    /// Subscribes to the creation and unblocking of veth pairs.
    pub fn watch_veths(&self) -> watch::Receiver<()> {
        self.veth_changes.subscribe()
    }

    /// Starts receiving the ARP messages on the interface that has an address in `network`.
    ///
    /// # Errors
    /// Returns `NotOnNetwork` if no such interface exists, and `Arp` if the packet socket can't be
    /// opened, which requires `CAP_NET_RAW`.
    pub async fn arp_responder(
        &self,
        address: Ipv4Addr,
        network: Ipv4Net,
    ) -> Result<ArpResponder, FloatingIpError> {
        let mut uplinks = uplinks(&self.netlink).await?.into_iter();
        let (_, link) = uplinks
            .find(|(own, _)| network.contains(&own.addr()))
            .ok_or(FloatingIpError::NotOnNetwork(network))?;
        let socket =
            self.namespace().run(|| PacketSocket::arp(link.index)).map_err(LinkError::from)??;

        Ok(ArpResponder { socket: socket.into_async()?, link, address, network })
    }

    /// Whether a responder's interface is still the one on its network, with the same MAC address
    /// and state. If not, the address needs a new responder, and new announcements.
    ///
    /// # Errors
    /// Returns [`LinkError::Request`] if the interface or its addresses can't be looked up.
    pub async fn is_current(&self, responder: &ArpResponder) -> Result<bool, LinkError> {
        if self.netlink.find(&responder.link.name).await?.as_ref() != Some(&responder.link) {
            return Ok(false);
        }

        let addresses = self.netlink.addresses(&responder.link).await?;
        Ok(addresses.iter().any(|own| responder.network.contains(&own.addr())))
    }
}

fn destination(route: &RouteMessage) -> Option<Ipv4Addr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(to)) => Some(*to),
        _ => None,
    })
}

impl ArpResponder {
    /// Returns the MAC address of another machine that answers for the address (RFC 5227, section
    /// 2.1).
    ///
    /// # Errors
    /// Returns `Arp` if the packet socket fails, for example because the interface is down. Whether
    /// the address is in use is then unknown.
    pub async fn probe(&self) -> Result<Option<Mac>, FloatingIpError> {
        for _ in 0..PROBES {
            self.send(ArpOperation::Request, Ipv4Addr::UNSPECIFIED, (Mac([0; 6]), self.address))?;
            let claim = self.receive(|message| message.sender.1 == self.address);
            if let Ok(claim) = timeout(PROBE_TIMEOUT, claim).await {
                return Ok(Some(claim?.sender.0));
            }
        }
        Ok(None)
    }

    /// Waits until a host asks for the address. Another node's announcement is no such request.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Returns `Arp` if the packet socket can't be read.
    pub async fn next_request(&self) -> Result<ArpRequester, FloatingIpError> {
        let asks = |message: &ArpMessage| {
            message.operation == ArpOperation::Request
                && message.target.1 == self.address
                && message.sender.1 != self.address
        };
        Ok(ArpRequester(self.receive(asks).await?.sender))
    }

    /// Tells a host that the floating IP is at this node's MAC address.
    ///
    /// # Errors
    /// Returns `Arp` if the frame can't be sent, for example because the interface is down.
    pub fn reply(&self, ArpRequester(to): ArpRequester) -> Result<(), FloatingIpError> {
        self.send(ArpOperation::Reply, self.address, to)
    }

    /// Broadcasts a gratuitous ARP, as a request and as a reply, because some routers heed only one
    /// of them.
    ///
    /// # Errors
    /// Returns `Arp` if either frame can't be sent, for example because the interface is down.
    pub fn announce(&self) -> Result<(), FloatingIpError> {
        self.send(ArpOperation::Request, self.address, (Mac([0; 6]), self.address))?;
        self.send(ArpOperation::Reply, self.address, (Mac::BROADCAST, self.address))
    }

    fn send(
        &self,
        operation: ArpOperation,
        from: Ipv4Addr,
        target: (Mac, Ipv4Addr),
    ) -> Result<(), FloatingIpError> {
        let mac = self.link.mac.unwrap_or(Mac([0; 6]));
        let message = ArpMessage { operation, sender: (mac, from), target };
        Ok(self.socket.get_ref().send(self.link.index, &message.to_frame())?)
    }

    async fn receive(&self, is_wanted: impl Fn(&ArpMessage) -> bool) -> io::Result<ArpMessage> {
        loop {
            let mut ready = self.socket.readable().await?;
            match ready.get_inner().receive()?.map(|frame| ArpMessage::parse(&frame)) {
                Some(Some(message)) if is_wanted(&message) => return Ok(message),
                // A flood of ARP must not starve the agent's other work.
                Some(_) => tokio::task::yield_now().await,
                None => ready.clear_ready(),
            }
        }
    }
}
