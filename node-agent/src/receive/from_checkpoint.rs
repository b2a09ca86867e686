//! Starts a container from a checkpoint instead of its container image. The checkpoint file is replayed as if
//! a migration's source node were sending it.

use super::MigrationTarget;
use super::inbox::Inbox;
use super::release::{RELEASE_RETRY_DELAY, exit_status, try_release};
use super::requirements::check_requirements;
use super::restore::PreparedRestore;
use super::stream::receive_all;
use super::unpack::IncomingTask;
use crate::checkpoint::{CheckpointChain, ensure_chain};
use crate::clock::Stopwatch;
use crate::instance::next_generation;
use crate::lifecycle::prepare;
use crate::machine::{Machine, blocking};
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::preflight::TargetRequirements;
use container_checkpoint::restore::TcpRestoreMode;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::{CheckpointName, InstanceId};
use dray_model::migration::Side;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Number of messages to read ahead from the checkpoint file.
const READ_AHEAD_MESSAGES: usize = 4;

/// Restores a checkpoint and resumes the container. This node must own the task.
pub(crate) async fn restore_checkpoint(
    target: &MigrationTarget,
    id: &InstanceId,
    (task, checkpoint): (&TaskAssignment, &CheckpointName),
    registered: oneshot::Receiver<()>,
) -> Result<()> {
    let files = ensure_chain(&target.checkpoints, checkpoint).await?;
    let file = blocking(move || CheckpointChain::open(&files)).await?;
    let needs = check(&target.machine, &file)?;
    prepare(&target.lifecycle, id, task, TcpRestoreMode::Close).await?;
    let mut ready = PreparedRestore::new(target, id, task, registered).await?;
    // Sockets may be bound to the address of the checkpointed task.
    ready.secondary_ip = Some(file.header().subject.ip).filter(|ip| *ip != task.ip);
    let (ip, volumes, previous_first_id) = (task.ip, task.volumes.clone(), Some(file.header().first_id));
    let incoming = IncomingTask { id: id.clone(), ip, previous_first_id, needs, volumes, verify: None };
    let inbox = Inbox::new(target, incoming);
    if let Err(error) = replay_and_restore((&target.machine, id), &mut ready, inbox, file).await {
        ready.abort().await;
        return Err(error);
    }
    target.machine.failpoint("checkpoint-restored").await?;
    ready.ensure_held().await?;
    loop {
        let Err(error) = try_release(target, id, task).await else { return Ok(()) };
        if exit_status(&target.machine, id).await.is_some() {
            return Err(error);
        }
        // The container exists, so retrying the resume is better than restoring again.
        tracing::warn!(instance = %id, "failed to resume container: {error:#}");
        tokio::time::sleep(RELEASE_RETRY_DELAY).await;
    }
}

/// Parses the checkpoint's requirements. Fails if this node doesn't meet them.
fn check(machine: &Machine, file: &CheckpointChain) -> Result<TargetRequirements> {
    let (needs, unmet) = check_requirements(machine, &serde_json::to_vec(&file.header().needs)?)?;
    let unmet: Vec<_> = unmet.iter().map(ToString::to_string).collect();
    ensure!(unmet.is_empty(), "checkpoint cannot be restored on this node: {}", unmet.join("; "));
    Ok(needs)
}

async fn replay_and_restore(
    (machine, id): (&Machine, &InstanceId),
    ready: &mut PreparedRestore,
    inbox: Inbox,
    mut file: CheckpointChain,
) -> Result<()> {
    let (to, messages) = mpsc::channel(READ_AHEAD_MESSAGES);
    let reading = tokio::task::spawn_blocking(move || {
        let read = file.replay(&mut |message| to.blocking_send(Ok(message)).context("restore canceled"));
        if let Err(error) = read {
            // If the receiver is gone, the restore has already failed with its own error.
            let _ = to.blocking_send(Err(Status::data_loss(format!("{error:#}"))));
        }
    });
    // There is no source to respond to, so responses are discarded.
    let (answer, _) = mpsc::channel(1);
    let mut clock = Stopwatch::start(Side::Target);
    let mut received = receive_all(inbox, ready, ReceiverStream::new(messages), &answer, &mut clock).await?;
    // Counters that go back to an earlier value would look like a reset and a leap.
    received.metadata.totals.clear();
    reading.await.map_err(|_| anyhow!("worker thread panicked"))?;
    next_generation(machine, id)?;
    ready.restore(received, &mut clock).await
}
