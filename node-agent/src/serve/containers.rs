//! The `NodeContainerService`: attach, copy, signal, top, stats, diff and commit. Only schedulers
//! may call it.

mod attach;
mod changes;
mod copy;
mod signal;
mod usage;

use dray_proto::convert::usage_sample;
use dray_proto::internal::StoredImage;
use dray_proto::internal::node_container_service_server::NodeContainerService;
use dray_proto::rpc::Streaming;
use dray_proto::v1::get_usage_history_request::Subject;
use dray_proto::v1::{
    AttachRequest, AttachResponse, CommitImageRequest, CopyInRequest, CopyInResponse,
    CopyOutRequest, CopyOutResponse, GetUsageHistoryRequest, GetUsageHistoryResponse,
    ListContainerStatsRequest, ListContainerStatsResponse, ListFileChangesRequest,
    ListFileChangesResponse, ListProcessesRequest, ListProcessesResponse, SignalRequest,
    SignalResponse,
};
use futures::stream::{self, BoxStream, StreamExt};
pub(crate) use signal::SentSignals;
use tonic::{Request, Response, Status};

use super::{AgentService, RpcResult, require_scheduler};
use crate::rpc::{self, ResponseStream};

impl NodeContainerService for AgentService {
    type AttachStream = ResponseStream<AttachResponse>;
    type CopyOutStream = ResponseStream<CopyOutResponse>;
    type ListFileChangesStream = BoxStream<'static, Result<ListFileChangesResponse, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<AttachRequest>>,
    ) -> RpcResult<Self::AttachStream> {
        require_scheduler(&request)?;
        attach::attach(self, request.into_inner()).await.map(Response::new)
    }

    async fn copy_out(&self, request: Request<CopyOutRequest>) -> RpcResult<Self::CopyOutStream> {
        require_scheduler(&request)?;
        copy::copy_out(self, request.into_inner()).await.map(Response::new)
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> RpcResult<CopyInResponse> {
        require_scheduler(&request)?;
        copy::copy_in(self, request.into_inner()).await.map(Response::new)
    }

    async fn signal(&self, request: Request<SignalRequest>) -> RpcResult<SignalResponse> {
        require_scheduler(&request)?;
        signal::signal(self, request.get_ref()).await.map(Response::new)
    }

    async fn list_processes(
        &self,
        request: Request<ListProcessesRequest>,
    ) -> RpcResult<ListProcessesResponse> {
        require_scheduler(&request)?;
        usage::top(self, request.get_ref()).await.map(Response::new)
    }

    async fn list_container_stats(
        &self,
        request: Request<ListContainerStatsRequest>,
    ) -> RpcResult<ListContainerStatsResponse> {
        require_scheduler(&request)?;
        usage::stats(self, &request.get_ref().names).await.map(Response::new)
    }

    async fn usage_history(
        &self,
        request: Request<GetUsageHistoryRequest>,
    ) -> RpcResult<GetUsageHistoryResponse> {
        require_scheduler(&request)?;
        let task = match request.into_inner().subject {
            Some(Subject::Task(name)) => Some(name.parse().map_err(rpc::invalid_argument)?),
            Some(Subject::Node(_)) | None => None,
        };
        let samples = self.samples.of(task.as_ref()).into_iter();
        let items = samples
            .map(|(at_ms, usage)| usage_sample(at_ms, &self.machine.config.name, usage))
            .collect();
        Ok(Response::new(GetUsageHistoryResponse { items, missing_nodes: Vec::new() }))
    }

    async fn list_file_changes(
        &self,
        request: Request<ListFileChangesRequest>,
    ) -> RpcResult<Self::ListFileChangesStream> {
        require_scheduler(&request)?;
        let changes = changes::diff(self, request.get_ref()).await?;
        Ok(Response::new(stream::iter(changes).map(Ok).boxed()))
    }

    async fn commit_image(&self, request: Request<CommitImageRequest>) -> RpcResult<StoredImage> {
        require_scheduler(&request)?;
        changes::commit(self, request.into_inner()).await.map(Response::new)
    }
}
