//! Fetches the layers of an image that this node lacks: several at a time, each from the first origin that sends it whole.

use super::progress::Progress;
use super::registry::advise;
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use container_image::{Arrival, ArrivalError, Blob, Digest, Documents, Image, Layer, Reference};
use container_registry::Repository;
use dray_proto::connect::Whom;
use dray_proto::v1::DigestRequest;
use dray_proto::v1::node_images_client::NodeImagesClient;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::cmp::Reverse;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Status};

const LAYERS_AT_ONCE: usize = 4;
/// How many chunks of a layer may wait for the disk.
const WAITING_CHUNKS: usize = 16;
const MAKE_ROOM: &str = "make room there, for instance with `clusterctl image prune`";

/// A place that may have layers.
pub(super) enum Origin {
    Node(Peer),
    Registry(Arc<Repository>),
}

/// Another node's agent.
pub(super) struct Peer {
    address: String,
    client: NodeImagesClient<Channel>,
    /// The agent couldn't be reached. The other layers don't wait for it again.
    is_away: AtomicBool,
}

/// One image on its way to this node.
pub(super) struct Fetch<'f> {
    pub(super) machine: &'f Machine,
    /// In the order in which they are asked.
    pub(super) origins: &'f [Origin],
    pub(super) progress: &'f Progress,
    /// Whether layers are unpacked. A node that only keeps a copy of the image saves that room.
    pub(super) unpack: bool,
}

/// Why an origin hasn't brought a layer.
enum Miss {
    /// The origin lacks the layer, or has failed.
    Unsent(anyhow::Error),
    /// The origin has sent something else.
    Wrong(ArrivalError),
    /// The fault is with this node or with the layer, so no other origin would help.
    Final(anyhow::Error),
}

impl Fetch<'_> {
    /// Fetches the layers, and gives the image its name in the store.
    pub(super) async fn run(&self, reference: &Reference, image: &Image, documents: Documents) -> Result<()> {
        let arrival = Arc::new(self.machine.blocking(|machine| Ok(machine.images.arrival()?)).await?);
        let mut missing: Vec<&Layer> =
            image.layers.iter().filter(|layer| !arrival.has(&layer.blob)).collect();
        // The largest layer decides how long all take, so it begins first.
        missing.sort_by_key(|layer| (Reverse(layer.blob.size), &layer.blob.digest));
        missing.dedup();
        let bytes = missing.iter().fold(0, |sum: u64, layer| sum.saturating_add(layer.blob.size));
        self.check_room(bytes)?;
        self.progress.expect(bytes);
        let fetches: Vec<_> = missing.into_iter().map(|layer| self.layer(&arrival, layer)).collect();
        stream::iter(fetches)
            .buffer_unordered(LAYERS_AT_ONCE)
            .try_collect::<()>()
            .await
            .map_err(explain_full_disk)?;
        let (reference, image, unpack) = (reference.clone(), image.clone(), self.unpack);
        let finish = move |machine: &Machine| {
            arrival.add_documents(&documents)?;
            if unpack {
                machine.images.unpack(&image, &machine.bounds.image)?;
            }
            Ok(arrival.finish(&reference, &image)?)
        };
        self.machine.blocking(finish).await.map_err(explain_full_disk)
    }

    fn check_room(&self, blob_bytes: u64) -> Result<()> {
        let most = self.machine.bounds.image.max_bytes;
        ensure!(blob_bytes <= most, "the image has more than the limit of {most} bytes (`limits.image`)");
        let root = self.machine.images.root();
        let reserve = &self.machine.bounds.reserve;
        let free = reserve.free_bytes().with_context(|| format!("look at the disk of {}", root.display()))?;
        // No document says how large a layer is when it is unpacked. It is hardly smaller than its blob.
        let (needed, free) =
            (blob_bytes.saturating_mul(1 + u64::from(self.unpack)), free.saturating_sub(reserve.bytes));
        ensure!(
            needed <= free,
            "the image needs at least {} MiB, and the disk of {} has {} MiB free beyond its reserve: {MAKE_ROOM}",
            needed.div_ceil(1 << 20),
            root.display(),
            free >> 20
        );
        Ok(())
    }

    async fn layer(&self, arrival: &Arc<Arrival>, layer: &Layer) -> Result<()> {
        let (store, blob) = (arrival.clone(), layer.blob.clone());
        let Some(_claim) = self.machine.blocking(move |_| Ok(store.claim(&blob)?)).await? else {
            self.progress.count(&layer.blob.digest, layer.blob.size);
            return Ok(());
        };
        let mut failure = anyhow!("nobody has layer {}", layer.blob.digest);
        for origin in self.origins {
            let what = format!("layer {} from {}", layer.blob.digest.short(), origin.name());
            let mut attempt = self.attempt(arrival, layer, origin).await;
            if let Err(Miss::Wrong(error)) = &attempt {
                self.progress.note(format!("{what}: {error}; it is deleted and fetched once more"));
                attempt = self.attempt(arrival, layer, origin).await;
            }
            failure = match attempt {
                Ok(()) => return Ok(()),
                Err(Miss::Final(error)) => return Err(error.context(what)),
                Err(Miss::Unsent(error)) => error.context(format!("layer {}", layer.blob.digest.short())),
                Err(Miss::Wrong(error)) => {
                    anyhow!(
                        "{what} was wrong twice: {error}; it is damaged or forged, so push it there again"
                    )
                }
            };
        }
        Err(failure)
    }

    /// Passes a layer from an origin to a thread that stores it. If this is cancelled, the thread finds the layer too short,
    /// and removes what it has written.
    async fn attempt(&self, arrival: &Arc<Arrival>, layer: &Layer, origin: &Origin) -> Result<(), Miss> {
        let chunks = origin.open(&layer.blob).await.map_err(Miss::Unsent)?;
        self.progress.count(&layer.blob.digest, 0);
        let (to_disk, mut arrived) = mpsc::channel(WAITING_CHUNKS);
        let (arrival, wanted, unpack) = (arrival.clone(), layer.clone(), self.unpack);
        let limits = self.machine.bounds.image;
        let storing = tokio::task::spawn_blocking(move || {
            let chunks = std::iter::from_fn(move || arrived.blocking_recv());
            if unpack {
                arrival.add_layer(&wanted, &limits, chunks)
            } else {
                arrival.add_blob(&wanted.blob, chunks)
            }
        });
        let passed = self.pass(&layer.blob.digest, chunks, to_disk).await;
        let stored = storing.await.map_err(|panic| Miss::Final(panic.into()))?;
        passed.map_err(Miss::Unsent)?;
        stored.map_err(|error| match error {
            ArrivalError::Mismatch { .. } => Miss::Wrong(error),
            ArrivalError::Write(_) | ArrivalError::Unpack(_) => Miss::Final(error.into()),
        })
    }

    async fn pass(
        &self,
        blob: &Digest,
        mut chunks: BoxStream<'_, Result<Bytes>>,
        to_disk: mpsc::Sender<Bytes>,
    ) -> Result<()> {
        let mut bytes = 0;
        while let Some(chunk) = chunks.try_next().await? {
            bytes += chunk.len() as u64;
            if to_disk.send(chunk).await.is_err() {
                // The thread has given up, and returns the reason.
                break;
            }
            self.progress.count(blob, bytes);
        }
        Ok(())
    }
}

