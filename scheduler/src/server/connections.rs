//! Serves HTTP/2 and HTTP/1.1 on accepted connections, and tells each request who sent it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, Version, header};
use dray_pki::tls::{Peer, PeerCertificate};
use futures::TryFutureExt;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::drain;

/// Maximum number of concurrent RPCs per connection, including streaming RPCs. Enough for the 1,000
/// watchers of the API benchmark on one connection.
const STREAMS_MAX: u32 = 1024;
/// HTTP/2 keepalive interval and timeout. An unresponsive peer is disconnected after twice this
/// time. Less would drop peers that are only busy, and more would keep dead streams.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Timeout for the headers of an HTTP/1.1 request. Generous for a slow link, and no longer than
/// [`ANONYMOUS_LIFETIME`].
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of anonymous connections, which have presented neither a certificate nor a valid
/// token. A new one evicts the oldest, so that idle clients can't lock health checks out. Far more
/// than load balancers and joining nodes need.
const ANONYMOUS_MAX: usize = 256;
/// How long a connection may stay anonymous. In the second half, a response ends it, so that a busy
/// client isn't cut off in the middle of a request. Generous for a health check or a login, which
/// need one request.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(10);
/// An anonymous connection ends after this many responses, which stay in memory if the client
/// doesn't read them. After half as many, the client is asked to reconnect. Balances that memory
/// against the cost of new handshakes.
const ANONYMOUS_RESPONSES_MAX: usize = 64;
/// Maximum size of the headers of an HTTP/1.1 request. Far above a token and a browser's cookies.
const HEADERS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent gRPC health checks and joins per connection. No other call of an
/// anonymous client is read. Few, because an honest client makes one at a time.
const ANONYMOUS_CALLS_MAX: usize = 4;

/// The connections of one listener.
pub(super) struct Connections {
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The anonymous connections, oldest first.
    anonymous: VecDeque<(Arc<Origin>, AbortHandle)>,
}

/// What is known about the client of a connection. Every request has it in its extensions.
pub(super) struct Origin {
    /// The client's address, and who its certificate says that it is. `None` on the Unix socket.
    tls: Option<(SocketAddr, PeerCertificate)>,
    is_trusted: AtomicBool,
    anonymous_calls: Semaphore,
    anonymous_responses: AtomicUsize,
    /// Closes the connection at once.
    abort: CancellationToken,
}

impl Origin {
    pub(super) fn socket() -> Origin {
        Origin {
            tls: None,
            is_trusted: true.into(),
            anonymous_calls: Semaphore::new(ANONYMOUS_CALLS_MAX),
            anonymous_responses: 0.into(),
            abort: CancellationToken::new(),
        }
    }

    pub(super) fn tls(address: SocketAddr, peer: PeerCertificate) -> Origin {
        // A user's certificate may have been revoked.
        let is_daemon = peer
            .as_ref()
            .is_ok_and(|client| matches!(client.peer, Peer::Scheduler(_) | Peer::Node(_)));
        Origin { is_trusted: is_daemon.into(), tls: Some((address, peer)), ..Origin::socket() }
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.tls.as_ref().map(|(address, _)| *address)
    }

    pub(super) fn peer(&self) -> Option<&PeerCertificate> {
        self.tls.as_ref().map(|(_, peer)| peer)
    }

    /// Records that the connection has presented a valid credential.
    pub(super) fn lift_anonymous_limits(&self) {
        self.is_trusted.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_anonymous_call_slot(&self) -> Option<SemaphorePermit<'_>> {
        self.anonymous_calls.try_acquire().ok()
    }

    /// Counts a response to an anonymous client. Returns whether the connection should take no more
    /// requests.
    fn count_anonymous_response(&self) -> bool {
        let responses = self.anonymous_responses.fetch_add(1, Ordering::Relaxed);
        if responses >= ANONYMOUS_RESPONSES_MAX {
            self.abort.cancel();
        }
        responses >= ANONYMOUS_RESPONSES_MAX / 2
    }

    fn is_anonymous(&self) -> bool {
        !self.is_trusted.load(Ordering::Relaxed)
    }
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

    /// Serves a connection in a new Tokio task. Anybody can open an anonymous connection, so their
    /// number and their lifetime are limited. One stops being anonymous when it presents a valid
    /// token.
    pub(super) fn serve(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: Router,
        origin: Origin,
    ) {
        let origin = Arc::new(origin);
        // The stream is boxed, because the future holds space for it several times, and a TLS
        // stream takes over a kilobyte.
        let serving = run(Box::new(stream), router, origin.clone(), self.stop.child_token());
        if origin.is_anonymous() {
            self.spawn_anonymous(serving, origin);
        } else {
            self.tasks.spawn(serving);
        }
    }

