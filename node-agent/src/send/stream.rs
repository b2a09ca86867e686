//! The stream to the target, and the answers of the target.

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

/// How long to wait until the target has heard why the transfer has failed.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(300);

/// A stream that the target has agreed to. It is cut when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Stream {
    /// Takes everything for the target.
    pub(super) outbox: Outbox,
    /// The version of the transfer protocol that both sides speak.
    version: u32,
    answers: Arc<Mutex<Answers>>,
    lanes: Arc<Mutex<Vec<Lane>>>,
    /// Why the target has ended the stream, if it has.
    ended: Arc<OnceLock<String>>,
}

/// The messages of a checkpoint, which are to be written to a file.
pub(super) type Messages = Pin<Box<dyn futures::Stream<Item = MigrateRequest> + Send>>;

/// The answers of the target. When a checkpoint is taken, they come from whoever writes the file.
type Answers = Pin<Box<dyn futures::Stream<Item = Result<MigrateResponse, Status>> + Send>>;

/// A further connection. It carries memory while the task runs.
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
    /// Agrees with the target of a migration on a version of the protocol, and opens a stream. An error if there is no such
    /// version, or if the target isn't prepared.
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

    /// Makes a stream for a checkpoint. The caller writes the messages to a file, and answers them as a target would.
    pub(super) fn here(
        cancel: &CancellationToken,
    ) -> (Stream, Messages, mpsc::Sender<Result<MigrateResponse, Status>>) {
        let first = MigrateRequest { message: Some(Message::Freezing(MigrateFreezing {})) };
        let (outbox, messages) = Outbox::here(first, cancel);
        let (answer, answers) = mpsc::channel(4);
        // The first message only fills the place of a migration's start.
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

    /// Opens a further connection, over which memory can go.
    pub(super) async fn widen(&self, machine: &Machine, migration: &MigrationAssignment) -> Result<()> {
        let (items, messages) = self.outbox.lane(first(migration, Vec::new(), self.version));
        let answers = PeerClient::new(channel(machine, migration)?).migrate_lane(messages).await;
        let answers = answers.map_err(|status| anyhow!("{}: {}", migration.peer, of_agent(&status)))?;
        self.outbox.add_lane(items.clone());
        self.lanes.lock().await.push(Lane { items, answers: answers.into_inner() });
        Ok(())
    }

    /// Waits until the target has stored everything that went over the further connections. Only after that anything
    /// more may be sent about the same pages.
    pub(super) async fn flush(&self, number: u32) -> Result<()> {
        let mut lanes = self.lanes.lock().await;
        for lane in lanes.iter() {
            lane.items.send(Item::Round { number }).await.ok().context("the target closed a connection")?;
        }
        for lane in lanes.iter_mut() {
            let answer = lane
                .answers
                .message()
                .await
                .map_err(|status| anyhow!("the target: {}", of_agent(&status)))?;
            let answer = answer.and_then(|answer| answer.message);
            let stored = matches!(&answer, Some(Answer::Stored(stored)) if stored.round == number);
            ensure!(stored, "the target answers {answer:?} on a further connection");
        }
        self.outbox.begin_round();
        Ok(())
    }

    /// Closes the further connections. Everything goes over the first one from now on, in order. [`Stream::flush`]
    /// must come before.
    pub(super) async fn narrow(&self) {
        self.outbox.close_lanes();
        self.lanes.lock().await.clear();
    }

    /// Waits until the target has stored a round.
    pub(super) async fn stored(&self) -> Result<MigrateStored> {
        match self.answer().await? {
            Answer::Stored(stored) => Ok(stored),
            Answer::Received(_) | Answer::Poised(_) => Err(anyhow!("the target answers what wasn't asked")),
        }
    }

    /// Tells the target that the task is about to be frozen, and waits until the target is ready for that.
    pub(super) async fn poise(self) -> Result<()> {
        self.outbox.announce(Item::Freezing).await?;
        while !matches!(self.answer().await?, Answer::Poised(_)) {}
        Ok(())
    }

    /// Waits until the target says that it has everything.
    pub(super) async fn received(&self) -> Result<()> {
        while !matches!(self.answer().await?, Answer::Received(_)) {}
        Ok(())
    }

    /// Tells the target why the transfer has failed, and waits until it has heard that, so that both sides give the
    /// same reason. If the target has failed first, its reason is returned.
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
        // If the target is gone, it needs no reason.
        let heard = timeout(FAILURE_TIMEOUT, heard).await.ok().flatten().filter(|other| *other != reason);
        self.ended.get().cloned().or(heard)
    }

    async fn answer(&self) -> Result<Answer> {
        let answer = self.answers.lock().await.next().await.transpose();
        let answer = answer.map_err(|status| anyhow!("{}", self.ended.get_or_init(|| of_agent(&status))))?;
        let answer = answer.context("the target closed the stream before everything had arrived")?;
        answer.message.context("the target answers in a way that this version doesn't know")
    }
}
