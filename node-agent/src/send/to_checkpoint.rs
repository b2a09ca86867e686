//! Takes a checkpoint by running the source side of a migration with a local file as the
//! destination.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, bail};
use dray_agent_core::InstanceEvent;
use dray_host::clock::unix_us;
use dray_image::DiskReserve;
use dray_model::assignment::{CheckpointAction, CheckpointAssignment};
use dray_model::checkpoint::{CheckpointFile, CheckpointStats};
use dray_model::ids::InstanceId;
use dray_model::migration::{MigrationParams, MigrationStats};
use dray_model::spec::MigrationEngine;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{MigrateResponse, MigrateStored, migrate_response};
use futures::StreamExt as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::outgoing::{
    OutgoingTransfer, TransferFailure, TransferRequest, failed_while_frozen, failed_while_running,
};
use super::preflight::preflight;
use super::stream::{CheckpointMessages, MigrationStream};
use super::task::DumpCandidate;
use super::throttle::unthrottle;
use super::{MigrationSource, thaw};
use crate::machine::{blocking, spawn_blocking};
use crate::rpc::{self, ResponseSender};
use crate::storage::checkpoint::{
    ChainLink, CheckpointChain, CheckpointHeader, CheckpointStore, CheckpointTrailer,
    CheckpointWriter, digest_file, ensure_chain_local, fetch_keys, key_of, rescan_store,
};
use crate::transfer::clock::micros;

const TRIAL_FAILED: &str =
    "the task keeps running, because a trial restore failed, and a stop could lose its state";

/// Takes a checkpoint and resumes the container. The container stays frozen if it is to be stopped
/// afterwards, or if thawing fails. In the first case, `trial` must show that the checkpoint can be
/// restored.
#[tracing::instrument(name = "checkpoint", skip_all, fields(checkpoint = %assigned.checkpoint))]
pub(crate) async fn take_checkpoint<F: Future<Output = Result<()>>>(
    source: &MigrationSource,
    id: &InstanceId,
    assigned: &CheckpointAssignment,
    cancel: &CancellationToken,
    trial: impl FnOnce(CheckpointChain) -> F,
) -> InstanceEvent {
    let job = CheckpointJob { source, id, assigned, cancel, began: Instant::now() };
    // Dropping `temp_file` removes an incomplete file, which is slow. The pre-copy may have
    // throttled the task, which shouldn't stay throttled for that long. So `temp_file` is only
    // borrowed here, and dropped after the error handling below has lifted the throttle.
    let temp_file = source.checkpoints.store.temp_file();
    let taken = match &temp_file {
        Ok(path) => job.run(path, trial).await,
        Err(error) => {
            Err(failed_while_running(anyhow!("failed to name the checkpoint file: {error}")))
        }
    };

    match taken {
        Ok(event) => event,
        Err(TransferFailure { cause, frozen, .. }) => {
            tracing::warn!(frozen, "failed to take checkpoint: {cause:#}");

            if !frozen {
                unthrottle(source, id).await;
            }

            InstanceEvent::CaptureFailed { message: format!("{cause:#}"), frozen }
        }
    }
}

struct CheckpointJob<'a> {
    source: &'a MigrationSource,
    id: &'a InstanceId,
    assigned: &'a CheckpointAssignment,
    cancel: &'a CancellationToken,
    began: Instant,
}

