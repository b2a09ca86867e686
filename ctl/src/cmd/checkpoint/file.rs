//! `checkpoint export` and `checkpoint import`: transfer checkpoints to and from local files.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use dray_api::Object as _;
use dray_client::{Client, RetryPolicy};
use dray_model::ids::is_label;
use dray_model::namespace::{qualify, short};
use dray_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use dray_proto::v1::import_checkpoint_request::Message;
use dray_proto::v1::{ExportCheckpointRequest, ImportCheckpointRequest, ImportCheckpointStart};
use futures::StreamExt;
use futures::stream::BoxStream;

use super::print_machine_readable;
use crate::cmd::EXIT_INTERRUPTED;
use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::error::UsageError;
use crate::output::text::bytes;
use crate::output::{Format, Printer};
use crate::stream::{download, upload};

/// Maximum size of a gRPC message in the stream that downloads a checkpoint file. The same as a
/// scheduler accepts from an agent (`AGENT_MESSAGE_BYTES_MAX`).
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const CHECKPOINT_EXTENSION: &str = "ckpt";

/// Exports a checkpoint to a temporary file, and renames the file into place once it is complete.
pub(super) async fn export(
    client: &Client,
    name: &str,
    path: Option<&Path>,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let path = match path {
        Some(path) => path.to_path_buf(),
        None => PathBuf::from(format!("{}.{CHECKPOINT_EXTENSION}", short(name))),
    };
    anyhow::ensure!(!path.is_dir(), "{} is a directory; specify a file", path.display());

    let request = || ExportCheckpointRequest { name: name.to_owned() };
    let open = async |channel| {
        CheckpointServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .export_checkpoint(request())
            .await
    };

    // The node may have to assemble the file first.
    let chunks = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, open).await?;
    let saved = download::save(chunks, &path, out)
        .await
        .with_context(|| format!("failed to export checkpoint/{name}"))?;
    // `None` means that the user has pressed Ctrl-C.
    let Some(size) = saved else { return Ok(ExitCode::from(EXIT_INTERRUPTED)) };
    out.line(format_args!("checkpoint/{name} exported: {}, {}", path.display(), bytes(size)))?;

    Ok(ExitCode::SUCCESS)
}

/// Imports a checkpoint file. If the scheduler fails during the upload, the upload restarts on
/// another scheduler.
pub(super) async fn import(
    client: &Client,
    path: &Path,
    name: Option<&str>,
    namespace: &str,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = match name {
        Some(name) => qualify(name, namespace),
        None => qualify(&name_from_path(path)?, namespace),
    };
    let import = async |channel, chunks: BoxStream<'static, _>| {
        let start = Message::Start(ImportCheckpointStart { name: name.clone() });
        let messages = tokio_stream::once(start).chain(chunks.map(Message::Chunk));
        let requests = messages.map(|message| ImportCheckpointRequest { message: Some(message) });
        CheckpointServiceClient::new(channel).import_checkpoint(requests).await
    };
    let checkpoint = upload::send(client, path, upload::checked_size(path)?, import, out).await?;
    if !format.is_human_readable() {
        return print_machine_readable(checkpoint, format, out);
    }

    let size = bytes(checkpoint.file.as_ref().map_or(0, |file| file.size_bytes));
    let task = checkpoint.subject.as_ref().map(|subject| subject.task.as_str()).unwrap_or_default();
    Ok(out.line(format_args!("checkpoint/{} imported: task {task}, {size}", checkpoint.name()))?)
}

/// Derives a checkpoint name from a file name: `redis-0-57` for `redis-0-57.ckpt`.
fn name_from_path(path: &Path) -> Result<String, UsageError> {
    match path.file_stem().and_then(|stem| stem.to_str()) {
        Some(stem) if is_label(stem) => Ok(stem.to_owned()),
        _ => Err(UsageError(format!(
            "cannot derive a valid checkpoint name from {}; specify --name",
            path.display()
        ))),
    }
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
