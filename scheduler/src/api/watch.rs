//! API watches, as in Kubernetes. A watch sends all current objects and then changes, each with the object's
//! state at send time. Any scheduler can serve a watch, because all apply the same Raft log.
//!
//! A response's `index` is the log index up to which all changes have been sent. Only the last response of a
//! batch carries the new index, so a watch that is interrupted mid-batch repeats the batch when it resumes.
//!
//! Each object kind implements [`WatchSource`] in its own file.

use super::Api;
use super::error::parse_field;
use super::stream::ResponseStream;
use crate::cluster::RpcResult;
use crate::raft::host::RaftHandle;
use crate::raft::ring::Compacted;
use dray_model::selector::Selector;
use dray_model::spec::Labels;
use dray_proto::status::with_reason;
use dray_proto::v1 as wire;
use prost::Message;
use scheduler_core::hash::digest;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::{Change, State};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};
use wire::watch_response::Object;

/// Maximum number of responses queued for a slow watcher. Beyond this, changes are coalesced.
const WATCH_QUEUE_LEN: usize = 64;

/// A kind of API object, such as tasks or nodes, that users can watch for changes.
pub(super) trait WatchSource: Send + Sync + 'static {
    /// The ID type of the watched API objects, such as a task ID or node name.
    type Id: Ord + Clone + Send + Sync;

    /// Whether the watched API objects can change or be removed. If not, as with events, a watch doesn't
    /// track what it has sent.
    const MUTABLE: bool = true;

    /// Returns the IDs of all API objects of the watched kind, such as all tasks.
    fn all(&self, state: &State) -> Vec<Self::Id>;

    /// Returns the IDs of the watched objects whose API representation may be affected by `changes` to the
    /// cluster state.
    fn affected(&self, state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<Self::Id>;

    /// Waits until watched objects change for a reason outside the Raft-replicated state, such as a
    /// migration's transfer progress. Cancel safe.
    fn external_change(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Looks up a watched object, and returns its API message with the labels that label selectors match
    /// against.
    fn find<'a>(
        &self,
        state: &'a State,
        id: &Self::Id,
        reasons: &mut PendingReasons<'a>,
    ) -> Option<(Object, Labels)>;

    /// Returns the message that a watch sends for a deleted API object, which carries only its name.
    fn tombstone(&self, id: &Self::Id) -> Object;
}

impl From<Compacted> for Status {
    fn from(compacted: Compacted) -> Status {
        with_reason(Code::OutOfRange, "Compacted", compacted.to_string())
    }
}

impl Api {
    /// Starts a watch on one kind of API object, and returns its gRPC response stream.
    pub(super) async fn watch_objects<W: WatchSource>(
        &self,
        watched: W,
        request: wire::WatchRequest,
    ) -> RpcResult<ResponseStream<wire::WatchResponse>> {
        let selector = parse_field::<Selector>(&request.label_selector, "label_selector")?;
        self.cluster.read_barrier().await?;
        let (queue, responses) = mpsc::channel(WATCH_QUEUE_LEN);
        let resumed = request.after_index > 0;
        let watch = Watch {
            handle: self.cluster.handle().clone(),
            watched,
            selector,
            index: request.after_index,
            sent: BTreeMap::new(),
            resumed,
            queue,
        };
        tokio::spawn(watch.run());
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }
}

struct Watch<W: WatchSource> {
    handle: RaftHandle,
    watched: W,
    selector: Selector,
    /// Raft log index up to which all changes have been sent to the watching client.
    index: u64,
    /// Hash of the version of each API object that was last sent to the watching client, to avoid sending it
    /// twice.
    sent: BTreeMap<W::Id, u64>,
    /// Whether this watch continues an earlier, interrupted one, so that the client may have objects that
    /// this watch hasn't sent.
    resumed: bool,
    queue: mpsc::Sender<Result<wire::WatchResponse, Status>>,
}

/// A Raft log index, and the updates up to that index that the watching client lacks.
type UpdateBatch<Id> = (u64, Vec<ObjectUpdate<Id>>);

/// A watched API object's current state, or its removal.
struct ObjectUpdate<Id> {
    id: Id,
    object: Object,
    present: bool,
}

