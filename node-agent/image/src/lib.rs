//! A node's container image store: a directory that is filled from archives or blob by blob, and
//! whose images are unpacked into overlayfs layers.
//!
//! This crate verifies, stores, unpacks and exports images. It never runs anything, and never
//! trusts an archive's own metadata. All calls block and use `std::io` readers and writers.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use dray_image::{ImageStore, ImportOptions, UnpackLimits};
//!
//! let store = ImageStore::open("/var/lib/dray/images")?;
//! for imported in store.import(std::fs::File::open("redis.tar")?, &ImportOptions::default())? {
//!     let lower_directories = store.stack(&imported.image, &UnpackLimits::default())?;
//! }
//! # Ok(())
//! # }
//! ```

mod compression;
mod config;
mod digest;
mod durable;
mod export;
mod files;
mod gc;
mod healthcheck;
mod image;
mod import;
mod ingest;
mod manifest;
mod pax;
mod reference;
mod reserve;
mod store;
mod stream;
mod unpack;

pub use config::{ConfigError, ImageConfig};
pub use digest::{Blob, Digest, DigestError};
pub use files::{ImageFiles, inode_checksum};
pub use gc::{GcError, GcSummary};
pub use healthcheck::Healthcheck;
pub use image::{Image, ImageError, Layer, MAX_DOCUMENT_BYTES, SelectedManifest};
pub use import::{CommitOptions, ImportError, ImportOptions, ImportedImage};
pub use ingest::{BlobClaim, ImageDocuments, ImageIngest, IngestError};
pub use manifest::{Descriptor, ManifestOrIndex, OCI_MANIFEST, Platform, PlatformError};
pub use reference::{ImageReference, ReferenceError};
pub use reserve::DiskReserve;
pub use store::{ImageStore, StoreError};
pub use unpack::{
    EntryError, LayerError, UnpackError, UnpackLimits, rebuild_layer, stack_in_directories,
};
