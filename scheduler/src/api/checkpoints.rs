//! The `Checkpoints` gRPC service. Checkpoint files are streamed to and from one node in chunks, with
//! backpressure.

use super::error::{invalid, missing, no_node, parse_field, parse_optional, refusal_status, relayed};
use super::images::receiver;
use super::stream::{ResponseStream, forward_until_error, relay};
use super::tasks::task_named;
use super::watch::WatchSource;
use super::{Api, WriteOptions, concurrently_deleted};
use crate::cluster::RpcResult;
use dray_model::checkpoint::{CheckpointOrigin, CheckpointSubject};
use dray_model::ids::{CheckpointName, NodeName, WorkloadName};
use dray_model::selector::Selector;
use dray_model::spec::Labels;
use dray_proto::v1 as wire;
use scheduler_core::checkpoints::{chain, restorable};
use scheduler_core::command::{CheckpointRequest, ImportedCheckpoint};
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::{Change, Op, Refusal, Reply, State};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tonic::{Request, Response, Status, Streaming};
use wire::checkpoints_server::Checkpoints;
use wire::import_checkpoint_request::Message;
use wire::watch_response::Object;

/// Maximum size of an imported checkpoint file.
const IMPORT_BYTES_MAX: u64 = 1 << 40;

#[tonic::async_trait]
impl Checkpoints for Api {
    type WatchStream = ResponseStream<wire::WatchResponse>;
    type ExportStream = ResponseStream<wire::CheckpointChunk>;

