//! gRPC errors with the standard details: a `google.rpc.Status` that holds an `ErrorInfo`, and a
//! `BadRequest` if fields are invalid (<https://google.aip.dev/193>).

mod reason;

use std::collections::HashMap;

use dray_model::event::shorten;
use dray_model::validate::Violation;
pub use reason::Reason;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

use crate::convert::ValidationError;

/// The `domain` of every `ErrorInfo`.
pub const DOMAIN: &str = "dray";

/// The metadata key in which a follower returns the leader's address.
pub const LEADER_KEY: &str = "dray-leader";

/// The key in `ErrorInfo.metadata` for the manifest's line that has the first field violation.
pub const LINE_KEY: &str = "line";

/// The key in `ErrorInfo.metadata` for the cluster that has removed the calling scheduler.
pub const CLUSTER_ID_KEY: &str = "clusterId";

/// The key in `ErrorInfo.metadata` for why a node can't reach a registry, without any advice.
pub const CAUSE_KEY: &str = "cause";

/// Maximum size of an error's message. An error travels in HTTP/2 trailers, and gRPC's C library,
/// which Python uses, drops trailers of more than 8 KiB. The message is sent twice, and the details
/// are in base64.
const MESSAGE_BYTES_MAX: usize = 1200;
/// Maximum total size of an error's field violations. Further ones are omitted. In base64, and
/// beside the message, they must fit into the trailers' 8 KiB.
const VIOLATIONS_BYTES_MAX: usize = 2400;
/// Maximum size of a value in an error's metadata, which shares the trailers' 8 KiB.
const METADATA_BYTES_MAX: usize = 600;

impl Reason {
    /// Builds the gRPC error for this reason.
    pub fn status(self, message: impl Into<String>) -> Status {
        self.with_details(message.into(), ErrorDetails::new())
    }

    /// Returns the reason of a gRPC error, if it has one that this binary knows.
    pub fn of(status: &Status) -> Option<Reason> {
        let info = status.get_details_error_info()?;
        Reason::ALL.iter().copied().find(|reason| reason.name() == info.reason)
    }

    /// Builds the gRPC error for this reason, naming the fields of the request that caused it.
    pub fn with_violations(self, invalid: &ValidationError) -> Status {
        let mut details = ErrorDetails::new();
        let mut bytes = 0;
        for Violation { mut field, mut problem } in invalid.violations.iter().cloned() {
            shorten(&mut field, 200);
            shorten(&mut problem, 600);
            bytes += field.len() + problem.len();
            if bytes > VIOLATIONS_BYTES_MAX {
                break;
            }
            details.add_bad_request_violation(field, problem);
        }

        self.with_details(invalid.to_string(), details)
    }

    fn with_details(self, mut message: String, mut details: ErrorDetails) -> Status {
        shorten(&mut message, MESSAGE_BYTES_MAX);
        details.set_error_info(self.name(), DOMAIN, HashMap::new());
        Status::with_error_details(self.code(), message, details)
    }
}

impl From<ValidationError> for Status {
    fn from(invalid: ValidationError) -> Status {
        Reason::InvalidField.with_violations(&invalid)
    }
}

/// Returns the invalid fields that a gRPC error names.
pub fn violations(status: &Status) -> Vec<Violation> {
    let fields = status.get_details_bad_request().into_iter().flat_map(|bad| bad.field_violations);
    fields.map(|one| Violation { field: one.field, problem: one.description }).collect()
}

/// Copies a gRPC error with another message. The details repeat the message, so they are rebuilt.
pub fn with_message(status: &Status, mut message: String) -> Status {
    shorten(&mut message, MESSAGE_BYTES_MAX);
    Status::with_error_details(status.code(), message, status.get_error_details())
}

/// Copies a gRPC error, and adds an entry to the `metadata` of its `ErrorInfo`, so that no client
/// has to take that fact out of the message. An error without a [`Reason`] stays as it is.
pub fn with_info(status: &Status, key: &str, mut value: String) -> Status {
    let mut details = status.get_error_details();
    if let Some(mut info) = details.error_info().cloned() {
        shorten(&mut value, METADATA_BYTES_MAX);
        info.metadata.insert(key.into(), value);
        details.set_error_info(info.reason, info.domain, info.metadata);
    }

    Status::with_error_details(status.code(), status.message(), details)
}

