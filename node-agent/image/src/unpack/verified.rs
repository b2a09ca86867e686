//! Caches the check that an image layer's blob matches its OCI diff ID (the digest of the
//! uncompressed tar).
//!
//! Unpacked layers are shared by diff ID, and an image can claim any diff ID. So an image may only
//! use an unpacked layer if its own blob has that content. An xattr on the blob records the check,
//! which avoids rereading the blob each time.

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::image::Layer;
use crate::store::ImageStore;

impl ImageStore {
    /// Returns an image layer's uncompressed size if its blob has already been verified against its
    /// OCI diff ID (the digest of the uncompressed tar).
    pub(super) fn verified_bytes(&self, layer: &Layer) -> Option<u64> {
        let mut value = [0; 8];
        getxattr(self.blob_path(&layer.blob.digest), attribute(layer), &mut value[..]).ok()?;
        Some(u64::from_le_bytes(value))
    }

    pub(crate) fn mark_verified(&self, layer: &Layer, bytes: u64) {
        let blob = self.blob_path(&layer.blob.digest);
        let value = bytes.to_le_bytes();

        // Best effort: on failure, the blob is verified again next time.
        if let Err(error) = setxattr(blob, attribute(layer), &value, XattrFlags::empty()) {
            tracing::debug!(layer = %layer.diff_id, "failed to mark a layer as verified: {error}");
        }
    }
}

fn attribute(layer: &Layer) -> String {
    format!("trusted.dray.layer.{}", layer.diff_id.hex())
}
