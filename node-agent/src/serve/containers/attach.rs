//! Attaches a client to the stdio of a container's main process. The container keeps running when
//! the client disconnects.

use std::io;
use std::os::fd::OwnedFd;

use anyhow::Context as _;
use dray_proto::rpc::Streaming;
use dray_proto::v1::attach_request::Message;
use dray_proto::v1::attach_response::Message as ResponseMessage;
use dray_proto::v1::{AttachRequest, AttachResponse, Attached};
use dray_runtime::AttachPacket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tonic::Status;

use crate::machine::blocking;
use crate::rpc::{self, ResponseSender, ResponseStream};
use crate::serve::AgentService;
use crate::serve::exec::resize;
use crate::serve::pipes::{async_fd, write_all};
use crate::serve::selected::SelectedContainer;

/// Attaches to the container specified in the stream's first message.
pub(super) async fn attach(
    agent: &AgentService,
    mut requests: Streaming<AttachRequest>,
) -> Result<ResponseStream<AttachResponse>, Status> {
    let Some(Message::Start(start)) = requests.message().await?.and_then(|request| request.message)
    else {
        return Err(Status::invalid_argument("the first message must specify the container"));
    };

    let chosen = SelectedContainer::find(agent, &start.task, &start.container)?;
    let container = chosen.running(agent).await?;
    let stdio = blocking(move || container.attach().context("failed to attach to the container"));
    let stdio = stdio.await.map_err(rpc::internal)?;
    let output = async_fd(stdio.output)?;
    let input = stdio.input.map(async_fd).transpose()?;
    let attached = Attached { stdin: chosen.spec.stdin, tty: chosen.spec.tty };

    let (responses, receiver) = mpsc::channel(16);
    let mut assignment = agent.node.watch_assignment();
    tokio::spawn(async move {
        respond(&responses, ResponseMessage::Attached(attached)).await;
        let input_task = input.map(|input| tokio::spawn(forward_input(requests, input, attached)));
        let exit_code = tokio::select! {
            // Cancel-safe: every arm ends the session, so the others' progress doesn't matter.
            code = forward_output(&output, &responses) => code,
            _ = assignment.wait_for(|now| chosen.has_left(now)) => None,
            () = responses.closed() => None,
        };

        if let Some(input_task) = input_task {
            input_task.abort();
        }

        // A migration kills the container on the source. Don't report that as the application's
        // exit.
        let has_left = chosen.has_left(&assignment.borrow());
        let final_response = match exit_code {
            _ if has_left => Err(Status::aborted("task is no longer on this node")),
            Some(code) => Ok(AttachResponse { message: Some(ResponseMessage::ExitCode(code)) }),
            None => Err(chosen.precondition_error("is no longer running")),
        };
        let _ = responses.send(final_response).await;
    });

    Ok(receiver.into())
}

async fn respond(responses: &ResponseSender<AttachResponse>, message: ResponseMessage) {
    // Ignore a send failure: the client has disconnected.
    let _ = responses.send(Ok(AttachResponse { message: Some(message) })).await;
}

/// Forwards the container's output to the attached client until the container exits. Returns the
/// exit code, or `None` if the container's shim (its parent process) has died.
async fn forward_output(
    output: &AsyncFd<OwnedFd>,
    responses: &ResponseSender<AttachResponse>,
) -> Option<i32> {
    let mut packet = vec![0; AttachPacket::BYTES_MAX];
    loop {
        let read =
            output.async_io(Interest::READABLE, |fd| Ok(rustix::io::read(fd, &mut packet[..])?));
        let length = read.await.ok()?;
        let message = match AttachPacket::parse(&packet[..length])? {
            AttachPacket::Stdout(bytes) => ResponseMessage::Stdout(bytes.to_vec().into()),
            AttachPacket::Stderr(bytes) => ResponseMessage::Stderr(bytes.to_vec().into()),
            AttachPacket::Gap => ResponseMessage::Gap(true),
            AttachPacket::Exited(code) => return Some(code),
        };
        respond(responses, message).await;
    }
}

/// Forwards the client's input until the stream ends or the container's terminal is closed.
async fn forward_input(
    mut requests: Streaming<AttachRequest>,
    input: AsyncFd<OwnedFd>,
    attached: Attached,
) -> io::Result<()> {
    while let Ok(Some(request)) = requests.message().await {
        match request.message {
            Some(Message::Stdin(bytes)) if attached.stdin => write_all(&input, &bytes).await?,
            Some(Message::Resize(size)) if attached.tty => {
                resize(Some(input.get_ref()), size.rows, size.columns)
            }
            Some(Message::Start(_) | Message::Stdin(_) | Message::Resize(_)) | None => {}
        }
    }
    Ok(())
}
