//! Makes a gRPC call within the process.
//!
//! tonic's client isn't used, because its request streams can't fail: a broken upload would look
//! complete.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, Uri, header};
use dray_api::route::Route;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::codec::{DecodeBuf, Decoder};
use tonic::service::Routes;
use tonic::{Code, Status, Streaming};
use tower::ServiceExt;

use crate::error::Error;

/// A message as gRPC sends it.
pub(crate) type Frame = Vec<u8>;
/// The messages of a request after the first one.
pub(crate) type Requests = BoxStream<'static, Result<DynamicMessage, Status>>;
/// The messages of a response. Dropping them cancels the call.
pub(crate) type Responses = BoxStream<'static, Result<DynamicMessage, Error>>;

/// A call that hasn't started yet.
pub(crate) struct Call {
    pub(crate) grpc: Routes,
    pub(crate) route: &'static Route,
    /// The head of the HTTP request.
    pub(crate) head: Parts,
}

impl Call {
    /// Runs the handler until it has returned its response or its stream. `first` and `rest` are
    /// the request's messages.
    pub(crate) async fn start(self, first: Frame, rest: Requests) -> Result<Responses, Error> {
        let Call { grpc, route, mut head } = self;
        let path = format!("/{}/{}", route.call.parent_service().full_name(), route.call.name());
        head.uri = Uri::try_from(path).map_err(Error::internal)?;
        head.method = Method::POST;
        head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers.remove(header::CONTENT_LENGTH);

        let frames = stream::iter([Ok(first)]).chain(rest.map(|message| frame(&message?)));
        let Ok(response) = grpc.oneshot(Request::from_parts(head, Body::from_stream(frames))).await;
        // A call that fails before its first message has its gRPC status in the headers.
        if let Some(status) =
            Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
        {
            return Err(Error::of_call(route, &status));
        }

        let code = response.status();
        let decoder = DynamicDecoder(route.call.output());
        // The response comes from this process, so its size needs no limit.
        let messages =
            Streaming::new_response(decoder, response.into_body(), code, None, Some(usize::MAX));
        Ok(messages.map_err(|status| Error::of_call(route, &status)).boxed())
    }
}

/// The error that a handler reads from a request that wasn't sent completely. The code isn't
/// `CANCELLED`, which tonic would turn into the end of the stream.
pub(crate) fn broken_request() -> Status {
    Status::aborted("the request ended before it was complete")
}

/// Encodes a message for gRPC: a zero for "not compressed", the length, and the message.
pub(crate) fn frame(message: &DynamicMessage) -> Result<Frame, Status> {
    let bytes = message.encode_to_vec();
    let length =
        u32::try_from(bytes.len()).map_err(|_| Status::out_of_range("the message is too large"))?;
    Ok([&[0][..], &length.to_be_bytes(), &bytes].concat())
}

struct DynamicDecoder(MessageDescriptor);

impl Decoder for DynamicDecoder {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.0.clone(), bytes)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
