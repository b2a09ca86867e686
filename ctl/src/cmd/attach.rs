//! `attach`: connects the local terminal to a container's main process, and reattaches after a
//! migration.

mod keys;

use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use dray_client::Client;
use dray_proto::rpc::Streaming;
use dray_proto::v1::attach_request::Message as Input;
use dray_proto::v1::attach_response::Message as Output;
use dray_proto::v1::{AttachRequest, AttachResponse, AttachStart, Attached};
use keys::DetachKeys;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tonic::Code;

use crate::output::Printer;
use crate::stream::container::{ContainerArgs, ContainerRef, container_client, next, open_streams};
use crate::stream::exec::{terminal_size, termination_signal};
use crate::terminal::RawMode;

/// How long `attach` tries to reattach after a migration or a lost connection. As long as a
/// migration may keep a task frozen by default (`FREEZE_TIMEOUT_MS`).
const REATTACH_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to reattach to a container. About as long as a freeze, so that a
/// migration is barely noticed.
const REATTACH_INTERVAL: Duration = Duration::from_millis(100);
/// How long the connection to the container stays open after the user types the detach keys, so
/// that earlier input is delivered. More than a usual round trip, yet hardly noticeable.
const INPUT_DELIVERY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of bytes per read of stdin. The same as for `exec`.
const INPUT_CHUNK_BYTES: usize = 32 << 10;
/// Number of chunks of input that may wait to be sent. Enough to overlap reading with sending, and
/// more would only take memory.
const QUEUED_INPUT_CHUNKS: usize = 16;

const EXAMPLES: &str = "\
Examples:
  # Start a shell and attach to it (Ctrl-P Ctrl-Q detaches and leaves it running)
  clusterctl run -dit --name box busybox:1 sh
  clusterctl attach box-0

  # Use a different detach sequence
  clusterctl attach box-0 --detach-keys ctrl-x,x

  # Attach to the output only
  clusterctl attach --no-stdin redis-0

A container accepts input if its manifest sets `stdin: true`, and has a TTY with `tty: true`. With
both set, Ctrl-C is sent to the container; otherwise Ctrl-C detaches. The container's stdin stays
open after local stdin is closed. If the container exits, clusterctl exits with the same code.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    container: ContainerArgs,
    /// Do not attach stdin
    #[arg(long)]
    no_stdin: bool,
    /// Key sequence for detaching from a container with a TTY
    #[arg(long, value_name = "KEYS", env = "DRAY_DETACH_KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: DetachKeys,
}

/// An open attach stream to a container.
struct Session {
    requests: mpsc::Sender<AttachRequest>,
    output: Streaming<AttachResponse>,
    attached: Attached,
}

