//! Why a registry didn't do what was asked, in its own words where it has some.

use std::error::Error;
use std::time::Duration;

use container_image::Digest;
use reqwest::StatusCode;
use serde_json::Value;

/// How many characters of a registry's answer an error repeats.
const WORDS_MAX: usize = 300;

/// Why a request to a registry failed. The caller says which registry and which request.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A setting can't be used.
    #[error("{0}")]
    Settings(String),
    /// No connection could be made.
    #[error("the registry can't be reached: {0}")]
    Unreachable(String),
    /// The connection broke, or the registry sent nothing for too long.
    #[error("the connection broke: {0}")]
    Broken(String),
    /// The registry's certificate was refused.
    #[error("the certificate isn't trusted: {0}")]
    Untrusted(String),
    /// The registry doesn't speak TLS.
    #[error("the registry doesn't speak HTTPS")]
    NotTls,
    /// The registry wants a login, or another one.
    #[error("not allowed: the registry says {0}")]
    Denied(String),
    /// The registry has no such thing.
    #[error("not found: the registry says {0}")]
    NotFound(String),
    /// The registry can't serve now.
    #[error("the registry says {words}{}", wait.map(|wait| format!(", and asks to wait {} s", wait.as_secs())).unwrap_or_default())]
    Busy {
        /// The registry's answer.
        words: String,
        /// The answer's `Retry-After`.
        wait: Option<Duration>,
    },
    /// The registry refuses for another reason.
    #[error("the registry says {0}")]
    Refused(String),
    /// The answer breaks the specification.
    #[error("the registry's answer can't be used: {0}")]
    Malformed(String),
    /// A document isn't the one that was asked for.
    #[error("the digest doesn't match: the registry has sent {actual} instead of {expected}")]
    Mismatch {
        /// The digest that was asked for.
        expected: Digest,
        /// The digest of what was sent.
        actual: Digest,
    },
    /// No signature of the image was made with a trusted key.
    #[error("the image isn't signed by a trusted key (other signatures: {0})")]
    Unsigned(usize),
}

impl RegistryError {
    /// The error for an answer that is no success.
    pub(crate) fn of_answer(status: StatusCode, body: &[u8], wait: Option<Duration>) -> Self {
        let words = words(status, body);
        match status.as_u16() {
            401 | 403 => Self::Denied(words),
            404 => Self::NotFound(words),
            408 | 429 | 500 | 502..=504 => Self::Busy { words, wait },
            _ => Self::Refused(words),
        }
    }

    pub(crate) fn stalled(limit: Duration) -> Self {
        Self::Broken(format!("nothing has arrived for {} s", limit.as_secs()))
    }
}

impl From<reqwest::Error> for RegistryError {
    fn from(error: reqwest::Error) -> Self {
        // The address of a blob may contain a token.
        let error = error.without_url();
        let cause = first_cause(&error);
        match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(why)) => Self::Untrusted(distrust(why)),
            Some(rustls::Error::InvalidMessage(_)) if error.is_connect() => Self::NotTls,
            _ if error.is_connect() => Self::Unreachable(cause.to_string()),
            _ if error.is_builder() || error.is_redirect() => Self::Malformed(cause.to_string()),
            _ => Self::Broken(cause.to_string()),
        }
    }
}

impl From<serde_json::Error> for RegistryError {
    fn from(error: serde_json::Error) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Says in words what rustls only has a name for.
fn distrust(why: &rustls::CertificateError) -> String {
    match why.to_string() {
        name if name == "UnknownIssuer" => "its authority is unknown".into(),
        name if name.contains("CaUsedAsEndEntity") => "it is self-signed".into(),
        words => words,
    }
}

fn first_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e (dyn Error + 'static) {
    // `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(wrapped) => first_cause(wrapped),
        None => error.source().map_or(error, first_cause),
    }
}

/// The messages in an answer, quoted so that they can't control a terminal, and its status.
fn words(status: StatusCode, body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let errors = json["errors"].as_array().into_iter().flatten();
    let messages: Vec<_> = errors.filter_map(|error| error["message"].as_str()).collect();
    let text = if messages.is_empty() { String::from_utf8_lossy(body).into() } else { messages.join("; ") };
    let text: String = text.trim().chars().take(WORDS_MAX).collect();
    if text.is_empty() || text.starts_with('<') { status.to_string() } else { format!("{text:?} ({status})") }
}
