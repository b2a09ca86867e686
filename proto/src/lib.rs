//! Dray's gRPC API.
//!
//! - [`v1`] is the public API, and [`internal`] is what only daemons say to each other. Both are
//!   generated.
//! - [`messages`] has the internal messages that consist of model values, and [`json`] encodes
//!   them.
//! - [`convert`] converts model types for the public API, except for manifests, which `dray-api`
//!   converts.
//! - [`rpc`] is what the generated clients and servers run on.
//! - [`time`] converts timestamps and durations.
//! - [`status`] has the reasons and details of errors.

#![forbid(unsafe_code)]

pub mod convert;
pub mod json;
pub mod messages;
pub mod rpc;
pub mod status;
pub mod time;
pub mod version;

pub use generated::internal::v1 as internal;
pub use generated::v1;

include!(concat!(env!("OUT_DIR"), "/kinds.rs"));

/// The encoded file descriptors of the public API, without comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors"));
/// The encoded file descriptors of the public API with their comments, for gRPC reflection and the
/// schemas.
pub const COMMENTED_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/commented.descriptors"));

/// The header in which a scheduler gives a node the key of a checkpoint that it imports.
pub const CHECKPOINT_KEY_HEADER: &str = "dray-checkpoint-key-bin";

/// Implements `Debug` without any field, so that passwords and secret values never appear in logs.
macro_rules! opaque_debug {
    ($package:ident: $($message:ident),+) => {$(
        impl std::fmt::Debug for $package::$message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )+};
}
opaque_debug!(v1: RegistrySettings, Secret, SecretValues, ApplyRequest, EnableIngressRequest);
opaque_debug!(v1: ApplyComposeRequest, DeleteComposeRequest, ComposeAttachment, ComposeFile);
opaque_debug!(v1: CreateTokenResponse, CreateJoinTokenResponse, ClusterKeyFile);
opaque_debug!(internal: CheckpointKeys, JoinTokenContents, JoinRequest, SchedulerSetup);

mod generated {
    #![allow(
        unreachable_pub,
        unused_qualifications,
        clippy::all,
        clippy::allow_attributes_without_reason,
        clippy::missing_errors_doc,
        clippy::too_many_lines,
        clippy::unwrap_used,
        rustdoc::all,
        reason = "generated code"
    )]

    /// The messages, clients and servers of the public API.
    pub mod v1 {
        tonic::include_proto!("dray.v1");
    }

    pub mod internal {
        /// The messages, clients and servers that only schedulers and agents use.
        pub mod v1 {
            tonic::include_proto!("dray.internal.v1");
        }
    }
}
