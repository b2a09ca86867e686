//! Imports container images from OCI layout archives, Docker archives and plain root file system
//! tars. Archives may be compressed.
//!
//! All blobs are staged and verified first. An image only becomes visible in the last step, when
//! its reference is stored, so a failed import leaves nothing behind.

mod archive;
mod commit;
mod docker;
mod error;
mod oci;
mod rootfs;

mod staging;

use std::io::Read;

use self::archive::ImageArchive;
pub use self::commit::CommitOptions;
pub use self::error::ImportError;
pub(crate) use self::oci::REF_NAME;
use self::staging::Staging;
use crate::config::ImageConfig;
use crate::digest::{Blob, Digest};
use crate::image::{Image, MAX_DOCUMENT_BYTES};
use crate::manifest::host_architecture;
use crate::reference::ImageReference;
use crate::store::ImageStore;
use crate::stream::read_document;

/// Options for importing container images.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The name to give the imported container image. If `None`, the names in the archive are used.
    pub reference: Option<ImageReference>,
    /// The CPU architecture to select from a multi-platform image, by its OCI name (`amd64`,
    /// `arm64`).
    pub architecture: String,
    /// Maximum total size of an image archive's files after decompression.
    pub max_bytes: u64,
}

impl Default for ImportOptions {
    fn default() -> Self {
        Self { reference: None, architecture: host_architecture().to_owned(), max_bytes: 64 << 30 }
    }
}

/// An imported container image and the reference (name and tag) that it is stored under.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedImage {
    pub reference: ImageReference,
    pub image: Image,
}

/// A container image found in the archive being imported: its manifest's digest and the names
/// that it has there.
struct Candidate {
    manifest: Digest,
    names: Vec<String>,
}

impl ImageStore {
    /// Imports the images in an OCI layout or `docker save` archive, which may be uncompressed,
    /// gzip or zstd. Returns one entry per image name.
    ///
    /// # Errors
    /// Fails if the archive is invalid or too large, has no image with the wanted name and
    /// architecture, or can't be stored. No image name is added then.
    pub fn import(
        &self,
        reader: impl Read,
        options: &ImportOptions,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let mut staging = Staging::begin(self, options.max_bytes).map_err(ImportError::Staging)?;
        let archive = ImageArchive::read(reader, &mut staging)?;
        let candidates = match oci::find_images(&archive, &staging, &options.architecture)? {
            Some(candidates) => candidates,
            None => docker::find_images(&archive, &mut staging)?.ok_or(ImportError::NotAnImage)?,
        };

        self.publish(
            staging,
            choose_images(candidates, options.reference.as_ref())?,
            &options.architecture,
        )
    }

    /// Creates a single-layer container image from a tar of a root file system.
    ///
    /// # Errors
    /// `Archive` if the tar can't be read or staged, or exceeds `options.max_bytes`. Other variants
    /// mean that the image couldn't be stored.
    pub fn import_rootfs(
        &self,
        reader: impl Read,
        reference: ImageReference,
        config: &ImageConfig,
        options: &ImportOptions,
    ) -> Result<ImportedImage, ImportError> {
        let mut staging = Staging::begin(self, options.max_bytes).map_err(ImportError::Staging)?;
        let manifest = rootfs::build_image(reader, config, options, &mut staging)?;
        Ok(self.publish(staging, vec![(reference, manifest)], &options.architecture)?.remove(0))
    }

    /// Verifies the images with the given manifests, and moves them from the staging directory into
    /// the image store under the given names. Blobs are committed before names, so a name never
    /// refers to a missing blob.
    fn publish(
        &self,
        mut staging: Staging<'_>,
        named: Vec<(ImageReference, Digest)>,
        architecture: &str,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let mut imported = Vec::new();
        for (reference, manifest) in &named {
            let image = load_and_verify(manifest, architecture, &staging)?;
            imported.push(ImportedImage { reference: reference.clone(), image });
        }

        for ImportedImage { image, .. } in &imported {
            let digests =
                std::iter::once(&image.manifest).chain(image.blobs().map(|blob| &blob.digest));
            let failed = |cause| ImportError::Commit { manifest: image.manifest.clone(), cause };
            staging.commit(digests).map_err(failed)?;
        }

        self.tag_images(&named).map_err(ImportError::Register)?;
        Ok(imported)
    }
}

/// Selects which of an archive's container images to import, and the name of each.
fn choose_images(
    candidates: Vec<Candidate>,
    wanted: Option<&ImageReference>,
) -> Result<Vec<(ImageReference, Digest)>, ImportError> {
    let Some(wanted) = wanted else { return choose_all(candidates) };
    let available_names: Vec<String> =
        candidates.iter().flat_map(|candidate| candidate.names.clone()).collect();
    let is_wanted_name =
        |name: &String| name.parse::<ImageReference>().is_ok_and(|name| name == wanted.short());
    let has_wanted_name = |candidate: &Candidate| candidate.names.iter().any(is_wanted_name);
    let has_wanted_digest = |candidate: &Candidate| wanted.digest() == Some(&candidate.manifest);

    // An archive's only image is imported under the wanted name, whatever it is called there.
    let is_only_image = candidates.len() == 1;
    let Some(chosen) = candidates
        .into_iter()
        .find(|c| is_only_image || has_wanted_digest(c) || has_wanted_name(c))
    else {
        return Err(ImportError::Ambiguous { wanted: wanted.clone(), names: available_names });
    };

    if wanted.digest().is_some_and(|pinned| *pinned != chosen.manifest) {
        return Err(ImportError::PinMismatch { wanted: wanted.clone(), actual: chosen.manifest });
    }
    Ok(vec![(wanted.clone(), chosen.manifest)])
}

fn choose_all(candidates: Vec<Candidate>) -> Result<Vec<(ImageReference, Digest)>, ImportError> {
    let mut named = Vec::new();
    for Candidate { manifest, names } in candidates {
        for name in names {
            named.push((name.parse().map_err(ImportError::Name)?, manifest.clone()));
        }
    }
    if named.is_empty() { Err(ImportError::Nameless) } else { Ok(named) }
}

/// Loads a container image from the import's staging directory, and verifies its architecture and
/// that all of its blobs are present.
fn load_and_verify(
    manifest: &Digest,
    architecture: &str,
    staging: &Staging<'_>,
) -> Result<Image, ImportError> {
    let read = |digest: &Digest| read_document(staging.open(digest)?, MAX_DOCUMENT_BYTES);
    let image = Image::read(manifest, read)
        .map_err(|cause| ImportError::Image { manifest: manifest.clone(), cause })?;
    if image.architecture != architecture {
        return Err(ImportError::Platform { architecture: architecture.to_owned() });
    }

    for blob in image.blobs() {
        let entry = blob.digest.to_string();
        let found = staging
            .find(&blob.digest)
            .map_err(|cause| ImportError::Entry { entry: entry.clone(), cause })?
            .ok_or_else(|| ImportError::Missing { path: entry.clone() })?;
        if found.size != blob.size {
            return Err(ImportError::WrongSize { entry, expected: blob.size, actual: found.size });
        }
    }

    Ok(image)
}

/// Writes a generated image manifest or config to the import's staging directory. JSON keys are
/// sorted, so that equal values have equal digests.
fn stage_json(value: &serde_json::Value, staging: &mut Staging<'_>) -> Result<Blob, ImportError> {
    staging.add(value.to_string().as_bytes()).map_err(ImportError::Staging)
}
