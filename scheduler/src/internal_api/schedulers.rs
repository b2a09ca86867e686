//! The `Raft` gRPC service, which schedulers call on each other.

use dray_model::limits::STATE_MESSAGE_BYTES_MAX;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::internal::raft_service_server::{self, RaftServiceServer};
use dray_proto::internal::{
    AdoptAuditLogRequest, AdoptAuditLogResponse, InitializeRequest, InitializeResponse, RaftFrame,
    RaftSendResponse, RaftStatusRequest, SubmitRequest, SubmitResponse, TransfersRequest,
    UsageRequest, VoterStatus,
};
use dray_proto::messages::{NodeUsageReport, TransferProgress};
use dray_proto::rpc::Streaming;
use dray_proto::v1::{AuditEntry, ExportAuditLogRequest};
use futures::stream::{BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

use crate::access::audit::AuditLog;
use crate::access::auth;
use crate::cluster::membership::removal;
use crate::cluster::{Cluster, RpcResult};
use crate::nodes::transfers::{ProgressTracker, stream_to_follower};
use crate::raft::host::RaftHandle;
use crate::raft::submit;

/// Serves Raft messages, forwarded proposals and status requests from the other schedulers.
#[derive(Debug, Clone)]
pub struct RaftService {
    pub cluster: Cluster,
    pub transfers: ProgressTracker,
    pub audit: AuditLog,
}

impl RaftService {
    /// Returns the tonic server for the `Raft` gRPC service, which rejects requests from anyone but
    /// schedulers before reading their messages.
    pub fn server(self) -> InterceptedService<RaftServiceServer<RaftService>, RaftService> {
        InterceptedService::new(
            RaftServiceServer::new(self.clone()).max_decoding_message_size(STATE_MESSAGE_BYTES_MAX),
            self,
        )
    }

    fn handle(&self) -> &RaftHandle {
        self.cluster.handle()
    }

    fn check_not_removed(&self, id: u64) -> Result<(), Status> {
        if self.cluster.peers().is_removed(id) { Err(removal(&self.cluster, id)) } else { Ok(()) }
    }

    /// Refuses a scheduler that was never added. Only for calls that a lagging scheduler needn't
    /// serve.
    fn require_member<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let id = auth::scheduler(request)?;
        if self.cluster.peers().members().current().contains_key(&id) {
            return Ok(());
        }
        Err(auth::denied(format!("scheduler {id} is not a member of this cluster")))
    }
}

impl Interceptor for RaftService {
    /// Admits a scheduler that isn't in this one's log: it may have been added since, and be the
    /// leader by now.
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        self.check_not_removed(auth::scheduler(&request)?).map(|()| request)
    }
}

impl raft_service_server::RaftService for RaftService {
    type ReadAuditLogStream = BoxStream<'static, Result<AuditEntry, Status>>;
    type TransfersStream = ReceiverStream<Result<TransferProgress, Status>>;
    type UsageStream = tokio_stream::Iter<std::vec::IntoIter<Result<NodeUsageReport, Status>>>;

    async fn send(&self, request: Request<Streaming<RaftFrame>>) -> RpcResult<RaftSendResponse> {
        let caller = auth::scheduler(&request)?;
        let mut frames = request.into_inner();
        while let Some(frame) = frames.message().await? {
            self.check_not_removed(caller)?;
            self.handle().step(frame.message.into()).await;
        }
        Ok(Response::new(RaftSendResponse {}))
    }

    async fn submit(&self, request: Request<SubmitRequest>) -> RpcResult<SubmitResponse> {
        self.require_member(&request)?;
        Ok(Response::new(submit::execute(self.handle(), request.into_inner()).await))
    }

    async fn transfers(
        &self,
        request: Request<TransfersRequest>,
    ) -> RpcResult<Self::TransfersStream> {
        self.require_member(&request)?;
        if !self.handle().status().is_leader {
            return Err(self.cluster.not_leader());
        }
        let (to, messages) = mpsc::channel(1);
        tokio::spawn(stream_to_follower(self.cluster.clone(), self.transfers.clone(), to));
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn usage(&self, request: Request<UsageRequest>) -> RpcResult<Self::UsageStream> {
        self.require_member(&request)?;
        let known = crate::nodes::usage::usage_response(&self.cluster, request.into_inner());
        Ok(Response::new(tokio_stream::iter(known.into_iter().map(Ok).collect::<Vec<_>>())))
    }

    async fn initialize(
        &self,
        request: Request<InitializeRequest>,
    ) -> RpcResult<InitializeResponse> {
        self.handle().initialize(request.into_inner().snapshot.into()).await?;
        tracing::info!("joined the cluster as a learner");
        Ok(Response::new(InitializeResponse {}))
    }

    async fn read_audit_log(
        &self,
        request: Request<ExportAuditLogRequest>,
    ) -> RpcResult<Self::ReadAuditLogStream> {
        self.require_member(&request)?;
        Ok(Response::new(self.audit.read(request.into_inner())))
    }

    async fn adopt_audit_log(
        &self,
        request: Request<AdoptAuditLogRequest>,
    ) -> RpcResult<AdoptAuditLogResponse> {
        self.require_member(&request)?;
        let id = request.into_inner().scheduler;
        let channel = self.cluster.channel(id);
        let channel = channel.ok_or_else(|| Status::unavailable("its address is unknown"))?;

        let everything = ExportAuditLogRequest::default();
        let entries = RaftServiceClient::new(channel).read_audit_log(everything).await?;
        let adopted = self.audit.adopt(id, entries.into_inner().boxed()).await;
        adopted.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(AdoptAuditLogResponse {}))
    }

    async fn raft_status(&self, request: Request<RaftStatusRequest>) -> RpcResult<VoterStatus> {
        self.cluster.record_announcement(auth::scheduler(&request)?, request.into_inner());
        Ok(Response::new(self.cluster.local_status()))
    }
}
