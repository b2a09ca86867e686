//! The migration stream to the target, and the target's responses.

use super::subject::Subject;
use super::{Source, version};
use crate::machine::Machine;
use crate::transfer::{Item, Outbox};
use anyhow::{Context as _, Result, anyhow, ensure};
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::InstanceId;
use dray_proto::connect::Whom;
use dray_proto::status::of_agent;
use dray_proto::tls::Peer;
use dray_proto::v1::migrate_request::Message;
use dray_proto::v1::migrate_response::Message as Answer;
use dray_proto::v1::peer_client::PeerClient;
use dray_proto::v1::{
    MigrateFreezing, MigrateRequest, MigrateResponse, MigrateStart, MigrateStored, OfferRequest,
};
use futures::StreamExt as _;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// How long to wait for the target to acknowledge a failure report.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(300);

/// A migration stream that the target has accepted. Closed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Stream {
    /// Queue of outgoing data.
    pub(super) outbox: Outbox,
    /// The negotiated transfer protocol version.
    version: u32,
    answers: Arc<Mutex<Answers>>,
    lanes: Arc<Mutex<Vec<Lane>>>,
    /// The error with which the target closed the stream, if any.
    ended: Arc<OnceLock<String>>,
}

/// The stream of messages to write to a checkpoint file.
pub(super) type Messages = Pin<Box<dyn futures::Stream<Item = MigrateRequest> + Send>>;

/// Responses from the target, or from the file writer when taking a checkpoint.
type Answers = Pin<Box<dyn futures::Stream<Item = Result<MigrateResponse, Status>> + Send>>;

/// An additional connection that carries memory during pre-copy.
struct Lane {
    items: mpsc::Sender<Item>,
    answers: Streaming<MigrateResponse>,
}

fn channel(machine: &Machine, migration: &MigrationAssignment) -> Result<Channel> {
    let whom = Whom::Exactly(Peer::Node(migration.peer.clone()));
    Ok(machine.credentials.channel_to(&migration.peer_address.to_string(), whom)?)
}

fn first(migration: &MigrationAssignment, needs: Vec<u8>, version: u32) -> MigrateRequest {
    let start = MigrateStart {
        migration: migration.migration.to_string(),
        task: migration.task.task.to_string(),
        epoch: migration.task.epoch.0,
        needs: needs.into(),
        version,
    };
    MigrateRequest { message: Some(Message::Start(start)) }
}

impl Stream {
    /// Negotiates a protocol version with the migration target and opens the stream. Fails if there is no
    /// common version or the target is not prepared.
    pub(super) async fn open(
        source: &Source,
        migration: &MigrationAssignment,
        (id, subject): (&InstanceId, &Subject),
        cancel: &CancellationToken,
    ) -> Result<Stream> {
        let channel = channel(&source.machine, migration)?;
        let needs = serde_json::to_vec(&subject.demand(&source.machine, id, migration.terms)?)?;
        let refused = |status: Status| anyhow!("{}: {}", migration.peer, of_agent(&status));
        let mut target = PeerClient::new(channel);
        let offer = target.offer(OfferRequest { needs: needs.clone().into() }).await.map_err(refused)?;
        let here = &source.machine.config.name;
        let version = version::choose(here, &migration.peer, offer.get_ref())?;
        let limit = migration.terms.bandwidth_bytes_per_s;
        let first = first(migration, needs, version);
        let (outbox, messages) = Outbox::new(first, source.pacer.limited(limit), cancel);
        let answers = target.migrate(messages).await.map_err(refused)?;
        Ok(Stream::with(outbox, version, Box::pin(answers.into_inner())))
    }

    /// Creates a local stream for a checkpoint. The caller writes the messages to a file and responds as a
    /// target would.
    pub(super) fn here(
        cancel: &CancellationToken,
    ) -> (Stream, Messages, mpsc::Sender<Result<MigrateResponse, Status>>) {
        let first = MigrateRequest { message: Some(Message::Freezing(MigrateFreezing {})) };
        let (outbox, messages) = Outbox::here(first, cancel);
        let (answer, answers) = mpsc::channel(4);
        // The first message is only a placeholder for a migration's start message.
        let messages = Box::pin(messages.skip(1));
        let answers = Box::pin(ReceiverStream::new(answers));
        (Stream::with(outbox, crate::transfer::versions().newest, answers), messages, answer)
    }

