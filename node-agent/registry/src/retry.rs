//! The retry policy for failed registry requests.

use std::time::{Duration, SystemTime};

use dray_model::Backoff;

use crate::error::RegistryError;

/// The delays between retries, unless the registry asks for a longer one. A glitch costs little,
/// and an overloaded registry gets a few seconds.
const RETRY_BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(250), Duration::from_secs(4));
/// Longest `Retry-After` to wait for. If a registry asks for more, the error is returned to the
/// user. Waits out a limit per minute, but not one of hours.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);

/// Returns the delay before the next attempt, or `None` to stop retrying. `earlier` is the number
/// of previous failures.
pub(crate) fn delay(error: &RegistryError, earlier: u32) -> Option<Duration> {
    let (max_retries, requested) = match error {
        RegistryError::Busy { wait, .. } => (5, wait.unwrap_or_default()),
        RegistryError::Interrupted(_) => (3, Duration::ZERO),
        RegistryError::Unreachable(_) => (2, Duration::ZERO),
        RegistryError::Mismatch { .. } => (1, Duration::ZERO),
        RegistryError::Settings(_)
        | RegistryError::Untrusted(_)
        | RegistryError::NotTls
        | RegistryError::Denied(_)
        | RegistryError::DeniedElsewhere { .. }
        | RegistryError::NotFound(_)
        | RegistryError::Refused(_)
        | RegistryError::Malformed(_)
        | RegistryError::Unsigned(_) => return None,
    };
    (earlier < max_retries && requested <= RETRY_AFTER_MAX)
        .then(|| requested.max(RETRY_BACKOFF.delay(earlier)))
}

/// Parses `Retry-After`, which is a number of seconds or a date (RFC 9110, 10.2.3).
pub(crate) fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_honors_retry_after() {
        let busy = |text| RegistryError::Busy {
            message: String::new(),
            wait: retry_after(text, SystemTime::UNIX_EPOCH),
        };
        for (error, earlier, pause_ms) in [
            (busy("7"), 0, Some(7_000)),
            (busy("Thu, 01 Jan 1970 00:01:00 GMT"), 0, Some(60_000)),
            (busy("soon"), 2, Some(1_000)),
            (busy("21600"), 0, None),
            (busy("1"), 5, None),
            (RegistryError::Interrupted(String::new()), 0, Some(250)),
            (RegistryError::Denied(String::new()), 0, None),
        ] {
            assert_eq!(delay(&error, earlier), pause_ms.map(Duration::from_millis), "{error}");
        }
    }
}
