//! Audit trail. Each request is served by an [`Api`] bound to the calling user, so every write records its
//! user.

use super::Api;
use crate::auth::User;
use dray_model::event::shorten;
use scheduler_core::Op;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

const ACCESS_MESSAGE_BYTES_MAX: usize = 512;

/// An API service that is instantiated per request, with the calling user.
#[derive(Clone)]
pub(super) struct PerUser<S> {
    pub(super) api: Api,
    pub(super) serve: fn(Api) -> S,
}

impl<S: NamedService> NamedService for PerUser<S> {
    const NAME: &'static str = S::NAME;
}

impl<B, S: Service<http::Request<B>>> Service<http::Request<B>> for PerUser<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    /// Reports that this gRPC service is always ready for a request, like the servers that tonic generates.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> S::Future {
        let user = request.extensions().get::<User>().map(|user| user.0.clone());
        (self.serve)(Api { user, ..self.api.clone() }).call(request)
    }
}

impl Api {
    /// Records an audit event before a user accesses a task or reads an object's data. Access is denied if
    /// the event can't be recorded.
    pub(super) async fn audit_access(
        &self,
        object: String,
        reason: &str,
        mut message: String,
    ) -> Result<(), Status> {
        shorten(&mut message, ACCESS_MESSAGE_BYTES_MAX);
        let op = Op::RecordEvent { object, reason: reason.to_owned(), message };
        self.cluster.propose(op, self.cluster.new_request_id(), self.user.clone()).await?;
        Ok(())
    }
}
