//! The server's side of a call.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Status};

use super::{Codec, Frames, Incoming, Payload, Reply};

/// A service's calls, as `T` implements them. Generated for each service.
pub trait Routes<T> {
    /// The service's full name, such as `dray.v1.TaskService`.
    const NAME: &'static str;

    /// Returns the handler for a request's path, or `None` if the service has no such call.
    fn route(path: &str, service: Arc<T>) -> Option<Handler>;
}

/// Serves the service `S` with the implementation `T`.
#[derive(Debug)]
pub struct Server<S, T> {
    implementation: Arc<T>,
    limits: Limits,
    service: PhantomData<S>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Limits {
    request_bytes: Option<usize>,
    response_bytes: Option<usize>,
}

/// Handles the requests of one call.
pub struct Handler(Box<dyn Fn(Request<Frames>) -> Reply<'static, Responses> + Send>);

type Responses = BoxStream<'static, Result<Box<dyn Payload>, Status>>;
type HttpReply = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

impl<S, T> Server<S, T> {
    pub fn new(implementation: T) -> Self {
        let implementation = Arc::new(implementation);
        Server { implementation, limits: Limits::default(), service: PhantomData }
    }

    /// Limits the size of a request message, in bytes. The default is 4 MiB.
    #[must_use]
    pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
        self.limits.request_bytes = Some(limit);
        self
    }

    /// Limits the size of a response message, in bytes. By default there is no limit.
    #[must_use]
    pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
        self.limits.response_bytes = Some(limit);
        self
    }
}

impl<S, T> Clone for Server<S, T> {
    fn clone(&self) -> Self {
        Server { implementation: self.implementation.clone(), ..*self }
    }
}

impl<S: Routes<T>, T> NamedService for Server<S, T> {
    const NAME: &'static str = S::NAME;
}

impl<S: Routes<T>, T> Service<http::Request<Body>> for Server<S, T> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = HttpReply;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> HttpReply {
        let handler = S::route(request.uri().path(), self.implementation.clone());
        serve(handler, request, self.limits)
    }
}

impl StreamingService<bytes::Bytes> for Handler {
    type Response = Box<dyn Payload>;
    type ResponseStream = Responses;
    type Future = Reply<'static, Responses>;

    fn call(&mut self, request: Request<Frames>) -> Self::Future {
        self.0(request)
    }
}

/// Returns a handler that decodes the request for `method`, and passes its result to `respond`.
pub(crate) fn handler<T: Send + Sync + 'static, I: Incoming, O: 'static>(
    service: Arc<T>,
    method: fn(&T, Request<I>) -> Reply<'_, O>,
    respond: fn(O) -> Responses,
) -> Handler {
    Handler(Box::new(move |request| {
        let service = service.clone();
        Box::pin(async move {
            let (metadata, extensions, frames) = request.into_parts();
            let request = Request::from_parts(metadata, extensions, I::receive(frames).await?);
            Ok(method(&service, request).await?.map(respond))
        })
    }))
}

pub(crate) fn respond_one(message: impl Payload) -> Responses {
    let message: Box<dyn Payload> = Box::new(message);
    stream::iter([Ok(message)]).boxed()
}

pub(crate) fn respond_all<M: Payload>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Responses {
    messages.map_ok(|message| Box::new(message) as Box<dyn Payload>).boxed()
}

fn serve(handler: Option<Handler>, request: http::Request<Body>, limits: Limits) -> HttpReply {
    Box::pin(async move {
        let Some(handler) = handler else {
            return Ok(Status::unimplemented("").into_http());
        };

        let mut grpc = Grpc::new(Codec);
        if let Some(limit) = limits.request_bytes {
            grpc = grpc.max_decoding_message_size(limit);
        }
        if let Some(limit) = limits.response_bytes {
            grpc = grpc.max_encoding_message_size(limit);
        }

        Ok(grpc.streaming(handler, request).await)
    })
}
