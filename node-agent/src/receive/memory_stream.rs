//! Receives a migrating task's memory over an additional connection, parallel to the migration's
//! main one.
//!
//! The pages go into the page store of the running transfer. The end of a pre-copy round is
//! acknowledged once all earlier pages are stored. The source sends nothing here that must be
//! ordered relative to another connection.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use dray_model::NodeName;
use dray_model::ids::{Epoch, InstanceId, MigrationId};
use dray_model::migration::Side;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{MigrateRequest, MigrateResponse, MigrateStored, migrate_response};
use dray_proto::rpc::Streaming;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::Status;

use super::MigrationTarget;
use super::store::StoreCommand;
use super::stream::{read_start, respond};
use crate::rpc::{self, ResponseSender, ResponseStream};
use crate::transfer::decode;

/// How long an additional migration connection waits for the first memory pages to arrive on the
/// main connection, which creates the store for them. Generous, since the source has already sent
/// those pages.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

type StoreSender = mpsc::Sender<StoreCommand>;

/// Handles an additional, parallel stream of memory pages from the source node of a running
/// migration.
pub(crate) async fn receive(
    target: MigrationTarget,
    source: NodeName,
    mut requests: Streaming<MigrateRequest>,
) -> Result<ResponseStream<MigrateResponse>, Status> {
    let (migration, start) = read_start(&mut requests).await?;
    let id = incoming(&target, &source, migration, Epoch(start.epoch))?;
    let commands = wait_for_store(&target, &id).await?;
    let (responses, receiver) = mpsc::channel(4);

    tokio::spawn(async move {
        if let Err(error) = receive_pages(requests, &commands, &responses).await {
            tracing::warn!(instance = %id, "failed to receive parallel memory stream: {error:#}");
            // The send fails only if the source has disconnected.
            let _ = responses.send(Err(rpc::aborted(error))).await;
        }
    });

    Ok(receiver.into())
}

/// Looks up, in this node's assignment (desired state), the task instance that the node `source` is
/// migrating here.
fn incoming(
    target: &MigrationTarget,
    source: &NodeName,
    migration: MigrationId,
    epoch: Epoch,
) -> Result<InstanceId, Status> {
    let assignment = target.node.assignment();
    let assigned = assignment.migrations.get(&migration).filter(|m| m.side == Side::Target);
    let assigned = assigned.filter(|m| m.peer == *source && m.task.epoch == epoch);
    let assigned = assigned.ok_or_else(|| {
        Status::permission_denied(format!("{source} is not the source of {migration}"))
    })?;
    Ok(assigned.task.instance())
}

async fn wait_for_store(target: &MigrationTarget, id: &InstanceId) -> Result<StoreSender, Status> {
    let mut stores = target.stores.subscribe();
    let found = timeout(STORE_TIMEOUT, stores.wait_for(|stores| stores.contains_key(id))).await;
    let commands = found.ok().and_then(Result::ok).and_then(|stores| stores.get(id).cloned());
    commands.ok_or_else(|| {
        Status::failed_precondition(format!("this node is not receiving memory for {id}"))
    })
}

/// Passes the stream's pages to the page store, and acknowledges each round once they are stored.
async fn receive_pages(
    mut requests: Streaming<MigrateRequest>,
    commands: &StoreSender,
    responses: &ResponseSender<MigrateResponse>,
) -> Result<()> {
    let store_closed = || anyhow!("this node no longer accepts memory pages for the migration");
    // The source closes the connection after the last round.
    while let Some(request) =
        requests.message().await.context("lost connection to the migration source")?
    {
        match request.message {
            Some(Message::Pages(pages)) => {
                let pages = tokio::task::block_in_place(|| decode(pages))?;
                commands.send(StoreCommand::Decoded(pages)).await.map_err(|_| store_closed())?;
            }
            Some(Message::Round(round)) => {
                let (done, all_stored) = oneshot::channel();
                commands.send(StoreCommand::Barrier(done)).await.map_err(|_| store_closed())?;
                all_stored.await.map_err(|_| store_closed())?;
                // Only the main connection reports a position and the state of a pre-restore.
                let stored =
                    MigrateStored { round: round.number, position: 0, pre_restore_failure: None };
                respond(responses, migrate_response::Message::Stored(stored)).await;
            }
            other => bail!("unexpected message on a memory stream: {other:?}"),
        }
    }

    Ok(())
}
