//! Post-copy on the target: fetches the memory that is still on the source and passes it to the task's pager.
//!
//! ```text
//! pager --requests--> agent --two streams (urgent, background)--> source
//!       <---pages----       <------------------------------------
//! ```
//!
//! An agent crash or a broken connection loses nothing, because the pager repeats its requests when it
//! reconnects. Memory is lost only if the source reports that it no longer has it, or if the leader has
//! declared the source lost and this node can't reach it either. The pager then kills the container.

use super::Target;
use crate::instance::{Member, active, find};
use crate::transfer::{Watched, decode, process_number, runs};
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::pager::supply::{Line, SUPPLY_BYTES_MAX, Supply, Want};
use container_checkpoint::{Ranges, Span};
use container_runtime::{Adopted, Container, Phase};
use dray_model::assignment::{Assignment, MigrationAssignment};
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::Side;
use dray_proto::connect::Whom;
use dray_proto::tls::Peer;
use dray_proto::v1::pages_request::Message;
use dray_proto::v1::peer_client::PeerClient;
use dray_proto::v1::{PagesRequest, PagesResponse, PagesStart, PagesWanted};
use futures::future::join_all;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

/// Delay before reconnecting to the source.
const SOURCE_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Polling interval for a sidecar whose restore has not started yet.
const COMPANION_PAUSE: Duration = Duration::from_millis(2);

/// Timeout for a response from the source.
const SOURCE_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of outstanding page requests per stream. Further requests queue in the pager.
const WANTS: usize = 1024;

