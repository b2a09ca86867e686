//! API watches, as in Kubernetes. A watch sends all current objects and then changes, each with the
//! object's state at send time. Any scheduler can serve a watch, because all apply the same Raft
//! log.
//!
//! A response's `index` is the log index up to which all changes have been sent. Only the last
//! response of a batch carries the new index, so a watch that is interrupted mid-batch repeats the
//! batch when it resumes.
//!
//! A slow watcher costs a short queue and one hash per object. The changes that it falls behind on
//! are coalesced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dray_proto::status::Reason;
use dray_proto::v1::WatchEventType;
use dray_scheduler_core::State;
use dray_scheduler_core::hash::digest;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::Api;
use super::kind::{Kind, RECHECK_INTERVAL, Selection, View};
use super::stream::{ResponseStream, Sender, produce};
use crate::cluster::{RpcResult, STALENESS_MAX};
use crate::raft::ring::Compacted;

/// Number of objects that are rendered from one snapshot. No snapshot is kept while waiting for the
/// client. A judgment: larger chunks take fewer turns, but keep other calls waiting for longer.
const CHUNK_LEN: usize = 256;
/// A chunk of large objects ends earlier, at this size. This bounds memory, not the size of a
/// response, which has only one object. The same as a tenant's page (`TENANT_PAGE_BYTES_MAX`),
/// since a client can leave either unread.
const CHUNK_BYTES: usize = 128 << 10;
/// Stands for the hash of an object that the client of a resumed watch got from an earlier one.
const UNKNOWN_HASH: u64 = 0;

impl From<Compacted> for Status {
    fn from(compacted: Compacted) -> Status {
        Reason::Compacted.status(compacted.to_string())
    }
}

impl Api {
    /// Starts a watch after a log index, or with all objects if that is zero. `make_response`
    /// builds a response from its event type, object and index.
    pub(super) async fn watch<K: Kind, M: Send + 'static>(
        &self,
        selection: Selection<K>,
        after_index: u64,
        make_response: fn(WatchEventType, Option<K>, u64) -> M,
    ) -> RpcResult<ResponseStream<M>> {
        let state = self.snapshot().await?;
        if after_index > state.applied() {
            let message = format!(
                "index {after_index} is ahead of the cluster's log; list again and watch from the \
                 returned index"
            );
            return Err(Reason::Compacted.status(message));
        }

        let api = self.clone();
        Ok(produce(move |out| {
            let watch = Watch {
                api,
                selection,
                index: after_index,
                is_catching_up: after_index > 0,
                sent: BTreeMap::new(),
                volatile: BTreeSet::new(),
                make_response,
                out,
            };
            watch.run()
        }))
    }
}

struct Watch<K: Kind, M> {
    api: Api,
    selection: Selection<K>,
    /// The log index up to which all changes have been sent.
    index: u64,
    /// Whether this is the first batch of a resumed watch, whose client may have any object.
    is_catching_up: bool,
    /// The objects that the client has, each with its hash as it was last sent.
    sent: BTreeMap<K::Id, u64>,
    /// The objects that can change without a log entry that affects them.
    volatile: BTreeSet<K::Id>,
    make_response: fn(WatchEventType, Option<K>, u64) -> M,
    out: Sender<M>,
}

impl<K: Kind, M> Watch<K, M> {
    /// Sends the initial objects, and then one batch of changes after another, until the client
    /// disconnects or the watch fails.
    async fn run(mut self) -> Result<(), Status> {
        let raft = self.api.cluster.handle().clone();
        let mut applied = raft.subscribe_applied();
        let mut status = raft.subscribe_status();
        // The loop below checks for a lost leader after each wait. A loss before this subscription
        // wouldn't end the wait, so mark the status as changed to make the first wait end at once.
        status.mark_changed();

        if self.is_catching_up {
            self.assume_client_has_all();
        } else {
            self.send_all().await?;
        }

        let mut recheck_at = Instant::now();
        loop {
            let (mut ids, index) = self.affected_since_last_batch()?;

            // Volatile objects can change without a log entry, so they are rendered again
            // periodically. Those rechecks take at most a tenth of the time.
            let is_recheck = Instant::now() >= recheck_at;
            if is_recheck {
                ids.extend(self.volatile.iter().cloned());
            }

            let render_time = self.send_batch(ids.into_iter().collect(), index).await?;
            self.is_catching_up = false;
            if is_recheck {
                recheck_at = Instant::now() + RECHECK_INTERVAL.max(10 * render_time);
            }

            // Rest for as long as rendering took, so that one watch uses at most half of a CPU.
            sleep(render_time).await;

            // Wait for a new log entry, a sign that the leader may be lost, or the next recheck.
            // Cancel safe: all arms only wait. The senders live as long as `raft`.
            tokio::select! {
                _ = applied.changed() => {}
                _ = status.changed() => {}
                () = self.api.cluster.clone().until_stale(STALENESS_MAX) => {}
                () = sleep_until(recheck_at), if !self.volatile.is_empty() => {}
            }

            // End the watch if this scheduler is cut off, or the client would miss changes unaware.
            self.api.fail_if_cut_off().await?;
        }
    }

