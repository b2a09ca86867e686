//! The subscription stream on which a scheduler sends endpoint locations and catalog updates.
//!
//! Any scheduler can serve the stream. A node picks the first one by hashing its own name, which spreads the
//! load, and fails over to the next. Schedulers reject subscriptions while they know no leader; once all have
//! failed, the node accepts stale data.

use crate::handle::NodeHandle;
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow};
use dray_model::LogPosition;
use dray_model::places::{Places, Wish};
use dray_proto::connect::Whom;
use dray_proto::v1::places_client::PlacesClient;
use dray_proto::v1::{FollowRequest, FollowResponse};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

/// Timeout for a scheduler to accept the subscription stream.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum and maximum backoff after all schedulers have failed.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// Maximum number of subscription changes queued for the scheduler.
const QUEUE: usize = 64;

/// An event on the endpoint subscription stream.
#[derive(Debug)]
pub(super) enum News {
    /// A new stream was established. The scheduler knows nothing of earlier subscriptions.
    Connected(Line),
    /// The scheduler sent endpoint locations.
    Told(Places),
}

/// Handle for changing the subscribed addresses. Dropping it closes the stream and triggers failover to the
/// next scheduler.
#[derive(Debug)]
pub(super) struct Line {
    wishes: mpsc::Sender<FollowRequest>,
    _open: DropGuard,
}

impl Line {
    /// Sends the addresses to subscribe to and unsubscribe from. Errors are ignored, because the next
    /// scheduler gets the full set.
    pub(super) async fn wish(&self, wish: Wish) {
        if wish != Wish::default() {
            let _ = self.wishes.send(wish.into()).await;
        }
    }
}

/// Keeps a subscription stream open for the lifetime of the agent, failing over between schedulers.
pub(super) async fn keep(machine: Machine, node: NodeHandle, news: mpsc::Sender<News>) {
    let schedulers = &machine.config.schedulers;
    let mut next = first_of(schedulers.len(), machine.config.name.as_str());
    let (mut failures, mut pause) = (0_usize, PAUSES[0]);
    let mut seen = None;
    loop {
        // Once another leader has admitted this node, its log is authoritative, even if it lacks entries seen
        // on an earlier stream.
        let assigned = node.assignment().position;
        let is_current =
            |told: &LogPosition| assigned.is_some_and(|assigned| assigned.leadership == told.leadership);
        seen = LogPosition::latest([seen.filter(is_current), assigned]);
        let scheduler = schedulers[next % schedulers.len()];
        // Accept stale data only after every scheduler has failed to provide current data.
        let accept_old = failures >= schedulers.len();
        match talk(&machine, scheduler, accept_old, &mut seen, &news).await {
            Ok(()) => (failures, pause) = (0, PAUSES[0]),
            Err(error) => {
                tracing::debug!(%scheduler, accept_old, "endpoint subscription failed; trying the next scheduler: {error:#}");
                failures += 1;
            }
        }
        next += 1;
        if failures > 0 && failures.is_multiple_of(schedulers.len()) {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES[1]);
        }
    }
}

/// The index of the scheduler that a node tries first, derived from the node's name.
fn first_of(schedulers: usize, node: &str) -> usize {
    node.bytes().map(usize::from).sum::<usize>() % schedulers
}

/// Subscribes to a scheduler and forwards its updates. Fails if no update arrived. A scheduler whose log
/// lacks `seen` rejects the subscription.
async fn talk(
    machine: &Machine,
    scheduler: SocketAddr,
    accept_old: bool,
    seen: &mut Option<LogPosition>,
    news: &mpsc::Sender<News>,
) -> Result<()> {
    let channel = machine.credentials.channel_to(&scheduler.to_string(), Whom::AnyScheduler)?;
    let (wishes, wished) = mpsc::channel(QUEUE);
    wishes.send(Wish { seen: *seen, accept_old, catalog: true, ..Wish::default() }.into()).await?;
    let mut client = PlacesClient::new(channel);
    let told = timeout(BEGIN_TIMEOUT, client.follow(ReceiverStream::new(wished))).await;
    let told = told.context("timed out waiting for the scheduler")??.into_inner();
    let closed = CancellationToken::new();
    let line = Line { wishes, _open: closed.clone().drop_guard() };
    news.send(News::Connected(line)).await?;
    listen(told, &closed, seen, news).await
}

async fn listen(
    mut told: Streaming<FollowResponse>,
    closed: &CancellationToken,
    seen: &mut Option<LogPosition>,
    news: &mpsc::Sender<News>,
) -> Result<()> {
    let mut has_told = false;
    loop {
        // Cancel-safe: if a partly read update is lost, the next scheduler sends it again.
        let heard = tokio::select! {
            heard = told.message() => heard,
            () = closed.cancelled() => return Err(anyhow!("scheduler did not resolve an address in time")),
        };
        match heard {
            Ok(Some(places)) => {
                let places = Places::try_from(places)?;
                *seen = LogPosition::latest([*seen, places.position]);
                news.send(News::Told(places)).await?;
            }
            Ok(None) | Err(_) if has_told => return Ok(()),
            Ok(None) => return Err(anyhow!("scheduler closed the stream")),
            Err(status) => return Err(anyhow!("{}: {}", status.code(), status.message())),
        }
        has_told = true;
    }
}
