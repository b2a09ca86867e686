//! Watches: everything first, then changes, each object as it is when it is
//! sent. Works on any scheduler, because every one applies the same log.
//!
//! A response's `index` says up to where everything has been sent, so only
//! the last response of a round carries the new index: a watch that breaks
//! off in the middle of a round repeats it.
//!
//! What is special to a kind of objects stands in the file of that kind, which implements [`Watched`].

use super::Api;
use super::error::parsed;
use super::stream::Boxed;
use crate::raft::host::Handle;
use crate::raft::ring::Compacted;
use dray_model::selector::Selector;
use dray_model::spec::Labels;
use dray_proto::status::with_reason;
use dray_proto::v1 as wire;
use prost::Message;
use scheduler_core::hash::digest;
use scheduler_core::place::waiting::Reasons;
use scheduler_core::{Change, State};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};
use wire::watch_response::Object;

/// Responses that may wait for a slow watcher; then it gets fewer, later ones.
const QUEUE: usize = 64;

/// A kind of objects that users can watch.
pub(super) trait Watched: Send + Sync + 'static {
    /// What tells two objects of this kind apart.
    type Id: Ord + Clone + Send + Sync;

    /// Whether an object can change or be removed. Of a kind that never does, a watch needs to remember nothing.
    const CHANGES: bool = true;

    /// All objects.
    fn all(&self, state: &State) -> Vec<Self::Id>;

    /// The objects that look different after these changes of the state, or may.
    fn touched(&self, state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<Self::Id>;

    /// Waits until objects look different although the state hasn't changed. Nothing is lost by cancelling it.
    fn stirred(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// An object as users see it, with the labels by which it is selected.
    fn find<'a>(
        &self,
        state: &'a State,
        id: &Self::Id,
        reasons: &mut Reasons<'a>,
    ) -> Option<(Object, Labels)>;

    /// What users are sent of an object that is gone: its name.
    fn absent(&self, id: &Self::Id) -> Object;
}

impl From<Compacted> for Status {
    fn from(compacted: Compacted) -> Status {
        with_reason(Code::OutOfRange, "Compacted", compacted.to_string())
    }
}

impl Api {
    /// Begins a watch.
    pub(super) async fn watch_objects<W: Watched>(
        &self,
        watched: W,
        request: wire::WatchRequest,
    ) -> Result<Response<Boxed<wire::WatchResponse>>, Status> {
        let selector = parsed::<Selector>(&request.label_selector, "label_selector")?;
        self.cluster.settle().await?;
        let (queue, responses) = mpsc::channel(QUEUE);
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

struct Watch<W: Watched> {
    handle: Handle,
    watched: W,
    selector: Selector,
    /// Everything up to here has been sent.
    index: u64,
    /// What the watcher has of each object, by its digest.
    sent: BTreeMap<W::Id, u64>,
    /// Whether the watcher may have objects that `sent` doesn't know of.
    resumed: bool,
    queue: mpsc::Sender<Result<wire::WatchResponse, Status>>,
}

/// What a watcher has to be told, and up to which index that goes.
struct Round<Id> {
    applied: u64,
    news: Vec<Found<Id>>,
}

/// One object, or its absence.
struct Found<Id> {
    id: Id,
    object: Object,
    present: bool,
}

impl<W: Watched> Watch<W> {
    async fn run(mut self) {
        let mut applied = self.handle.subscribe_applied();
        if self.resumed {
            // This scheduler may be behind the one that the watch was on before.
            self.handle.wait_applied(self.index).await;
        } else if self.send_everything().await.is_err() {
            return;
        }
        loop {
            let began = Instant::now();
            let round = self.collect();
            // The state was locked for so long; leave it alone for as long.
            tokio::time::sleep(began.elapsed()).await;
            let ended = round.is_err();
            if self.send_round(round).await.is_err() || ended {
                return;
            }
            // Changes while sending are seen at once; a watcher that is gone
            // ends this although nothing changes.
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                () = self.watched.stirred() => {}
                () = self.queue.closed() => return,
            }
        }
    }

    async fn send_everything(&mut self) -> Result<(), Gone> {
        let (index, all) = self.handle.view(|state| {
            let found = self.find(state, self.watched.all(state));
            (state.applied(), found.into_iter().filter(|found| found.present).collect::<Vec<_>>())
        });
        for found in all {
            self.is_news(&found);
            self.send(Ok(response(0, found))).await?;
        }
        self.index = index;
        let synced = wire::WatchResponse { index, removed: false, object: Some(Object::Synced(true)) };
        self.send(Ok(synced)).await
    }

    fn collect(&mut self) -> Result<Round<W::Id>, Status> {
        let (applied, found) = self.handle.view_with_ring(|state, ring| {
            let touched = self.watched.touched(state, &ring.after(self.index)?);
            Ok::<_, Compacted>((state.applied(), self.find(state, touched)))
        })?;
        Ok(Round { applied, news: found.into_iter().filter(|found| self.is_news(found)).collect() })
    }

    /// Objects as the state has them. One that the selector doesn't select is absent for this watcher.
    fn find(&self, state: &State, ids: impl IntoIterator<Item = W::Id>) -> Vec<Found<W::Id>> {
        let mut reasons = Reasons::new(state);
        let found = ids.into_iter().map(|id| match self.watched.find(state, &id, &mut reasons) {
            Some((object, labels)) => Found { id, object, present: self.selector.selects(&labels) },
            None => Found { object: self.watched.absent(&id), id, present: false },
        });
        found.collect()
    }

    /// Whether the watcher doesn't know it yet.
    fn is_news(&mut self, found: &Found<W::Id>) -> bool {
        if !W::CHANGES {
            return found.present;
        }
        if !found.present {
            return self.sent.remove(&found.id).is_some() || self.resumed;
        }
        let digest = digest_of(&found.object);
        self.sent.insert(found.id.clone(), digest) != Some(digest)
    }

    async fn send_round(&mut self, round: Result<Round<W::Id>, Status>) -> Result<(), Gone> {
        let Round { applied, mut news } = match round {
            Ok(round) => round,
            Err(status) => return self.send(Err(status)).await,
        };
        let last = news.pop();
        for found in news {
            let response = response(self.index, found);
            self.send(Ok(response)).await?;
        }
        self.index = applied;
        match last {
            Some(last) => self.send(Ok(response(applied, last))).await,
            None => Ok(()),
        }
    }

    async fn send(&self, message: Result<wire::WatchResponse, Status>) -> Result<(), Gone> {
        self.queue.send(message).await.map_err(|_| Gone)
    }
}

/// Nobody watches any more.
struct Gone;

fn response<Id>(index: u64, found: Found<Id>) -> wire::WatchResponse {
    wire::WatchResponse { index, removed: !found.present, object: Some(found.object) }
}

fn digest_of(object: &Object) -> u64 {
    let response = wire::WatchResponse { index: 0, removed: false, object: Some(object.clone()) };
    digest(&response.encode_to_vec())
}
