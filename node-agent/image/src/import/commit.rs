//! Creates a container image by adding one layer to a base image, like `docker commit`.

use std::io::Read;

use flate2::read::GzEncoder;
use serde_json::{Value, json};

use super::{ImportError, ImportOptions, ImportedImage, Staging, docker, stage_json};
use crate::digest::Digest;
use crate::image::Image;
use crate::reference::ImageReference;
use crate::store::ImageStore;
use crate::stream::HashingReader;

/// Options for creating a container image like `docker commit`: its name, and the history entry for
/// its new layer.
#[derive(Clone, Debug)]
pub struct CommitOptions {
    /// The new container image's name.
    pub reference: ImageReference,
    /// Creation time of the new image layer, in RFC 3339 format.
    pub created: String,
    /// The command that created the new image layer.
    pub created_by: String,
    /// The user's comment on the new image layer.
    pub comment: String,
}

impl ImageStore {
    /// Creates a container image from `base` plus `layer`, an uncompressed tar. The new image
    /// inherits the command, environment and user of `base`.
    ///
    /// # Errors
    /// `Archive` if `layer` can't be read or staged, and `Staging` or `Missing` if a blob of `base`
    /// is gone. Also fails if the new image has too many layers or can't be stored.
    pub fn commit(
        &self,
        base: &Image,
        layer: impl Read,
        commit: &CommitOptions,
    ) -> Result<ImportedImage, ImportError> {
        let mut staging = Staging::begin(self, ImportOptions::default().max_bytes)
            .map_err(ImportError::Staging)?;
        // The layer is stored compressed, but the config lists the digest of the uncompressed tar.
        let mut uncompressed = HashingReader::new(layer);
        let layer_blob = staging
            .add(GzEncoder::new(&mut uncompressed, flate2::Compression::fast()))
            .map_err(ImportError::Archive)?;
        let (diff_id, _size) = uncompressed.finish();

        let base_config = staging.open(&base.config_blob.digest).map_err(ImportError::Staging)?;
        let mut configuration =
            serde_json::from_reader(std::io::BufReader::new(base_config)).map_err(|cause| {
                ImportError::Document { path: base.config_blob.digest.to_string(), cause }
            })?;
        add_layer(&mut configuration, &diff_id, commit);

        let config = stage_json(&configuration, &mut staging)?;
        let layers: Vec<_> = base
            .layers
            .iter()
            .map(|base_layer| base_layer.blob.clone())
            .chain([layer_blob])
            .collect();
        let manifest = docker::write_manifest(&config, &layers, &mut staging)?;

        let names = vec![(commit.reference.clone(), manifest)];
        let mut one_image_per_name = self.publish(staging, names, &base.architecture)?;
        Ok(one_image_per_name.remove(0))
    }
}

/// Appends a layer to an image config. Edits raw JSON to preserve non-OCI fields such as Docker's
/// `Healthcheck`.
fn add_layer(configuration: &mut Value, diff_id: &Digest, commit: &CommitOptions) {
    let Some(Value::Array(layers)) = configuration.pointer_mut("/rootfs/diff_ids") else { return };
    // A history must have an entry for each layer.
    let blank = vec![json!({}); layers.len()];
    layers.push(json!(diff_id));

    let mut history =
        configuration["history"].as_array().filter(|old| !old.is_empty()).cloned().unwrap_or(blank);
    history.push(json!({
        "created": commit.created,
        "created_by": commit.created_by,
        "comment": commit.comment,
    }));
    configuration["history"] = history.into();

    configuration["created"] = json!(commit.created);
}
