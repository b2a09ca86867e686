//! `exec`: runs a command in the container of a task, with a terminal if the user wants one.

use crate::client::Client;
use crate::error::{CallError, Usage};
use crate::object::{Kind, bare};
use crate::output::Out;
use crate::stream::container::open_streams;
use crate::terminal::{self, Raw};
use anyhow::Context;
use dray_proto::v1::exec_request::Message as Input;
use dray_proto::v1::exec_response::Message as Output;
use dray_proto::v1::tasks_client::TasksClient;
use dray_proto::v1::{ExecRequest, ExecResponse, ExecStart, TerminalSize};
use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tonic::Streaming;

/// The most input in one message.
const PIECE: usize = 32 << 10;

/// The error if the connection ends before the exit code has come.
const LOST: &str = "the connection was lost; the command may still run in the container";

const EXAMPLES: &str = "\
Examples:
  clusterctl exec redis-0 redis-cli ping
  clusterctl exec -it redis-0 sh                             open a shell
  clusterctl exec -c writer site-0 ls                        in one of several containers
  clusterctl exec -i redis-0 -- tar x -C /data < data.tar    send standard input to the command

`exec` returns when the command has ended. What the command has left in the background runs on,
but its output is closed: redirect it, as in `server >/tmp/log 2>&1 &`.

Everything after the task belongs to the command, with or without `--` before it. clusterctl exits
with the exit code of the command. A task can't move while such a command runs in it.";

/// The arguments of `exec`.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Send standard input to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Give the command a terminal
    #[arg(short, long)]
    tty: bool,
    /// The container, if the task has several [default: the main container]
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// The user: a name, UID or UID:GID [default: the container's]
    #[arg(short, long)]
    user: Option<String>,
    /// Set a variable; without a value it has the one that it has here
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = super::run::variable)]
    env: Vec<dray_proto::v1::EnvVar>,
    /// The working directory [default: the container's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// The task
    #[arg(value_name = "TASK")]
    task: String,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Args {
    /// As if these had been written on the command line.
    pub(super) fn new(task: String, command: Vec<String>, stdin: bool, tty: bool) -> Args {
        Args { stdin, tty, task, command, ..Args::default() }
    }
}

/// Runs `exec`, and exits as the command does.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let no_terminal = args.tty && args.stdin && !std::io::stdin().is_terminal();
    if no_terminal {
        out.warning("standard input is not a terminal, so the command gets no terminal either");
    }
    let tty = args.tty && !no_terminal;
    let start = ExecStart {
        task: bare(Kind::Task, &args.task)?,
        container: args.container.clone().unwrap_or_default(),
        command: args.command.clone(),
        user: args.user.clone().unwrap_or_default(),
        env: args.env.iter().map(|variable| format!("{}={}", variable.name, variable.value)).collect(),
        working_dir: args.workdir.clone().unwrap_or_default(),
        tty,
        stdin: args.stdin,
        size: size().filter(|_| tty),
    };
    if start.command.first().is_none_or(String::is_empty) {
        return Err(Usage("write a command after the task: `clusterctl exec redis-0 COMMAND`".into()).into());
    }
    let call = async |channel, requests| TasksClient::new(channel).exec(requests).await;
    let (requests, output) =
        open_streams(client, ExecRequest { message: Some(Input::Start(start)) }, call).await?;
    // From here on every way out drops `raw`, which restores the terminal.
    let raw = (tty && args.stdin).then(Raw::enter).transpose().context("put the terminal into raw mode")?;
    if args.stdin {
        std::thread::spawn({
            let requests = requests.clone();
            move || send_stdin(&requests)
        });
    }
    let code = relay(output, requests, tty, out).await;
    drop(raw);
    Ok(ExitCode::from(code?))
}

pub(super) fn size() -> Option<TerminalSize> {
    terminal::size().map(|(rows, columns)| TerminalSize { rows, columns })
}

/// Copies standard input until it ends. On a thread of its own, because a read
/// of a terminal can't be cancelled.
fn send_stdin(requests: &mpsc::Sender<ExecRequest>) {
    let mut stdin = std::io::stdin().lock();
    let mut piece = vec![0; PIECE];
    loop {
        let message = match stdin.read(&mut piece) {
            Ok(0) | Err(_) => Input::StdinClosed(true),
            Ok(n) => Input::Stdin(piece[..n].to_vec().into()),
        };
        let last = matches!(message, Input::StdinClosed(_));
        if requests.blocking_send(ExecRequest { message: Some(message) }).is_err() || last {
            return;
        }
    }
}

/// Copies output until the command ends. Returns its exit code.
async fn relay(
    mut output: Streaming<ExecResponse>,
    requests: mpsc::Sender<ExecRequest>,
    tty: bool,
    out: &mut Out,
) -> anyhow::Result<u8> {
    let mut resized = signal(SignalKind::window_change())?;
    let (mut terminated, mut hung_up) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    loop {
        // Every arm may be dropped: a message not yet complete stays in the
        // stream, and a signal not yet received stays pending.
        tokio::select! {
            response = output.message() => {
                let Some(response) = response.map_err(|status| CallError::Refused(status.into())).context(LOST)? else {
                    anyhow::bail!(LOST);
                };
                if let Some(code) = show(response, out)? {
                    return Ok(code);
                }
            }
            _ = resized.recv(), if tty => resize(&requests).await,
            signal = stopped(&mut terminated, &mut hung_up) => return Ok(128 + signal),
        }
    }
}

/// Prints a piece of output; returns the exit code when it comes.
fn show(response: ExecResponse, out: &mut Out) -> std::io::Result<Option<u8>> {
    match response.message {
        Some(Output::Stdout(bytes)) => out.bytes(&bytes)?,
        Some(Output::Stderr(bytes)) => out.error_bytes(&bytes)?,
        Some(Output::ExitCode(code)) => return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX))),
        None => {}
    }
    Ok(None)
}

async fn resize(requests: &mpsc::Sender<ExecRequest>) {
    if let Some(size) = size() {
        // The command may have ended already.
        let _ = requests.send(ExecRequest { message: Some(Input::Resize(size)) }).await;
    }
}

/// The number of the signal that asks us to end.
pub(super) async fn stopped(terminated: &mut Signal, hung_up: &mut Signal) -> u8 {
    tokio::select! {
        _ = terminated.recv() => 15,
        _ = hung_up.recv() => 1,
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::{Cli, Command};
    use clap::Parser;

    #[test]
    fn a_command_keeps_its_own_flags_with_or_without_dashes_before_it() {
        for (line, words) in [
            ("exec -i redis-0 sh -c --timeout", &["sh", "-c", "--timeout"][..]),
            ("exec -i redis-0 -- sh -c --timeout", &["sh", "-c", "--timeout"]),
            ("exec redis-0 -i -- -t", &["-t"]),
        ] {
            let cli = Cli::try_parse_from(std::iter::once("clusterctl").chain(line.split_whitespace()));
            let Ok(Cli { command: Command::Exec(args), .. }) = cli else { panic!("{line}: {cli:?}") };
            assert_eq!((args.task.as_str(), args.command.join(" ")), ("redis-0", words.join(" ")), "{line}");
        }
    }
}
