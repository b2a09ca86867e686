//! Blocking `Read` and `Write` adapters over message channels.

use bytes::Bytes;
use std::io::{BufRead, BufReader, BufWriter, Error, Read, Result, Write};
use tokio::sync::mpsc;

/// Maximum payload size of one message of volume data, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Returns a writer that splits its input into chunks, wraps each with `message` and sends it to the channel
/// `to`. Blocks while the channel is full.
pub(super) fn chunk_writer<M>(to: mpsc::Sender<M>, message: fn(Bytes) -> M) -> impl Write {
    BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { to, message })
}

/// Returns a reader over the chunks from a channel. An `Err` in the channel fails the read.
pub(super) fn chunk_reader(chunks: mpsc::Receiver<Result<Bytes>>) -> impl BufRead {
    BufReader::new(ChunkReader { chunks, current: Bytes::new() })
}

struct ChunkWriter<M> {
    to: mpsc::Sender<M>,
    message: fn(Bytes) -> M,
}

impl<M> Write for ChunkWriter<M> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let message = (self.message)(Bytes::copy_from_slice(part));
        self.to
            .blocking_send(message)
            .map_err(|_| Error::other("connection closed while sending volume data"))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

struct ChunkReader {
    chunks: mpsc::Receiver<Result<Bytes>>,
    current: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, to: &mut [u8]) -> Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.current = chunk?;
        }
        let count = to.len().min(self.current.len());
        to[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}
