//! Who makes a call, what they may do, and the record of it.
//!
//! - [`auth`]: authenticates users and daemons
//! - [`caller`]: the user behind a call: rights, revocation and audit entries
//! - [`share`]: each user's share of this scheduler
//! - [`audit`]: the audit log

pub mod audit;
pub mod auth;
pub mod caller;
pub mod share;