/// Returns an entry that [`with_info`] has added to a gRPC error.
pub fn info(status: &Status, key: &str) -> Option<String> {
    status.get_details_error_info()?.metadata.remove(key)
}

/// The status that a follower returns for a leader-only call, with the leader's address if known.
pub fn not_leader(leader: Option<&str>) -> Status {
    let mut status = Reason::NotLeader.status("this scheduler is not the leader");
    if let Some(address) = leader.and_then(|text| text.parse().ok()) {
        status.metadata_mut().insert(LEADER_KEY, address);
    }
    status
}

/// The leader's address from a `NOT_LEADER` status, if present.
pub fn leader_hint(status: &Status) -> Option<&str> {
    status.metadata().get(LEADER_KEY)?.to_str().ok()
}

/// The root cause of a transport failure. `None` if the server itself returned the status.
pub fn root_cause(status: &Status) -> Option<String> {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.last().map(ToString::to_string)
}

/// Why a call failed: its [`root_cause`], or else the server's message.
pub fn cause(status: &Status) -> String {
    root_cause(status).unwrap_or_else(|| status.message().into())
}

/// Whether a [`cause`] says that one side of a TLS handshake has refused the other's certificate.
///
/// Only the text can tell. In TLS 1.3, a client learns of its refusal after the handshake, when h2
/// reads the connection, and h2 replaces the cause of an I/O error with its text. A test in
/// `dray-pki` compares these texts with the errors of rustls.
pub fn is_distrust(cause: &str) -> bool {
    ["received fatal alert", "invalid peer certificate"].iter().any(|text| cause.contains(text))
}

/// The error message for a failed call to an agent. Transport failures get a clearer message than
/// the HTTP/2 error alone.
pub fn agent_error_message(status: &Status) -> String {
    match root_cause(status) {
        Some(cause) => format!("the node's agent has exited or is unreachable ({cause})"),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn details_round_trip() {
        let status = Status::from(ValidationError::field("spec.replicas", "is too large"));
        assert_eq!(Reason::of(&status), Some(Reason::InvalidField));
        assert_eq!(violations(&status)[0].field, "spec.replicas");
        assert_eq!(leader_hint(&not_leader(Some("10.77.0.1:7000"))), Some("10.77.0.1:7000"));
        assert_eq!(leader_hint(&not_leader(None)), None);
    }

    /// Python's `grpc_status` raises an exception if the code or the message differ.
    #[test]
    fn details_repeat_code_and_message() {
        let status =
            with_message(&Reason::NotFound.status("no such task"), "node-1: no such task".into());
        let details = tonic_types::Status::decode(status.details()).unwrap();
        assert_eq!(
            (details.code, details.message.as_str()),
            (status.code() as i32, status.message())
        );
        assert_eq!(Reason::of(&status), Some(Reason::NotFound));
    }

    #[test]
    fn info_survives_relaying() {
        let invalid = Status::from(ValidationError::field("spec.replicas", "is too large"));
        let located = with_info(&invalid, LINE_KEY, "7".into());
        let relayed = with_message(&located, "node-1: too large".into());

        assert_eq!(info(&relayed, LINE_KEY).as_deref(), Some("7"));
        assert_eq!(info(&relayed, CAUSE_KEY), None);
        assert_eq!(Reason::of(&relayed), Some(Reason::InvalidField));
        assert_eq!(violations(&relayed), violations(&invalid));
    }

    #[test]
    fn many_violations_fit_into_trailers() {
        let violation = Violation { field: "f".repeat(5000), problem: "a \"b\" ".repeat(5000) };
        let status = Status::from(ValidationError { violations: vec![violation; 1000] });
        let mut headers = tonic::codegen::http::HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        assert!(headers.values().map(|value| value.len()).sum::<usize>() < 8000);
        assert!(!violations(&status).is_empty());
    }
}
