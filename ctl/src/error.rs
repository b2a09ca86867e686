//! Errors of API requests, formatted for users.

use dray_proto::status::details;
use std::fmt;
use tonic::{Code, Status};

/// The error of a failed API request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// No scheduler responded.
    #[error(
        "unable to connect to any scheduler; tried:{}\n\
        if the schedulers are running, they may have lost quorum: see `clusterctl cluster status`\n\
        check that the cluster is running (`clusterctl local status`), or specify another scheduler with --server HOST:PORT or --socket PATH",
        .tried.iter().map(|(place, trouble)| format!("\n  {place}: {trouble}")).collect::<String>()
    )]
    Unreachable {
        /// The address of each scheduler tried, and its error.
        tried: Vec<(String, String)>,
    },
    /// The cluster rejected the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl CallError {
    /// Returns the gRPC code of the cluster's response, if there was one.
    pub(crate) fn code(&self) -> Option<Code> {
        match self {
            CallError::Unreachable { .. } => None,
            CallError::Refused(refusal) => Some(refusal.0.code()),
        }
    }
}

/// A gRPC error status from the cluster, displayed as a user-facing message.
#[derive(Debug)]
pub(crate) struct Refusal(pub(crate) Box<Status>);

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal(Box::new(status))
    }
}

impl std::error::Error for Refusal {}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let details = details(&self.0);
        let reason = if details.reason.is_empty() { code_name(self.0.code()) } else { &details.reason };
        match details.violations.as_slice() {
            [] => write!(f, "{} ({reason})", self.0.message())?,
            [only] => write!(f, "{}: {} ({reason})", only.field, only.problem)?,
            violations => {
                write!(f, "the request is invalid ({reason}):")?;
                for violation in violations {
                    write!(f, "\n  {}: {}", violation.field, violation.problem)?;
                }
            }
        }
        hint(self.0.code()).map_or(Ok(()), |hint| write!(f, "\n{hint}"))
    }
}

/// Returns the name of a gRPC status code.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "Ok",
        Code::Cancelled => "Cancelled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

/// Returns a hint for status codes whose remedy isn't obvious.
fn hint(code: Code) -> Option<&'static str> {
    match code {
        Code::Unauthenticated => {
            Some("hint: use a user certificate signed by this cluster's CA (--cert-dir, or --cert and --key)")
        }
        Code::Unimplemented => Some(
            "hint: the scheduler is older than clusterctl and does not support this request; see `clusterctl version`",
        ),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => None,
    }
}

/// A command-line usage error. `clusterctl` exits with code 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(pub(crate) String);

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
            assert_eq!(CallError::from(Refusal::from(status)).to_string(), text);
        }
    }
}
