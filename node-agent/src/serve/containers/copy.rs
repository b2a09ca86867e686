//! Copies files into and out of containers, by streaming tar archives between a client and the runtime's copy
//! helper process. The agent itself never opens a container's files.
//!
//! A migration doesn't freeze the helper and could miss its writes, so a copy fails as soon as the task
//! starts migrating.

use crate::rpc::{ResponseSender, ResponseStream};
use crate::serve::AgentService;
use crate::serve::selected::SelectedContainer;
use container_runtime::CopyRequest;
use dray_model::MigrationPhase;
use dray_model::assignment::Assignment;
use dray_proto::v1::copy_in_request::Message;
use dray_proto::v1::copy_response::Message as ResponseMessage;
use dray_proto::v1::{ContainerRef, CopyDone, CopyInRequest, CopyInStart, CopyOutRequest, CopyResponse};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

/// Payload size of one gRPC message of a streamed tar archive, equal to a pipe's capacity.
const CHUNK_BYTES: usize = 64 << 10;

/// The error text that follows the task's name when the task migrates or is removed while files are copied to
/// or from it.
const MIGRATING_MESSAGE: &str =
    "is being migrated or removed; retry the copy once it is running on its new node";

type Upload = Streaming<CopyInRequest>;

pub(super) async fn copy_out(
    agent: &AgentService,
    request: CopyOutRequest,
) -> Result<ResponseStream<CopyResponse>, Status> {
    let CopyOutRequest { container, path, follow_link } = request;
    start_copy(agent, &container.unwrap_or_default(), CopyRequest::Out { path, follow_link }, None).await
}

pub(super) async fn copy_in(
    agent: &AgentService,
    mut upload: Upload,
) -> Result<ResponseStream<CopyResponse>, Status> {
    let first = upload.message().await?.and_then(|request| request.message);
    let Some(Message::Start(CopyInStart { container, path, name, owners })) = first else {
        return Err(Status::invalid_argument("the first message must specify the destination"));
    };
    let request = CopyRequest::In { path: path.into(), name, owners };
    start_copy(agent, &container.unwrap_or_default(), request, Some(upload)).await
}

async fn start_copy(
    agent: &AgentService,
    wanted: &ContainerRef,
    request: CopyRequest,
    upload: Option<Upload>,
) -> Result<ResponseStream<CopyResponse>, Status> {
    let chosen = SelectedContainer::find(agent, wanted)?;
    let state = chosen.started(agent).await?;
    if is_migrating_or_gone(&chosen, &agent.node.assignment()) {
        return Err(chosen.precondition_error(MIGRATING_MESSAGE));
    }
    let helper = Command::from(agent.machine.runtime.copy_command(&state, request)?).spawn()?;
    let (responses, receiver) = mpsc::channel(8);
    let mut assignment = agent.node.watch_assignment();
    tokio::spawn(async move {
        let done = tokio::select! {
            // Dropping `drive_helper` closes the helper's pipes, so the helper removes its incomplete file and
            // exits.
            biased;
            _ = assignment.wait_for(|now| is_migrating_or_gone(&chosen, now)) => Err(chosen.precondition_error(MIGRATING_MESSAGE)),
            () = responses.closed() => return,
            done = drive_helper(helper, upload, &responses) => done,
        };
        let last = done.map(|done| CopyResponse { message: Some(ResponseMessage::Done(done)) });
        // Ignore a send failure: the client has disconnected.
        let _ = responses.send(last).await;
    });
    Ok(receiver.into())
}

fn is_migrating_or_gone(chosen: &SelectedContainer, assignment: &Assignment) -> bool {
    let mut undecided =
        assignment.migrations.values().filter(|migration| migration.phase < MigrationPhase::Committed);
    chosen.has_left(assignment) || undecided.any(|migration| migration.task.task == chosen.task.task)
}

/// Streams a tar archive between the client and the helper process that copies a container's files, until the
/// helper exits.
async fn drive_helper(
    mut helper: Child,
    upload: Option<Upload>,
    responses: &ResponseSender<CopyResponse>,
) -> Result<CopyDone, Status> {
    let feeding = upload.zip(helper.stdin.take()).map(|(upload, stdin)| tokio::spawn(feed(upload, stdin)));
    let _feeding = feeding.map(AbortOnDropHandle::new);
    let stdout = helper.stdout.take().ok_or_else(|| Status::internal("copy helper has no stdout pipe"))?;
    let ((), ended) = tokio::try_join!(pump(stdout, responses), helper.wait_with_output())?;
    let stderr = String::from_utf8_lossy(&ended.stderr);
    match stderr.trim() {
        warnings if ended.status.success() => {
            Ok(CopyDone { warnings: warnings.lines().map(Into::into).collect() })
        }
        "" => Err(Status::internal(format!("copy helper failed with {}", ended.status))),
        reason => Err(Status::failed_precondition(reason)),
    }
}

async fn feed(mut upload: Upload, mut stdin: ChildStdin) -> std::io::Result<()> {
    while let Ok(Some(CopyInRequest { message: Some(Message::Chunk(bytes)) })) = upload.message().await {
        stdin.write_all(&bytes).await?;
    }
    Ok(())
}

async fn pump(stdout: ChildStdout, responses: &ResponseSender<CopyResponse>) -> std::io::Result<()> {
    let mut chunks = ReaderStream::with_capacity(stdout, CHUNK_BYTES);
    while let Some(chunk) = chunks.try_next().await? {
        let sent = responses.send(Ok(CopyResponse { message: Some(ResponseMessage::Chunk(chunk)) })).await;
        sent.map_err(|_| std::io::ErrorKind::BrokenPipe)?;
    }
    Ok(())
}
