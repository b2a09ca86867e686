//! Records the user of each change. Each request is served by an [`Api`] that knows its user, so no write can forget to name them.

use super::Api;
use crate::auth::User;
use dray_model::event::shorten;
use scheduler_core::Op;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

const ACCESS_MESSAGE_BYTES_MAX: usize = 512;

/// A service of the API that is made anew for each request.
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

    /// The servers that tonic generates are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> S::Future {
        let user = request.extensions().get::<User>().map(|user| user.0.clone());
        (self.serve)(Api { user, ..self.api.clone() }).call(request)
    }
}

impl Api {
    /// Writes an event before the user enters an object or reads its data. If the event can't be written, the user isn't let in.
    pub(super) async fn note_access(
        &self,
        object: String,
        reason: &str,
        mut message: String,
    ) -> Result<(), Status> {
        shorten(&mut message, ACCESS_MESSAGE_BYTES_MAX);
        let op = Op::RecordEvent { object, reason: reason.to_owned(), message };
        self.cluster.propose(op, Some(self.cluster.new_request_id()), self.user.clone()).await?;
        Ok(())
    }
}
