//! Refuses to publish a port that is in use on a node. Nodes are queried at request time, because
//! host listeners are not tracked in the Raft log.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::spec::Protocol;
use dray_model::validate::Violation;
use dray_model::{Node, NodeName, WorkloadName};
use dray_proto::internal::{ListeningPortsRequest, ListeningPortsResponse};
use dray_scheduler_core::{Change, Refusal, State};
use futures::future::join_all;

use super::Api;
use crate::cluster::try_call;

/// Timeout for fetching a node's listening ports. Well below the ten seconds after which a client
/// tries another scheduler.
const LISTENING_PORTS_TIMEOUT: Duration = Duration::from_secs(3);

/// A port that a workload publishes after a change, and didn't before.
struct NewPort<'a> {
    workload: &'a WorkloadName,
    /// The field of the manifest that names the port.
    field: String,
    protocol: Protocol,
    port: u16,
}

/// What the nodes have said about their ports.
#[derive(Default)]
struct HostPorts<'a> {
    used: BTreeMap<(Protocol, u32), &'a NodeName>,
    /// A node that hasn't answered.
    silent: Option<&'a NodeName>,
}

impl Api {
    /// Returns a refusal for each changed workload that newly publishes a port which isn't known to
    /// be free.
    pub(super) async fn check_ports<'a>(
        &self,
        before: &State,
        after: &State,
        changes: &'a [Change],
    ) -> BTreeMap<&'a WorkloadName, Refusal> {
        let mut added = Vec::new();
        for change in changes {
            if let Change::Workload(name) = change
                && let Some(new) = after.workload(name)
            {
                let old = before.workload(name).map(|old| &old.spec.template);
                for (field, (protocol, port)) in new.spec.template.newly_published(old) {
                    added.push(NewPort { workload: name, field, protocol, port });
                }
            }
        }
        if added.is_empty() {
            return BTreeMap::new();
        }

        let hosts = self.host_ports(before).await;
        let mut violations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for NewPort { workload, field, protocol, port } in added {
            if let Some(problem) = hosts.problem(protocol, port) {
                violations.entry(workload).or_default().push(Violation { field, problem });
            }
        }

        violations
            .into_iter()
            .map(|(name, violations)| (name, Refusal::Invalid { violations }))
            .collect()
    }

    async fn host_ports<'a>(&self, state: &'a State) -> HostPorts<'a> {
        // Hollow nodes, which are simulated for scalability tests, have no kernel and no ports.
        let nodes: Vec<&Node> =
            state.ready_nodes().filter(|node| !node.info.capabilities.kernel.is_empty()).collect();
        let calls: Vec<_> = nodes.iter().map(|node| self.listening_ports(node)).collect();

        let mut hosts = HostPorts::default();
        for (response, node) in join_all(calls).await.into_iter().zip(nodes).rev() {
            let Some(ListeningPortsResponse { tcp, udp }) = response else {
                hosts.silent = Some(&node.name);
                continue;
            };
            hosts.used.extend(tcp.into_iter().map(|port| ((Protocol::Tcp, port), &node.name)));
            hosts.used.extend(udp.into_iter().map(|port| ((Protocol::Udp, port), &node.name)));
        }
        hosts
    }

    async fn listening_ports(&self, node: &Node) -> Option<ListeningPortsResponse> {
        let mut agent = self.agents.peer_client(&node.name, node.info.peer_address).ok()?;
        try_call(LISTENING_PORTS_TIMEOUT, agent.listening_ports(ListeningPortsRequest {})).await
    }
}

impl HostPorts<'_> {
    fn problem(&self, protocol: Protocol, port: u16) -> Option<String> {
        if let Some(node) = self.used.get(&(protocol, port.into())) {
            return Some(format!(
                "port {port} is already in use on {node}, or among its `reserved_ports`; choose \
                 another port"
            ));
        }

        let node = self.silent?;
        Some(format!(
            "can't check that port {port} is free, because {node} doesn't respond; retry once it \
             is ready or lost"
        ))
    }
}
