//! Serves checkpoint files to other nodes, and exports and imports them for users. An exported or
//! imported file is always one full checkpoint, never an incremental one. It is plain text, so it
//! is decrypted or encrypted on its way, and never reaches this node's disk as it is.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{Result, ensure};
use bytes::{Buf as _, Bytes};
use dray_linux::error::OsContext as _;
use dray_model::NodeName;
use dray_model::ids::CheckpointName;
use dray_proto::CHECKPOINT_KEY_HEADER;
use dray_proto::internal::FetchCheckpointRequest;
use dray_proto::messages::StoredCheckpoint;
use dray_proto::rpc::Streaming;
use dray_proto::v1::import_checkpoint_request::Message;
use dray_proto::v1::{Chunk, ImportCheckpointRequest};
use tokio::sync::mpsc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::machine::spawn_blocking;
use crate::rpc::{self, ResponseSender, ResponseStream, chunk_writer, stream_from_thread};
use crate::storage::checkpoint::{
    ChainLink, CheckpointChain, CheckpointHeader, CheckpointKey, CheckpointWriter, Checkpoints,
    copy_with_key, create_private_file, digest_file, ensure_chain_local, rescan_store,
};

/// Maximum size of an imported checkpoint file, in bytes (1 TiB). Above any expected checkpoint, so
/// it only ends an endless upload.
const IMPORT_BYTES_MAX: u64 = 1 << 40;
/// Enough to overlap receiving an import with encrypting it.
const IMPORT_QUEUE_CHUNKS: usize = 4;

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
    let keys = request.keys.clone().unwrap_or_default();
    let links = ensure_chain_local(checkpoints, &name, &keys).await.map_err(rpc::internal)?;
    Ok(stream_from_thread(rpc::internal, move |to| flatten(&links, to)))
}

/// Merges a chain of incremental checkpoint files into one full checkpoint, in plain text.
fn flatten(links: &[ChainLink], client: &ResponseSender<Chunk>) -> Result<()> {
    let mut chain = CheckpointChain::open(links)?;
    let mut header = CheckpointHeader { base_digest: None, ..chain.header().clone() };
    header.subject.base = None;
    header.subject.key = None;

    let out = chunk_writer(client, |data| Ok(Chunk { data }));
    let mut writer = CheckpointWriter::start(out, None, &header, None)?;
    chain.replay(&mut |message| {
        ensure!(!client.is_closed(), "the export was canceled");
        writer.put(message)
    })?;

    Ok(writer.end(chain.trailer())?.flush()?)
}

fn copy(path: &Path, to: &ResponseSender<Chunk>) -> Result<()> {
    let mut writer = chunk_writer(to, |data| Ok(Chunk { data }));
    io::copy(&mut File::open(path).path_context("open", path)?, &mut writer)?;
    Ok(writer.flush()?)
}

/// Imports a checkpoint file uploaded by a user, and returns its metadata.
pub(super) async fn import(
    checkpoints: &Checkpoints,
    request: Request<Streaming<ImportCheckpointRequest>>,
) -> Result<StoredCheckpoint, Status> {
    let key = import_key(request.metadata()).map_err(rpc::invalid_argument)?;
    let mut requests = request.into_inner();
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
    let link = ChainLink { path: temp_file.to_path_buf(), key };
    receive_file(checkpoints, &mut requests, &link).await?;

    let importer = checkpoints.clone();
    let stored = checkpoints.blocking(move |_| {
        let _removed_unless_stored = temp_file;
        validate_and_store(&importer, &link, &name)
    });
    let response = stored.await.map_err(rpc::invalid_argument)?;
    rescan_store(checkpoints).await;

    Ok(response)
}

/// Returns the key for an imported file. A cluster at version 1 sends none.
fn import_key(headers: &MetadataMap) -> Result<Option<CheckpointKey>> {
    let Some(key) = headers.get_bin(CHECKPOINT_KEY_HEADER) else { return Ok(None) };
    CheckpointKey::new(&key.to_bytes()?).map(Some)
}

/// Writes an upload to a new file, and syncs that.
async fn receive_file(
    checkpoints: &Checkpoints,
    requests: &mut Streaming<ImportCheckpointRequest>,
    link: &ChainLink,
) -> Result<(), Status> {
    let mut file = create_private_file(&link.path).map_err(rpc::internal)?;
    let key = link.key.clone();
    let (sender, chunks) = mpsc::channel(IMPORT_QUEUE_CHUNKS);
    let writing = spawn_blocking(move || {
        let upload = Upload { chunks, unread: Bytes::new() };
        copy_with_key(upload, &mut file, key.as_ref()).map(|()| file)
    });

    forward_chunks(checkpoints, requests, sender).await?;
    let written = writing.await.map_err(|_| Status::internal("worker thread panicked"))?;
    let file = written.map_err(rpc::invalid_argument)?;
    Ok(tokio::task::block_in_place(|| file.sync_all())?)
}

/// Passes the chunks of an upload on, until the upload or its receiver ends. Fails at the size
/// limit, or at the disk's reserve.
async fn forward_chunks(
    checkpoints: &Checkpoints,
    requests: &mut Streaming<ImportCheckpointRequest>,
    to: mpsc::Sender<Bytes>,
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

        tokio::task::block_in_place(|| checkpoints.machine.limits.reserve.check()).map_err(
            |error| Status::internal(format!("failed to write the checkpoint file: {error}")),
        )?;
        if to.send(chunk).await.is_err() {
            break;
        }
    }

    Ok(())
}

/// The chunks of an upload, for a blocking thread.
struct Upload {
    chunks: mpsc::Receiver<Bytes>,
    unread: Bytes,
}

impl Read for Upload {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.unread = chunk;
        }
        (&mut self.unread).reader().read(to)
    }
}

/// Validates an imported checkpoint by reading it in full, then adds it to this node's checkpoint
/// store. Rejects a file that can't be restored.
fn validate_and_store(
    checkpoints: &Checkpoints,
    link: &ChainLink,
    name: &CheckpointName,
) -> Result<StoredCheckpoint> {
    let path = &link.path;
    let mut chain = CheckpointChain::open(std::slice::from_ref(link))?;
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
