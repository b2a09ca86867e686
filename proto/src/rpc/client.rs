//! The client's side of a call.

use std::marker::PhantomData;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Service, http};
use tonic::{Request, Response, Status, transport};

use super::{Codec, Frames, Incoming, Payload, Reply};

/// A tonic channel, or a wrapper around one.
pub trait Transport:
    Service<
        http::Request<Body>,
        Response = http::Response<Body>,
        Error = transport::Error,
        Future = transport::channel::ResponseFuture,
    > + Send
{
}

impl<T> Transport for T where
    T: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error = transport::Error,
            Future = transport::channel::ResponseFuture,
        > + Send
{
}

/// A client of the service `S`, with a generated method for each of its calls.
#[derive(Debug, Clone)]
pub struct Client<S, T> {
    grpc: Grpc<T>,
    service: PhantomData<S>,
}

type Requests = BoxStream<'static, Box<dyn Payload>>;

impl<S, T: Transport> Client<S, T> {
    pub fn new(transport: T) -> Self {
        Client { grpc: Grpc::new(transport), service: PhantomData }
    }

    /// Limits the size of a response message, in bytes. The default is 4 MiB.
    #[must_use]
    pub fn max_decoding_message_size(self, limit: usize) -> Self {
        Client { grpc: self.grpc.max_decoding_message_size(limit), ..self }
    }

    /// Limits the size of a request message, in bytes. By default there is no limit.
    #[must_use]
    pub fn max_encoding_message_size(self, limit: usize) -> Self {
        Client { grpc: self.grpc.max_encoding_message_size(limit), ..self }
    }

    pub(crate) fn call<R: Incoming>(
        &mut self,
        path: &'static str,
        request: Request<Requests>,
    ) -> Reply<'_, R> {
        receive(send(&mut self.grpc, path, request))
    }
}

pub(crate) fn send_one(message: impl Payload) -> Requests {
    let message: Box<dyn Payload> = Box::new(message);
    stream::iter([message]).boxed()
}

pub(crate) fn send_all(messages: impl Stream<Item: Payload> + Send + 'static) -> Requests {
    messages.map(|message| Box::new(message) as Box<dyn Payload>).boxed()
}

fn send<'a>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<Requests>,
) -> Reply<'a, Frames> {
    Box::pin(async move {
        if let Err(error) = grpc.ready().await {
            return Err(Status::unknown(format!("the channel is not ready: {error}")));
        }
        grpc.streaming(request, PathAndQuery::from_static(path), Codec).await
    })
}

fn receive<R: Incoming>(response: Reply<'_, Frames>) -> Reply<'_, R> {
    Box::pin(async move {
        let (metadata, frames, extensions) = response.await?.into_parts();
        Ok(Response::from_parts(metadata, R::receive(frames).await?, extensions))
    })
}