    fn with(outbox: Outbox, version: u32, answers: Answers) -> Stream {
        Stream {
            outbox,
            version,
            answers: Arc::new(Mutex::new(answers)),
            lanes: Arc::default(),
            ended: Arc::default(),
        }
    }

    /// Opens an additional parallel memory stream.
    pub(super) async fn widen(&self, machine: &Machine, migration: &MigrationAssignment) -> Result<()> {
        let (items, messages) = self.outbox.lane(first(migration, Vec::new(), self.version));
        let answers = PeerClient::new(channel(machine, migration)?).migrate_lane(messages).await;
        let answers = answers.map_err(|status| anyhow!("{}: {}", migration.peer, of_agent(&status)))?;
        self.outbox.add_lane(items.clone());
        self.lanes.lock().await.push(Lane { items, answers: answers.into_inner() });
        Ok(())
    }

    /// Waits until the target has stored everything sent on the parallel memory streams. Further updates to
    /// the same pages may be sent only after this returns.
    pub(super) async fn flush(&self, number: u32) -> Result<()> {
        let mut lanes = self.lanes.lock().await;
        for lane in lanes.iter() {
            lane.items.send(Item::Round { number }).await.ok().context("the target closed a memory stream")?;
        }
        for lane in lanes.iter_mut() {
            let answer = lane
                .answers
                .message()
                .await
                .map_err(|status| anyhow!("memory stream failed on the target: {}", of_agent(&status)))?;
            let answer = answer.and_then(|answer| answer.message);
            let stored = matches!(&answer, Some(Answer::Stored(stored)) if stored.round == number);
            ensure!(stored, "unexpected response from the target on a memory stream: {answer:?}");
        }
        self.outbox.begin_round();
        Ok(())
    }

    /// Closes the parallel memory streams, so that all further data is sent in order on the main connection.
    /// Call [`Stream::flush`] first.
    pub(super) async fn narrow(&self) {
        self.outbox.close_lanes();
        self.lanes.lock().await.clear();
    }

    /// Waits until the target acknowledges a pre-copy round.
    pub(super) async fn stored(&self) -> Result<MigrateStored> {
        match self.answer().await? {
            Answer::Stored(stored) => Ok(stored),
            Answer::Received(_) | Answer::Poised(_) => Err(anyhow!("unexpected response from the target while waiting for a round acknowledgment")),
        }
    }

    /// Notifies the target that the task is about to be frozen, and waits until the target is ready.
    pub(super) async fn poise(self) -> Result<()> {
        self.outbox.announce(Item::Freezing).await?;
        while !matches!(self.answer().await?, Answer::Poised(_)) {}
        Ok(())
    }

    /// Waits until the target confirms that it has received everything.
    pub(super) async fn received(&self) -> Result<()> {
        while !matches!(self.answer().await?, Answer::Received(_)) {}
        Ok(())
    }

    /// Sends the failure reason to the target and waits for its acknowledgment, so that both sides report the
    /// same reason. If the target failed first, returns the target's reason.
    pub(super) async fn fail(&self, reason: String) -> Option<String> {
        let heard = async {
            self.outbox.fail(reason.clone()).await;
            let mut answers = self.answers.lock().await;
            loop {
                match answers.next().await {
                    Some(Ok(_)) => {}
                    None => return None,
                    Some(Err(status)) => return Some(of_agent(&status)),
                }
            }
        };
        // A timeout is ignored, since the target may be gone.
        let heard = timeout(FAILURE_TIMEOUT, heard).await.ok().flatten().filter(|other| *other != reason);
        self.ended.get().cloned().or(heard)
    }

    async fn answer(&self) -> Result<Answer> {
        let answer = self.answers.lock().await.next().await.transpose();
        let answer = answer.map_err(|status| anyhow!("{}", self.ended.get_or_init(|| of_agent(&status))))?;
        let answer = answer.context("the target closed the stream before the transfer completed")?;
        answer.message.context("the target sent a response that this agent version does not support")
    }
}
