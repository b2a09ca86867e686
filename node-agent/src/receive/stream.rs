//! Processes a migration stream, whether it comes from a source node or from a checkpoint file.

use super::inbox::{Inbox, Received};
use super::restore::Ready;
use super::store::Word;
use crate::clock::Clock;
use crate::transfer::NOTE;
use anyhow::{Context as _, Result, anyhow, bail};
use dray_model::migration::Side;
use dray_proto::status::of_agent;
use dray_proto::v1::migrate_request::Message;
use dray_proto::v1::{MigrateRequest, MigrateResponse, MigrateStored, migrate_response};
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tonic::Status;

/// A failure that the migration source reported, with its reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct SourceFailed(String);

/// Channel for responses to the migration source.
pub(crate) type Answer = mpsc::Sender<Result<MigrateResponse, Status>>;

/// Sends a response to the source. A disconnected source is ignored, because the Raft log decides the
/// migration's outcome.
pub(crate) async fn say(answer: &Answer, message: migrate_response::Message) {
    let _ = answer.send(Ok(MigrateResponse { message: Some(message) })).await;
}

/// Receives all messages up to `End`, and writes their data where the restore expects it.
pub(crate) async fn receive_all(
    mut inbox: Inbox,
    ready: &mut Ready,
    mut requests: impl Stream<Item = Result<MigrateRequest, Status>> + Unpin,
    answer: &Answer,
    clock: &mut Clock,
) -> Result<Received> {
    let mut between_rounds = true;
    loop {
        let request = requests.next().await.context("the source's stream ended unexpectedly")?;
        let request =
            request.map_err(|status| anyhow!("the source's stream failed: {}", of_agent(&status)))?;
        inbox.count(&request);
        if std::mem::take(&mut between_rounds) {
            // Reset the timer for each round, so that the final timings cover only the data sent during the
            // freeze.
            *clock = Clock::begin(Side::Target);
        }
        match request.message {
            Some(Message::Chunk(chunk)) => {
                if chunk.archive == NOTE {
                    ready.frozen().await?;
                }
                inbox.chunk(chunk).await?;
            }
            Some(Message::Pages(pages)) => inbox.memory(Word::Pages(pages)).await?,
            Some(Message::Drop(drop)) => inbox.memory(Word::Drop(drop)).await?,
            Some(Message::Forget(forget)) => inbox.memory(Word::Forget(forget.process)).await?,
            Some(Message::Carried(carried)) => {
                ready.frozen().await?;
                inbox.memory(Word::Carried(carried)).await?;
            }
            Some(Message::Missing(missing)) => inbox.memory(Word::Missing(missing)).await?,
            Some(Message::Round(round)) => {
                let position = inbox.settle().await?;
                inbox.flush();
                let stored = MigrateStored { round: round.number, position };
                say(answer, migrate_response::Message::Stored(stored)).await;
                between_rounds = true;
            }
            Some(Message::Freezing(_)) => {
                ready.poise().await;
                say(answer, migrate_response::Message::Poised(true)).await;
            }
            Some(Message::End(end)) => return inbox.finish(end.bytes, clock).await,
            Some(Message::Failure(failure)) => bail!(SourceFailed(failure)),
            Some(Message::Start(_)) => bail!("the source sent a duplicate start message"),
            None => bail!("the source sent a message that this agent version does not support"),
        }
    }
}
