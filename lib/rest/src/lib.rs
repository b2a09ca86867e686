//! Serves the public gRPC API as REST. One transcoder serves all calls, driven by the options in
//! `proto/dray/v1`.
//!
//! ```text
//! HTTP request -> dray_api::route -> gRPC request -> the scheduler's handlers, in this process
//! HTTP response <- JSON, lines of JSON, bytes or a WebSocket <- gRPC response
//! ```
//!
//! The gRPC request gets the headers and extensions of the HTTP request, so the handlers see the
//! same caller. This crate authorizes nothing and has no code for any particular call. It reads
//! from one side only as fast as the other side takes the data, and a call is cancelled when its
//! connection is dropped.

#![forbid(unsafe_code)]

mod call;
pub mod console;
mod error;
mod request;
mod response;
#[cfg(test)]
mod tests;
mod websocket;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, header};
use axum::response::{IntoResponse, Response};
use call::Call;
use dray_api::route::{self, Input, Mismatch};
use error::Error;
use tonic::service::Routes;
use tower::ServiceExt;

const JSON: &str = "application/json";

/// The files that describe the API, by path.
const SCHEMAS: [(&str, &str); 2] = [
    ("/openapi.json", include_str!("../../../proto/generated/openapi.json")),
    ("/manifest.schema.json", include_str!("../../../proto/generated/manifest.schema.json")),
];

/// Serves `grpc` as gRPC and as REST. The router has only a fallback, so routes can be merged into
/// it.
///
/// WebSockets need HTTP/1.1 connections that are served with upgrades.
pub fn router(grpc: Routes) -> axum::Router {
    let grpc = grpc.prepare();
    axum::Router::new().fallback(move |request: Request| serve(grpc.clone(), request))
}

/// Answers a request with an error, in the protocol that it uses, without reading its body.
pub fn refuse(request: &Request, status: tonic::Status) -> Response {
    if is_grpc(request) { status.into_http() } else { Error::from(status).into_response() }
}

/// Returns the header `Authorization`, or its equivalent in a WebSocket's subprotocols:
/// `bearer.TOKEN`. A browser can set no other header there.
pub fn authorization(headers: &HeaderMap) -> Option<String> {
    if headers.contains_key(header::AUTHORIZATION) {
        return Some(request::text(headers, header::AUTHORIZATION).into());
    }
    let mut protocols = request::text(headers, header::SEC_WEBSOCKET_PROTOCOL).split(',');
    protocols
        .find_map(|protocol| Some(format!("Bearer {}", protocol.trim().strip_prefix("bearer.")?)))
}

/// Whether a request is a gRPC call rather than REST.
pub fn is_grpc(request: &Request) -> bool {
    request::text(request.headers(), header::CONTENT_TYPE).starts_with("application/grpc")
}

async fn serve(grpc: Routes, request: Request) -> Result<Response, Error> {
    request::check_origin(&request)?;
    if is_grpc(&request) {
        let Ok(response) = grpc.oneshot(request).await;
        return Ok(response.map(Body::new));
    }

    match SCHEMAS.iter().find(|(path, _)| *path == request.uri().path()) {
        Some((_, schema)) if request.method() == Method::GET => {
            Ok(([(header::CONTENT_TYPE, JSON)], *schema).into_response())
        }
        Some(_) => {
            Err(Error::mismatch(Mismatch::Verb(vec!["GET"]), request.method(), request.uri()))
        }
        None => transcode(grpc, request).await,
    }
}

async fn transcode(grpc: Routes, request: Request) -> Result<Response, Error> {
    let (head, body) = request.into_parts();
    let found = route::find(head.method.as_str(), head.uri.path());
    let (route, captures) =
        found.map_err(|mismatch| Error::mismatch(mismatch, &head.method, &head.uri))?;
    let (first, rest) = request::read(route, captures, &head, body).await?;
    let form = response::Form::choose(route, &head.headers);
    let call = Call { grpc, route, head };

    // A browser opens at most six HTTP/1.1 connections to a server, but many more WebSockets.
    let wants_socket =
        request::text(&call.head.headers, header::UPGRADE).eq_ignore_ascii_case("websocket");
    if route.input == Input::WebSocket || (wants_socket && route.call.is_server_streaming()) {
        return websocket::serve(call, first).await;
    }

    form.respond(route, call.start(first, rest).await?).await
}
