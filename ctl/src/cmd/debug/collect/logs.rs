//! Collects the tail of each task's log for a support bundle.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use dray_api::Object as _;
use dray_client::Client;
use dray_proto::time::WireTime;
use dray_proto::v1::{LogLine, LogsRequest, Stream, Task};
use tonic::Code;

use super::{BundleCollector, file_name, is_unresponsive};
use crate::cmd::debug::redact::Redactor;
use crate::cmd::debug::tail::LogTail;
use crate::output::text::rfc3339;
use crate::stream::logs::read;

/// Maximum number of lines of each container log in a support bundle. Balances the context of a
/// failure against the bundle's size.
const MAX_LOG_LINES: u64 = 1000;
/// About 256 bytes for each of [`MAX_LOG_LINES`] lines.
const MAX_LOG_BYTES: usize = 256 << 10;
/// Total time budget for collecting task logs. Balances a complete bundle against how long the user
/// waits for dead nodes.
const LOG_COLLECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Identifies one container log to include in a support bundle.
struct LogSource<'t> {
    task: &'t Task,
    /// The container's name, or empty if the task has only one container.
    container: &'t str,
    previous: bool,
}

impl LogSource<'_> {
    /// Returns the log's path in the bundle: `logs/TASK[@CONTAINER][.previous].log`.
    fn archive_path(&self) -> String {
        let mut stem = file_name(self.task.name());
        if !self.container.is_empty() {
            stem = format!("{stem}@{}", file_name(self.container));
        }
        format!("logs/{stem}{}.log", if self.previous { ".previous" } else { "" })
    }
}

/// Collects the logs of `tasks` in order, including the previous logs of restarted containers.
pub(super) async fn collect(
    bundle: &mut BundleCollector<'_>,
    client: &Client,
    tasks: &[&Task],
) -> Result<()> {
    let started = Instant::now();
    let mut unresponsive_nodes = BTreeSet::new();
    for (i, task) in tasks.iter().enumerate() {
        if started.elapsed() > LOG_COLLECTION_TIMEOUT {
            bundle.record_missing(
                "logs/",
                format_args!(
                    "skipped the logs of {} tasks because log collection timed out",
                    tasks.len() - i
                ),
            );
            return Ok(());
        }

        if unresponsive_nodes.contains(&task.node) {
            bundle.record_missing(
                format_args!("logs/{}.log", task.name()),
                format_args!("skipped because {} did not respond to an earlier request", task.node),
            );
            continue;
        }

        for source in logs_of(task) {
            let node_responded = collect_one(bundle, client, &source).await?;
            if !node_responded {
                unresponsive_nodes.insert(task.node.clone());
                break;
            }
        }
    }

    Ok(())
}

fn logs_of(task: &Task) -> impl Iterator<Item = LogSource<'_>> {
    let names = task
        .containers
        .iter()
        .map(|one| one.name.as_str())
        .chain(task.containers.is_empty().then_some(""));

    let runs = [false, true].into_iter().take(if task.restarts > 0 { 2 } else { 1 });
    names.flat_map(move |container| {
        runs.clone().map(move |previous| LogSource { task, container, previous })
    })
}

/// Adds one container log to the support bundle. Returns whether the task's node responded.
async fn collect_one(
    bundle: &mut BundleCollector<'_>,
    client: &Client,
    source: &LogSource<'_>,
) -> Result<bool> {
    let LogSource { task, container, previous } = *source;
    let name = source.archive_path();
    bundle.show_progress(format_args!("reading the log of {}", task.name()));

    let request = LogsRequest {
        task: task.name().into(),
        container: container.into(),
        tail_lines: Some(MAX_LOG_LINES),
        previous,
        ..Default::default()
    };

    let mut tail = LogTail::new(MAX_LOG_BYTES);
    // Redact before truncating, so that no fragment of a value survives.
    let mut keep = |line: LogLine| tail.push(format_line(&line, &bundle.secrets));
    let reading = read(client, request, &mut keep);

    let result = match client.wait_limit() {
        Some(limit) => tokio::time::timeout(limit, reading).await,
        None => Ok(reading.await),
    };

    // A previous log is missing if that container ran on another node, which is no error.
    if previous && matches!(&result, Ok(Err(error)) if error.code() == Some(Code::NotFound)) {
        return Ok(true);
    }

    let node_responded = match &result {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            bundle.record_missing(&name, error);
            !is_unresponsive(error)
        }
        Err(_timed_out) => {
            bundle.record_missing(&name, "timed out waiting for the task's node");
            false
        }
    };

    // A complete log is added even if it is empty, and a partial one if it has any lines.
    let is_complete = matches!(result, Ok(Ok(())));
    let text = tail.text();
    if is_complete || !text.is_empty() {
        bundle.add(&name, &text)?;
        bundle.parts.task_logs += 1;
    }

    Ok(node_responded)
}

/// Formats a log line as `TIME STREAM TEXT`.
fn format_line(line: &LogLine, secrets: &Redactor) -> Vec<u8> {
    let stream = match line.stream() {
        Stream::Stderr => "stderr",
        Stream::Stdout | Stream::Unspecified => "stdout",
    };
    [format!("{} {stream} ", rfc3339(line.at.ms())).as_bytes(), &secrets.redact(&line.text)]
        .concat()
}
