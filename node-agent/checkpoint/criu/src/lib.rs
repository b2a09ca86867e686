//! CRIU as a program: finding it, and talking to it.
//!
//! Every conversation has a process of its own, `criu swrk`. Both sides send protobuf messages over a pair of sockets.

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
