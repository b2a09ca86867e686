//! Checks an HTTP request's headers, and turns its body into messages.

use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode, Version, header};
use bytes::Bytes;
use dray_api::route::{Captures, Input, Route};
use dray_proto::convert::ValidationError;
use dray_proto::status::Reason;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use tonic::Status;

use crate::JSON;
use crate::call::{Frame, Requests, broken_request, frame};
use crate::error::Error;

/// Maximum size of a body that isn't streamed.
const BODY_BYTES_MAX: usize = dray_api::manifest::TEXT_BYTES_MAX;
/// How long all of a body that isn't streamed may take to arrive. Enough for [`BODY_BYTES_MAX`] at
/// a little over 1 Mbit/s.
const BODY_TIMEOUT: Duration =
    if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(30) };

/// Refuses requests from the pages of other sites, to which a browser would add the user's
/// certificate.
pub(crate) fn check_origin(request: &Request) -> Result<(), Error> {
    let Some(origin) = request.headers().get(header::ORIGIN) else { return Ok(()) };
    let own = request
        .uri()
        .authority()
        .map_or_else(|| text(request.headers(), header::HOST), |host| host.as_str());

    match origin.to_str().unwrap_or_default().split_once("://") {
        Some((_, host)) if host.eq_ignore_ascii_case(own) => Ok(()),
        _ => Err(Reason::PermissionDenied
            .status("requests from another origin are not allowed")
            .into()),
    }
}

/// Returns a header's value, or an empty string.
pub(crate) fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the call's first message, and those that follow it in an upload.
pub(crate) async fn read(
    route: &'static Route,
    path: Captures,
    head: &Parts,
    body: Body,
) -> Result<(Frame, Requests), Error> {
    let query = head.uri.query().unwrap_or_default();
    let content_type = content_type(&head.headers)?;
    // The first message, if the path and the query string have all of its fields.
    let first_without_body = || Ok::<_, Error>(frame(&route.request(&path, query, "")?)?);

    // A call that streams both ways, such as exec, normally takes the body as its input. A JSON
    // body instead has the request's fields, and the command then gets no input.
    let body_has_fields = route.call.is_server_streaming() && content_type == JSON;
    if matches!(route.input, Input::Upload(_)) && !body_has_fields {
        let rest = chunks(body, head.version).map_ok(|bytes| route.chunk(bytes));
        return Ok((first_without_body()?, rest.boxed()));
    }

    let text = read_text(body, head.version, &content_type).await?;
    if text.is_empty() {
        return Ok((first_without_body()?, stream::empty().boxed()));
    }

    // Parsing and encoding megabytes would stall the other tasks of this thread.
    let query = query.to_owned();
    let transcoding = tokio::task::spawn_blocking(move || {
        check_json(route, &content_type, &text)?;
        Ok::<_, Error>(frame(&route.request(&path, &query, &text)?)?)
    });
    let first = transcoding.await.map_err(Error::internal)??;
    Ok((first, stream::empty().boxed()))
}

/// Returns the body's media type without parameters, after refusing a body that would have to be
/// unwrapped.
fn content_type(headers: &HeaderMap) -> Result<String, Error> {
    let name = text(headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();

    if name.starts_with("multipart/")
        || !matches!(text(headers, header::CONTENT_ENCODING), "" | "identity")
    {
        let message = "a multipart or encoded body is not supported; send the content itself";
        return Err(Error::http(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }

    Ok(name)
}

async fn read_text(body: Body, version: Version, content_type: &str) -> Result<String, Error> {
    // `curl -d` calls any body a form.
    let is_text =
        matches!(content_type, "" | JSON | "text/plain" | "application/x-www-form-urlencoded");
    if !is_text && !content_type.ends_with("yaml") && !body.is_end_stream() {
        let message = format!("unsupported Content-Type; use {JSON} or application/yaml");
        return Err(Error::http(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }

    let Ok(bytes) = tokio::time::timeout(BODY_TIMEOUT, read_bytes(body, version)).await else {
        let message = format!("the body didn't arrive within {BODY_TIMEOUT:?}");
        return Err(Error::http(StatusCode::REQUEST_TIMEOUT, message));
    };

    dray_host::text::decode(&bytes?)
        .map_err(|_| ValidationError::field("body", "must be UTF-8").into())
}

async fn read_bytes(body: Body, version: Version) -> Result<Vec<u8>, Error> {
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }

    let mut chunks = pin!(chunks(body, version));
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        if bytes.len() + chunk.len() > BODY_BYTES_MAX {
            return Err(too_large());
        }
        bytes.extend_from_slice(&chunk);
    }

    Ok(bytes)
}

fn too_large() -> Error {
    let message = format!("the body exceeds {} MiB", BODY_BYTES_MAX >> 20);
    Error::http(StatusCode::PAYLOAD_TOO_LARGE, message)
}

/// Checks the syntax of a body that claims to be JSON, because the parser accepts any YAML.
fn check_json(route: &Route, content_type: &str, text: &str) -> Result<(), ValidationError> {
    if content_type != JSON || matches!(route.input, Input::Text(_)) {
        return Ok(());
    }
    let parsed = serde_json::from_str::<serde::de::IgnoredAny>(text);
    parsed
        .map(drop)
        .map_err(|error| ValidationError::field("body", format!("invalid JSON: {error}")))
}

/// Returns the bytes of a body, followed by an error unless the client has completed it.
fn chunks(body: Body, version: Version) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold(body, move |mut body| async move {
        while let Some(frame) = body.frame().await {
            if let Ok(bytes) = frame.map_err(|_| broken_request())?.into_data()
                && !bytes.is_empty()
            {
                return Ok(Some((bytes, body)));
            }
        }

        // An HTTP/2 body is complete only if the client has ended its stream, and not reset it.
        if version == Version::HTTP_2 && !body.is_end_stream() {
            Err(broken_request())
        } else {
            Ok(None)
        }
    })
}
