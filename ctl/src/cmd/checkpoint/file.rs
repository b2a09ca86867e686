//! `checkpoint export` and `checkpoint import`: transfer checkpoints to and from local files.

use super::show;
use crate::client::{Client, RetryPolicy};
use crate::error::{CallError, UsageError};
use crate::output::progress::{DownloadProgress, UploadProgress};
use crate::output::text::bytes;
use crate::output::{Format, Printer};
use crate::stream::upload::{ProgressCallback, file_chunks};
use anyhow::Context;
use dray_model::ids::is_label;
use dray_proto::v1::checkpoints_client::CheckpointsClient;
use dray_proto::v1::import_checkpoint_request::Message;
use dray_proto::v1::{Checkpoint, CheckpointChunk, GetRequest, ImportCheckpointRequest};
use futures::{Stream, StreamExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::fs::{File, OpenOptions};
use tokio::io::AsyncWriteExt;
use tonic::Streaming;

/// Maximum size of a gRPC message in the stream that downloads a checkpoint file.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const CHECKPOINT_EXTENSION: &str = "ckpt";

/// Exports a checkpoint to a temporary file, and renames the file into place once it is complete.
pub(super) async fn export(
    client: &Client,
    name: &str,
    path: Option<&Path>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let path =
        path.map_or_else(|| PathBuf::from(format!("{name}.{CHECKPOINT_EXTENSION}")), Path::to_path_buf);
    anyhow::ensure!(!path.is_dir(), "{} is a directory; specify a file", path.display());
    let request = || GetRequest { name: name.to_owned() };
    let open = async |channel| {
        CheckpointsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).export(request()).await
    };
    // No timeout: the node may have to assemble the file first.
    let chunks = client.call_with(RetryPolicy::FailFast, None, open).await?;
    let part = PathBuf::from(format!("{}.part-{}", path.display(), std::process::id()));
    let size = match receive(chunks, &part, out).await {
        Ok(size) => size,
        Err(error) => {
            // The file doesn't exist if creating it failed.
            let _ = std::fs::remove_file(&part);
            return Err(error.context(format!("failed to export checkpoint/{name}")));
        }
    };
    std::fs::rename(&part, &path).with_context(|| format!("failed to create {}", path.display()))?;
    Ok(out.line(format_args!("checkpoint/{name} exported: {}, {}", path.display(), bytes(size)))?)
}

/// Writes a downloaded checkpoint to a file with mode 0600, because task memory may contain secrets. Returns
/// the size in bytes.
async fn receive(mut chunks: Streaming<CheckpointChunk>, path: &Path, out: &Printer) -> anyhow::Result<u64> {
    let writing = || format!("failed to write {}", path.display());
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).await;
    let mut file = file.with_context(writing)?;
    let receiving = DownloadProgress::new(out);
    let mut size = 0;
    while let Some(chunk) = chunks.message().await.map_err(CallError::from)? {
        file.write_all(&chunk.data).await.with_context(writing)?;
        size += chunk.data.len() as u64;
        receiving.set_received(size);
    }
    file.sync_all().await.with_context(writing)?;
    anyhow::ensure!(size > 0, "the scheduler sent an empty file");
    Ok(size)
}

/// Imports a checkpoint file. If the scheduler fails during the upload, the upload restarts on another
/// scheduler.
pub(super) async fn import(
    client: &Client,
    path: &Path,
    name: Option<&str>,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = name.map_or_else(|| name_from_path(path), |name| Ok(name.to_owned()))?;
    let reading = || format!("failed to read {}", path.display());
    let about = std::fs::metadata(path).with_context(reading)?;
    anyhow::ensure!(about.is_file(), "{} is not a regular file", path.display());
    anyhow::ensure!(about.len() > 0, "{} is empty", path.display());
    std::fs::File::open(path).with_context(reading)?;
    let checkpoint = send(client, path, &name, about.len(), out).await?;
    if !format.is_human_readable() {
        return show(checkpoint, format, out);
    }
    let size = bytes(checkpoint.file.as_ref().map_or(0, |file| file.size_bytes));
    let task = checkpoint.subject.as_ref().map(|subject| subject.task.as_str()).unwrap_or_default();
    Ok(out.line(format_args!("checkpoint/{} imported: task {task}, {size}", checkpoint.name))?)
}

/// Derives a checkpoint name from a file name: `redis-0-57` for `redis-0-57.ckpt`.
fn name_from_path(path: &Path) -> Result<String, UsageError> {
    let stem = path.file_stem().and_then(|stem| stem.to_str()).filter(|stem| is_label(stem));
    let unusable = || {
        UsageError(format!("cannot derive a valid checkpoint name from {}; specify --name", path.display()))
    };
    stem.map(str::to_owned).ok_or_else(unusable)
}

async fn send(
    client: &Client,
    path: &Path,
    name: &str,
    size: u64,
    out: &Printer,
) -> anyhow::Result<Checkpoint> {
    let sending = UploadProgress::new(out, size);
    let sent: ProgressCallback = Arc::new(sending.counter());
    let read_error = ReadErrorSlot::default();
    let send = async |channel| {
        let messages = messages(name, File::open(path).await?, Arc::clone(&sent), read_error.clone());
        CheckpointsClient::new(channel).import(messages).await
    };
    let imported = client.call_with(RetryPolicy::FailFast, None, send).await;
    if let Some(error) = read_error.take() {
        return Err(error).with_context(|| format!("failed to read {}", path.display()));
    }
    imported.with_context(|| format!("failed to import {}", path.display()))
}

/// Holds the file read error that ended a checkpoint upload, because the gRPC request stream can't return it.
#[derive(Clone, Default)]
struct ReadErrorSlot(Arc<Mutex<Option<std::io::Error>>>);

impl ReadErrorSlot {
    fn take(&self) -> Option<std::io::Error> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn set(&self, error: std::io::Error) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
    }
}

/// Builds the gRPC request stream that uploads a checkpoint file: the checkpoint name, followed by the file's
/// chunks.
fn messages(
    name: &str,
    file: File,
    sent: ProgressCallback,
    read_error: ReadErrorSlot,
) -> impl Stream<Item = ImportCheckpointRequest> + Send + 'static {
    let message = |message| ImportCheckpointRequest { message: Some(message) };
    let begin = futures::stream::once(std::future::ready(message(Message::Name(name.to_owned()))));
    let chunks = file_chunks(file, sent, move |error| read_error.set(error));
    begin.chain(chunks.map(move |chunk| message(Message::Chunk(chunk))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_defaults_to_valid_file_stem() {
        assert_eq!(name_from_path(Path::new("/backup/redis-0-57.ckpt")).unwrap(), "redis-0-57");
        assert!(name_from_path(Path::new("Redis copy.ckpt")).is_err());
        assert!(name_from_path(Path::new("..")).is_err());
    }
}
