//! Tells nodes where the addresses are that they send to, and tells them again when one moves.
//!
//! Every scheduler serves this from its own copy of the state, so that the work is shared. One task per scheduler goes through the
//! changes of the state and wakes those who follow an address that has moved; what a change costs doesn't depend on how many nodes
//! there are.
//!
//! ```text
//! state, ring of changes --> map: which addresses have moved --> followers: who is to be told --> one stream per node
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

/// How long a node may take to say what it wants to know.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a scheduler that knows no leader goes on answering. Longer than an election takes.
const WITHOUT_LEADER: Duration = Duration::from_secs(3);
/// The same for nodes that accept old answers. Then they look for a better scheduler again.
const WITHOUT_LEADER_MAX: Duration = Duration::from_secs(15);
/// How long changes of the catalog are gathered. It is told to every node.
const CATALOG_PAUSE: Duration = Duration::from_millis(50);
/// Messages that may wait for a slow node. What is new meanwhile goes into the next one.
const QUEUE: usize = 2;

/// Serves nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PlacesService {
    cluster: Cluster,
    board: Arc<Mutex<Board>>,
    /// Told when there is something new in the catalog.
    printed: Arc<watch::Sender<()>>,
}

#[derive(Debug, Default)]
struct Board {
    map: Map,
    followers: Followers,
    catalog: Catalog,
}

impl PlacesService {
    /// Nobody follows anything yet.
    pub fn new(cluster: Cluster) -> PlacesService {
        PlacesService { cluster, board: Arc::default(), printed: Arc::new(watch::Sender::new(())) }
    }

    /// The gRPC service.
    pub fn server(&self) -> PlacesServer<PlacesService> {
        PlacesServer::new(self.clone())
    }

    /// Tells followers what changes, for ever.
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

    /// Takes in what the state has changed. Always locks the state first, then the board. Returns whether the catalog is another one.
    fn catch_up(&self) -> bool {
        self.cluster.handle().view_with_ring(|state, ring| {
            let mut board = self.board.lock();
            let moved = board.map.catch_up(state, ring);
            board.followers.moved(&moved);
            board.catalog.catch_up(state, ring)
        })
    }

    /// Waits until this scheduler knows all that any other one has told before. One without a leader can't say that.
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
        let first = first.map_err(|_| Status::deadline_exceeded("the node asked for nothing"))??;
        let first = Wish::try_from(first.ok_or_else(|| Invalid::field("follow", "is missing"))?)?;
        self.cluster.handle().cluster_id().ok_or(ReadError::Uninitialized)?;
        self.become_current(first.accept_old).await?;
        // An older catalog would take names, service IPs and firewall rules away from running tasks.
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

/// Returns when this scheduler has known no leader for so long.
async fn without_leader(mut standing: watch::Receiver<Standing>, patience: Duration) {
    // A host that has ended knows no leader either.
    while standing.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let found = timeout(patience, standing.wait_for(|now| now.leader.is_some())).await;
        if !matches!(found, Ok(Ok(_))) {
            return;
        }
    }
}

/// One node's stream, until either side ends it.
struct Stream {
    id: StreamId,
    /// Told when there is something to tell.
    wake: Arc<Notify>,
    board: Arc<Mutex<Board>>,
    queue: mpsc::Sender<Result<wire::FollowResponse, Status>>,
    /// If the node wants to know the catalog.
    catalog: Option<Reader>,
}

/// Up to where a node knows the catalog.
struct Reader {
    printed: watch::Receiver<()>,
    read: Option<catalog::Edition>,
}

impl Reader {
    /// Returns when there is something new. Cancelling loses nothing.
    async fn news(reader: &mut Option<Reader>) {
        match reader {
            Some(reader) if reader.read.is_none() => {}
            // The other end is held by the service.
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
            // A node that is gone needn't hear of it.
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
            // Cancelling loses nothing: tonic keeps a message that is half read, and `owes` remembers being woken.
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
        let owed = owed.ok_or_else(|| Status::aborted("this node has begun another stream"))?;
        let catalog = self.catalog.as_mut().and_then(|reader| board.catalog.since(&mut reader.read));
        Ok(Places { catalog, ..board.map.look_up(owed) }.into())
    }
}
