//! The forms in which users see Dray's API. All of them derive from `proto/dray/v1`, so they can't
//! disagree.
//!
//! ```text
//! YAML, JSON, query string -> tree -> json::read -> message -> spec::read -> model
//!                      JSON, YAML <- json::Json <- message <- spec::write <- model
//! ```
//!
//! - [`manifest`] parses and validates manifests.
//! - [`object`] has what all kinds of objects share, and [`wait`] evaluates their conditions.
//! - [`summary`] sums up an object's state in a few words, for all clients alike.
//! - [`route`] maps HTTP requests to calls, and [`access`] maps calls to the rights that they
//!   require.
//! - The tests of `schema` generate the OpenAPI file, the JSON Schema and the reference.
//!
//! This crate does no I/O.

#![forbid(unsafe_code)]

pub mod access;
mod descriptor;
pub mod json;
pub mod manifest;
pub mod object;
pub mod redact;
pub mod route;
#[cfg(test)]
mod schema;
pub mod size;
pub mod spec;
pub mod summary;
pub mod tree;
pub mod wait;

pub use object::Object;

/// The `apiVersion` of every object.
pub const API_VERSION: &str = "dray/v1";

/// An etag that no object has. A missing object matches any etag, so a write with this one can only
/// create its object.
pub const ABSENT_ETAG: &str = "absent";
