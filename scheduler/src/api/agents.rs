//! Finds the agent that runs a task, and relays that agent's responses.

use super::Api;
use super::error::{of_refusal, relayed};
use super::stream::{Boxed, relay};
use crate::agents::{MESSAGE_MAX, peer};
use dray_model::ids::{NodeName, TaskId};
use dray_proto::v1::containers_client::ContainersClient;
use dray_proto::v1::peer_client::PeerClient;
use scheduler_core::place::waiting::reason;
use scheduler_core::{Refusal, State};
use std::net::SocketAddr;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// A connection to the agent that runs a task.
pub(super) struct Line {
    pub(super) node: NodeName,
    channel: Channel,
}

impl Api {
    /// Connects to a task's agent for user access (exec, attach, copy, ...), and records an audit event.
    pub(super) async fn enter(&self, task: &str, reason: &str, message: String) -> Result<Line, Status> {
        let line = self.line_to(task).await?;
        let task: TaskId = super::error::parsed(task, "task")?;
        self.note_access(format!("task/{task}"), reason, message).await?;
        Ok(line)
    }

    pub(super) async fn line_to(&self, task: &str) -> Result<Line, Status> {
        let (node, address) = self.read(|state| owner(state, task)).await??;
        Ok(Line { channel: self.agents.channel(&node, address)?, node })
    }
}

impl Line {
    pub(super) fn peer(&self) -> PeerClient<Channel> {
        peer(self.channel.clone())
    }

    pub(super) fn containers(&self) -> ContainersClient<Channel> {
        ContainersClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Unwraps the agent's response, prefixing any error with the node name.
    pub(super) fn answer<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, Status> {
        answer.map(Response::into_inner).map_err(|status| relayed(&status, self.node.as_str()))
    }

    /// Relays the agent's response stream to the API client.
    pub(super) fn relay<T: Send + 'static>(
        &self,
        answer: Result<Response<Streaming<T>>, Status>,
    ) -> Result<Response<Boxed<T>>, Status> {
        Ok(Response::new(relay(self.answer(answer)?, self.node.to_string())))
    }
}

/// Returns the node that runs a task, and the address of that node's agent.
pub(super) fn owner(state: &State, task: &str) -> Result<(NodeName, SocketAddr), Status> {
    let task = super::error::parsed(task, "task")?;
    let found = state.task(&task).ok_or_else(|| of_refusal(Refusal::UnknownTask { task: task.clone() }))?;
    let node = found
        .node
        .as_ref()
        .ok_or_else(|| of_refusal(Refusal::NotPlaced { task: task.clone(), why: reason(state, found) }))?;
    let known = state.node(node).ok_or_else(|| of_refusal(Refusal::UnknownNode { node: node.clone() }))?;
    Ok((node.clone(), known.about.peer_address))
}
