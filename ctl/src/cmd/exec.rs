//! `exec`: runs a command in a task's container, optionally with a TTY.

use std::io::{IsTerminal, Read};
use std::process::ExitCode;

use anyhow::Context;
use dray_client::{CallError, Client};
use dray_proto::rpc::Streaming;
use dray_proto::v1::exec_request::Message as Input;
use dray_proto::v1::exec_response::Message as Output;
use dray_proto::v1::{ExecRequest, ExecResponse, ExecStart, TerminalSize};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::env_var::parse_env_var;
use crate::error::bail_usage;
use crate::object::{ObjectKind, bare_name};
use crate::output::Printer;
use crate::stream::container::{containers, open_streams};
use crate::terminal::{self, RawMode};

/// Maximum number of stdin bytes per gRPC message.
const STDIN_CHUNK_BYTES: usize = 32 << 10;

/// Error message for when the `exec` gRPC stream closes before the command's exit code arrives.
const CONNECTION_LOST: &str = "connection lost; the command may still be running in the container";

const EXAMPLES: &str = "\
Examples:
  # Run a command in a task
  clusterctl exec redis-0 redis-cli ping

  # Open an interactive shell
  clusterctl exec -it redis-0 sh

  # Run a command in a specific container
  clusterctl exec -c writer site-0 ls

  # Pass stdin to the command
  clusterctl exec -i redis-0 -- tar x -C /data < data.tar

`exec` returns when the command exits. Background processes keep running, but their output is
closed, so redirect it: `server >/tmp/log 2>&1 &`.

Everything after TASK is passed to the command; `--` is optional. clusterctl exits with the
command's exit code. A drain or `migrate` ends the command after 10 seconds, with a warning.";

#[derive(Debug, Default, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Pass stdin to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Container name, for multi-container tasks (default: the main container)
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// User name, UID or UID:GID (default: the container's user)
    #[arg(short, long)]
    user: Option<String>,
    /// Set an environment variable. Without a value, it is taken from the local environment
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = parse_env_var)]
    env: Vec<dray_proto::v1::EnvVar>,
    /// Working directory inside the container (default: the container's working directory)
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Task name
    #[arg(value_name = "TASK")]
    task: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Args {
    /// Builds the arguments for calling `exec` from another subcommand.
    pub(super) fn new(task: String, command: Vec<String>, stdin: bool, tty: bool) -> Args {
        Args { stdin, tty, task, command, ..Args::default() }
    }
}

/// Runs `clusterctl exec` and returns the remote command's exit code.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let no_terminal = args.tty && args.stdin && !std::io::stdin().is_terminal();
    if no_terminal {
        out.warning("unable to use a TTY: stdin is not a terminal");
    }

    let tty = args.tty && !no_terminal;
    let start = ExecStart {
        task: bare_name(ObjectKind::Task, &args.task)?,
        container: args.container.clone().unwrap_or_default(),
        command: args.command.clone(),
        user: args.user.clone().unwrap_or_default(),
        env: args
            .env
            .iter()
            .map(|variable| format!("{}={}", variable.name, variable.value))
            .collect(),
        working_dir: args.workdir.clone().unwrap_or_default(),
        tty,
        stdin: args.stdin,
        size: terminal_size().filter(|_| tty),
    };
    if start.command.first().is_none_or(String::is_empty) {
        bail_usage!("a command is required: `clusterctl exec TASK COMMAND`");
    }

    let call = async |channel, requests| containers(channel).exec(requests).await;
    let (requests, output) =
        open_streams(client, ExecRequest { message: Some(Input::Start(start)) }, call).await?;

    // Every exit path from here drops `raw`, which restores the terminal.
    let raw = (tty && args.stdin)
        .then(RawMode::enter)
        .transpose()
        .context("failed to put the terminal into raw mode")?;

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

pub(super) fn terminal_size() -> Option<TerminalSize> {
    terminal::size().map(|(rows, columns)| TerminalSize { rows, columns })
}

/// Forwards stdin until EOF. Runs on its own thread, because a terminal read can't be cancelled.
fn send_stdin(requests: &mpsc::Sender<ExecRequest>) {
    let mut stdin = std::io::stdin().lock();
    let mut piece = vec![0; STDIN_CHUNK_BYTES];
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

/// Prints the remote command's output and forwards terminal resizes to it until it exits. Returns
/// its exit code.
async fn relay(
    mut output: Streaming<ExecResponse>,
    requests: mpsc::Sender<ExecRequest>,
    tty: bool,
    out: &mut Printer,
) -> anyhow::Result<u8> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    loop {
        // Cancel-safe: a partial message stays in the stream, and an unreceived signal stays
        // pending.
        tokio::select! {
            response = output.message() => {
                let response = response.map_err(stream_error)?.context(CONNECTION_LOST)?;
                if let Some(code) = show(response, out)? {
                    return Ok(code);
                }
            }
            _ = resized.recv(), if tty => resize(&requests).await,
            signal = termination_signal(&mut terminated, &mut hung_up) => return Ok(128 + signal),
        }
    }
}

/// Prints one message of the remote command's stdout or stderr, or returns the command's exit code
/// if the message carries it.
fn show(response: ExecResponse, out: &mut Printer) -> std::io::Result<Option<u8>> {
    match response.message {
        Some(Output::Stdout(bytes)) => out.bytes(&bytes)?,
        Some(Output::Stderr(bytes)) => out.error_bytes(&bytes)?,
        Some(Output::ExitCode(code)) => return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX))),
        None => {}
    }
    Ok(None)
}

async fn resize(requests: &mpsc::Sender<ExecRequest>) {
    if let Some(size) = terminal_size() {
        // The command may have exited already.
        let _ = requests.send(ExecRequest { message: Some(Input::Resize(size)) }).await;
    }
}

/// Waits for SIGTERM or SIGHUP and returns the signal number.
pub(super) async fn termination_signal(terminated: &mut Signal, hung_up: &mut Signal) -> u8 {
    tokio::select! {
        _ = terminated.recv() => 15,
        _ = hung_up.recv() => 1,
    }
}

/// Explains why a command's output has ended early. If the node has ended the command, it says so
/// itself.
fn stream_error(status: tonic::Status) -> anyhow::Error {
    let is_ended = status.code() == tonic::Code::FailedPrecondition;
    let error = anyhow::Error::from(CallError::from(status));
    if is_ended { error } else { error.context(CONNECTION_LOST) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::{Cli, Command};

    #[test]
    fn flags_after_command_are_passed_through() {
        for (line, words) in [
            ("exec -i redis-0 sh -c --timeout", &["sh", "-c", "--timeout"][..]),
            ("exec -i redis-0 -- sh -c --timeout", &["sh", "-c", "--timeout"]),
            ("exec redis-0 -i -- -t", &["-t"]),
        ] {
            let cli =
                Cli::try_parse_from(std::iter::once("clusterctl").chain(line.split_whitespace()));
            let Ok(Cli { command: Command::Exec(args), .. }) = cli else {
                panic!("{line}: {cli:?}")
            };

            assert_eq!(
                (args.task.as_str(), args.command.join(" ")),
                ("redis-0", words.join(" ")),
                "{line}"
            );
        }
    }
}