impl Origin {
    fn name(&self) -> &str {
        match self {
            Origin::Node(peer) => &peer.address,
            Origin::Registry(repository) => repository.host(),
        }
    }

    async fn open<'o>(&'o self, blob: &'o Blob) -> Result<BoxStream<'o, Result<Bytes>>> {
        match self {
            Origin::Node(peer) => peer.open(&blob.digest).await,
            Origin::Registry(repository) => {
                Ok(repository.blob(blob).map_err(|error| advise(repository.host(), error)).boxed())
            }
        }
    }
}

/// What another agent has answered instead of a blob.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
pub(super) struct PeerError(pub(super) Status);

impl Peer {
    pub(super) fn new(machine: &Machine, address: &str) -> Result<Peer> {
        let client = NodeImagesClient::new(machine.credentials.channel_to(address, Whom::AnyNode)?);
        Ok(Peer { address: address.into(), client, is_away: AtomicBool::new(false) })
    }

    pub(super) async fn open(&self, digest: &Digest) -> Result<BoxStream<'static, Result<Bytes>>> {
        ensure!(!self.is_away.load(Ordering::Relaxed), "the node can't be reached");
        let answer = self.client.clone().fetch_blob(DigestRequest { digest: digest.to_string() }).await;
        self.is_away.store(
            answer.as_ref().is_err_and(|status| status.code() == Code::Unavailable),
            Ordering::Relaxed,
        );
        Ok(answer.map_err(PeerError)?.into_inner().map(|chunk| Ok(chunk.map_err(PeerError)?.data)).boxed())
    }
}

fn explain_full_disk(error: anyhow::Error) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_full =
        causes.any(|cause| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
    if is_full { anyhow!("the node's disk is full: {MAKE_ROOM} ({error:#})") } else { error }
}
