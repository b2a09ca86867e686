//! A TLS connection that fails as soon as its peer is no longer trusted, and with it all calls on
//! it.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use super::verifier::TrustChanges;
use super::{Certificate, PeerError};

// The protocols that a client can ask for (ALPN, RFC 7301).
pub(crate) const HTTP_2: &[u8] = b"h2";
pub(crate) const PAGE_STREAM: &[u8] = b"dray-pages";

/// Who is at the other end of a connection. A server adds it to the extensions of each request.
pub type PeerCertificate = Result<Arc<Certificate>, PeerError>;

/// An established TLS connection.
pub struct Connection {
    stream: TlsStream<BufReader<TcpStream>>,
    peer: PeerCertificate,
    /// `None` once the peer is distrusted.
    distrust: Option<Pin<Box<dyn Future<Output = rustls::Error> + Send + Sync>>>,
}

impl Connection {
    pub(crate) fn new(
        stream: TlsStream<BufReader<TcpStream>>,
        changes: TrustChanges,
    ) -> Connection {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let peer = Certificate::first_of(&chain).map(Arc::new);
        Connection { stream, peer, distrust: Some(Box::pin(changes.distrust(chain))) }
    }

    pub fn peer(&self) -> &PeerCertificate {
        &self.peer
    }

    /// Returns whether the connection comes from [`super::Credentials::connect_page_stream`].
    pub fn is_page_stream(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(PAGE_STREAM)
    }

    /// Returns the remote address of the underlying TCP connection.
    ///
    /// # Errors
    /// Fails only if the peer has already disconnected.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.get_ref().peer_addr()
    }

    /// Returns the stream unless the peer is distrusted, and wakes the task when that changes.
    fn trusted(
        &mut self,
        context: &mut Context<'_>,
    ) -> io::Result<Pin<&mut TlsStream<BufReader<TcpStream>>>> {
        match self.distrust.as_mut().map(|distrust| distrust.as_mut().poll(context)) {
            Some(Poll::Pending) => return Ok(Pin::new(&mut self.stream)),
            Some(Poll::Ready(error)) => {
                let peer = self.peer.as_ref().map(|certificate| certificate.peer.to_string());
                tracing::info!(peer = peer.unwrap_or_default(), "closing a connection: {error}");
                self.distrust = None;
            }
            None => {}
        }

        Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the peer's certificate is no longer trusted",
        ))
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.get_ref().0.get_ref().as_fd()
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("peer_addr", &self.peer_addr()).finish_non_exhaustive()
    }
}

impl Connected for Connection {
    type ConnectInfo = PeerCertificate;

    fn connect_info(&self) -> PeerCertificate {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.trusted(context)?.poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted(context)?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_shutdown(context)
    }
}