    /// Spawns the future that serves an anonymous connection, and limits how long it runs.
    fn spawn_anonymous(
        &mut self,
        serving: impl Future<Output = ()> + Send + 'static,
        origin: Arc<Origin>,
    ) {
        // Make space for this connection by closing the oldest ones that are still anonymous.
        self.anonymous.retain(|(origin, task)| origin.is_anonymous() && !task.is_finished());
        let evicted = self.anonymous.len().saturating_sub(ANONYMOUS_MAX - 1);
        for (_, task) in self.anonymous.drain(..evicted) {
            task.abort();
        }

        let watched = origin.clone();
        let task = self.tasks.spawn(async move {
            let mut serving = pin!(watched.abort.run_until_cancelled(serving));
            let has_timed_out = timeout(ANONYMOUS_LIFETIME, serving.as_mut()).await.is_err();
            // After the timeout, only a client that has authenticated meanwhile is served further.
            if has_timed_out && !watched.is_anonymous() {
                serving.await;
            }
        });
        self.anonymous.push_back((origin, task.abort_handle()));
    }

    /// Waits until all connections have ended.
    pub(super) async fn close(self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Serves one connection, adding its origin and its peer to the extensions of its requests.
/// Canceling `stop` closes this connection gracefully, once its open requests are answered.
async fn run(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    origin: Arc<Origin>,
    stop: CancellationToken,
) {
    let http = http_server();
    let opened = Instant::now();
    let close_gracefully = stop.clone();
    let service =
        hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
            if let Some(peer) = origin.peer() {
                request.extensions_mut().insert(peer.clone());
            }

            request.extensions_mut().insert(origin.clone());
            let origin = origin.clone();
            let close_gracefully = close_gracefully.clone();
            let version = request.version();

            // If a handler drops an HTTP/1.1 body unread, the rest is discarded in the background.
            let request = drain::on_drop(request);
            router.clone().oneshot(request).map_ok(move |mut response| {
                if origin.is_anonymous() {
                    // An anonymous connection is cut off after a fixed time or number of responses.
                    // Halfway to either limit, ask the client to reconnect, so that the cut doesn't
                    // hit a request.
                    let has_many_responses = origin.count_anonymous_response();
                    if has_many_responses || opened.elapsed() > ANONYMOUS_LIFETIME / 2 {
                        ask_to_reconnect(version, response.headers_mut(), &close_gracefully);
                    }
                }

                response
            })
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

/// Returns the settings for serving HTTP/1.1 and HTTP/2.
fn http_server() -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .max_buf_size(HEADERS_BYTES_MAX);

    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20);

    http
}

/// Ends a connection after its current requests. HTTP/1.1 says so in a response's `headers`. HTTP/2
/// has no such header, so canceling `stop` makes [`run`] shut the connection down gracefully.
fn ask_to_reconnect(version: Version, headers: &mut HeaderMap, stop: &CancellationToken) {
    if version == Version::HTTP_2 {
        stop.cancel();
    } else {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn idle_anonymous_clients_cannot_lock_out_a_health_check() {
        let mut connections = Connections::new(CancellationToken::new());
        let router = Router::new().fallback(async || "ok");
        let mut connect = || {
            let (client, server) = tokio::io::duplex(4096);
            connections.serve(
                server,
                router.clone(),
                Origin::tls(
                    ([127, 0, 0, 1], 1).into(),
                    Err(dray_pki::tls::PeerError::NoCertificate),
                ),
            );
            client
        };
        let mut idle: Vec<_> = (0..ANONYMOUS_MAX).map(|_| connect()).collect();

        let mut probe = connect();
        let mut response = String::new();
        probe.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
        probe.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("ok"), "{response}");
        let closed = timeout(ANONYMOUS_LIFETIME / 2, idle[0].read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }

    #[tokio::test]
    async fn busy_anonymous_client_is_told_to_reconnect_before_it_is_cut_off() {
        let (mut client, server) = tokio::io::duplex(4096);
        let origin =
            Origin::tls(([127, 0, 0, 1], 1).into(), Err(dray_pki::tls::PeerError::NoCertificate));
        Connections::new(CancellationToken::new()).serve(
            server,
            Router::new().fallback(async || "ok"),
            origin,
        );

        let mut response = String::new();
        while !response.contains("connection: close") {
            tokio::time::sleep(ANONYMOUS_LIFETIME / 100).await;
            client.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").await.unwrap();
            let mut buffer = [0; 4096];
            let length = client.read(&mut buffer).await.unwrap();
            response = String::from_utf8_lossy(&buffer[..length]).into();
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }
    }

    /// `run` itself never cuts a connection off, so only a graceful shutdown ends this one.
    #[tokio::test]
    async fn busy_anonymous_http2_connection_is_shut_down_gracefully() {
        let (client, server) = tokio::io::duplex(4096);
        let origin =
            Origin::tls(([127, 0, 0, 1], 1).into(), Err(dray_pki::tls::PeerError::NoCertificate));
        tokio::spawn(run(
            server,
            Router::new().fallback(async || ()),
            origin.into(),
            CancellationToken::new(),
        ));

        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client))
                .await
                .unwrap();
        tokio::spawn(connection);

        let request =
            || hyper::Request::get("http://dray/healthz").body(axum::body::Body::empty()).unwrap();
        sender.send_request(request()).await.unwrap();

        let ended = timeout(6 * ANONYMOUS_LIFETIME, async {
            while sender.send_request(request()).await.is_ok() {
                tokio::time::sleep(ANONYMOUS_LIFETIME / 100).await;
            }
        });
        ended.await.expect("the server keeps the connection open");
    }
}