    async fn create(&self, request: Request<wire::CreateCheckpointRequest>) -> RpcResult<wire::Checkpoint> {
        let request = request.into_inner();
        let op = Op::CreateCheckpoint(CheckpointRequest {
            task: parse_field(&request.task, "task")?,
            name: parse_optional(&request.name, "name")?,
            leave_running: request.leave_running,
            base: parse_optional(&request.base, "base")?,
            origin: CheckpointOrigin::User,
        });
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let created = self.write(op, options, created).await?;
        Ok(Response::new(created.ok_or_else(|| concurrently_deleted("the checkpoint"))?))
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Checkpoint> {
        let name = parse_field(&request.into_inner().name, "name")?;
        let found = self.read(|state| checkpoint_named(state, &name)).await?;
        Ok(Response::new(found.ok_or_else(|| refusal_status(Refusal::UnknownCheckpoint { name }))?))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListCheckpointsResponse> {
        let selector = parse_field::<Selector>(&request.get_ref().label_selector, "label_selector")?;
        let list = self.read_list(request.get_ref(), |state| {
            let shown = state.checkpoints().values().filter(|c| !c.deleted);
            let selected = shown.filter(|c| selector.selects(&c.subject.labels));
            let checkpoints = selected.map(|checkpoint| checkpoint.clone().into()).collect();
            wire::ListCheckpointsResponse { checkpoints, index: state.applied() }
        });
        Ok(Response::new(list.await?))
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        self.watch_objects(WatchedCheckpoints, request.into_inner()).await
    }

    async fn delete(&self, request: Request<wire::DeleteCheckpointRequest>) -> RpcResult<wire::Checkpoint> {
        let request = request.into_inner();
        let name: CheckpointName = parse_field(&request.name, "name")?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        // Read the checkpoint first: it can't be read after the deletion.
        let before = self.read(|state| checkpoint_named(state, &name)).await?;
        self.write(Op::DeleteCheckpoint { name: name.clone() }, options, |_, _| ()).await?;
        // On a retried request, the checkpoint is already deleted.
        let gone = || wire::Checkpoint { name: name.into(), ..Default::default() };
        Ok(Response::new(before.unwrap_or_else(gone)))
    }

    async fn restore(&self, request: Request<wire::RestoreCheckpointRequest>) -> RpcResult<wire::Task> {
        let request = request.into_inner();
        let as_workload: Option<WorkloadName> = parse_optional(&request.as_workload, "as_workload")?;
        let op = Op::RestoreCheckpoint { name: parse_field(&request.name, "name")?, as_workload };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let restored = self.write(op, options, restored).await?;
        Ok(Response::new(restored.ok_or_else(|| concurrently_deleted("the task"))?))
    }

    async fn export(&self, request: Request<wire::GetRequest>) -> RpcResult<Self::ExportStream> {
        let name: CheckpointName = parse_field(&request.into_inner().name, "name")?;
        let (node, address, digest) =
            self.read(|state| export_source(state, &name)).await?.map_err(refusal_status)?;
        self.audit_access(format!("checkpoint/{name}"), "Export", format!("from {node}")).await?;
        let request = wire::FetchCheckpointRequest { name: name.into(), digest };
        let response = self.agents.peer_client(&node, address)?.export_checkpoint(request).await;
        let chunks = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(Response::new(relay(chunks, node.to_string())))
    }

    async fn import(
        &self,
        request: Request<Streaming<wire::ImportCheckpointRequest>>,
    ) -> RpcResult<wire::Checkpoint> {
        let mut file = request.into_inner();
        let first = file.message().await?.ok_or_else(|| missing("name"))?;
        let Some(Message::Name(name)) = &first.message else { return Err(missing("name")) };
        let name: CheckpointName = parse_field(name, "name")?;
        let (node, address) = self.read(|state| import_target(state, &name)).await??;
        let (messages, broken) = forward_until_error(first, file, size_limit());
        let response = self.agents.peer_client(&node, address)?.import_checkpoint(messages).await;
        let imported = broken.finish(response, &node)?;
        self.announce_checkpoint(node, name, imported).await.map(Response::new)
    }
}

impl Api {
    /// Records in the Raft log that `node` holds a checkpoint that a user imported.
    async fn announce_checkpoint(
        &self,
        node: NodeName,
        name: CheckpointName,
        imported: wire::ImportCheckpointResponse,
    ) -> Result<wire::Checkpoint, Status> {
        let incomplete = |field| invalid(field, format!("is missing in the response from {node}"));
        let subject: CheckpointSubject = imported.subject.ok_or_else(|| incomplete("subject"))?.try_into()?;
        let op = Op::ImportCheckpoint(ImportedCheckpoint {
            name,
            subject: Box::new(subject),
            file: imported.file.ok_or_else(|| incomplete("file"))?.into(),
            stats: imported.stats.unwrap_or_default().into(),
            needs: Box::new(imported.capabilities.unwrap_or_default().into()),
            node,
        });
        let options = WriteOptions { request_id: String::new(), validate_only: false };
        self.write(op, options, created).await?.ok_or_else(|| concurrently_deleted("the checkpoint"))
    }
}

/// Supplies checkpoints to the API's watch streams.
struct WatchedCheckpoints;

impl WatchSource for WatchedCheckpoints {
    type Id = CheckpointName;

    fn all(&self, state: &State) -> Vec<CheckpointName> {
        state.checkpoints().keys().cloned().collect()
    }

    fn affected(&self, _: &State, changes: &BTreeSet<&Change>) -> BTreeSet<CheckpointName> {
        let touched = changes.iter().filter_map(|change| match change {
            Change::Checkpoint(name) => Some(name.clone()),
            _ => None,
        });
        touched.collect()
    }

    fn find(
        &self,
        state: &State,
        name: &CheckpointName,
        _: &mut PendingReasons<'_>,
    ) -> Option<(Object, Labels)> {
        let found = checkpoint_named(state, name)?;
        let labels = found.subject.as_ref().map(|subject| subject.labels.clone()).unwrap_or_default();
        Some((Object::Checkpoint(found), labels))
    }

    fn tombstone(&self, name: &CheckpointName) -> Object {
        Object::Checkpoint(wire::Checkpoint { name: name.to_string(), ..Default::default() })
    }
}

/// Returns the checkpoint that a Raft command created, as named in the command's `reply`.
fn created(state: &State, reply: Reply) -> Option<wire::Checkpoint> {
    let Reply::Checkpoint { name } = reply else { return None };
    checkpoint_named(state, &name)
}

/// Returns the task that is being restored from a checkpoint.
fn restored(state: &State, reply: Reply) -> Option<wire::Task> {
    let Reply::Task { task } = reply else { return None };
    task_named(state, &task)
}

/// Chooses the node to export a checkpoint from. Prefers a ready node that has the checkpoint and all earlier
/// ones that it builds on, then one that has the checkpoint's file and can fetch the rest.
fn export_source(state: &State, name: &CheckpointName) -> Result<(NodeName, SocketAddr, String), Refusal> {
    let checkpoint = restorable(state, name)?;
    let ready = checkpoint.holders.iter().filter_map(|name| state.node(name));
    let ready = ready.filter(|node| node.is_ready());
    let lacks = |node: &NodeName| chain(state, checkpoint).filter(|one| !one.holders.contains(node)).count();
    let nobody = || Refusal::CheckpointUnavailable {
        name: name.clone(),
        nodes: "the last node with the file just became unavailable".into(),
    };
    let node = ready.min_by_key(|node| lacks(&node.name)).ok_or_else(nobody)?;
    let digest = checkpoint.file.as_ref().map(|file| file.digest.clone()).unwrap_or_default();
    Ok((node.name.clone(), node.info.peer_address, digest))
}

/// Chooses the node that receives an imported checkpoint. Fails if the name already exists.
fn import_target(state: &State, name: &CheckpointName) -> Result<(NodeName, SocketAddr), Status> {
    if state.checkpoint(name).is_some() {
        return Err(refusal_status(Refusal::CheckpointExists { name: name.clone() }));
    }
    receiver(state).ok_or_else(|| no_node("no node is ready to import the checkpoint; start a node agent"))
}

/// Returns a check for each message of a checkpoint upload, which fails once the total size exceeds
/// `IMPORT_BYTES_MAX`.
fn size_limit() -> impl FnMut(&wire::ImportCheckpointRequest) -> Result<(), Status> + Send {
    let mut total = 0_u64;
    move |message| {
        if let Some(Message::Chunk(chunk)) = &message.message {
            total = total.saturating_add(chunk.len() as u64);
        }
        if total > IMPORT_BYTES_MAX {
            return Err(invalid("chunk", format!("checkpoint file exceeds {IMPORT_BYTES_MAX} bytes")));
        }
        Ok(())
    }
}

/// Looks up a checkpoint by name, ignoring checkpoints marked as deleted.
pub(super) fn checkpoint_named(state: &State, name: &CheckpointName) -> Option<wire::Checkpoint> {
    let shown = state.checkpoint(name).filter(|checkpoint| !checkpoint.deleted);
    shown.map(|checkpoint| checkpoint.clone().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_name_must_be_empty_or_valid() {
        assert_eq!(parse_optional::<CheckpointName>("", "name").unwrap(), None);
        assert!(parse_optional::<CheckpointName>("redis-0-7", "name").unwrap().is_some());
        assert!(parse_optional::<CheckpointName>("../x", "name").is_err());
    }
}
