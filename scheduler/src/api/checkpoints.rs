//! `CheckpointService`. Checkpoint files are streamed to and from one node in chunks, with
//! backpressure.

mod keys;

use std::net::SocketAddr;

use dray_model::Node;
use dray_model::checkpoint::{Checkpoint, CheckpointOrigin};
use dray_model::ids::{CheckpointName, NodeName};
use dray_model::spec::Labels;
use dray_proto::CHECKPOINT_KEY_HEADER;
use dray_proto::internal::FetchCheckpointRequest;
use dray_proto::messages::StoredCheckpoint;
use dray_proto::rpc::Streaming;
use dray_proto::v1 as wire;
use dray_scheduler_core::checkpoints::{chain, choose_key, restorable};
use dray_scheduler_core::command::{CheckpointRequest, ImportedCheckpoint};
use dray_scheduler_core::{Change, Op, Refusal, Reply, State, conditions};
use imbl::OrdMap;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use wire::checkpoint_service_server::CheckpointService;
use wire::import_checkpoint_request::Message;

use super::error::{
    invalid, missing, no_node, parse_field, parse_optional, refusal_status, relayed,
};
use super::images::best_receiver;
use super::kind::{
    Field, Kind, View, created, if_match, own_changes, reads, render_conditions, spelled, text,
};
use super::stream::{ResponseStream, forward_until_error, prefix_errors_with_node};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Maximum size of an imported checkpoint file. The same as the agent's limit, which only ends an
/// endless upload.
const IMPORT_BYTES_MAX: u64 = 1 << 40;

/// Why a copy of a task needs consent.
const SHARED_RANDOM_STATE: &str = "a copy gets the state of the original's random number \
    generators, so both may generate the same keys, tokens and IDs; start the workload from its \
    manifest instead, or accept that with --allow-shared-random-state (`allow_shared_random_state` \
    in the API)";

impl CheckpointService for Api {
    type ExportCheckpointStream = ResponseStream<wire::Chunk>;

    reads! {
        get_checkpoint(GetCheckpointRequest) -> Checkpoint,
        list_checkpoints(ListCheckpointsRequest) -> ListCheckpointsResponse,
        watch_checkpoints(WatchCheckpointsRequest)
            -> WatchCheckpointsResponse in WatchCheckpointsStream,
        wait_checkpoint(WaitCheckpointRequest) = "Ready"
    }

    async fn create_checkpoint(
        &self,
        request: Request<wire::CreateCheckpointRequest>,
    ) -> RpcResult<wire::Checkpoint> {
        let request = request.into_inner();
        let op = Op::CreateCheckpoint(CheckpointRequest {
            task: parse_field(&request.task, "task")?,
            name: parse_optional(&request.name, "name")?,
            leave_running: request.leave_running,
            base: parse_optional(&request.base, "base")?,
            origin: CheckpointOrigin::User,
        });

        let options =
            WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        self.add_checkpoint(op, options).await
    }

