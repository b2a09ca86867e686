//! Who may call which service. A daemon's certificate identifies it, and an interceptor in front of
//! each internal service rejects other callers before their message is read. [`user`] authenticates
//! users.
//!
//! | service | users | nodes | schedulers |
//! | --- | --- | --- | --- |
//! | user API | by role (`dray_api::access`) | no | no |
//! | SessionService | no | own session only | no |
//! | EndpointService | no | yes | no |
//! | NodeSecretService | no | secrets that its tasks use | no |
//! | RaftService | no | no | unless removed |
//!
//! `JoinService` takes no certificate, but a join token.

pub mod user;

use dray_model::NodeName;
use dray_pki::tls::Peer;
use dray_proto::status::Reason;
use tonic::{Request, Status};

/// An interceptor that admits only nodes.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn nodes_only(request: Request<()>) -> Result<Request<()>, Status> {
    node(&request).map(|_| request)
}

/// Returns the ID of the scheduler that sent a request.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn scheduler<T>(request: &Request<T>) -> Result<u64, Status> {
    match Peer::of_request(request)? {
        Peer::Scheduler(id) => Ok(id),
        other @ (Peer::Node(_) | Peer::User(_)) => {
            Err(denied(format!("only schedulers may make this call, and {other} is not one")))
        }
    }
}

/// Returns the name of the node that sent a request.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn node<T>(request: &Request<T>) -> Result<NodeName, Status> {
    match Peer::of_request(request)? {
        Peer::Node(name) => Ok(name),
        other @ (Peer::Scheduler(_) | Peer::User(_)) => {
            Err(denied(format!("only node agents may make this call, and {other} is not one")))
        }
    }
}

/// Returns a `PERMISSION_DENIED` status with `message`.
pub fn denied(message: impl Into<String>) -> Status {
    Reason::PermissionDenied.status(message)
}
