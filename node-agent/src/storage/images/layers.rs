//! Downloads an image's missing layers in parallel, each from the first origin (node or registry)
//! that delivers it intact.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use dray_image::{
    Blob, Digest, Image, ImageDocuments, ImageIngest, ImageReference, IngestError, Layer,
};
use dray_linux::error::OsContext as _;
use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::DigestRequest;
use dray_proto::internal::node_image_service_client::NodeImageServiceClient;
use dray_registry::Repository;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tonic::Code;
use tonic::transport::Channel;

use super::progress::ProgressTracker;
use super::registry::with_host_and_hint;
use crate::machine::{Machine, blocking};
use crate::rpc::remote_error;

/// A judgment, near Docker's default of 3: it hides a registry's latency, and more would only share
/// the same link and disk.
const MAX_PARALLEL_LAYERS: usize = 4;
/// Maximum number of a layer's chunks buffered between the download and the disk. Enough to overlap
/// the two, and more would only take memory.
const MAX_BUFFERED_CHUNKS: usize = 16;
const FREE_SPACE_HINT: &str = "free up disk space, for example with `clusterctl image prune`";

/// A node or registry from which layers can be downloaded.
pub(super) enum LayerOrigin {
    Node(Peer),
    Registry(Arc<Repository>),
}

/// Client for downloading blobs from another node's agent.
pub(super) struct Peer {
    address: String,
    client: NodeImageServiceClient<Channel>,
    /// Set when the peer is unreachable, so that the remaining layers skip it instead of timing out
    /// again.
    is_unreachable: AtomicBool,
}

/// The download of one container image to this node.
pub(super) struct ImageFetch<'f> {
    pub(super) machine: &'f Machine,
    /// Layer sources, in the order they are tried.
    pub(super) origins: &'f [LayerOrigin],
    pub(super) progress: &'f ProgressTracker,
    /// Whether to unpack the container image's layers. A node that only stores a spare copy of the
    /// image skips unpacking to save disk space.
    pub(super) unpack: bool,
}

/// Why a container image layer could not be downloaded from an origin (another node or a registry).
enum LayerError {
    /// The node or registry lacks the layer, or the download failed.
    Unavailable(anyhow::Error),
    /// The downloaded data does not match the layer's digest or size.
    Corrupt(IngestError),
    /// The problem is with this node or the image layer itself, so downloading from another node or
    /// registry would not help.
    Fatal(anyhow::Error),
}

