//! A plain TLS connection from the thread that reads a task's pages to the one that writes them
//! into its copy. Each reuses one buffer, which stays in the CPU's cache. TLS is the only checksum.
//!
//! ```text
//! stream = migration:u64 series*
//! series = frame* 0:u32
//! frame  = header_bytes:u32 data_bytes:u32 header data
//! header = a MigratePages without data
//! ```
//!
//! The migration's gRPC stream says where each series belongs among the updates.

use std::mem::take;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf, BufMut as _, BytesMut};
use dray_agent_core::compression::AdaptiveCompression;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::MigrationId;
use dray_pki::connect::detect_dead_peer;
use dray_pki::tls::{Connection, Credentials, Peer};
use dray_proto::internal::MigratePages;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::CHUNK_BYTES;
use super::coding::{Pages, pack, unpack};
use super::outbox::{Outbox, SAMPLE_BYTES};

/// How long the other node may be silent, or accept nothing. Outlasts several TCP retransmissions
/// and a busy node's pauses. TCP enforces it for a reader, which can't just time out: the source
/// may compare gigabytes without finding a change.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(20);

const END_OF_SERIES: u32 = 0;

pub(crate) struct PageStreamWriter {
    /// `None` after a failure. The target then can't finish its series, and says why at the end of
    /// the round.
    connection: Option<Connection>,
    outbox: Outbox,
    compression: AdaptiveCompression,
    sample_bytes: u64,
    sample_time: Duration,
}

#[derive(Debug)]
pub(crate) struct PageStreamReader<R = Connection> {
    connection: R,
    buffer: BytesMut,
}

impl PageStreamWriter {
    /// Connects to the migration's target, and sends the migration's ID. The stream shares the
    /// bandwidth limit, the counters and the cancellation of `outbox`.
    pub(crate) fn open(
        credentials: &Credentials,
        migration: &MigrationAssignment,
        outbox: &Outbox,
    ) -> Result<Self> {
        let address = migration.peer_address.to_string();
        let connect = async {
            let connecting =
                credentials.connect_page_stream(&address, Peer::Node(migration.peer.clone()));
            let mut connection = timeout(STALL_TIMEOUT, connecting).await??;
            detect_dead_peer(&connection, STALL_TIMEOUT)?;
            connection.write_u64(migration.migration.0).await?;
            connection.flush().await.map(|()| connection)
        };
        let connection = outbox
            .block_on(connect)?
            .with_context(|| format!("failed to connect to {}", migration.peer))?;

        Ok(Self {
            connection: Some(connection),
            outbox: outbox.clone(),
            compression: AdaptiveCompression::default(),
            sample_bytes: 0,
            sample_time: Duration::ZERO,
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.is_some()
    }

    pub(crate) fn send(&mut self, pages: Pages) -> Result<()> {
        let content_bytes = pages.ranges.bytes();
        let message = pack(pages, &mut self.compression);
        let link_bytes = message.data.len() as u64;

        let started = Instant::now();
        self.outbox.admit_memory(content_bytes, link_bytes)?;
        self.write(frame(message)?)?;

        self.sample_bytes += link_bytes;
        self.sample_time += started.elapsed();
        if self.sample_bytes >= SAMPLE_BYTES {
            self.compression.record_sent(take(&mut self.sample_bytes), take(&mut self.sample_time));
        }
        Ok(())
    }

    pub(crate) fn end_series(&mut self) -> Result<()> {
        self.write(&END_OF_SERIES.to_be_bytes()[..])
    }

    fn write(&mut self, mut bytes: impl Buf) -> Result<()> {
        let Some(mut connection) = self.connection.take() else { return Ok(()) };
        let write = async {
            connection.write_all_buf(&mut bytes).await?;
            connection.flush().await
        };
        match self.outbox.block_on(write)? {
            Ok(()) => self.connection = Some(connection),
            Err(error) => tracing::debug!("the page stream has failed: {error}"),
        }
        Ok(())
    }
}

impl PageStreamReader {
    /// Also returns the migration that the stream claims to belong to.
    pub(crate) async fn accept(mut connection: Connection) -> Result<(Self, MigrationId)> {
        detect_dead_peer(&connection, STALL_TIMEOUT)?;
        let migration = MigrationId(timeout(STALL_TIMEOUT, connection.read_u64()).await??);
        Ok((Self { connection, buffer: BytesMut::new() }, migration))
    }
}

impl<R: AsyncRead + Unpin> PageStreamReader<R> {
    /// Returns `None` at the end of a series.
    pub(crate) async fn next(&mut self) -> Result<Option<Pages>> {
        let header_bytes = match self.connection.read_u32().await? {
            END_OF_SERIES => return Ok(None),
            bytes => bytes as usize,
        };
        let data_bytes = self.connection.read_u32().await? as usize;
        let length = header_bytes + data_bytes;
        ensure!(length <= CHUNK_BYTES, "a frame of {length} bytes is too large");

        self.buffer.reserve(length);
        let mut room = (&mut self.buffer).limit(length);
        while room.has_remaining_mut() {
            ensure!(self.connection.read_buf(&mut room).await? > 0, "a frame is incomplete");
        }

        let header = MigratePages::decode(self.buffer.split_to(header_bytes))?;
        Ok(Some(unpack(&MigratePages { data: self.buffer.split().freeze(), ..header })?))
    }
}

fn frame(mut message: MigratePages) -> Result<impl Buf> {
    let data = take(&mut message.data);
    let mut head = BytesMut::new();
    head.put_u32(message.encoded_len().try_into()?);
    head.put_u32(data.len().try_into()?);
    message.encode(&mut head)?;
    Ok(head.chain(data))
}

#[cfg(test)]
mod tests {
    use dray_migration::{Ranges, Span};

    use super::*;

    fn pages() -> Pages {
        let ranges = Ranges::from_iter([Span::page(0), Span::page(1 << 30)]);
        Pages { process: 7, ranges, data: vec![1; 8192].into() }
    }

    /// A raw frame and a compressed one.
    fn stream() -> Vec<u8> {
        let mut stream = Vec::new();
        for link_rate in [None, Some(1)] {
            stream.put(
                frame(pack(pages(), &mut AdaptiveCompression::with_link_rate(link_rate))).unwrap(),
            );
        }

        stream.put_u32(END_OF_SERIES);
        stream
    }

    async fn read_series(stream: &[u8]) -> Result<Vec<Pages>> {
        let mut reader = PageStreamReader { connection: stream, buffer: BytesMut::new() };
        let mut series = Vec::new();
        while let Some(pages) = reader.next().await? {
            series.push(pages);
        }
        Ok(series)
    }

    #[tokio::test]
    async fn only_a_whole_series_is_accepted() {
        let stream = stream();
        assert_eq!(read_series(&stream).await.unwrap(), [pages(), pages()]);
        for length in 0..stream.len() {
            assert!(read_series(&stream[..length]).await.is_err(), "{length}");
        }
    }

    #[tokio::test]
    async fn frames_are_bounded() {
        let error = read_series(&[u8::MAX; 16]).await.unwrap_err();
        assert!(error.to_string().contains("too large"), "{error}");
    }
}
