//! Errors of requests to a container image registry, which quote the registry's own message where
//! there is one.

use std::error::Error;
use std::time::Duration;

use dray_image::Digest;
use reqwest::StatusCode;
use serde_json::Value;

/// Maximum number of characters of a registry's response that an error quotes. Enough for a
/// registry's own message, but not for a proxy's page of HTML.
const MAX_MESSAGE_CHARS: usize = 300;

/// A failed registry request. The caller adds which registry and request it was.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A registry setting is invalid.
    #[error("{0}")]
    Settings(String),
    #[error("failed to connect to the registry: {0}")]
    Unreachable(String),
    /// The connection to the registry was interrupted or timed out.
    #[error("the connection to the registry was interrupted: {0}")]
    Interrupted(String),
    /// The registry's TLS certificate failed verification.
    #[error("the registry's certificate is not trusted: {0}")]
    Untrusted(String),
    /// The registry's response to the TLS handshake was not TLS.
    #[error("the registry does not support HTTPS")]
    NotTls,
    /// Credentials are missing, wrong or insufficient (HTTP 401 or 403).
    #[error("access denied: the registry returned {0}")]
    Denied(String),
    /// The registry has redirected to another one, which requires credentials.
    #[error(
        "access denied: the registry redirects to {host}, which returned {reply}; credentials don't \
         follow a redirect, so use the image's name at {host}, and log in there"
    )]
    DeniedElsewhere { host: String, reply: String },
    /// The repository, manifest or blob doesn't exist (HTTP 404).
    #[error("not found: the registry returned {0}")]
    NotFound(String),
    /// The registry is temporarily unavailable or is rate limiting.
    #[error(
        "the registry returned {message}{}",
        wait.map(|wait| format!("; retry after {} s", wait.as_secs())).unwrap_or_default()
    )]
    Busy {
        /// The registry's error message and HTTP status.
        message: String,
        /// The response's `Retry-After` header.
        wait: Option<Duration>,
    },
    /// The registry rejected the request with any other HTTP status.
    #[error("the registry returned {0}")]
    Refused(String),
    /// The registry's response violates the OCI distribution specification.
    #[error("invalid response from the registry: {0}")]
    Malformed(String),
    /// A manifest or blob doesn't match its expected digest.
    #[error("digest mismatch: the registry sent {actual}, expected {expected}")]
    Mismatch { expected: Digest, actual: Digest },
    /// The container image has no signature from a trusted key. Holds the number of other
    /// signatures found.
    #[error("the image isn't signed by a trusted key (other signatures: {0})")]
    Unsigned(usize),
}

impl RegistryError {
    /// Classifies a registry's error response by its HTTP status.
    pub(crate) fn from_response(status: StatusCode, body: &[u8], wait: Option<Duration>) -> Self {
        let message = response_message(status, body);
        match status.as_u16() {
            401 | 403 => Self::Denied(message),
            404 => Self::NotFound(message),
            408 | 429 | 500 | 502..=504 => Self::Busy { message, wait },
            _ => Self::Refused(message),
        }
    }

    pub(crate) fn timed_out(limit: Duration) -> Self {
        Self::Interrupted(format!("timed out after {} s without data", limit.as_secs()))
    }
}

impl From<reqwest::Error> for RegistryError {
    fn from(error: reqwest::Error) -> Self {
        // A blob's URL may contain a token.
        let error = error.without_url();
        let cause = root_cause(&error);
        match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(why)) => {
                Self::Untrusted(describe_certificate_error(why))
            }
            Some(rustls::Error::InvalidMessage(_)) if error.is_connect() => Self::NotTls,
            _ if error.is_connect() => Self::Unreachable(cause.to_string()),
            _ if error.is_builder() || error.is_redirect() => Self::Malformed(cause.to_string()),
            _ => Self::Interrupted(cause.to_string()),
        }
    }
}

impl From<serde_json::Error> for RegistryError {
    fn from(error: serde_json::Error) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Describes a certificate error in plain language where rustls only prints a variant name.
fn describe_certificate_error(why: &rustls::CertificateError) -> String {
    match why.to_string() {
        name if name == "UnknownIssuer" => "it is signed by an unknown authority".into(),
        name if name.contains("CaUsedAsEndEntity") => "it is self-signed".into(),
        message => message,
    }
}

fn root_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e (dyn Error + 'static) {
    // `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(wrapped) => root_cause(wrapped),
        None => error.source().map_or(error, root_cause),
    }
}

/// Formats a response's error messages and status. The messages are quoted and escaped, so they
/// can't inject terminal control sequences.
fn response_message(status: StatusCode, body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let errors = json["errors"].as_array().into_iter().flatten();
    let messages: Vec<_> = errors.filter_map(|error| error["message"].as_str()).collect();
    let text = if messages.is_empty() {
        String::from_utf8_lossy(body).into()
    } else {
        messages.join("; ")
    };
    let text: String = text.trim().chars().take(MAX_MESSAGE_CHARS).collect();

    if text.is_empty() || text.starts_with('<') {
        status.to_string()
    } else {
        format!("{text:?} ({status})")
    }
}
