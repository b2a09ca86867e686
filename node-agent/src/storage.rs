//! What this node stores for its tasks.
//!
//! - [`images`]: this node's container images; registry pulls and pushes
//! - [`volumes`]: deletes and replicates volumes
//! - [`checkpoint`]: the checkpoint file format, and this node's checkpoint store
//! - [`secrets`]: provides secrets and configs to containers
//! - [`pending_imports`]: recent imports that may not be in the Raft log yet

pub mod checkpoint;
pub(crate) mod images;
pub(crate) mod pending_imports;
pub(crate) mod secrets;
pub(crate) mod volumes;
