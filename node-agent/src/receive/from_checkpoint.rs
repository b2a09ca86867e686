//! Starts a container from a checkpoint instead of its container image. The checkpoint file is
//! replayed as if a migration's source node were sending it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_agent_core::identity::{FileIdentity, Renumbering};
use dray_migration::restore::TcpRestoreMode;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::{CheckpointName, InstanceId, TaskId};
use dray_model::migration::Side;
use dray_proto::internal::MigrateRequest;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::MigrationTarget;
use super::filesystems::{IncomingFilesystems, find_taken_device};
use super::inbox::{Inbox, ReceivedTask};
use super::release::{RESUME_RETRY_DELAY, exit_status, try_resume};
use super::requirements::check_requirements;
use super::restore::PreparedRestore;
use super::stream::receive_all;
use super::unpack::IncomingTask;
use crate::instance::{TaskDemand, restore_boot_id, write_new_generation_ids};
use crate::lifecycle::prepare_for_restore;
use crate::machine::{Machine, blocking, spawn_blocking};
use crate::storage::checkpoint::{CheckpointChain, ensure_chain_local, fetch_keys};
use crate::transfer::clock::Stopwatch;

/// Number of messages to read ahead from the checkpoint file. Enough to overlap reading with
/// restoring, and more would only take memory.
const READ_AHEAD_MESSAGES: usize = 4;

/// How long a restore waits for the task's stopped instance to release its device numbers. Far
/// longer than a removal normally takes, but a number that is really taken fails this late.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(3);
/// Small beside a restore from a checkpoint, so that polling adds little to it.
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Restores a checkpoint and resumes the container. This node must own the task.
///
/// The caller fires `start_reported` once it has reported the task's start. If the container exits
/// earlier, the report of the exit waits for that signal.
pub(crate) async fn restore_checkpoint(
    target: &MigrationTarget,
    id: &InstanceId,
    task: &TaskAssignment,
    checkpoint: &CheckpointName,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    // An incremental checkpoint forms a chain with the checkpoints that it is based on.
    let keys = fetch_keys(&target.checkpoints, checkpoint).await?;
    let links = ensure_chain_local(&target.checkpoints, checkpoint, &keys).await?;
    let chain = blocking(move || CheckpointChain::open(&links)).await?;
    let demand = ensure_requirements_met(&target.machine, &chain)?;
    let incoming = describe_incoming_task(target, task, &chain, demand);

    prepare_for_restore(&target.lifecycle, id, task, TcpRestoreMode::Close).await?;
    let mut prepared = PreparedRestore::new(target, id, task, start_reported).await?;
    // The checkpoint may be of a task with another IP address. The restored sockets may be bound to
    // that address, so the container gets it as a second one.
    let original = &chain.header().subject;
    if original.ip != task.ip {
        prepared.secondary_ip = Some(original.ip);
    }

    let inbox = open_inbox(target, incoming, &original.task).await?;
    let restored = replay_and_restore(&target.machine, id, &mut prepared, inbox, chain).await;
    if let Err(error) = restored {
        // The replay starts to buffer the packets that arrive for the task, so they must be handed
        // back if it fails. The failures below needn't do so, because a successful restore passes
        // the buffer on.
        prepared.return_buffered_packets().await;
        return Err(error);
    }

    target.machine.failpoint("checkpoint-restored").await?;
    prepared.ensure_still_frozen().await?;

    // There is no commit to wait for, so resume the container at once.
    resume_with_retries(target, id, task).await?;

    // If a power loss erased the start, the checkpoint would be restored again over newer data.
    let dir = target.machine.instance_dir(id);
    if let Err(error) = blocking(move || Ok(dray_runtime::sync_state(&dir)?)).await {
        tracing::warn!("failed to sync the restored container's state: {error:#}");
    }
    Ok(())
}

/// Describes `task` as the target of a checkpoint whose header has the requirements `demand`.
pub(super) fn describe_incoming_task(
    target: &MigrationTarget,
    task: &TaskAssignment,
    chain: &CheckpointChain,
    demand: TaskDemand,
) -> IncomingTask {
    let TaskDemand { needs, mut identity, boot_id, .. } = demand;

    // Whether files may get other numbers is up to the workload as it is now, not the checkpoint.
    let assignment = target.node.assignment();
    let workload = assignment.workloads.get(&task.task.workload);
    identity.allows_renumbering =
        workload.is_some_and(|workload| workload.spec.migration.allow_file_renumbering);

    IncomingTask {
        id: task.instance(),
        ip: task.ip,
        checkpoint_first_host_id: Some(chain.header().first_id),
        needs,
        identity,
        boot_id,
        volumes: task.volumes.clone(),
        verify: None,
    }
}

/// Resumes the restored container. Retries unless it has exited, which is better than restoring it
/// again.
async fn resume_with_retries(
    target: &MigrationTarget,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    while let Err(error) = try_resume(target, id, task).await {
        if exit_status(&target.machine, id).await.is_some() {
            return Err(error);
        }
        tracing::warn!("failed to resume container: {error:#}");
        tokio::time::sleep(RESUME_RETRY_DELAY).await;
    }
    Ok(())
}