    async fn delete_checkpoint(
        &self,
        request: Request<wire::DeleteCheckpointRequest>,
    ) -> RpcResult<wire::Checkpoint> {
        let wire::DeleteCheckpointRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |name| {
            Op::DeleteCheckpoint { name }
        })
        .await
    }

    async fn restore_checkpoint(
        &self,
        request: Request<wire::RestoreCheckpointRequest>,
    ) -> RpcResult<wire::Task> {
        let wire::RestoreCheckpointRequest {
            name,
            as_workload,
            allow_file_renumbering,
            allow_shared_random_state,
            etag,
            request_id,
            validate_only,
        } = request.into_inner();
        let name = wire::Checkpoint::id(&name)?;

        let as_workload = parse_optional(&as_workload, "as_workload")?;
        if as_workload.is_some() && !allow_shared_random_state {
            return Err(invalid("as_workload", SHARED_RANDOM_STATE));
        }

        let op = if_match(
            wire::Checkpoint::change(&name),
            &etag,
            Op::RestoreCheckpoint { name: name.clone(), as_workload, allow_file_renumbering },
        );
        match self.write(op, WriteOptions { request_id, validate_only }).await? {
            (state, Reply::Task { task }) => self.written(&state, &task).map(Response::new),
            _ => Err(Status::internal("no task was restored")),
        }
    }

    async fn export_checkpoint(
        &self,
        request: Request<wire::ExportCheckpointRequest>,
    ) -> RpcResult<Self::ExportCheckpointStream> {
        let name: CheckpointName = parse_field(&request.into_inner().name, "name")?;
        self.require_access_to(&format!("checkpoint/{name}"))?;
        let state = self.snapshot().await?;
        let checkpoint = restorable(&state, &name).map_err(refusal_status)?;
        let (node, address, digest) = export_source(&state, checkpoint).map_err(refusal_status)?;
        let keys = Some(self.chain_keys(&state, checkpoint)?);
        drop(state);
        self.audit_access(format!("checkpoint/{name}"), "Export", format!("from {node}")).await?;

        let request = FetchCheckpointRequest { name: name.into(), digest, keys };
        let response = self.agents.stream_client(&node, address)?.export_checkpoint(request).await;
        let chunks = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(Response::new(prefix_errors_with_node(chunks, node.to_string())))
    }

    async fn import_checkpoint(
        &self,
        request: Request<Streaming<wire::ImportCheckpointRequest>>,
    ) -> RpcResult<wire::Checkpoint> {
        let mut file = request.into_inner();
        let first = file.message().await?.unwrap_or_default();
        let Some(Message::Start(start)) = &first.message else { return Err(missing("start")) };

        let name: CheckpointName = parse_field(&start.name, "name")?;
        self.authorize(&[format!("checkpoint/{name}")], "").await?;
        let (target, key_id) =
            self.read(|state| (import_target(state, &name), choose_key(state))).await?;
        let (node, address) = target?;

        let (messages, broken) = forward_until_error(first, file, size_limit());
        let mut upload = Request::new(messages);
        if let Some(id) = key_id {
            let key = keys::derive_key(&self.cluster.vault().key(), &name, id)?;
            let mut header = MetadataValue::from_bytes(&key);
            header.set_sensitive(true);
            upload.metadata_mut().insert_bin(CHECKPOINT_KEY_HEADER, header);
        }

        let response = self.agents.upload_client(&node, address)?.import_checkpoint(upload).await;
        let mut imported = broken.finish(response, &node)?;
        imported.subject.key = key_id;
        self.announce_checkpoint(node, name, imported).await
    }
}

impl Api {
    /// Records in the Raft log that `node` holds a checkpoint that a user imported.
    async fn announce_checkpoint(
        &self,
        node: NodeName,
        name: CheckpointName,
        imported: StoredCheckpoint,
    ) -> RpcResult<wire::Checkpoint> {
        let op = Op::ImportCheckpoint(ImportedCheckpoint {
            name,
            subject: Box::new(imported.subject),
            file: imported.file,
            stats: imported.stats,
            needs: Box::new(imported.capabilities),
            node,
        });
        self.add_checkpoint(op, WriteOptions::default()).await
    }

    /// Writes an operation that creates a checkpoint, and returns it.
    async fn add_checkpoint(&self, op: Op, options: WriteOptions) -> RpcResult<wire::Checkpoint> {
        match self.write(op, options).await? {
            (state, Reply::Checkpoint { name }) => self.written(&state, &name).map(Response::new),
            _ => Err(Status::internal("no checkpoint was created")),
        }
    }
}

impl Kind for wire::Checkpoint {
    type Id = CheckpointName;
    type Record = Checkpoint;

    const FIELDS: &[Field<Self>] = &[
        ("task", |checkpoint| checkpoint.subject.task.to_string()),
        ("workload", |checkpoint| checkpoint.subject.task.workload.to_string()),
        ("phase", |checkpoint| spelled!(CheckpointPhase, checkpoint.phase)),
    ];

