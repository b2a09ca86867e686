//! A client of registries, by the OCI distribution specification.
//!
//! Owns: requests with their logins and repetitions, manifests, downloads that go on where they broke, uploads, searches,
//! and signatures of cosign. Must never: write a file, send a login to another registry than its own, or put a login
//! into an error. The store (`container-image`) verifies layers, because it also takes them from other nodes.
//!
//! The package `oci-client` isn't used, because its errors have no headers: `Retry-After` couldn't be obeyed.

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
mod tls;

pub use client::{Notify, Registry, Repository, Settings};
pub use error::RegistryError;
pub use login::Login;
pub use pull::Fetched;
pub use search::{Found, close_tags};
pub use signature::Keys;
