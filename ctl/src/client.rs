//! The API client, with failover between schedulers.
//!
//! Every scheduler serves the API. If one is unreachable or has no leader, the client retries the request on
//! the next one. Writes carry a request ID, so a retried write is applied at most once.

use crate::connection::{Connection, Endpoints};
use crate::error::CallError;
use dray_proto::connect::ExpectedPeer;
use dray_proto::status::{details, leader_hint, root_cause};
use dray_proto::tls::Credentials;
use std::cell::Cell;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

/// Request timeout if `--timeout` isn't given.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for one scheduler before trying the next.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size, large enough to list all objects of a large cluster.
pub(crate) const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// Delay before retrying a request after it has failed on every scheduler.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An API client for the schedulers of one cluster.
pub(crate) struct Client {
    schedulers: Vec<SchedulerChannel>,
    /// Index of the scheduler that responded last, which the next request tries first.
    current: Cell<usize>,
    timeout: Option<Duration>,
}

/// A lazily connected gRPC channel to one scheduler.
#[derive(Clone)]
struct SchedulerChannel {
    name: String,
    channel: Channel,
}

/// How long to keep retrying when no scheduler is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Fail after trying every scheduler twice, because there may be no scheduler running at all.
    FailFast,
    /// Retry until the timeout expires. Used when a scheduler responded recently.
    UntilTimeout,
}

impl Client {
    /// Creates a client. Connections are established lazily, by the first request.
    pub(crate) fn new(connection: &Connection) -> anyhow::Result<Client> {
        let schedulers = match connection.endpoints()? {
            Endpoints::Sockets(paths) => paths.iter().map(|path| socket(path)).collect::<Result<_, _>>()?,
            Endpoints::Servers { servers, files } => {
                let credentials = Credentials::load(&files)?;
                servers.iter().map(|server| tcp(&credentials, server)).collect::<Result<_, _>>()?
            }
        };
        Ok(Client { schedulers, current: Cell::new(0), timeout: connection.timeout })
    }

    /// Returns the value of `--timeout`, if given.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        self.timeout
    }

    /// Whether a request that failed with `status` may succeed on another scheduler.
    pub(crate) fn is_retryable(status: &Status) -> bool {
        RetryReason::of(status).is_some()
    }

    /// Sends a request, failing over until a scheduler responds. `request` is called once per attempt and
    /// must send the same request each time.
    pub(crate) async fn call<T, F>(&self, request: impl Fn(Channel) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with(RetryPolicy::FailFast, Some(ATTEMPT_TIMEOUT), request).await
    }

    /// Sends a request to every scheduler concurrently. Returns the responses that arrive within `limit`,
    /// each with a client pinned to the scheduler that sent it.
    pub(crate) async fn call_each<T, F>(
        &self,
        limit: Duration,
        request: impl Fn(Channel) -> F,
    ) -> Vec<(Client, T)>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let responses = self.schedulers.iter().map(async |scheduler| {
            let response = with_timeout(Some(limit), request(scheduler.channel.clone())).await.ok()?;
            let client =
                Client { schedulers: vec![scheduler.clone()], current: Cell::new(0), timeout: self.timeout };
            Some((client, response.into_inner()))
        });
        futures::future::join_all(responses).await.into_iter().flatten().collect()
    }

    /// Like [`Client::call`], with an explicit retry policy and per-attempt timeout. If `attempt` is `None`,
    /// an attempt is limited only by `--timeout`.
    pub(crate) async fn call_with<T, F>(
        &self,
        retry: RetryPolicy,
        attempt: Option<Duration>,
        request: impl Fn(Channel) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT);
        let mut round = RetryRound::default();
        loop {
            let scheduler = &self.schedulers[self.current.get()];
            let left = deadline.saturating_duration_since(Instant::now());
            let limit = attempt.map(|limit| limit.min(left)).or(self.timeout.map(|_| left));
            let status = match with_timeout(limit, request(scheduler.channel.clone())).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            let Some(reason) = RetryReason::of(&status) else {
                return Err(CallError::from(status));
            };
            round.tried.push(FailedAttempt { scheduler: scheduler.name.clone(), reason, status });
            self.current.set((self.current.get() + 1) % self.schedulers.len());
            if round.tried.len() < self.schedulers.len() {
                continue;
            }
            if round.is_last(retry) || Instant::now() + RETRY_DELAY >= deadline {
                return Err(round.error());
            }
            tokio::time::sleep(RETRY_DELAY).await;
            round = RetryRound { number: round.number + 1, tried: Vec::new() };
        }
    }
}

/// Creates a channel to a scheduler's Unix socket.
fn socket(path: &std::path::Path) -> anyhow::Result<SchedulerChannel> {
    let path = std::path::absolute(path)?;
    let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()))?;
    Ok(SchedulerChannel { name: path.display().to_string(), channel: endpoint.connect_lazy() })
}

