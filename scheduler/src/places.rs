//! Streams endpoint locations (which node has which IP address) to subscribed nodes, with an update whenever
//! an address moves.
//!
//! Every scheduler serves this from its local state, to spread the load. One task per scheduler processes
//! state changes and wakes the subscribers of each moved address, so the cost of a change doesn't depend on
//! the number of nodes.
//!
//! ```text
//! state, change ring --> map: which addresses moved --> subscribers to notify --> one stream per node
//! ```

mod catalog;
mod followers;
mod map;

use crate::auth;
use crate::cluster::{Cluster, ReadError};
use crate::raft::host::Standing;
use catalog::Catalog;
use dray_model::places::{Places, Wish};
use dray_proto::convert::Invalid;
use dray_proto::v1 as wire;
use followers::{Followers, StreamId};
use map::Map;
use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::places_server::PlacesServer;

/// Timeout for a node's first subscription request on a new stream.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a scheduler keeps serving endpoints without a leader. Longer than an election.
const WITHOUT_LEADER: Duration = Duration::from_secs(3);
/// How long a scheduler without a leader keeps serving nodes that accept stale data. Those nodes then try
/// another scheduler.
const WITHOUT_LEADER_MAX: Duration = Duration::from_secs(15);
/// How long catalog changes are batched, because each update goes to every node.
const CATALOG_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of responses queued for a slow node. Further changes are coalesced into the next response.
const QUEUE: usize = 2;

/// The gRPC service that streams endpoint locations and the catalog to nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PlacesService {
    cluster: Cluster,
    board: Arc<Mutex<Board>>,
    /// Signaled when the catalog changes.
    printed: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct Board {
    map: Map,
    followers: Followers,
    catalog: Catalog,
}

impl PlacesService {
    /// Creates the service with no subscribers.
    pub fn new(cluster: Cluster) -> PlacesService {
        PlacesService { cluster, board: Arc::default(), printed: Arc::new(watch::Sender::new(())) }
    }

    /// Returns the tonic server for this service.
    pub fn server(&self) -> PlacesServer<PlacesService> {
        PlacesServer::new(self.clone())
    }

    /// Propagates state changes to the subscribed nodes until the Raft replica stops.
    pub async fn keep(self) {
        let mut applied = self.cluster.handle().subscribe_applied();
        let mut due = None;
        loop {
            if self.catch_up() {
                due.get_or_insert_with(|| Instant::now() + CATALOG_PAUSE);
            }
            tokio::select! {
                changed = applied.changed() => match changed {
                    Ok(()) => {}
                    Err(_) => return,
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    due = None;
                    self.printed.send_replace(());
                }
            }
        }
    }

    /// Applies new state changes, and returns whether the catalog changed. Lock order: the cluster state
    /// first, then [`Board`].
    fn catch_up(&self) -> bool {
        self.cluster.handle().view_with_ring(|state, ring| {
            let mut board = self.board.lock();
            let moved = board.map.catch_up(state, ring);
            board.followers.moved(&moved);
            board.catalog.catch_up(state, ring)
        })
    }

