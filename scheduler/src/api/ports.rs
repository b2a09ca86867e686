//! Rejects published ports that are already in use on a node. Nodes are queried at request time, because host
//! listeners are not tracked in the Raft log.

use super::Api;
use super::error::check_violations;
use crate::cluster::try_call;
use dray_model::ids::{NodeName, WorkloadName};
use dray_model::spec::{Protocol, Template};
use dray_model::validate::Violation;
use dray_proto::internal::{ListeningPortsRequest, ListeningPortsResponse};
use futures::future::join_all;
use scheduler_core::State;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Status;

/// Timeout for fetching a node's listening ports.
const LISTENING_PORTS_TIMEOUT: Duration = Duration::from_secs(3);

impl Api {
    /// Rejects a task template that newly publishes a port (like a NodePort) already in use on a node.
    /// Returns a warning if some nodes didn't respond.
    pub(super) async fn check_ports(
        &self,
        state: &State,
        name: &WorkloadName,
        template: &Template,
    ) -> Result<Option<String>, Status> {
        let new = newly_published(state, name, template);
        if new.is_empty() {
            return Ok(None);
        }
        let nodes = ready_nodes(state);
        let responses =
            join_all(nodes.iter().map(|(node, address)| self.listening_ports(node, *address))).await;
        let responses = || nodes.iter().map(|(node, _)| node).zip(&responses);
        let conflict = |(field, protocol, port): (String, Protocol, u16)| {
            let listens = |ports: &ListeningPortsResponse| match protocol {
                Protocol::Tcp => ports.tcp.contains(&port.into()),
                Protocol::Udp => ports.udp.contains(&port.into()),
            };
            let (node, _) = responses().find(|(_, ports)| ports.as_ref().is_some_and(listens))?;
            let problem = format!("port {port} is already in use on {node}; choose another port");
            Some(Violation { field: format!("{field}.publish"), problem })
        };
        let violations: Vec<Violation> = new.into_iter().filter_map(conflict).collect();
        check_violations(violations)?;
        let mut silent = responses().filter(|(_, ports)| ports.is_none()).map(|(node, _)| node);
        Ok(silent.next().map(|node| {
            let count = 1 + silent.count();
            format!("published ports were not checked for conflicts on {count} node(s) that did not respond, including {node}")
        }))
    }

    async fn listening_ports(&self, node: &NodeName, address: SocketAddr) -> Option<ListeningPortsResponse> {
        let mut agent = self.agents.peer_client(node, address).ok()?;
        try_call(LISTENING_PORTS_TIMEOUT, agent.listening_ports(ListeningPortsRequest {})).await
    }
}

/// Returns the ports that `template` publishes and the workload doesn't publish yet, each with its manifest
/// field path.
fn newly_published(state: &State, name: &WorkloadName, template: &Template) -> Vec<(String, Protocol, u16)> {
    let old = || state.workload(name).into_iter().flat_map(|workload| workload.spec.template.ports());
    let new = template
        .port_fields()
        .filter(|(_, new)| !old().any(|old| (old.protocol, old.publish) == (new.protocol, new.publish)));
    new.filter_map(|(field, port)| Some((field, port.protocol, port.publish?))).collect()
}

/// Returns the ready nodes, except hollow nodes (simulated, for scalability tests), which have no kernel and
/// no ports.
fn ready_nodes(state: &State) -> Vec<(NodeName, SocketAddr)> {
    let ready = state.ready_nodes();
    let real = ready.filter(|node| !node.info.capabilities.kernel.is_empty());
    real.map(|node| (node.name.clone(), node.info.peer_address)).collect()
}
