//! Progress of container image downloads and uploads on this node. Progress is never written to the
//! Raft log.

use std::collections::BTreeMap;
use std::sync::Arc;

use dray_image::Digest;
use dray_proto::v1::ImageProgress;
use parking_lot::Mutex;

/// Download or upload progress of one container image. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProgressTracker(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    total_bytes: u64,
    blobs: BTreeMap<Digest, u64>,
    notes: Vec<String>,
}

impl ProgressTracker {
    /// Returns the bytes transferred so far and the expected total.
    pub(crate) fn snapshot(&self) -> ImageProgress {
        let counts = self.0.lock();
        ImageProgress { done_bytes: counts.blobs.values().sum(), total_bytes: counts.total_bytes }
    }

    /// Drains the messages about the image transfer that are queued for the user.
    pub(crate) fn take_notes(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().notes)
    }

    /// Resets the progress and sets the expected total.
    pub(super) fn reset(&self, total_bytes: u64) {
        let mut counts = self.0.lock();
        counts.total_bytes = total_bytes;
        counts.blobs.clear();
    }

    /// Sets the number of bytes transferred so far for one blob.
    pub(super) fn set_transferred(&self, blob: &Digest, bytes: u64) {
        self.0.lock().blobs.insert(blob.clone(), bytes);
    }

    /// Logs a message about the transfer and queues it for the user.
    pub(super) fn note(&self, text: String) {
        tracing::info!("image transfer: {text}");
        self.0.lock().notes.push(text);
    }
}