/// Creates a TLS channel to a scheduler at `HOST:PORT`.
fn tcp(credentials: &Credentials, server: &str) -> anyhow::Result<SchedulerChannel> {
    let malformed =
        || anyhow::anyhow!("invalid server address {server:?}: must be HOST:PORT, e.g. 10.0.0.5:7000");
    let (host, port) = server.rsplit_once(':').ok_or_else(malformed)?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return Err(malformed());
    }
    let channel = credentials.channel_to(server, ExpectedPeer::AnyScheduler)?;
    Ok(SchedulerChannel { name: server.to_owned(), channel })
}

async fn with_timeout<T>(
    limit: Option<Duration>,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match limit {
        None => request.await,
        Some(limit) => tokio::time::timeout(limit, request)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out"))),
    }
}

/// Why a request is retried on another scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryReason {
    /// The connection to the scheduler failed.
    Unreachable,
    /// The scheduler is temporarily unavailable: it has no leader, or the request timed out.
    Transient,
    /// The scheduler responded that it can't reach an upstream peer, such as a node.
    UpstreamUnreachable,
}

impl RetryReason {
    /// Returns why a request that failed with this gRPC status should be retried, or `None` if the status is
    /// the cluster's final response.
    fn of(status: &Status) -> Option<RetryReason> {
        match status.code() {
            Code::Unavailable if root_cause(status).is_some() => Some(RetryReason::Unreachable),
            Code::Unavailable if matches!(details(status).reason.as_str(), "NoLeader" | "Unknown") => {
                Some(RetryReason::Transient)
            }
            Code::Unavailable => Some(RetryReason::UpstreamUnreachable),
            Code::DeadlineExceeded => Some(RetryReason::Transient),
            Code::Unknown | Code::Cancelled | Code::Internal => {
                root_cause(status).map(|_| RetryReason::Unreachable)
            }
            Code::FailedPrecondition => leader_hint(status).map(|_| RetryReason::Transient),
            _ => None,
        }
    }
}

/// The failed attempts of one pass over all schedulers while retrying a request.
#[derive(Default)]
struct RetryRound {
    number: u32,
    tried: Vec<FailedAttempt>,
}

/// A failed attempt to send a request to one scheduler.
struct FailedAttempt {
    scheduler: String,
    reason: RetryReason,
    status: Status,
}

impl RetryRound {
    /// Whether to stop retrying the request after this pass over all schedulers.
    fn is_last(&self, retry: RetryPolicy) -> bool {
        let temporary = self.tried.iter().any(|tried| tried.reason == RetryReason::Transient);
        retry == RetryPolicy::FailFast && !temporary && self.number > 0
    }

    /// Returns the error to report: a scheduler's error response if there was one, otherwise that none
    /// responded.
    fn error(self) -> CallError {
        let why = |tried: &FailedAttempt| {
            root_cause(&tried.status).unwrap_or_else(|| tried.status.message().into())
        };
        let errors = self.tried.iter().map(|tried| (tried.scheduler.clone(), why(tried))).collect();
        let responded = self.tried.into_iter().find(|tried| tried.reason != RetryReason::Unreachable);
        match responded {
            Some(responded) if responded.status.code() != Code::DeadlineExceeded => responded.status.into(),
            Some(_) | None => CallError::Unreachable { tried: errors },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::status::{not_leader, with_reason};

    #[test]
    fn classifies_retryable_statuses() {
        let broken = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let mut lost = Status::new(Code::Unavailable, "transport error");
        lost.set_source(std::sync::Arc::new(broken));
        for (status, reason) in [
            (lost, Some(RetryReason::Unreachable)),
            (with_reason(Code::Unavailable, "NoLeader", "election"), Some(RetryReason::Transient)),
            (not_leader(Some("10.77.0.1:7000")), Some(RetryReason::Transient)),
            (Status::deadline_exceeded("slow"), Some(RetryReason::Transient)),
            (Status::unavailable("node-1: no connection"), Some(RetryReason::UpstreamUnreachable)),
            (Status::failed_precondition("not running"), None),
            (Status::internal("a defect"), None),
            (Status::not_found("no such task"), None),
        ] {
            assert_eq!(RetryReason::of(&status), reason, "{status:?}");
        }
    }

    #[test]
    fn fails_fast_when_unreachable_and_reports_best_error() {
        let tried = |reason, status| FailedAttempt { scheduler: "a".into(), reason, status };
        let dead = || tried(RetryReason::Unreachable, Status::unavailable("refused"));
        let electing = || {
            tried(RetryReason::Transient, with_reason(Code::Unavailable, "NoLeader", "no leader is known"))
        };
        for (number, tried, retry, last) in [
            (0, vec![dead()], RetryPolicy::FailFast, false),
            (1, vec![dead()], RetryPolicy::FailFast, true),
            (9, vec![dead()], RetryPolicy::UntilTimeout, false),
            (9, vec![dead(), electing()], RetryPolicy::FailFast, false),
        ] {
            assert_eq!(RetryRound { number, tried }.is_last(retry), last);
        }
        let error = RetryRound { number: 1, tried: vec![dead(), electing()] }.error();
        assert_eq!(error.to_string(), "no leader is known (NoLeader)");
        assert!(RetryRound { number: 1, tried: vec![dead()] }.error().to_string().contains("a: refused"));
    }
}
