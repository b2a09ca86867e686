//! A test cluster whose nodes, containers and switch are network namespaces. All are anonymous, so
//! they disappear with the test process however it exits.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use dray_network::address::host_end_name;
use dray_network::bridge::BRIDGE;
use dray_network::{FirewallRules, NetNs, NodeNetwork, NodeSpec, VethSpec, VirtualSwitch};
use ipnet::Ipv4Net;

/// Address of the external host, which is not a node.
pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);

/// A virtual switch with the nodes and the external host attached to it.
pub(crate) struct Lab {
    pub(crate) nodes: Vec<Arc<NodeNetwork>>,
    /// The external host at [`OUTSIDE`].
    pub(crate) outside: NetNs,
    _wire: NetNs,
}

/// A container's network namespace, instance id and address.
pub(crate) struct Container {
    pub(crate) namespace: NetNs,
    pub(crate) instance: String,
    pub(crate) address: Ipv4Addr,
}

impl Lab {
    /// Creates `count` nodes with forwarding entries for each other.
    pub(crate) async fn new(count: u8) -> Self {
        let wire = NetNs::create().unwrap();
        let switch = VirtualSwitch::ensure(&wire).await.unwrap();
        let mut nodes = Vec::new();
        for index in 0..count {
            let namespace = NetNs::create().unwrap();
            let address = Ipv4Net::new_assert(underlay(index), 24);
            switch.ensure_cable(&format!("node-{index}"), &namespace, address).await.unwrap();
            nodes.push(Arc::new(NodeNetwork::ensure_in(namespace, spec(index)).await.unwrap()));
        }

        let outside = NetNs::create().unwrap();
        switch.ensure_cable("outside", &outside, Ipv4Net::new_assert(OUTSIDE, 24)).await.unwrap();
        let lab = Self { nodes, outside, _wire: wire };
        lab.forward(&[]).await;

        lab
    }

    /// Programs every node with these pairs of task address and node index, and removes the entries
    /// of all other tasks.
    pub(crate) async fn forward(&self, tasks: &[(Ipv4Addr, u8)]) {
        for node in &self.nodes {
            let wanted = self.remote_endpoints(node, tasks);
            for address in
                node.endpoints().await.into_keys().filter(|address| !wanted.contains_key(address))
            {
                node.remove_endpoint(address).await.unwrap();
            }

            for (address, to) in wanted {
                node.set_endpoint(address, to).await.unwrap();
            }
        }
    }

    /// Returns the endpoints that are remote for `node`: the other nodes and their tasks.
    pub(crate) fn remote_endpoints(
        &self,
        node: &NodeNetwork,
        tasks: &[(Ipv4Addr, u8)],
    ) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
        let nodes =
            self.nodes.iter().map(|node| (node.spec().overlay.addr(), node.spec().underlay));
        let tasks = tasks.iter().map(|&(task, node)| (task, underlay(node)));
        nodes.chain(tasks).filter(|(_, at)| *at != node.spec().underlay).collect()
    }

    /// Creates a container whose traffic is blocked.
    pub(crate) async fn blocked_container(
        &self,
        node: usize,
        instance: &str,
        address: Ipv4Addr,
    ) -> Container {
        let namespace = NetNs::create().unwrap();
        let container = Container { namespace, instance: instance.to_owned(), address };
        self.nodes[node].ensure_veth(&container.spec(), &container.namespace).await.unwrap();
        container
    }

    /// Creates a container whose traffic is unblocked.
    pub(crate) async fn container(
        &self,
        node: usize,
        instance: &str,
        address: Ipv4Addr,
    ) -> Container {
        let container = self.blocked_container(node, instance, address).await;
        self.nodes[node].unblock_ingress(instance, address).await.unwrap();
        container
    }
}

/// Returns the firewall rules for a lab node that runs these containers.
pub(crate) fn rules(lab: &Lab, containers: &[&Container]) -> FirewallRules {
    FirewallRules {
        local_tasks: containers.iter().map(|container| container.address).collect(),
        instances: containers.iter().map(|one| (one.instance.clone(), one.address)).collect(),
        nodes: lab
            .nodes
            .iter()
            .map(|node| (node.spec().underlay, node.spec().overlay.addr()))
            .collect(),
        ..FirewallRules::default()
    }
}

impl Container {
    pub(crate) fn spec(&self) -> VethSpec<'_> {
        VethSpec { instance: &self.instance, address: self.address, floating_ip: None }
    }

    /// Listens on an ephemeral port inside the container.
    pub(crate) fn listen(&self) -> (TcpListener, SocketAddr) {
        let address = self.address;
        let listener =
            self.namespace.run(move || TcpListener::bind((address, 0)).unwrap()).unwrap();
        let local = listener.local_addr().unwrap();
        (listener, local)
    }

    /// Opens a TCP connection from inside the container.
    pub(crate) fn connect(&self, to: SocketAddr) -> std::io::Result<TcpStream> {
        let stream = self
            .namespace
            .run(move || TcpStream::connect_timeout(&to, Duration::from_secs(5)))
            .unwrap()?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

pub(crate) fn underlay(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 11 + node)
}

pub(crate) fn spec(node: u8) -> NodeSpec {
    NodeSpec {
        overlay: format!("10.88.0.{}/16", 2 + node).parse().unwrap(),
        resolver: Ipv4Addr::new(10, 88, 0, 1),
        services: "10.89.0.0/16".parse().unwrap(),
        underlay: underlay(node),
        vni: 88,
        port: 4789,
        is_encrypted: false,
    }
}

/// Writes `said` to one end of a connection and asserts that the other end receives it.
pub(crate) fn assert_delivers(from: &mut TcpStream, to: &mut TcpStream, data: &[u8]) {
    from.write_all(data).unwrap();
    assert_eq!(read_bytes(to, data.len()), data);
}

/// Reads exactly `length` bytes.
pub(crate) fn read_bytes(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut received = vec![0; length];
    stream.read_exact(&mut received).unwrap();
    received
}

pub(crate) fn v4(address: SocketAddr) -> SocketAddrV4 {
    match address {
        SocketAddr::V4(address) => address,
        SocketAddr::V6(_) => panic!("{address} is not IPv4"),
    }
}

/// Whether a task instance's traffic is blocked, or `None` if it has no veth pair.
pub(crate) async fn is_blocked(node: &NodeNetwork, instance: &str) -> Option<bool> {
    let netlink = dray_network::Netlink::open_in(node.namespace()).unwrap();
    let host_end = netlink.find(&host_end_name(instance)).await.unwrap()?;
    Some(host_end.controller != Some(netlink.get(BRIDGE).await.unwrap().index))
}
