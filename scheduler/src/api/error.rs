//! Maps errors to gRPC status codes.

use crate::raft::error::{ProposeError, ReadError};
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::status::{agent_error_message, not_leader, with_reason};
use scheduler_core::Refusal;
use std::fmt::Display;
use std::str::FromStr;
use tonic::{Code, Status};

/// Converts a command's `Refusal` to a gRPC status. Its variant name becomes the machine-readable error
/// reason, and invalid fields go into the status details.
pub fn refusal_status(refusal: Refusal) -> Status {
    let code = match refusal {
        Refusal::Invalid { violations } => return ValidationError { violations }.into(),
        Refusal::RequestIdReused { .. } | Refusal::InvalidAttachTarget { .. } => Code::InvalidArgument,
        Refusal::UnknownWorkload { .. }
        | Refusal::UnknownTask { .. }
        | Refusal::UnknownNode { .. }
        | Refusal::UnknownMigration { .. }
        | Refusal::UnknownCheckpoint { .. }
        | Refusal::UnknownSecret { .. }
        | Refusal::UnknownVolume { .. }
        | Refusal::UnknownImage { .. } => Code::NotFound,
        // The request conflicts with a concurrent change, so the caller should read again and retry.
        Refusal::EtagMismatch { .. } | Refusal::Stale { .. } => Code::Aborted,
        Refusal::NoAddress { .. } => Code::ResourceExhausted,
        // The request can't succeed until the cluster state changes.
        _ => Code::FailedPrecondition,
    };
    with_reason(code, &reason(&refusal), refusal.to_string())
}

/// Returns the `Refusal`'s variant name in CamelCase.
fn reason(refusal: &Refusal) -> String {
    format!("{refusal:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Status {
        match error {
            ProposeError::Refused(refusal) => refusal_status(*refusal),
            ProposeError::NotLeader(leader) => not_leader(leader.as_deref()),
            ProposeError::NoLeader => with_reason(Code::Unavailable, "NoLeader", error.to_string()),
            ProposeError::Uninitialized => ReadError::Uninitialized.into(),
            ProposeError::Unknown => with_reason(Code::Unavailable, "Unknown", error.to_string()),
            ProposeError::Overloaded => with_reason(Code::ResourceExhausted, "Overloaded", error.to_string()),
            ProposeError::ClusterVersionTooOld { .. } => {
                with_reason(Code::FailedPrecondition, "ClusterVersionTooOld", error.to_string())
            }
            ProposeError::Malformed(_) => with_reason(Code::Internal, "Malformed", error.to_string()),
        }
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Status {
        match error {
            ReadError::NotLeader(leader) => not_leader(leader.as_deref()),
            ReadError::Uninitialized => with_reason(Code::Unavailable, "Uninitialized", error.to_string()),
            ReadError::NoLeader => with_reason(Code::Unavailable, "NoLeader", error.to_string()),
        }
    }
}

/// Parses a request field, such as an object name.
///
/// # Errors
/// Returns `InvalidArgument` naming the field.
pub fn parse_field<T: FromStr<Err: Display>>(text: &str, field: &str) -> Result<T, Status> {
    text.parse().map_err(|e: T::Err| invalid(field, e.to_string()))
}

/// Parses an optional request field. An empty string means `None`.
pub fn parse_optional<T: FromStr<Err: Display>>(text: &str, field: &str) -> Result<Option<T>, Status> {
    if text.is_empty() { Ok(None) } else { parse_field(text, field).map(Some) }
}

/// Returns the error for one invalid request field.
pub fn invalid(field: &str, problem: impl Into<String>) -> Status {
    ValidationError::field(field, problem).into()
}

/// Rejects a request if validation found any invalid fields.
pub fn check_violations(violations: Vec<Violation>) -> Result<(), Status> {
    if violations.is_empty() { Ok(()) } else { Err(ValidationError { violations }.into()) }
}

/// Returns the error for a request that no node is ready to serve.
pub fn no_node(message: impl Into<String>) -> Status {
    with_reason(Code::Unavailable, "NoNode", message)
}

/// Returns the error for a request stream that doesn't start with `field`.
pub fn missing(field: &str) -> Status {
    invalid(field, "is required in the first message")
}

/// Copies a gRPC error from another process for forwarding to the client, prefixing its message with `from`.
pub fn relayed(status: &Status, from: &str) -> Status {
    let message = format!("{from}: {}", agent_error_message(status));
    Status::with_details(status.code(), message, bytes::Bytes::copy_from_slice(status.details()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::status::details;

    #[test]
    fn refusal_status_keeps_reason_and_violations() {
        let unknown = refusal_status(Refusal::UnknownWorkload { name: "redis".parse().unwrap() });
        assert_eq!((unknown.code(), details(&unknown).reason.as_str()), (Code::NotFound, "UnknownWorkload"));
        let field = Violation { field: "spec.replicas".into(), problem: "is too large".into() };
        let invalid = refusal_status(Refusal::Invalid { violations: vec![field] });
        assert_eq!(invalid.code(), Code::InvalidArgument);
        assert_eq!(details(&invalid).violations[0].field, "spec.replicas");
    }
}
