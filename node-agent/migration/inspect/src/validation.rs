//! Validates CRIU images against the container's security context on this node before CRIU reads
//! them.
//!
//! CRIU runs as root on the node and trusts its images, but they come from another node or from a
//! file that a user imported. Validation rejects images that request more privileges than the
//! container would get if it were started on this node.
//!
//! A task started on another kernel, or before a rolling upgrade, may lack some of this node's
//! restrictions. Such a task is indistinguishable from a forged one, so validation adds the
//! restrictions to the images (see [`AddedRestriction`]).
//!
//! Some attributes need no check. A restored process sets its own priority, `oom_score_adj`,
//! security label and all rlimits except `RLIMIT_NOFILE`. It does so inside its user namespace,
//! where the kernel allows no more than it inherited from the shim.
//!
//! Validation does not protect against bugs in CRIU itself. See `docs/security.md` for the
//! consequences.

mod files;
mod format;
mod images;
mod mounts;
mod namespaces;
mod paths;
mod processes;
mod schema;
mod seccomp;
mod vdso;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use dray_criu::wire;
use dray_fixups::locks::HeldLock;
use images::ImageDir;
use thiserror::Error;

use crate::manifest::DumpManifest;
use crate::spec::RestoreSpec;
pub use crate::spec::{KernelMount, RestoreSecurityContext};

/// A restriction of this node that was missing from the CRIU images and that image validation
/// added.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
pub enum AddedRestriction {
    /// The processes keep their seccomp filters, and get this node's as well.
    #[error("this node's seccomp filter is added to the container's existing filters")]
    SeccompFilter,
    /// A mount was added to mask this path or make it read-only.
    #[error("{0} is masked or made read-only")]
    MaskedOrReadOnly(PathBuf),
}

/// The reason CRIU images failed validation and must not be restored.
#[derive(Debug, Error)]
pub enum ImageValidationError {
    /// The CRIU images request something that this node does not allow, as described by the
    /// message.
    #[error("{0}")]
    Forbidden(String),
    #[error(
        "the CRIU images have the unknown field {field} in `{message}`: use the version of CRIU \
         that Dray is tested with"
    )]
    UnknownField { message: &'static str, field: u32 },
    #[error("a checkpoint image file is not in CRIU 4 format")]
    Malformed(#[from] wire::MalformedMessage),
    #[error("failed to access {path:?}")]
    Io {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
}

/// Returns [`ImageValidationError::Forbidden`] with a formatted message unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)+) => {
        match $condition {
            true => {}
            false => return Err($crate::validation::ImageValidationError::Forbidden(
                format!($($text)+)
            )),
        }
    };
}
use require;

/// Validates the CRIU images and adds any restrictions they lack. All mounts in `spec` must already
/// be mounted and populated. Idempotent.
///
/// # Errors
/// Returns `Forbidden` if the images ask for more than `security` allows, and other variants if
/// they can't be accessed or understood. They may be partly patched, and must not be restored.
pub fn validate_images(
    spec: &RestoreSpec,
    security: &RestoreSecurityContext,
    manifest: &DumpManifest,
) -> Result<BTreeSet<AddedRestriction>, ImageValidationError> {
    let mut images = ImageDir::open(&spec.images)?;
    let processes = processes::validate(&mut images, security)?;
    let mount_namespace =
        namespaces::validate(&mut images, spec.shares, &security.ids, &processes)?;
    seccomp::ensure_filters(&mut images, &security.filters, &processes)?;
    for process in &processes {
        // A zombie has no threads, and no memory to check.
        if !process.threads.is_empty() {
            vdso::check(&images, process, &manifest.handler_returns)?;
        }
    }

    let mount_tree = mounts::validate(&mut images, spec, security, mount_namespace)?;
    files::validate(&images, security, &mount_tree)?;
    for lock in &manifest.locks {
        check_lock(lock)?;
    }
    images.check_fields()?;

    images.finish()
}

/// Checks only that Dray knows every CRIU image in a directory, and each of their fields.
///
/// # Errors
/// Returns `Forbidden` for an unknown file, `UnknownField` for an unknown field, and `Malformed` or
/// `Io` for an image that can't be read.
pub fn check_format(images: &Path) -> Result<(), ImageValidationError> {
    ImageDir::open(images)?.check_fields()
}

/// Validates the descriptor and byte range of a file lock to restore. Locks come from the
/// checkpoint's untrusted manifest, and the container's shim does arithmetic on them.
fn check_lock(&HeldLock { process, fd, lock, .. }: &HeldLock) -> Result<(), ImageValidationError> {
    let last = lock.last.unwrap_or(lock.start);
    let is_possible = fd >= 0 && lock.start <= last && i64::try_from(last).is_ok();
    require!(is_possible, "process {process} has a file lock with an invalid descriptor or range");
    Ok(())
}

fn failed<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> ImageValidationError {
    move |cause| ImageValidationError::Io { path: path.to_owned(), cause: cause.into() }
}