    fn table(state: &State) -> &OrdMap<CheckpointName, Checkpoint> {
        state.checkpoints()
    }

    fn change(name: &CheckpointName) -> Change {
        Change::Checkpoint(name.clone())
    }

    own_changes!(Checkpoint);

    fn render(view: &mut View<'_>, checkpoint: &Checkpoint) -> wire::Checkpoint {
        let c = checkpoint.clone();
        let spec = view.api.visible_spec(c.name.namespace(), &c.subject.labels, c.subject.spec);
        wire::Checkpoint {
            metadata: created(c.created_ms),
            phase: wire::CheckpointPhase::from(c.phase).into(),
            conditions: render_conditions(conditions::of_checkpoint(checkpoint)),
            failure: c.failure.unwrap_or_default(),
            origin: wire::CheckpointOrigin::from(c.reason).into(),
            node: c.node.into(),
            epoch: c.epoch.0,
            leave_running: c.leave_running,
            subject: Some(wire::CheckpointSubject {
                task: c.subject.task.into(),
                revision: c.subject.revision,
                ip: c.subject.ip.to_string(),
                image_digest: c.subject.image_digest.unwrap_or_default(),
                base: text(c.subject.base.as_ref()),
                spec: Some(spec),
            }),
            file: c.file.map(Into::into),
            stats: Some(c.stats.into()),
            holders: c.holders.into_iter().map(String::from).collect(),
        }
    }

    fn not_found(name: CheckpointName) -> Status {
        refusal_status(Refusal::UnknownCheckpoint { name })
    }

    /// A deleted checkpoint is kept while others build on it.
    fn is_shown(checkpoint: &Checkpoint) -> bool {
        !checkpoint.deleted
    }

    fn labels<'a>(_: &'a State, checkpoint: &'a Checkpoint) -> &'a Labels {
        &checkpoint.subject.labels
    }
}

/// Chooses the node to export a checkpoint from. Prefers a ready node that has the checkpoint and
/// all earlier ones that it builds on, then one that has the checkpoint's file and can fetch the
/// rest. The node gets the keys, so among equals, the one that took the checkpoint is chosen.
///
/// Returns the node's name, its agent's address, and the digest of the checkpoint's file.
fn export_source(
    state: &State,
    checkpoint: &Checkpoint,
) -> Result<(NodeName, SocketAddr, String), Refusal> {
    let missing_files = |node: &Node| {
        chain(state, checkpoint).filter(|link| !link.holders.contains(&node.name)).count()
    };

    let holders = checkpoint.holders.iter().filter_map(|name| state.node(name));
    let best = holders
        .filter(|node| node.is_ready())
        .min_by_key(|node| (missing_files(node), node.name != checkpoint.node));
    let Some(node) = best else {
        return Err(Refusal::CheckpointUnavailable {
            name: checkpoint.name.clone(),
            nodes: "the last node with the file just became unavailable".into(),
        });
    };
    let digest = checkpoint.file.as_ref().map(|file| file.digest.clone()).unwrap_or_default();
    Ok((node.name.clone(), node.info.peer_address, digest))
}

/// Chooses the node that receives an imported checkpoint. Fails if the name already exists.
fn import_target(state: &State, name: &CheckpointName) -> Result<(NodeName, SocketAddr), Status> {
    dray_scheduler_core::apply::check_namespace(state, name.namespace()).map_err(refusal_status)?;
    if state.checkpoint(name).is_some() {
        return Err(refusal_status(Refusal::CheckpointExists { name: name.clone() }));
    }
    best_receiver(state)
        .ok_or_else(|| no_node("no node is ready to import the checkpoint; start a node agent"))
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
            return Err(invalid(
                "chunk",
                format!("checkpoint file exceeds {IMPORT_BYTES_MAX} bytes"),
            ));
        }

        Ok(())
    }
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
