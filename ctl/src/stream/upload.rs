//! Sends a file to a scheduler in pieces.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::future::ready;
use std::sync::Arc;
use tokio::fs::File;
use tokio_util::io::ReaderStream;

/// How many bytes of the file one message has.
const CHUNK: usize = 1 << 20;

/// A function that is called with the number of bytes that were sent so far.
pub(crate) type Sent = Arc<dyn Fn(u64) + Send + Sync>;

/// The pieces of a file. If the file can't be read to its end, the stream ends early and `unread` gets the error; the
/// scheduler notices that the rest is missing.
pub(crate) fn pieces(
    file: File,
    sent: Sent,
    unread: impl Fn(std::io::Error) + Send + 'static,
) -> impl Stream<Item = Bytes> + Send + 'static {
    let mut total = 0;
    ReaderStream::with_capacity(file, CHUNK)
        .map(move |chunk| chunk.map_err(&unread))
        .take_while(|chunk| ready(chunk.is_ok()))
        .filter_map(|chunk| ready(chunk.ok()))
        .inspect(move |chunk: &Bytes| {
            total += chunk.len() as u64;
            sent(total);
        })
}
