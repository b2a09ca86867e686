//! Dray's gRPC API and transport security.
//!
//! - [`v1`] is generated from `dray/v1/*.proto`.
//! - [`convert`] is the only path between wire and model types, and the only validator of external input.
//! - [`tls`] identifies the peer of a connection.
//! - [`connect`] opens connections and verifies the server's identity.
//! - [`accept`] accepts incoming connections.
//! - [`discovery`] finds the leader.
//! - [`authority`] issues the certificates.
//! - [`status`] carries per-field errors in gRPC statuses.

#![forbid(unsafe_code)]

pub mod accept;
pub mod authority;
pub mod connect;
pub mod convert;
pub mod discovery;
pub mod status;
pub mod tls;
pub mod version;

/// Prints only the registry's host, so that passwords never appear in logs.
impl std::fmt::Debug for v1::Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registry").field("host", &self.host).finish_non_exhaustive()
    }
}

/// The generated messages, clients and servers.
pub mod v1 {
    #![allow(
        missing_docs,
        unreachable_pub,
        unused_qualifications,
        clippy::all,
        clippy::allow_attributes_without_reason,
        clippy::too_many_lines,
        clippy::unwrap_used,
        reason = "generated code"
    )]
    tonic::include_proto!("dray.v1");

    /// The encoded file descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/dray.v1.descriptors"));
}
