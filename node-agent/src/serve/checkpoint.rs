//! Serves checkpoint files to other nodes, and exports and imports them for users. An exported or
//! imported file is always one full checkpoint, never an incremental one.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Result, ensure};
use dray_linux::error::OsContext as _;
use dray_model::NodeName;
use dray_model::ids::CheckpointName;
use dray_proto::internal::FetchCheckpointRequest;
use dray_proto::messages::StoredCheckpoint;
use dray_proto::rpc::Streaming;
use dray_proto::v1::import_checkpoint_request::Message;
use dray_proto::v1::{Chunk, ImportCheckpointRequest};
use tonic::Status;

use crate::rpc::{self, ResponseSender, ResponseStream, chunk_writer, stream_from_thread};
use crate::storage::checkpoint::{
    CheckpointChain, CheckpointHeader, CheckpointWriter, Checkpoints, create_private_file,
    digest_file, ensure_chain_local, rescan_store,
};

/// Maximum size of an imported checkpoint file, in bytes (1 TiB). Above any expected checkpoint, so
/// it only ends an endless upload.
const IMPORT_BYTES_MAX: u64 = 1 << 40;

/// Streams a checkpoint file unmodified to another node, if the scheduler has authorized that node
/// to read it.
pub(super) fn fetch(
    checkpoints: &Checkpoints,
    node: &NodeName,
    request: &FetchCheckpointRequest,
) -> Result<ResponseStream<Chunk>, Status> {
    let name: CheckpointName = request.name.parse().map_err(rpc::invalid_argument)?;
    let assignment = checkpoints.node.assignment();
    if !assignment.checkpoints.get(&name).is_some_and(|order| order.readers.contains(node)) {
        return Err(Status::permission_denied(format!(
            "node {node} is not allowed to read checkpoint {name}"
        )));
    }

    if checkpoints.digest(&name).as_ref() != Some(&request.digest) {
        return Err(Status::not_found(format!("checkpoint {name} not found on this node")));
    }

    let path = checkpoints.store.path(&name);
    Ok(stream_from_thread(rpc::internal, move |to| copy(&path, to)))
}

/// Streams a checkpoint as a single self-contained file. An incremental checkpoint is first merged
/// with those that it builds on.
pub(super) async fn export(
    checkpoints: &Checkpoints,
    request: &FetchCheckpointRequest,
) -> Result<ResponseStream<Chunk>, Status> {
    let name: CheckpointName = request.name.parse().map_err(rpc::invalid_argument)?;
    let files = ensure_chain_local(checkpoints, &name).await.map_err(rpc::internal)?;
    let temp_file = checkpoints.store.temp_file()?;
    Ok(stream_from_thread(rpc::internal, move |to| {
        flatten(&files, &temp_file, to)?;
        copy(&temp_file, to)
    }))
}

/// Merges a chain of incremental checkpoint files into one full checkpoint.
fn flatten(files: &[std::path::PathBuf], to: &Path, client: &ResponseSender<Chunk>) -> Result<()> {
    let mut chain = CheckpointChain::open(files)?;
    let mut header = CheckpointHeader { base_digest: None, ..chain.header().clone() };
    header.subject.base = None;

    let mut writer = CheckpointWriter::create(to, &header, None)?;
    chain.replay(&mut |message| {
        ensure!(!client.is_closed(), "the export was canceled");
        writer.put(message)
    })?;

    writer.finish(chain.trailer())
}

fn copy(path: &Path, to: &ResponseSender<Chunk>) -> Result<()> {
    let mut writer = chunk_writer(to, |data| Ok(Chunk { data }));
    std::io::copy(&mut File::open(path).path_context("open", path)?, &mut writer)?;
    Ok(writer.flush()?)
}

/// Imports a checkpoint file uploaded by a user, and returns its metadata.
pub(super) async fn import(
    checkpoints: &Checkpoints,
    mut requests: Streaming<ImportCheckpointRequest>,
) -> Result<StoredCheckpoint, Status> {
    let Some(Message::Start(start)) = requests.message().await?.and_then(|request| request.message)
    else {
        return Err(Status::invalid_argument("the first message must specify the checkpoint name"));
    };

    let name: CheckpointName = start.name.parse().map_err(rpc::invalid_argument)?;
    if checkpoints.digest(&name).is_some() {
        return Err(Status::already_exists(format!(
            "checkpoint {name} already exists on this node"
        )));
    }

    let temp_file = checkpoints.store.temp_file()?;
    let mut file = create_private_file(&temp_file).map_err(rpc::internal)?;
    receive_file(checkpoints, &mut requests, &mut file).await?;

    let importer = checkpoints.clone();
    let stored = checkpoints.blocking(move |_| {
        file.sync_all().path_context("sync", &temp_file)?;
        validate_and_store(&importer, &temp_file, &name)
    });
    let response = stored.await.map_err(rpc::invalid_argument)?;
    rescan_store(checkpoints).await;

    Ok(response)
}

/// Writes the chunks of an upload to `file`. Fails at the size limit, or at the disk's reserve.
async fn receive_file(
    checkpoints: &Checkpoints,
    requests: &mut Streaming<ImportCheckpointRequest>,
    file: &mut File,
) -> Result<(), Status> {
    let mut received_bytes = 0;
    while let Some(request) = requests.message().await? {
        let Some(Message::Chunk(chunk)) = request.message else {
            return Err(Status::invalid_argument(
                "unexpected message: expected a chunk of the checkpoint file",
            ));
        };

        received_bytes += chunk.len() as u64;
        if received_bytes > IMPORT_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "checkpoint file exceeds the limit of {IMPORT_BYTES_MAX} bytes"
            )));
        }

        let written = tokio::task::block_in_place(|| {
            checkpoints.machine.limits.reserve.check()?;
            file.write_all(&chunk)
        });
        written.map_err(|error| {
            Status::internal(format!("failed to write the checkpoint file: {error}"))
        })?;
    }

    Ok(())
}

/// Validates an imported checkpoint by reading it in full, then adds it to this node's checkpoint
/// store. Rejects a file that can't be restored.
fn validate_and_store(
    checkpoints: &Checkpoints,
    path: &Path,
    name: &CheckpointName,
) -> Result<StoredCheckpoint> {
    let mut chain = CheckpointChain::open(&[path.to_owned()])?;
    ensure!(
        chain.header().subject.base.is_none(),
        "the checkpoint is incremental and its base is missing"
    );
    // The file stores a migration stream. Rebuild each of its messages and discard it, only to find
    // out whether the file is intact.
    chain.replay(&mut |_| Ok(()))?;

    let header = chain.header().clone();
    let trailer = *chain.trailer();
    let file = digest_file(path, trailer.at_ms)?;

    // The node deletes stored checkpoints that its assignment doesn't list, and the scheduler
    // doesn't know this one yet. So mark it as pending before adding it to the store.
    checkpoints.pending_imports.insert(name.clone());
    checkpoints.store.commit_new(path, name, &file)?;
    Ok(StoredCheckpoint {
        subject: header.subject,
        file,
        stats: trailer.stats,
        capabilities: header.capabilities,
    })
}
