//! Maps errors to gRPC status codes.

use crate::cluster::{ProposeError, ReadError};
use dray_proto::convert::Invalid;
use dray_proto::status::{not_leader, of_agent, with_reason};
use scheduler_core::Refusal;
use scheduler_core::refusal::Kind;
use tonic::{Code, Status};

/// Converts a `Refusal` to a gRPC status. The kind selects the code, the variant name becomes the reason, and
/// invalid fields go into the details.
pub fn of_refusal(refusal: Refusal) -> Status {
    if let Refusal::Invalid { violations } = refusal {
        return Status::from(Invalid { violations });
    }
    let code = match refusal.kind() {
        Kind::Invalid => Code::InvalidArgument,
        Kind::NotFound => Code::NotFound,
        Kind::Precondition => Code::FailedPrecondition,
        Kind::Conflict => Code::Aborted,
        Kind::Exhausted => Code::ResourceExhausted,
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
            ProposeError::Refused(refusal) => of_refusal(*refusal),
            ProposeError::NotLeader(leader) => not_leader(leader.as_deref()),
            ProposeError::NoLeader => with_reason(Code::Unavailable, "NoLeader", error.to_string()),
            ProposeError::Uninitialized => ReadError::Uninitialized.into(),
            ProposeError::Unknown => with_reason(Code::Unavailable, "Unknown", error.to_string()),
            ProposeError::Overloaded => with_reason(Code::ResourceExhausted, "Overloaded", error.to_string()),
            ProposeError::Early { .. } => with_reason(Code::FailedPrecondition, "Early", error.to_string()),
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
pub fn parsed<T>(text: &str, field: &str) -> Result<T, Status>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    text.parse().map_err(|e: T::Err| Invalid::field(field, e.to_string()).into())
}

/// Returns the error for a request stream that doesn't start with `field`.
pub fn missing(field: &str) -> Status {
    Invalid::field(field, "is required in the first message").into()
}

/// Relays a gRPC status from another process, prefixing the message with `from`.
pub fn relayed(status: &Status, from: &str) -> Status {
    let message = format!("{from}: {}", of_agent(status));
    Status::with_details(status.code(), message, bytes::Bytes::copy_from_slice(status.details()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::validate::Violation;
    use dray_proto::status::details;

    #[test]
    fn a_refusal_keeps_its_name_and_fields() {
        let unknown = of_refusal(Refusal::UnknownWorkload { name: "redis".parse().unwrap() });
        assert_eq!((unknown.code(), details(&unknown).reason.as_str()), (Code::NotFound, "UnknownWorkload"));
        let field = Violation { field: "spec.replicas".into(), problem: "is too large".into() };
        let invalid = of_refusal(Refusal::Invalid { violations: vec![field] });
        assert_eq!(invalid.code(), Code::InvalidArgument);
        assert_eq!(details(&invalid).violations[0].field, "spec.replicas");
    }
}