/// Why a post-copy fetch session failed.
enum Broken {
    /// The remaining memory is permanently lost.
    Lost(String),
    /// A transient failure that can be retried.
    Cut(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for Broken {
    fn from(error: E) -> Broken {
        Broken::Cut(error.into())
    }
}

/// Classifies a gRPC error from the source as memory loss or a transient failure.
fn broken(status: &Status) -> Broken {
    match status.code() {
        Code::NotFound | Code::DataLoss => Broken::Lost(status.message().to_owned()),
        _ => Broken::Cut(anyhow!("{}: {}", status.code(), status.message())),
    }
}

/// Starts fetching an instance's missing memory in the background. Does nothing unless its migration allows
/// post-copy.
pub(crate) fn fetch(target: &Target, id: &InstanceId) {
    let (target, id) = (target.clone(), id.clone());
    tokio::spawn(async move {
        let mut assignment = target.node.watch_assignment();
        // The persisted assignment may not include the migration yet, but an assignment from a leader does.
        let known = assignment.wait_for(|now| now.generation > 0 || incoming(now, &id).is_some()).await;
        let Some(migration) = known.ok().and_then(|now| incoming(&now, &id)) else { return };
        let members = loop {
            match active(&target.machine, &id) {
                Ok(members) => break members,
                Err(error) => tracing::warn!(instance = %id, "failed to list containers: {error:#}"),
            }
            tokio::time::sleep(SOURCE_RETRY_PAUSE).await;
        };
        join_all(members.iter().map(|member| keep(&target, member))).await;
        target.transfers.forget(migration.migration);
    });
}

/// Finds the post-copy migration that brought an instance to this node. It stays in the assignment for as
/// long as the source must keep the memory.
fn incoming(assignment: &Assignment, id: &InstanceId) -> Option<MigrationAssignment> {
    let ours = |m: &&MigrationAssignment| {
        let task = &m.task;
        m.side == Side::Target && m.terms.is_postcopy() && (&task.task, task.epoch) == (&id.task, id.epoch)
    };
    assignment.migrations.values().find(ours).cloned()
}

/// Returns whether a leader has declared the source lost. The persisted assignment doesn't count.
fn is_given_up(assignment: &Assignment, id: &InstanceId) -> bool {
    let lost = incoming(assignment, id).is_none_or(|migration| migration.peer_lost);
    lost && assignment.generation > 0
}

/// Fetches pages until the container has all of its memory or is gone.
async fn keep(target: &Target, member: &Member) {
    let id = &member.instance;
    while let Some(container) = filling(target, member).await {
        let migration = incoming(&target.node.assignment(), id);
        let lost = match migration {
            None => Some("the migration source has released the memory".to_owned()),
            Some(migration) => match session(target, (&container, member.number), &migration).await {
                Ok(()) => None,
                Err(Broken::Lost(reason)) => Some(reason),
                Err(Broken::Cut(error)) => {
                    tracing::debug!(instance = %id, "failed to fetch post-copy memory: {error:#}");
                    let lost = is_given_up(&target.node.assignment(), id);
                    lost.then(|| format!("{} was lost before the post-copy completed", migration.peer))
                }
            },
        };
        if let Some(reason) = lost
            && let Err(error) = give_up(&container, &reason).await
        {
            tracing::warn!(instance = %id, "failed to notify the pager of lost memory: {error:#}");
        }
        tokio::time::sleep(SOURCE_RETRY_PAUSE).await;
    }
}

/// Returns the container if a pager is populating its memory, or is about to.
async fn filling(target: &Target, id: &Member) -> Option<Container> {
    loop {
        let Adopted::Live(container, state) = find(&target.machine, id).await.ok()? else { return None };
        if state.phase != Phase::Prepared {
            return (state.filling || state.phase == Phase::Restoring).then_some(container);
        }
        tokio::time::sleep(COMPANION_PAUSE).await;
    }
}

/// Notifies the pager that the remaining memory is lost.
async fn give_up(container: &Container, reason: &str) -> Result<()> {
    let line = attend(container.supply()?)?;
    bring(&line, Supply::Lost { reason }).await?;
    // The pager closes the connection once it has received the message.
    while line.async_io(Interest::READABLE, Line::wanted).await?.is_some() {}
    Ok(())
}

#[expect(deprecated, reason = "the pager connection owns its descriptor, and the replacement API is unsafe")]
fn attend(line: Line) -> io::Result<AsyncFd<Line>> {
    AsyncFd::new(line)
}

async fn bring(line: &AsyncFd<Line>, supply: Supply<'_>) -> io::Result<()> {
    line.async_io(Interest::WRITABLE, |line| line.supply(supply)).await
}

/// Serves the pager's page requests from the source until the pager disconnects.
async fn session(
    target: &Target,
    (container, number): (&Container, u32),
    migration: &MigrationAssignment,
) -> Result<(), Broken> {
    let channel = target
        .machine
        .credentials
        .channel_to(&migration.peer_address.to_string(), Whom::Exactly(Peer::Node(migration.peer.clone())))?;
    let mut urgent = Lane::open(channel.clone(), migration.migration, number, false).await?;
    let mut background = Lane::open(channel, migration.migration, number, true).await?;
    let container = container.clone();
    let line = target.machine.blocking(move |_| Ok(container.supply()?)).await?;
    let line = attend(line)?;
    loop {
        let waits = !urgent.asked.is_empty() || !background.asked.is_empty();
        let has_room = urgent.has_room() && background.has_room();
        tokio::select! {
            biased;
            // All arms are cancel-safe: none has consumed a message while it is pending.
            answer = urgent.answers.message() => urgent.take(&line, answer).await?,
            wanted = line.async_io(Interest::READABLE, Line::wanted), if has_room => {
                let Some(want) = wanted? else { return Ok(()) };
                let watched = Watched::fetching(want.left_bytes);
                target.transfers.show(migration.migration, watched);
                if want.urgent { urgent.ask(want)? } else { background.ask(want)? }
            }
            answer = background.answers.message() => background.take(&line, answer).await?,
            () = tokio::time::sleep(SOURCE_ANSWER_TIMEOUT), if waits => {
                return Err(Broken::Cut(anyhow!("timed out waiting for pages from {}", migration.peer)));
            }
        }
    }
}

/// A page request stream to the source. Responses arrive in request order.
struct Lane {
    /// Index of the container whose memory is fetched.
    container: u32,
    questions: mpsc::Sender<PagesRequest>,
    answers: Streaming<PagesResponse>,
    asked: VecDeque<Want>,
}

impl Lane {
    async fn open(
        channel: Channel,
        migration: MigrationId,
        container: u32,
        background: bool,
    ) -> Result<Lane, Broken> {
        // One extra slot for the start message.
        let (questions, stream) = mpsc::channel(WANTS + 1);
        let start = PagesStart { migration: migration.to_string(), background };
        questions.try_send(PagesRequest { message: Some(Message::Start(start)) })?;
        let mut source = PeerClient::new(channel);
        let opened = source.pages(ReceiverStream::new(stream));
        let opened =
            tokio::time::timeout(SOURCE_ANSWER_TIMEOUT, opened).await.context("timed out opening a page stream to the source")?;
        let answers = opened.map_err(|status| broken(&status))?.into_inner();
        Ok(Lane { container, questions, answers, asked: VecDeque::new() })
    }

    fn has_room(&self) -> bool {
        self.asked.len() < WANTS
    }

    fn ask(&mut self, want: Want) -> Result<()> {
        let wanted = PagesWanted {
            process: process_number(self.container, want.process),
            runs: runs(&Ranges::from_iter([want.pages])),
        };
        self.questions.try_send(PagesRequest { message: Some(Message::Wanted(wanted)) })?;
        self.asked.push_back(want);
        Ok(())
    }

    /// Passes a response from the source to the pager.
    async fn take(
        &mut self,
        line: &AsyncFd<Line>,
        answer: Result<Option<PagesResponse>, Status>,
    ) -> Result<(), Broken> {
        let answer = answer.map_err(|status| broken(&status))?.context("the source closed the page stream")?;
        let want = self.asked.pop_front().context("the source sent an unsolicited page response")?;
        Ok(deliver(line, self.container, &want, answer).await?)
    }
}

/// Sends the pages in a response to the pager. Requested pages that the response omits are zero pages.
async fn deliver(line: &AsyncFd<Line>, container: u32, want: &Want, answer: PagesResponse) -> Result<()> {
    let process = want.process;
    let mut zeros = Ranges::from_iter([want.pages]);
    for message in answer.pages {
        let pages = decode(message)?;
        let foreign = pages.ranges.subtract(&Ranges::from_iter([want.pages]));
        ensure!(
            pages.process == process_number(container, process) && foreign.is_empty(),
            "the source sent pages that were not requested"
        );
        zeros = zeros.subtract(&pages.ranges);
        let mut data = pages.data;
        for span in pages.ranges.iter() {
            for start in (span.start..span.end).step_by(SUPPLY_BYTES_MAX) {
                let piece = Span { start, end: span.end.min(start + SUPPLY_BYTES_MAX as u64) };
                let bytes = data.split_to(usize::try_from(piece.bytes())?);
                bring(line, Supply::Pages { process, address: start, bytes: &bytes }).await?;
            }
        }
    }
    for pages in zeros.iter() {
        bring(line, Supply::Zero { process, pages }).await?;
    }
    Ok(())
}
