//! Downloads an image's missing layers in parallel, each from the first origin (node or registry) that
//! delivers it intact.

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
/// Maximum number of a layer's chunks buffered between the download and the disk.
const WAITING_CHUNKS: usize = 16;
const MAKE_ROOM: &str = "free up disk space, for example with `clusterctl image prune`";

/// A node or registry from which layers can be downloaded.
pub(super) enum Origin {
    Node(Peer),
    Registry(Arc<Repository>),
}

/// Client for downloading blobs from another node's agent.
pub(super) struct Peer {
    address: String,
    client: NodeImagesClient<Channel>,
    /// Set when the peer is unreachable, so that the remaining layers skip it instead of timing out again.
    is_away: AtomicBool,
}

/// The download of one image to this node.
pub(super) struct Fetch<'f> {
    pub(super) machine: &'f Machine,
    /// Layer sources, in the order they are tried.
    pub(super) origins: &'f [Origin],
    pub(super) progress: &'f Progress,
    /// Whether to unpack the layers. A node that only stores a replica of the image skips unpacking to save
    /// disk space.
    pub(super) unpack: bool,
}

/// Why a layer could not be downloaded from an origin.
enum Miss {
    /// The origin lacks the layer, or the download failed.
    Unsent(anyhow::Error),
    /// The downloaded data does not match the layer's digest or size.
    Wrong(ArrivalError),
    /// The problem is with this node or the layer itself, so trying another origin would not help.
    Final(anyhow::Error),
}

impl Fetch<'_> {
    /// Downloads the missing layers and stores the image under `reference`.
    pub(super) async fn run(&self, reference: &Reference, image: &Image, documents: Documents) -> Result<()> {
        let arrival = Arc::new(self.machine.blocking(|machine| Ok(machine.images.arrival()?)).await?);
        let mut missing: Vec<&Layer> =
            image.layers.iter().filter(|layer| !arrival.has(&layer.blob)).collect();
        // Start the largest layer first, because it determines the total download time.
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
        ensure!(blob_bytes <= most, "image size exceeds the limit of {most} bytes (`limits.image`)");
        let root = self.machine.images.root();
        let reserve = &self.machine.bounds.reserve;
        let free = reserve.free_bytes().with_context(|| format!("failed to get the free space of {}", root.display()))?;
        // Image metadata doesn't record a layer's unpacked size. Use the blob size as a lower bound.
        let (needed, free) =
            (blob_bytes.saturating_mul(1 + u64::from(self.unpack)), free.saturating_sub(reserve.bytes));
        ensure!(
            needed <= free,
            "not enough disk space: the image needs at least {} MiB, but {} has only {} MiB free beyond the reserve; {MAKE_ROOM}",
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
        let mut failure = anyhow!("no node or registry has layer {}", layer.blob.digest);
        for origin in self.origins {
            let what = format!("layer {} from {}", layer.blob.digest.short(), origin.name());
            let mut attempt = self.attempt(arrival, layer, origin).await;
            if let Err(Miss::Wrong(error)) = &attempt {
                self.progress.note(format!("{what}: {error}; discarding it and retrying once"));
                attempt = self.attempt(arrival, layer, origin).await;
            }
            failure = match attempt {
                Ok(()) => return Ok(()),
                Err(Miss::Final(error)) => return Err(error.context(what)),
                Err(Miss::Unsent(error)) => error.context(format!("layer {}", layer.blob.digest.short())),
                Err(Miss::Wrong(error)) => {
                    anyhow!(
                        "{what} failed verification twice: {error}; the layer is corrupt or was tampered with, so push it there again"
                    )
                }
            };
        }
        Err(failure)
    }

    /// Streams a layer from `origin` to a blocking thread that stores it. On cancellation, the thread sees a
    /// truncated layer and deletes what it has written.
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
                // The storing thread has failed and will return the error.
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

/// The error status that another agent returned for a blob request.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
pub(super) struct PeerError(pub(super) Status);

impl Peer {
    pub(super) fn new(machine: &Machine, address: &str) -> Result<Peer> {
        let client = NodeImagesClient::new(machine.credentials.channel_to(address, Whom::AnyNode)?);
        Ok(Peer { address: address.into(), client, is_away: AtomicBool::new(false) })
    }

    pub(super) async fn open(&self, digest: &Digest) -> Result<BoxStream<'static, Result<Bytes>>> {
        ensure!(!self.is_away.load(Ordering::Relaxed), "node is unreachable");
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
