//! `attach`: connects this terminal to the first process of a container, and follows the task when it moves.

mod keys;

use super::exec::{size, stopped};
use crate::client::Client;
use crate::output::Out;
use crate::stream::container::{Named, containers, next, open_streams};
use crate::terminal::Raw;
use anyhow::Context;
use dray_proto::v1::attach_request::Message as Input;
use dray_proto::v1::attach_response::Message as Output;
use dray_proto::v1::{AttachRequest, AttachResponse, Attached, ContainerRef};
use keys::DetachKeys;
use std::io::{IsTerminal, Read};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Streaming};

/// How long `attach` tries to reach the container again after a move or a lost connection.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two such attempts.
const REATTACH_INTERVAL: Duration = Duration::from_millis(100);
/// How long the connection stays after the detach keys, so that the input before them arrives.
const DETACH_DELAY: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "\
Examples:
  clusterctl run -dit --name box busybox:1 sh
  clusterctl attach box-0                           Ctrl-P Ctrl-Q detaches; the container runs on
  clusterctl attach box-0 --detach-keys ctrl-x,x
  clusterctl attach --no-stdin redis-0              only watch

A container takes input if its manifest says `stdin: true`, and has a terminal with `tty: true`.
With both, Ctrl-C goes to the container. Otherwise Ctrl-C detaches. The container's input stays open
when yours ends. If the container ends, clusterctl exits with its exit code.";

/// The arguments of `attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    named: Named,
    /// Send no input to the container
    #[arg(long)]
    no_stdin: bool,
    /// The keys that detach from a container with a terminal
    #[arg(long, value_name = "KEYS", env = "DRAY_DETACH_KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: DetachKeys,
}

/// One connection to the container.
struct Session {
    requests: mpsc::Sender<AttachRequest>,
    output: Streaming<AttachResponse>,
    attached: Attached,
}

/// Runs `attach`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let wanted = args.named.reference()?;
    let session = Session::open(client, &wanted).await?;
    let sends = session.attached.stdin && !args.no_stdin;
    let is_raw = sends && session.attached.tty && std::io::stdin().is_terminal();
    let (mut terminated, mut hung_up) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    // From here on every way out drops `_raw`, which restores the terminal. Until then a line needs a carriage return.
    let _raw = is_raw.then(Raw::enter).transpose().context("put the terminal into raw mode")?;
    let keys = is_raw.then(|| args.detach_keys.clone());
    let no_input = if sends || args.no_stdin { "" } else { " It takes no input without `stdin: true`." };
    let how = keys.as_ref().map_or("ctrl-c", |keys| &keys.text);
    out.note(format_args!("Attached to {}; detach with {how}.{no_input}\r", wanted.task));
    let ((typing, typed), (detach, detached)) = (mpsc::channel(16), oneshot::channel());
    if sends {
        std::thread::spawn(move || read_stdin(&typing, keys, detach));
    }
    tokio::select! {
        // Dropping `follow` detaches, which is what the other arms want.
        code = follow(session, (client, &wanted), typed, out) => Ok(ExitCode::from(code?)),
        signal = stopped(&mut terminated, &mut hung_up) => Ok(ExitCode::from(128 + signal)),
        Ok(()) = detached => {
            out.note(format_args!("\r\nDetached; {} runs on.\r", wanted.task));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Passes input and output on until the container ends, on whichever node. Returns the container's exit code.
async fn follow(
    mut session: Session,
    (client, wanted): (&Client, &ContainerRef),
    mut typed: mpsc::Receiver<Vec<u8>>,
    out: &mut Out,
) -> anyhow::Result<u8> {
    loop {
        let code = tokio::select! {
            // Input that is on its way when the connection breaks is lost. The user is told so.
            code = show(&mut session.output, out) => code?,
            Err(error) = send(&session.requests, &mut typed) => return Err(error.into()),
        };
        if let Some(code) = code {
            return Ok(code);
        }
        session = Session::reopen(client, wanted).await.context("attach again")?;
        out.note(
            "\r\n[Attached again after a move or a lost connection. Keys of that moment may be lost; \
             `clusterctl logs` has all output.]\r",
        );
    }
}

impl Session {
    async fn open(client: &Client, wanted: &ContainerRef) -> anyhow::Result<Session> {
        let first = AttachRequest { message: Some(Input::Start(wanted.clone())) };
        let call = async |channel, requests| containers(channel).attach(requests).await;
        let (requests, mut output) = open_streams(client, first, call).await?;
        match next(&mut output).await?.and_then(|first| first.message) {
            Some(Output::Attached(attached)) => Ok(Session { requests, output, attached }),
            _ => anyhow::bail!("the connection was lost"),
        }
    }

    async fn reopen(client: &Client, wanted: &ContainerRef) -> anyhow::Result<Session> {
        let began = Instant::now();
        loop {
            match Session::open(client, wanted).await {
                Err(_) if began.elapsed() < REATTACH_TIMEOUT => tokio::time::sleep(REATTACH_INTERVAL).await,
                opened => return opened,
            }
        }
    }
}

/// Prints output. Returns the container's exit code, or `None` if the connection has ended before the container.
async fn show(output: &mut Streaming<AttachResponse>, out: &mut Out) -> anyhow::Result<Option<u8>> {
    loop {
        let message = match next(output).await {
            Ok(Some(response)) => response.message,
            Err(error) if error.code() == Some(Code::FailedPrecondition) => return Err(error.into()),
            Ok(None) | Err(_) => return Ok(None),
        };
        match message {
            Some(Output::Stdout(bytes)) => out.bytes(&bytes)?,
            Some(Output::Stderr(bytes)) => out.error_bytes(&bytes)?,
            Some(Output::Gap(_)) => out.note("\r\n[Output came too fast, and some is left out here.]\r"),
            Some(Output::ExitCode(code)) => return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX))),
            Some(Output::Attached(_)) | None => {}
        }
    }
}

/// Sends the terminal's size and what is typed, until the connection ends.
async fn send(
    requests: &mpsc::Sender<AttachRequest>,
    typed: &mut mpsc::Receiver<Vec<u8>>,
) -> std::io::Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut message = size().map(Input::Resize);
    while requests.send(AttachRequest { message }).await.is_ok() {
        message = tokio::select! {
            // What hasn't been received stays in its queue.
            Some(bytes) = typed.recv() => Some(Input::Stdin(bytes.into())),
            _ = resized.recv() => size().map(Input::Resize),
        };
    }
    Ok(())
}

/// Reads standard input until it ends or the user detaches. This has its own thread, because a read of a terminal can't be
/// cancelled.
fn read_stdin(typing: &mpsc::Sender<Vec<u8>>, mut keys: Option<DetachKeys>, detach: oneshot::Sender<()>) {
    let mut buffer = vec![0; 32 << 10];
    while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer) {
        let piece = &buffer[..length];
        let (passed, detaches) =
            keys.as_mut().map_or_else(|| (piece.to_vec(), false), |keys| keys.filter(piece));
        if !passed.is_empty() && typing.blocking_send(passed).is_err() {
            return;
        }
        if detaches {
            std::thread::sleep(DETACH_DELAY);
            // The container may have ended meanwhile.
            let _ = detach.send(());
            return;
        }
    }
}
