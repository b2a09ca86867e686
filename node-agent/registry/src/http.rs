//! Reads HTTP responses, with limits on their time and size.
use std::time::{Duration, SystemTime};

use dray_image::MAX_DOCUMENT_BYTES;
use reqwest::Response;

use crate::error::RegistryError;
use crate::retry;

/// Timeout for a registry to start responding. Generous, because a mirror may first have to query
/// its upstream.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a response body into memory. Fails if it exceeds `MAX_DOCUMENT_BYTES`.
pub(crate) async fn body(mut response: Response) -> Result<Vec<u8>, RegistryError> {
    let mut body = Vec::new();
    while let Some(chunk) = with_timeout(BODY_IDLE_TIMEOUT, response.chunk()).await? {
        body.extend_from_slice(&chunk);
        if body.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(RegistryError::Malformed(format!(
                "the response body exceeds the limit of {MAX_DOCUMENT_BYTES} bytes"
            )));
        }
    }
    Ok(body)
}

/// Converts a non-success response into an error.
pub(crate) async fn check_status(response: Response) -> Result<Response, RegistryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let wait = header(&response, "retry-after")
        .and_then(|text| retry::retry_after(text, SystemTime::now()));
    Err(RegistryError::from_response(status, &body(response).await.unwrap_or_default(), wait))
}

pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, impl Into<RegistryError>>>,
) -> Result<T, RegistryError> {
    tokio::time::timeout(limit, work)
        .await
        .map_err(|_| RegistryError::timed_out(limit))?
        .map_err(Into::into)
}

/// Timeout between two chunks of a response body. Outlasts several TCP retransmissions, and a
/// download that times out is resumed.
pub(crate) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}
