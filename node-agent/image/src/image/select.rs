//! Follows an image's indexes to the manifest for a platform.

use std::io;

use super::{ImageError, parse, read_document};
use crate::digest::{Blob, Digest};
use crate::manifest::{Descriptor, ManifestOrIndex, Platform, PlatformError};

/// Maximum number of documents that a search reads below the first. Real images need one or two.
const DOCUMENTS_MAX: usize = 16;

/// The manifest that a digest stands for on one platform.
#[derive(Debug)]
pub struct SelectedManifest {
    /// The manifest's entry in an index. `None` if the digest names the manifest itself.
    pub entry: Option<Descriptor>,
    /// The indexes below the first that the search has read.
    pub nested_indexes: Vec<Blob>,
    pub manifest: ManifestOrIndex,
    pub bytes: Vec<u8>,
}

/// Finds the manifest for `wanted`, depth first. `digest` names it, or an index that leads to it.
pub(crate) fn select(
    digest: &Digest,
    wanted: &Platform,
    mut read_blob: impl FnMut(&Digest) -> io::Result<Vec<u8>>,
) -> Result<SelectedManifest, ImageError> {
    let mut entry: Option<Descriptor> = None;
    let mut untried = Vec::new();
    let mut nested_indexes = Vec::new();
    let mut available = Vec::new();

    while nested_indexes.len() < DOCUMENTS_MAX {
        let current = entry.as_ref().map_or(digest, |entry| &entry.digest);
        let bytes = read_document("manifest", current, &mut read_blob)?;
        let manifest: ManifestOrIndex = parse("manifest", current, &bytes)?;
        if manifest.manifests.is_none() {
            return Ok(SelectedManifest { entry, nested_indexes, manifest, bytes });
        }

        nested_indexes.extend(entry.as_ref().map(Descriptor::blob));
        available.extend(manifest.platforms().map(Platform::to_string));
        untried.extend(manifest.entries_for(wanted).into_iter().rev().cloned());

        entry = untried.pop();
        if entry.is_none() {
            return Err(PlatformError { wanted: wanted.to_string(), available }.into());
        }
    }

    Err(ImageError::TooManyIndexes { digest: digest.clone() })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::{Value, json};

    use super::*;
    use crate::ImageDocuments;

    /// Adds a document, and returns its entry for an index.
    fn add(documents: &mut ImageDocuments, document: Value, platform: &str) -> Value {
        let bytes = document.to_string().into_bytes();
        let mut entry = json!({"digest": Digest::of(&bytes), "size": bytes.len()});
        if let Ok(Platform { os, architecture, variant }) = platform.parse() {
            entry["platform"] = json!({"os": os, "architecture": architecture, "variant": variant});
        }
        documents.add(bytes);
        entry
    }

    fn index(documents: &mut ImageDocuments, platforms: &[&str]) -> Value {
        let entries = platforms.iter().map(|name| add(documents, json!({"mediaType": name}), name));
        let index = json!({"manifests": entries.collect::<Vec<_>>()});
        add(documents, index, "")
    }

    fn find(
        documents: &ImageDocuments,
        entry: &Value,
        wanted: &str,
    ) -> Result<SelectedManifest, ImageError> {
        documents
            .select(&entry["digest"].as_str().unwrap().parse().unwrap(), &wanted.parse().unwrap())
    }

    #[test]
    fn selects_manifest_by_platform() {
        let offered =
            ["windows/amd64", "linux/amd64/v3", "linux/amd64", "linux/arm64/v8", "unknown/unknown"];
        let mut documents = ImageDocuments::default();
        let index = index(&mut documents, &offered);

        for (wanted, chosen) in [("linux/amd64", 2), ("linux/amd64/v3", 1), ("linux/arm64", 3)] {
            let selected = find(&documents, &index, wanted).unwrap();
            assert_eq!(selected.manifest.media_type.unwrap(), offered[chosen]);
        }

        assert_matches!(
            find(&documents, &index, "linux/s390x"),
            Err(ImageError::Platform(error)) if error.available == offered[..4]
        );
    }

    #[test]
    fn searches_nested_indexes_within_a_limit() {
        let mut documents = ImageDocuments::default();
        let nested = ["linux/arm64", "linux/amd64"].map(|name| index(&mut documents, &[name]));
        let mut top = add(&mut documents, json!({"manifests": nested}), "");

        let selected = find(&documents, &top, "linux/amd64").unwrap();
        assert_eq!(selected.manifest.media_type.unwrap(), "linux/amd64");
        assert_eq!(selected.nested_indexes.len(), 2);

        for _ in 0..DOCUMENTS_MAX {
            top = add(&mut documents, json!({"manifests": [top]}), "");
        }
        assert_matches!(
            find(&documents, &top, "linux/amd64"),
            Err(ImageError::TooManyIndexes { .. })
        );
    }
}
