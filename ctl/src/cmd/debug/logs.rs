//! Collects the tail of each task's log for a support bundle.

use super::collect::{Collector, file_name, is_silence};
use super::tail::Tail;
use crate::client::Client;
use crate::cmd::logs::read;
use crate::output::text::rfc3339;
use anyhow::Result;
use dray_proto::v1::{LogLine, LogsRequest, Stream, Task};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tonic::Code;

/// Maximum number of lines and bytes collected per container log.
const LINES: u64 = 1000;
const BYTES: usize = 256 << 10;
/// Total time budget for collecting task logs.
const TIME: Duration = Duration::from_secs(120);

/// Identifies one container log to collect.
struct Wanted<'t> {
    task: &'t Task,
    /// Empty if the task has only one container.
    container: &'t str,
    previous: bool,
}

/// Collects the logs of `tasks` in order, including the previous logs of restarted containers.
pub(super) async fn collect(to: &mut Collector<'_>, client: &Client, tasks: &[&Task]) -> Result<()> {
    let began = Instant::now();
    let mut silent = BTreeSet::new();
    for (i, task) in tasks.iter().enumerate() {
        if began.elapsed() > TIME {
            to.miss(
                "logs/",
                format_args!(
                    "skipped the logs of {} tasks because log collection timed out",
                    tasks.len() - i
                ),
            );
            return Ok(());
        }
        if silent.contains(&task.node) {
            to.miss(
                format_args!("logs/{}.log", task.id),
                format_args!("skipped because {} did not respond to an earlier request", task.node),
            );
            continue;
        }
        for wanted in logs_of(task) {
            let node_answers = one(to, client, &wanted).await?;
            if !node_answers {
                silent.insert(task.node.clone());
                break;
            }
        }
    }
    Ok(())
}

fn logs_of(task: &Task) -> impl Iterator<Item = Wanted<'_>> {
    let names =
        task.containers.iter().map(|one| one.name.as_str()).chain(task.containers.is_empty().then_some(""));
    let runs = [false, true].into_iter().take(if task.restarts > 0 { 2 } else { 1 });
    names.flat_map(move |container| runs.clone().map(move |previous| Wanted { task, container, previous }))
}

/// Collects one container log. Returns whether the task's node responded.
async fn one(to: &mut Collector<'_>, client: &Client, wanted: &Wanted<'_>) -> Result<bool> {
    let Wanted { task, container, previous } = *wanted;
    let whose = if container.is_empty() {
        file_name(&task.id)
    } else {
        format!("{}.{}", file_name(&task.id), file_name(container))
    };
    let name = format!("logs/{whose}{}.log", if previous { ".previous" } else { "" });
    to.say(format_args!("reading the log of {}", task.id));
    let request = LogsRequest {
        task: task.id.clone(),
        container: container.into(),
        tail_lines: Some(LINES),
        previous,
        ..Default::default()
    };
    let mut tail = Tail::new(BYTES);
    // Redact before truncating, so that no fragment of a value survives.
    let mut keep = |line: LogLine| tail.push(to.secrets.clean(&shown(&line)));
    let reading = read(client, request, &mut keep);
    let ended = match client.wait_limit() {
        Some(limit) => tokio::time::timeout(limit, reading).await.ok(),
        None => Some(reading.await),
    };
    let (whole, node_answers) = match &ended {
        Some(Ok(())) => (true, true),
        // The previous container ran on another node.
        Some(Err(error)) if previous && error.code() == Some(Code::NotFound) => return Ok(true),
        Some(Err(error)) => {
            to.miss(&name, error);
            (false, !is_silence(error))
        }
        None => {
            to.miss(&name, "timed out waiting for the task's node");
            (false, false)
        }
    };
    let text = tail.text();
    if whole || !text.is_empty() {
        to.add(&name, &text)?;
        to.parts.logs += 1;
    }
    Ok(node_answers)
}

/// Formats a log line as `TIME STREAM TEXT`.
fn shown(line: &LogLine) -> Vec<u8> {
    let stream = match line.stream() {
        Stream::Stderr => "stderr",
        Stream::Stdout | Stream::Unspecified => "stdout",
    };
    [format!("{} {stream} ", rfc3339(line.at_ms)).as_bytes(), &line.text].concat()
}
