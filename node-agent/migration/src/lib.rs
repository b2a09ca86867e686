//! Checkpoint and restore of containers. This crate has the dump and restore sequences, and
//! re-exports the crates in its subdirectories.
//!
//! It works on one machine, knows nothing of the cluster, and never decides whether a container may
//! run. After a dump, the container stays frozen until the caller kills or resumes it. A restored
//! container waits until the caller releases it.
//!
//! | crate | purpose |
//! | --- | --- |
//! | [`dray_inspect`] | preflight checks, validation of CRIU images, verification after a restore |
//! | [`dray_fixups`] | preserves what CRIU would lose |
//! | [`dray_memory`] | dirty page tracking, storage of received pages, the userfaultfd handler |
//! | [`dray_files`] | incremental copies of directory trees |
//! | [`dray_criu`] | runs CRIU, and speaks its RPC protocol |
//! | [`dray_process`] | the freezer, ptrace and syscall injection, which all of the above use |

pub mod dump;
mod escaped;
pub mod restore;

pub use criu::Criu;
pub use criu::SharedNamespaces;
pub use dirty::{DirtyPageTracker, DirtyTracking, read_pages};
pub use dray_criu as criu;
pub use dray_files as files;
pub use dray_fixups::{chroot, locks, loopback, sockets, terminals, watches};
pub use dray_inspect::{manifest, preflight, validation, verify};
pub use dray_memory::{dirty, exclude, pager, pages};
pub use dray_process::checksums::{Checksums, ContentsDiffer};
pub use dray_process::error::chain;
pub use dray_process::{bounded, freezer, inject, ranges, traced};
pub use dump::{DumpSpec, FrozenDump, HeldDump, PostDumpAction, PreparedDump};
pub use exclude::ExcludedMemory;
pub use freezer::Freezer;
pub use pages::{PageStore, PageStoreError, SealedStore};
pub use ranges::{PAGE_BYTES, Ranges, Span};
pub use restore::{MountSource, RestoreSpec, RestoredContainer, restore};
