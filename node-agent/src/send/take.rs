//! Takes a checkpoint by running the source side of a migration with a local file as the destination.

use super::sending::{Failure, Order, Sending, find, runs, unthrottle};
use super::stream::{Messages, Stream};
use super::subject::Subject;
use super::{Source, thaw};
use crate::checkpoint::{Chain, Header, Store, Trailer, Writer, chain, describe, refresh};
use crate::failpoint;
use agent_core::Event;
use anyhow::{Context as _, Result, anyhow, bail};
use dray_linux::clock::unix_us;
use dray_model::assignment::{CheckpointAssignment, Duty};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile};
use dray_model::ids::InstanceId;
use dray_model::migration::{Figures, Terms};
use dray_proto::v1::migrate_request::Message;
use dray_proto::v1::{MigrateResponse, MigrateStored, migrate_response};
use futures::StreamExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

type Answer = mpsc::Sender<Result<MigrateResponse, Status>>;

/// Takes a checkpoint and resumes the container. The container stays frozen if it is to be stopped
/// afterwards, or if thawing fails.
pub(crate) async fn take(
    source: &Source,
    id: &InstanceId,
    order: &CheckpointAssignment,
    cancel: &CancellationToken,
) -> Event {
    let draft = source.checkpoints.store.draft();
    let taking = Taking { source, id, order, cancel, path: draft.path(), began: Instant::now() };
    match taking.take().await {
        Ok(event) => event,
        Err(Failure { cause, frozen, .. }) => {
            tracing::warn!(instance = %id, checkpoint = %order.checkpoint, frozen, "failed to take checkpoint: {cause:#}");
            if !frozen {
                unthrottle(source, id).await;
            }
            Event::CaptureFailed { message: format!("{cause:#}"), frozen }
        }
    }
}

struct Taking<'a> {
    source: &'a Source,
    id: &'a InstanceId,
    order: &'a CheckpointAssignment,
    cancel: &'a CancellationToken,
    path: &'a Path,
    began: Instant,
}

