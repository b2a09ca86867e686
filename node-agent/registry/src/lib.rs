//! A registry client that implements the OCI distribution specification.
//!
//! This crate handles authentication, retries, manifests, resumable downloads, uploads, search and
//! cosign signatures. It never writes files, sends credentials to another registry, or includes
//! credentials in an error. Layers are verified by the store (`dray-image`), which also receives
//! them from other nodes.
//!
//! The `oci-client` crate isn't used because its errors omit response headers, so `Retry-After`
//! couldn't be honored.

mod cache;
mod client;
mod error;
mod http;
mod login;
mod pull;
mod push;
mod redirect;
mod retry;
mod search;
mod signature;
#[cfg(test)]
mod tests;
mod tls;

pub use cache::DocumentCache;
pub use client::{RegistryClient, RegistrySettings, Repository, RetryNotifier};
pub use error::RegistryError;
pub use login::Login;
pub use pull::FetchedManifest;
pub use search::{SearchResult, similar_tags};
pub use signature::TrustedKeys;
