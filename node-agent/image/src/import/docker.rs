//! Reads `docker save` archives, whose `manifest.json` lists the paths of each image's config and
//! layers.
//!
//! Before version 25, Docker wrote only this format. Newer versions write `manifest.json` alongside
//! an OCI layout. The format has no OCI manifest, so the import generates one.

use std::collections::BTreeMap;

use oci_spec::image::MediaType;
use serde::Deserialize;
use serde_json::{Value, json};

use super::archive::ImageArchive;
use super::{Candidate, ImportError, Staging, stage_json};
use crate::compression::decompress;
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

/// Returns all container images in a `docker save` archive, or `None` if `archive` is not such an
/// archive.
pub(super) fn find_images(
    archive: &ImageArchive,
    staging: &mut Staging<'_>,
) -> Result<Option<Vec<Candidate>>, ImportError> {
    let Some(images) = archive.document::<Vec<SavedImage>>(DOCKER_MANIFEST, staging)? else {
        return Ok(None);
    };

    let mut candidates = Vec::new();
    for image in images {
        let require = |path: &String| {
            archive.find(path).ok_or_else(|| ImportError::Missing { path: path.clone() })
        };
        let config = require(&image.config)?;
        let layers = image.layers.iter().map(require).collect::<Result<Vec<_>, _>>()?;
        let manifest = write_manifest(&config, &layers, staging)?;
        candidates.push(Candidate { manifest, names: image.repo_tags.unwrap_or_default() });
    }

    Ok(Some(candidates))
}

/// Returns Docker's image names by config digest, for an OCI layout that also has a
/// `manifest.json`.
pub(super) fn names_by_config(
    archive: &ImageArchive,
    staging: &Staging<'_>,
) -> Result<BTreeMap<Digest, Vec<String>>, ImportError> {
    let images = archive.document::<Vec<SavedImage>>(DOCKER_MANIFEST, staging)?.unwrap_or_default();
    let mut names: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for image in images {
        if let (Some(config), Some(tags)) = (archive.find(&image.config), image.repo_tags) {
            names.entry(config.digest).or_default().extend(tags);
        }
    }
    Ok(names)
}

/// Generates an OCI manifest for an image config and layers, and writes it next to them in the
/// import's staging directory.
pub(super) fn write_manifest(
    config: &Blob,
    layers: &[Blob],
    staging: &mut Staging<'_>,
) -> Result<Digest, ImportError> {
    let describe_layer = |layer: &Blob| match staging.open(&layer.digest).and_then(decompress) {
        Ok((media_type, _)) => Ok(descriptor(media_type, layer)),
        Err(cause) => Err(ImportError::Entry { entry: layer.digest.to_string(), cause }),
    };

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MediaType::ImageManifest,
        "config": descriptor(MediaType::ImageConfig, config),
        "layers": layers.iter().map(describe_layer).collect::<Result<Vec<_>, _>>()?,
    });
    Ok(stage_json(&manifest, staging)?.digest)
}

fn descriptor(media_type: MediaType, blob: &Blob) -> Value {
    json!({ "mediaType": media_type, "digest": blob.digest, "size": blob.size })
}
