//! The gRPC stream over which a migration's source sends a task's state to the target node, and the
//! target's responses.

use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use dray_agent_core::compression::AdaptiveCompression;
use dray_host::clock::unix_us;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::InstanceId;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::migrate_response::Message as ResponseMessage;
use dray_proto::internal::{
    MigrateFreezing, MigrateRequest, MigrateResponse, MigrateStart, MigrateStored, OfferRequest,
    OfferResponse,
};
use dray_proto::rpc::Streaming;
use dray_proto::status::agent_error_message;
use futures::StreamExt as _;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::MigrationSource;
use super::task::DumpCandidate;
use crate::machine::Machine;
use crate::rpc::{self, ResponseSender};
use crate::transfer::clock::offset_us;
use crate::transfer::{Outbox, OutboxItem, Pacer, version};

/// How long a migration's source waits for the target to acknowledge that the migration has failed.
/// Far above a round trip, but short, because the target may be dead.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(300);

/// The gRPC stream that carries a task's state to a migration's target, once the target has
/// accepted it. Closed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct MigrationStream {
    /// Queue of the memory pages and files to send to the migration's target.
    pub(super) outbox: Outbox,
    /// Whether the target gives the task's files other device or inode numbers.
    pub(super) renumbers_files: bool,
    /// Whether the target takes over the task's mounts, so that only its logs are sent.
    pub(super) takes_mounts: bool,
    pub(super) target_vdso: Arc<[u8]>,
    responses: Arc<Mutex<Responses>>,
    memory_streams: Arc<Mutex<Vec<MemoryStream>>>,
    /// The error with which the migration's target closed the gRPC stream, if any.
    close_reason: Arc<OnceLock<String>>,
    /// How far the target's clock is ahead of this node's.
    clock_offset_us: Arc<AtomicI64>,
}

/// The stream of messages to write to a checkpoint file.
pub(super) type CheckpointMessages = Pin<Box<dyn futures::Stream<Item = MigrateRequest> + Send>>;

/// Responses from the migration's target, or from the file writer when taking a checkpoint.
type Responses = Pin<Box<dyn futures::Stream<Item = Result<MigrateResponse, Status>> + Send>>;

/// An additional connection that carries memory during pre-copy.
struct MemoryStream {
    items: mpsc::Sender<OutboxItem>,
    responses: Streaming<MigrateResponse>,
}

/// Names the target node in an error that it has returned.
fn target_error(migration: &MigrationAssignment, status: &Status) -> anyhow::Error {
    anyhow!("{}: {}", migration.peer, agent_error_message(status))
}

fn start_message(migration: &MigrationAssignment, needs: Vec<u8>) -> MigrateRequest {
    let start = MigrateStart {
        migration: migration.migration.to_string(),
        task: migration.task.task.to_string(),
        epoch: migration.task.epoch.0,
        needs: needs.into(),
        version: version::own(),
    };
    MigrateRequest { message: Some(Message::Start(start)) }
}

impl MigrationStream {
    /// Opens the stream. Fails if the target has another version of the transfer protocol, or is not
    /// prepared.
    pub(super) async fn open(
        source: &MigrationSource,
        migration: &MigrationAssignment,
        id: &InstanceId,
        candidate: &DumpCandidate,
        cancel: &CancellationToken,
    ) -> Result<MigrationStream> {
        let mut target =
            rpc::bulk_peer_client(&source.machine, &migration.peer, migration.peer_address)?;
        // Send the target what the task requires of a node. Its offer says which protocol version
        // it has, and how it would take over the task's files.
        let mut requirements = candidate.requirements(&source.machine, id, migration.params)?;
        let to_error = |status| target_error(migration, &status);
        let needs = serde_json::to_vec(&requirements)?.into();
        let request = OfferRequest { needs, version: version::own() };
        let offer = target.offer(request).await.map_err(to_error)?;
        version::check_offer(&source.machine.config.name, &migration.peer, offer.get_ref())?;

        let OfferResponse { renumbers_files, takes_mounts, unknown_layers, vdso, .. } =
            offer.into_inner();
        // The task's files should keep their inode numbers. The offer lists the image layers that
        // the target numbers differently, so add this node's numbers for those to the requirements,
        // which the stream's first message repeats.
        let files = candidate.files.clone();
        requirements.identity.layer_inodes =
            source.machine.blocking(move |_| files.layer_inodes(&unknown_layers)).await?;

        let pacer = source.pacer.limited(migration.params.bandwidth_bytes_per_s);
        let first = start_message(migration, serde_json::to_vec(&requirements)?);
        let (outbox, messages) = Outbox::new(first, pacer, AdaptiveCompression::default(), cancel);
        let responses = target.migrate(messages).await.map_err(to_error)?;

        Ok(MigrationStream {
            renumbers_files,
            takes_mounts,
            target_vdso: vdso[..].into(),
            ..MigrationStream::new(outbox, Box::pin(responses.into_inner()))
        })
    }

    /// Creates an in-process migration stream for taking a checkpoint. The caller writes the
    /// messages to a file and responds as a migration's target would.
    pub(super) fn local(
        cancel: &CancellationToken,
    ) -> (MigrationStream, CheckpointMessages, ResponseSender<MigrateResponse>) {
        let first = MigrateRequest { message: Some(Message::Freezing(MigrateFreezing {})) };
        let (outbox, messages) =
            Outbox::new(first, Pacer::for_node(None), AdaptiveCompression::disabled(), cancel);
        let (answer, answers) = mpsc::channel(4);

        // The first message is only a placeholder for a migration's start message.
        let messages = Box::pin(messages.skip(1));
        let answers = Box::pin(ReceiverStream::new(answers));
        (MigrationStream::new(outbox, answers), messages, answer)
    }

