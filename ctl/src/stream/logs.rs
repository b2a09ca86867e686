//! Prints container logs. With `-f`, the scheduler follows a log across restarts and
//! migrations; if the scheduler is lost, another one resumes at the last cursor.

mod lines;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use dray_client::{ATTEMPT_TIMEOUT, CallError, Client, Diagnosis, RetryPolicy};
use dray_proto::rpc::Streaming;
use dray_proto::time::{self, WireTime};
use dray_proto::v1::{LogLine, LogsRequest, LogsResponse, Stream};
use futures::{StreamExt, TryStreamExt, stream};
use lines::LineAssembler;
use tonic::Code;

use super::container::container_client;
use crate::output::text::rfc3339;
use crate::output::{Printer, is_terminal};

/// Delay before reopening a log stream that has broken. Balances the gap that a user sees against
/// the calls for a task that stays down.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);

/// The flags that select which part of a log is printed, and how.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct LogOptions {
    /// Container name, for multi-container tasks (default: the main container)
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of the logs
    #[arg(long, value_name = "N")]
    tail: Option<u64>,
    /// Only show logs newer than a relative duration, such as 30s, 10m or 2h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    /// Print the logs of the previous instance of a restarted container
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
}

impl LogOptions {
    pub(crate) fn following() -> LogOptions {
        LogOptions { follow: true, ..LogOptions::default() }
    }
}

/// Prints a task's log. The container's stderr is written to stderr.
pub(crate) async fn print(
    task: &str,
    options: &LogOptions,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let out = RefCell::new(out);
    LogPrinter::new(options, task.to_owned(), client, &out).run().await
}