impl ImageFetch<'_> {
    /// Downloads the missing layers and stores the image under `reference`.
    pub(super) async fn run(
        &self,
        reference: &ImageReference,
        image: &Image,
        documents: ImageDocuments,
    ) -> Result<()> {
        let ingest =
            Arc::new(self.machine.blocking(|machine| Ok(machine.images.start_ingest()?)).await?);
        let mut missing: Vec<&Layer> =
            image.layers.iter().filter(|layer| !ingest.has(&layer.blob)).collect();

        // Start the largest layer first, because it determines the total download time.
        missing.sort_by_key(|layer| (Reverse(layer.blob.size), &layer.blob.digest));
        // An image may list a layer more than once.
        missing.dedup();
        let bytes = missing.iter().fold(0, |sum: u64, layer| sum.saturating_add(layer.blob.size));
        self.check_free_space(bytes)?;
        self.progress.reset(bytes);

        let fetches: Vec<_> =
            missing.into_iter().map(|layer| self.fetch_layer(&ingest, layer)).collect();
        let fetched = stream::iter(fetches).buffer_unordered(MAX_PARALLEL_LAYERS);
        fetched.try_collect::<()>().await.map_err(explain_full_disk)?;

        let reference = reference.clone();
        let image = image.clone();
        let unpack = self.unpack;
        let finish = move |machine: &Machine| {
            ingest.add_documents(&documents)?;
            // The downloaded layers are already unpacked. This unpacks any that the store had only
            // as blobs, and checks the size of all layers together.
            if unpack {
                machine.images.unpack(&image, &machine.limits.image)?;
            }
            Ok(ingest.finish(&reference, &image)?)
        };

        self.machine.blocking(finish).await.map_err(explain_full_disk)
    }

    /// Fails if downloading `blob_bytes` would exceed the size limit for images, or use up disk
    /// space that is reserved.
    fn check_free_space(&self, blob_bytes: u64) -> Result<()> {
        let max_bytes = self.machine.limits.image.max_bytes;
        ensure!(
            blob_bytes <= max_bytes,
            "image size exceeds the limit of {max_bytes} bytes (`limits.image`)"
        );

        let root = self.machine.images.root();
        let reserve = &self.machine.limits.reserve;
        let free = reserve.free_bytes().path_context("get the free space of", root)?;

        // Unpacking needs space in addition to the blobs. Image metadata doesn't record a layer's
        // unpacked size, so use the blob size as a lower bound.
        let needed = if self.unpack { blob_bytes.saturating_mul(2) } else { blob_bytes };
        let free = free.saturating_sub(reserve.bytes);
        ensure!(
            needed <= free,
            "not enough disk space: the image needs at least {} MiB, but {} has only {} MiB free \
             beyond the reserve; {FREE_SPACE_HINT}",
            needed.div_ceil(1 << 20),
            root.display(),
            free >> 20
        );

        Ok(())
    }

    /// Downloads one layer, trying the origins in order. If all of them fail, returns the last
    /// one's error.
    async fn fetch_layer(&self, ingest: &Arc<ImageIngest>, layer: &Layer) -> Result<()> {
        let store = ingest.clone();
        let blob = layer.blob.clone();
        // This waits for any other download of the same layer, and gives `None` if the store has
        // the layer by then.
        let Some(_claim) = blocking(move || Ok(store.claim(&blob)?)).await? else {
            self.progress.set_transferred(&layer.blob.digest, layer.blob.size);
            return Ok(());
        };

        let mut last_failure = anyhow!("no node or registry has layer {}", layer.blob.digest);
        for origin in self.origins {
            let what = format!("layer {} from {}", layer.blob.digest.short(), origin.name());
            let mut attempt = self.fetch_from(ingest, layer, origin).await;
            if let Err(LayerError::Corrupt(error)) = &attempt {
                self.progress.note(format!("{what}: {error}; discarding it and retrying once"));
                attempt = self.fetch_from(ingest, layer, origin).await;
            }

            match attempt {
                Ok(()) => return Ok(()),
                Err(LayerError::Fatal(error)) => return Err(error.context(what)),
                Err(LayerError::Unavailable(error)) => {
                    last_failure = error.context(format!("layer {}", layer.blob.digest.short()));
                }
                Err(LayerError::Corrupt(error)) => {
                    last_failure = anyhow!(
                        "{what} failed verification twice: {error}; the layer is corrupt or was \
                         tampered with, so push it there again"
                    );
                }
            }
        }

        Err(last_failure)
    }

    /// Streams a layer from `origin` to a blocking thread that stores it. On cancellation, the
    /// thread sees a truncated layer and deletes what it has written.
    async fn fetch_from(
        &self,
        ingest: &Arc<ImageIngest>,
        layer: &Layer,
        origin: &LayerOrigin,
    ) -> Result<(), LayerError> {
        let chunks = origin.open(&layer.blob).await.map_err(LayerError::Unavailable)?;
        self.progress.set_transferred(&layer.blob.digest, 0);
        let (to_disk, mut from_network) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let ingest = ingest.clone();
        let wanted = layer.clone();
        let unpack = self.unpack;
        let limits = self.machine.limits.image;

        let storing = tokio::task::spawn_blocking(move || {
            let chunks = std::iter::from_fn(move || from_network.blocking_recv());
            if unpack {
                ingest.add_layer(&wanted, &limits, chunks)
            } else {
                ingest.add_blob(&wanted.blob, chunks)
            }
        });

        let downloaded = self.forward_chunks(&layer.blob.digest, chunks, to_disk).await;
        let stored = storing.await.map_err(|panic| LayerError::Fatal(panic.into()))?;
        // A broken download also fails to be stored, so its error is checked first.
        downloaded.map_err(LayerError::Unavailable)?;
        stored.map_err(|error| match error {
            IngestError::Mismatch { .. } => LayerError::Corrupt(error),
            IngestError::Write(_) | IngestError::Unpack(_) => LayerError::Fatal(error.into()),
        })
    }

    async fn forward_chunks(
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
            self.progress.set_transferred(blob, bytes);
        }
        Ok(())
    }
}

impl LayerOrigin {
    fn name(&self) -> &str {
        match self {
            LayerOrigin::Node(peer) => &peer.address,
            LayerOrigin::Registry(repository) => repository.host(),
        }
    }

    async fn open<'o>(&'o self, blob: &'o Blob) -> Result<BoxStream<'o, Result<Bytes>>> {
        match self {
            LayerOrigin::Node(peer) => peer.open(&blob.digest).await,
            LayerOrigin::Registry(repository) => Ok(repository
                .blob(blob)
                .map_err(|error| with_host_and_hint(repository.host(), error))
                .boxed()),
        }
    }
}

impl Peer {
    pub(super) fn new(machine: &Machine, address: &str) -> Result<Peer> {
        let client = NodeImageServiceClient::new(
            machine.credentials.channel_to(address, ExpectedPeer::AnyNode)?,
        );
        Ok(Peer { address: address.into(), client, is_unreachable: AtomicBool::new(false) })
    }

    pub(super) async fn open(&self, digest: &Digest) -> Result<BoxStream<'static, Result<Bytes>>> {
        ensure!(
            !self.is_unreachable.load(Ordering::Relaxed),
            "node {} is unreachable",
            self.address
        );

        let answer =
            self.client.clone().fetch_blob(DigestRequest { digest: digest.to_string() }).await;
        let is_unreachable =
            answer.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
        self.is_unreachable.store(is_unreachable, Ordering::Relaxed);

        Ok(answer
            .map_err(remote_error)?
            .into_inner()
            .map(|chunk| Ok(chunk.map_err(remote_error)?.data))
            .boxed())
    }
}

fn explain_full_disk(error: anyhow::Error) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    // A layer's file system turns read-only if its image can't grow.
    let is_full = causes.any(|cause| {
        matches!(
            cause.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::ReadOnlyFilesystem
        )
    });
    if is_full { anyhow!("the node's disk is full: {FREE_SPACE_HINT} ({error:#})") } else { error }
}
