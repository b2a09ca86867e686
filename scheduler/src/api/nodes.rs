//! `NodeService`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dray_api::{Object, summary};
use dray_model::Node;
use dray_model::ids::{NodeName, TaskId};
use dray_model::spec::Labels;
use dray_model::usage::TaskUsage;
use dray_model::validate::{is_label_key, label_violations};
use dray_proto::internal::ConnectionsRequest;
use dray_proto::time::WireTime as _;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::place::{
    ClusterSnapshot, DrainMethod, DrainPlan, TransferEstimate, plan_drain,
};
use dray_scheduler_core::{Change, Op, Refusal, State, conditions, floating_ips};
use imbl::OrdMap;
use tonic::{Request, Response, Status};
use wire::node_service_server::NodeService;

use super::error::{check_violations, invalid, refusal_status, relayed};
use super::kind::{
    Field, Kind, View, created, if_match, reads, render_condition, render_conditions, spelled,
};
use super::migrations::render_blocked;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;
use crate::nodes::usage::{self, UsageDetail, with_metrics};

impl NodeService for Api {
    reads! {
        get_node(GetNodeRequest) -> Node,
        list_nodes(ListNodesRequest) -> ListNodesResponse,
        watch_nodes(WatchNodesRequest) -> WatchNodesResponse in WatchNodesStream,
        wait_node(WaitNodeRequest) = "Ready"
    }

    async fn cordon_node(
        &self,
        request: Request<wire::CordonNodeRequest>,
    ) -> RpcResult<wire::Node> {
        let wire::CordonNodeRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |node| Op::Cordon {
            node,
        })
        .await
    }

    async fn uncordon_node(
        &self,
        request: Request<wire::UncordonNodeRequest>,
    ) -> RpcResult<wire::Node> {
        let wire::UncordonNodeRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |node| Op::Uncordon {
            node,
        })
        .await
    }

    async fn mark_node_off(
        &self,
        request: Request<wire::MarkNodeOffRequest>,
    ) -> RpcResult<wire::Node> {
        let wire::MarkNodeOffRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |node| {
            Op::MarkNodeOff { node }
        })
        .await
    }

    async fn label_node(&self, request: Request<wire::LabelNodeRequest>) -> RpcResult<wire::Node> {
        let wire::LabelNodeRequest { name, set, remove, etag, request_id, validate_only } =
            request.into_inner();
        let named = remove.iter().map(|key| (key.clone(), String::new())).chain(set.clone());
        check_violations(label_violations(&named.collect()))?;

        let set = set.into_iter().map(|(key, value)| (key, Some(value)));
        let changes = remove.into_iter().map(|key| (key, None)).chain(set).collect();
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |node| {
            Op::LabelNode { node, changes }
        })
        .await
    }

    async fn taint_node(&self, request: Request<wire::TaintNodeRequest>) -> RpcResult<wire::Node> {
        let wire::TaintNodeRequest { name, add, remove, etag, request_id, validate_only } =
            request.into_inner();
        if let Some(bad) = add.iter().find(|taint| !is_label_key(taint)) {
            return Err(invalid(
                "add",
                format!(
                    "invalid taint {bad:?}: must be a plain name such as `gpu`, without value or \
                     effect"
                ),
            ));
        }

        let add = add.into_iter().collect();
        let remove = remove.into_iter().collect();
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |node| {
            Op::TaintNode { node, add, remove }
        })
        .await
    }

    async fn delete_node(
        &self,
        request: Request<wire::DeleteNodeRequest>,
    ) -> RpcResult<wire::Node> {
        let wire::DeleteNodeRequest { name, force, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |node| {
            Op::DeleteNode { node, force }
        })
        .await
    }

    async fn drain_node(
        &self,
        request: Request<wire::DrainNodeRequest>,
    ) -> RpcResult<wire::DrainNodeResponse> {
        let wire::DrainNodeRequest { name, etag, request_id, validate_only, deadline } =
            request.into_inner();
        let name = wire::Node::id(&name)?;
        let op = if deadline.is_some() {
            let within = Duration::from_millis(deadline.ms());
            if within < Duration::from_secs(1) {
                return Err(invalid("deadline", "must be at least 1s"));
            }
            Op::DrainWithin { node: name.clone(), within, is_shutdown: false }
        } else {
            Op::Drain { node: name.clone() }
        };
        let op = if_match(wire::Node::change(&name), &etag, op);

        // `write` rehearses the operation on this scheduler's state, which must be up to date.
        self.read_barrier().await?;
        let loads = usage::loads(&self.cluster).await;
        let (state, _) = self.write(op, WriteOptions { request_id, validate_only }).await?;
        // The write only marks the node as draining. The response forecasts what the leader will do
        // with its tasks.
        let DrainPlan { leaving, blocked, fallbacks, transfers } =
            plan_drain(ClusterSnapshot::with_loads(&state, &loads), &name);

        Ok(Response::new(wire::DrainNodeResponse {
            node: self.find(&state, &name),
            migrating: leaving.into_iter().map(String::from).collect(),
            blocked: blocked.into_iter().map(render_blocked).collect(),
            fallbacks: fallbacks.into_iter().map(render_fallback).collect(),
            transfers: transfers.into_iter().map(render_transfer).collect(),
        }))
    }

    async fn list_connections(
        &self,
        request: Request<wire::ListConnectionsRequest>,
    ) -> RpcResult<wire::ListConnectionsResponse> {
        let node = wire::Node::id(&request.get_ref().name)?;
        let state = self.snapshot().await?;
        self.connections(&state, &node, ConnectionsRequest::default()).await.map(Response::new)
    }
}

