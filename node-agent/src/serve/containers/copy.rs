//! Copies files into and out of containers, by streaming tar archives between a client and the
//! runtime's copy helper process. The agent itself never opens a container's files.
//!
//! A migration doesn't freeze the helper and could miss its writes, so a copy fails as soon as the
//! task starts migrating.

use std::process::Output;

use dray_model::MigrationPhase;
use dray_model::assignment::Assignment;
use dray_proto::rpc::Streaming;
use dray_proto::v1::copy_in_request::Message;
use dray_proto::v1::copy_out_response::Message as ResponseMessage;
use dray_proto::v1::{
    CopyDone, CopyInRequest, CopyInResponse, CopyInStart, CopyOutRequest, CopyOutResponse,
};
use dray_runtime::CopyRequest;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::rpc::{ResponseSender, ResponseStream};
use crate::serve::AgentService;
use crate::serve::selected::SelectedContainer;

/// Payload size of one gRPC message of a streamed tar archive, equal to a pipe's capacity.
const CHUNK_BYTES: usize = 64 << 10;

/// The error text that follows the task's name when the task migrates or is removed while files are
/// copied to or from it.
const MIGRATING_MESSAGE: &str =
    "is being migrated or removed; retry the copy once it is running on its new node";

/// Streams a path in a container to the client as a tar archive. The last message has the copy
/// helper's warnings, or its error.
pub(super) async fn copy_out(
    agent: &AgentService,
    request: CopyOutRequest,
) -> Result<ResponseStream<CopyOutResponse>, Status> {
    let CopyOutRequest { task, container, path, follow_link } = request;
    let chosen = SelectedContainer::find(agent, &task, &container)?;
    let mut helper = start_helper(agent, &chosen, CopyRequest::Out { path, follow_link }).await?;
    let stdout =
        helper.stdout.take().ok_or_else(|| Status::internal("copy helper has no stdout pipe"))?;
    let (responses, receiver) = mpsc::channel(8);
    let agent = agent.clone();

    tokio::spawn(async move {
        let copy = async {
            let ((), exit) =
                tokio::try_join!(forward_archive(stdout, &responses), helper.wait_with_output())?;
            Ok(exit)
        };
        let warnings = tokio::select! {
            // Cancel-safe: the client has disconnected.
            () = responses.closed() => return,
            warnings = wait_for_helper(&agent, &chosen, copy) => warnings,
        };
        let done = |warnings| CopyOutResponse {
            message: Some(ResponseMessage::Done(CopyDone { warnings })),
        };

        // Ignore a send failure: the client has disconnected.
        let _ = responses.send(warnings.map(done)).await;
    });

    Ok(receiver.into())
}

pub(super) async fn copy_in(
    agent: &AgentService,
    mut upload: Streaming<CopyInRequest>,
) -> Result<CopyInResponse, Status> {
    let first = upload.message().await?.and_then(|request| request.message);
    let Some(Message::Start(CopyInStart { task, container, path, name, owners })) = first else {
        return Err(Status::invalid_argument("the first message must specify the destination"));
    };

    let chosen = SelectedContainer::find(agent, &task, &container)?;
    let mut helper =
        start_helper(agent, &chosen, CopyRequest::In { path: path.into(), name, owners }).await?;
    let stdin =
        helper.stdin.take().ok_or_else(|| Status::internal("copy helper has no stdin pipe"))?;
    let _feeding = AbortOnDropHandle::new(tokio::spawn(feed(upload, stdin)));
    Ok(CopyInResponse {
        warnings: wait_for_helper(agent, &chosen, helper.wait_with_output()).await?,
    })
}

async fn start_helper(
    agent: &AgentService,
    chosen: &SelectedContainer,
    request: CopyRequest,
) -> Result<Child, Status> {
    let state = chosen.require_started(agent).await?;
    if is_migrating_or_gone(chosen, &agent.node.assignment()) {
        return Err(chosen.precondition_error(MIGRATING_MESSAGE));
    }
    Ok(Command::from(agent.machine.runtime.copy_command(&state, request)?).spawn()?)
}

/// Waits for the helper's exit, and returns its warnings. Fails as soon as the task starts
/// migrating.
async fn wait_for_helper(
    agent: &AgentService,
    chosen: &SelectedContainer,
    exit: impl Future<Output = std::io::Result<Output>>,
) -> Result<Vec<String>, Status> {
    let mut assignment = agent.node.watch_assignment();
    let output = tokio::select! {
        // Cancel-safe: once its pipes are closed, the helper removes its incomplete file and exits.
        biased;
        _ = assignment.wait_for(|now| is_migrating_or_gone(chosen, now)) => {
            return Err(chosen.precondition_error(MIGRATING_MESSAGE));
        }
        output = exit => output?,
    };

    // The helper's stderr has warnings if it has succeeded, and otherwise the reason.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim();
    if output.status.success() {
        Ok(stderr.lines().map(Into::into).collect())
    } else if stderr.is_empty() {
        Err(Status::internal(format!("copy helper failed with {}", output.status)))
    } else {
        Err(Status::failed_precondition(stderr))
    }
}

fn is_migrating_or_gone(chosen: &SelectedContainer, assignment: &Assignment) -> bool {
    let mut undecided = assignment
        .migrations
        .values()
        .filter(|migration| migration.phase < MigrationPhase::Committed);
    chosen.has_left(assignment)
        || undecided.any(|migration| migration.task.task == chosen.task.task)
}

async fn feed(mut upload: Streaming<CopyInRequest>, mut stdin: ChildStdin) -> std::io::Result<()> {
    while let Ok(Some(CopyInRequest { message: Some(Message::Chunk(bytes)) })) =
        upload.message().await
    {
        stdin.write_all(&bytes).await?;
    }
    Ok(())
}

async fn forward_archive(
    stdout: ChildStdout,
    responses: &ResponseSender<CopyOutResponse>,
) -> std::io::Result<()> {
    let mut chunks = ReaderStream::with_capacity(stdout, CHUNK_BYTES);
    while let Some(chunk) = chunks.try_next().await? {
        let sent = responses
            .send(Ok(CopyOutResponse { message: Some(ResponseMessage::Chunk(chunk)) }))
            .await;
        sent.map_err(|_| std::io::ErrorKind::BrokenPipe)?;
    }
    Ok(())
}
