//! Receives a task from a migration source, restores it, and keeps it frozen until the migration
//! commits or aborts.
//!
//! ```text
//! Start -> (authorized by the node loop) -> memory and archives -> End
//!       -> received -> restore -> frozen
//! ```
//!
//! Errors are reported to the node's event loop, which requests an abort. They are also sent to the
//! source, so that both sides report the same reason.

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_agent_core::InstanceEvent;
use dray_model::NodeName;
use dray_model::assignment::VolumeAction;
use dray_model::ids::MigrationId;
use dray_model::migration::{MigrationStep, Side};
use dray_proto::internal::{MigrateRequest, MigrateResponse, MigrateStart, migrate_response};
use dray_proto::rpc::Streaming;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::MigrationTarget;
use super::filesystems::{IncomingFilesystems, mounts_to_take_over, why_devices_change};
use super::inbox::Inbox;
use super::page_streams::IncomingPages;
use super::requirements::check_requirements;
use super::restore::PreparedRestore;
use super::stream::{SourceFailed, read_start, receive_all, respond};
use super::unpack::IncomingTask;
use super::warm_up::warm_up_after_commit;
use crate::handle::{IncomingMigration, NodeMessage};
use crate::instance::{TaskDemand, restore_boot_id};
use crate::machine::Machine;
use crate::rpc::{ResponseSender, ResponseStream};
use crate::transfer::clock::Stopwatch;
use crate::transfer::version;

/// What the source sends.
struct Requests {
    messages: Streaming<MigrateRequest>,
    pages: IncomingPages,
}

/// Handles the stream from a migration source, provided that this node is prepared for the
/// migration.
pub(crate) async fn receive(
    target: MigrationTarget,
    source: NodeName,
    mut messages: Streaming<MigrateRequest>,
) -> Result<ResponseStream<MigrateResponse>, Status> {
    let (migration, start) = read_start(&mut messages).await?;
    let incoming = authorize(&target, migration, source).await?;
    let TaskDemand { needs, identity, boot_id, .. } =
        match check_compatibility(&target, &incoming, &start) {
            Ok(demand) => demand,
            Err(error) => {
                report_failure(&target, &incoming, &format!("{error:#}")).await;
                return Err(Status::failed_precondition(format!("{error:#}")));
            }
        };

    // Allow the source to open a second connection, on which a pre-restore sends memory pages.
    let pages = target.page_streams.allow_stream(migration, &incoming.migration.peer);
    let requests = Requests { messages, pages };
    let (responses, receiver) = mpsc::channel(4);
    let task = IncomingTask {
        id: incoming.id.clone(),
        ip: incoming.migration.task.ip,
        checkpoint_first_host_id: None,
        needs,
        identity,
        boot_id,
        volumes: incoming.migration.task.volumes.clone(),
        verify: Some(incoming.migration.params.verify),
    };

    tokio::spawn(run_and_report(target, incoming, task, requests, responses));
    Ok(receiver.into())
}

/// Runs the target's side of a migration, and reports the outcome to the node's event loop.
#[tracing::instrument(
    name = "receive",
    skip_all,
    fields(
        instance = %incoming.id,
        migration = %incoming.migration.migration,
        from = %incoming.migration.peer,
    )
)]
/// Receives and restores the task, and reports the outcome to the node's event loop. A failure is
/// also sent to the source.
async fn run_and_report(
    target: MigrationTarget,
    incoming: IncomingMigration,
    task: IncomingTask,
    requests: Requests,
    responses: ResponseSender<MigrateResponse>,
) {
    match run_migration(&target, &incoming, task, requests, &responses).await {
        Ok(steps) => target.node.send_event(&incoming.id, InstanceEvent::Restored { steps }).await,
        Err(error) => {
            tracing::warn!("failed to receive migration: {error:#}");
            let reason = format!("{error:#}");

            // The migration's record attributes a reported failure to this node. If the source
            // caused the failure, name the source in the reason.
            let recorded_reason = if error.is::<SourceFailed>() {
                format!("{}: {reason}", incoming.migration.peer)
            } else {
                reason.clone()
            };
            report_failure(&target, &incoming, &recorded_reason).await;

            // The send fails only if the source has disconnected.
            let _ = responses.send(Err(Status::aborted(reason))).await;
        }
    }
}

/// Parses a migrating task's requirements. Fails if this node doesn't meet them or doesn't support
/// the source node's migration protocol version.
fn check_compatibility(
    target: &MigrationTarget,
    incoming: &IncomingMigration,
    start: &MigrateStart,
) -> Result<TaskDemand> {
    ensure!(
        start.task == incoming.id.task.to_string(),
        "the source sent a task that does not belong to this migration"
    );

    version::check(&target.machine.config.name, &incoming.migration.peer, start.version)?;

    let (demand, unmet) =
        check_requirements(&target.machine, &target.node.assignment().volumes, &start.needs)?;
    let unmet: Vec<_> = unmet.iter().map(ToString::to_string).collect();
    ensure!(unmet.is_empty(), "task cannot be migrated to this node: {}", unmet.join("; "));

    // `first_id` determines the task's host UIDs and GIDs, which a migration keeps.
    let source_first_id = demand.needs.first_id;
    let target_first_id = target.machine.config.first_id;
    ensure!(
        source_first_id == target_first_id,
        "task cannot be migrated to this node: `first_id` is {target_first_id} on the target and \
         {source_first_id} on the source; restart the task instead"
    );

    Ok(demand)
}