impl CheckpointJob<'_> {
    /// Writes the checkpoint to `temp_file` and commits it. If the task is to run on, it is thawed
    /// before the file is synced.
    async fn run<F: Future<Output = Result<()>>>(
        &self,
        temp_file: &Path,
        trial: impl FnOnce(CheckpointChain) -> F,
    ) -> Result<InstanceEvent, TransferFailure> {
        let CheckpointAction::Take { leave_running, params, deadline_ms, .. } =
            self.assigned.action
        else {
            return Err(failed_while_running(anyhow!(
                "this node is not assigned to take the checkpoint"
            )));
        };

        let CheckpointJob { source, id, cancel, .. } = *self;
        // A checkpoint holds CRIU's images, whatever engine the workload migrates with.
        let params = MigrationParams { engine: MigrationEngine::Criu, ..params };
        let candidate = preflight(source, id, params, None).await.map_err(failed_while_running)?;
        // A sensitive file is one that the task has locked, or has open as a database. Restoring
        // such a task as a new workload can corrupt its data, so the checkpoint records the fact.
        let had_locks = candidate.files.identity.sensitive_file.is_some();
        let files = self.locate_files(temp_file).await.map_err(failed_while_running)?;
        let writer =
            self.create_file(&files, &candidate, params).await.map_err(failed_while_running)?;

        // A thread plays the migration's target, and writes what it receives to the file.
        let (stream, messages, responses) = MigrationStream::local(self.cancel);
        let disk = source.machine.limits.reserve.clone();
        let writing = spawn_blocking(move || write_as_target(writer, &disk, messages, &responses));

        let request = TransferRequest {
            params,
            ip: self.assigned.subject.ip,
            deadline_ms: Some(deadline_ms),
            to: self.source.machine.config.name.clone(),
            migration: None,
        };
        let transfer = OutgoingTransfer { source, id, request, cancel, candidate, stream };
        let sent = send_to_writer(&transfer).await?;

        if leave_running {
            thaw::try_thaw(source, id).await.map_err(failed_while_frozen)?;
        }

        let frozen = !leave_running;
        let failed = |cause| TransferFailure::new(cause, frozen);
        let mut trailer = self.finish_file(writing, &sent, had_locks).await.map_err(failed)?;

        if !leave_running {
            let chain = blocking(move || CheckpointChain::open(&files)).await.map_err(failed)?;
            trial(chain).await.context(TRIAL_FAILED).map_err(failed)?;
            trailer.stats.took_us = micros(self.began.elapsed());
        }

        let file = self.commit_file(temp_file, trailer.at_ms).await.map_err(failed)?;
        Ok(InstanceEvent::Captured { file, stats: trailer.stats, frozen })
    }

    /// Returns the files of the checkpoint's chain, starting with its own, `temp_file`. An
    /// incremental checkpoint builds on an earlier one, its base, whose files are fetched first.
    async fn locate_files(&self, temp_file: &Path) -> Result<Vec<ChainLink>> {
        let keys = fetch_keys(&self.source.checkpoints, &self.assigned.checkpoint).await?;
        let key = key_of(self.assigned, &keys)?;

        let mut files = vec![ChainLink { path: temp_file.to_owned(), key }];
        if let Some(base) = &self.assigned.subject.base {
            let bases = ensure_chain_local(&self.source.checkpoints, base, &keys).await;
            files.extend(bases.with_context(|| format!("failed to load base checkpoint {base}"))?);
        }
        Ok(files)
    }

    /// Creates the first of the chain's `files`, and writes its header.
    async fn create_file(
        &self,
        files: &[ChainLink],
        candidate: &DumpCandidate,
        params: MigrationParams,
    ) -> Result<CheckpointWriter> {
        let base_digest = self.assigned.subject.base.as_ref();
        let base_digest = base_digest.and_then(|base| self.source.checkpoints.digest(base));
        let demand = candidate.requirements(&self.source.machine, self.id, params)?;
        // A restored task gets copies of its files, which have new birth times. If the task depends
        // on a birth time, refuse now rather than write a checkpoint that can't be restored.
        demand.identity.admit_copy()?;

        let header = CheckpointHeader {
            name: self.assigned.checkpoint.clone(),
            subject: self.assigned.subject.clone(),
            first_id: self.source.machine.root_id(self.assigned.subject.ip)?,
            base_digest,
            needs: serde_json::to_value(demand)?,
            capabilities: self.source.machine.current_info().capabilities,
            written_by: format!("dray {}", env!("CARGO_PKG_VERSION")),
        };
        let files = files.to_vec();
        blocking(move || create_writer(&files[0], &header, &files[1..])).await
    }

    /// Waits for the writer's thread, completes the checkpoint file and syncs it to disk. The
    /// recorded freeze time ends when this is called.
    async fn finish_file(
        &self,
        writing: JoinHandle<Result<CheckpointWriter>>,
        sent: &MigrationStats,
        had_locks: bool,
    ) -> Result<CheckpointTrailer> {
        let frozen_at_us = frozen_at_us(sent);
        let freeze_us = frozen_at_us.map_or(0, |at_us| unix_us().saturating_sub(at_us));
        let frozen_at_ms = frozen_at_us.unwrap_or_default() / 1000;

        let writer = writing.await.context("worker thread panicked")??;
        let stats = CheckpointStats {
            memory_bytes: sent.memory_bytes,
            content_bytes: writer.content_bytes(),
            freeze_us,
            took_us: micros(self.began.elapsed()),
            had_locks,
        };

        self.source.machine.failpoint("checkpoint-written").await?;
        let trailer = CheckpointTrailer { at_ms: frozen_at_ms, stats };
        blocking(move || writer.finish(&trailer)).await?;
        Ok(trailer)
    }

    /// Renames the complete checkpoint file to its final name.
    async fn commit_file(&self, path: &Path, frozen_at_ms: u64) -> Result<CheckpointFile> {
        let path = path.to_owned();
        let name = self.assigned.checkpoint.clone();
        let commit = move |store: &CheckpointStore| {
            let file = digest_file(&path, frozen_at_ms)?;
            store.commit(&path, &name, &file)?;
            Ok(file)
        };

        let file = self.source.checkpoints.blocking(commit).await?;
        // Add the new file to the list that this node reports to the leader.
        rescan_store(&self.source.checkpoints).await;
        Ok(file)
    }
}