impl Api {
    /// Asks a node for the external connections that depend on it.
    pub(crate) async fn connections(
        &self,
        state: &State,
        node: &NodeName,
        request: ConnectionsRequest,
    ) -> Result<wire::ListConnectionsResponse, Status> {
        let address = state.require_node(node).map_err(refusal_status)?.info.peer_address;
        let response = self.agents.peer_client(node, address)?.connections(request).await;
        let mut response = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();

        // The agent identifies each task by an IP address. Replace it with the task's name, unless
        // the task is gone.
        let task_addresses = state
            .tasks()
            .values()
            .map(|task| (task.ip, &task.id))
            .chain(floating_ips::holders(state));
        let task_by_address: BTreeMap<_, _> =
            task_addresses.map(|(address, task)| (address.to_string(), task)).collect();

        for connections in &mut response.items {
            if let Some(name) = task_by_address.get(&connections.task) {
                connections.task = name.to_string();
            }
        }

        Ok(response)
    }
}

fn render_transfer(
    (task, (target, estimate)): (TaskId, (NodeName, TransferEstimate)),
) -> wire::DrainTransfer {
    wire::DrainTransfer {
        task: task.into(),
        target: target.into(),
        size_bytes: estimate.bytes,
        duration: dray_proto::time::duration(estimate.duration),
    }
}

fn render_fallback(
    (task, (method, reason)): (TaskId, (DrainMethod, String)),
) -> wire::DrainFallback {
    let method = match method {
        DrainMethod::PostCopy => wire::DrainMethod::Postcopy,
        DrainMethod::Checkpoint => wire::DrainMethod::Checkpoint,
        DrainMethod::Restart | DrainMethod::Stop => wire::DrainMethod::Restart,
        DrainMethod::Late => wire::DrainMethod::Late,
        DrainMethod::MoveVolumes => wire::DrainMethod::MoveVolumes,
        DrainMethod::Finish => wire::DrainMethod::Finish,
    };
    wire::DrainFallback { task: task.into(), method: method.into(), reason }
}

impl Kind for wire::Node {
    const IS_NAMESPACED: bool = false;

    type Id = NodeName;
    type Record = Node;

    const FIELDS: &[Field<Self>] = &[
        ("liveness", |node| spelled!(Liveness, node.liveness)),
        ("cordoned", |node| node.cordoned.to_string()),
    ];

    fn table(state: &State) -> &OrdMap<NodeName, Node> {
        state.nodes()
    }

    fn change(name: &NodeName) -> Change {
        Change::Node(name.clone())
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<NodeName> {
        let changed = changes.iter().filter_map(|change| match change {
            Change::Node(name) => Some(name.clone()),
            _ => None,
        });
        let mut touched: BTreeSet<NodeName> = changed.collect();

        // A change doesn't say which node's reservations a task or migration has left.
        if changes.iter().any(|change| matches!(change, Change::Task(_) | Change::Migration(_))) {
            touched.extend(state.nodes().keys().cloned());
        }

        touched
    }

    fn render(View { state, .. }: &mut View<'_>, node: &Node) -> wire::Node {
        let usage = state.usage(&node.name);
        let mut rendered = wire::Node {
            metadata: created(node.registered_ms),
            liveness: wire::Liveness::from(node.liveness).into(),
            since: from_ms(node.since_ms),
            conditions: render_conditions(conditions::of_node(state, node)),
            silent: node.silent,
            cordoned: node.cordoned,
            draining: node.draining,
            deleting: node.deleting,
            off: node.off,
            disk_pressure: node.disk_pressure,
            taints: node.taints.iter().cloned().collect(),
            tasks: u32::try_from(usage.tasks.len()).unwrap_or(u32::MAX),
            capacity: Some(node.info.capacity.into()),
            reserved: Some(usage.reserved.amounts.into()),
            // `enrich` adds these two, from the metrics.
            used: None,
            contention: None,
            counted_reserved: usage.counted.clone(),
            peer_address: node.info.peer_address.to_string(),
            underlay_ip: node.info.underlay_ip.to_string(),
            overlay_ip: node.overlay_ip.to_string(),
            capabilities: Some(node.info.capabilities.clone().into()),
            summary: None,
        };

        rendered.summary = Some(summary::node::of(&rendered));
        rendered
    }

    fn not_found(node: NodeName) -> Status {
        refusal_status(Refusal::UnknownNode { node })
    }

    fn labels<'a>(_: &'a State, node: &'a Node) -> &'a Labels {
        &node.info.labels
    }

    /// Whether a drain is blocked depends on the other nodes.
    fn is_volatile(_: &State, node: &Node, _: u64) -> bool {
        node.draining
    }

    async fn enrich(api: &Api, nodes: &mut [wire::Node]) {
        let added = with_metrics(&api.cluster, UsageDetail::Totals, |state, metrics, now_ms| {
            for node in nodes {
                let Some(record) = node.name().parse().ok().and_then(|name| state.node(&name))
                else {
                    continue;
                };
                let Some(total) = metrics.total(&record.name, now_ms) else { continue };

                node.contention = render_contention(record, total);
                node.used = Some(wire::ResourceAmounts {
                    cpu_millis: total.cpu_millis,
                    memory_bytes: total.working_set_bytes,
                    ..Default::default()
                });
            }
        });

        added.await;
    }
}

/// Sums up a node's measured usage, if it is close to the node's capacity.
pub(super) fn render_contention(node: &Node, used: TaskUsage) -> Option<wire::StatusSummary> {
    let condition = conditions::of_contention(node, used)?;
    Some(summary::of_condition(render_condition(condition)))
}
