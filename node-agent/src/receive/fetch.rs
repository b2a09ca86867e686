//! After a post-copy: fetches the memory that is still on the source, and brings it to the task's pager.
//!
//! ```text
//! pager --wants--> here --two streams, one for those that wait--> source
//!       <--pages--      <-------------------------------------
//! ```
//!
//! Nothing is lost if this agent or a connection breaks: the pager asks again on its next connection. Memory counts
//! as lost only if the source says that it hasn't got it, or if the leader has given the source up and this node
//! can't reach it, either. Then the pager kills the container.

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

/// The pause before the source is called again.
const SOURCE_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The pause between two looks at a companion whose restore hasn't begun yet.
const COMPANION_PAUSE: Duration = Duration::from_millis(2);

/// How long the source may take to answer.
const SOURCE_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many questions may wait for the source's answer. Further ones wait in the pager.
const WANTS: usize = 1024;

/// Why fetching has ended.
enum Broken {
    /// The memory is lost.
    Lost(String),
    /// Something broke. It can be tried again.
    Cut(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for Broken {
    fn from(error: E) -> Broken {
        Broken::Cut(error.into())
    }
}

/// Tells from the answer of the source whether the memory is lost.
fn broken(status: &Status) -> Broken {
    match status.code() {
        Code::NotFound | Code::DataLoss => Broken::Lost(status.message().to_owned()),
        _ => Broken::Cut(anyhow!("{}: {}", status.code(), status.message())),
    }
}

/// Begins to fetch the memory that an instance lacks. Does nothing if its migration can't have left any behind.
pub(crate) fn fetch(target: &Target, id: &InstanceId) {
    let (target, id) = (target.clone(), id.clone());
    tokio::spawn(async move {
        let mut assignment = target.node.watch_assignment();
        // The ledger of an earlier agent may not have the migration yet. A leader's word has.
        let known = assignment.wait_for(|now| now.generation > 0 || incoming(now, &id).is_some()).await;
        let Some(migration) = known.ok().and_then(|now| incoming(&now, &id)) else { return };
        let members = loop {
            match active(&target.machine, &id) {
                Ok(members) => break members,
                Err(error) => tracing::warn!(instance = %id, "list the containers: {error:#}"),
            }
            tokio::time::sleep(SOURCE_RETRY_PAUSE).await;
        };
        join_all(members.iter().map(|member| keep(&target, member))).await;
        target.transfers.forget(migration.migration);
    });
}

/// Finds the migration by which an instance has come here. It is listed as long as the source has to keep the memory.
fn incoming(assignment: &Assignment, id: &InstanceId) -> Option<MigrationAssignment> {
    let ours = |m: &&MigrationAssignment| {
        let task = &m.task;
        m.side == Side::Target && m.terms.is_postcopy() && (&task.task, task.epoch) == (&id.task, id.epoch)
    };
    assignment.migrations.values().find(ours).cloned()
}

/// Whether a leader says that the source is lost. What the ledger says doesn't count.
fn is_given_up(assignment: &Assignment, id: &InstanceId) -> bool {
    let lost = incoming(assignment, id).is_none_or(|migration| migration.peer_lost);
    lost && assignment.generation > 0
}

/// Fetches until the instance has all of its memory, or is gone.
async fn keep(target: &Target, member: &Member) {
    let id = &member.instance;
    while let Some(container) = filling(target, member).await {
        let migration = incoming(&target.node.assignment(), id);
        let lost = match migration {
            None => Some("its source has given it up".to_owned()),
            Some(migration) => match session(target, (&container, member.number), &migration).await {
                Ok(()) => None,
                Err(Broken::Lost(reason)) => Some(reason),
                Err(Broken::Cut(error)) => {
                    tracing::debug!(instance = %id, "fetch the memory: {error:#}");
                    let lost = is_given_up(&target.node.assignment(), id);
                    lost.then(|| format!("{} was lost before all of it had come from there", migration.peer))
                }
            },
        };
        if let Some(reason) = lost
            && let Err(error) = give_up(&container, &reason).await
        {
            tracing::warn!(instance = %id, "tell the pager that memory is lost: {error:#}");
        }
        tokio::time::sleep(SOURCE_RETRY_PAUSE).await;
    }
}

/// The container, as long as a pager fills its memory, or will do so.
async fn filling(target: &Target, id: &Member) -> Option<Container> {
    loop {
        let Adopted::Live(container, state) = find(&target.machine, id).await.ok()? else { return None };
        if state.phase != Phase::Prepared {
            return (state.filling || state.phase == Phase::Restoring).then_some(container);
        }
        tokio::time::sleep(COMPANION_PAUSE).await;
    }
}

/// Tells the pager that the rest of the memory is lost.
async fn give_up(container: &Container, reason: &str) -> Result<()> {
    let line = attend(container.supply()?)?;
    bring(&line, Supply::Lost { reason }).await?;
    // The pager hangs up when it has heard that.
    while line.async_io(Interest::READABLE, Line::wanted).await?.is_some() {}
    Ok(())
}

#[expect(deprecated, reason = "a line keeps its descriptor; what replaces this is unsafe")]
fn attend(line: Line) -> io::Result<AsyncFd<Line>> {
    AsyncFd::new(line)
}

async fn bring(line: &AsyncFd<Line>, supply: Supply<'_>) -> io::Result<()> {
    line.async_io(Interest::WRITABLE, |line| line.supply(supply)).await
}

/// Brings the pager everything that it asks for, until it hangs up.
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
            // Nothing is lost when one of these is faster than the others: none has taken a message while it waits.
            answer = urgent.answers.message() => urgent.take(&line, answer).await?,
            wanted = line.async_io(Interest::READABLE, Line::wanted), if has_room => {
                let Some(want) = wanted? else { return Ok(()) };
                let watched = Watched::fetching(want.left_bytes);
                target.transfers.show(migration.migration, watched);
                if want.urgent { urgent.ask(want)? } else { background.ask(want)? }
            }
            answer = background.answers.message() => background.take(&line, answer).await?,
            () = tokio::time::sleep(SOURCE_ANSWER_TIMEOUT), if waits => {
                return Err(Broken::Cut(anyhow!("{} doesn't answer", migration.peer)));
            }
        }
    }
}