impl<W: WatchSource> Watch<W> {
    async fn run(mut self) {
        let mut applied = self.handle.subscribe_applied();
        if self.resumed {
            // This scheduler may lag behind the one that served the watch before.
            self.handle.wait_applied(self.index).await;
        } else if self.send_snapshot().await.is_err() {
            return;
        }
        loop {
            let started = Instant::now();
            let batch = self.collect();
            // Sleep for as long as the state lock was held, so that a watch doesn't starve others.
            tokio::time::sleep(started.elapsed()).await;
            let (index, updates) = match batch {
                Ok(batch) => batch,
                Err(compacted) => return drop(self.send(Err(compacted.into())).await),
            };
            if self.send_batch(index, updates).await.is_err() {
                return;
            }
            // Changes made while sending wake this immediately. A disconnected watcher ends the loop even if
            // nothing changes.
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                () = self.watched.external_change() => {}
                () = self.queue.closed() => return,
            }
        }
    }

    async fn send_snapshot(&mut self) -> Result<(), Disconnected> {
        let (index, all) = self.handle.view(|state| {
            let found = self.find(state, self.watched.all(state));
            (state.applied(), found.into_iter().filter(|found| found.present).collect::<Vec<_>>())
        });
        for found in all {
            self.mark_if_new(&found);
            self.send(Ok(response(0, found))).await?;
        }
        self.index = index;
        let synced = wire::WatchResponse { index, removed: false, object: Some(Object::Synced(true)) };
        self.send(Ok(synced)).await
    }

    fn collect(&mut self) -> Result<UpdateBatch<W::Id>, Compacted> {
        let (applied, found) = self.handle.view_with_ring(|state, ring| {
            let touched = self.watched.affected(state, &ring.after(self.index)?);
            Ok::<_, Compacted>((state.applied(), self.find(state, touched)))
        })?;
        Ok((applied, found.into_iter().filter(|found| self.mark_if_new(found)).collect()))
    }

    /// Builds the watch update for each API object in `ids`. An object that doesn't match the watch's label
    /// selector counts as removed.
    fn find(&self, state: &State, ids: impl IntoIterator<Item = W::Id>) -> Vec<ObjectUpdate<W::Id>> {
        let mut reasons = PendingReasons::new(state);
        let found = ids.into_iter().map(|id| match self.watched.find(state, &id, &mut reasons) {
            Some((object, labels)) => ObjectUpdate { id, object, present: self.selector.selects(&labels) },
            None => ObjectUpdate { object: self.watched.tombstone(&id), id, present: false },
        });
        found.collect()
    }

    /// Returns whether the watching client lacks this version of the API object, and marks the version as
    /// sent.
    fn mark_if_new(&mut self, found: &ObjectUpdate<W::Id>) -> bool {
        if !W::MUTABLE {
            return found.present;
        }
        if !found.present {
            return self.sent.remove(&found.id).is_some() || self.resumed;
        }
        let digest = digest_of(&found.object);
        self.sent.insert(found.id.clone(), digest) != Some(digest)
    }

    async fn send_batch(
        &mut self,
        applied: u64,
        mut updates: Vec<ObjectUpdate<W::Id>>,
    ) -> Result<(), Disconnected> {
        let last = updates.pop();
        for found in updates {
            self.send(Ok(response(self.index, found))).await?;
        }
        self.index = applied;
        match last {
            Some(last) => self.send(Ok(response(applied, last))).await,
            None => Ok(()),
        }
    }

    async fn send(&self, message: Result<wire::WatchResponse, Status>) -> Result<(), Disconnected> {
        self.queue.send(message).await.map_err(|_| Disconnected)
    }
}

/// The client of an API watch has disconnected.
struct Disconnected;

fn response<Id>(index: u64, found: ObjectUpdate<Id>) -> wire::WatchResponse {
    wire::WatchResponse { index, removed: !found.present, object: Some(found.object) }
}

fn digest_of(object: &Object) -> u64 {
    let response = wire::WatchResponse { index: 0, removed: false, object: Some(object.clone()) };
    digest(&response.encode_to_vec())
}
