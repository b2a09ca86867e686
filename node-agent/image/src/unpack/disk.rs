//! Gives each unpacked layer a file system of its own, in which its files have the same inode
//! numbers on every node.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use dray_volume::LayerDisk;
use tempfile::TempDir;

use super::UnpackLimits;
use crate::digest::Digest;
use crate::durable;
use crate::files::{inode_checksum, record_summary};
use crate::store::ImageStore;

/// The space that an entry may take beyond its size: its last block, and one for its attributes.
const ENTRY_OVERHEAD_BYTES: u64 = 8 << 10;

/// A mounted layer in the store's `tmp/`. It is removed unless it is published.
pub(super) struct NewLayer {
    dir: TempDir,
    destination: PathBuf,
}

/// Builds `copy`, which overlayfs takes for the store's layer that is mounted at `original`. `fill`
/// gets its empty root.
///
/// # Errors
/// Fails if `original` isn't a layer of the store, `fill` fails, or `copy` can't be created or
/// sealed. The caller must then unmount and remove `copy`.
pub fn rebuild_layer(
    original: &Path,
    copy: &LayerDisk,
    fill: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let dir = original.parent().ok_or(io::ErrorKind::NotFound)?;
    let capacity_bytes = LayerDisk::at(dir).image().metadata()?.len();
    copy.create_for_image(layer_id(dir)?, capacity_bytes).map_err(io::Error::other)?;

    fill(&copy.files())?;
    record_summary(&copy.files())?;
    copy.seal().map_err(io::Error::other)
}

impl ImageStore {
    /// Returns the [`inode_checksum`] of each mounted layer.
    ///
    /// # Errors
    /// Fails only if `layers/` can't be listed. Layers without a readable checksum are skipped.
    pub fn inode_checksums(&self) -> io::Result<BTreeSet<u64>> {
        let layers = std::fs::read_dir(self.layers_dir())?.flatten();
        Ok(layers
            .filter_map(|layer| inode_checksum(&LayerDisk::at(layer.path()).files()).ok())
            .collect())
    }

    /// Creates the empty layer that will be known by `name`.
    pub(super) fn new_layer(&self, name: &Digest, limits: &UnpackLimits) -> io::Result<NewLayer> {
        // The layer's files reach the node's disk with a delay, so only its size protects the
        // reserve.
        self.reserve.check()?;
        let available_bytes = self.reserve.free_bytes()?.saturating_sub(self.reserve.bytes);
        let overhead_bytes = limits.max_entries.saturating_mul(ENTRY_OVERHEAD_BYTES);
        let capacity_bytes = limits.max_bytes.saturating_add(overhead_bytes).min(available_bytes);

        let dir = TempDir::with_prefix_in("layer-", self.tmp_dir())?;
        let layer = NewLayer { dir, destination: self.layer_path(name) };
        layer
            .disk()
            .create_for_image(layer_id(&layer.destination)?, capacity_bytes)
            .map_err(io::Error::other)?;
        Ok(layer)
    }

    /// Mounts a published layer if necessary, and returns its root directory.
    pub(super) fn mount_layer(&self, name: &Digest) -> io::Result<PathBuf> {
        let disk = LayerDisk::at(self.layer_path(name));
        disk.ensure_read_only().map_err(io::Error::other)?;
        Ok(disk.files())
    }
}

impl NewLayer {
    pub(super) fn root(&self) -> PathBuf {
        self.disk().files()
    }

    /// Moves the layer into the store. It is synced first, because a layer under its final name is
    /// assumed to be complete.
    pub(super) fn publish(self) -> io::Result<()> {
        record_summary(&self.root())?;
        self.disk().seal().map_err(io::Error::other)?;
        durable::sync_directory(self.dir.path())?;

        std::fs::rename(self.dir.path(), &self.destination)?;
        durable::sync_directory(self.destination.parent().unwrap_or(Path::new(".")))
    }

    fn disk(&self) -> LayerDisk {
        LayerDisk::at(self.dir.path())
    }
}

impl Drop for NewLayer {
    fn drop(&mut self) {
        // The next garbage collection tries again.
        if let Err(error) = self.disk().unmount() {
            tracing::warn!(dir = ?self.dir.path(), "failed to unmount a new layer: {error}");
        }
    }
}

/// Returns the start of the digest that a layer's directory is named after.
fn layer_id(dir: &Path) -> io::Result<u128> {
    let start = dir.file_name().and_then(|name| name.to_str()?.get(..32));
    u128::from_str_radix(start.unwrap_or_default(), 16).map_err(io::Error::other)
}
