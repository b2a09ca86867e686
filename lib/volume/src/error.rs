//! The error type for failed system calls, with the operation and the path.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// An I/O operation on a file, directory or device failed.
#[derive(Debug, Error)]
#[error("failed to {operation} {path}")]
pub struct VolumeIoError {
    /// The attempted operation as a verb phrase, such as `open`.
    pub operation: &'static str,
    pub path: PathBuf,
    #[source]
    pub cause: io::Error,
}

/// Returns an adapter for `map_err` that adds the operation and the path to an I/O error.
pub(crate) fn failed<E: Into<io::Error>>(
    operation: &'static str,
    path: &Path,
) -> impl Fn(E) -> VolumeIoError {
    move |cause| VolumeIoError { operation, path: path.to_owned(), cause: cause.into() }
}
