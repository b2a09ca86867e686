//! Starts a container from a checkpoint instead of its image. The checkpoint file stands in for a migration
//! source.

use super::Target;
use super::inbox::Inbox;
use super::needs::unmet;
use super::release::{RELEASE_RETRY_PAUSE, ended, try_release};
use super::restore::Ready;
use super::stream::receive_all;
use super::unpack::{Coming, Who};
use crate::checkpoint::{Chain, chain};
use crate::clock::Clock;
use crate::failpoint;
use crate::instance::next_generation;
use crate::life::{lease, prepare};
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::preflight::Needs;
use container_checkpoint::restore::Connections;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::{CheckpointName, InstanceId};
use dray_model::migration::Side;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Number of messages to read ahead from the checkpoint file.
const MESSAGES: usize = 4;

/// Restores a checkpoint and resumes the container. This node must own the task.
pub(crate) async fn revive(
    target: &Target,
    id: &InstanceId,
    (task, checkpoint): (&TaskAssignment, &CheckpointName),
    told: oneshot::Receiver<()>,
) -> Result<()> {
    let files = chain(&target.checkpoints, checkpoint).await?;
    let file = target.machine.blocking(move |_| Chain::open(&files)).await?;
    let needs = check(&target.machine, &file)?;
    prepare(&target.life, id, task, Connections::Close).await?;
    let who = Who { ip: task.ip, had_ids: Some(file.header().first_id) };
    let mut ready = Ready::make(target, id, task, told).await?;
    // Sockets may be bound to the address of the checkpointed task.
    ready.also = Some(file.header().subject.ip).filter(|ip| *ip != task.ip);
    let inbox = Inbox::new(
        target,
        Coming { id: id.clone(), who, needs, volumes: task.volumes.clone(), verify: None },
    );
    if let Err(error) = fill((&target.machine, id), &mut ready, inbox, file).await {
        ready.give_up().await;
        return Err(error);
    }
    failpoint::reach(&target.machine.config.name, "checkpoint-restored").await?;
    ready.ensure_held().await?;
    loop {
        let released = async { try_release(target, id, task, lease(&target.life, task).await?).await };
        let Err(error) = released.await else { return Ok(()) };
        if ended(&target.machine, id).await.is_some() {
            return Err(error);
        }
        // The container exists, so retrying the resume is better than restoring again.
        tracing::warn!(instance = %id, "failed to resume container: {error:#}");
        tokio::time::sleep(RELEASE_RETRY_PAUSE).await;
    }
}

/// Parses the checkpoint's requirements. Fails if this node doesn't meet them.
fn check(machine: &Machine, file: &Chain) -> Result<Needs> {
    let (needs, unmet) = unmet(machine, &serde_json::to_vec(&file.header().needs)?)?;
    let unmet: Vec<_> = unmet.iter().map(ToString::to_string).collect();
    ensure!(unmet.is_empty(), "checkpoint cannot be restored on this node: {}", unmet.join("; "));
    Ok(needs)
}

async fn fill(
    (machine, id): (&Machine, &InstanceId),
    ready: &mut Ready,
    inbox: Inbox,
    mut file: Chain,
) -> Result<()> {
    let (to, messages) = mpsc::channel(MESSAGES);
    let reading = tokio::task::spawn_blocking(move || {
        let read = file.replay(&mut |message| to.blocking_send(Ok(message)).context("restore canceled"));
        if let Err(error) = read {
            // If the receiver is gone, the restore has already failed with its own error.
            let _ = to.blocking_send(Err(Status::data_loss(format!("{error:#}"))));
        }
    });
    // There is no source to respond to, so responses are discarded.
    let (answer, _) = mpsc::channel(1);
    let mut clock = Clock::begin(Side::Target);
    let received = receive_all(inbox, ready, ReceiverStream::new(messages), &answer, &mut clock).await?;
    reading.await.map_err(|_| anyhow!("worker thread panicked"))?;
    next_generation(machine, id)?;
    ready.restore(received, &mut clock).await
}