/// Prints the logs of several tasks, each line after its task's name. A log that can't be read is a
/// warning, and fails the exit code.
pub(crate) async fn print_each(
    tasks: Vec<String>,
    options: &LogOptions,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let out = RefCell::new(out);

    // Without `--follow`, print the logs one after another instead of interleaving them.
    let concurrency = if options.follow { tasks.len() } else { 1 };
    let logs = tasks.into_iter().map(|name| {
        let prefix = format!("[{name}] ");
        LogPrinter { prefix, ..LogPrinter::new(options, name, client, &out) }.run_or_warn()
    });
    let all_read =
        stream::iter(logs).buffered(concurrency).try_fold(true, async |all, read| Ok(all && read));
    Ok(if all_read.await? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Why a log stream has closed.
#[derive(PartialEq, Eq)]
enum StreamEnd {
    /// The log has ended.
    Complete,
    /// A followed stream has broken, and should be reopened.
    Broken,
}

/// Streams the log of one task to the output.
struct LogPrinter<'a> {
    options: &'a LogOptions,
    client: &'a Client,
    out: &'a RefCell<&'a mut Printer>,
    /// Printed before each log line: `[TASK] ` when showing the logs of several tasks, otherwise
    /// empty.
    prefix: String,
    /// The next logs request to send. It is updated as lines arrive, so that a reopened stream
    /// resumes after the last line received.
    request: LogsRequest,
    /// Reassembles log lines that arrive in fragments, so that a prefix or timestamp is added only
    /// once per line.
    lines: LineAssembler,
    /// The output streams (stdout, stderr) whose last printed log text didn't end with a newline.
    mid_line: BTreeSet<Stream>,
}

impl<'a> LogPrinter<'a> {
    fn new(
        options: &'a LogOptions,
        task: String,
        client: &'a Client,
        out: &'a RefCell<&'a mut Printer>,
    ) -> LogPrinter<'a> {
        let request = LogsRequest {
            task,
            container: options.container.clone().unwrap_or_default(),
            follow: options.follow,
            tail_lines: options.tail,
            previous: options.previous,
            since: options.since.and_then(time::duration),
            after: None,
        };

        LogPrinter {
            options,
            client,
            out,
            prefix: String::new(),
            request,
            lines: LineAssembler::default(),
            mid_line: BTreeSet::new(),
        }
    }

    /// Prints a task's log, or a warning if it can't be fetched. Returns whether it was fetched.
    async fn run_or_warn(self) -> anyhow::Result<bool> {
        let out = self.out;
        let task = self.request.task.clone();
        match self.run().await {
            Err(error) if error.is::<CallError>() => {
                out.borrow_mut().warning(format_args!("{task}: {error:#}"));
                Ok(false)
            }
            read => read.map(|()| true),
        }
    }

    async fn run(mut self) -> anyhow::Result<()> {
        let printed = self.print_until_end().await;
        for line in std::mem::take(&mut self.lines).finish() {
            self.print_line(&line)?;
        }

        // Add a newline so that the shell prompt starts on its own line.
        if let Some(stream) = self.mid_line.into_iter().find(|stream| is_terminal(*stream)) {
            self.out.borrow_mut().log(stream, b"\n")?;
        }

        printed
    }

    /// Prints the log until it ends, and reopens a followed stream whenever it breaks.
    async fn print_until_end(&mut self) -> anyhow::Result<()> {
        let mut last_notice = String::new();
        let mut is_first_attempt = true;
        loop {
            // The first attempt fails fast, and any error is final. Once a stream has been open,
            // the cluster is known to exist, so later attempts wait for it.
            let retry =
                if is_first_attempt { RetryPolicy::FailFast } else { RetryPolicy::UntilTimeout };
            let open = async |channel| container_client(channel).logs(self.request.clone()).await;
            match self.client.call_with(retry, Some(ATTEMPT_TIMEOUT), open).await {
                Ok(stream) => {
                    if self.print_stream(stream).await? == StreamEnd::Complete {
                        return Ok(());
                    }
                }
                Err(error) if is_first_attempt => return Err(error.into()),
                // The task was deleted while the stream was broken, so its log has ended.
                Err(error) if error.code() == Some(Code::NotFound) => return Ok(()),
                Err(error) => {
                    let Some(notice) = waiting_notice(&error, self.client.wait_limit()) else {
                        return Err(error.into());
                    };

                    // Try again below. Tell the user why, but only once for each reason in a row.
                    if notice != last_notice {
                        self.out.borrow_mut().note(&notice);
                        last_notice = notice;
                    }
                }
            }

            is_first_attempt = false;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Prints the log lines from a gRPC stream until it closes.
    async fn print_stream(
        &mut self,
        mut stream: Streaming<LogsResponse>,
    ) -> anyhow::Result<StreamEnd> {
        loop {
            let response = match stream.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(StreamEnd::Complete),
                Err(status) if self.options.follow && Client::is_retryable(&status) => {
                    return Ok(StreamEnd::Broken);
                }
                Err(status) => return Err(CallError::from(status).into()),
            };
            for line in response.lines.iter() {
                self.print(line)?;
            }

            // Resume the next stream where this one left off.
            self.request.after = response.cursor.or(self.request.after);
            self.request.tail_lines = None;
            self.request.since = None;
        }
    }

    fn print(&mut self, piece: &LogLine) -> std::io::Result<()> {
        if self.options.timestamps || !self.prefix.is_empty() {
            return self.lines.add(piece).map_or(Ok(()), |line| self.print_line(&line));
        }

        if piece.text.ends_with(b"\n") {
            self.mid_line.remove(&piece.stream());
        } else {
            self.mid_line.insert(piece.stream());
        }

        self.out.borrow_mut().log(piece.stream(), &piece.text)
    }

    fn print_line(&self, line: &LogLine) -> std::io::Result<()> {
        let time = if self.options.timestamps {
            format!("{} ", rfc3339(line.at.ms()))
        } else {
            String::new()
        };
        self.out
            .borrow_mut()
            .log(line.stream(), &[self.prefix.as_bytes(), time.as_bytes(), &line.text].concat())
    }
}

/// Says what a followed log waits for after it couldn't be reopened, or returns `None` if the error
/// is final. Tasks run on without schedulers, so only the user's `timeout` limits that wait.
fn waiting_notice(error: &CallError, timeout: Option<Duration>) -> Option<String> {
    match error {
        CallError::Refused(status) if Client::is_retryable(status) => {
            Some(format!("waiting: {error}"))
        }
        CallError::Unreachable { diagnosis, .. }
            if timeout.is_none() && *diagnosis != Diagnosis::Distrust =>
        {
            Some("waiting: no quorum of the schedulers is responding".to_owned())
        }
        CallError::Refused(_) | CallError::Unreachable { .. } => None,
    }
}

/// Reads a log to its end, calling `each` for every line.
pub(crate) async fn read(
    client: &Client,
    request: LogsRequest,
    each: &mut dyn FnMut(LogLine),
) -> Result<(), CallError> {
    let open = async |channel| container_client(channel).logs(request.clone()).await;
    let mut stream = client.call(open).await?;

    let mut lines = LineAssembler::default();
    while let Some(response) = stream.message().await? {
        for piece in &response.lines {
            if let Some(line) = lines.add(piece) {
                each(line);
            }
        }
    }

    for line in lines.finish() {
        each(line);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followed_log_waits_for_the_schedulers_unless_it_has_a_timeout() {
        let waits = |diagnosis, timeout| {
            let error = CallError::Unreachable { tried: Vec::new(), diagnosis };
            waiting_notice(&error, timeout).is_some()
        };

        assert!(waits(Diagnosis::NoLeader, None));
        assert!(waits(Diagnosis::Down, None));
        assert!(!waits(Diagnosis::NoLeader, Some(Duration::from_secs(5))));
        assert!(!waits(Diagnosis::Distrust, None));
    }
}
