//! Admits users' requests, over gRPC and REST alike, before their bodies are read, and ends them on
//! revocation.
//!
//! ```text
//! request -> admit -> REST gateway -> supervise -> handler, which checks the namespaces
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use dray_api::access::{self, Right};
use dray_pki::tls::Peer;
use dray_proto::status::Reason;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::Semaphore;
use tokio::time::{timeout, timeout_at};
use tonic::{Code, Status};
use tracing::Instrument as _;

use super::connections::Origin;
use crate::access::audit::{AuditLog, Entry, Quota};
use crate::access::auth::denied;
use crate::access::auth::user::Credential;
use crate::access::caller::{Caller, Claim};
use crate::access::share::{
    CALL_COST, FILE_CALL_COST, MIB_COST, REST_MIB_COST, Share, Shares, cost_of_bytes,
};
use crate::api::REQUEST_BYTES_MAX;
use crate::cluster::Cluster;
use crate::metrics;
use crate::raft::error::ReadError;

/// How long a request that is about to be refused waits for this scheduler to catch up with the
/// leader. Far above a round of Raft, and short because without a leader every refusal takes this
/// long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of requests that wait for the scheduler to catch up. Few, because anybody can
/// send them.
const CATCH_UPS_MAX: usize = 16;
/// How many failed authentications are audited. Enough to show an attack, but anybody can cause
/// them, so they must not fill the disk.
const REJECTIONS_PER_MINUTE: usize = 10;
/// The calls that hold a thread or a process on a node. They count as heavy.
const FILE_CALLS: [&str; 5] =
    ["CopyIn", "CopyOut", "ListFileChanges", "ExportCheckpoint", "ExportVolume"];
/// So do the calls that expand a short text, and keep the result for as long as they are open.
const EXPANDING_CALLS: [&str; 3] = ["Apply", "ApplyCompose", "DeleteCompose"];
/// A call with a larger request than this counts as heavy. With `TENANT_CALLS_MAX` calls, a
/// tenant's other requests take at most 16 MiB.
const LARGE_REQUEST_BYTES: usize = 64 << 10;
/// Room for gRPC's framing.
const BODY_BYTES_MAX: usize = REQUEST_BYTES_MAX + 16;
/// How long a body may take to arrive. Enough for the largest request at a little over 1 Mbit/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The paths of the gRPC calls that need no credential.
const ANONYMOUS_CALL_PATHS: [&str; 2] =
    ["/grpc.health.v1.Health/Check", "/dray.internal.v1.JoinService/Join"];

/// The API call that a request makes.
#[derive(Clone, Copy)]
struct Call {
    /// Empty for a request that is no call, such as one for the OpenAPI file.
    name: &'static str,
    /// The right that the call requires.
    right: Right,
}

#[derive(Clone)]
pub(super) struct Gate {
    cluster: Cluster,
    log: AuditLog,
    shares: Shares,
    catch_ups: Arc<Semaphore>,
    /// Held for a while after each audit entry about a stranger, who must not fill the disk.
    rejections: Arc<Semaphore>,
}

/// Adds the [`Caller`] to a user's request, or refuses it. Internal services check their callers
/// themselves.
pub(super) async fn admit(
    State(gate): State<Gate>,
    Extension(origin): Extension<Arc<Origin>>,
    mut request: Request,
    next: Next,
) -> Response {
    if dray_rest::is_grpc(&request) {
        let path = request.uri().path();
        // Anybody may make these calls, so only their number per connection is limited.
        if ANONYMOUS_CALL_PATHS.contains(&path) {
            let Some(_slot) = origin.take_anonymous_call_slot() else {
                return Status::resource_exhausted("too many calls on one connection").into_http();
            };
            return run_without_user(request, next).await;
        }

        if path.starts_with("/dray.internal.") {
            return run_without_user(request, next).await;
        }
    }

    let call = match identify_call(&request) {
        Ok(call) => call,
        Err(status) => return dray_rest::refuse(&request, status),
    };

    let started = Instant::now();
    let caller = match gate.admit_user(&mut request, call, &origin).await {
        Ok(caller) => Arc::new(caller),
        Err(status) => {
            let instruments = gate.cluster.handle().instruments();
            instruments.record_call(call.name, status.code(), started.elapsed());
            return dray_rest::refuse(&request, status);
        }
    };
    request.extensions_mut().insert(caller.clone());

    // At the default level, formatting these fields would slow every call down.
    let span = tracing::debug_span!("request", call = call.name, user = %caller.identity().name);
    let response = next.run(request).instrument(span).await;
    keep_open_until_sent(response, caller)
}

