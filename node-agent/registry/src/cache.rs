//! Remembers the manifests and configs that were fetched lately.
//!
//! Docker Hub counts each `GET` of a manifest against a quota, but no `HEAD`. The image store can't
//! serve as this cache, because it keeps neither a tag's index nor its signatures.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use dray_image::Digest;

/// The documents of an image take about 20 KiB, so this holds those of two hundred.
const BYTES_MAX: usize = 4 << 20;
/// Bounds the time of a lookup, and the memory that tiny documents take.
const DOCUMENTS_MAX: usize = 2048;

/// Verified documents, by repository and digest. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct DocumentCache(Arc<Mutex<VecDeque<Document>>>);

#[derive(Debug)]
struct Document {
    /// A registry that merely names a digest must not get another repository's content.
    repository: String,
    digest: Digest,
    bytes: Bytes,
}

impl DocumentCache {
    pub(crate) fn has_any_of(&self, repository: &str) -> bool {
        self.documents().iter().any(|document| document.repository == repository)
    }

    pub(crate) fn get(&self, repository: &str, digest: &Digest) -> Option<Vec<u8>> {
        let mut documents = self.documents();
        let at = documents
            .iter()
            .position(|one| one.repository == repository && one.digest == *digest)?;

        let document = documents.remove(at)?;
        let bytes = document.bytes.to_vec();
        documents.push_back(document);
        Some(bytes)
    }

    /// Adds a document, and drops the least recently used ones that no longer fit.
    pub(crate) fn insert(&self, repository: &str, bytes: &[u8]) {
        let digest = Digest::of(bytes);
        let mut documents = self.documents();
        documents.retain(|one| one.repository != repository || one.digest != digest);
        let bytes = Bytes::copy_from_slice(bytes);
        documents.push_back(Document { repository: repository.into(), digest, bytes });

        let mut total_bytes: usize = documents.iter().map(|document| document.bytes.len()).sum();
        while (total_bytes > BYTES_MAX || documents.len() > DOCUMENTS_MAX)
            && let Some(oldest) = documents.pop_front()
        {
            total_bytes -= oldest.bytes.len();
        }
    }

    fn documents(&self) -> MutexGuard<'_, VecDeque<Document>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_document_is_dropped() {
        let [a, b, c] = [1, 2, 3].map(|byte| vec![byte; BYTES_MAX / 2]);
        let cache = DocumentCache::default();
        let has = |repository, bytes: &[u8]| cache.get(repository, &Digest::of(bytes)).is_some();

        cache.insert("r", &a);
        cache.insert("r", &b);
        assert!(has("r", &a) && !has("other", &a));

        cache.insert("r", &c);
        assert_eq!([has("r", &a), has("r", &b), has("r", &c)], [true, false, true]);
    }
}
