//! Errors of API requests, formatted for users.

use dray_proto::status::details;
use tonic::{Code, Status};

/// The error of a failed API request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// No scheduler responded.
    #[error(
        "unable to connect to any scheduler; tried:{}\n\
        if the schedulers are running, they may have lost quorum: see `clusterctl cluster status`\n\
        check that the cluster is running (`clusterctl local status`), or specify another scheduler with --server HOST:PORT or --socket PATH",
        .tried.iter().map(|(address, error)| format!("\n  {address}: {error}")).collect::<String>()
    )]
    Unreachable {
        /// The address of each scheduler tried, and its error.
        tried: Vec<(String, String)>,
    },
    /// The cluster rejected the request.
    #[error("{}", describe(.0))]
    Refused(Box<Status>),
}

impl CallError {
    /// Returns the gRPC code of the cluster's response, if there was one.
    pub(crate) fn code(&self) -> Option<Code> {
        match self {
            CallError::Unreachable { .. } => None,
            CallError::Refused(status) => Some(status.code()),
        }
    }

    /// Whether the cluster rejected the request with this machine-readable reason, such as `ImageInUse`.
    pub(crate) fn has_reason(&self, reason: &str) -> bool {
        matches!(self, CallError::Refused(status) if details(status).reason == reason)
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Refused(Box::new(status))
    }
}

/// Formats a gRPC error status from the cluster for users.
fn describe(status: &Status) -> String {
    let details = details(status);
    let reason = if details.reason.is_empty() { format!("{:?}", status.code()) } else { details.reason };
    let problem = match details.violations.as_slice() {
        [] => format!("{} ({reason})", status.message()),
        [only] => format!("{}: {} ({reason})", only.field, only.problem),
        several => {
            let lines: String = several.iter().map(|v| format!("\n  {}: {}", v.field, v.problem)).collect();
            format!("the request is invalid ({reason}):{lines}")
        }
    };
    let hint = match status.code() {
        Code::Unauthenticated => {
            "use a user certificate signed by this cluster's CA (--cert-dir, or --cert and --key)"
        }
        Code::Unimplemented => {
            "the scheduler is older than clusterctl and does not support this request; see `clusterctl version`"
        }
        _ => return problem,
    };
    format!("{problem}\nhint: {hint}")
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::validate::Violation;
    use dray_proto::convert::ValidationError;
    use dray_proto::status::with_reason;

    #[test]
    fn formats_refusals() {
        let violation = |field: &str| Violation { field: field.into(), problem: "is bad".into() };
        let two = ValidationError { violations: vec![violation("a"), violation("b[0]")] };
        for (status, text) in [
            (
                with_reason(Code::NotFound, "UnknownTask", "there is no task x-0"),
                "there is no task x-0 (UnknownTask)",
            ),
            (Status::new(Code::Aborted, "changed"), "changed (Aborted)"),
            (ValidationError::field("task", "is bad").into(), "task: is bad (Invalid)"),
            (two.into(), "the request is invalid (Invalid):\n  a: is bad\n  b[0]: is bad"),
        ] {
            assert_eq!(CallError::from(status).to_string(), text);
        }
    }
}
