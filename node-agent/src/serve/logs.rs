//! Streams container logs. A client that is waiting for new lines, or has stopped reading, doesn't
//! occupy a thread.

mod files;
mod selection;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::backoff::should_restart;
use dray_host::clock::unix_ms;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::{InstanceId, TaskId};
use dray_model::task::Exit;
use dray_proto::time::WireTime;
use dray_proto::v1::{LogCursor, LogsRequest, LogsResponse};
use dray_runtime::ShimState;
use files::{LogEntry, LogReader, end_position};
use selection::LogFilter;
use tokio::sync::mpsc;
use tonic::Status;

use super::AgentService;
use super::threads::run_on_limited_thread;
use crate::instance::{InstanceContainer, exit_cause, log_dir, previous_log_dir};
use crate::lifecycle::model_exit;
use crate::probe::task_health;
use crate::rpc::{self, ResponseSender, ResponseStream};

/// Maximum number of container log entries per gRPC message. An entry has up to 16 KiB, and a
/// message may have 4 MiB.
const MAX_BATCH_ENTRIES: usize = 128;
/// Polling interval when following a log. Looks immediate to a person, and less would cost each
/// follower more CPU time.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A position that no log reaches, for reading all that a log has.
const END_OF_LOG: u64 = u64::MAX;

/// Streams the log of a task on this node.
pub(super) async fn logs(
    agent: AgentService,
    request: LogsRequest,
) -> Result<ResponseStream<LogsResponse>, Status> {
    let task: TaskId = request.task.parse().map_err(rpc::invalid_argument)?;
    let id = newest_instance(&agent, &task)?;
    let member = super::find_container(&agent, &id, &request.container)?;
    let current = log_dir(&agent.machine, &member);
    let previous = previous_log_dir(&agent.machine, &member);

    if request.previous && !previous.is_dir() {
        return Err(Status::not_found(format!(
            "task {task} has no previous container on this node"
        )));
    }

    // While a container waits to be restarted, it has no current log, so its previous log is the
    // most recent one. A client that follows the log waits for the restart instead.
    let awaits_restart = || !current.is_dir();
    let reads_previous = request.previous || (!request.follow && awaits_restart());
    let dir = if reads_previous { previous } else { current };

    let (responses, stream) = mpsc::channel(2);
    tokio::spawn(async move {
        let may_grow = move || may_write(&agent, &member);
        if let Err(error) = send(dir, &request, &responses, may_grow).await {
            // Ignore a send failure: the client has disconnected.
            let _ = responses.send(Err(rpc::internal(error))).await;
        }
    });

    Ok(stream.into())
}

/// Finds a task's instance on this node that has the highest fencing epoch, including one that has
/// no container because it is between restarts.
fn newest_instance(agent: &AgentService, task: &TaskId) -> Result<InstanceId, Status> {
    let names = agent.machine.runtime.list();
    let names =
        names.map_err(|error| Status::internal(format!("failed to list containers: {error}")))?;
    let ids = names.iter().filter_map(|name| name.as_str().parse::<InstanceId>().ok());
    let assigned = agent.node.assignment().tasks.get(task).map(TaskAssignment::instance);
    let restarting = assigned
        .filter(|id| previous_log_dir(&agent.machine, &InstanceContainer::main(id)).is_dir());
    let newest = ids.filter(|id| id.task == *task).max_by_key(|id| id.epoch).or(restarting);
    newest
        .ok_or_else(|| Status::not_found(format!("task {task} has no container on this node yet")))
}