/// One stream to the source. It answers in the order of the questions.
struct Lane {
    /// The number of the container whose memory is fetched.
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
        // One more, for the start.
        let (questions, stream) = mpsc::channel(WANTS + 1);
        let start = PagesStart { migration: migration.to_string(), background };
        questions.try_send(PagesRequest { message: Some(Message::Start(start)) })?;
        let mut source = PeerClient::new(channel);
        let opened = source.pages(ReceiverStream::new(stream));
        let opened =
            tokio::time::timeout(SOURCE_ANSWER_TIMEOUT, opened).await.context("the source doesn't answer")?;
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

    /// Takes an answer of the source, and brings it to the pager.
    async fn take(
        &mut self,
        line: &AsyncFd<Line>,
        answer: Result<Option<PagesResponse>, Status>,
    ) -> Result<(), Broken> {
        let answer = answer.map_err(|status| broken(&status))?.context("the source has hung up")?;
        let want = self.asked.pop_front().context("the source answers a question that wasn't asked")?;
        Ok(deliver(line, self.container, &want, answer).await?)
    }
}

/// Brings the pages of an answer to the pager. Pages that the answer leaves out have only zeros.
async fn deliver(line: &AsyncFd<Line>, container: u32, want: &Want, answer: PagesResponse) -> Result<()> {
    let process = want.process;
    let mut zeros = Ranges::from_iter([want.pages]);
    for message in answer.pages {
        let pages = decode(message)?;
        let foreign = pages.ranges.subtract(&Ranges::from_iter([want.pages]));
        ensure!(
            pages.process == process_number(container, process) && foreign.is_empty(),
            "the source answers with other pages"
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
