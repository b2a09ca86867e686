//! Unpacks a container image's layers into file systems that overlayfs can stack.
//!
//! ```text
//! blob (gzip, zstd, plain) -> tmp/layer-*/files/ -> diff id checked -> sealed
//!                          -> rename to layers/<hex>/
//! ```
//!
//! A layer directory only exists once it is complete. It has unmapped UIDs and GIDs, because a
//! container's ID range is applied at mount time. Whiteouts use overlayfs's native format with
//! `trusted.` xattrs, so only the host's root can mount it. All images with the same diff ID share
//! the layer; anything that depends on an image's other layers is in [`stack`].

mod copy;
mod disk;
mod entry;
mod layer;
mod links;
mod sparse;
mod stack;
mod tree;
mod verified;

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;

pub use self::disk::rebuild_layer;
pub use self::entry::EntryError;
use self::links::LowerLinks;
pub use self::stack::stack_in_directories;
use crate::compression::decompress;
use crate::digest::Digest;
use crate::durable;
use crate::image::{Image, Layer};
use crate::store::ImageStore;
use crate::stream::{HashingReader, LimitedReader};

/// Large enough that decompressing and hashing, not the calls, take the time.
const READ_BUFFER: usize = 256 << 10;

/// Limits on a container image's unpacked size, as protection against decompression bombs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnpackLimits {
    /// Maximum total size of a container image's uncompressed layers. Also limits the total file
    /// size within one layer, which sparse files can make larger than the archive. Holes count only
    /// in the old GNU format, where unpacking has to read them as zeros.
    pub max_bytes: u64,
    /// Maximum number of tar entries in one image layer.
    pub max_entries: u64,
}

impl Default for UnpackLimits {
    fn default() -> Self {
        Self { max_bytes: 64 << 30, max_entries: 2_000_000 }
    }
}

/// An error unpacking a container image. Completed layers are kept, and a partial layer never is.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The container image store could not be locked.
    #[error("failed to lock the image store to unpack image {image}")]
    Lock {
        image: Digest,
        #[source]
        cause: io::Error,
    },
    /// Failed to create the extra top layer that sets the owner and mode of parent directories that
    /// have no tar entry of their own in the image's layers.
    #[error("failed to create the directories and links that the layers of image {image} omit")]
    Implied {
        image: Digest,
        #[source]
        cause: io::Error,
    },
    /// The total size of the container image's unpacked layers exceeds the limit.
    #[error("unpacked size of image {image} exceeds the limit of {limit} bytes (`limits.image`)")]
    TooLarge { image: Digest, limit: u64 },
    /// Unpacking one of the container image's layers failed.
    #[error("failed to unpack layer {layer} of image {image}")]
    Layer {
        image: Digest,
        /// Digest of the layer's blob.
        layer: Digest,
        #[source]
        cause: LayerError,
    },
}

