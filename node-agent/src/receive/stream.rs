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
    let mut is_new_round = true;
    loop {
        let request =
            requests.next().await.context("the migration source's stream ended unexpectedly")?;
        let request = request.map_err(|status| {
            anyhow!("the migration source's stream failed: {}", agent_error_message(&status))
        })?;
        inbox.count_bytes(&request);

        if is_new_round {
            // Reset the timer for each round, so that the final timings cover only the data sent
            // during the freeze.
            *clock = Stopwatch::start(Side::Target);
            is_new_round = false;
        }

        match request.message {
            Some(Message::Chunk(chunk)) if chunk.archive == PRE_RESTORE_ARCHIVE => {
                inbox.pre_restore.receive_chunk(chunk).await?
            }
            Some(Message::Chunk(chunk)) => {
                // The source sends the metadata and `Carried` only after it has frozen the task,
                // and either may come first.
                if chunk.archive == METADATA_ARCHIVE {
                    prepared.on_source_frozen().await?;
                }
                inbox.write_chunk(chunk).await?;
            }
            Some(Message::Pages(pages)) => inbox.update_memory(StoreCommand::Pages(pages)).await?,
            Some(Message::Drop(drop)) => inbox.update_memory(StoreCommand::Drop(drop)).await?,
            Some(Message::Forget(forget)) => {
                inbox.update_memory(StoreCommand::Forget(forget.process)).await?
            }
            Some(Message::Carried(carried)) => {
                prepared.on_source_frozen().await?;
                inbox.update_memory(StoreCommand::Carried(carried)).await?;
            }
            Some(Message::Missing(missing)) => {
                inbox.update_memory(StoreCommand::Missing(missing)).await?
            }
            Some(Message::Memfd(memfd)) => inbox.update_memory(StoreCommand::Memfd(memfd)).await?,
            Some(Message::Volume(volume)) => inbox.send_baseline(volume, responses.clone()).await?,
            Some(Message::Round(round)) => {
                let stored = finish_precopy_round(&mut inbox, prepared, round.number).await?;
                respond(responses, migrate_response::Message::Stored(stored)).await;
                is_new_round = true;
            }
            Some(Message::Freezing(_)) => {
                get_ready_for_freeze(&mut inbox, prepared).await?;
                // From this node's time, the source learns how far the clocks are apart.
                respond(responses, migrate_response::Message::Ready(unix_us())).await;
            }
            Some(Message::End(end)) => return inbox.finish(end.bytes, clock).await,
            Some(Message::Failure(failure)) => bail!(SourceFailed(failure)),
            Some(Message::Start(_)) => bail!("the migration source sent a duplicate start message"),
            None => bail!("the source sent a message that this agent version does not support"),
        }
    }
}

/// Waits until a pre-copy round's data is written, and returns the acknowledgment for the source.
async fn finish_precopy_round(
    inbox: &mut Inbox,
    prepared: &mut PreparedRestore,
    round: u32,
) -> Result<MigrateStored> {
    // The task still runs, even if the source had announced its freeze.
    prepared.on_precopy_round();
    inbox.is_precopy = true;

    let received_bytes = inbox.drain().await?;
    inbox.start_background_sync();

    let pre_restore_failure = inbox.pre_restore.drain().await;
    Ok(MigrateStored { round, position: received_bytes, pre_restore_failure })
}

/// Does the slow parts of the restore's setup, just before the source freezes the task.
async fn get_ready_for_freeze(inbox: &mut Inbox, prepared: &mut PreparedRestore) -> Result<()> {
    inbox.is_precopy = false;
    if !inbox.pre_restore.is_used() {
        prepared.start_criu().await?;
    }
    prepared.prepare_for_freeze().await;
    Ok(())
}
