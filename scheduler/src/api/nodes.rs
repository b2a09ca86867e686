//! The `Nodes` gRPC service.

use super::error::{check_violations, invalid, parse_field, refusal_status, relayed};
use super::migrations::render_blocked;
use super::stream::ResponseStream;
use super::watch::WatchSource;
use super::{Api, WriteOptions, concurrently_deleted};
use crate::cluster::RpcResult;
use crate::usage::{self, UsageDetail, with_metrics};
use dray_model::Node;
use dray_model::ids::NodeName;
use dray_model::selector::Selector;
use dray_model::spec::Labels;
use dray_model::validate::{is_label_key, label_violations};
use dray_proto::v1 as wire;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::place::{ClusterSnapshot, DrainPlan, plan_drain};
use scheduler_core::{Change, Op, Refusal, State};
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Request, Response};
use wire::nodes_server::Nodes;
use wire::watch_response::Object;

#[tonic::async_trait]
impl Nodes for Api {
    type WatchStream = ResponseStream<wire::WatchResponse>;

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Node> {
        let node = parse_field(&request.into_inner().name, "name")?;
        let found = self.read(|state| node_named(state, &node)).await?;
        let mut found = found.ok_or_else(|| refusal_status(Refusal::UnknownNode { node }))?;
        self.add_usage(std::slice::from_mut(&mut found)).await;
        Ok(Response::new(found))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListNodesResponse> {
        let selector = parse_field::<Selector>(&request.get_ref().label_selector, "label_selector")?;
        let list = self.read_list(request.get_ref(), |state| {
            let selected = state.nodes().values().filter(|node| selector.selects(&node.info.labels));
            let nodes = selected.map(|node| render_node(state, node)).collect();
            wire::ListNodesResponse { nodes, index: state.applied() }
        });
        let mut list = list.await?;
        if !request.get_ref().last_known {
            self.add_usage(&mut list.nodes).await;
        }
        Ok(Response::new(list))
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        self.watch_objects(WatchedNodes, request.into_inner()).await
    }

    async fn cordon(&self, request: Request<wire::NodeRequest>) -> RpcResult<wire::Node> {
        self.write_node(request.into_inner(), |node| Op::Cordon { node }).await
    }

    async fn uncordon(&self, request: Request<wire::NodeRequest>) -> RpcResult<wire::Node> {
        self.write_node(request.into_inner(), |node| Op::Uncordon { node }).await
    }

    async fn label(&self, request: Request<wire::LabelNodeRequest>) -> RpcResult<wire::Node> {
        let wire::LabelNodeRequest { node, set, remove } = request.into_inner();
        let named = remove.iter().map(|key| (key.clone(), String::new())).chain(set.clone());
        check_violations(label_violations(&named.collect()))?;
        let set = set.into_iter().map(|(key, value)| (key, Some(value)));
        let changes = remove.into_iter().map(|key| (key, None)).chain(set).collect();
        self.write_node(node.unwrap_or_default(), |node| Op::LabelNode { node, changes }).await
    }

    async fn taint(&self, request: Request<wire::TaintNodeRequest>) -> RpcResult<wire::Node> {
        let wire::TaintNodeRequest { node, add, remove } = request.into_inner();
        if let Some(bad) = add.iter().find(|taint| !is_label_key(taint)) {
            return Err(invalid(
                "taints",
                format!("invalid taint {bad:?}: must be a plain name such as `gpu`, without value or effect"),
            ));
        }
        let (add, remove) = (add.into_iter().collect(), remove.into_iter().collect());
        self.write_node(node.unwrap_or_default(), |node| Op::TaintNode { node, add, remove }).await
    }

    async fn delete(&self, request: Request<wire::DeleteNodeRequest>) -> RpcResult<wire::Node> {
        let wire::DeleteNodeRequest { name, force, request_id, validate_only } = request.into_inner();
        let node: NodeName = parse_field(&name, "name")?;
        let options = WriteOptions { request_id, validate_only };
        // Read the node first: the write may remove it immediately.
        let before = self.read(|state| node_named(state, &node)).await?;
        let after = |state: &State, _| node_named(state, &node);
        let after = self.write(Op::DeleteNode { node: node.clone(), force }, options, after).await?;
        // On a retried request, the node is already deleted.
        Ok(Response::new(after.or(before).unwrap_or_else(|| wire::Node { name, ..Default::default() })))
    }

    async fn drain(&self, request: Request<wire::NodeRequest>) -> RpcResult<wire::DrainResponse> {
        let request = request.into_inner();
        let name: NodeName = parse_field(&request.name, "name")?;
        let op = Op::Drain { node: name.clone() };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        self.cluster.read_barrier().await?;
        let loads = usage::loads(&self.cluster).await;
        let drain = self.write(op, options, |state, _| {
            let DrainPlan { leaving, blocked } =
                plan_drain(ClusterSnapshot::with_loads(state, &loads), &name);
            wire::DrainResponse {
                node: node_named(state, &name),
                migrating: leaving.into_iter().map(String::from).collect(),
                blocked: blocked.into_iter().map(render_blocked).collect(),
            }
        });
        Ok(Response::new(drain.await?))
    }

    async fn connections(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::ConnectionsResponse> {
        let node: NodeName = parse_field(&request.into_inner().name, "name")?;
        let address = self.read(|state| state.node(&node).map(|found| found.info.peer_address)).await?;
        let address = address.ok_or_else(|| refusal_status(Refusal::UnknownNode { node: node.clone() }))?;
        let response =
            self.agents.peer_client(&node, address)?.connections(wire::ConnectionsRequest {}).await;
        let mut response = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        let names = self.read(|state| {
            let tasks = state.tasks().values();
            tasks.map(|task| (task.ip.to_string(), task.id.to_string())).collect::<BTreeMap<_, _>>()
        });
        let names = names.await?;
        for task in &mut response.tasks {
            if let Some(name) = names.get(&task.task) {
                task.task.clone_from(name);
            }
        }
        Ok(Response::new(response))
    }
}

impl Api {
    async fn add_usage(&self, nodes: &mut [wire::Node]) {
        let added = with_metrics(&self.cluster, UsageDetail::Totals, |_, metrics, now_ms| {
            for node in nodes {
                let total = node.name.parse().ok().and_then(|name| metrics.total(&name, now_ms));
                node.measured = total.map(|total| wire::Quantities {
                    cpu_millis: Some(total.cpu_millis),
                    memory_bytes: Some(total.working_set_bytes),
                    ..Default::default()
                });
            }
        });
        added.await;
    }

    async fn write_node(
        &self,
        request: wire::NodeRequest,
        op: impl FnOnce(NodeName) -> Op,
    ) -> RpcResult<wire::Node> {
        let name: NodeName = parse_field(&request.name, "name")?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let node = self.write(op(name.clone()), options, |state, _| node_named(state, &name)).await?;
        Ok(Response::new(node.ok_or_else(|| concurrently_deleted(name.as_str()))?))
    }
}

/// Supplies nodes to the API's watch streams, including the resources that tasks and migrations reserve on
/// them.
struct WatchedNodes;

impl WatchSource for WatchedNodes {
    type Id = NodeName;

    fn all(&self, state: &State) -> Vec<NodeName> {
        state.nodes().keys().cloned().collect()
    }

    fn affected(&self, state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<NodeName> {
        let changed = changes.iter().filter_map(|change| match change {
            Change::Node(name) => Some(name.clone()),
            _ => None,
        });
        let mut touched: BTreeSet<NodeName> = changed.collect();
        if changes.iter().any(|change| matches!(change, Change::Task(_) | Change::Migration(_))) {
            touched.extend(self.all(state));
        }
        touched
    }

    fn find(&self, state: &State, name: &NodeName, _: &mut PendingReasons<'_>) -> Option<(Object, Labels)> {
        let found = state.node(name)?;
        Some((Object::Node(render_node(state, found)), found.info.labels.clone()))
    }

    fn tombstone(&self, name: &NodeName) -> Object {
        Object::Node(wire::Node { name: name.to_string(), ..Default::default() })
    }
}

/// Converts a node to its API message, adding its reserved resources and task count.
pub(super) fn render_node(state: &State, node: &Node) -> wire::Node {
    let usage = state.usage(&node.name);
    wire::Node {
        used: Some(usage.reserved.amounts.into()),
        counted_reserved: usage.counted.clone(),
        tasks: u32::try_from(usage.tasks.len()).unwrap_or(u32::MAX),
        ..node.clone().into()
    }
}

/// Looks up a node by name and converts it to its API message.
pub(super) fn node_named(state: &State, name: &NodeName) -> Option<wire::Node> {
    state.node(name).map(|found| render_node(state, found))
}
