//! Errors of a container image import.

use std::io;

use crate::digest::Digest;
use crate::image::ImageError;
use crate::reference::{ImageReference, ReferenceError};
use crate::store::StoreError;

/// An error importing a container image. A failed import leaves nothing visible in the image store.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The image store's staging directory is unusable, for example because it is full or not
    /// writable.
    #[error("failed to write the imported image to the temporary directory of the image store")]
    Staging(#[source] io::Error),
    /// The container image archive is unreadable or truncated.
    #[error("failed to read the image archive")]
    Archive(#[source] io::Error),
    /// One file of the container image archive is unreadable, truncated or too large.
    #[error("failed to read `{entry}` from the image archive")]
    Entry {
        /// Path of the file in the container image archive.
        entry: String,
        #[source]
        cause: io::Error,
    },
    /// The input of the image import is neither an OCI layout nor a Docker archive.
    #[error(
        "not an image: the archive has neither index.json (OCI layout) nor manifest.json (docker \
         save)"
    )]
    NotAnImage,
    /// An OCI manifest or index references a file that is not in the image archive.
    #[error("`{path}` not found in the image archive")]
    Missing { path: String },
    /// A blob's content doesn't match the digest in its name.
    #[error("digest mismatch: `{entry}` in the image archive has digest {actual}")]
    WrongDigest {
        /// Path of the blob in the container image archive.
        entry: String,
        actual: Digest,
    },
    /// A blob's size doesn't match its OCI descriptor.
    #[error(
        "size mismatch: `{entry}` in the image archive has {actual} bytes, expected {expected}"
    )]
    WrongSize {
        /// Path of the blob in the container image archive.
        entry: String,
        expected: u64,
        actual: u64,
    },
    /// A JSON document in the container image archive is malformed.
    #[error("failed to parse `{path}` in the image archive")]
    Document {
        path: String,
        #[source]
        cause: serde_json::Error,
    },
    /// OCI image indexes are nested more deeply than allowed.
    #[error("OCI image index {digest} is nested too deeply")]
    Depth {
        /// Digest of the innermost OCI image index.
        digest: Digest,
    },
    /// The archive has no container image for the requested platform.
    #[error("the image archive has no image for linux/{architecture}")]
    Platform { architecture: String },
    /// The container image's manifest or config is invalid, or the two are inconsistent.
    #[error("invalid image {manifest}")]
    Image {
        manifest: Digest,
        #[source]
        cause: ImageError,
    },
    /// An image name in the archive is not a valid reference.
    #[error("the image archive contains an invalid image name; specify a name for the image")]
    Name(#[source] ReferenceError),
    /// Neither the archive nor the caller provides a name for the container image.
    #[error("the image archive contains no image name; specify a name for the image")]
    Nameless,
    /// The archive contains multiple container images, and none matches the requested name.
    #[error(
        "the image archive contains multiple images, and none is named {wanted} (found: {})",
        names.join(", ")
    )]
    Ambiguous {
        wanted: ImageReference,
        /// The container image names found in the archive.
        names: Vec<String>,
    },
    /// The container image's digest differs from the one in the requested reference.
    #[error("digest mismatch: the image archive contains {actual}, expected {wanted}")]
    PinMismatch {
        wanted: ImageReference,
        /// Digest of the image manifest in the archive.
        actual: Digest,
    },
    /// The verified blobs could not be moved into the container image store.
    #[error("failed to add image {manifest} to the node's image store")]
    Commit {
        manifest: Digest,
        #[source]
        cause: io::Error,
    },
    /// The names of the imported container images could not be stored.
    #[error("failed to tag the imported images")]
    Register(#[source] StoreError),
}
