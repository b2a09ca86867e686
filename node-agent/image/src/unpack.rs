//! Unpacks an image's layers into directories that overlayfs can stack.
//!
//! ```text
//! blob (gzip, zstd, plain) -> tmp/layer-*/root/ -> diff id checked -> syncfs -> rename to layers/<hex>/
//! ```
//!
//! A layer directory is complete if it is there. It holds plain ids (a container's id range is applied at mount), and
//! whiteouts in overlayfs' own form, so that only overlayfs as the host's root mounts it (`trusted.` attributes).
//! Layers are shared by all images that have the same diff id. What depends on the other layers of an image is in [`stack`].

mod copy;
mod entry;
mod layer;
mod sparse;
mod stack;
mod tree;
mod verified;

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use rustix::fs::syncfs;
use tempfile::TempDir;

use crate::compression::Decompressed;
use crate::digest::Digest;
use crate::durable::{self, Lock, Sharing};
use crate::image::{Image, Layer};
use crate::store::ImageStore;
use crate::stream::{Hashing, Limited};

pub use self::entry::EntryError;

const READ_BUFFER: usize = 256 << 10;

/// How much an image may unpack to. More is taken for an attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnpackLimits {
    /// Bytes of all uncompressed layers together. Also of the files of one layer, which holes can make larger.
    pub max_bytes: u64,
    /// Entries of one layer.
    pub max_entries: u64,
}

impl Default for UnpackLimits {
    fn default() -> Self {
        Self { max_bytes: 64 << 30, max_entries: 2_000_000 }
    }
}

/// Why an image could not be unpacked. Layers that were complete stay, half a layer never does.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The store could not be locked.
    #[error("unpack image {image}")]
    Lock {
        /// The image's manifest.
        image: Digest,
        /// The system's answer.
        #[source]
        cause: io::Error,
    },
    /// The layer of implied directories could not be made.
    #[error("make the directories that the layers of image {image} imply")]
    Implied {
        /// The image's manifest.
        image: Digest,
        /// The system's answer.
        #[source]
        cause: io::Error,
    },
    /// The layers together are too large.
    #[error("image {image} unpacks to more than the limit of {limit} bytes (`limits.image`)")]
    TooLarge {
        /// The image's manifest.
        image: Digest,
        /// The limit.
        limit: u64,
    },
    /// One layer failed.
    #[error("unpack layer {layer} of image {image}")]
    Layer {
        /// The image's manifest.
        image: Digest,
        /// The layer's blob.
        layer: Digest,
        /// Why.
        #[source]
        cause: LayerError,
    },
}

