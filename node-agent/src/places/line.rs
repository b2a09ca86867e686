//! The stream to a scheduler that tells where addresses are.
//!
//! Any scheduler will do. A node begins with one that its name chooses, so that the nodes share them out, and goes on to the next whenever
//! one is lost. All of them refuse to answer while none knows a leader; then the node asks for what they last knew.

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

/// How long a scheduler may take to begin.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest and the longest pause after all schedulers have failed.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// Wishes that may wait for a scheduler.
const QUEUE: usize = 64;

/// What comes from the schedulers.
#[derive(Debug)]
pub(super) enum News {
    /// A scheduler listens. It knows nothing of what was wished before.
    Connected(Line),
    /// The scheduler tells where addresses are.
    Told(Places),
}

/// Says to a scheduler what is to be followed. Dropping it has another one called.
#[derive(Debug)]
pub(super) struct Line {
    wishes: mpsc::Sender<FollowRequest>,
    _open: DropGuard,
}

impl Line {
    /// Says what is to be followed from now on, and what isn't. If the scheduler is lost, the next one is told everything.
    pub(super) async fn wish(&self, wish: Wish) {
        if wish != Wish::default() {
            let _ = self.wishes.send(wish.into()).await;
        }
    }
}

/// Keeps a line for ever.
pub(super) async fn keep(machine: Machine, node: NodeHandle, news: mpsc::Sender<News>) {
    let schedulers = &machine.config.schedulers;
    let mut next = first_of(schedulers.len(), machine.config.name.as_str());
    let (mut failures, mut pause) = (0_usize, PAUSES[0]);
    let mut seen = None;
    loop {
        // Once another leader has admitted this node, its log counts, even if it lacks what an earlier stream has told.
        let assigned = node.assignment().position;
        let is_current =
            |told: &LogPosition| assigned.is_some_and(|assigned| assigned.leadership == told.leadership);
        seen = LogPosition::latest([seen.filter(is_current), assigned]);
        let scheduler = schedulers[next % schedulers.len()];
        // By then each was asked for what is true now.
        let accept_old = failures >= schedulers.len();
        match talk(&machine, scheduler, accept_old, &mut seen, &news).await {
            Ok(()) => (failures, pause) = (0, PAUSES[0]),
            Err(error) => {
                tracing::debug!(%scheduler, accept_old, "ask another one where addresses are: {error:#}");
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

/// The scheduler that a node calls first.
fn first_of(schedulers: usize, node: &str) -> usize {
    node.bytes().map(usize::from).sum::<usize>() % schedulers
}

/// Calls a scheduler and passes on what it tells. An error if it has told nothing. A scheduler whose log lacks `seen` refuses.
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
    let told = told.context("it doesn't answer")??.into_inner();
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
        // What is half read when the line is closed is told again by the next scheduler.
        let heard = tokio::select! {
            heard = told.message() => heard,
            () = closed.cancelled() => return Err(anyhow!("it has left a question without an answer")),
        };
        match heard {
            Ok(Some(places)) => {
                let places = Places::try_from(places)?;
                *seen = LogPosition::latest([*seen, places.position]);
                news.send(News::Told(places)).await?;
            }
            Ok(None) | Err(_) if has_told => return Ok(()),
            Ok(None) => return Err(anyhow!("it has ended the stream")),
            Err(status) => return Err(anyhow!("{}: {}", status.code(), status.message())),
        }
        has_told = true;
    }
}
