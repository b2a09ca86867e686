//! Runs a command in a task's container, and streams its input and output.
//!
//! A running command doesn't occupy a thread. If the client disconnects, or the task migrates, the
//! command is killed. When the command exits, the client gets all of its output. Background
//! processes that it leaves behind are not waited for, and their output is closed.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use anyhow::anyhow;
use dray_proto::rpc::Streaming;
use dray_proto::v1::exec_request::Message;
use dray_proto::v1::exec_response::Message as ResponseMessage;
use dray_proto::v1::{ExecRequest, ExecResponse, ExecStart};
use dray_runtime::{
    Exec, ExecError, ExecExit, ExecRequest as RuntimeExecRequest, ExecStdio, TerminalSize,
};
use futures::FutureExt as _;
use futures::future::join_all;
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tonic::Status;

use super::AgentService;
use super::pipes::{async_fd, write_all};
use super::selected::SelectedContainer;
use super::threads::run_on_limited_thread;
use crate::rpc::{self, ResponseSender, ResponseStream};

/// Maximum payload size of one exec output message. Half of a pipe's default capacity: larger
/// messages would rarely be filled, and each session holds a buffer.
const CHUNK_BYTES: usize = 32 << 10;
/// How long an exec session still reads output after its command exits, for example from a `tee`
/// that the command started. Time to flush, but a command that leaves a daemon behind returns this
/// late.
const OUTPUT_GRACE: Duration = Duration::from_millis(250);
/// Upper bound on the unread bytes that a terminal can buffer. Above the kernel's limit of 640 KiB
/// (`TTYB_DEFAULT_MEM_LIMIT`).
const TERMINAL_BYTES_MAX: usize = 1 << 20;

/// Runs the command specified in the stream's first message.
pub(super) async fn exec(
    agent: AgentService,
    mut requests: Streaming<ExecRequest>,
) -> Result<ResponseStream<ExecResponse>, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must specify the command"));
    };

    let chosen = SelectedContainer::find(&agent, &start.task, &start.container)?;
    if chosen.task.paused {
        return Err(chosen.precondition_error("is paused; run `clusterctl unpause` first"));
    }
    if agent.source.exec_deadlines.has_expired(&chosen.task.instance()) {
        return Err(chosen.precondition_error("is about to migrate; try again in a moment"));
    }

    let container = chosen.running(&agent).await?;
    let command = runtime_request(&start);
    let deadlines = agent.source.exec_deadlines.clone();
    let id = chosen.task.instance();
    let started =
        run_on_limited_thread(move || container.exec(&agent.machine.runtime, &command)).await;
    let mut exec = started.map_err(rpc::internal)?.map_err(refused)?;
    let stdio = exec.take_stdio().ok_or_else(|| Status::internal("exec session has no stdio"))?;

    let (responses, receiver) = mpsc::channel(16);
    let command_io = CommandIo::of(stdio, start.stdin)?;
    // This becomes readable when the command exits.
    let exit_fd = async_fd(exec.as_fd().try_clone_to_owned()?)?;
    let input = tokio::spawn(forward_input(requests, command_io.input, command_io.terminal));

    tokio::spawn(async move {
        // A migration of the task sets a deadline for its commands. `evicted` warns the client of
        // that deadline, and completes once it has passed.
        let evicted = deadlines
            .wait_until_expired(&id, |left| warn_of_migration(&responses, start.tty, left));
        forward_until_exit(exec, &exit_fd, &command_io.outputs, &responses, evicted).await;
        input.abort();
    });

    Ok(receiver.into())
}

/// Tells a user at a terminal that the command will be ended. Other output may be data, and stays
/// as it is.
fn warn_of_migration(responses: &ResponseSender<ExecResponse>, is_terminal: bool, left: Duration) {
    let text = format!(
        "\r\n[dray: the task is migrating; this session ends in {:.0} s]\r\n",
        left.as_secs_f32()
    );
    if is_terminal {
        // If the client is too slow for the warning, it still gets the final error.
        let _ = responses
            .try_send(Ok(ExecResponse { message: Some(ResponseMessage::Stdout(text.into())) }));
    }
}

fn runtime_request(start: &ExecStart) -> RuntimeExecRequest {
    let side = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
    let size = start.size.map_or((24, 80), |size| (side(size.rows), side(size.columns)));
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    RuntimeExecRequest {
        args: start.command.clone(),
        env: start.tty.then(|| "TERM=xterm".into()).into_iter().chain(start.env.clone()).collect(),
        user: given(&start.user),
        cwd: given(&start.working_dir).map(Into::into),
        terminal: start.tty.then_some(TerminalSize { rows: size.0, columns: size.1 }),
    }
}

fn refused(error: ExecError) -> Status {
    Status::failed_precondition(format!("{:#}", anyhow!(error)))
}

/// One of a command's output streams, with the function that wraps its bytes in a response message.
type Output = (AsyncFd<OwnedFd>, fn(bytes::Bytes) -> ResponseMessage);

/// The agent's ends of a command's stdio pipes or terminal.
struct CommandIo {
    outputs: Vec<Output>,
    input: Option<AsyncFd<OwnedFd>>,
    terminal: Option<OwnedFd>,
}

impl CommandIo {
    fn of(stdio: ExecStdio, has_input: bool) -> std::io::Result<CommandIo> {
        match stdio {
            ExecStdio::Pipes { stdin, stdout, stderr } => Ok(CommandIo {
                outputs: vec![
                    (nonblocking(stdout)?, ResponseMessage::Stdout),
                    (nonblocking(stderr)?, ResponseMessage::Stderr),
                ],
                input: has_input.then_some(nonblocking(stdin)?),
                terminal: None,
            }),
            ExecStdio::Terminal { master } => Ok(CommandIo {
                outputs: vec![(nonblocking(master.try_clone()?)?, ResponseMessage::Stdout)],
                input: Some(nonblocking(master.try_clone()?)?),
                terminal: Some(master),
            }),
        }
    }
}

