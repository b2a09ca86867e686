//! The gRPC services that only agents and other schedulers call.
//!
//! - [`session`]: agent sessions: status reports in, assignments out
//! - [`endpoints`]: streams endpoint locations and the catalog to nodes
//! - [`schedulers`]: RPCs between schedulers

pub mod endpoints;
pub mod schedulers;
pub mod session;
