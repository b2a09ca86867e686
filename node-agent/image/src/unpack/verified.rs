//! Remembers which layer a blob was seen to contain.
//!
//! Unpacked layers are shared by their diff ids, and an image can claim any diff id. So an image gets an unpacked layer only if its own
//! blob has that content. An attribute of the blob saves reading it each time.

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::image::Layer;
use crate::store::ImageStore;

impl ImageStore {
    /// The uncompressed size of a layer whose blob is known to have its diff id.
    pub(super) fn verified_bytes(&self, layer: &Layer) -> Option<u64> {
        let mut value = [0; 8];
        getxattr(self.blob_path(&layer.blob.digest), attribute(layer), &mut value[..]).ok()?;
        Some(u64::from_le_bytes(value))
    }

    pub(crate) fn note_verified(&self, layer: &Layer, bytes: u64) {
        let blob = self.blob_path(&layer.blob.digest);
        // If this fails, the blob is read again the next time.
        let _ = setxattr(blob, attribute(layer), &bytes.to_le_bytes(), XattrFlags::empty());
    }
}

fn attribute(layer: &Layer) -> String {
    format!("trusted.dray.layer.{}", layer.diff_id.hex())
}
