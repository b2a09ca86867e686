//! A gRPC channel that adds a bearer token to each request.

use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::{AUTHORIZATION, InvalidHeaderValue};
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport;

/// A lazily connected channel to one scheduler, for the generated gRPC clients.
#[derive(Debug, Clone)]
pub struct Channel {
    transport: transport::Channel,
    authorization: Option<HeaderValue>,
}

impl Channel {
    /// Authenticates all requests with a token.
    ///
    /// # Errors
    /// Fails if the token can't be sent in a header.
    pub fn with_token(self, token: &str) -> Result<Channel, InvalidHeaderValue> {
        let mut header = HeaderValue::try_from(format!("Bearer {}", token.trim()))?;
        header.set_sensitive(true);
        Ok(Channel { authorization: Some(header), ..self })
    }
}

impl From<transport::Channel> for Channel {
    fn from(transport: transport::Channel) -> Channel {
        Channel { transport, authorization: None }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = transport::channel::ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.transport.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request
            .headers_mut()
            .extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        self.transport.call(request)
    }
}
