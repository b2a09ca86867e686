//! Streams endpoint locations (which node has which IP address) to subscribed nodes, with an update
//! whenever an address moves.
//!
//! Every scheduler serves this from its local state, to spread the load. One Tokio task per
//! scheduler processes state changes and wakes the subscribers of each moved address, so the cost
//! of a change doesn't depend on the number of nodes.
//!
//! ```text
//! state, change ring --> map: which addresses moved --> subscribers to notify
//!                                                          '--> one stream per node
//! ```

mod catalog;
mod map;
mod subscribers;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use dray_model::catalog::CatalogChange;
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};
use dray_proto::convert::ValidationError;
use dray_proto::internal as wire;
use dray_proto::rpc::Streaming;
use dray_scheduler_core::Refusal;
use map::EndpointMap;
use parking_lot::Mutex;
use subscribers::{StreamId, Subscribers};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wire::endpoint_service_server::EndpointServiceServer;

use crate::access::auth;
use crate::api::error::refusal_status;
use crate::cluster::{Cluster, RpcResult, STALENESS_MAX};
use crate::raft::error::ReadError;

/// Timeout for a node's first subscription request on a new stream of endpoint locations. Generous,
/// since a node sends it at once.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a scheduler without a Raft leader keeps streaming endpoint locations to nodes that
/// accept stale data. Those nodes then try another scheduler. Three times `STALENESS_MAX`, since
/// the next scheduler probably has no leader either.
const LEADERLESS_STALE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long changes to the service catalog (all workloads and their tasks) are batched, because
/// each update goes to every node. A judgment: nodes learn up to this much later that a task is
/// ready, or no longer is.
const CATALOG_BATCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of endpoint updates queued for a slow node. Further changes are coalesced into
/// the next update. A longer queue would only deliver outdated ones.
const RESPONSE_QUEUE_LEN: usize = 2;

/// The gRPC service that streams endpoint locations (which node hosts which IP address) and the
/// service catalog to nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EndpointsService {
    cluster: Cluster,
    shared: Arc<Mutex<EndpointState>>,
    /// Signaled when the service catalog (all workloads and their tasks) changes.
    catalog_changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct EndpointState {
    map: EndpointMap,
    subscribers: Subscribers,
    catalog: Catalog,
}

impl EndpointsService {
    /// Creates the `Endpoints` gRPC service with no subscribed nodes.
    pub fn new(cluster: Cluster) -> EndpointsService {
        EndpointsService {
            cluster,
            shared: Arc::default(),
            catalog_changed: watch::Sender::new(()),
        }
    }

    /// Returns the tonic server for the `Endpoints` gRPC service.
    pub fn server(&self) -> EndpointServiceServer<EndpointsService> {
        EndpointServiceServer::new(self.clone())
    }

    /// Propagates changes of endpoint locations and of the service catalog to the subscribed nodes,
    /// until this scheduler's Raft replica stops.
    pub async fn run(self) {
        let mut applied = self.cluster.handle().subscribe_applied();
        let mut due = None;
        loop {
            if self.catch_up() {
                due.get_or_insert_with(|| Instant::now() + CATALOG_BATCH_DELAY);
            }

            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    due = None;
                    self.catalog_changed.send_replace(());
                }
            }
        }
    }

    /// Updates the endpoint locations and the service catalog from new cluster state changes, and
    /// returns whether the catalog changed. Lock order: the cluster state first, then
    /// [`EndpointState`].
    fn catch_up(&self) -> bool {
        self.cluster.handle().view_with_ring(|state, ring| {
            let mut shared = self.shared.lock();
            let moved = shared.map.catch_up(state, ring);
            shared.subscribers.moved(&moved);
            shared.catalog.catch_up(state, ring)
        })
    }

    /// Brings this scheduler's endpoint locations and service catalog at least as up to date as
    /// anything that any scheduler has sent to nodes. Without a Raft leader this fails, unless the
    /// node accepts stale data.
    async fn catch_up_with_leader(&self, allow_stale: bool) -> Result<(), Status> {
        match (self.cluster.handle().status().leader, allow_stale) {
            (Some(_), _) => self.cluster.read_barrier().await?,
            (None, true) => {}
            (None, false) => return Err(ReadError::NoLeader.into()),
        }

        if self.catch_up() {
            self.catalog_changed.send_replace(());
        }

        Ok(())
    }

    /// Refuses a node that may know more than this scheduler. A stale catalog would remove DNS
    /// names, service IPs and firewall rules from running tasks.
    fn check_not_behind_node(&self, subscription: &EndpointSubscription) -> Result<(), Status> {
        let raft = self.cluster.handle();
        raft.view(|state| state.identity().check_contains(subscription.seen.as_ref()))
            .map_err(|mismatch| Status::failed_precondition(mismatch.to_string()))?;

        // On hold, the log may have lost entries. Even a node that passed the check above may then
        // know newer locations of other nodes' tasks.
        if raft.view(|state| state.identity().is_on_hold()) {
            return Err(refusal_status(Refusal::ClusterOnHold));
        }
        Ok(())
    }
}

impl wire::endpoint_service_server::EndpointService for EndpointsService {
    type WatchStream = ReceiverStream<Result<EndpointUpdate, Status>>;

