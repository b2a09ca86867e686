//! Processes a migration stream, whether it comes from a source node or from a checkpoint file.

use anyhow::{Context as _, Result, anyhow, bail};
use dray_host::clock::unix_us;
use dray_model::ids::MigrationId;
use dray_model::migration::Side;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{
    MigrateRequest, MigrateResponse, MigrateStart, MigrateStored, migrate_response,
};
use dray_proto::rpc::Streaming;
use dray_proto::status::agent_error_message;
use futures::{Stream, StreamExt as _};
use tonic::Status;

use super::inbox::{Inbox, ReceivedTask};
use super::restore::PreparedRestore;
use super::store::StoreCommand;
use crate::rpc::ResponseSender;
use crate::transfer::clock::Stopwatch;
use crate::transfer::{METADATA_ARCHIVE, PRE_RESTORE_ARCHIVE};

/// A failure that the migration source reported, with its reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct SourceFailed(String);

/// Reads the message with which a source node opens a stream, and parses its migration ID.
pub(super) async fn read_start(
    requests: &mut Streaming<MigrateRequest>,
) -> Result<(MigrationId, MigrateStart), Status> {
    let Some(Message::Start(start)) = requests.message().await?.and_then(|request| request.message)
    else {
        return Err(Status::invalid_argument("the first message must identify the migration"));
    };

    Ok((
        start.migration.parse().map_err(|_| Status::invalid_argument("invalid migration ID"))?,
        start,
    ))
}

/// Sends a response to the migration's source node. A disconnected source is ignored, because the
/// migration's outcome is decided by the commit or abort in the Raft log.
pub(crate) async fn respond(
    responses: &ResponseSender<MigrateResponse>,
    message: migrate_response::Message,
) {
    let _ = responses.send(Ok(MigrateResponse { message: Some(message) })).await;
}

/// Receives all messages of a migration stream up to `End`, and writes their data where the CRIU
/// restore expects it.
pub(crate) async fn receive_all(
    mut inbox: Inbox,
    prepared: &mut PreparedRestore,
    mut requests: impl Stream<Item = Result<MigrateRequest, Status>> + Unpin,
    responses: &ResponseSender<MigrateResponse>,
    clock: &mut Stopwatch,
) -> Result<ReceivedTask> {
    let mut between_rounds = true;
    loop {
        let request =
            requests.next().await.context("the migration source's stream ended unexpectedly")?;
        let request = request.map_err(|status| {
            anyhow!("the migration source's stream failed: {}", agent_error_message(&status))
        })?;
        inbox.count(&request);

        if std::mem::take(&mut between_rounds) {
            // Reset the timer for each round, so that the final timings cover only the data sent
            // during the freeze.
            *clock = Stopwatch::start(Side::Target);
        }

        match request.message {
            Some(Message::Chunk(chunk)) if chunk.archive == PRE_RESTORE_ARCHIVE => {
                inbox.pre_restore.chunk(chunk).await?
            }
            Some(Message::Chunk(chunk)) => {
                // The source sends the metadata and `Carried` only after it has frozen the task,
                // and either may come first.
                if chunk.archive == METADATA_ARCHIVE {
                    prepared.on_source_frozen().await?;
                }
                inbox.chunk(chunk).await?;
            }
            Some(Message::Pages(pages)) => inbox.memory(StoreCommand::Pages(pages)).await?,
            Some(Message::Drop(drop)) => inbox.memory(StoreCommand::Drop(drop)).await?,
            Some(Message::Forget(forget)) => {
                inbox.memory(StoreCommand::Forget(forget.process)).await?
            }
            Some(Message::Carried(carried)) => {
                prepared.on_source_frozen().await?;
                inbox.memory(StoreCommand::Carried(carried)).await?;
            }
            Some(Message::Missing(missing)) => inbox.memory(StoreCommand::Missing(missing)).await?,
            Some(Message::Memfd(memfd)) => inbox.memory(StoreCommand::Memfd(memfd)).await?,
            Some(Message::Volume(volume)) => inbox.send_baseline(volume, responses.clone()).await?,
            // A pre-copy round has ended, so the task still runs.
            Some(Message::Round(round)) => {
                prepared.on_precopy_round();
                inbox.is_precopy = true;
                let position = inbox.drain().await?;
                inbox.flush();

                let pre_restore_failure = inbox.pre_restore.drain().await;
                let stored = MigrateStored { round: round.number, position, pre_restore_failure };
                respond(responses, migrate_response::Message::Stored(stored)).await;

                between_rounds = true;
            }
            // The source is about to freeze the task. `Ready` carries this node's time, from which
            // the source learns how far the clocks are apart.
            Some(Message::Freezing(_)) => {
                inbox.is_precopy = false;
                if !inbox.pre_restore.is_used() {
                    prepared.start_criu().await?;
                }
                prepared.prepare_for_freeze().await;
                respond(responses, migrate_response::Message::Ready(unix_us())).await;
            }
            Some(Message::End(end)) => return inbox.finish(end.bytes, clock).await,
            Some(Message::Failure(failure)) => bail!(SourceFailed(failure)),
            Some(Message::Start(_)) => bail!("the migration source sent a duplicate start message"),
            None => bail!("the source sent a message that this agent version does not support"),
        }
    }
}