impl Taking<'_> {
    async fn take(&self) -> Result<Event, Failure> {
        let Duty::Take { leave_running, terms, deadline_ms, .. } = self.order.duty else {
            return Err(runs(anyhow!("this node is not assigned to take the checkpoint")));
        };
        let subject = find(self.source, self.id, terms).await.map_err(runs)?;
        let writer = self.open(&subject, terms).await.map_err(runs)?;
        let (stream, messages, answer) = Stream::here(self.cancel);
        let writing = tokio::task::spawn_blocking(move || write(writer, messages, &answer));
        let order = Order {
            terms,
            ip: self.order.subject.ip,
            deadline_ms: Some(deadline_ms),
            to: self.source.machine.config.name.clone(),
            migration: None,
        };
        let sending =
            Sending { source: self.source, id: self.id, order, cancel: self.cancel, subject, stream };
        let mut sent = sending.all().await;
        if let Err(Failure { cause, .. }) = &mut sent
            && let Some(reason) = sending.stream.fail(format!("{cause:#}")).await
        {
            *cause = anyhow!("{reason}");
        }
        let figures = sent?;
        let left = |cause: anyhow::Error, frozen| Failure::new(cause, frozen);
        if leave_running {
            thaw::try_thaw(self.source, self.id).await.map_err(|cause| left(cause, true))?;
        }
        let freeze_us = frozen_us(&figures).map_or(0, |frozen_us| unix_us().saturating_sub(frozen_us));
        let written = async { writing.await.context("worker thread panicked")? };
        let writer = written.await.map_err(|cause| left(cause, !leave_running))?;
        let finished = self.finish(writer, &figures, freeze_us).await;
        let (file, figures) = finished.map_err(|cause| left(cause, !leave_running))?;
        Ok(Event::Captured { file, figures, frozen: !leave_running })
    }

    /// Creates the checkpoint file and writes its header.
    async fn open(&self, subject: &Subject, terms: Terms) -> Result<Writer> {
        let base = match &self.order.subject.base {
            Some(base) => {
                chain(&self.source.checkpoints, base).await.with_context(|| format!("failed to load base checkpoint {base}"))?
            }
            None => Vec::new(),
        };
        let base_digest = self.order.subject.base.as_ref();
        let base_digest = base_digest.and_then(|base| self.source.checkpoints.digest(base));
        let header = Header {
            name: self.order.checkpoint.clone(),
            subject: self.order.subject.clone(),
            first_id: self.source.machine.root_id(self.order.subject.ip)?,
            base_digest,
            needs: serde_json::to_value(subject.demand(&self.source.machine, self.id, terms)?)?,
            capabilities: self.source.machine.about.capabilities.clone(),
            written_by: format!("dray {}", env!("CARGO_PKG_VERSION")),
        };
        let path = self.path.to_owned();
        self.source.machine.blocking(move |_| begin(&path, &header, &base)).await
    }

    /// Completes the checkpoint file, syncs it to disk and renames it to its final name.
    async fn finish(
        &self,
        writer: Writer,
        figures: &Figures,
        freeze_us: u64,
    ) -> Result<(CheckpointFile, CheckpointFigures)> {
        let took_us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let at_ms = frozen_us(figures).unwrap_or_default() / 1000;
        let figures = CheckpointFigures {
            memory_bytes: figures.memory_bytes,
            content_bytes: writer.content_bytes(),
            freeze_us,
            took_us,
        };
        let (path, name) = (self.path.to_owned(), self.order.checkpoint.clone());
        failpoint::reach(&self.source.machine.config.name, "checkpoint-written").await?;
        let finish = move |store: &Store| {
            writer.finish(&Trailer { at_ms, figures })?;
            let file = describe(&path, at_ms)?;
            store.adopt(&path, &name, &file)?;
            Ok(file)
        };
        let file = self.source.checkpoints.blocking(finish).await?;
        refresh(&self.source.checkpoints).await;
        Ok((file, figures))
    }
}

fn begin(path: &Path, header: &Header, base: &[PathBuf]) -> Result<Writer> {
    let mut base = if base.is_empty() { None } else { Some(Chain::open(base)?) };
    Writer::create(path, header, base.as_mut())
}

/// Returns when the container was frozen, in Unix µs.
fn frozen_us(figures: &Figures) -> Option<u64> {
    figures.steps.iter().find(|step| step.name == "freeze").map(|step| step.began_us)
}

/// Writes all messages to the checkpoint file and acknowledges them as a target would. Errors are also sent
/// to the sending side.
fn write(mut writer: Writer, mut messages: Messages, answer: &Answer) -> Result<Writer> {
    let runtime = Handle::current();
    let done = write_all(&mut writer, &mut messages, &|said| {
        // The send fails only if the sending side has already aborted.
        let _ = runtime.block_on(answer.send(Ok(MigrateResponse { message: Some(said) })));
    });
    if let Err(error) = &done {
        let _ = runtime.block_on(answer.send(Err(Status::aborted(format!("{error:#}")))));
    }
    done.map(|()| writer)
}

fn write_all(
    writer: &mut Writer,
    messages: &mut Messages,
    say: &dyn Fn(migrate_response::Message),
) -> Result<()> {
    let runtime = Handle::current();
    loop {
        let request = runtime.block_on(messages.next()).context("checkpoint canceled")?;
        let message = request.message.clone();
        if let Some(Message::Failure(failure)) = message {
            bail!(failure);
        }
        writer.put(request)?;
        match message {
            Some(Message::Round(round)) => {
                writer.sync()?;
                let stored = MigrateStored { round: round.number, position: writer.content_bytes() };
                say(migrate_response::Message::Stored(stored));
            }
            Some(Message::Freezing(_)) => say(migrate_response::Message::Poised(true)),
            Some(Message::End(_)) => {
                say(migrate_response::Message::Received(true));
                return Ok(());
            }
            Some(_) | None => {}
        }
    }
}