/// An error unpacking a container image layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// Setting up the temporary directory for unpacking an image layer failed, for example for lack
    /// of space or permission.
    #[error("failed to prepare a file system for unpacking the image layer")]
    Prepare(#[source] io::Error),
    /// The image layer's blob is unreadable, truncated, corrupt or larger than the size limit.
    #[error("failed to read the layer archive")]
    Archive(#[source] io::Error),
    /// An entry of the image layer's tar archive could not be unpacked.
    #[error("failed to unpack archive entry `{entry}`")]
    Entry {
        /// The tar entry's path as written in the archive.
        entry: String,
        #[source]
        cause: EntryError,
    },
    /// The uncompressed layer's digest doesn't match the diff ID in the image config.
    #[error(
        "diff ID mismatch: the uncompressed layer has digest {actual}, but the image config lists \
         {expected}"
    )]
    DiffId { expected: Digest, actual: Digest },
    /// The unpacked layer's directory could not be moved into the container image store.
    #[error("failed to store the unpacked layer")]
    Publish(#[source] io::Error),
    #[error("failed to mount the unpacked layer")]
    Mount(#[source] io::Error),
}

impl ImageStore {
    /// Unpacks any missing layers and returns the directories of all layers, base layer first.
    /// overlayfs expects the opposite order.
    ///
    /// # Errors
    /// `Layer` if a layer is invalid or can't be stored or mounted, and `TooLarge` if the layers
    /// together exceed `limits.max_bytes`. Completed layers are kept, and a partial one never is.
    pub fn unpack(
        &self,
        image: &Image,
        limits: &UnpackLimits,
    ) -> Result<Vec<PathBuf>, UnpackError> {
        self.unpack_with_links(image, limits).map(|(roots, _)| roots)
    }

    fn unpack_with_links(
        &self,
        image: &Image,
        limits: &UnpackLimits,
    ) -> Result<(Vec<PathBuf>, LowerLinks), UnpackError> {
        let lock_error = |cause| UnpackError::Lock { image: image.manifest.clone(), cause };
        // The lock keeps garbage collection from removing the blobs and layers.
        let _shared = self.lock_shared().map_err(lock_error)?;
        let mut total_bytes = 0;
        let mut roots = Vec::new();
        for layer in &image.layers {
            let failed = |cause| UnpackError::Layer {
                image: image.manifest.clone(),
                layer: layer.blob.digest.clone(),
                cause,
            };
            total_bytes += self.ensure_layer(layer, limits).map_err(failed)?;
            let root =
                self.mount_layer(&layer.diff_id).map_err(LayerError::Mount).map_err(failed)?;
            roots.push(root);

            if total_bytes > limits.max_bytes {
                return Err(UnpackError::TooLarge {
                    image: image.manifest.clone(),
                    limit: limits.max_bytes,
                });
            }
        }

        let links = LowerLinks::resolve(&roots).map_err(|(at, cause)| UnpackError::Layer {
            image: image.manifest.clone(),
            layer: image.layers[at].blob.digest.clone(),
            cause,
        })?;
        Ok((roots, links))
    }

    /// Unpacks an image layer if necessary, makes sure that its blob matches its OCI diff ID
    /// (digest of the uncompressed tar), and returns its uncompressed size.
    fn ensure_layer(&self, layer: &Layer, limits: &UnpackLimits) -> Result<u64, LayerError> {
        let open = || File::open(self.blob_path(&layer.blob.digest));
        let bytes = match (self.ensure_layer_from(layer, limits, open)?, self.verified_bytes(layer))
        {
            (_, Some(bytes)) => return Ok(bytes),
            (Some(bytes), None) => bytes,
            (None, None) => {
                read_layer(layer, open().map_err(LayerError::Archive)?, limits, |tar| {
                    io::copy(tar, &mut io::sink()).map(drop).map_err(LayerError::Archive)
                })?
            }
        };
        self.mark_verified(layer, bytes);

        Ok(bytes)
    }

    /// Unpacks an image layer from the blob that `open` returns. Returns the uncompressed size, or
    /// `None` if the layer was already unpacked.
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

        // Many tasks with the same image may start at once. One unpacks the layer, and the others
        // wait here.
        let lock = self.tmp_dir().join(format!("{}.lock", layer.diff_id.hex()));
        let _exclusive = durable::lock_exclusive(&lock).map_err(LayerError::Prepare)?;
        if path.is_dir() {
            return Ok(None);
        }

        self.unpack_layer(layer, open().map_err(LayerError::Archive)?, limits).map(Some)
    }

    fn unpack_layer(
        &self,
        layer: &Layer,
        blob: impl Read,
        limits: &UnpackLimits,
    ) -> Result<u64, LayerError> {
        let new = self.new_layer(&layer.diff_id, limits).map_err(LayerError::Prepare)?;
        let bytes = read_layer(layer, blob, limits, |tar| {
            layer::unpack(self.reserve.guard(tar), &new.root(), limits)
        })?;
        new.publish().map_err(LayerError::Publish)?;

        tracing::debug!(layer = %layer.diff_id, bytes, "unpacked layer");
        Ok(bytes)
    }
}

/// Passes an image layer's decompressed tar to `read`, then verifies the tar's digest (OCI diff
/// ID). Returns the size of the tar.
fn read_layer(
    layer: &Layer,
    blob: impl Read,
    limits: &UnpackLimits,
    read: impl FnOnce(&mut dyn Read) -> Result<(), LayerError>,
) -> Result<u64, LayerError> {
    let (_, plain) =
        decompress(BufReader::with_capacity(READ_BUFFER, blob)).map_err(LayerError::Archive)?;
    let mut hashing = HashingReader::new(LimitedReader::new(plain, limits.max_bytes));
    // Buffer, because decompression and hashing are faster in large chunks than in the tar reader's
    // small reads.
    read(&mut BufReader::with_capacity(READ_BUFFER, &mut hashing))?;

    let (actual, bytes) = hashing.finish();
    if actual != layer.diff_id {
        return Err(LayerError::DiffId { expected: layer.diff_id.clone(), actual });
    }

    Ok(bytes)
}