fn nonblocking(fd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    rustix::io::ioctl_fionbio(&fd, true)?;
    async_fd(fd)
}

/// Forwards an exec command's output and then its exit code to the client. `exit_fd` becomes
/// readable when the command exits. If `evicted` completes before that, the command is killed so
/// that its task can migrate.
async fn forward_until_exit(
    exec: Exec,
    exit_fd: &AsyncFd<OwnedFd>,
    outputs: &[Output],
    responses: &ResponseSender<ExecResponse>,
    evicted: impl Future<Output = ()>,
) {
    let forwarding =
        join_all(outputs.iter().map(|output| forward_output(output, exit_fd, responses)));
    // A command that has exited doesn't block a migration, however slowly its client reads. So
    // ignore the eviction in that case, by never completing, and let the client get all the output.
    let evicted = async {
        evicted.await;
        let has_exited = exit_fd.readable().now_or_never().is_some();
        if has_exited {
            std::future::pending().await
        }
    };

    let has_exited = tokio::select! {
        // Cancel-safe: output is dropped only if the client has disconnected, or gets an error.
        _ = async { tokio::join!(forwarding, exit_fd.readable()) } => true,
        () = responses.closed() => false,
        () = evicted => false,
    };

    let reaped = run_on_limited_thread(move || reap(exec, has_exited)).await;
    let Ok(exit_result) = reaped else { return };
    let final_response = match exit_result {
        Some(Ok(exit)) => Ok(ExecResponse { message: Some(ResponseMessage::ExitCode(exit.code)) }),
        Some(Err(error)) => Err(refused(error)),
        // The command was evicted, or else the client has disconnected and won't get this error.
        None => Err(Status::failed_precondition(
            "the command was killed because its task is migrating to another node; run it again",
        )),
    };
    let _ = responses.send(final_response).await;
}

/// Returns the exit status of a command that has exited, and kills any other. Blocks in both cases.
fn reap(mut exec: Exec, has_exited: bool) -> Option<Result<ExecExit, ExecError>> {
    if has_exited {
        Some(exec.wait())
    } else {
        // This kills the command if it is still running, and waits for its helper process.
        drop(exec);
        None
    }
}

/// Forwards an exec command's stdout or stderr to the client, until it closes or the command exits.
/// Returns `None` if it stops early, because the output or the client is gone.
async fn forward_output(
    (fd, wrap): &Output,
    exit_fd: &AsyncFd<OwnedFd>,
    responses: &ResponseSender<ExecResponse>,
) -> Option<()> {
    let send =
        |bytes: Vec<u8>| responses.send(Ok(ExecResponse { message: Some(wrap(bytes.into())) }));
    // A background process may keep the output open forever, so don't rely on its end. Stop a short
    // time after the command has exited.
    let mut grace_expired = std::pin::pin!(async {
        let _exited = exit_fd.readable().await;
        tokio::time::sleep(OUTPUT_GRACE).await;
    });

    loop {
        tokio::select! {
            // Cancel-safe: a cancelled read consumes no data.
            result = fd.async_io(Interest::READABLE, read) => {
                let bytes = result.ok()?;
                send(bytes).await.ok()?;
            }
            () = &mut grace_expired => break,
        }
    }

    // The command has exited, but with a slow client, the pipe may still hold its output. Drain the
    // pipe until `read` fails because it is empty. Read no more than its capacity, because anything
    // beyond that is from background processes, which could write forever.
    let mut bytes_left = rustix::pipe::fcntl_getpipe_size(fd).unwrap_or(TERMINAL_BYTES_MAX);
    while bytes_left > 0 {
        let bytes = read(fd.get_ref()).ok()?;
        bytes_left = bytes_left.saturating_sub(bytes.len());
        send(bytes).await.ok()?;
    }

    Some(())
}

/// Reads an exec command's available output. End of file on a pipe is returned as an error, as it
/// is on a terminal.
fn read(fd: &OwnedFd) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES);
    match rustix::io::read(fd, rustix::buffer::spare_capacity(&mut bytes))? {
        0 => Err(std::io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(bytes),
    }
}

/// Forwards the client's stdin and terminal resizes until the request stream ends.
async fn forward_input(
    mut requests: Streaming<ExecRequest>,
    mut input: Option<AsyncFd<OwnedFd>>,
    terminal: Option<OwnedFd>,
) {
    while let Ok(Some(request)) = requests.message().await {
        match request.message {
            Some(Message::Stdin(bytes)) => {
                let Some(open) = &input else { continue };
                if write_all(open, &bytes).await.is_err() {
                    input = None;
                }
            }
            Some(Message::Resize(size)) => resize(terminal.as_ref(), size.rows, size.columns),
            Some(Message::StdinClosed(_)) => input = None,
            Some(Message::Start(_)) | None => {}
        }
    }
}

pub(super) fn resize(terminal: Option<&OwnedFd>, rows: u32, columns: u32) {
    let side = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
    let size = Winsize { ws_row: side(rows), ws_col: side(columns), ws_xpixel: 0, ws_ypixel: 0 };
    if let Some(terminal) = terminal {
        // Ignore errors: the terminal may already be closed.
        let _ = tcsetwinsize(terminal, size);
    }
}
