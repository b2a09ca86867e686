//! Authentication and authorization. The client certificate identifies the caller, and the Unix socket
//! states that its callers are the user `root`. Any other caller is unauthenticated. An interceptor in front of
//! each service rejects unauthorized callers before their message is read.
//!
//! | service | users, root | nodes | schedulers |
//! | --- | --- | --- | --- |
//! | user API | yes | no | no |
//! | SessionService | no | own session only | no |
//! | EndpointService | no | yes | no |
//! | NodeSecretService | no | secrets that its tasks use | no |
//! | RaftService | no | no | unless removed |

use dray_model::NodeName;
use dray_proto::status::Reason;
use dray_proto::tls::Peer;
use tonic::{Request, Status};

/// The name of the authenticated user who sent a request.
#[derive(Debug, Clone)]
pub struct User(pub String);

/// An interceptor that admits only nodes.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn nodes_only(request: Request<()>) -> Result<Request<()>, Status> {
    node(&request).map(|_| request)
}

/// An interceptor that admits only users, and adds the [`User`] to the request's extensions.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn users_only(mut request: Request<()>) -> Result<Request<()>, Status> {
    match Peer::of_request(&request)? {
        Peer::User(name) => {
            request.extensions_mut().insert(User(name));
            Ok(request)
        }
        other @ (Peer::Node(_) | Peer::Scheduler(_)) => {
            Err(denied(format!("{other} is not allowed to call the user API; use a dray://user certificate")))
        }
    }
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
