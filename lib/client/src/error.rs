//! Errors of API requests, formatted for users.

use std::error::Error as _;

use dray_proto::status::{Reason, cause, is_distrust, violations};
use tonic::{Code, Status};

const SLOW_ADVICE: &str = "the schedulers have no leader (see `clusterctl cluster status`), are \
                           unreachable or busy, or your user's other calls use up its share of \
                           their time (docs/limits.md); a write may have been applied";
const NO_LEADER_ADVICE: &str = "retry when a quorum of the schedulers is available (see \
                                `clusterctl cluster status`); a write may have been applied";

/// The error of a failed API request.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No scheduler responded to its last attempt.
    #[error(
        "{}; tried:{}\n{}",
        headline(.diagnosis),
        .tried.iter().map(|(address, error)| format!("\n  {address}: {error}")).collect::<String>(),
        advice(.diagnosis)
    )]
    Unreachable {
        /// The address of each scheduler tried, and its error.
        tried: Vec<(String, String)>,
        /// What the errors have in common, which selects the advice.
        diagnosis: Diagnosis,
    },
    /// The cluster rejected the request.
    #[error("{}", describe(.0))]
    Refused(Box<Status>),
}

impl CallError {
    /// Returns the gRPC code of the cluster's response, if there was one.
    pub fn code(&self) -> Option<Code> {
        match self {
            CallError::Unreachable { .. } => None,
            CallError::Refused(status) => Some(status.code()),
        }
    }

    /// Whether the cluster rejected the request with this reason.
    pub fn has_reason(&self, reason: Reason) -> bool {
        matches!(self, CallError::Refused(status) if Reason::of(status) == Some(reason))
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Refused(Box::new(status))
    }
}

/// The likely reason why no scheduler has responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Diagnosis {
    /// An attempt ran into its timeout.
    TimedOut,
    /// An attempt ran into its timeout, just after a scheduler had said that it has no leader.
    NoLeader,
    /// One side of a connection has refused the other's certificate.
    Distrust,
    /// A scheduler has closed the connection without a known reason.
    Closed,
    /// The schedulers aren't running, or can't be reached.
    Down,
}

impl Diagnosis {
    /// Draws the conclusion from the error of each scheduler that was tried.
    pub(crate) fn of(errors: &[&Status]) -> Diagnosis {
        if errors.iter().any(|status| is_distrust(&cause(status))) {
            Diagnosis::Distrust
        } else if errors.iter().any(|status| status.code() == Code::DeadlineExceeded) {
            Diagnosis::TimedOut
        } else if errors.iter().any(|status| is_vague(status)) {
            Diagnosis::Closed
        } else {
            Diagnosis::Down
        }
    }
}

/// Whether a scheduler closed the connection without a known reason. TLS 1.3 refuses a client after
/// its handshake. If that is before the request is sent, hyper drops the reason, and reports the
/// request as canceled.
pub(crate) fn is_vague(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<hyper::Error>())
        .any(hyper::Error::is_canceled)
}

fn headline(diagnosis: &Diagnosis) -> &'static str {
    match diagnosis {
        Diagnosis::TimedOut => "no scheduler answered in time",
        Diagnosis::NoLeader => "no leader is elected",
        Diagnosis::Distrust | Diagnosis::Closed | Diagnosis::Down => {
            "unable to connect to any scheduler"
        }
    }
}

fn advice(diagnosis: &Diagnosis) -> String {
    const DISTRUST: &str = "one side doesn't accept the other's certificate: yours has expired or \
                            is from before a rotation of the cluster key, or this is another \
                            cluster; ask an admin for a new context or certificate";
    const DOWN: &str = "check that the cluster is running (for a local one, \
                        `clusterctl local status`), or specify another scheduler with \
                        --server HOST:PORT or --socket PATH\n\
                        if schedulers are lost for good, see docs/recovery.md";

    match diagnosis {
        Diagnosis::TimedOut => SLOW_ADVICE.into(),
        Diagnosis::NoLeader => NO_LEADER_ADVICE.into(),
        Diagnosis::Distrust => DISTRUST.into(),
        Diagnosis::Closed => format!("probably {DISTRUST}\notherwise, {DOWN}"),
        Diagnosis::Down => DOWN.into(),
    }
}

/// Formats a gRPC error status from the cluster for users.
fn describe(status: &Status) -> String {
    let problem = match violations(status).as_slice() {
        [] if status.message().is_empty() => status.code().description().to_owned(),
        [] => status.message().to_owned(),
        [only] => only.to_string(),
        several => {
            let lines: String =
                several.iter().map(|v| format!("\n  {}: {}", v.field, v.problem)).collect();
            format!("the request is invalid:{lines}")
        }
    };

    let hint = match status.code() {
        Code::Unauthenticated => {
            "ask an admin for a token (`clusterctl token create USER`); see docs/users.md"
        }
        Code::Unimplemented => {
            "the scheduler is older than clusterctl and does not support this request; see \
             `clusterctl version`"
        }
        _ => return problem,
    };

    format!("{problem}\nhint: {hint}")
}

#[cfg(test)]
mod tests {
    use dray_model::validate::Violation;
    use dray_proto::convert::ValidationError;
    use hyper_util::rt::TokioIo;

    use super::*;

    /// Returns hyper's error for a request whose connection closes before the request is sent.
    async fn unsent_request() -> Status {
        let (near, _far) = tokio::io::duplex(1);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
        let response = sender.send_request(hyper::Request::new(tonic::body::Body::empty()));
        drop(connection);
        Status::from_error(Box::new(response.await.unwrap_err()))
    }

    #[tokio::test]
    async fn closed_connection_suggests_both_causes() {
        let failed = |text: &str| Status::from_error(Box::new(std::io::Error::other(text)));
        for (status, certificate, down) in [
            (failed("received fatal alert: UnknownCA"), true, false),
            (unsent_request().await, true, true),
            (failed("connection closed"), false, true),
            (failed("Connection refused (os error 111)"), false, true),
        ] {
            let advice = advice(&Diagnosis::of(&[&status]));
            assert_eq!(
                (advice.contains("certificate"), advice.contains("is running")),
                (certificate, down),
                "{status:?}"
            );
        }
    }

    #[test]
    fn formats_refusals() {
        let violation = |field: &str| Violation { field: field.into(), problem: "is bad".into() };
        let two = ValidationError { violations: vec![violation("a"), violation("b[0]")] };
        for (status, text) in [
            (Reason::NotFound.status("there is no task x-0"), "there is no task x-0"),
            (Status::new(Code::Aborted, "changed"), "changed"),
            (ValidationError::field("task", "is bad").into(), "task: is bad"),
            (two.into(), "the request is invalid:\n  a: is bad\n  b[0]: is bad"),
        ] {
            assert_eq!(CallError::from(status).to_string(), text);
        }
    }
}