    /// Catches up with everything that any scheduler has sent to nodes so far. Without a leader this fails,
    /// unless `accept_old` allows stale data.
    async fn become_current(&self, accept_old: bool) -> Result<(), Status> {
        match (self.cluster.handle().standing().leader, accept_old) {
            (Some(_), _) => drop(self.cluster.settle().await?),
            (None, true) => {}
            (None, false) => return Err(ReadError::NoLeader.into()),
        }
        if self.catch_up() {
            self.printed.send_replace(());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl wire::places_server::Places for PlacesService {
    type FollowStream = ReceiverStream<Result<wire::FollowResponse, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<wire::FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let node = auth::node(&request)?;
        let mut requests = request.into_inner();
        let first = timeout(FIRST_REQUEST_TIMEOUT, requests.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for the node's first request"))??;
        let first = Wish::try_from(first.ok_or_else(|| Invalid::field("follow", "is required"))?)?;
        self.cluster.handle().cluster_id().ok_or(ReadError::Uninitialized)?;
        self.become_current(first.accept_old).await?;
        // A stale catalog would remove DNS names, service IPs and firewall rules from running tasks.
        let contains =
            self.cluster.handle().view(|state| state.identity().check_contains(first.seen.as_ref()));
        contains.map_err(|mismatch| Status::failed_precondition(mismatch.to_string()))?;
        let patience = if first.accept_old { WITHOUT_LEADER_MAX } else { WITHOUT_LEADER };
        let too_old = without_leader(self.cluster.handle().subscribe_standing(), patience);
        let (queue, responses) = mpsc::channel(QUEUE);
        let (id, wake) = self.board.lock().followers.begin(node);
        let catalog = first.catalog.then(|| Reader { printed: self.printed.subscribe(), read: None });
        let stream = Stream { id, wake, board: self.board.clone(), queue, catalog };
        stream.take_in(first)?;
        tokio::spawn(stream.run(requests, too_old));
        Ok(Response::new(ReceiverStream::new(responses)))
    }
}

/// Returns once this scheduler has had no leader for `limit`.
async fn without_leader(mut standing: watch::Receiver<Standing>, patience: Duration) {
    // A stopped Raft host counts as having no leader.
    while standing.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let found = timeout(patience, standing.wait_for(|now| now.leader.is_some())).await;
        if !matches!(found, Ok(Ok(_))) {
            return;
        }
    }
}

/// The endpoint stream to one node, which lasts until either side closes it.
struct Stream {
    id: StreamId,
    /// Notified when there are endpoint updates to send.
    wake: Arc<Notify>,
    board: Arc<Mutex<Board>>,
    queue: mpsc::Sender<Result<wire::FollowResponse, Status>>,
    /// Set if the node subscribed to the catalog.
    catalog: Option<Reader>,
}

/// Tracks the catalog version that a node has received.
struct Reader {
    printed: watch::Receiver<()>,
    read: Option<catalog::Edition>,
}

impl Reader {
    /// Waits until there is a catalog update to send. Cancel safe.
    async fn news(reader: &mut Option<Reader>) {
        match reader {
            Some(reader) if reader.read.is_none() => {}
            // The service holds the sender, so this can't fail.
            Some(reader) => drop(reader.printed.changed().await),
            None => std::future::pending().await,
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.board.lock().followers.end(self.id);
    }
}

impl Stream {
    async fn run(mut self, requests: Streaming<wire::FollowRequest>, too_old: impl Future<Output = ()>) {
        if let Err(status) = self.serve(requests, too_old).await {
            // Sending fails only if the node has disconnected.
            let _ = self.queue.send(Err(status)).await;
        }
    }

    async fn serve(
        &mut self,
        mut requests: Streaming<wire::FollowRequest>,
        too_old: impl Future<Output = ()>,
    ) -> Result<(), Status> {
        tokio::pin!(too_old);
        let (mut owes, queue) = (false, self.queue.clone());
        loop {
            // Cancel safe: tonic buffers a partially read message, and `owes` records the wakeup.
            tokio::select! {
                request = requests.message() => match request? {
                    Some(request) => self.take_in(request.try_into()?)?,
                    None => return Ok(()),
                },
                () = self.wake.notified(), if !owes => owes = true,
                () = Reader::news(&mut self.catalog), if !owes => owes = true,
                permit = queue.reserve(), if owes => {
                    let Ok(permit) = permit else { return Ok(()) };
                    owes = false;
                    permit.send(Ok(self.news()?));
                }
                () = queue.closed() => return Ok(()),
                () = &mut too_old => return Err(ReadError::NoLeader.into()),
            }
        }
    }

    fn take_in(&self, wish: Wish) -> Result<(), Status> {
        let mut board = self.board.lock();
        board.followers.leave(self.id, &wish.leave);
        let followed = board.followers.follow(self.id, wish.follow);
        followed.map_err(|error| Status::resource_exhausted(error.to_string()))
    }

    fn news(&mut self) -> Result<wire::FollowResponse, Status> {
        let mut board = self.board.lock();
        let owed = board.followers.take_owed(self.id);
        let owed = owed.ok_or_else(|| Status::aborted("superseded by a newer stream from the same node"))?;
        let catalog = self.catalog.as_mut().and_then(|reader| board.catalog.since(&mut reader.read));
        Ok(Places { catalog, ..board.map.look_up(owed) }.into())
    }
}
