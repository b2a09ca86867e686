//! Locates the CRIU binary and drives it over RPC.
//!
//! Each RPC session has its own `criu swrk` process and exchanges protobuf messages with it over a
//! socket pair.

pub mod cache;
mod cgroups;
pub mod cow;
pub mod executables;
pub mod files;
pub mod ghosts;
pub mod image;
pub mod image_file;
pub mod jail;
pub mod join;
pub mod launch;
pub mod log;
pub mod memfds;
pub mod messages;
mod namespaces;
pub mod registers;
pub mod rpc;
pub mod session;
mod sys;
pub mod timers;
pub mod wire;
pub mod zombies;

pub use cache::{KernelCache, KernelCacheError};
pub use launch::{Criu, CriuError, CriuVersion};
pub use namespaces::SharedNamespaces;
pub use session::{
    CriuEnvironment, CriuEvent, CriuNotification, CriuSession, CriuSessionError, HookRefusal,
    HookResult, refusal,
};
pub use sys::ChildMount;