/// Whether a container may still write to its log on this node. False once it has migrated away, or
/// has exited and won't restart.
fn may_write(agent: &AgentService, member: &InstanceContainer) -> bool {
    // A sidecar that has completed is never restarted, so it writes nothing more.
    if member.is_complete(&agent.machine) {
        return false;
    }

    let id = &member.instance;
    let assignment = agent.node.assignment();
    let Some(task) = assignment.task(id) else {
        // The task is no longer assigned to this node.
        return false;
    };

    // The restart mode doesn't tell that a task has used up its retries.
    if task.finished {
        return false;
    }

    let state = agent.machine.last_state(member).ok().flatten();
    // A sidecar or init container has this record if it has exited while the task runs on.
    let exit_record = member.finished(&agent.machine);
    let is_restart_pending = exit_record.as_ref().is_some_and(|record| record.restart.is_some());
    let exit = deciding_exit(agent, id, state, exit_record.map(|record| record.exit));

    // The log may grow if there has been no exit yet, or if a restart will follow the exit.
    let is_unhealthy = task_health(&agent.machine, id).is_unhealthy();
    is_restart_pending
        || exit.is_none_or(|exit| should_restart(&task.template.restart, &exit, is_unhealthy))
}

/// Returns the exit that decides whether a container restarts, if there has been one. That is
/// usually the container's own, from its shim's `state` or else `recorded_exit`.
///
/// If something else has ended the task, a container that isn't running restarts only with the
/// task, so the task's exit decides. For example, if an init container has failed, the other
/// containers never start, and have no exit of their own.
fn deciding_exit(
    agent: &AgentService,
    id: &InstanceId,
    state: Option<ShimState>,
    recorded_exit: Option<Exit>,
) -> Option<Exit> {
    let is_running =
        state.as_ref().is_some_and(|state| state.started_at_ms.is_some() && state.exit.is_none());
    let shim_exit = state.and_then(|state| state.exit).map(|exit| model_exit(&exit));

    match exit_cause(&agent.machine, id) {
        Some(cause) if !is_running => Some(cause.exit),
        _ => shim_exit.or(recorded_exit),
    }
}

/// Sends the requested log lines. When following, continues for as long as `may_grow` returns true.
async fn send(
    dir: PathBuf,
    request: &LogsRequest,
    responses: &ResponseSender<LogsResponse>,
    may_grow: impl Fn() -> bool + Clone + Send + 'static,
) -> Result<()> {
    let since_ms = request.since.map_or(0, |age| unix_ms().saturating_sub(Some(age).ms()));
    let mut out = LogSender {
        responses,
        filter: LogFilter::new(since_ms, request.tail_lines),
        last_read: None,
    };

    // Note where the log ends now, and read only that far at first. A task may write faster than
    // its log is read, so the reader might otherwise never reach the end.
    let after = request.after;
    let (end, reader) = run_on_limited_thread(move || {
        anyhow::Ok((end_position(&dir)?, LogReader::open(&dir, after)?))
    })
    .await??;

    // With `tail_lines`, the filter holds back the last lines until the end is reached.
    let mut reader = out.send_until(reader, end).await?;
    let tail = out.filter.take_tail();
    out.send(&tail).await?;

    // Send this even if there were no lines, so that a following client knows that all further
    // lines are new.
    out.respond(LogsResponse { lines: Vec::new(), cursor: out.last_read }).await?;

    while request.follow && !responses.is_closed() {
        // Check before reading: if the log can't grow any more, this read gets all of it.
        let is_log_complete = !run_on_limited_thread(may_grow.clone()).await?;
        reader = out.send_until(reader, END_OF_LOG).await?;
        if is_log_complete {
            break;
        }
        tokio::time::sleep(FOLLOW_POLL_INTERVAL).await;
    }

    Ok(())
}

/// Sends selected log entries to one client.
struct LogSender<'a> {
    responses: &'a ResponseSender<LogsResponse>,
    filter: LogFilter,
    /// Position of the last entry read from the log, whether or not it was sent.
    last_read: Option<LogCursor>,
}

