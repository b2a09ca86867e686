//! Reads `docker save` archives, whose `manifest.json` lists the paths of each image's config and layers.
//!
//! Before version 25, Docker wrote only this format. Newer versions write `manifest.json` alongside an OCI
//! layout. The format has no OCI manifest, so the import generates one.

use std::collections::BTreeMap;

use oci_spec::image::{Descriptor, ImageManifestBuilder, MediaType};
use serde::Deserialize;

use super::source::ImportSource;
use super::{Candidate, ImportError, Staging, oci_digest};
use crate::compression::Decompressed;
use crate::digest::{Blob, Digest};

const DOCKER_MANIFEST: &str = "manifest.json";

/// One container image in the `manifest.json` of a `docker save` archive.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Returns all container images in a `docker save` archive, or `None` if `source` is not such an archive.
pub(super) fn find_images(
    source: &ImportSource,
    staging: &mut Staging<'_>,
) -> Result<Option<Vec<Candidate>>, ImportError> {
    let Some(images) = source.document::<Vec<SavedImage>>(DOCKER_MANIFEST, staging)? else { return Ok(None) };
    let mut candidates = Vec::new();
    for image in images {
        let config = require(source, &image.config, staging)?;
        let layers =
            image.layers.iter().map(|path| require(source, path, staging)).collect::<Result<Vec<_>, _>>()?;
        let manifest = write_manifest(&config, &layers, staging)?;
        candidates.push(Candidate { manifest, names: image.repo_tags.unwrap_or_default() });
    }
    Ok(Some(candidates))
}

/// Returns Docker's image names by config digest, for an OCI layout that also has a `manifest.json`.
pub(super) fn names_by_config(
    source: &ImportSource,
    staging: &mut Staging<'_>,
) -> Result<BTreeMap<Digest, Vec<String>>, ImportError> {
    let images = source.document::<Vec<SavedImage>>(DOCKER_MANIFEST, staging)?.unwrap_or_default();
    let mut names: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for image in images {
        if let (Some(config), Some(tags)) = (source.find(&image.config, staging)?, image.repo_tags) {
            names.entry(config.digest).or_default().extend(tags);
        }
    }
    Ok(names)
}

/// Generates an OCI manifest for an image config and layers, and writes it next to them in the import's
/// staging directory.
pub(super) fn write_manifest(
    config: &Blob,
    layers: &[Blob],
    staging: &mut Staging<'_>,
) -> Result<Digest, ImportError> {
    let layers = layers.iter().map(|layer| describe_layer(layer, staging)).collect::<Result<Vec<_>, _>>()?;
    let manifest = ImageManifestBuilder::default()
        .schema_version(2_u32)
        .media_type(MediaType::ImageManifest)
        .config(Descriptor::new(MediaType::ImageConfig, config.size, oci_digest(&config.digest)?))
        .layers(layers)
        .build()
        .map_err(ImportError::Specification)?;
    super::stage_json("the image's manifest", &manifest, staging)
}

fn describe_layer(layer: &Blob, staging: &Staging<'_>) -> Result<Descriptor, ImportError> {
    let compression = staging
        .open(&layer.digest)
        .and_then(Decompressed::new)
        .map_err(|cause| ImportError::Entry { entry: layer.digest.to_string(), cause })?
        .compression();
    Ok(Descriptor::new(compression.layer_media_type(), layer.size, oci_digest(&layer.digest)?))
}

fn require(source: &ImportSource, path: &str, staging: &mut Staging<'_>) -> Result<Blob, ImportError> {
    source.find(path, staging)?.ok_or_else(|| ImportError::Missing { path: path.to_owned() })
}
