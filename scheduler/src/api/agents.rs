//! Finds the node agent that runs a task, and forwards that agent's responses to the API client.

use super::Api;
use super::error::{refusal_status, relayed};
use super::stream::{ResponseStream, relay};
use crate::agents::{AGENT_MESSAGE_BYTES_MAX, peer};
use crate::cluster::RpcResult;
use dray_model::ids::{NodeName, TaskId};
use dray_proto::internal::node_container_service_client::NodeContainerServiceClient;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use scheduler_core::place::waiting::reason;
use scheduler_core::{Refusal, State};
use std::net::SocketAddr;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// A connection to the agent that runs a task.
pub(super) struct AgentConnection {
    pub(super) node: NodeName,
    channel: Channel,
}

impl Api {
    /// Connects to a task's agent for user access (exec, attach, copy, ...), and records an audit event.
    pub(super) async fn connect_audited(
        &self,
        task: &str,
        reason: &str,
        message: String,
    ) -> Result<AgentConnection, Status> {
        let connection = self.connect_to_task(task).await?;
        let task: TaskId = super::error::parse_field(task, "task")?;
        self.audit_access(format!("task/{task}"), reason, message).await?;
        Ok(connection)
    }

    pub(super) async fn connect_to_task(&self, task: &str) -> Result<AgentConnection, Status> {
        let (node, address) = self.read(|state| task_node(state, task)).await??;
        Ok(AgentConnection { channel: self.agents.channel(&node, address)?, node })
    }
}

impl AgentConnection {
    pub(super) fn peer(&self) -> PeerServiceClient<Channel> {
        peer(self.channel.clone())
    }

    pub(super) fn containers(&self) -> NodeContainerServiceClient<Channel> {
        NodeContainerServiceClient::new(self.channel.clone())
            .max_decoding_message_size(AGENT_MESSAGE_BYTES_MAX)
    }

    /// Extracts the message from a node agent's gRPC response, prefixing any error with the node name.
    pub(super) fn unwrap_response<T>(&self, response: RpcResult<T>) -> Result<T, Status> {
        response.map(Response::into_inner).map_err(|status| relayed(&status, self.node.as_str()))
    }

    /// Forwards a node agent's gRPC response stream to the API client.
    pub(super) fn relay<T: Send + 'static>(
        &self,
        response: RpcResult<Streaming<T>>,
    ) -> RpcResult<ResponseStream<T>> {
        Ok(Response::new(relay(self.unwrap_response(response)?, self.node.to_string())))
    }
}

/// Returns the node that runs a task, and the address of that node's agent.
pub(super) fn task_node(state: &State, task: &str) -> Result<(NodeName, SocketAddr), Status> {
    let task = super::error::parse_field(task, "task")?;
    let found = state.require_task(&task).map_err(refusal_status)?;
    let not_placed = || refusal_status(Refusal::NotPlaced { task, why: reason(state, found) });
    let node = state.require_node(found.node.as_ref().ok_or_else(not_placed)?).map_err(refusal_status)?;
    Ok((node.name.clone(), node.info.peer_address))
}