/// Runs the transfer. If it fails, stops the thread that writes the file.
async fn send_to_writer(
    transfer: &OutgoingTransfer<'_>,
) -> Result<MigrationStats, TransferFailure> {
    let mut sent = transfer.run().await;

    if let Err(failure) = &mut sent {
        let writer_error = transfer.stream.fail(format!("{:#}", failure.cause)).await;
        // If the writer failed first, its error is the real cause.
        if let Some(reason) = writer_error {
            failure.cause = anyhow!("{reason}");
        }
    }
    sent
}

fn create_writer(
    file: &ChainLink,
    header: &CheckpointHeader,
    base: &[ChainLink],
) -> Result<CheckpointWriter> {
    let mut base = if base.is_empty() { None } else { Some(CheckpointChain::open(base)?) };
    CheckpointWriter::create(file, header, base.as_mut())
}

/// Returns when the container was frozen, in Unix µs.
fn frozen_at_us(stats: &MigrationStats) -> Option<u64> {
    stats.steps.iter().find(|step| step.name == "freeze").map(|step| step.started_us)
}

/// Writes all messages of a migration stream to the checkpoint file, and acknowledges them as a
/// migration's target would. Errors are also reported to the code that sends the messages.
fn write_as_target(
    mut writer: CheckpointWriter,
    disk: &DiskReserve,
    mut messages: CheckpointMessages,
    responses: &ResponseSender<MigrateResponse>,
) -> Result<CheckpointWriter> {
    let runtime = Handle::current();
    let done = write_all(&mut writer, disk, &mut messages, &|response| {
        // The send fails only if the sending side has already aborted.
        let _ = runtime.block_on(responses.send(Ok(MigrateResponse { message: Some(response) })));
    });
    if let Err(error) = &done {
        let _ = runtime.block_on(responses.send(Err(rpc::aborted(error))));
    }
    done.map(|()| writer)
}

/// Writes a migration stream's messages to the checkpoint file, up to and including `End`. The
/// sender waits for a migration's target to answer some of them, so this answers in its place.
fn write_all(
    writer: &mut CheckpointWriter,
    disk: &DiskReserve,
    messages: &mut CheckpointMessages,
    respond: &dyn Fn(migrate_response::Message),
) -> Result<()> {
    let runtime = Handle::current();
    loop {
        let request = runtime.block_on(messages.next()).context("checkpoint canceled")?;
        let message = request.message.clone();
        if let Some(Message::Failure(failure)) = message {
            bail!(failure);
        }

        disk.check()?;
        writer.put(request)?;
        match message {
            Some(Message::Round(round)) => {
                writer.sync()?;
                let stored = MigrateStored {
                    round: round.number,
                    position: writer.content_bytes(),
                    pre_restore_failure: None,
                };
                respond(migrate_response::Message::Stored(stored));
            }
            // The sender asks whether it may freeze the task. A file needs no preparation, so agree
            // at once. The answer carries the target's time, for comparing the two clocks.
            Some(Message::Freezing(_)) => respond(migrate_response::Message::Ready(unix_us())),
            Some(Message::End(_)) => {
                respond(migrate_response::Message::Received(true));
                return Ok(());
            }
            Some(_) | None => {}
        }
    }
}
