//! Lists objects over REST. The tests poll lists all the time, and starting `clusterctl` for each
//! poll would take several times as much CPU as the scheduler's answer.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// How long to wait for a scheduler, which a test may have stopped or cut off.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the JSON list of all objects of a kind, such as `tasks`. Fails unless the scheduler at
/// `socket` answers at once, and with a single page.
pub(super) fn list(socket: &Path, kind: &str) -> Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;

    // With HTTP/1.0, the body isn't chunked, and ends with the connection.
    stream.write_all(format!("GET /v1/{kind} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    let (head, body) = response.split_once("\r\n\r\n").context("the response has no body")?;
    ensure!(head.starts_with("HTTP/1.0 200 "), "{head}");
    let page: serde_json::Value = serde_json::from_str(body)?;
    let next_page = page["nextPageToken"].as_str().unwrap_or_default();
    ensure!(next_page.is_empty(), "the list has several pages");

    Ok(body.to_owned())
}
