//! `logs`: prints what the containers of tasks have written. `logs -f` continues when the
//! task moves to another node, and when the scheduler that sends the log is lost.

mod lines;

use crate::client::{ATTEMPT, Client, Patience};
use crate::error::{CallError, Usage};
use crate::object::{self, Kind, Object, bare};
use crate::output::text::rfc3339;
use crate::output::{Out, is_terminal};
use dray_model::ids::TaskId;
use dray_proto::v1::tasks_client::TasksClient;
use dray_proto::v1::{LogLine, LogsRequest, LogsResponse, Stream, Task, TaskPhase};
use futures::{StreamExt, TryStreamExt, stream};
use lines::Lines;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;
use tonic::{Code, Status, Streaming};

/// How long to wait before a log that has ended is asked for again.
const PAUSE: Duration = Duration::from_millis(300);

const EXAMPLES: &str = "\
Examples:
  clusterctl logs redis-0
  clusterctl logs -f redis-0 --tail 20
  clusterctl logs redis-0 --since 10m --timestamps
  clusterctl logs redis-0 --previous        the log of the container before its last restart
  clusterctl logs site-0 -c writer          the log of one of several containers
  clusterctl logs shop                      the logs of all tasks of this workload
  clusterctl logs -f -l app=shop            the logs of all tasks with this label

What the container wrote to standard error goes to standard error: add 2>&1 to search all of it.
A pipe or a file gets the bytes as they were written. A terminal gets colours, and shows other
control characters as \\x1b; add `2>&1 | cat` if you trust them.

The log of a task moves with it. `logs -f` continues on the new node. It follows the tasks that
exist when it begins, and picks up no new ones. An unfinished line may show only when it ends.";

/// The arguments of `logs`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The task, or a workload
    #[arg(value_name = "TASK", required_unless_present = "selector")]
    task: Option<String>,
    /// The tasks with these labels: key=value, key!=value, key, !key, joined by commas
    #[arg(short = 'l', long, value_name = "LABELS", conflicts_with = "task")]
    selector: Option<String>,
    /// The container, if the task has several [default: the main container]
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Wait for more lines, and print them
    #[arg(short, long)]
    follow: bool,
    /// Print only the last N lines
    #[arg(long, value_name = "N")]
    tail: Option<u64>,
    /// Print only lines that are younger than this: 30s, 10m, 2h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Print the time before each line
    #[arg(short, long)]
    timestamps: bool,
    /// Print the log of the container before its last restart
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
}

impl Args {
    /// All that a task prints, until it ends.
    pub(super) fn follow(task: String) -> Args {
        Args {
            task: Some(task),
            selector: None,
            container: None,
            follow: true,
            tail: None,
            since: None,
            timestamps: false,
            previous: false,
        }
    }
}

/// Runs `logs`. Lines that the container wrote to standard error go to standard error.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let out = RefCell::new(out);
    let tasks = match &args.task {
        Some(name) => tasks_named(client, &bare(Kind::Task, name)?).await?,
        None => labelled(client, args.selector.as_deref().unwrap_or_default()).await?,
    };
    if let ([task], Some(_)) = (&tasks[..], &args.task) {
        Reading::new(args, task.clone(), client, &out).run().await?;
        return Ok(ExitCode::SUCCESS);
    }
    // Logs that have an end come one after the other.
    let at_once = if args.follow { tasks.len() } else { 1 };
    let logs = tasks.into_iter().map(|name| {
        let prefix = format!("[{name}] ");
        Reading { prefix, ..Reading::new(args, name, client, &out) }.run_or_say_why()
    });
    let all_read = stream::iter(logs).buffered(at_once).try_fold(true, async |all, read| Ok(all && read));
    Ok(if all_read.await? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn labelled(client: &Client, selector: &str) -> anyhow::Result<Vec<String>> {
    let tasks = object::list(client, Kind::Task, selector).await?;
    if tasks.is_empty() {
        return Err(Usage(format!("there is no task with labels {selector}")).into());
    }
    Ok(tasks.iter().map(|task| task.name()).collect())
}

/// A task, or all tasks of a workload.
async fn tasks_named(client: &Client, name: &str) -> anyhow::Result<Vec<String>> {
    if name.parse::<TaskId>().is_ok() {
        return Ok(vec![name.to_owned()]);
    }
    // An error if there is no such workload.
    object::get(client, Kind::Workload, name).await?;
    let theirs: Vec<String> = object::tasks_of(client, name).await?.into_iter().map(|task| task.id).collect();
    anyhow::ensure!(
        !theirs.is_empty(),
        "workload/{name} has no task; `clusterctl rollout history {name}` says why the last one failed"
    );
    Ok(theirs)
}

/// The log of one task that is being printed.
struct Reading<'a> {
    args: &'a Args,
    client: &'a Client,
    out: &'a RefCell<&'a mut Out>,
    /// What to print before each line.
    prefix: String,
    /// The request for the next lines.
    request: LogsRequest,
    /// Used if something is printed before each line.
    lines: Lines,
    /// The streams on which a part of a line was printed last.
    unended: BTreeSet<Stream>,
}

