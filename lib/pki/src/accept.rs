//! Accepts mutual TLS connections, and routes each one by the identity in its client certificate.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

use crate::tls::{Connection, Credentials, Peer};

/// How much a refused client may still send. Far above a handshake and a first request.
const LINGER_BYTES: u64 = 64 << 10;
/// Delay after an accept error that an immediate retry won't fix, such as too many open files. The
/// loop doesn't spin, yet clients hardly notice.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout of a client's TLS handshake. Allows for a few retransmissions, but an idle client holds
/// a slot for this long.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of pending TLS handshakes per source IP. A new one evicts the oldest from that IP
/// instead of being refused: a node shares its IP with its tasks, which could otherwise lock it out
/// by filling the limit. A small part of [`HANDSHAKES_MAX`], so that one address can't evict the
/// others.
pub const HANDSHAKES_PER_ADDRESS: usize = 256;
/// Maximum number of pending TLS handshakes in total. A new one evicts the oldest, so that stalled
/// clients can't lock others out. Above the 5,000 nodes of the largest benchmark, which all
/// reconnect after a failover.
const HANDSHAKES_MAX: usize = 8192;
/// The read buffer of a node's connections, over which migrations arrive. rustls by itself reads 4
/// KiB at a time. This holds about four full TLS records.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A connection from a client whose certificate, if it has one, is trusted.
pub type AcceptedConnection = io::Result<Connection>;

/// The queues for accepted connections, by kind of client.
#[derive(Debug, Clone)]
pub struct AcceptQueues {
    pub schedulers: mpsc::Sender<AcceptedConnection>,
    pub nodes: mpsc::Sender<AcceptedConnection>,
    /// Receives users, and clients without a certificate, such as health checks.
    pub others: mpsc::Sender<AcceptedConnection>,
}

impl Credentials {
    /// Accepts TLS connections until the listener fails, and sends each to the queue for its kind
    /// of client.
    pub async fn accept(self, listener: TcpListener, queues: AcceptQueues) {
        self.accept_buffered(listener, queues, 1).await;
    }

    /// Accepts connections until the listener fails, and runs each handshake in a task of its own.
    /// Each connection gets a read buffer of `buffer_bytes`, where 1 means no buffering in effect.
    async fn accept_buffered(
        self,
        listener: TcpListener,
        queues: AcceptQueues,
        buffer_bytes: usize,
    ) {
        let mut handshakes = UntrustedClients::default();
        loop {
            match listener.accept().await {
                Ok((tcp, from)) => {
                    let tcp = BufReader::with_capacity(buffer_bytes, tcp);
                    handshakes
                        .spawn(from.ip(), handshake_and_dispatch(tcp, self.clone(), queues.clone()))
                }
                // The socket has been destroyed, and will never listen again.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    return tracing::error!("the listener has failed: {error}");
                }
                Err(error) => {
                    tracing::warn!("failed to accept a connection: {error}");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Accepts TLS connections in a background task. Returns those of daemons, and all others.
    pub fn incoming(
        &self,
        listener: TcpListener,
    ) -> (ReceiverStream<AcceptedConnection>, mpsc::Receiver<AcceptedConnection>) {
        let (nodes, daemons) = mpsc::channel(1);
        let (others, from_others) = mpsc::channel(1);
        tokio::spawn(self.clone().accept_buffered(
            listener,
            AcceptQueues { schedulers: nodes.clone(), nodes, others },
            READ_BUFFER_BYTES,
        ));
        (ReceiverStream::new(daemons), from_others)
    }
}

/// The tasks that serve clients who may be anybody, such as pending TLS handshakes. Oldest first.
#[derive(Default)]
pub struct UntrustedClients(VecDeque<(IpAddr, AbortHandle)>);

impl UntrustedClients {
    /// Spawns a client's task. If there are too many, aborts the oldest one, which closes its
    /// connection.
    pub fn spawn(&mut self, from: IpAddr, serve: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|(_, task)| !task.is_finished());
        let same = |(address, _): &(IpAddr, _)| *address == from;
        let oldest =
            if self.0.iter().filter(|caller| same(caller)).count() >= HANDSHAKES_PER_ADDRESS {
                self.0.iter().position(same)
            } else {
                (self.0.len() >= HANDSHAKES_MAX).then_some(0)
            };
        if let Some((address, task)) = oldest.and_then(|at| self.0.remove(at)) {
            tracing::debug!(%address, "dropping a connection: too many unauthenticated clients");
            task.abort();
        }

        self.0.push_back((from, tokio::spawn(serve).abort_handle()));
    }
}

/// Performs the TLS handshake, and queues the connection if it succeeds.
async fn handshake_and_dispatch(
    tcp: BufReader<TcpStream>,
    credentials: Credentials,
    queues: AcceptQueues,
) {
    let handshake = async {
        tcp.get_ref().set_nodelay(true)?;
        // Subscribe before the handshake, so that a revocation during it isn't missed.
        let trust_changes = credentials.verifier().subscribe();
        let tls = TlsAcceptor::from(Arc::new(credentials.server_config()?));
        match tls.accept(tcp).into_fallible().await {
            Ok(stream) => Ok(Connection::new(stream.into(), trust_changes)),
            Err((error, mut tcp)) => {
                // Closing a socket with unread data resets it, and the client would miss the alert
                // that says why.
                tcp.shutdown().await?;
                let _ = tokio::io::copy(&mut tcp.take(LINGER_BYTES), &mut tokio::io::sink()).await;
                Err(error)
            }
        }
    };

    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => queues.dispatch(stream).await,
        Ok(Err(error)) => tracing::debug!("TLS handshake failed: {error}"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

impl AcceptQueues {
    async fn dispatch(&self, stream: Connection) {
        let queue = match stream.peer().as_ref().map(|client| &client.peer) {
            Ok(Peer::Scheduler(_)) => &self.schedulers,
            Ok(Peer::Node(_)) => &self.nodes,
            Ok(Peer::User(_)) | Err(_) => &self.others,
        };
        // The receiver is gone only while the process shuts down.
        let _ = queue.send(Ok(stream)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pending_handshakes_evict_oldest() {
        let mut handshakes = UntrustedClients::default();
        let (connection, closed) = tokio::sync::oneshot::channel::<()>();
        handshakes.spawn([127, 0, 0, 0].into(), async move {
            let _open = connection;
            std::future::pending().await
        });

        let mut flood = |host: u8| {
            let from = IpAddr::from([127, 0, 0, host]);
            for _ in 0..=HANDSHAKES_PER_ADDRESS {
                handshakes.spawn(from, std::future::pending());
            }
            (handshakes.0.len(), handshakes.0.back().unwrap().0 == from)
        };
        assert_eq!(flood(0), (HANDSHAKES_PER_ADDRESS, true));
        assert!(
            timeout(HANDSHAKE_TIMEOUT, closed).await.is_ok(),
            "the oldest handshake must be evicted"
        );

        for host in 1..32 {
            flood(host);
        }

        assert_eq!(flood(32), (HANDSHAKES_MAX, true));
    }
}
