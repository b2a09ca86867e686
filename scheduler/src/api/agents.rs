//! Finds the node agent that runs a task, and forwards that agent's responses to the API client.

use std::net::SocketAddr;
use std::sync::Arc;

use dray_model::ids::{NodeName, TaskId};
use dray_proto::internal::node_container_service_client::NodeContainerServiceClient;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use dray_proto::rpc::{Payload, Streaming};
use dray_scheduler_core::place::waiting::reason;
use dray_scheduler_core::{Refusal, State};
use futures::TryStreamExt;
use futures::future::OptionFuture;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Api;
use super::error::{refusal_status, relayed};
use super::stream::{ResponseStream, prefix_errors_with_node, produce};
use crate::access::caller::Caller;
use crate::access::share::AGENT_CALL_COST;
use crate::cluster::RpcResult;
use crate::nodes::agents::{AGENT_MESSAGE_BYTES_MAX, AgentChannels, peer};

/// A connection to the agent that runs a task.
pub(super) struct AgentConnection {
    pub(super) node: NodeName,
    channel: Channel,
    /// Ends the connection, unless other calls share it.
    close: CancellationToken,
    caller: Option<Arc<Caller>>,
}

impl Api {
    /// Connects to a task's agent for user access (exec, attach, copy, ...), and records an audit
    /// event.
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
        self.open_channel(task, AgentChannels::closable_channel).await
    }

    /// Like [`Api::connect_to_task`], for a call that isn't a stream.
    pub(super) async fn share_connection_to_task(
        &self,
        task: &str,
    ) -> Result<AgentConnection, Status> {
        self.open_channel(task, |agents, node, address, _| agents.channel(node, address)).await
    }

    async fn open_channel(
        &self,
        task: &str,
        open: fn(
            &AgentChannels,
            &NodeName,
            SocketAddr,
            &CancellationToken,
        ) -> Result<Channel, Status>,
    ) -> Result<AgentConnection, Status> {
        self.require_access_to(&format!("task/{task}"))?;
        self.charge(AGENT_CALL_COST).await;

        let (node, address) = self.read(|state| task_node(state, task)).await??;
        let close = CancellationToken::new();
        Ok(AgentConnection {
            channel: open(&self.agents, &node, address, &close)?,
            close,
            node,
            caller: self.caller.clone(),
        })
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

    /// Extracts the message from a node agent's gRPC response, prefixing any error with the node
    /// name.
    pub(super) fn unwrap_response<T>(&self, response: RpcResult<T>) -> Result<T, Status> {
        response.map(Response::into_inner).map_err(|status| relayed(&status, self.node.as_str()))
    }

    /// Forwards a node agent's gRPC response stream to the API client.
    ///
    /// If the caller's access is revoked, the call to the agent is canceled, which kills a command
    /// that it runs. `produce` forwards in a task of its own, so this happens even while the client
    /// doesn't read. The connection ends with a stream that fails or is canceled, even if the agent
    /// doesn't read either.
    pub(super) fn relay<T: Payload>(
        &self,
        response: RpcResult<Streaming<T>>,
    ) -> RpcResult<ResponseStream<T>> {
        let mut responses =
            prefix_errors_with_node(self.unwrap_response(response)?, self.node.to_string());
        let revoked = OptionFuture::from(self.caller.clone().map(Caller::revoked));
        let close_on_drop = self.close.clone().drop_guard();
        Ok(produce(|out| async move {
            let copy = async {
                while let Some(response) = responses.try_next().await? {
                    out.send(response).await?;
                }

                // A task that has closed its half of a forwarded connection may still be reading.
                close_on_drop.disarm();
                Ok(())
            };

            // Cancel safe: the call ends with either arm.
            tokio::select! {
                ended = copy => ended,
                Some(status) = revoked => Err(status),
            }
        }))
    }
}

/// Returns the node that runs a task, and the address of that node's agent.
pub(super) fn task_node(state: &State, task: &str) -> Result<(NodeName, SocketAddr), Status> {
    let task = super::error::parse_field(task, "task")?;
    let found = state.require_task(&task).map_err(refusal_status)?;
    let not_placed = || refusal_status(Refusal::NotPlaced { task, why: reason(state, found) });
    let node =
        state.require_node(found.node.as_ref().ok_or_else(not_placed)?).map_err(refusal_status)?;
    Ok((node.name.clone(), node.info.peer_address))
}