    /// Returns the objects that the log entries after `self.index` affect, and the index of the
    /// last of those entries. Fails if the ring of recent changes no longer reaches back that far.
    fn affected_since_last_batch(&self) -> Result<(BTreeSet<K::Id>, u64), Compacted> {
        let (state, changes) = self.api.cluster.handle().view_with_ring(|state, ring| {
            ring.after(self.index)
                .map(|changes| (state.clone(), changes.into_iter().cloned().collect::<Vec<_>>()))
        })?;

        let ids = K::affected(&state, &changes.iter().collect());
        Ok((ids, state.applied()))
    }

    /// Starts a resumed watch: notes that its client may have any selected object, and which of
    /// them may have changed without a log entry since it was interrupted.
    fn assume_client_has_all(&mut self) {
        let raft = self.api.cluster.handle();
        let (state, since_ms) =
            raft.view_with_ring(|state, ring| (state.clone(), ring.clock_ms_at(self.index)));

        for (id, record) in self.selection.records(&state, None) {
            self.sent.insert(id.clone(), UNKNOWN_HASH);
            if K::is_volatile(&state, record, since_ms) {
                self.volatile.insert(id.clone());
            }
        }
    }

    /// Starts a new watch: sends all selected objects, and then `Synced`.
    async fn send_all(&mut self) -> Result<(), Status> {
        let state = self.api.cluster.handle().view(State::clone);
        let ids = self.selection.records(&state, None).map(|(id, _)| id.clone()).collect();
        let index = state.applied();
        drop(state);

        // These responses carry index zero, so a client that is interrupted before `Synced` starts
        // over.
        self.send_batch(ids, 0).await?;
        self.index = index;

        self.out.send((self.make_response)(WatchEventType::Synced, None, index)).await
    }

    /// Sends those of the objects `ids` that have changed for the client, and advances the watch to
    /// `index`. Returns how long rendering took.
    async fn send_batch(&mut self, ids: Vec<K::Id>, index: u64) -> Result<Duration, Status> {
        // Only the batch's last response may carry `index`. Each update is therefore held back
        // until another one shows that it isn't the last.
        let mut held_back = None;
        let mut render_time = Duration::ZERO;
        let mut remaining_ids = ids.iter();
        while remaining_ids.len() > 0 {
            // Rendering counts against the caller's share of this scheduler's time.
            let turn = self.api.wait_for_turn().await;
            let started = Instant::now();
            let updates = self
                .render_updates(&self.api.stale_snapshot(), remaining_ids.by_ref().take(CHUNK_LEN));
            render_time += started.elapsed();
            drop(turn);

            for update in updates {
                if let Some((event, object)) = held_back.replace(update) {
                    self.out.send((self.make_response)(event, Some(object), self.index)).await?;
                }
            }
        }

        self.index = index;
        if let Some((event, object)) = held_back {
            self.out.send((self.make_response)(event, Some(object), index)).await?;
        }

        Ok(render_time)
    }

    /// Returns the objects that differ from what the client has, and marks them as sent. An object
    /// that isn't selected counts as deleted.
    ///
    /// Stops after `CHUNK_BYTES`, and leaves the rest of `ids` unconsumed.
    fn render_updates<'a>(
        &mut self,
        state: &State,
        mut ids: impl Iterator<Item = &'a K::Id>,
    ) -> Vec<(WatchEventType, K)> {
        let mut view = View::new(&self.api, state);
        let mut updates = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES
            && let Some(id) = ids.next()
        {
            let record =
                K::table(state).get(id).filter(|record| self.selection.selects(state, id, record));
            // An append-only kind's objects never change, so nothing is remembered about them.
            // Events, the only such kind, have about 1 KiB at most, so `CHUNK_LEN` bounds a chunk.
            if K::IS_APPEND_ONLY {
                if let Some(record) = record {
                    updates.push((WatchEventType::Put, view.render(id, record)));
                }
                continue;
            }

            self.volatile.remove(id);
            let Some(record) = record else {
                let was_sent = self.sent.remove(id).is_some();
                // In the first batch of a resumed watch, the client may have the object from its
                // earlier watch. So send the deletion if an object of this name could be selected.
                if was_sent || (self.is_catching_up && self.selection.admits_name(state, id)) {
                    updates.push((WatchEventType::Deleted, K::named(K::name_of(id))));
                }
                continue;
            };
            if K::is_volatile(state, record, view.now_ms) {
                self.volatile.insert(id.clone());
            }

            let object: K = view.render(id, record);
            let encoded = object.encode_to_vec();
            bytes += encoded.len();

            let hash = digest(&encoded);
            let previous_hash = self.sent.insert(id.clone(), hash);
            if previous_hash != Some(hash) {
                updates.push((WatchEventType::Put, object));
            }
        }

        updates
    }
}
