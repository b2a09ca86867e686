//! Uploads a local file to a scheduler.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use dray_client::{Channel, Client, RetryPolicy};
use futures::stream::BoxStream;
use tokio_stream::StreamExt;
use tokio_util::io::ReaderStream;
use tonic::{Response, Status};

use crate::output::Printer;
use crate::output::progress::UploadProgress;

/// Number of file bytes per gRPC message. Large enough that the cost per message doesn't matter,
/// and within gRPC's default limit of 4 MiB.
const UPLOAD_CHUNK_BYTES: usize = 1 << 20;

/// Checks that a file is regular, readable and not empty, and returns its size in bytes.
pub(crate) fn checked_size(path: &Path) -> Result<u64> {
    let reading = || format!("failed to read {}", path.display());
    let metadata = std::fs::metadata(path).with_context(reading)?;
    ensure!(metadata.is_file(), "{} is not a regular file", path.display());
    ensure!(metadata.len() > 0, "{} is empty", path.display());
    std::fs::File::open(path).with_context(reading)?;
    Ok(metadata.len())
}

/// Streams a file of `size_bytes` to the RPC `import`. If the scheduler fails during the upload,
/// the upload restarts on another scheduler.
pub(crate) async fn send<T>(
    client: &Client,
    path: &Path,
    size_bytes: u64,
    import: impl AsyncFn(Channel, BoxStream<'static, Bytes>) -> Result<Response<T>, Status>,
    out: &Printer,
) -> Result<T> {
    let progress = UploadProgress::new(out, size_bytes);
    // A request stream can't return an error. After a read error it ends early, and the scheduler
    // rejects the truncated upload. The real cause is kept here, to be reported instead.
    let read_error = Arc::new(OnceLock::<std::io::Error>::new());
    let attempt = async |channel| {
        let file = tokio::fs::File::open(path).await?;
        import(channel, read_chunks(file, progress.counter(), Arc::clone(&read_error))).await
    };
    // `FailFast` still fails over: it gives up only after trying every scheduler twice. Each
    // attempt reopens the file, and has no time limit of its own.
    let attempt_timeout = None;
    let imported = client.call_with(RetryPolicy::FailFast, attempt_timeout, attempt).await;

    if let Some(error) = read_error.get() {
        bail!("failed to read {}: {error}", path.display());
    }

    imported.with_context(|| format!("failed to import {}", path.display()))
}

/// Streams a file. A failed read ends the stream, and is stored in `read_error`.
fn read_chunks(
    file: tokio::fs::File,
    mut count_progress: impl FnMut(&Bytes) + Send + 'static,
    read_error: Arc<OnceLock<std::io::Error>>,
) -> BoxStream<'static, Bytes> {
    let reads = ReaderStream::with_capacity(file, UPLOAD_CHUNK_BYTES);
    let chunks = reads.map_while(move |read| match read {
        Ok(chunk) => {
            count_progress(&chunk);
            Some(chunk)
        }
        Err(error) => {
            read_error.get_or_init(|| error);
            None
        }
    });
    Box::pin(chunks)
}
