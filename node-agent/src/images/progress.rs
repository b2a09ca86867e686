//! How far an image has come on its way to or from this node. Progress is never written to the cluster's log.

use container_image::Digest;
use dray_proto::v1::ImageProgress;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The progress of one image. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    total_bytes: u64,
    blobs: BTreeMap<Digest, u64>,
    notes: Vec<String>,
}

impl Progress {
    /// The bytes that are through, and all that are expected.
    pub(crate) fn now(&self) -> ImageProgress {
        let counts = self.0.lock();
        ImageProgress { done_bytes: counts.blobs.values().sum(), total_bytes: counts.total_bytes }
    }

    /// The notes since the last call.
    pub(crate) fn take_notes(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().notes)
    }

    /// Begins to count up to so many bytes.
    pub(super) fn expect(&self, total_bytes: u64) {
        let mut counts = self.0.lock();
        counts.total_bytes = total_bytes;
        counts.blobs.clear();
    }

    /// Sets how many bytes of a blob are through.
    pub(super) fn count(&self, blob: &Digest, bytes: u64) {
        self.0.lock().blobs.insert(blob.clone(), bytes);
    }

    /// Tells the user something.
    pub(super) fn note(&self, text: String) {
        tracing::info!("copy an image: {text}");
        self.0.lock().notes.push(text);
    }
}
