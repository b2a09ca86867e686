//! Streams a container image into the node's image store blob by blob, as received from a registry
//! or another node.
//!
//! ```text
//! chunks --> hashed, written to tmp/ --> digest checked --> fsync --> blobs/
//!               '--> on a second thread: unpacked, diff id checked --> layers/
//! ```
//!
//! The image only becomes visible in the last step, when its reference is stored. Garbage
//! collection removes the leftovers of an incomplete ingest.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read, Write};
use std::sync::mpsc;

use tempfile::NamedTempFile;

use crate::digest::{Blob, Digest, Hasher};
use crate::durable;
use crate::image::{Image, ImageError, Layer, SelectedManifest, select};
use crate::manifest::Platform;
use crate::reference::ImageReference;
use crate::store::{ImageStore, StoreError, io_error};
use crate::unpack::{LayerError, UnpackLimits};

/// Maximum number of chunks queued for the thread that unpacks an image layer. A longer queue lets
/// the download continue through more of the disk's pauses, but takes memory.
const UNPACK_QUEUE_CHUNKS: usize = 64;

/// An in-progress write of a container image to the image store. Blocks garbage collection while it
/// exists.
#[derive(Debug)]
pub struct ImageIngest {
    store: ImageStore,
    _lock: File,
}

/// The exclusive right to fetch a missing container image blob. Other fetchers of the same blob
/// wait until the claim is dropped.
#[derive(Debug)]
pub struct BlobClaim {
    _lock: File,
}

/// A container image's JSON documents by digest: its manifest, its config and, if the image is
/// identified by one, its multi-platform index.
#[derive(Debug, Default)]
pub struct ImageDocuments(BTreeMap<Digest, Vec<u8>>);