/// Runs `clusterctl attach`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let container = args.container.resolve(client).await?;
    let session = Session::open(client, &container).await?;
    let forwards_stdin = session.attached.stdin && !args.no_stdin;
    let is_raw = forwards_stdin && session.attached.tty && std::io::stdin().is_terminal();

    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;

    // Every exit path from here drops `_raw_mode`, which restores the terminal. In raw mode, notes
    // need an explicit carriage return.
    let _raw_mode = if is_raw {
        Some(RawMode::enter().context("failed to put the terminal into raw mode")?)
    } else {
        None
    };

    // Raw mode passes Ctrl-C on to the container, so detaching needs a key sequence instead.
    let detach_keys = if is_raw { Some(args.detach_keys.clone()) } else { None };

    let lacks_stdin = !session.attached.stdin && !args.no_stdin;
    print_greeting(&container, detach_keys.as_ref(), lacks_stdin, out);

    let (input_sender, input) = mpsc::channel(QUEUED_INPUT_CHUNKS);
    let (detach, detached) = oneshot::channel();
    if forwards_stdin {
        std::thread::spawn(move || read_stdin(&input_sender, detach_keys, detach));
    }

    tokio::select! {
        // Dropping `follow` detaches, which is what the other arms want.
        code = follow(session, client, &container, input, out) => Ok(ExitCode::from(code?)),
        // By shell convention, the exit code after a signal is 128 plus its number.
        signal = termination_signal(&mut terminated, &mut hung_up) =>
            Ok(ExitCode::from(128 + signal)),
        Ok(()) = detached => {
            out.note(format_args!("\r\nDetached; {} is still running.\r", container.task));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Tells the user how to detach, and whether the container can't take the input that they expect
/// to send.
fn print_greeting(
    container: &ContainerRef,
    detach_keys: Option<&DetachKeys>,
    lacks_stdin: bool,
    out: &mut Printer,
) {
    let keys = detach_keys.map_or("ctrl-c", |keys| keys.text.as_str());
    let input_notice = if lacks_stdin {
        " Input is disabled: the container does not set `stdin: true`."
    } else {
        ""
    };
    out.note(format_args!("Attached to {}; detach with {keys}.{input_notice}\r", container.task));
}

/// Forwards the terminal's input and the container's output until the container exits, reattaching
/// after each live migration. Returns the container's exit code.
async fn follow(
    mut session: Session,
    client: &Client,
    container: &ContainerRef,
    mut input: mpsc::Receiver<Vec<u8>>,
    out: &mut Printer,
) -> anyhow::Result<u8> {
    loop {
        let exit_code = tokio::select! {
            // Input in flight is lost when the connection breaks. The note below warns the user.
            printed = print_output(&mut session.output, out) => printed?,
            // If `send_input` ends without an error, this keeps waiting for the output to end.
            Err(error) = send_input(&session.requests, &mut input) => return Err(error.into()),
        };
        if let Some(code) = exit_code {
            return Ok(code);
        }

        // The stream has ended without an exit code, so the container may still be running.
        session = Session::reopen(client, container).await.context(
            "failed to reattach to the container after a migration or a lost connection",
        )?;
        out.note(
            "\r\n[Reattached after a migration or a lost connection. Recent input may have been \
             lost; run `clusterctl logs` for the full output.]\r",
        );
    }
}

impl Session {
    async fn open(client: &Client, wanted: &ContainerRef) -> anyhow::Result<Session> {
        let ContainerRef { task, container } = wanted.clone();
        let first = AttachRequest { message: Some(Input::Start(AttachStart { task, container })) };
        let call = async |channel, requests| container_client(channel).attach(requests).await;
        let (requests, mut output) = open_streams(client, first, call).await?;
        match next(&mut output).await?.and_then(|first| first.message) {
            Some(Output::Attached(attached)) => Ok(Session { requests, output, attached }),
            _ => anyhow::bail!("lost the connection to the container"),
        }
    }

    async fn reopen(client: &Client, wanted: &ContainerRef) -> anyhow::Result<Session> {
        let started = Instant::now();
        loop {
            match Session::open(client, wanted).await {
                Err(_) if started.elapsed() < REATTACH_TIMEOUT => {
                    tokio::time::sleep(REATTACH_INTERVAL).await
                }
                opened => return opened,
            }
        }
    }
}

/// Prints the container's output. Returns its exit code, or `None` if the connection closed before
/// it exited.
async fn print_output(
    output: &mut Streaming<AttachResponse>,
    out: &mut Printer,
) -> anyhow::Result<Option<u8>> {
    loop {
        let message = match next(output).await {
            Ok(Some(response)) => response.message,
            // The container is no longer running, so reattaching is pointless. A migration ends the
            // stream with another code.
            Err(error) if error.code() == Some(Code::FailedPrecondition) => {
                return Err(error.into());
            }
            Ok(None) | Err(_) => return Ok(None),
        };

        match message {
            Some(Output::Stdout(bytes)) => out.bytes(&bytes)?,
            Some(Output::Stderr(bytes)) => out.error_bytes(&bytes)?,
            Some(Output::Gap(_)) => {
                out.note("\r\n[Some output was dropped because it arrived too fast.]\r")
            }
            Some(Output::ExitCode(code)) => return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX))),
            Some(Output::Attached(_)) | None => {}
        }
    }
}

/// Sends input and terminal resizes to the container until the connection closes.
async fn send_input(
    requests: &mpsc::Sender<AttachRequest>,
    typed: &mut mpsc::Receiver<Vec<u8>>,
) -> std::io::Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut message = terminal_size().map(Input::Resize);
    while requests.send(AttachRequest { message }).await.is_ok() {
        message = tokio::select! {
            // Cancel-safe: unreceived input and signals stay queued.
            Some(bytes) = typed.recv() => Some(Input::Stdin(bytes.into())),
            _ = resized.recv() => terminal_size().map(Input::Resize),
        };
    }
    Ok(())
}

/// Sends stdin to `input_sender` until EOF or the detach sequence, which it reports on `detach`.
/// Runs on its own thread, because a terminal read can't be cancelled.
fn read_stdin(
    input_sender: &mpsc::Sender<Vec<u8>>,
    mut keys: Option<DetachKeys>,
    detach: oneshot::Sender<()>,
) {
    let mut buffer = vec![0; INPUT_CHUNK_BYTES];
    while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer) {
        let chunk = &buffer[..length];
        let (input, wants_to_detach) = match &mut keys {
            Some(keys) => keys.filter(chunk),
            None => (chunk.to_vec(), false),
        };

        if !input.is_empty() {
            let Ok(()) = input_sender.blocking_send(input) else { return };
        }

        if wants_to_detach {
            // Detaching closes the connection, so first let the earlier input arrive.
            std::thread::sleep(INPUT_DELIVERY_DELAY);
            // The container may have exited in the meantime.
            let _ = detach.send(());
            return;
        }
    }
}
