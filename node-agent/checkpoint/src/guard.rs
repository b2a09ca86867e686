//! Checks images against what this node grants to the container, before CRIU reads them.
//!
//! CRIU runs as the node's root and believes its images. But they come from another node, or from a file that a user has imported.
//! So the guard refuses images that ask for more than a container of this node would have if it were started here.
//!
//! A task may have been started on another kernel, or before a rolling upgrade, and then lacks some of this node's
//! restrictions. The guard can't tell such a task from a forged one. It writes the restrictions into the images, see [`Tightened`].
//!
//! Some things need no check. A restored process sets its own priority, `oom_score_adj` and security label, and all limits but that
//! of open files. It does so inside of its user namespace, where the kernel allows no more than the shim has passed on.
//!
//! The guard doesn't find mistakes in CRIU's own code. `docs/security.md` says what follows from that.

mod files;
mod images;
mod mounts;
mod namespaces;
mod paths;
mod processes;
mod seccomp;
mod vdso;
pub mod wire;

pub(crate) use images::IMAGE_BYTES_MAX;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::locks::HeldLock;
use crate::restore::RestoreSpec;
use images::Images;

/// What this node grants to a container, beside the mounts of its [`RestoreSpec`]. Nothing of it may come from the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The lines of `uid_map` and `gid_map`: the first id in the container, the first on the node, and how many.
    pub ids: Vec<[u32; 3]>,
    /// The capabilities that a process may have, one bit for each.
    pub capabilities: u64,
    /// Whether every process must have the flag no-new-privileges.
    pub no_new_privileges: bool,
    /// The seccomp programs that every thread must have, as the kernel takes them.
    pub filters: Vec<Vec<u8>>,
    /// The highest hard limit of open files.
    pub open_files: u64,
    /// Whether the root file system must be read-only.
    pub read_only_root: bool,
    /// The file systems that CRIU mounts anew, by their mount points.
    pub kernel_mounts: BTreeMap<PathBuf, KernelMount>,
    /// The paths in these file systems that must be read-only.
    pub read_only_paths: BTreeSet<PathBuf>,
    /// Those mounts of the [`RestoreSpec`] that hide something, and so must not be left out.
    pub masked_paths: BTreeSet<PathBuf>,
}

/// A file system that shows one of the container's namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMount {
    /// The type of the file system: `proc`, `sysfs`, `devpts` or `mqueue`.
    pub kind: String,
    /// The `MOUNT_ATTR_*` flags of the mount.
    pub attributes: u64,
}

/// A restriction of this node that the images lacked, and that the guard has added.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
pub enum Tightened {
    /// The processes keep their seccomp filters, and get this node's as well.
    #[error("it gets this node's seccomp filter in addition to its own")]
    Filter,
    /// A mount now hides this path, or makes it read-only.
    #[error("{0} becomes hidden or read-only")]
    Covered(PathBuf),
}

/// Why images must not be restored.
#[derive(Debug, Error)]
pub enum GuardError {
    /// The images ask for something that this node doesn't grant. The text says what.
    #[error("{0}")]
    Forbidden(String),
    /// An image isn't what CRIU writes.
    #[error("an image is not as CRIU 4 writes it")]
    Malformed(#[from] wire::Malformed),
    /// A file can't be read or written.
    #[error("use {path:?}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

/// Returns [`GuardError::Forbidden`] with a formatted text, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)+) => {
        match $condition {
            true => {}
            false => return Err($crate::guard::GuardError::Forbidden(format!($($text)+))),
        }
    };
}
use require;

/// Checks the images, and adds the restrictions that they lack. All mounts of `spec` must be in their places, with their files.
/// Safe to repeat.
pub(crate) fn admit(
    spec: &RestoreSpec,
    grant: &Grant,
    locks: &[HeldLock],
) -> Result<BTreeSet<Tightened>, GuardError> {
    let mut images = Images::open(&spec.images)?;
    let processes = processes::admit(&mut images, grant)?;
    let mount_namespace = namespaces::admit(&mut images, spec.shares, &grant.ids, &processes)?;
    seccomp::admit(&mut images, &grant.filters, &processes)?;
    processes
        .iter()
        .filter(|process| !process.threads.is_empty())
        .try_for_each(|process| vdso::check(&images, process))?;
    let tree = mounts::admit(&mut images, spec, grant, mount_namespace)?;
    files::check(&images, grant, &tree)?;
    locks.iter().try_for_each(check_lock)?;
    images.finish()
}

/// The locks come from the checkpoint's description, and the shim calculates with their numbers.
fn check_lock(&HeldLock { process, fd, lock }: &HeldLock) -> Result<(), GuardError> {
    let last = lock.last.unwrap_or(lock.start);
    let is_possible = fd >= 0 && lock.start <= last && i64::try_from(last).is_ok();
    require!(is_possible, "process {process} has a file lock that can't exist");
    Ok(())
}
