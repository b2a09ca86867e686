//! Imports container images from OCI layouts (tar archive or directory), Docker archives and plain root file
//! system tars. Archives may be compressed.
//!
//! All blobs are staged and verified first. An image only becomes visible in the last step, when its
//! reference is stored, so a failed import leaves nothing behind.

mod commit;
mod docker;
mod error;
mod oci;
mod rootfs;
mod source;
mod staging;

use crate::manifest::host_architecture;
use std::io::Read;
use std::path::Path;

use serde::Serialize;

use self::source::ImportSource;
use self::staging::Staging;
use crate::config::ImageConfig;
use crate::digest::Digest;
use crate::image::{Image, MAX_DOCUMENT_BYTES};
use crate::reference::ImageReference;
use crate::store::ImageStore;
use crate::stream::read_document;

pub use self::commit::CommitOptions;
pub use self::error::ImportError;
pub(crate) use self::oci::REF_NAME;

/// Options for importing container images.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The name to give the imported container image. If `None`, the names in the archive are used.
    pub reference: Option<ImageReference>,
    /// The CPU architecture to select from a multi-platform image, by its OCI name (`amd64`, `arm64`).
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

/// A container image found in the archive or directory being imported: its manifest's digest and the names
/// that it has there.
struct Candidate {
    manifest: Digest,
    names: Vec<String>,
}

impl ImageStore {
    /// Imports the images in an OCI layout or `docker save` archive, which may be uncompressed, gzip or zstd.
    /// Returns one entry per image name.
    pub fn import(
        &self,
        reader: impl Read,
        options: &ImportOptions,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let mut staging = Staging::begin(self, options.max_bytes).map_err(ImportError::Staging)?;
        let source = ImportSource::read_archive(reader, &mut staging)?;
        self.import_source(&source, staging, options)
    }

    /// Imports the container images of an unpacked OCI layout.
    pub fn import_directory(
        &self,
        path: &Path,
        options: &ImportOptions,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let staging = Staging::begin(self, options.max_bytes).map_err(ImportError::Staging)?;
        self.import_source(&ImportSource::open_directory(path)?, staging, options)
    }

    /// Creates a single-layer container image from a tar of a root file system.
    pub fn import_rootfs(
        &self,
        reader: impl Read,
        reference: ImageReference,
        config: &ImageConfig,
        options: &ImportOptions,
    ) -> Result<ImportedImage, ImportError> {
        let mut staging = Staging::begin(self, options.max_bytes).map_err(ImportError::Staging)?;
        let candidate =
            rootfs::build_image(reader, config, &options.architecture, options.max_bytes, &mut staging)?;
        let imported = check_image(&candidate.manifest, reference, &options.architecture, &staging)?;
        self.publish(&mut staging, std::slice::from_ref(&imported))?;
        Ok(imported)
    }

    fn import_source(
        &self,
        source: &ImportSource,
        mut staging: Staging<'_>,
        options: &ImportOptions,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let candidates = find_images(source, &mut staging, &options.architecture)?;
        let named = choose(candidates, options.reference.as_ref())?;
        let imported = named
            .into_iter()
            .map(|(manifest, reference)| check_image(&manifest, reference, &options.architecture, &staging))
            .collect::<Result<Vec<_>, _>>()?;
        self.publish(&mut staging, &imported)?;
        Ok(imported)
    }

    /// Moves imported container images from the staging directory into the image store. Blobs are committed
    /// before names, so a name never refers to a missing blob.
    fn publish(&self, staging: &mut Staging<'_>, imported: &[ImportedImage]) -> Result<(), ImportError> {
        let mut names = Vec::new();
        for ImportedImage { reference, image } in imported {
            let digests = std::iter::once(&image.manifest).chain(image.blobs().map(|blob| &blob.digest));
            staging
                .commit(digests)
                .map_err(|cause| ImportError::Commit { manifest: image.manifest.clone(), cause })?;
            names.push((reference.clone(), image.manifest.clone()));
        }
        self.tag_images(&names).map_err(ImportError::Register)
    }
}

fn find_images(
    source: &ImportSource,
    staging: &mut Staging<'_>,
    architecture: &str,
) -> Result<Vec<Candidate>, ImportError> {
    if let Some(candidates) = oci::find_images(source, staging, architecture)? {
        return Ok(candidates);
    }
    docker::find_images(source, staging)?.ok_or(ImportError::NotAnImage)
}

/// Selects which of an archive's container images to import, and the name of each.
fn choose(
    candidates: Vec<Candidate>,
    wanted: Option<&ImageReference>,
) -> Result<Vec<(Digest, ImageReference)>, ImportError> {
    let Some(wanted) = wanted else { return choose_all(candidates) };
    let names: Vec<String> = candidates.iter().flat_map(|candidate| candidate.names.clone()).collect();
    let called = |candidate: &Candidate| {
        candidate
            .names
            .iter()
            .any(|name| name.parse::<ImageReference>().is_ok_and(|name| name == wanted.short()))
    };
    let pinned = |candidate: &Candidate| wanted.digest() == Some(&candidate.manifest);
    let only = candidates.len() == 1;
    let Some(chosen) = candidates.into_iter().find(|c| only || pinned(c) || called(c)) else {
        return Err(ImportError::Ambiguous { wanted: wanted.clone(), names });
    };
    match wanted.digest() {
        Some(digest) if *digest != chosen.manifest => {
            Err(ImportError::PinMismatch { wanted: wanted.clone(), actual: chosen.manifest })
        }
        Some(_) | None => Ok(vec![(chosen.manifest, wanted.clone())]),
    }
}

fn choose_all(candidates: Vec<Candidate>) -> Result<Vec<(Digest, ImageReference)>, ImportError> {
    let mut named = Vec::new();
    for Candidate { manifest, names } in candidates {
        for name in names {
            named.push((manifest.clone(), name.parse().map_err(ImportError::Name)?));
        }
    }
    if named.is_empty() { Err(ImportError::Nameless) } else { Ok(named) }
}

/// Loads a container image from the import's staging directory, and verifies its architecture and that all of
/// its blobs are present.
fn check_image(
    manifest: &Digest,
    reference: ImageReference,
    architecture: &str,
    staging: &Staging<'_>,
) -> Result<ImportedImage, ImportError> {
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
    Ok(ImportedImage { reference, image })
}

/// Writes a generated image manifest or config to the import's staging directory. JSON keys are sorted, so
/// that equal values have equal digests.
fn stage_json(what: &str, value: &impl Serialize, staging: &mut Staging<'_>) -> Result<Digest, ImportError> {
    let sorted = serde_json::to_value(value).and_then(|value| serde_json::to_vec(&value));
    let bytes = sorted.map_err(|cause| ImportError::Document { path: what.to_owned(), cause })?;
    staging.add(&bytes[..]).map(|blob| blob.digest).map_err(ImportError::Staging)
}

fn oci_digest(digest: &Digest) -> Result<oci_spec::image::Digest, ImportError> {
    digest.to_string().parse().map_err(ImportError::Specification)
}
