//! Carries a node's TCP connection to the leader through another scheduler, which can't read it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dray_proto::internal::RelayedBytes;
use dray_proto::internal::session_service_client::SessionServiceClient;
use dray_proto::rpc::Streaming;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// The most data that one TLS record carries.
const CHUNK_BYTES: usize = 16 << 10;
/// Generous, since the connection comes from this process, and at once.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a loopback address whose first connection leads through `follower` to the leader.
pub(crate) async fn open(follower: Channel) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;

    // The caller sees any failure as a closed connection.
    tokio::spawn(async move {
        let (stream, _) = timeout(ACCEPT_TIMEOUT, listener.accept()).await??;
        drop(listener);

        let (outgoing, requests) = mpsc::channel(1);
        let response =
            SessionServiceClient::new(follower).relay(ReceiverStream::new(requests)).await;
        copy(stream, response.map_err(io::Error::other)?.into_inner(), outgoing).await
    });
    Ok(address)
}

/// Copies between a connection and a pair of message streams, until either direction ends.
///
/// # Errors
/// Fails if the connection or a stream breaks.
pub async fn copy(
    mut stream: TcpStream,
    mut incoming: Streaming<RelayedBytes>,
    outgoing: mpsc::Sender<RelayedBytes>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();

    let receiving = async {
        while let Some(chunk) = incoming.message().await.map_err(io::Error::other)? {
            writer.write_all(&chunk.data).await?;
        }
        Ok(())
    };
    let sending = async {
        loop {
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            if reader.read_buf(&mut data).await? == 0 {
                return Ok(());
            }
            outgoing.send(RelayedBytes { data: data.into() }).await.map_err(io::Error::other)?;
        }
    };

    // When one direction ends, the connection is over, so canceling the other one is harmless.
    tokio::select! {
        result = receiving => result,
        result = sending => result,
    }
}
