//! Usage errors.

/// A command-line usage error. `clusterctl` exits with code 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(pub(crate) String);

/// Returns early with a [`UsageError`], like `anyhow::bail!`.
macro_rules! bail_usage {
    ($($message:tt)+) => {
        return Err($crate::error::UsageError(format!($($message)+)).into())
    };
}
pub(crate) use bail_usage;
