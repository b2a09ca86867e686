//! Serves HTTP/2 and HTTP/1.1 on accepted connections, and tells each request who sent it.

use super::drain;
use axum::Router;
use dray_proto::tls::Peer;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

/// Maximum number of concurrent RPCs per connection, including streaming RPCs.
const STREAMS_MAX: u32 = 1024;
/// HTTP/2 keepalive interval and timeout. An unresponsive peer is disconnected after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Timeout for the headers of an HTTP/1.1 request.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections without a certificate. A new one evicts the oldest, so that idle
/// clients can't lock health checks out.
const ANONYMOUS_MAX: usize = 256;
/// How long a connection without a certificate may last.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(10);
/// Bytes that a connection without a certificate may have in flight, and in the headers of a request.
const ANONYMOUS_BYTES_MAX: u32 = 64 << 10;

/// The connections of one listener.
pub(super) struct Connections {
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The connections without a certificate, oldest first.
    anonymous: VecDeque<AbortHandle>,
}

impl Connections {
    /// Once `stop` is canceled, connections take no new requests.
    pub(super) fn new(stop: CancellationToken) -> Connections {
        Connections { stop, tasks: TaskTracker::new(), anonymous: VecDeque::new() }
    }

    /// Returns `None` if the server stops before `accept` completes.
    pub(super) async fn until_stopped<T>(&self, accept: impl Future<Output = T>) -> Option<T> {
        self.stop.run_until_cancelled(accept).await
    }

    pub(super) fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: Router,
        peer: Peer,
    ) {
        let mut http = Builder::new(TokioExecutor::new());
        http.http1().timer(TokioTimer::new()).header_read_timeout(HEADERS_TIMEOUT);
        http.http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(16 << 20);
        self.tasks.spawn(run(http, stream, router, peer, self.stop.clone()));
    }

    /// Serves a connection briefly and with little memory. `why` says what is wrong with its certificate.
    pub(super) fn serve_anonymous(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: Router,
        why: String,
    ) {
        self.anonymous.retain(|task| !task.is_finished());
        let evicted = self.anonymous.len().saturating_sub(ANONYMOUS_MAX - 1);
        self.anonymous.drain(..evicted).for_each(|task| task.abort());
        let mut http = Builder::new(TokioExecutor::new());
        http.http1().max_buf_size(ANONYMOUS_BYTES_MAX as usize);
        http.http2().max_concurrent_streams(4).initial_connection_window_size(ANONYMOUS_BYTES_MAX);
        let serving =
            tokio::time::timeout(ANONYMOUS_LIFETIME, run(http, stream, router, why, self.stop.clone()));
        self.anonymous.push_back(self.tasks.spawn(serving).abort_handle());
    }

    /// Waits until all connections have ended.
    pub(super) async fn close(self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Serves one connection, adding `caller` to the extensions of its requests.
async fn run(
    http: Builder<TokioExecutor>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    caller: impl Clone + Send + Sync + 'static,
    stop: CancellationToken,
) {
    let service = hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(caller.clone());
        router.clone().oneshot(drain::on_drop(request))
    });
    let mut connection = pin!(http.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let ended = match stop.run_until_cancelled(connection.as_mut()).await {
        Some(ended) => ended,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!("a connection failed: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn idle_anonymous_clients_cannot_lock_out_a_health_check() {
        let mut connections = Connections::new(CancellationToken::new());
        let router = Router::new().fallback(async || "ok");
        let mut connect = || {
            let (client, server) = tokio::io::duplex(4096);
            connections.serve_anonymous(server, router.clone(), String::new());
            client
        };
        let mut idle: Vec<_> = (0..ANONYMOUS_MAX).map(|_| connect()).collect();
        let (mut probe, mut response) = (connect(), String::new());
        probe.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
        probe.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("ok"), "{response}");
        let closed = tokio::time::timeout(ANONYMOUS_LIFETIME / 2, idle[0].read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }
}
