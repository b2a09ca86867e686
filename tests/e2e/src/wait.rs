//! Polling for a condition with a timeout.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Minimum delay between polls. Slow probes get a longer delay, to leave CPU time for the system
/// under test.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(60);
/// The delay between polls grows with the time already waited, up to this.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls until `probe` returns a value. An error from `probe` counts as "not yet".
///
/// # Errors
/// Times out after `timeout`, with `what` and the last probe error in the message.
pub fn until<T>(
    what: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let waiting = Instant::now();
    loop {
        let started = Instant::now();
        let why_not = match probe() {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => String::from("condition not met"),
            Err(error) => format!("{error:#}"),
        };
        if waiting.elapsed() >= timeout {
            bail!("timed out after {} s waiting for {what}: {why_not}", timeout.as_secs_f32());
        }

        let backoff = (waiting.elapsed() / 5).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        std::thread::sleep(backoff.max(started.elapsed() * 2));
    }
}

/// Polls until `check` succeeds. After `timeout`, fails with the last error.
pub fn until_ok(
    what: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<()>,
) -> Result<()> {
    until(what, timeout, || check().map(Some))
}
