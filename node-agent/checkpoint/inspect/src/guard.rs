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

pub use crate::spec::{Grant, KernelMount};

use checkpoint_criu::wire;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use thiserror::Error;

use crate::spec::RestoreSpec;
use checkpoint_fixups::locks::HeldLock;
use images::Images;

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
pub fn admit(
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
