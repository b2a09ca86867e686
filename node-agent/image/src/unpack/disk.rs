//! Gives each unpacked layer a file system of its own, in which its files have the same inode numbers
//! on every node.

use std::io;
use std::path::{Path, PathBuf};

use container_volume::LayerDisk;
use tempfile::TempDir;

use super::UnpackLimits;
use crate::digest::Digest;
use crate::durable;
use crate::files::record_summary;
use crate::store::ImageStore;

/// The space that an entry may take beyond its size: its last block, and one for its attributes.
const ENTRY_OVERHEAD_BYTES: u64 = 8 << 10;

/// A mounted layer in the store's `tmp/`. It is removed unless it is published.
pub(super) struct NewLayer {
    dir: TempDir,
    destination: PathBuf,
}

impl ImageStore {
    /// Creates the empty layer that will be known by `name`.
    pub(super) fn new_layer(&self, name: &Digest, limits: &UnpackLimits) -> io::Result<NewLayer> {
        // The layer's files reach the node's disk with a delay, so only its size protects the reserve.
        self.reserve.check()?;
        let available_bytes = self.reserve.free_bytes()?.saturating_sub(self.reserve.bytes);
        let overhead_bytes = limits.max_entries.saturating_mul(ENTRY_OVERHEAD_BYTES);
        let capacity_bytes = limits.max_bytes.saturating_add(overhead_bytes).min(available_bytes);

        let dir = TempDir::with_prefix_in("layer-", self.tmp_dir())?;
        let layer = NewLayer { dir, destination: self.layer_path(name) };
        let id = u128::from_str_radix(&name.hex()[..32], 16).map_err(io::Error::other)?;
        layer.disk().create_for_image(id, capacity_bytes).map_err(io::Error::other)?;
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
        let _left = self.disk().unmount();
    }
}
