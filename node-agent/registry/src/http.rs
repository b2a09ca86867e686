//! Reads HTTP responses, with limits on their time and size.
use crate::error::RegistryError;
use crate::retry;
use container_image::MAX_DOCUMENT_BYTES;
use reqwest::Response;
use std::time::{Duration, SystemTime};

/// How long a registry may take to begin an answer. A mirror may first have to ask another registry.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a small answer whole.
pub(crate) async fn body(mut answer: Response) -> Result<Vec<u8>, RegistryError> {
    let mut body = Vec::new();
    while let Some(chunk) = within(STALL_TIMEOUT, answer.chunk()).await? {
        body.extend_from_slice(&chunk);
        if body.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(RegistryError::Malformed(format!(
                "a document has more than {MAX_DOCUMENT_BYTES} bytes"
            )));
        }
    }
    Ok(body)
}

/// Turns an answer that is no success into an error.
pub(crate) async fn succeeded(answer: Response) -> Result<Response, RegistryError> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let wait = header(&answer, "retry-after").and_then(|text| retry::retry_after(text, SystemTime::now()));
    Err(RegistryError::of_answer(status, &body(answer).await.unwrap_or_default(), wait))
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = reqwest::Result<T>>,
) -> Result<T, RegistryError> {
    Ok(tokio::time::timeout(limit, work).await.map_err(|_| RegistryError::stalled(limit))??)
}

/// How long a registry may be silent in the middle of an answer.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn header<'a>(answer: &'a Response, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}
