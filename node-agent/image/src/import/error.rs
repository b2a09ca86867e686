//! Errors of an image import.

use std::io;

use oci_spec::OciSpecError;

use crate::digest::Digest;
use crate::image::ImageError;
use crate::reference::{ImageReference, ReferenceError};
use crate::store::StoreError;

/// An error importing an image. A failed import leaves nothing visible in the store.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The store's staging area is unusable, for example because it is full or not writable.
    #[error("failed to stage the image import")]
    Staging(#[source] io::Error),
    /// The archive is unreadable or truncated.
    #[error("failed to read the image archive")]
    Archive(#[source] io::Error),
    /// One file of the archive is unreadable, truncated or too large.
    #[error("failed to read `{entry}` from the image archive")]
    Entry {
        /// Path of the file in the archive.
        entry: String,
        #[source]
        cause: io::Error,
    },
    /// The source is neither an OCI layout nor a Docker archive.
    #[error("not an image: the archive has neither index.json (OCI layout) nor manifest.json (docker save)")]
    NotAnImage,
    /// A manifest or index references a file that is not in the archive.
    #[error("`{path}` not found in the image archive")]
    Missing { path: String },
    /// A blob's content doesn't match the digest in its name.
    #[error("digest mismatch: `{entry}` in the image archive has digest {actual}")]
    WrongDigest {
        /// Path of the blob in the archive.
        entry: String,
        actual: Digest,
    },
    /// A blob's size doesn't match its descriptor.
    #[error("size mismatch: `{entry}` in the image archive has {actual} bytes, expected {expected}")]
    WrongSize {
        /// Path of the blob in the archive.
        entry: String,
        expected: u64,
        actual: u64,
    },
    /// A JSON document in the archive is malformed.
    #[error("failed to parse `{path}` in the image archive")]
    Document {
        path: String,
        #[source]
        cause: serde_json::Error,
    },
    /// Image indexes are nested more deeply than allowed.
    #[error("index {digest} is nested too deeply")]
    Depth {
        /// The innermost index.
        digest: Digest,
    },
    /// The archive has no image for the requested platform.
    #[error("the image archive has no image for linux/{architecture}")]
    Platform { architecture: String },
    /// The image's manifest or config is invalid, or the two are inconsistent.
    #[error("invalid image {manifest}")]
    Image {
        manifest: Digest,
        #[source]
        cause: ImageError,
    },
    /// Generating an OCI manifest or config failed.
    #[error("failed to generate the image manifest or config")]
    Specification(#[source] OciSpecError),
    /// An image name in the archive is not a valid reference.
    #[error("the image archive contains an invalid image name; specify a name for the image")]
    Name(#[source] ReferenceError),
    /// Neither the archive nor the caller provides an image name.
    #[error("the image archive contains no image name; specify a name for the image")]
    Nameless,
    /// The archive contains multiple images, and none matches the requested name.
    #[error("the image archive contains multiple images, and none is named {wanted} (found: {})", names.join(", "))]
    Ambiguous {
        wanted: ImageReference,
        /// The image names found in the archive.
        names: Vec<String>,
    },
    /// The image's digest differs from the one in the requested reference.
    #[error("digest mismatch: the image archive contains {actual}, expected {wanted}")]
    PinMismatch {
        wanted: ImageReference,
        /// Digest of the manifest in the archive.
        actual: Digest,
    },
    /// The verified blobs could not be moved into the store.
    #[error("failed to add image {manifest} to the store")]
    Commit {
        manifest: Digest,
        #[source]
        cause: io::Error,
    },
    /// The references of the imported images could not be stored.
    #[error("failed to tag the imported images")]
    Register(#[source] StoreError),
}