impl LogSender<'_> {
    /// Reads the log until its end, or a batch beyond position `until`, and sends the selected
    /// entries.
    async fn send_until(&mut self, mut log: LogReader, until: u64) -> Result<LogReader> {
        loop {
            let pieces;
            (pieces, log) = run_on_limited_thread(move || {
                log.read(MAX_BATCH_ENTRIES).map(|pieces| (pieces, log))
            })
            .await??;

            let is_end = pieces.len() < MAX_BATCH_ENTRIES
                || pieces.iter().any(|(at, _)| at.position >= until);
            self.last_read = pieces.last().map(|(cursor, _)| *cursor).or(self.last_read);

            let selected: Vec<_> =
                pieces.into_iter().filter_map(|piece| self.filter.pass(piece)).collect();
            self.send(&selected).await?;
            if is_end || self.responses.is_closed() {
                return Ok(log);
            }
        }
    }

    async fn send(&self, pieces: &[LogEntry]) -> Result<()> {
        for batch in pieces.chunks(MAX_BATCH_ENTRIES) {
            let lines = batch.iter().map(|(_, line)| line.clone()).collect();
            self.respond(LogsResponse { lines, cursor: batch.last().map(|(cursor, _)| *cursor) })
                .await?;
        }
        Ok(())
    }

    async fn respond(&self, response: LogsResponse) -> Result<()> {
        self.responses.send(Ok(response)).await.ok().context("client disconnected")
    }
}

#[cfg(test)]
mod tests {
    use super::files::tests::write;
    use super::*;

    /// Runs a request against an eight-line log. Returns the lines sent, and the seconds field of
    /// the last line read.
    async fn sent(request: &LogsRequest) -> (String, Option<u64>) {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0, 1..9);
        let (answer, mut responses) = mpsc::channel(8);
        send(dir.path().into(), request, &answer, || false).await.unwrap();

        let mut text = String::new();
        let mut read = None;
        while let Ok(response) = responses.try_recv() {
            let response = response.unwrap();
            for line in response.lines.iter() {
                text += &String::from_utf8_lossy(&line.text);
            }
            read = response.cursor;
        }

        (text.replace('\n', " ").trim().to_owned(), read.map(|read| read.at_ms / 1000 % 60))
    }

    #[tokio::test]
    async fn skipped_lines_advance_read_position() {
        let request = LogsRequest::default();
        assert_eq!(sent(&request).await, ("1 2 3 4 5 6 7 8".into(), Some(8)));
        for (most, text) in [(0, ""), (2, "7 8"), (20, "1 2 3 4 5 6 7 8")] {
            let request = LogsRequest { tail_lines: Some(most), follow: true, ..request.clone() };
            assert_eq!(sent(&request).await, (text.into(), Some(8)));
        }

        let since = humantime::parse_rfc3339("2026-01-31T12:00:05.1Z").unwrap().elapsed().unwrap();
        let request = LogsRequest { since: dray_proto::time::duration(since), ..request };
        assert_eq!(sent(&request).await, ("6 7 8".into(), Some(8)));
    }

    #[tokio::test]
    async fn request_ends_although_the_log_grows_faster_than_it_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut end = write(dir.path(), 0, 0..1000);
        let (answer, mut responses) = mpsc::channel(1);
        let path = dir.path().to_owned();
        tokio::spawn(async move { send(path, &LogsRequest::default(), &answer, || true).await });

        let mut lines = 0;
        while let Some(response) = responses.recv().await {
            lines += response.unwrap().lines.len();
            assert!(lines <= 1000 + MAX_BATCH_ENTRIES, "the request follows the log");
            end = write(dir.path(), end, 0..1000);
        }

        assert!(lines >= 1000);
    }

    #[tokio::test]
    async fn followers_can_outnumber_threads() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0, 1..2);
        let follow = |_| {
            let (answer, responses) = mpsc::channel(2);
            let dir = dir.path().to_owned();
            let request = LogsRequest { follow: true, ..Default::default() };
            tokio::spawn(async move { send(dir, &request, &answer, || true).await });
            responses
        };
        for responses in &mut (0..600).map(follow).collect::<Vec<_>>() {
            let first = tokio::time::timeout(Duration::from_secs(60), responses.recv()).await;
            assert_eq!(first.unwrap().unwrap().unwrap().lines.len(), 1);
        }
    }
}
