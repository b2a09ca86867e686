//! Locates the CRIU binary and drives it over RPC.
//!
//! Each RPC session has its own `criu swrk` process and exchanges protobuf messages with it over a socket
//! pair.

mod breakpoints;
pub mod cache;
mod cgroups;
pub mod cow;
pub mod image;
pub mod jail;
pub mod join;
pub mod launch;
pub mod log;
pub mod moves;
mod namespaces;
pub mod rpc;
pub mod session;
mod sys;
pub mod wire;

pub use breakpoints::QuickBreakpoints;
pub use cache::{CacheError, KernelCache};
pub use launch::{Criu, CriuError, Description, Version};
pub use moves::QuickMoves;
pub use namespaces::Shares;
pub use session::{Answer, Event, Notification, Place, Refused, Session, SessionError, refusal};
pub use sys::ChildMount;
