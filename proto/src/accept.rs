//! Accepts connections with TLS, and tells who calls before anything else is known of a connection.

use crate::connect::{ChannelError, Parsed};
use crate::tls::{Credentials, Peer};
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

/// The pause after an error that another try won't mend, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a caller's handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many callers from one address may be in their handshake. The next one takes the place of their oldest: a
/// node shares its address with its tasks, which must not lock it out.
pub const HANDSHAKES_PER_ADDRESS: usize = 256;
/// How many callers may be in their handshake. The next one takes the place of the oldest, so that silent callers lock nobody out.
const HANDSHAKES_MAX: usize = 8192;

/// A connection from somebody whose certificate is the cluster's.
pub type Accepted = io::Result<TlsStream<TcpStream>>;

/// Where connections go: those of schedulers apart from all others.
#[derive(Debug, Clone)]
pub struct Doors {
    /// For schedulers.
    pub schedulers: mpsc::Sender<Accepted>,
    /// For nodes and users.
    pub others: mpsc::Sender<Accepted>,
}

impl Credentials {
    /// Accepts connections for ever.
    ///
    /// # Errors
    /// The certificates are malformed.
    pub fn accept(
        &self,
        listener: TcpListener,
        doors: Doors,
    ) -> Result<impl Future<Output = ()> + Send + use<>, ChannelError> {
        let tls = TlsAcceptor::from(Arc::new(self.rustls_server()?));
        Ok(async move {
            let mut handshakes = Handshakes::default();
            loop {
                match listener.accept().await {
                    Ok((tcp, from)) => handshakes.begin(from.ip(), let_in(tcp, tls.clone(), doors.clone())),
                    Err(error) => {
                        tracing::warn!("accept a connection: {error}");
                        sleep(PAUSE).await;
                    }
                }
            }
        })
    }

    /// Accepts connections on a task of its own, for a server that treats all callers alike.
    ///
    /// # Errors
    /// The certificates are malformed.
    pub fn incoming(&self, listener: TcpListener) -> Result<ReceiverStream<Accepted>, ChannelError> {
        let (door, callers) = mpsc::channel(1);
        tokio::spawn(self.accept(listener, Doors { schedulers: door.clone(), others: door })?);
        Ok(ReceiverStream::new(callers))
    }

    fn rustls_server(&self) -> Result<ServerConfig, ChannelError> {
        let Parsed { roots, chain, key } = self.parse()?;
        let verifier = WebPkiClientVerifier::builder(Arc::new(roots)).build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        let builder = ServerConfig::builder().with_client_cert_verifier(verifier);
        let mut config = builder.with_single_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// The callers who haven't shown a certificate yet, oldest first.
#[derive(Default)]
struct Handshakes(VecDeque<(IpAddr, AbortHandle)>);

impl Handshakes {
    /// Runs a handshake, and makes room for it if necessary. Dropping a handshake closes its connection.
    fn begin(&mut self, from: IpAddr, handshake: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|(_, task)| !task.is_finished());
        let same = |(address, _): &(IpAddr, _)| *address == from;
        let oldest = if self.0.iter().filter(|caller| same(caller)).count() >= HANDSHAKES_PER_ADDRESS {
            self.0.iter().position(same)
        } else {
            (self.0.len() >= HANDSHAKES_MAX).then_some(0)
        };
        if let Some((address, task)) = oldest.and_then(|at| self.0.remove(at)) {
            tracing::debug!(%address, "turn a caller away: too many handshakes are unfinished");
            task.abort();
        }
        self.0.push_back((from, tokio::spawn(handshake).abort_handle()));
    }
}

/// Lets a caller in who is one of the cluster's.
async fn let_in(tcp: TcpStream, tls: TlsAcceptor, doors: Doors) {
    let shaken = async {
        tcp.set_nodelay(true)?;
        tls.accept(tcp).await
    };
    match timeout(HANDSHAKE_TIMEOUT, shaken).await {
        Ok(Ok(stream)) => doors.open(stream).await,
        Ok(Err(error)) => tracing::debug!("a caller's handshake: {error}"),
        Err(_) => tracing::debug!("a caller hasn't finished its handshake in time"),
    }
}

impl Doors {
    async fn open(&self, stream: TlsStream<TcpStream>) {
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let is_scheduler = matches!(
            certificates.first().map(|leaf| Peer::of_certificate(leaf)),
            Some(Ok(Peer::Scheduler(_)))
        );
        let door = if is_scheduler { &self.schedulers } else { &self.others };
        // Nobody serves any more when this process ends.
        let _ = door.send(Ok(stream)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_callers_are_bounded_and_lock_nobody_out() {
        let mut handshakes = Handshakes::default();
        let (connection, closed) = tokio::sync::oneshot::channel::<()>();
        handshakes.begin([127, 0, 0, 0].into(), async move {
            let _open = connection;
            std::future::pending().await
        });
        let mut flood = |host: u8| {
            let from = IpAddr::from([127, 0, 0, host]);
            (0..=HANDSHAKES_PER_ADDRESS).for_each(|_| handshakes.begin(from, std::future::pending()));
            (handshakes.0.len(), handshakes.0.back().unwrap().0 == from)
        };
        assert_eq!(flood(0), (HANDSHAKES_PER_ADDRESS, true));
        assert!(timeout(HANDSHAKE_TIMEOUT, closed).await.is_ok(), "the oldest makes room");
        for host in 1..32 {
            flood(host);
        }
        assert_eq!(flood(32), (HANDSHAKES_MAX, true));
    }
}
