//! Client connections that verify the server's identity.
//!
//! Every certificate in the cluster is also valid as a server certificate, so a stolen node key could
//! impersonate a scheduler to a client that only checks the CA. This module also checks the server's URI SAN
//! before any data is sent.

use crate::tls::{Credentials, Peer, SERVER_NAME};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// The identity that the server of a connection must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedPeer {
    /// The server must be exactly the given scheduler, node or user.
    Exactly(Peer),
    /// The server may be any of the schedulers.
    AnyScheduler,
    /// The server may be any node's agent.
    AnyNode,
}

impl fmt::Display for ExpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExpectedPeer::Exactly(peer) => peer.fmt(f),
            ExpectedPeer::AnyScheduler => f.write_str("a scheduler"),
            ExpectedPeer::AnyNode => f.write_str("a node"),
        }
    }
}

impl ExpectedPeer {
    /// Whether `peer` has the expected identity.
    pub fn matches(&self, peer: &Peer) -> bool {
        match self {
            ExpectedPeer::Exactly(expected) => expected == peer,
            ExpectedPeer::AnyScheduler => matches!(peer, Peer::Scheduler(_)),
            ExpectedPeer::AnyNode => matches!(peer, Peer::Node(_)),
        }
    }
}

/// Failure to create a gRPC channel. An unreachable or unexpected peer is only detected when the channel is
/// used.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The address is not of the form `host:port`.
    #[error("invalid address {address:?}: expected host:port")]
    Address {
        address: String,
        #[source]
        cause: tonic::transport::Error,
    },
    /// A PEM file lacks the expected certificate or key.
    #[error("failed to read the {what} from its PEM file")]
    Pem {
        /// The item that was expected in the PEM file, such as `certificate` or `key`.
        what: &'static str,
        #[source]
        cause: rustls::pki_types::pem::Error,
    },
    /// The TLS library rejected the certificates or the key.
    #[error("failed to set up TLS")]
    Tls(#[from] rustls::Error),
}

impl Credentials {
    /// Creates a channel to `host:port` that connects lazily, reconnects automatically, and only accepts a
    /// server with the expected identity.
    ///
    /// # Errors
    /// Fails if the address or the certificates are malformed.
    pub fn channel_to(&self, address: &str, expected: ExpectedPeer) -> Result<Channel, ChannelError> {
        self.channel_with(address, expected, |endpoint| endpoint)
    }

    /// Like [`Credentials::channel_to`], but lets `settings` override the default endpoint settings.
    ///
    /// # Errors
    /// Fails if the address or the certificates are malformed.
    pub fn channel_with(
        &self,
        address: &str,
        expected: ExpectedPeer,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, ChannelError> {
        let config = Arc::new(self.rustls_client()?);
        let malformed = |cause| ChannelError::Address { address: address.into(), cause };
        // The connector handles TLS, so the endpoint sees plain HTTP/2.
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(malformed)?;
        let address: Arc<str> = address.into();
        let connector =
            tower::service_fn(move |_| connect(config.clone(), address.clone(), expected.clone()));
        Ok(settings(with_defaults(endpoint)).connect_with_connector_lazy(connector))
    }

    fn rustls_client(&self) -> Result<ClientConfig, ChannelError> {
        let builder = ClientConfig::builder().with_root_certificates(self.roots()?);
        let mut config = if self.cert.is_empty() && self.key.is_empty() {
            builder.with_no_client_auth()
        } else {
            builder.with_client_auth_cert(certificates(&self.cert, "certificate")?, self.private_key()?)?
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    pub(crate) fn roots(&self) -> Result<RootCertStore, ChannelError> {
        let mut roots = RootCertStore::empty();
        certificates(&self.ca, "CA certificate")?.into_iter().try_for_each(|root| roots.add(root))?;
        Ok(roots)
    }

    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, ChannelError> {
        PrivateKeyDer::from_pem_slice(&self.key).map_err(|cause| ChannelError::Pem { what: "key", cause })
    }
}

/// Parses one or more certificates.
pub(crate) fn certificates(
    pem: &[u8],
    what: &'static str,
) -> Result<Vec<CertificateDer<'static>>, ChannelError> {
    let all = CertificateDer::from_pem_slice(pem).and_then(|_| CertificateDer::pem_slice_iter(pem).collect());
    all.map_err(|cause| ChannelError::Pem { what, cause })
}

/// Applies the default connection settings. Their HTTP/2 keep-alive detects a dead peer within about ten
/// seconds.
fn with_defaults(endpoint: Endpoint) -> Endpoint {
    endpoint
        .tcp_nodelay(true)
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(Duration::from_secs(3))
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
}

async fn connect(
    config: Arc<ClientConfig>,
    address: Arc<str>,
    expected: ExpectedPeer,
) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    let tcp = TcpStream::connect(&*address).await?;
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let tls = TlsConnector::from(config).connect(name, tcp).await?;
    let certificates = tls.get_ref().1.peer_certificates().unwrap_or_default();
    let peer = certificates.first().map(|leaf| Peer::of_certificate(leaf));
    match peer {
        Some(Ok(peer)) if expected.matches(&peer) => Ok(TokioIo::new(tls)),
        Some(Ok(peer)) => Err(refused(&format!("the server at {address} is {peer}, not {expected}"))),
        Some(Err(error)) => Err(refused(&format!("failed to identify the server at {address}: {error}"))),
        None => Err(refused(&format!("the server at {address} presented no certificate"))),
    }
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}
