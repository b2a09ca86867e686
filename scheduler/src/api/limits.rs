//! Refuses a request that would take too much memory to decode.

use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::response::Response;
use dray_api::size::nested_messages;
use dray_proto::v1::{ApplyComposeRequest, ApplyRequest, DeleteComposeRequest, PutWorkloadRequest};
use tonic::Status;

use super::REQUEST_BYTES_MAX;
use super::error::invalid;
use crate::access::caller::Caller;

/// Maximum number of messages inside one request. Each takes up to a kilobyte. So a decoded request
/// stays within about 50 MB.
const MESSAGES_MAX: usize = 50_000;
/// Size of the header that gRPC puts before a message: a flag and the message's length.
const HEADER_BYTES: usize = 5;

/// Counts the nested messages of a request before it is decoded, for the calls whose requests have
/// lists of messages. A request that isn't from a user passes, because it is refused unread later.
///
/// # Errors
/// Returns the response to send: `OUT_OF_RANGE` if the body is incomplete or too large, and
/// `INVALID_ARGUMENT` if it has too many parts or isn't one valid, uncompressed message.
pub async fn check_request(request: Request) -> Result<Request, Response> {
    let is_from_user = request.extensions().get::<Arc<Caller>>().is_some();
    if !is_from_user {
        return Ok(request);
    }

    let count_messages = match request.uri().path() {
        "/dray.v1.ComposeService/ApplyCompose" => nested_messages::<ApplyComposeRequest>,
        "/dray.v1.ComposeService/DeleteCompose" => nested_messages::<DeleteComposeRequest>,
        "/dray.v1.ApplyService/Apply" => nested_messages::<ApplyRequest>,
        "/dray.v1.WorkloadService/PutWorkload" => nested_messages::<PutWorkloadRequest>,
        _ => return Ok(request),
    };

    let (head, body) = request.into_parts();
    let Ok(bytes) = to_bytes(body, HEADER_BYTES + REQUEST_BYTES_MAX).await else {
        let message =
            format!("the request is incomplete or exceeds {} MiB", REQUEST_BYTES_MAX >> 20);
        return Err(Status::out_of_range(message).into_http());
    };

    let refuse = |problem: String| -> Response { invalid("request", problem).into_http() };
    match only_message(&bytes).and_then(count_messages) {
        Some(..=MESSAGES_MAX) => Ok(Request::from_parts(head, bytes.into())),
        Some(_) => {
            Err(refuse(format!("has more than {MESSAGES_MAX} parts; apply fewer objects at once")))
        }
        None => Err(refuse("must be one valid, uncompressed message".into())),
    }
}

fn only_message(body: &[u8]) -> Option<&[u8]> {
    let ([flag, length @ ..], message) = body.split_first_chunk::<HEADER_BYTES>()?;
    (*flag == 0 && u32::from_be_bytes(*length) as usize == message.len()).then_some(message)
}