/// An error storing a container image blob. No partial blob is left behind.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// The received content doesn't match the expected digest or size.
    #[error("digest mismatch: received {size} bytes with digest {actual}")]
    Mismatch { actual: Digest, size: u64 },
    #[error("failed to write to the image store")]
    Write(#[from] io::Error),
    /// The blob matches its digest but is not a valid image layer.
    #[error("failed to unpack the image layer")]
    Unpack(#[from] LayerError),
}

impl ImageStore {
    /// Starts writing a container image to the image store.
    ///
    /// # Errors
    /// Fails if the store's lock file can't be opened or locked. A running garbage collection only
    /// delays the call.
    pub fn start_ingest(&self) -> Result<ImageIngest, StoreError> {
        let lock =
            self.lock_shared().map_err(|cause| io_error("lock", &self.lock_path(), cause))?;
        Ok(ImageIngest { store: self.clone(), _lock: lock })
    }
}

impl ImageDocuments {
    /// Adds an image manifest, config or index under the digest of its content.
    pub fn add(&mut self, bytes: Vec<u8>) {
        self.0.insert(Digest::of(&bytes), bytes);
    }

    /// Parses the container image with the given digest from the collected manifest, config and
    /// index.
    ///
    /// # Errors
    /// `Read` if a needed document hasn't been added, `Platform` if an index has no image for this
    /// node, and another variant if a document is invalid.
    pub fn image(&self, digest: &Digest) -> Result<Image, ImageError> {
        Image::read(digest, |digest| self.get(digest))
    }

    /// Finds the manifest for `wanted`. `digest` names that, or an index that leads to it.
    ///
    /// # Errors
    /// `Read` if a needed document hasn't been added, `Platform` if no index has such a manifest,
    /// and another variant if a document is invalid.
    pub fn select(
        &self,
        digest: &Digest,
        wanted: &Platform,
    ) -> Result<SelectedManifest, ImageError> {
        select(digest, wanted, |digest| self.get(digest))
    }

    /// Returns the next document that [`Self::select`] needs, if any.
    pub fn missing_manifest(&self, digest: &Digest, wanted: &Platform) -> Option<Digest> {
        match self.select(digest, wanted) {
            Err(ImageError::Read { digest, .. }) => Some(digest),
            Ok(_) | Err(_) => None,
        }
    }

    fn get(&self, digest: &Digest) -> io::Result<Vec<u8>> {
        self.0.get(digest).cloned().ok_or(io::ErrorKind::NotFound.into())
    }
}

impl ImageIngest {
    /// Whether the container image store already contains `blob`.
    pub fn has(&self, blob: &Blob) -> bool {
        self.store.blob_path(&blob.digest).metadata().is_ok_and(|file| file.len() == blob.size)
    }

    /// Waits until no one else is fetching `blob`, then takes the lock for fetching it. Returns
    /// `None` if the image store has the blob by then.
    ///
    /// # Errors
    /// Fails if the blob's lock file in `tmp/` can't be created or locked.
    pub fn claim(&self, blob: &Blob) -> io::Result<Option<BlobClaim>> {
        let path = self.store.tmp_dir().join(format!("{}.claim", blob.digest.hex()));
        let lock = durable::lock_exclusive(&path)?;
        Ok((!self.has(blob)).then_some(BlobClaim { _lock: lock }))
    }

    /// Verifies a blob's digest and size, and adds it to the container image store.
    ///
    /// # Errors
    /// `Mismatch` if the chunks have another digest or size, and `Write` if writing fails or free
    /// space is below the disk reserve. No partial blob remains.
    pub fn add_blob(
        &self,
        blob: &Blob,
        chunks: impl Iterator<Item: AsRef<[u8]>>,
    ) -> Result<(), IngestError> {
        let mut file = NamedTempFile::new_in(self.store.tmp_dir())?;
        let mut hasher = Hasher::default();
        let mut size = 0;
        for chunk in chunks {
            hasher.update(chunk.as_ref());
            size += chunk.as_ref().len() as u64;
            // Don't let an oversized blob fill the disk. The check after the loop rejects it.
            if size > blob.size {
                break;
            }
            self.store.reserve.check()?;
            file.write_all(chunk.as_ref())?;
        }

        let actual = hasher.finish();
        if actual != blob.digest || size != blob.size {
            return Err(IngestError::Mismatch { actual, size });
        }

        // Sync before the rename, because a blob's file name asserts that its content is valid.
        file.as_file().sync_all()?;
        file.persist(self.store.blob_path(&blob.digest)).map_err(|error| error.error)?;
        Ok(())
    }

    /// Verifies and stores a layer's blob, unpacking it concurrently as the chunks arrive.
    ///
    /// # Errors
    /// Fails as [`Self::add_blob`] does, or with `Unpack` if the blob is intact but can't be
    /// unpacked. In that case the blob stays in the store.
    pub fn add_layer<C>(
        &self,
        layer: &Layer,
        limits: &UnpackLimits,
        chunks: impl Iterator<Item = C>,
    ) -> Result<(), IngestError>
    where
        C: AsRef<[u8]> + Clone + Default + Send,
    {
        let (to_unpacker, rest) = mpsc::sync_channel(UNPACK_QUEUE_CHUNKS);
        let reader = ChunkReader { current: Cursor::default(), rest };
        std::thread::scope(|scope| {
            let unpacking =
                scope.spawn(|| self.store.ensure_layer_from(layer, limits, || Ok(reader)));

            // Read the whole blob even if unpacking fails early, because a digest mismatch is the
            // more useful error. Dropping the sender along with the iterator ends the unpacker's
            // input.
            let shared_with_unpacker = chunks.inspect(move |chunk| {
                let _unpacker_has_stopped = to_unpacker.send(chunk.clone());
            });
            self.add_blob(&layer.blob, shared_with_unpacker)?;

            let uncompressed_bytes =
                unpacking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            // `None` means that the layer was already unpacked, so this blob's diff ID wasn't
            // checked.
            if let Some(bytes) = uncompressed_bytes {
                self.store.mark_verified(layer, bytes);
            }

            Ok(())
        })
    }

    /// Stores an image's manifest, config and index as blobs.
    ///
    /// # Errors
    /// `Write` if writing fails or free space is below the disk reserve. The documents stored so
    /// far remain until garbage collection.
    pub fn add_documents(&self, documents: &ImageDocuments) -> Result<(), IngestError> {
        for (digest, bytes) in &documents.0 {
            let blob = Blob { digest: digest.clone(), size: bytes.len() as u64 };
            if !self.has(&blob) {
                self.add_blob(&blob, std::iter::once(bytes))?;
            }
        }
        Ok(())
    }

    /// Makes the container image visible in the image store under `reference`.
    ///
    /// # Errors
    /// Fails if any of the image's blobs is missing, or if syncing the blobs' directory or updating
    /// `references.json` fails.
    pub fn finish(&self, reference: &ImageReference, image: &Image) -> Result<(), StoreError> {
        if let Some(blob) = image.blobs().find(|blob| !self.has(blob)) {
            let path = self.store.blob_path(&blob.digest);
            return Err(io_error("find", &path, io::ErrorKind::NotFound.into()));
        }
        let blobs = self.store.blobs_dir();
        durable::sync_directory(&blobs).map_err(|cause| io_error("sync", &blobs, cause))?;
        self.store.tag_images(&[(reference.clone(), image.manifest.clone())])
    }
}

/// A reader over the chunks that another thread sends through a channel.
struct ChunkReader<C> {
    current: Cursor<C>,
    rest: mpsc::Receiver<C>,
}

impl<C: AsRef<[u8]>> Read for ChunkReader<C> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let Ok(next) = self.rest.recv() else { return Ok(0) };
            self.current = Cursor::new(next);
        }
    }
}
