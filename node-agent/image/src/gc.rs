//! Garbage collection of container images: removes the blobs and unpacked layers that no named
//! image references.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::digest::Digest;
use crate::durable;
use crate::image::ImageError;
use crate::store::{ImageStore, StoreError, io_error, remove_directory};

/// The container image blobs and layers that a garbage collection removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcSummary {
    pub blobs: BTreeSet<Digest>,
    /// OCI diff IDs (digests of the uncompressed tar) of the removed unpacked layers.
    pub layers: BTreeSet<Digest>,
    /// Total size of the removed blobs.
    pub blob_bytes: u64,
}

/// An error that prevented some or all of a garbage collection of container images.
#[derive(Debug, thiserror::Error)]
pub enum GcError {
    /// A container image is being imported, unpacked or exported. Retry later.
    #[error("cannot garbage-collect images while an image is being imported, unpacked or exported")]
    Busy,
    /// The container image store could not be read.
    #[error("failed to garbage-collect images")]
    Store(#[from] StoreError),
    /// A container image's manifest or config is unreadable, so its blobs are unknown. Nothing was
    /// removed.
    #[error("failed to garbage-collect images: cannot read image {manifest}")]
    Image {
        manifest: Digest,
        #[source]
        cause: ImageError,
    },
    /// Some unused image blobs or layers could not be removed. All others were.
    #[error(
        "failed to remove {} unused blobs or layers, starting with {}",
        failures.len(),
        failures[0].0.display()
    )]
    Remove {
        /// Each path that could not be removed, with its error. Never empty.
        failures: Vec<(PathBuf, io::Error)>,
    },
}

/// The blobs and layers that named container images reference, which garbage collection must keep.
#[derive(Default)]
struct LiveSet {
    blobs: BTreeSet<Digest>,
    layers: BTreeSet<Digest>,
}

impl ImageStore {
    /// Removes the blobs and layers that no named container image references.
    ///
    /// # Errors
    /// Fails with [`GcError::Busy`] instead of waiting if the image store is in use. Nothing is
    /// removed if a named image is unreadable. After `Remove`, all other garbage is gone.
    pub fn collect_garbage(&self) -> Result<GcSummary, GcError> {
        let path = self.lock_path();
        let lock =
            durable::try_lock_exclusive(&path).map_err(|cause| io_error("lock", &path, cause))?;
        let Some(_exclusive) = lock else { return Err(GcError::Busy) };

        let needed = self.live_set()?;
        self.clear_tmp()?;
        let mut sweep = Sweep { tmp: self.tmp_dir(), ..Sweep::default() };
        let blobs = sweep.remove_unused(&self.blobs_dir(), &needed.blobs)?;
        let layers = sweep.remove_unused(&self.layers_dir(), &needed.layers)?;

        tracing::debug!(blobs = blobs.len(), layers = layers.len(), "removed unused image data");
        if sweep.failures.is_empty() {
            Ok(GcSummary { blobs, layers, blob_bytes: sweep.blob_bytes })
        } else {
            Err(GcError::Remove { failures: sweep.failures })
        }
    }

    fn live_set(&self) -> Result<LiveSet, GcError> {
        let mut needed = LiveSet::default();
        let named: BTreeSet<Digest> = self.list()?.into_values().collect();
        for manifest in named {
            let image = self
                .image(&manifest)
                .map_err(|cause| GcError::Image { manifest: manifest.clone(), cause })?;

            // The synthetic layer that holds an image's implied directories is named after the
            // manifest digest.
            needed.layers.insert(manifest.clone());
            needed.blobs.insert(manifest);
            needed.blobs.extend(image.blobs().map(|blob| blob.digest.clone()));

            needed.layers.extend(image.layers.into_iter().map(|layer| layer.diff_id));
        }

        Ok(needed)
    }
}

/// The sweep phase of a garbage collection. Continues past removal errors and collects them.
#[derive(Default)]
struct Sweep {
    tmp: PathBuf,
    blob_bytes: u64,
    failures: Vec<(PathBuf, io::Error)>,
}

impl Sweep {
    /// Removes the blobs or layers in `dir` that aren't in `keep`, and returns their digests. Only
    /// a failure to list `dir` is an error; failed removals are added to `self.failures`.
    fn remove_unused(
        &mut self,
        dir: &Path,
        keep: &BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>, StoreError> {
        let mut removed = BTreeSet::new();
        for entry in fs::read_dir(dir).map_err(|cause| io_error("list", dir, cause))? {
            let entry = entry.map_err(|cause| io_error("list", dir, cause))?;
            // Entries that aren't named after a digest were not created by the store.
            let Some(digest) = entry.file_name().to_str().and_then(Digest::from_hex) else {
                continue;
            };
            if keep.contains(&digest) {
                continue;
            }

            match self.remove(&entry) {
                Ok(()) => {
                    removed.insert(digest);
                }
                Err(cause) => self.failures.push((entry.path(), cause)),
            }
        }

        Ok(removed)
    }

    fn remove(&mut self, entry: &fs::DirEntry) -> io::Result<()> {
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            // Rename first, so that a crash can't leave a partial layer under a valid layer name.
            let gone = self.tmp.join(entry.file_name());
            fs::rename(entry.path(), &gone)?;
            return remove_directory(&gone);
        }

        fs::remove_file(entry.path())?;
        self.blob_bytes += metadata.len();
        Ok(())
    }
}