    /// Opens a node's stream of updates. Refuses if this scheduler can't be sure that its state is
    /// recent enough, so that it doesn't undo what the node has learned elsewhere.
    async fn watch(
        &self,
        request: Request<Streaming<EndpointSubscription>>,
    ) -> RpcResult<Self::WatchStream> {
        let node = auth::node(&request)?;
        let mut requests = request.into_inner();
        let first = first_subscription(&mut requests).await?;

        self.cluster.handle().cluster_id().ok_or(ReadError::Uninitialized)?;
        self.catch_up_with_leader(first.allow_stale).await?;
        self.check_not_behind_node(&first)?;

        // The stream ends once this scheduler has been without a leader for too long.
        let leaderless_timeout =
            if first.allow_stale { LEADERLESS_STALE_TIMEOUT } else { STALENESS_MAX };
        let until_stale = self.cluster.clone().until_stale(leaderless_timeout);
        let (queue, responses) = mpsc::channel(RESPONSE_QUEUE_LEN);
        let (id, wake) = self.shared.lock().subscribers.open(node);

        // A node may also subscribe to the service catalog: all workloads and their tasks.
        let catalog = first.catalog.then(|| CatalogCursor {
            changed: self.catalog_changed.subscribe(),
            read_version: None,
            unsent_change: None,
        });
        let stream = NodeStream { id, wake, shared: self.shared.clone(), queue, catalog };
        stream.update_subscription(first)?;
        tokio::spawn(stream.run(requests, until_stale));

        Ok(Response::new(ReceiverStream::new(responses)))
    }
}

async fn first_subscription(
    requests: &mut Streaming<EndpointSubscription>,
) -> Result<EndpointSubscription, Status> {
    let Ok(first) = timeout(FIRST_REQUEST_TIMEOUT, requests.message()).await else {
        let message = "timed out waiting for the node to subscribe to endpoints";
        return Err(Status::deadline_exceeded(message));
    };
    first?.ok_or_else(|| ValidationError::field("follow", "is required").into())
}

/// The gRPC stream of endpoint locations to one node, which lasts until the node or the scheduler
/// closes it.
struct NodeStream {
    id: StreamId,
    /// Notified when there are endpoint updates to send.
    wake: Arc<Notify>,
    shared: Arc<Mutex<EndpointState>>,
    queue: mpsc::Sender<Result<EndpointUpdate, Status>>,
    /// The node's position in the service catalog (all workloads and their tasks), if it subscribed
    /// to the catalog.
    catalog: Option<CatalogCursor>,
}

/// Tracks which version of the service catalog (all workloads and their tasks) a node has received.
struct CatalogCursor {
    changed: watch::Receiver<()>,
    read_version: Option<catalog::CatalogVersion>,
    /// What the last message had no room for.
    unsent_change: Option<CatalogChange>,
}

impl CatalogCursor {
    fn next_part(&mut self, catalog: &Catalog) -> Option<CatalogChange> {
        let mut change =
            self.unsent_change.take().or_else(|| catalog.changes_since(&mut self.read_version))?;
        let part = change.take_part();
        self.unsent_change = part.has_more.then_some(change);
        Some(part)
    }

    /// Waits until there is a service catalog update to send to the node. Cancel safe.
    async fn wait_for_change(reader: &mut Option<CatalogCursor>) {
        match reader {
            Some(reader) if reader.read_version.is_none() || reader.unsent_change.is_some() => {}
            // The service holds the sender, so this can't fail.
            Some(reader) => drop(reader.changed.changed().await),
            None => std::future::pending().await,
        }
    }
}

impl Drop for NodeStream {
    fn drop(&mut self) {
        self.shared.lock().subscribers.close(self.id);
    }
}

impl NodeStream {
    async fn run(
        mut self,
        requests: Streaming<EndpointSubscription>,
        until_stale: impl Future<Output = ()>,
    ) {
        if let Err(status) = self.serve(requests, until_stale).await {
            // Sending fails only if the node has disconnected.
            let _ = self.queue.send(Err(status)).await;
        }
    }

    /// Applies the node's subscription changes and sends it updates, until it disconnects or
    /// this scheduler's state becomes stale. A response is built only when the queue has space, so
    /// a slow node's updates are coalesced.
    async fn serve(
        &mut self,
        mut requests: Streaming<EndpointSubscription>,
        until_stale: impl Future<Output = ()>,
    ) -> Result<(), Status> {
        tokio::pin!(until_stale);
        let mut has_update = false;
        let queue = self.queue.clone();
        loop {
            // Cancel safe: tonic buffers a partially read message, and `has_update` records the
            // wakeup.
            tokio::select! {
                request = requests.message() => match request? {
                    Some(request) => self.update_subscription(request)?,
                    None => return Ok(()),
                },
                () = self.wake.notified(), if !has_update => has_update = true,
                () = CatalogCursor::wait_for_change(&mut self.catalog), if !has_update =>
                    has_update = true,
                permit = queue.reserve(), if has_update => {
                    let Ok(permit) = permit else { return Ok(()) };
                    has_update = false;
                    permit.send(Ok(self.next_response()?));
                }
                () = queue.closed() => return Ok(()),
                () = &mut until_stale => return Err(ReadError::NoLeader.into()),
            }
        }
    }

    fn update_subscription(&self, request: EndpointSubscription) -> Result<(), Status> {
        let mut shared = self.shared.lock();
        shared.subscribers.unsubscribe(self.id, &request.unsubscribe);
        let followed = shared.subscribers.subscribe(self.id, request.subscribe);
        followed.map_err(|error| Status::resource_exhausted(error.to_string()))
    }

    fn next_response(&mut self) -> Result<EndpointUpdate, Status> {
        let mut shared = self.shared.lock();
        let pending = shared.subscribers.take_pending(self.id);
        let pending = pending
            .ok_or_else(|| Status::aborted("the node has opened a newer stream of endpoints"))?;
        let catalog = self.catalog.as_mut().and_then(|reader| reader.next_part(&shared.catalog));
        Ok(EndpointUpdate { catalog, ..shared.map.look_up(pending) })
    }
}