/// Parses the checkpoint's requirements. Fails if this node doesn't meet them.
fn ensure_requirements_met(machine: &Machine, file: &CheckpointChain) -> Result<TaskDemand> {
    let (demand, unmet) =
        check_requirements(machine, &BTreeMap::new(), &serde_json::to_vec(&file.header().needs)?)?;
    let unmet: Vec<_> = unmet.iter().map(ToString::to_string).collect();
    ensure!(unmet.is_empty(), "checkpoint cannot be restored on this node: {}", unmet.join("; "));
    Ok(demand)
}

/// Creates the task's file systems, and returns the inbox that writes the checkpoint's messages to
/// them.
///
/// `original` is the task of which the checkpoint was taken. Only that task gets its former device
/// numbers back, if they are free. Any other task is a copy, whose files are *renumbered*.
async fn open_inbox(
    target: &MigrationTarget,
    task: IncomingTask,
    original: &TaskId,
) -> Result<Inbox> {
    let id = task.id.clone();
    let is_copy = id.task != *original;
    let thread_target = target.clone();
    let create = move |machine: &Machine| -> Result<_> {
        // A copy keeps the boot ID too, because its processes may remember it.
        if let Some(boot_id) = &task.boot_id {
            restore_boot_id(machine, &task.id, boot_id)?;
        }
        let files = create_filesystems(&thread_target, &task, is_copy)?;
        Ok((task, files))
    };
    let (task, files) = target.lifecycle.run_tracked(&id, create).await?;

    // Refuse a task that depends on its device or inode numbers if those have changed, unless the
    // user has allowed renumbering.
    let renumbering = task.identity.admit(files.renumbering)?;
    // Warn only the original task: a copy always gets other numbers.
    if let Some(why) = renumbering
        && !is_copy
    {
        let message =
            format!("the task's files have other device or inode numbers now, because {why}");
        target.node.warn(Some(&id.task), "FilesRenumbered", message);
    }
    Ok(Inbox::new(target, task, files))
}

fn create_filesystems(
    target: &MigrationTarget,
    task: &IncomingTask,
    is_copy: bool,
) -> Result<IncomingFilesystems> {
    // The reason why the device numbers have to change, if they do. The original task's stopped
    // instance may still hold them, so wait briefly for their release.
    let renumbering = if is_copy {
        Some(Renumbering::Copy)
    } else {
        wait_for_device_numbers(&target.machine, &task.identity)?
    };
    IncomingFilesystems::create(target, task, renumbering)
}

/// Waits until the task's device numbers are free, or returns one that stays taken.
fn wait_for_device_numbers(
    machine: &Machine,
    identity: &FileIdentity,
) -> Result<Option<Renumbering>> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let taken = find_taken_device(machine, identity)?;
        if taken.is_none() || Instant::now() > deadline {
            return Ok(taken);
        }
        std::thread::sleep(DEVICE_POLL_INTERVAL);
    }
}

/// Feeds the checkpoint's messages to `inbox`, and restores the processes, which stay frozen.
async fn replay_and_restore(
    machine: &Machine,
    id: &InstanceId,
    prepared: &mut PreparedRestore,
    inbox: Inbox,
    chain: CheckpointChain,
) -> Result<()> {
    let mut clock = Stopwatch::start(Side::Target);
    let mut received = replay(prepared, inbox, chain, Some, &mut clock).await?;

    // Start the metrics from zero. Counters that went back to the checkpoint's values would look
    // like a reset followed by a leap.
    received.metadata.totals.clear();

    // Applications detect a restore by a new ID in `/.dray-generation`. Write it now, when the
    // files have been extracted but no process uses them yet.
    write_new_generation_ids(machine, id)?;

    prepared.restore(received, &mut clock).await
}

/// Feeds the checkpoint's messages to `inbox`. `filter` may change or drop each of them.
pub(super) async fn replay(
    prepared: &mut PreparedRestore,
    inbox: Inbox,
    mut chain: CheckpointChain,
    mut filter: impl FnMut(MigrateRequest) -> Option<MigrateRequest> + Send + 'static,
    clock: &mut Stopwatch,
) -> Result<ReceivedTask> {
    let (sender, messages) = mpsc::channel(READ_AHEAD_MESSAGES);
    let reading = spawn_blocking(move || {
        let read = chain.replay(&mut |message| match filter(message) {
            Some(message) => sender.blocking_send(Ok(message)).context("restore canceled"),
            None => Ok(()),
        });
        if let Err(error) = read {
            // If the receiver is gone, the restore has already failed with its own error.
            let _ = sender.blocking_send(Err(Status::data_loss(format!("{error:#}"))));
        }
    });

    // There is no source to respond to, so responses are discarded.
    let (responses, _) = mpsc::channel(1);
    let received =
        receive_all(inbox, prepared, ReceiverStream::new(messages), &responses, clock).await?;
    reading.await.map_err(|_| anyhow!("worker thread panicked"))?;
    Ok(received)
}
