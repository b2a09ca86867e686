//! Runs a command in a task's container, optionally with a TTY, for `exec` and `run`.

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

use super::container::{container_client, open_streams};
use crate::output::Printer;
use crate::terminal::{self, RawMode};

/// Maximum number of stdin bytes per gRPC message. The same as the agent's chunks of output.
const STDIN_CHUNK_BYTES: usize = 32 << 10;

/// Error message for when the `exec` gRPC stream closes before the command's exit code arrives.
const CONNECTION_LOST: &str = "connection lost; the command may still be running in the container";

/// Runs a command in a container, connected to this process's standard streams, and returns its
/// exit code.
pub(crate) async fn run(
    mut start: ExecStart,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if start.tty && start.stdin && !std::io::stdin().is_terminal() {
        out.warning("unable to use a TTY: stdin is not a terminal");
        start.tty = false;
    }
    if start.tty {
        start.size = terminal_size();
    }

    let ExecStart { tty, stdin, .. } = start;
    let call = async |channel, requests| container_client(channel).exec(requests).await;
    let (requests, output) =
        open_streams(client, ExecRequest { message: Some(Input::Start(start)) }, call).await?;

    // Every exit path from here drops `raw_mode`, which restores the terminal.
    let raw_mode = if tty && stdin {
        Some(RawMode::enter().context("failed to put the terminal into raw mode")?)
    } else {
        None
    };

    if stdin {
        // Reading stdin blocks, so it gets a thread of its own.
        std::thread::spawn({
            let requests = requests.clone();
            move || send_stdin(&requests)
        });
    }

    let code = relay(output, requests, tty, out).await;
    drop(raw_mode);
    Ok(ExitCode::from(code?))
}

pub(crate) fn terminal_size() -> Option<TerminalSize> {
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
/// its exit code. If SIGTERM or SIGHUP arrives first, returns 128 plus the signal's number, as a
/// shell does.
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
                if let Some(exit_code) = print_response(response, out)? {
                    return Ok(exit_code);
                }
            }
            _ = resized.recv(), if tty => resize(&requests).await,
            signal = termination_signal(&mut terminated, &mut hung_up) => return Ok(128 + signal),
        }
    }
}

/// Prints one message of the remote command's stdout or stderr, or returns the command's exit code
/// if the message carries it.
fn print_response(response: ExecResponse, out: &mut Printer) -> std::io::Result<Option<u8>> {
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
pub(crate) async fn termination_signal(terminated: &mut Signal, hung_up: &mut Signal) -> u8 {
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