/// Why a layer could not be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// No room or right for work in progress.
    #[error("prepare a directory")]
    Begin(#[source] io::Error),
    /// The blob is unreadable, truncated, damaged or larger than the limit.
    #[error("read the layer's archive")]
    Archive(#[source] io::Error),
    /// One entry cannot be unpacked.
    #[error("archive entry `{entry}`")]
    Entry {
        /// The entry's path, as the archive has it.
        entry: String,
        /// Why.
        #[source]
        cause: EntryError,
    },
    /// The uncompressed layer is not what the image's configuration says.
    #[error("the uncompressed layer has the digest {actual}, expected {expected}")]
    DiffId {
        /// The configuration's diff id.
        expected: Digest,
        /// The digest of what was unpacked.
        actual: Digest,
    },
    /// The finished directory could not be put in its place.
    #[error("store the unpacked layer")]
    Publish(#[source] io::Error),
}

impl ImageStore {
    /// Unpacks the layers that are not unpacked yet. Returns the directories of all, from the base up; overlayfs
    /// wants them in the opposite order.
    pub fn unpack(&self, image: &Image, limits: &UnpackLimits) -> Result<Vec<PathBuf>, UnpackError> {
        let lock_error = |cause| UnpackError::Lock { image: image.manifest.clone(), cause };
        let _shared = self.share().map_err(lock_error)?;
        let mut bytes = 0;
        for layer in &image.layers {
            bytes += self.ensure_layer(layer, limits).map_err(|cause| UnpackError::Layer {
                image: image.manifest.clone(),
                layer: layer.blob.digest.clone(),
                cause,
            })?;
            if bytes > limits.max_bytes {
                return Err(UnpackError::TooLarge { image: image.manifest.clone(), limit: limits.max_bytes });
            }
        }
        Ok(image.layers.iter().map(|layer| self.layer_path(&layer.diff_id)).collect())
    }

    /// Returns the layer's uncompressed size.
    fn ensure_layer(&self, layer: &Layer, limits: &UnpackLimits) -> Result<u64, LayerError> {
        let open = || File::open(self.blob_path(&layer.blob.digest));
        let bytes = match (self.ensure_layer_from(layer, limits, open)?, self.verified_bytes(layer)) {
            (_, Some(bytes)) => return Ok(bytes),
            (Some(bytes), None) => bytes,
            (None, None) => read_layer(layer, open().map_err(LayerError::Archive)?, limits, |tar| {
                io::copy(tar, &mut io::sink()).map(drop).map_err(LayerError::Archive)
            })?,
        };
        self.note_verified(layer, bytes);
        Ok(bytes)
    }

    /// Unpacks a layer from the blob that `open` gives, and returns its uncompressed size. `None` if it is unpacked already.
    pub(crate) fn ensure_layer_from<R: Read>(
        &self,
        layer: &Layer,
        limits: &UnpackLimits,
        open: impl FnOnce() -> io::Result<R>,
    ) -> Result<Option<u64>, LayerError> {
        let path = self.layer_path(&layer.diff_id);
        if path.is_dir() {
            return Ok(None);
        }
        // Many tasks of one image start at once; one of them unpacks, the others wait for it here.
        let lock = self.tmp_dir().join(format!("{}.lock", layer.diff_id.hex()));
        let _alone = Lock::wait(&lock, Sharing::Exclusive).map_err(LayerError::Begin)?;
        if path.is_dir() {
            return Ok(None);
        }
        self.unpack_layer(layer, open().map_err(LayerError::Archive)?, limits, &path).map(Some)
    }

    fn unpack_layer(
        &self,
        layer: &Layer,
        blob: impl Read,
        limits: &UnpackLimits,
        path: &Path,
    ) -> Result<u64, LayerError> {
        let dir = TempDir::with_prefix_in("layer-", self.tmp_dir()).map_err(LayerError::Begin)?;
        let root = dir.path().join("root");
        std::fs::create_dir(&root).map_err(LayerError::Begin)?;
        let bytes =
            read_layer(layer, blob, limits, |tar| layer::unpack(self.reserve.guard(tar), &root, limits))?;
        publish(&root, path).map_err(LayerError::Publish)?;
        durable::sync_directory(&self.layers_dir()).map_err(LayerError::Publish)?;
        Ok(bytes)
    }
}

/// Lets `read` read the tar in a blob, and checks the diff id. Returns the size of the tar.
fn read_layer(
    layer: &Layer,
    blob: impl Read,
    limits: &UnpackLimits,
    read: impl FnOnce(&mut dyn Read) -> Result<(), LayerError>,
) -> Result<u64, LayerError> {
    let plain =
        Decompressed::new(BufReader::with_capacity(READ_BUFFER, blob)).map_err(LayerError::Archive)?;
    let mut hashing = Hashing::new(Limited::new(plain, limits.max_bytes));
    // Decompressing and hashing are faster in large pieces than in those that a tar is read in.
    read(&mut BufReader::with_capacity(READ_BUFFER, &mut hashing))?;
    let (actual, bytes) = hashing.finish();
    if actual != layer.diff_id {
        return Err(LayerError::DiffId { expected: layer.diff_id.clone(), actual });
    }
    Ok(bytes)
}

/// Everything of the layer must be on disk before the name that promises a complete one.
fn publish(root: &Path, path: &Path) -> io::Result<()> {
    syncfs(File::open(root)?)?;
    std::fs::rename(root, path)
}
