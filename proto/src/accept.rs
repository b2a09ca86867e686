//! Accepts mutual TLS connections, and routes each one by the identity in its client certificate.

use crate::connect::{ChannelError, certificates};
use crate::tls::{Credentials, Peer, PeerError};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

/// Delay after an accept error that an immediate retry won't fix, such as too many open files.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout of a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of pending TLS handshakes per source IP. A new one evicts the oldest from that IP instead
/// of being refused: a node shares its IP with its tasks, which could otherwise lock it out by filling the
/// limit.
pub const HANDSHAKES_PER_ADDRESS: usize = 256;
/// Maximum number of pending TLS handshakes in total. A new one evicts the oldest, so that stalled clients
/// can't lock others out.
const HANDSHAKES_MAX: usize = 8192;

/// A connection from a client whose certificate, if it has one, was signed by the cluster CA.
pub type AcceptedConnection = io::Result<TlsStream<TcpStream>>;

/// The queues for accepted connections, which keep schedulers separate from all other clients.
#[derive(Debug, Clone)]
pub struct AcceptQueues {
    /// Receives connections from schedulers.
    pub schedulers: mpsc::Sender<AcceptedConnection>,
    /// Receives all other connections.
    pub others: mpsc::Sender<AcceptedConnection>,
    /// Whether `others` also gets HTTP/1.1 clients, and clients without a certificate, such as health checks.
    pub is_public: bool,
}

impl Credentials {
    /// Returns a future that accepts TLS connections forever, and sends each to the queue for its kind of
    /// client: schedulers, or all others.
    ///
    /// # Errors
    /// Fails if the certificates are malformed.
    pub fn accept(
        &self,
        listener: TcpListener,
        queues: AcceptQueues,
    ) -> Result<impl Future<Output = ()> + Send + use<>, ChannelError> {
        let tls = TlsAcceptor::from(Arc::new(self.rustls_server(queues.is_public)?));
        Ok(async move {
            let mut handshakes = Handshakes::default();
            loop {
                match listener.accept().await {
                    Ok((tcp, from)) => {
                        handshakes.spawn(from.ip(), handshake_and_dispatch(tcp, tls.clone(), queues.clone()))
                    }
                    Err(error) => {
                        tracing::warn!("failed to accept a connection: {error}");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        })
    }

    /// Accepts TLS connections in a background task, for a server that treats all clients alike.
    ///
    /// # Errors
    /// Fails if the certificates are malformed.
    pub fn incoming(
        &self,
        listener: TcpListener,
    ) -> Result<ReceiverStream<AcceptedConnection>, ChannelError> {
        let (queue, connections) = mpsc::channel(1);
        tokio::spawn(
            self.accept(
                listener,
                AcceptQueues { schedulers: queue.clone(), others: queue, is_public: false },
            )?,
        );
        Ok(ReceiverStream::new(connections))
    }

    fn rustls_server(&self, is_public: bool) -> Result<ServerConfig, ChannelError> {
        let verifier = WebPkiClientVerifier::builder(Arc::new(self.roots()?));
        let verifier = if is_public { verifier.allow_unauthenticated() } else { verifier }.build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        let builder = ServerConfig::builder().with_client_cert_verifier(verifier);
        let mut config =
            builder.with_single_cert(certificates(&self.cert, "certificate")?, self.private_key()?)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.alpn_protocols.extend(is_public.then(|| b"http/1.1".to_vec()));
        Ok(config)
    }
}

/// The pending TLS handshakes, oldest first.
#[derive(Default)]
struct Handshakes(VecDeque<(IpAddr, AbortHandle)>);

impl Handshakes {
    /// Spawns a TLS handshake task. If too many are pending, aborts the oldest one, which closes its
    /// connection.
    fn spawn(&mut self, from: IpAddr, handshake: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|(_, task)| !task.is_finished());
        let same = |(address, _): &(IpAddr, _)| *address == from;
        let oldest = if self.0.iter().filter(|caller| same(caller)).count() >= HANDSHAKES_PER_ADDRESS {
            self.0.iter().position(same)
        } else {
            (self.0.len() >= HANDSHAKES_MAX).then_some(0)
        };
        if let Some((address, task)) = oldest.and_then(|at| self.0.remove(at)) {
            tracing::debug!(%address, "dropping a connection: too many pending TLS handshakes");
            task.abort();
        }
        self.0.push_back((from, tokio::spawn(handshake).abort_handle()));
    }
}

/// Performs the TLS handshake, and queues the connection if it succeeds.
async fn handshake_and_dispatch(tcp: TcpStream, tls: TlsAcceptor, queues: AcceptQueues) {
    let handshake = async {
        tcp.set_nodelay(true)?;
        tls.accept(tcp).await
    };
    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => queues.dispatch(stream).await,
        Ok(Err(error)) => tracing::debug!("TLS handshake failed: {error}"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// Returns the identity in a connection's client certificate.
///
/// # Errors
/// Fails if there is no certificate, or it has no valid identity.
pub fn peer_of(stream: &TlsStream<TcpStream>) -> Result<Peer, PeerError> {
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    Peer::of_certificate(certificates.first().ok_or(PeerError::NoCertificate)?)
}

impl AcceptQueues {
    async fn dispatch(&self, stream: TlsStream<TcpStream>) {
        let is_scheduler = matches!(peer_of(&stream), Ok(Peer::Scheduler(_)));
        let queue = if is_scheduler { &self.schedulers } else { &self.others };
        // The receiver is gone only while the process shuts down.
        let _ = queue.send(Ok(stream)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pending_handshakes_evict_oldest() {
        let mut handshakes = Handshakes::default();
        let (connection, closed) = tokio::sync::oneshot::channel::<()>();
        handshakes.spawn([127, 0, 0, 0].into(), async move {
            let _open = connection;
            std::future::pending().await
        });
        let mut flood = |host: u8| {
            let from = IpAddr::from([127, 0, 0, host]);
            (0..=HANDSHAKES_PER_ADDRESS).for_each(|_| handshakes.spawn(from, std::future::pending()));
            (handshakes.0.len(), handshakes.0.back().unwrap().0 == from)
        };
        assert_eq!(flood(0), (HANDSHAKES_PER_ADDRESS, true));
        assert!(timeout(HANDSHAKE_TIMEOUT, closed).await.is_ok(), "the oldest handshake must be evicted");
        for host in 1..32 {
            flood(host);
        }
        assert_eq!(flood(32), (HANDSHAKES_MAX, true));
    }
}
