//! Usage errors, and the refusals that several commands handle.

use dray_client::CallError;
use dray_proto::status::Reason;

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

/// Whether a write was refused because its object has another etag than the request.
pub(crate) fn is_etag_mismatch(error: &anyhow::Error) -> bool {
    error.downcast_ref::<CallError>().is_some_and(|error| error.has_reason(Reason::EtagMismatch))
}
