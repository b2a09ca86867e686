//! The error of a failed system call or file operation, which says what was attempted.

use std::fmt::Display;
use std::io;
use std::path::Path;

/// A failed system call or file operation.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation}")]
pub struct OsError {
    operation: String,
    #[source]
    pub cause: io::Error,
}

impl OsError {
    /// `operation` is a verb phrase that completes "failed to".
    pub fn new(operation: impl Display, cause: impl Into<io::Error>) -> Self {
        Self { operation: operation.to_string(), cause: cause.into() }
    }
}

/// Turns the error of `std`, `nix` or `rustix` into an [`OsError`]. Allocates only on failure.
#[expect(clippy::missing_errors_doc, reason = "these only annotate an error")]
pub trait OsContext<T>: Sized {
    /// Reports an error as "failed to OPERATION".
    fn context(self, operation: impl Display) -> Result<T, OsError>;

    /// Reports an error as "failed to OPERATION PATH".
    fn path_context(self, operation: &str, path: impl AsRef<Path>) -> Result<T, OsError> {
        self.context(format_args!("{operation} {}", path.as_ref().display()))
    }
}

impl<T, E: Into<io::Error>> OsContext<T> for Result<T, E> {
    fn context(self, operation: impl Display) -> Result<T, OsError> {
        self.map_err(|cause| OsError::new(operation, cause))
    }
}
