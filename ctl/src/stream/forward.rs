//! Tunnels local connections to task ports through a scheduler.

use std::time::Duration;

use dray_client::Client;
use dray_proto::rpc::Streaming;
use dray_proto::v1::forward_request::Message;
use dray_proto::v1::{ForwardRequest, ForwardResponse, ForwardStart};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::Status;

use super::container::{container_client, open_streams};

/// Maximum number of data bytes per gRPC message. The same as the agent uses in the other
/// direction.
const CHUNK_BYTES: usize = 32 << 10;

/// Delay before accepting local connections again after an error. The cause, such as too many open
/// files, won't pass at once, and the loop must not spin.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for the next local connection. Errors are printed and retried, because they pass: for
/// example, the process may be out of file descriptors until other connections close.
pub(crate) async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => eprintln!("failed to accept a connection: {error}"),
        }
        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
    }
}

/// A tunneled connection to a port of a task.
pub(crate) struct Tunnel {
    requests: mpsc::Sender<ForwardRequest>,
    responses: Streaming<ForwardResponse>,
}

impl Tunnel {
    /// Connects to a port of a task, or of one of a workload's tasks.
    pub(crate) async fn open(client: &Client, to: &str, port: u16) -> anyhow::Result<Tunnel> {
        let start = ForwardStart { to: to.to_owned(), port: port.into() };
        let call = async |channel, requests| {
            let mut responses = container_client(channel).forward(requests).await?;
            // The first response confirms that the task accepted the connection.
            let _open = responses.get_mut().message().await?;
            Ok(responses)
        };

        let first = ForwardRequest { message: Some(Message::Start(start)) };
        let (requests, responses) = open_streams(client, first, call).await?;
        Ok(Tunnel { requests, responses })
    }

    /// Copies data between `stream` and the task until both directions are closed. If the tunnel
    /// breaks, resets `stream`, so that its client doesn't take the data for complete.
    pub(crate) async fn relay(mut self, mut stream: TcpStream) -> anyhow::Result<()> {
        let (mut reader, mut writer) = stream.split();
        let requests = self.requests;

        // This block owns `requests`, so the request stream ends when the local client stops
        // sending.
        let upstream = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                let data = Message::Data(buffer[..count].to_vec().into());
                if requests.send(ForwardRequest { message: Some(data) }).await.is_err() {
                    break;
                }
            }
            Ok(())
        };

        let downstream = async {
            while let Some(response) = self.responses.message().await? {
                if writer.write_all(&response.data).await.is_err() {
                    return Ok(());
                }
            }
            // Ignore errors: the local client may have disconnected already.
            let _ = writer.shutdown().await;
            Ok::<_, Status>(())
        };

        if let Err(status) = tokio::try_join!(upstream, downstream) {
            stream.set_zero_linger()?;
            anyhow::bail!("{}", status.message());
        }
        Ok(())
    }
}
