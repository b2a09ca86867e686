//! Checkpoint and restore of containers: CRIU's RPC, and the files that move with a container.
//!
//! This crate knows one machine and no cluster. It never decides whether a container may run. After a dump the container is
//! frozen until the caller says whether to kill it. A restored container waits until the caller lets it run.
//!
//! - [`criu`]: the program, and a conversation with it
//! - [`dirty`]: which memory of a container is there, and which changed
//! - [`dump()`]: a running container becomes a directory of images; held until its fate is decided
//! - [`dump_together`]: several containers are dumped in one freeze
//! - [`restore()`]: a directory of images becomes a container, a child of the caller
//! - [`guard`]: images get no more than this node grants
//! - [`inject`]: calls made by another process on our behalf
//! - [`preflight`]: what would make a dump fail, found beforehand
//! - [`ranges`], [`pages`]: sets of pages, and a store of their contents on their way
//! - [`pager`]: gives a restored container its memory from that store, while it already runs
//! - [`freezer`], [`traced`], [`sockets`]: what keeps a container stopped, who still holds it, and what heals it if CRIU was
//!   killed
//! - [`withhold`]: memory that CRIU must not see
//! - [`verify`]: a restored container is compared with the frozen one, and gets back what CRIU loses
//! - [`locks`]: file locks, and those that a restore would lose
//! - [`terminals`]: controlling terminals, which a restore would lose
//! - [`loopback`]: keeps the connections within a task still while CRIU works
//! - [`files`]: a directory tree as a stream of checked chunks, and back

#[cfg(not(target_arch = "x86_64"))]
compile_error!(
    "the node agent supports only x86-64: dirty page tracking and syscall injection depend on its ABI"
);

pub mod bounded;
mod checksums;
pub mod criu;
pub mod dirty;
pub mod dump;
mod error;
pub mod files;
pub mod freezer;
pub mod guard;
pub mod inject;
pub mod locks;
pub mod loopback;
pub mod manifest;
mod netlink;
pub mod pager;
pub mod pages;
pub mod preflight;
pub mod ranges;
pub mod restore;
mod runaways;
pub mod sockets;
mod sys;
pub mod terminals;
mod together;
pub mod traced;
pub mod verify;
mod vfork;
mod vmas;
pub mod watches;
pub mod withhold;

pub use checksums::{Checksums, ContentsDiffer};
pub use criu::Criu;
pub use dirty::{Engine, Tracker, read_pages};
pub use dump::{DumpHooks, DumpSpec, Fate, Outcome, dump};
pub use error::chain;
pub use freezer::Freezer;
pub use manifest::Shares;
pub use pages::{SealedStore, Store, StoreError};
pub use ranges::{PAGE_BYTES, Ranges, Span};
pub use restore::{MountSource, RestoreSpec, Restored, restore};
pub use together::dump_together;
pub use withhold::Carried;