/// Runs an internal or anonymous call. Its span ends with the response's headers, so a node's open
/// session holds none.
fn run_without_user(request: Request, next: Next) -> impl Future<Output = Response> {
    let span = tracing::debug_span!("request", call = request.uri().path());
    next.run(request).instrument(span)
}

impl Gate {
    pub(super) fn new(cluster: Cluster, log: AuditLog) -> Gate {
        Gate {
            cluster,
            log,
            shares: Shares::default(),
            catch_ups: Arc::new(Semaphore::new(CATCH_UPS_MAX)),
            rejections: Arc::new(Semaphore::new(REJECTIONS_PER_MINUTE)),
        }
    }

    /// Finds out who makes a call, checks that the user may, and waits for the user's turn.
    async fn admit_user(
        &self,
        request: &mut Request,
        call: Call,
        origin: &Origin,
    ) -> Result<Caller, Status> {
        let claim = Claim {
            credential: credential(request.headers(), origin)?,
            address: origin.address(),
            call: call.name,
            right: call.right,
            drops_admin_role: request.headers().contains_key(access::WITHOUT_ADMIN_HEADER),
        };

        let caller = self.check_access(claim, origin).await?;
        self.charge(caller, call.name, request).await
    }

    /// Authenticates a claim, and checks that its user may make the call. Refusals are audited. A
    /// valid credential lifts the limits of an anonymous connection, even if the call is refused.
    async fn check_access(&self, claim: Claim, origin: &Origin) -> Result<Caller, Status> {
        // A removed scheduler is about to exit, and its state is stale.
        if self.cluster.peers().is_removed(self.cluster.id()) {
            return Err(ReadError::Removed.into());
        }

        // Most calls are allowed by this scheduler's own state, without asking the leader.
        let authenticate = || Caller::authenticate(&self.cluster, &self.log, claim.clone());
        if let Some(caller) = authenticate().ok().filter(|caller| caller.check_call().is_ok()) {
            origin.lift_anonymous_limits();
            return Ok(caller);
        }

        // The token or the role may be newer than this scheduler's state, so catch up and check
        // again before refusing.
        self.catch_up().await?;
        let caller = authenticate().inspect_err(|status| self.audit_rejection(&claim, status))?;
        origin.lift_anonymous_limits();

        if let Err(status) = caller.check_call() {
            caller.audit_failure(&status).await;
            return Err(status);
        }

        Ok(caller)
    }

    /// Counts a call against its user's share of this scheduler, which limits the user's open
    /// calls.
    ///
    /// A *tenant* is a user without cluster-wide operator rights. A tenant may have only a few
    /// *heavy* calls open, and each call is charged a cost in time, which delays the tenant's next
    /// turn. The request's size is part of the cost, so a tenant's request body is read here.
    async fn charge(
        &self,
        caller: Caller,
        call: &str,
        request: &mut Request,
    ) -> Result<Caller, Status> {
        let is_tenant = caller.identity().spec.is_tenant();
        let mut share = self.shares.open(&caller.identity().name, is_tenant)?;

        let mut cost = CALL_COST;
        if is_tenant && FILE_CALLS.contains(&call) {
            share.count_as_heavy()?;
            cost += FILE_CALL_COST;
        }
        if is_tenant && EXPANDING_CALLS.contains(&call) {
            share.count_as_heavy()?;
        }
        if is_tenant && dray_api::route::has_single_request(call) {
            let body = std::mem::take(request.body_mut());
            let read = timeout(BODY_TIMEOUT, read_body(body, &mut share)).await;
            let bytes =
                read.map_err(|_| Status::deadline_exceeded("the request has stalled"))??;

            let mib_cost = if dray_rest::is_grpc(request) { MIB_COST } else { REST_MIB_COST };
            cost += cost_of_bytes(bytes.len() as u64, mib_cost);
            *request.body_mut() = bytes.into();
        }

        // Wait until the tenant's earlier calls are paid off, and charge this one. Other users
        // don't wait.
        share.wait_for_turn(cost).await;
        Ok(caller.with_share(share))
    }