impl<'a> Reading<'a> {
    fn new(args: &'a Args, task: String, client: &'a Client, out: &'a RefCell<&'a mut Out>) -> Reading<'a> {
        let request = LogsRequest {
            task,
            container: args.container.clone().unwrap_or_default(),
            follow: args.follow,
            tail_lines: args.tail,
            previous: args.previous,
            since_ms: args.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
            after: None,
        };
        Reading {
            args,
            client,
            out,
            prefix: String::new(),
            request,
            lines: Lines::default(),
            unended: BTreeSet::new(),
        }
    }

    /// Prints the log, or a warning if it can't be read. Returns whether it could be read.
    async fn run_or_say_why(self) -> anyhow::Result<bool> {
        let (out, task) = (self.out, self.request.task.clone());
        match self.run().await {
            Err(error) if error.is::<CallError>() => {
                out.borrow_mut().warning(format_args!("{task}: {error:#}"));
                Ok(false)
            }
            read => read.map(|()| true),
        }
    }

    async fn run(mut self) -> anyhow::Result<()> {
        let copied = self.copy_all().await;
        std::mem::take(&mut self.lines).rest().try_for_each(|line| self.print_line(&line))?;
        // The shell's prompt gets a line of its own.
        if let Some(stream) = self.unended.into_iter().find(|stream| is_terminal(*stream)) {
            self.out.borrow_mut().log(stream, b"\n")?;
        }
        copied
    }

    async fn copy_all(&mut self) -> anyhow::Result<()> {
        let mut waiting = Waiting::default();
        let mut patience = Patience::Short;
        loop {
            let open = async |channel| TasksClient::new(channel).logs(self.request.clone()).await;
            match self.client.call_with(patience, Some(ATTEMPT), open).await {
                Ok(stream) => self.copy(stream).await?,
                // The task may be between two nodes.
                Err(error @ CallError::Refused(_)) if self.args.follow && patience == Patience::Long => {
                    waiting.say(&mut self.out.borrow_mut(), &error.to_string());
                }
                Err(error) => return Err(error.into()),
            }
            if !self.args.follow || ended(self.client, &self.request.task).await? {
                return Ok(());
            }
            patience = Patience::Long;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Prints a stream until it ends. A stream that breaks is an error only without `-f`.
    async fn copy(&mut self, mut stream: Streaming<LogsResponse>) -> anyhow::Result<()> {
        loop {
            let response = match stream.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(()),
                Err(status) if self.args.follow && Client::may_try_again(&status) => return Ok(()),
                Err(status) => return Err(CallError::Refused(status.into()).into()),
            };
            response.lines.iter().try_for_each(|line| self.print(line))?;
            // The next stream begins where this one ends.
            let after = response.read.or(self.request.after);
            self.request = LogsRequest { after, tail_lines: None, since_ms: None, ..self.request.clone() };
        }
    }

    fn print(&mut self, piece: &LogLine) -> std::io::Result<()> {
        if self.args.timestamps || !self.prefix.is_empty() {
            return self.lines.add(piece).map_or(Ok(()), |line| self.print_line(&line));
        }
        if piece.text.ends_with(b"\n") {
            self.unended.remove(&piece.stream());
        } else {
            self.unended.insert(piece.stream());
        }
        self.out.borrow_mut().log(piece.stream(), &piece.text)
    }

    fn print_line(&self, line: &LogLine) -> std::io::Result<()> {
        let time = if self.args.timestamps { format!("{} ", rfc3339(line.at_ms)) } else { String::new() };
        self.out
            .borrow_mut()
            .log(line.stream(), &[self.prefix.as_bytes(), time.as_bytes(), &line.text].concat())
    }
}

/// Reads a log to its end, and gives each line to `each`.
pub(super) async fn read(
    client: &Client,
    request: LogsRequest,
    each: &mut dyn FnMut(LogLine),
) -> Result<(), CallError> {
    let open = async |channel| TasksClient::new(channel).logs(request.clone()).await;
    let mut stream = client.call(open).await?;
    let broken = |status: Status| CallError::Refused(status.into());
    let mut lines = Lines::default();
    while let Some(response) = stream.message().await.map_err(broken)? {
        response.lines.iter().filter_map(|piece| lines.add(piece)).for_each(&mut *each);
    }
    lines.rest().for_each(each);
    Ok(())
}

/// Whether a task has ended and will write nothing more.
async fn ended(client: &Client, task: &str) -> Result<bool, CallError> {
    let has_ended = |task: &Task| matches!(task.phase(), TaskPhase::Exited | TaskPhase::Stopped);
    match object::get(client, Kind::Task, task).await {
        Ok(found) => Ok(matches!(found, Object::Task(task) if has_ended(&task))),
        Err(error) if error.code() == Some(Code::NotFound) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Says why nothing is printed; the same reason only once.
#[derive(Debug, Default)]
struct Waiting(String);

impl Waiting {
    fn say(&mut self, out: &mut Out, why: &str) {
        if self.0 != why {
            out.note(format_args!("waiting: {why}"));
            self.0 = why.to_owned();
        }
    }
}
