//! Splits a file into chunks for upload to a scheduler.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::future::ready;
use std::sync::Arc;
use tokio::fs::File;
use tokio_util::io::ReaderStream;

/// Number of file bytes per gRPC message.
const UPLOAD_CHUNK_BYTES: usize = 1 << 20;

/// Progress callback, called with the total number of bytes sent so far.
pub(crate) type ProgressCallback = Arc<dyn Fn(u64) + Send + Sync>;

/// Streams a file in chunks. On a read error, calls `on_error` and ends the stream early; the scheduler
/// detects the truncated upload.
pub(crate) fn file_chunks(
    file: File,
    on_progress: ProgressCallback,
    on_error: impl Fn(std::io::Error) + Send + 'static,
) -> impl Stream<Item = Bytes> + Send + 'static {
    let mut total = 0;
    ReaderStream::with_capacity(file, UPLOAD_CHUNK_BYTES)
        .map(move |chunk| chunk.map_err(&on_error))
        .take_while(|chunk| ready(chunk.is_ok()))
        .filter_map(|chunk| ready(chunk.ok()))
        .inspect(move |chunk: &Bytes| {
            total += chunk.len() as u64;
            on_progress(total);
        })
}