    fn audit_rejection(&self, claim: &Claim, status: &Status) {
        let Ok(permit) = self.rejections.clone().try_acquire_owned() else { return };
        let entry = Entry {
            scheduler: self.cluster.id(),
            address: claim.address.map(|address| address.to_string()).unwrap_or_default(),
            call: claim.call.into(),
            detail: status.message().into(),
            error: Reason::Unauthenticated.name().into(),
            ..Entry::default()
        };

        let log = self.log.clone();
        tokio::spawn(async move {
            if let Err(error) = log.append(entry, Quota::Daily).await {
                tracing::warn!("{error}");
            }
            tokio::time::sleep(Duration::from_mins(1)).await;
            drop(permit);
        });
    }

    /// Tries to get the latest state, because a token or a role may be newer than this scheduler's.
    async fn catch_up(&self) -> Result<(), Status> {
        self.cluster.handle().cluster_id().ok_or(ReadError::Uninitialized)?;
        if let Ok(_permit) = self.catch_ups.try_acquire() {
            let _ = timeout(CATCH_UP_TIMEOUT, self.cluster.read_barrier()).await;
        }
        Ok(())
    }
}

/// Counts a tenant's call as open until its response has left this process, because a client can
/// leave it unread.
fn keep_open_until_sent(response: Response, caller: Arc<Caller>) -> Response {
    if !caller.identity().spec.is_tenant() {
        return response;
    }

    let hold = move |data| Bytes::from_owner(UnsentData { data, _caller: caller.clone() });
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&hold))))
}

/// HTTP/2 buffers data beyond the end of its body.
struct UnsentData {
    data: Bytes,
    _caller: Arc<Caller>,
}

impl AsRef<[u8]> for UnsentData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Stops after the largest valid request. The handler then refuses what it gets.
async fn read_body(body: Body, share: &mut Share) -> Result<Vec<u8>, Status> {
    let mut chunks = body.into_data_stream();

    let mut bytes = Vec::new();
    while bytes.len() <= BODY_BYTES_MAX
        && let Some(chunk) =
            chunks.try_next().await.map_err(|_| Status::cancelled("the request is incomplete"))?
    {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > LARGE_REQUEST_BYTES {
            share.count_as_heavy()?;
        }
    }
    Ok(bytes)
}

fn identify_call(request: &Request) -> Result<Call, Status> {
    if request.uri().path().starts_with(metrics::PATH) {
        return Ok(Call { name: "Metrics", right: access::METRICS });
    }

    // A request that is no call is open to every user.
    let Some(name) = call_name(request) else { return Ok(Call { name: "", right: Right::User }) };
    let (name, right) =
        access::find(name).ok_or_else(|| Status::unimplemented("the API has no such call"))?;
    Ok(Call { name, right })
}

/// Returns the name of the public API's call that a gRPC or REST request is for.
fn call_name(request: &Request) -> Option<&str> {
    let path = request.uri().path();
    if dray_rest::is_grpc(request) {
        let (_service, name) = path.strip_prefix("/dray.v1.")?.split_once('/').unwrap_or_default();
        Some(name)
    } else {
        let (route, _) = dray_api::route::find(request.method().as_str(), path).ok()?;
        Some(route.call.name())
    }
}

