//! Loads and validates a container image's manifest and config.

mod select;

use std::{fs, io};

use oci_spec::image::{Descriptor, ImageConfiguration, ImageManifest};
use serde::de::DeserializeOwned;

pub use self::select::SelectedManifest;
pub(crate) use self::select::select;
use crate::config::{ConfigError, ImageConfig};
use crate::digest::{Blob, Digest, DigestError};
use crate::healthcheck::Healthcheck;
use crate::manifest::{Platform, PlatformError};
use crate::store::ImageStore;

/// overlayfs's `OVL_MAX_STACK`. Each layer takes a loop device.
const LAYERS_MAX: usize = 500;

/// Maximum size of a container image's manifest or config. Real ones are small, so anything larger
/// is an attack or a mistake. The OCI distribution specification expects manifests of up to this
/// size to work.
pub const MAX_DOCUMENT_BYTES: u64 = 4 << 20;

/// A container image whose manifest, config and layer blobs are all in the node's image store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The manifest digest, which identifies the container image. For an image pulled by the digest
    /// of a multi-platform index, this is the index digest.
    pub manifest: Digest,
    /// If `manifest` is a multi-platform OCI index, the manifest selected from it for this node's
    /// platform.
    pub platform_manifest: Option<Blob>,
    /// The indexes below `manifest` that are needed to find `platform_manifest`.
    pub nested_indexes: Vec<Blob>,
    /// The CPU architecture, by its OCI name (`amd64`, `arm64`).
    pub architecture: String,
    pub config_blob: Blob,
    /// The container image's execution defaults, such as its entrypoint and environment.
    pub config: ImageConfig,
    /// The container image's layers, base layer first.
    pub layers: Vec<Layer>,
}

/// One layer of a container image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The layer's blob as it was received, compressed or not.
    pub blob: Blob,
    /// Digest of the layer's uncompressed tar. Also the name of its unpacked directory.
    pub diff_id: Digest,
}

/// An error loading a container image from its manifest and config.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The container image's manifest or config could not be read.
    #[error("failed to read {document} {digest}")]
    Read {
        /// Which of the image's documents is unreadable: `manifest` or `configuration`.
        document: &'static str,
        digest: Digest,
        #[source]
        cause: io::Error,
    },
    /// The container image's manifest or config is malformed.
    #[error("failed to parse {document} {digest}")]
    Parse {
        /// Which of the image's documents is malformed: `manifest` or `configuration`.
        document: &'static str,
        digest: Digest,
        #[source]
        cause: serde_json::Error,
    },
    /// The container image's manifest or config contains a malformed or non-SHA-256 digest.
    #[error("{document} {digest} has an invalid blob reference")]
    Digest {
        /// Which of the image's documents contains the invalid digest: `manifest` or
        /// `configuration`.
        document: &'static str,
        /// Digest of the image manifest or config that contains the invalid blob reference.
        digest: Digest,
        #[source]
        cause: DigestError,
    },
    /// The container image's config contains an invalid value.
    #[error("invalid image config {digest}")]
    Config {
        digest: Digest,
        #[source]
        cause: ConfigError,
    },
    /// The multi-platform image index has no manifest for this node's platform.
    #[error(transparent)]
    Platform(#[from] PlatformError),
    /// The container image's manifest and config list different numbers of layers.
    #[error("manifest {digest} lists {layers} layers, but its config lists {diff_ids}")]
    LayerCount { digest: Digest, layers: usize, diff_ids: usize },
    #[error("image {digest} has more than {LAYERS_MAX} layers, which overlayfs can't stack")]
    TooManyLayers { digest: Digest },
    #[error("index {digest} has too many nested indexes; use the digest of one platform's image")]
    TooManyIndexes { digest: Digest },
}

impl ImageStore {
    /// Loads a container image by its manifest digest, as returned by [`list`](Self::list).
    ///
    /// # Errors
    /// `Read` if the store lacks the manifest or config, `Platform` if an index has no image for
    /// this node, and another variant if a document is invalid. Layer blobs aren't checked.
    pub fn image(&self, manifest: &Digest) -> Result<Image, ImageError> {
        Image::read(manifest, |blob| fs::read(self.blob_path(blob)))
    }
}

