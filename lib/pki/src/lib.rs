//! The cluster's public key infrastructure, and the connections that it secures.
//!
//! - [`authority`] has the cluster key, and issues the certificates.
//! - [`tls`] has a daemon's or a user's credentials, and identifies the peer of a connection.
//! - [`connect`] opens connections and verifies the server's identity.
//! - [`accept`] accepts connections, and sorts them by their clients.
//! - [`join`] encodes join tokens.
//! - [`backup`] encrypts backups of the cluster's state.

#![forbid(unsafe_code)]

pub mod accept;
pub mod authority;
pub mod backup;
pub mod connect;
pub mod join;
pub mod tls;
