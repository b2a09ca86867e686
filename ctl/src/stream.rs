//! Streaming gRPC calls that several `clusterctl` commands share.

pub(crate) mod container;
pub(crate) mod download;
pub(crate) mod exec;
pub(crate) mod forward;
pub(crate) mod logs;
pub(crate) mod upload;
