//! The subscription stream on which a scheduler sends endpoint locations and catalog updates.
//!
//! Any scheduler can serve the stream. A node picks the first one by hashing its own name, which
//! spreads the load, and fails over to the next. Schedulers reject subscriptions while they know no
//! leader; once all have failed, the node accepts stale data.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};
use dray_model::{Backoff, LogPosition};
use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::endpoint_service_client::EndpointServiceClient;
use dray_proto::rpc::Streaming;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;

use crate::handle::NodeHandle;
use crate::machine::Machine;

/// Timeout for a scheduler to accept the subscription to endpoint locations. Below
/// `LOOKUP_TIMEOUT`, so that a waiting lookup can still reach the next scheduler.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delays after rounds in which all schedulers have failed. Short at first, for an election,
/// and at most a default heartbeat interval during an outage.
const ROUND_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));
/// Maximum number of subscription changes queued for the scheduler. Bounds memory if the scheduler
/// stops reading.
const REQUEST_QUEUE_CAPACITY: usize = 64;

/// An event on the endpoint subscription stream.
#[derive(Debug)]
pub(super) enum SubscriptionEvent {
    /// A new stream was established. The scheduler knows nothing of earlier subscriptions.
    Connected(SubscriptionHandle),
    /// The scheduler sent endpoint locations.
    Update(EndpointUpdate),
    /// The stream has ended or was refused, for this reason.
    Ended(String),
}

/// Handle for changing which IP addresses' locations the node subscribes to. Dropping it closes the
/// stream and triggers failover to the next scheduler.
#[derive(Debug)]
pub(super) struct SubscriptionHandle {
    requests: mpsc::Sender<EndpointSubscription>,
    _open: DropGuard,
}

impl SubscriptionHandle {
    /// Sends the addresses to subscribe to and unsubscribe from. Errors are ignored, because the
    /// next scheduler gets the full set.
    pub(super) async fn send(&self, request: EndpointSubscription) {
        if request != EndpointSubscription::default() {
            let _ = self.requests.send(request).await;
        }
    }
}

/// Keeps a subscription to endpoint locations open for the lifetime of the agent, failing over
/// between schedulers.
pub(super) async fn run_stream(
    machine: Machine,
    node: NodeHandle,
    events: mpsc::Sender<SubscriptionEvent>,
) {
    // A hash of the node's name spreads the nodes over the schedulers.
    let mut scheduler_index: usize = machine.config.name.as_str().bytes().map(usize::from).sum();
    let mut consecutive_failures = 0_usize;
    let mut failed_rounds = 0_u32;
    // The latest Raft log position that this node knows. A scheduler's log must contain it.
    let mut seen = None;
    loop {
        // Once another leader has admitted this node, only the assignment's position counts.
        seen = required_position(seen, node.assignment().position);
        let schedulers = node.schedulers(&machine.config.schedulers);
        let scheduler = schedulers[scheduler_index % schedulers.len()];

        // Accept stale data only after every scheduler has failed to provide current data.
        let allow_stale = consecutive_failures >= schedulers.len();
        let outcome = subscribe(&machine, scheduler, allow_stale, &mut seen, &events).await;
        let reason = match &outcome {
            Ok(()) => "the stream has ended".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        // The receiver outlives this future.
        let _ = events.send(SubscriptionEvent::Ended(format!("{scheduler}: {reason}"))).await;

        match outcome {
            Ok(()) => {
                consecutive_failures = 0;
                failed_rounds = 0;
            }
            Err(error) => {
                tracing::debug!(
                    %scheduler,
                    accept_old = allow_stale,
                    "endpoint subscription failed; trying the next scheduler: {error:#}"
                );
                consecutive_failures += 1;
            }
        }

        scheduler_index += 1;
        // Back off each time that all schedulers have failed in a row.
        if consecutive_failures > 0 && consecutive_failures.is_multiple_of(schedulers.len()) {
            tokio::time::sleep(ROUND_BACKOFF.delay(failed_rounds)).await;
            failed_rounds = failed_rounds.saturating_add(1);
        }
    }
}

/// Returns the later of the Raft log positions from earlier streams (`seen`) and from the node's
/// assignment. Once another leader has admitted this node, its log is authoritative, even if it
/// lacks entries seen on an earlier stream. `seen` doesn't count then.
fn required_position(
    seen: Option<LogPosition>,
    assigned: Option<LogPosition>,
) -> Option<LogPosition> {
    let has_same_leader = |seen: &LogPosition| {
        assigned.is_some_and(|assigned| assigned.leadership == seen.leadership)
    };
    LogPosition::latest([seen.filter(has_same_leader), assigned])
}

/// Subscribes to endpoint locations on a scheduler and forwards its updates to `events`. Fails if
/// no update arrived. A scheduler whose Raft log lacks the position `seen` rejects the
/// subscription.
async fn subscribe(
    machine: &Machine,
    scheduler: SocketAddr,
    allow_stale: bool,
    seen: &mut Option<LogPosition>,
    events: &mpsc::Sender<SubscriptionEvent>,
) -> Result<()> {
    let channel =
        machine.credentials.channel_to(&scheduler.to_string(), ExpectedPeer::AnyScheduler)?;
    let (requests, request_queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let first =
        EndpointSubscription { seen: *seen, allow_stale, catalog: true, ..Default::default() };
    requests.send(first).await?;

    let mut client = EndpointServiceClient::new(channel);
    let updates =
        timeout(SUBSCRIBE_TIMEOUT, client.watch(ReceiverStream::new(request_queue))).await;
    let updates = updates.context("timed out waiting for the scheduler")??.into_inner();

    // The receiver of `events` gets a handle to the subscription. It gives up on this scheduler by
    // dropping the handle, which cancels `closed` and so ends `forward_updates`.
    let closed = CancellationToken::new();
    let handle = SubscriptionHandle { requests, _open: closed.clone().drop_guard() };
    events.send(SubscriptionEvent::Connected(handle)).await?;

    forward_updates(updates, &closed, seen, events).await
}

/// Forwards a scheduler's updates to `events`, and advances `seen`, until the stream ends. The end
/// counts as a success if the stream has delivered an update, unless a message was invalid.
///
/// `closed` fires when the receiver of `events` drops its [`SubscriptionHandle`] to give up on this
/// scheduler.
async fn forward_updates(
    mut updates: Streaming<EndpointUpdate>,
    closed: &CancellationToken,
    seen: &mut Option<LogPosition>,
    events: &mpsc::Sender<SubscriptionEvent>,
) -> Result<()> {
    let mut has_received = false;
    loop {
        // Cancel-safe: if a partly read update is lost, the next scheduler sends it again.
        let received = tokio::select! {
            received = updates.message() => received,
            () = closed.cancelled() => return Err(anyhow!(
                "the node closed the stream, because the lookup of a task's IP address timed out \
                 or the cluster generation changed"
            )),
        };
        match received {
            Ok(Some(update)) => {
                *seen = LogPosition::latest([*seen, update.position]);
                events.send(SubscriptionEvent::Update(update)).await?;
                has_received = true;
            }
            Err(status) if status.code() == Code::InvalidArgument => {
                return Err(anyhow!("invalid message: {}", status.message()));
            }
            Ok(None) | Err(_) if has_received => return Ok(()),
            Ok(None) => return Err(anyhow!("scheduler closed the stream")),
            Err(status) => return Err(anyhow!("scheduler ended the stream: {status}")),
        }
    }
}