    fn new(outbox: Outbox, answers: Responses) -> MigrationStream {
        MigrationStream {
            outbox,
            renumbers_files: false,
            takes_mounts: false,
            target_vdso: Arc::default(),
            responses: Arc::new(Mutex::new(answers)),
            memory_streams: Arc::default(),
            close_reason: Arc::default(),
            clock_offset_us: Arc::default(),
        }
    }

    /// Opens an additional connection to the migration's target, to send memory pages in parallel.
    pub(super) async fn open_memory_stream(
        &self,
        machine: &Machine,
        migration: &MigrationAssignment,
    ) -> Result<()> {
        let (items, messages) = self.outbox.new_memory_stream(start_message(migration, Vec::new()));
        let mut target = rpc::bulk_peer_client(machine, &migration.peer, migration.peer_address)?;
        let answers = target
            .migrate_memory(messages)
            .await
            .map_err(|status| target_error(migration, &status))?;
        self.outbox.add_memory_stream(items.clone());
        self.memory_streams
            .lock()
            .await
            .push(MemoryStream { items, responses: answers.into_inner() });

        Ok(())
    }

    /// Waits until the migration's target has stored all memory pages sent on the parallel
    /// connections. Newer copies of those pages may be sent only after this returns, because they
    /// could otherwise overtake the older ones.
    pub(super) async fn flush_memory_streams(&self, number: u32) -> Result<()> {
        let mut streams = self.memory_streams.lock().await;
        for stream in streams.iter() {
            let sent = stream.items.send(OutboxItem::round(number)).await;
            sent.ok().context("the target closed a memory stream")?;
        }

        for stream in streams.iter_mut() {
            let answer = stream.responses.message().await.map_err(|status| {
                anyhow!("memory stream failed on the target: {}", agent_error_message(&status))
            })?;
            let answer = answer.and_then(|answer| answer.message);
            let stored =
                matches!(&answer, Some(ResponseMessage::Stored(stored)) if stored.round == number);
            ensure!(stored, "unexpected response from the target on a memory stream: {answer:?}");
        }

        self.outbox.begin_round();
        Ok(())
    }

    /// Closes the parallel connections for memory pages, so that all further data is sent in order
    /// on the migration's main connection. Call [`MigrationStream::flush_memory_streams`] first.
    pub(super) async fn close_memory_streams(&self) {
        self.outbox.close_memory_streams();
        self.memory_streams.lock().await.clear();
    }

    /// Waits until the target acknowledges a pre-copy round.
    pub(super) async fn next_round_ack(&self) -> Result<MigrateStored> {
        match self.next_response().await? {
            ResponseMessage::Stored(stored) => Ok(stored),
            ResponseMessage::Received(_)
            | ResponseMessage::Ready(_)
            | ResponseMessage::Baseline(_) => Err(anyhow!(
                "unexpected response from the target while waiting for a round acknowledgment"
            )),
        }
    }

    /// Waits for the next chunk of what the target has of a volume.
    pub(super) async fn baseline(&self) -> Result<Bytes> {
        match self.next_response().await? {
            ResponseMessage::Baseline(chunk) => Ok(chunk),
            _ => Err(anyhow!("unexpected response from the target while comparing a volume")),
        }
    }

    /// Notifies the target that the task is about to be frozen, and waits until the target is
    /// ready.
    pub(super) async fn announce_freeze(self) -> Result<()> {
        let asked_us = unix_us();
        self.outbox.put_async(OutboxItem::Control(Message::Freezing(MigrateFreezing {}))).await?;

        loop {
            if let ResponseMessage::Ready(target_us) = self.next_response().await? {
                self.clock_offset_us
                    .store(offset_us(target_us, asked_us..=unix_us()), Ordering::Relaxed);
                return Ok(());
            }
        }
    }

    /// Converts a time on this node to the target's clock, on which the freeze ends.
    pub(super) fn target_time(&self, unix_us: u64) -> u64 {
        unix_us.saturating_add_signed(self.clock_offset_us.load(Ordering::Relaxed))
    }

    /// Waits until the migration's target confirms that it has received all of the task's state.
    pub(super) async fn wait_until_received(&self) -> Result<()> {
        while !matches!(self.next_response().await?, ResponseMessage::Received(_)) {}
        Ok(())
    }

    /// Tells the migration's target why the migration failed and waits for its acknowledgment, so
    /// that source and target report the same reason. If the target failed first, returns the
    /// target's reason.
    pub(super) async fn fail(&self, reason: String) -> Option<String> {
        let target_reason = async {
            self.outbox.fail(reason.clone()).await;
            let mut answers = self.responses.lock().await;
            loop {
                if let Err(status) = answers.next().await? {
                    return Some(agent_error_message(&status));
                }
            }
        };

        // A timeout is ignored, since the target may be gone.
        let target_reason = timeout(FAILURE_TIMEOUT, target_reason)
            .await
            .ok()
            .flatten()
            .filter(|other| *other != reason);
        self.close_reason.get().cloned().or(target_reason)
    }

    async fn next_response(&self) -> Result<ResponseMessage> {
        let answer = self.responses.lock().await.next().await.transpose();
        let answer = answer.map_err(|status| {
            anyhow!("{}", self.close_reason.get_or_init(|| agent_error_message(&status)))
        })?;
        let answer =
            answer.context("the target closed the stream before the transfer completed")?;
        answer
            .message
            .context("the target sent a response that this agent version does not support")
    }
}