/// A token takes precedence over what the connection says.
fn credential(headers: &HeaderMap, origin: &Origin) -> Result<Credential, Status> {
    if let Some(header) = dray_rest::authorization(headers) {
        let parsed = Credential::of_header(&header);
        return parsed.map_err(|error| Reason::Unauthenticated.status(error.to_string()));
    }

    match origin.peer().map(|client| client.as_ref().map(|certificate| &certificate.peer)) {
        None => Ok(Credential::Socket),
        Some(Ok(Peer::User(name))) => Ok(Credential::Certificate(name.clone())),
        Some(Ok(daemon)) => {
            Err(denied(format!("{daemon} is not a user, and may not call the API")))
        }
        Some(Err(error)) => Err(Reason::Unauthenticated.status(error.to_string())),
    }
}

/// Runs a user's gRPC call until it ends, its deadline passes or the user loses access, and audits
/// how it went.
pub(super) async fn supervise(request: Request, next: Next) -> Response {
    // Internal calls and health checks have no user.
    let Some(caller) = request.extensions().get::<Arc<Caller>>().cloned() else {
        return next.run(request).await;
    };

    let started = Instant::now();
    let deadline = grpc_timeout(request.headers()).and_then(|limit| started.checked_add(limit));
    // Both bodies end with an error at an interruption. The request needs its own check, because
    // the response isn't polled while the client doesn't read it.
    let request = request.map(|body| Supervised::wrap(body, &caller, deadline, Direction::Request));
    // Cancel safe: handlers are cancelled whenever a client disconnects.
    let response = tokio::select! {
        response = next.run(request) => response,
        status = interruption(caller.clone(), deadline) => status.into_http(),
    };

    let failed = failure(response.headers());
    let code = failed.as_ref().map_or(Code::Ok, Status::code);
    caller.record_metrics(code, started.elapsed());

    if let Some(status) = failed {
        caller.audit_failure(&status).await;
        return response;
    }

    // This writes the call's audit entry only if it needs one and the handler hasn't written it.
    match caller.audit(&[], "").await {
        Ok(()) => {
            response.map(|body| Supervised::wrap(body, &caller, deadline, Direction::Response))
        }
        Err(status) => status.into_http(),
    }
}

/// Waits until a call must end, and returns why.
async fn interruption(caller: Arc<Caller>, deadline: Option<Instant>) -> Status {
    let Some(deadline) = deadline else { return caller.revoked().await };

    let revoked = timeout_at(deadline.into(), caller.revoked()).await;
    revoked.unwrap_or_else(|_| Status::deadline_exceeded("the call's deadline has passed"))
}

/// Parses the header that gRPC's `PROTOCOL-HTTP2.md` calls Timeout.
fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at(text.len().checked_sub(1)?);
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };

    unit.checked_mul(count.parse().ok()?)
}

fn failure(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

/// A gRPC body that ends with an error at an [`interruption`].
struct Supervised {
    body: Body,
    caller: Arc<Caller>,
    direction: Direction,
    /// `None` once it has completed.
    interrupted: Option<BoxFuture<'static, Status>>,
}

impl Supervised {
    fn wrap(
        body: Body,
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
        direction: Direction,
    ) -> Body {
        let interrupted = Some(interruption(caller.clone(), deadline).boxed());
        Body::new(Supervised { body, caller: caller.clone(), direction, interrupted })
    }

    /// Returns the last frame of an interrupted call.
    fn end(&mut self, status: Status) -> Result<Frame<Bytes>, axum::Error> {
        self.interrupted = None;
        self.body = Body::empty();
        if self.direction == Direction::Request {
            return Err(axum::Error::new(status));
        }

        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).map_err(axum::Error::new)?;
        Ok(Frame::trailers(trailers))
    }
}

impl HttpBody for Supervised {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame =
            match self.interrupted.as_mut().map(|interrupted| interrupted.poll_unpin(context)) {
                Some(Poll::Ready(status)) => Some(self.end(status)),
                Some(Poll::Pending) | None => ready!(Pin::new(&mut self.body).poll_frame(context)),
            };

        if self.direction == Direction::Response
            && let Some(Ok(frame)) = &frame
            && let Some(status) = frame.trailers_ref().and_then(failure)
        {
            let caller = self.caller.clone();
            tokio::spawn(async move { caller.audit_failure(&status).await });
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
