//! gRPC error statuses with machine-readable details.

use crate::convert::ValidationError;
use crate::v1::{ErrorDetails, FieldViolation};
use prost::Message;
use tonic::{Code, Status};

/// The metadata key in which a follower returns the leader's address.
pub const LEADER_KEY: &str = "dray-leader";

/// The machine-readable error reason that an agent returns when it can't connect to a container image
/// registry.
pub const REGISTRY_UNREACHABLE: &str = "RegistryUnreachable";

/// Builds a gRPC status with a machine-readable reason.
pub fn with_reason(code: Code, reason: &str, message: impl Into<String>) -> Status {
    let details = ErrorDetails { reason: reason.into(), violations: Vec::new() };
    Status::with_details(code, message, details.encode_to_vec().into())
}

/// Decodes the error details of a gRPC status. Returns empty details if there are none.
pub fn details(status: &Status) -> ErrorDetails {
    ErrorDetails::decode(status.details()).unwrap_or_default()
}

/// The status that a follower returns for a leader-only call, with the leader's address if known.
pub fn not_leader(leader: Option<&str>) -> Status {
    let mut status = with_reason(Code::FailedPrecondition, "NotLeader", "this scheduler is not the leader");
    if let Some(address) = leader.and_then(|text| text.parse().ok()) {
        status.metadata_mut().insert(LEADER_KEY, address);
    }
    status
}

/// The leader's address from a `NotLeader` status, if present.
pub fn leader_hint(status: &Status) -> Option<&str> {
    status.metadata().get(LEADER_KEY)?.to_str().ok()
}

/// The root cause of a transport failure. `None` if the server itself returned the status.
pub fn root_cause(status: &Status) -> Option<String> {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.last().map(ToString::to_string)
}

/// The error message for a failed call to an agent. Transport failures get a clearer message than the HTTP/2
/// error alone.
pub fn agent_error_message(status: &Status) -> String {
    match root_cause(status) {
        Some(cause) => format!("the node's agent has exited or is unreachable ({cause})"),
        None => status.message().to_owned(),
    }
}

impl From<ValidationError> for Status {
    fn from(invalid: ValidationError) -> Status {
        let violations = invalid.violations.iter();
        let violations = violations
            .map(|v| FieldViolation { field: v.field.clone(), problem: v.problem.clone() })
            .collect();
        let details = ErrorDetails { reason: "Invalid".into(), violations };
        Status::with_details(Code::InvalidArgument, invalid.to_string(), details.encode_to_vec().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_round_trip() {
        let status = Status::from(ValidationError::field("spec.replicas", "is too large"));
        assert_eq!(details(&status).violations[0].field, "spec.replicas");
        assert_eq!(leader_hint(&not_leader(Some("10.77.0.1:7000"))), Some("10.77.0.1:7000"));
        assert_eq!(leader_hint(&not_leader(None)), None);
    }
}
