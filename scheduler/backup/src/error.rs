//! Why a backup or a restore fails.

/// An error of a backup or a restore. The messages contain no credentials.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("repository {name} not found ({cause})")]
    NoRepository { name: String, cause: String },
    /// The user must change the schedule or its secret, or install something.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Failed(String),
}
