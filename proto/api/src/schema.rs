//! Generates the files that describe the API, from the `.proto` files and their comments:
//!
//! - `proto/generated/openapi.json`, for REST clients;
//! - `proto/generated/manifest.schema.json`, for editors;
//! - `docs/api-reference.md`.
//!
//! The files are checked in, so this module is compiled only for tests, which fail if a file is
//! stale. To rewrite them, run `UPDATE_DOCS=1 cargo test -p dray-api schema`.

mod comment;
mod openapi;
mod page;
mod tests;
mod types;
