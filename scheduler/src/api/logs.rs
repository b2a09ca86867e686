//! Streams a container's log from its node, and follows it across restarts and migrations.

use std::time::Duration;

use dray_model::{NodeName, TaskId, TaskPhase};
use dray_proto::rpc::Streaming;
use dray_proto::status::root_cause;
use dray_proto::v1::{LogsRequest, LogsResponse};
use tonic::{Code, Status};

use super::Api;
use super::error::{parse_field, relayed};
use super::stream::{ResponseStream, Sender, produce};
use crate::cluster::RpcResult;

/// Delay before looking for a followed log again, after its stream has ended. Balances the gap that
/// a user sees against the calls for a task that stays down.
const REOPEN_DELAY: Duration = Duration::from_millis(200);

/// A node, and the log that it streams.
type OpenLog = (NodeName, Streaming<LogsResponse>);

impl Api {
    pub(super) async fn stream_logs(
        &self,
        mut request: LogsRequest,
    ) -> RpcResult<ResponseStream<LogsResponse>> {
        // A previous container writes no more lines.
        request.follow &= !request.previous;
        let api = self.clone();
        let task = parse_field(&request.task, "task")?;
        let first = self.open_log(&request).await?;
        Ok(produce(move |out| async move { api.follow_log(&task, request, first, out).await }))
    }

    async fn open_log(&self, request: &LogsRequest) -> Result<OpenLog, Status> {
        let agent = self.connect_to_task(&request.task).await?;
        let lines = agent.unwrap_response(agent.peer().logs(request.clone()).await)?;
        Ok((agent.node, lines))
    }

    /// Copies the log `first` to the client. If the request follows the log, keeps reopening it
    /// wherever the task runs, until the task has exited, stopped or been deleted.
    async fn follow_log(
        &self,
        task: &TaskId,
        mut request: LogsRequest,
        first: OpenLog,
        out: Sender<LogsResponse>,
    ) -> Result<(), Status> {
        forward_lines(first, &mut request, &out).await?;
        while request.follow {
            // Check whether the task has ended before reopening the log. If it has, one last read
            // below gets every line that the task wrote.
            let phase = self.snapshot().await?.task(task).map(|task| task.observed.phase);
            request.follow = !matches!(phase, None | Some(TaskPhase::Exited | TaskPhase::Stopped));
            if request.follow {
                tokio::time::sleep(REOPEN_DELAY).await;
            }

            match self.open_log(&request).await {
                Ok(log) => forward_lines(log, &mut request, &out).await?,
                Err(status) if loses_last_lines(phase, &status) => return Err(status),
                // The log is gone, or the task is between nodes and the next iteration tries again.
                Err(_) => {}
            }
        }

        Ok(())
    }
}

/// Copies a log until its stream ends, and updates `request` to resume after it. Losing the node
/// isn't an error while following.
async fn forward_lines(
    (node, mut lines): OpenLog,
    request: &mut LogsRequest,
    out: &Sender<LogsResponse>,
) -> Result<(), Status> {
    loop {
        match lines.message().await {
            Ok(Some(response)) => {
                // The cursor now says where to resume. The request's original starting point would
                // skip or repeat lines.
                request.after = response.cursor.or(request.after);
                request.tail_lines = None;
                request.since = None;
                out.send(response).await?;
            }
            Ok(None) => return Ok(()),
            Err(status) if request.follow && is_node_lost(&status) => return Ok(()),
            Err(status) => return Err(relayed(&status, node.as_str())),
        }
    }
}

/// Whether a failure to open a log leaves lines unread for good. Only an exited task has a log that
/// isn't opened again: a stopped or deleted task's log is removed with its container.
fn loses_last_lines(phase: Option<TaskPhase>, status: &Status) -> bool {
    phase == Some(TaskPhase::Exited) && status.code() != Code::NotFound
}

fn is_node_lost(status: &Status) -> bool {
    // A root cause means that the connection has failed, not that the agent has refused.
    status.code() == Code::Unavailable || root_cause(status).is_some()
}
