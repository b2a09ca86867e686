//! Takes in the messages of a move, whether a source sends them or a checkpoint's file has them.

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

/// The source has failed, and has given this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct SourceFailed(String);

/// The answers to the source.
pub(crate) type Answer = mpsc::Sender<Result<MigrateResponse, Status>>;

/// Answers the source. If the source is gone, nothing happens: the log decides.
pub(crate) async fn say(answer: &Answer, message: migrate_response::Message) {
    let _ = answer.send(Ok(MigrateResponse { message: Some(message) })).await;
}

/// Takes in all messages until the last one. Everything is put where the restore will look for it.
pub(crate) async fn receive_all(
    mut inbox: Inbox,
    ready: &mut Ready,
    mut requests: impl Stream<Item = Result<MigrateRequest, Status>> + Unpin,
    answer: &Answer,
    clock: &mut Clock,
) -> Result<Received> {
    let mut between_rounds = true;
    loop {
        let request = requests.next().await.context("the source's stream ended too early")?;
        let request =
            request.map_err(|status| anyhow!("the source's stream broke: {}", of_agent(&status)))?;
        inbox.count(&request);
        if std::mem::take(&mut between_rounds) {
            // The stopwatch begins anew with each round, so that in the end it shows only what arrives during the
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
            Some(Message::Start(_)) => bail!("the source began twice"),
            None => bail!("the source sends something that this version of the agent doesn't know"),
        }
    }
}
