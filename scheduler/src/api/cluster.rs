//! The `Cluster` gRPC service: status, bootstrap, resume and events.

use super::stream::ResponseStream;
use super::watch::WatchSource;
use super::{Api, WriteOptions};
use crate::bootstrap;
use crate::cluster::RpcResult;
use dray_model::spec::Labels;
use dray_proto::v1 as wire;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::{Change, Op, State};
use std::collections::BTreeSet;
use tonic::{Request, Response};
use wire::cluster_server::Cluster;
use wire::watch_response::Object;

#[tonic::async_trait]
impl Cluster for Api {
    type WatchEventsStream = ResponseStream<wire::WatchResponse>;

    /// Returns the cluster status. Works without a leader, which is when users need the status most.
    async fn status(&self, _: Request<wire::StatusRequest>) -> RpcResult<wire::StatusResponse> {
        let schedulers = self.cluster.statuses().await;
        Ok(Response::new(self.cluster.handle().view(|state| wire::StatusResponse {
            cluster_cidr: state.cidr().to_string(),
            index: state.applied(),
            schedulers,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version: state.cluster_version().number(),
            cluster_id: state.identity().cluster().map(|id| id.to_string()).unwrap_or_default(),
            generation: state.identity().generation(),
            hold: state.identity().hold().map(|hold| wire::ClusterHold {
                since_ms: hold.since_ms,
                nodes: hold.nodes.iter().map(|(node, seen)| (node.to_string(), seen.index)).collect(),
            }),
        })))
    }

    async fn bootstrap(
        &self,
        request: Request<wire::BootstrapRequest>,
    ) -> RpcResult<wire::BootstrapResponse> {
        Ok(Response::new(bootstrap::run(&self.cluster, request.get_ref()).await?))
    }

    async fn resume(&self, request: Request<wire::ResumeRequest>) -> RpcResult<wire::ResumeResponse> {
        let options = WriteOptions { request_id: request.into_inner().request_id, validate_only: false };
        let resumed = self.write(Op::ResumeCluster, options, |state, _| state.identity().generation());
        Ok(Response::new(wire::ResumeResponse { generation: resumed.await? }))
    }

    async fn list_events(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListEventsResponse> {
        let list = self.read_list(request.get_ref(), |state| wire::ListEventsResponse {
            events: state.events().iter().cloned().map(Into::into).collect(),
            index: state.applied(),
        });
        Ok(Response::new(list.await?))
    }

    async fn watch_events(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchEventsStream> {
        // Events have no labels to select by.
        let request = wire::WatchRequest { label_selector: String::new(), ..request.into_inner() };
        self.watch_objects(WatchedEvents, request).await
    }
}

/// Supplies cluster events to the API's watch streams. An event's ID is its sequence number among all events
/// ever recorded.
struct WatchedEvents;

impl WatchSource for WatchedEvents {
    type Id = u64;

    const MUTABLE: bool = false;

    fn all(&self, state: &State) -> Vec<u64> {
        state.events().positions().collect()
    }

    fn affected(&self, _: &State, changes: &BTreeSet<&Change>) -> BTreeSet<u64> {
        let touched = changes.iter().filter_map(|change| match change {
            Change::Event(position) => Some(*position),
            _ => None,
        });
        touched.collect()
    }

    fn find(&self, state: &State, position: &u64, _: &mut PendingReasons<'_>) -> Option<(Object, Labels)> {
        let found = state.events().get(*position)?;
        Some((Object::Event(found.clone().into()), Labels::new()))
    }

    fn tombstone(&self, _: &u64) -> Object {
        Object::Event(wire::Event::default())
    }
}