impl Image {
    /// Assembles a container image from its manifest and config, which `read_blob` fetches.
    pub(crate) fn read(
        digest: &Digest,
        mut read_blob: impl FnMut(&Digest) -> io::Result<Vec<u8>>,
    ) -> Result<Self, ImageError> {
        // `digest` names either the manifest itself or a multi-platform index that points to it.
        let selected = select(digest, &Platform::host(), &mut read_blob)?;
        let manifest: ImageManifest = parse("manifest", digest, &selected.bytes)?;

        let config_blob = parse_descriptor("manifest", digest, manifest.config())?;
        let config_bytes = read_document("configuration", &config_blob.digest, &mut read_blob)?;
        let oci_config: ImageConfiguration =
            parse("configuration", &config_blob.digest, &config_bytes)?;
        let config = ImageConfig::from_oci(&oci_config)
            .map_err(|cause| ImageError::Config { digest: config_blob.digest.clone(), cause })?;
        // The health check is a Docker extension, which `oci_config` lacks.
        let config = ImageConfig { healthcheck: Healthcheck::read(&config_bytes), ..config };

        let layers = pair_layers(digest, &manifest, &config_blob.digest, &oci_config)?;
        let architecture = oci_config.architecture().to_string();
        Ok(Self {
            manifest: digest.clone(),
            platform_manifest: selected.entry.map(|entry| entry.blob()),
            nested_indexes: selected.nested_indexes,
            architecture,
            config_blob,
            config,
            layers,
        })
    }

    /// The digest of the platform-specific manifest that lists the image's layers, never that of an
    /// index.
    pub fn platform_manifest_digest(&self) -> &Digest {
        self.platform_manifest.as_ref().map_or(&self.manifest, |chosen| &chosen.digest)
    }

    /// Returns all of the container image's blobs except the top-level manifest or index.
    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        self.nested_indexes.iter().chain(&self.platform_manifest).chain(self.config_and_layers())
    }

    /// Returns the blobs that the platform's manifest refers to.
    pub fn config_and_layers(&self) -> impl Iterator<Item = &Blob> {
        [&self.config_blob].into_iter().chain(self.layers.iter().map(|layer| &layer.blob))
    }

    /// Total size of [`blobs`](Self::blobs), in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.blobs().map(|blob| blob.size).sum()
    }
}

fn read_document(
    document: &'static str,
    digest: &Digest,
    read: impl FnOnce(&Digest) -> io::Result<Vec<u8>>,
) -> Result<Vec<u8>, ImageError> {
    read(digest).map_err(|cause| ImageError::Read { document, digest: digest.clone(), cause })
}

fn parse<T: DeserializeOwned>(
    document: &'static str,
    digest: &Digest,
    bytes: &[u8],
) -> Result<T, ImageError> {
    let malformed = |cause| ImageError::Parse { document, digest: digest.clone(), cause };
    serde_json::from_slice(bytes).map_err(malformed)
}

fn parse_descriptor(
    document: &'static str,
    digest: &Digest,
    descriptor: &Descriptor,
) -> Result<Blob, ImageError> {
    let name = parse_digest(document, digest, descriptor.digest().as_ref())?;
    Ok(Blob { digest: name, size: descriptor.size() })
}

fn parse_digest(document: &'static str, digest: &Digest, text: &str) -> Result<Digest, ImageError> {
    text.parse().map_err(|cause| ImageError::Digest { document, digest: digest.clone(), cause })
}

/// Pairs each layer blob in the manifest with the diff ID at the same position in the config.
fn pair_layers(
    manifest_digest: &Digest,
    manifest: &ImageManifest,
    config_digest: &Digest,
    configuration: &ImageConfiguration,
) -> Result<Vec<Layer>, ImageError> {
    let diff_ids = configuration.rootfs().diff_ids();
    let layers = manifest.layers();
    if layers.len() > LAYERS_MAX {
        return Err(ImageError::TooManyLayers { digest: manifest_digest.clone() });
    }

    if layers.len() != diff_ids.len() {
        return Err(ImageError::LayerCount {
            digest: manifest_digest.clone(),
            layers: layers.len(),
            diff_ids: diff_ids.len(),
        });
    }

    let mut paired = Vec::new();
    for (descriptor, diff_id) in layers.iter().zip(diff_ids) {
        let diff_id = parse_digest("configuration", config_digest, diff_id)?;
        paired.push(Layer {
            blob: parse_descriptor("manifest", manifest_digest, descriptor)?,
            diff_id,
        });
    }
    Ok(paired)
}