/// Asks the node's event loop to authorize an incoming migration. Any caller other than the
/// migration's source gets the same error as for an unknown migration.
async fn authorize(
    target: &MigrationTarget,
    migration: MigrationId,
    source: NodeName,
) -> Result<IncomingMigration, Status> {
    let (reply, incoming) = oneshot::channel();
    let unprepared = format!("this node is not prepared for migration {migration} from {source}");
    target.node.send(NodeMessage::Receive(migration, source, reply)).await;
    incoming.await.ok().flatten().ok_or_else(|| Status::failed_precondition(unprepared))
}

/// Tells the node's event loop that the migration has failed, so that it requests an abort.
async fn report_failure(target: &MigrationTarget, incoming: &IncomingMigration, message: &str) {
    target.node.send_event(&incoming.id, InstanceEvent::Broken { message: message.into() }).await;
}

/// Receives and restores the task. On failure, this node's network state is left unchanged.
async fn run_migration(
    target: &MigrationTarget,
    incoming: &IncomingMigration,
    task: IncomingTask,
    requests: Requests,
    responses: &ResponseSender<MigrateResponse>,
) -> Result<Vec<MigrationStep>> {
    let (registered_tx, registered_rx) = oneshot::channel();
    let mut prepared =
        PreparedRestore::new(target, &incoming.id, &incoming.migration.task, registered_rx).await?;
    // `PreparedRestore` holds back the report of the container's exit until it is told that the
    // node's event loop knows the instance. The event loop has authorized this migration, so it
    // already does.
    let _ = registered_tx.send(());

    let result = tokio::select! {
        // On cancellation, any partial work is removed along with the instance.
        result = receive_and_restore(target, incoming, &mut prepared, task, requests, responses) =>
            result,
        () = incoming.cancel.cancelled() => Err(anyhow!("migration canceled")),
    };
    if result.is_err() {
        // The task stays on the source, which needs the packets that were buffered here for it.
        prepared.return_buffered_packets().await;
    }

    result
}

/// Receives the task's state and restores it, up to the point where the migration can commit.
/// Returns the timings of the steps.
async fn receive_and_restore(
    target: &MigrationTarget,
    incoming: &IncomingMigration,
    prepared: &mut PreparedRestore,
    task: IncomingTask,
    requests: Requests,
    responses: &ResponseSender<MigrateResponse>,
) -> Result<Vec<MigrationStep>> {
    // Creating the file systems adds nothing to the freeze, because the source waits for an answer
    // before it freezes the task.
    let cancel = incoming.cancel.clone();
    let thread_target = target.clone();
    let create = move |machine: &Machine| {
        ensure!(!cancel.is_cancelled(), "migration canceled");
        if let Some(boot_id) = &task.boot_id {
            restore_boot_id(machine, &task.id, boot_id)?;
        }
        create_filesystems(&thread_target, &task).map(|files| (task, files))
    };
    let (task, files) = target.lifecycle.run_tracked(&incoming.id, create).await?;
    let mut inbox = Inbox::new(target, task, files);
    // The source chooses the engine. Be ready in case it chooses pre-restore instead of CRIU.
    inbox.pre_restore.allow(incoming.migration.clone(), requests.pages);

    let mut clock = Stopwatch::start(Side::Target);
    let mut received =
        receive_all(inbox, prepared, requests.messages, responses, &mut clock).await?;
    respond(responses, migrate_response::Message::Received(true)).await;
    target.machine.failpoint("target-received").await?;

    warm_up_after_commit(target, &incoming.migration, std::mem::take(&mut received.page_cache));
    prepared.restore(received, &mut clock).await?;
    target.machine.failpoint("target-restored").await?;

    // Two nodes must never answer ARP for one floating IP, so the source has to stop before the
    // commit. Meanwhile, check a last time that the restored task is still there and frozen.
    let source_yields_ip =
        crate::network::floating_ips::ask_source_to_yield(&target.machine, &incoming.migration);
    let (verification_us, ()) = tokio::try_join!(prepared.ensure_still_frozen(), source_yields_ip)?;
    clock.split_off_last_step("verify", verification_us);
    Ok(clock.steps)
}

/// Takes over the source's mounts if it offers them, which requires that both nodes share a kernel.
/// Otherwise creates empty file systems for the source to fill. Fails if the task can't accept the
/// device or inode numbers that it would get.
fn create_filesystems(
    target: &MigrationTarget,
    task: &IncomingTask,
) -> Result<IncomingFilesystems> {
    let machine = &target.machine;
    if let Some(mounts) = mounts_to_take_over(machine, &task.identity)? {
        // Taking a volume over replaces whatever copy of it this node has. That is fine for a
        // *base*, an outdated copy that only serves as the starting point of a transfer. A replica
        // must not be replaced, because a failover relies on it.
        let copies = &target.node.assignment().volumes;
        ensure!(
            task.volumes.iter().all(|volume| copies.get(&volume.dir) == Some(&VolumeAction::Base)),
            "the task's volumes have just got a replica on this node; try again"
        );
        return IncomingFilesystems::take_over(machine, &task.id, mounts);
    }

    let renumbering = why_devices_change(machine, &task.identity)?;
    let files = IncomingFilesystems::create(target, task, renumbering)?;
    task.identity
        .admit_migration(files.renumbering)
        .context("task cannot be migrated to this node")?;
    Ok(files)
}
