//! Reads the OCI image layout (`index.json` and `blobs/sha256/`), as written by Docker 25+, skopeo,
//! buildah and Dray.

use serde::Deserialize;

use super::archive::{ImageArchive, parse_document};
use super::{Candidate, ImportError, Staging, docker};
use crate::digest::{Blob, Digest};
use crate::manifest::{Descriptor, ManifestOrIndex, Platform};

/// Maximum nesting depth of OCI image indexes. Real layouts need two levels.
const MAX_DEPTH: usize = 4;
/// The annotation in which `docker save` and containerd store the full image name.
const FULL_NAME: &str = "io.containerd.image.name";
/// The OCI annotation that holds either a full image name or only a tag, depending on the tool that
/// wrote it.
pub(crate) const REF_NAME: &str = "org.opencontainers.image.ref.name";

/// The subset of an OCI image index that is needed to select a manifest.
#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

/// Returns the container images for `architecture` in an OCI layout, or `None` if `archive` is not
/// an OCI layout.
pub(super) fn find_images(
    archive: &ImageArchive,
    staging: &Staging<'_>,
    architecture: &str,
) -> Result<Option<Vec<Candidate>>, ImportError> {
    let Some(index) = archive.document::<Index>("index.json", staging)? else { return Ok(None) };
    let docker_names = docker::names_by_config(archive, staging)?;
    let reader = Reader { archive, staging, architecture };
    let mut candidates = Vec::new();
    for descriptor in &index.manifests {
        let depth = 0;
        let Some(FoundImage { manifest, config }) = reader.find_image(descriptor, depth)? else {
            continue;
        };
        // Prefer the names in Docker's `manifest.json`, if any, to the index's annotations.
        let names = docker_names.get(&config).cloned().unwrap_or_else(|| names(descriptor));
        candidates.push(Candidate { manifest, names });
    }

    if candidates.is_empty() && !index.manifests.is_empty() {
        return Err(ImportError::Platform { architecture: architecture.to_owned() });
    }

    for candidate in &candidates {
        reader.verify_blobs(&candidate.manifest)?;
    }

    Ok(Some(candidates))
}

/// The digests of an image's manifest and config.
struct FoundImage {
    manifest: Digest,
    config: Digest,
}

struct Reader<'r> {
    archive: &'r ImageArchive,
    staging: &'r Staging<'r>,
    architecture: &'r str,
}

impl Reader<'_> {
    /// Finds the image for the requested architecture that an OCI descriptor leads to. `depth`
    /// counts the nested indexes that have been followed to reach the descriptor.
    fn find_image(
        &self,
        descriptor: &Descriptor,
        depth: usize,
    ) -> Result<Option<FoundImage>, ImportError> {
        if depth > MAX_DEPTH {
            return Err(ImportError::Depth { digest: descriptor.digest.clone() });
        }

        let platform = descriptor.platform.as_ref();
        if platform.is_some_and(|platform| {
            platform.os != "linux" || platform.architecture != self.architecture
        }) {
            return Ok(None);
        }

        let blob = self.find_verified_blob(&descriptor.digest, Some(descriptor.size))?;
        // Media types vary between image tools, so tell a manifest from an index by its fields.
        let document: ManifestOrIndex =
            parse_document(&blob_path(&blob.digest), &blob, self.staging)?;
        if let Some(config) = document.config {
            return Ok(Some(FoundImage { manifest: blob.digest, config: config.digest }));
        }

        let wanted = Platform { architecture: self.architecture.into(), ..Platform::host() };
        for nested in document.entries_for(&wanted) {
            if let Some(found) = self.find_image(nested, depth + 1)? {
                return Ok(Some(found));
            }
        }

        Ok(None)
    }

    /// Verifies an image manifest's config and layers. The archive may omit blobs that the image
    /// store already has.
    fn verify_blobs(&self, manifest: &Digest) -> Result<(), ImportError> {
        #[derive(Deserialize)]
        struct Manifest {
            config: Descriptor,
            layers: Vec<Descriptor>,
        }

        let blob = self.find_verified_blob(manifest, None)?;
        let manifest: Manifest = parse_document(&blob_path(manifest), &blob, self.staging)?;
        for descriptor in std::iter::once(&manifest.config).chain(&manifest.layers) {
            self.find_verified_blob(&descriptor.digest, Some(descriptor.size))?;
        }

        Ok(())
    }

    /// Finds a blob, and checks that it has the given digest and size.
    fn find_verified_blob(&self, digest: &Digest, size: Option<u64>) -> Result<Blob, ImportError> {
        let path = blob_path(digest);
        let staged_or_stored = self
            .staging
            .find(digest)
            .map_err(|cause| ImportError::Entry { entry: path.clone(), cause })?;

        // Prefer the archive's copy, so that a corrupt archive is rejected even by a node that
        // already has the blob.
        let blob = self.archive.find(&path).or(staged_or_stored);
        let blob = blob.ok_or(ImportError::Missing { path: path.clone() })?;
        if blob.digest != *digest {
            return Err(ImportError::WrongDigest { entry: path, actual: blob.digest });
        }

        if let Some(expected) = size
            && expected != blob.size
        {
            return Err(ImportError::WrongSize { entry: path, expected, actual: blob.size });
        }
        Ok(blob)
    }
}

fn names(descriptor: &Descriptor) -> Vec<String> {
    let annotation =
        |key| descriptor.annotations.as_ref().and_then(|annotations| annotations.get(key));

    // A value without a separator is only a tag, which can't serve as an image name.
    let full = |name: &&String| name.contains([':', '/', '@']);
    annotation(FULL_NAME)
        .or_else(|| annotation(REF_NAME).filter(full))
        .into_iter()
        .cloned()
        .collect()
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}
