//! Copies a container's log records to journald, with its native protocol
//! (systemd.io/JOURNAL_NATIVE_PROTOCOL).
//!
//! The shim must stay responsive, so it waits for journald only briefly. Records that don't fit are
//! counted and reported. The log files always have them.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

const SOCKET: &str = "/run/systemd/journal/socket";
/// How long the shim may spend on one batch of output. More would lose fewer lines to a slow
/// journald, but the shim answers no request meanwhile.
const BATCH_TIME_MAX: Duration = Duration::from_millis(50);
/// How long journald is left alone after a failure. Twenty times [`BATCH_TIME_MAX`], so that a
/// stuck journald takes little of the shim's time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const PRIORITY_ERROR: &[u8] = b"3";
const PRIORITY_WARNING: &[u8] = b"4";
const PRIORITY_INFO: &[u8] = b"6";

#[derive(Debug)]
pub(super) struct Journal {
    socket: UnixDatagram,
    /// The encoded fields that every record has.
    common: Vec<u8>,
    /// When the first record since the last [`Journal::end_batch`] was sent.
    batch_start: Option<Instant>,
    retry_at: Instant,
    dropped: u64,
}

impl Journal {
    pub(super) fn new(fields: &BTreeMap<String, String>) -> io::Result<Journal> {
        let socket = UnixDatagram::unbound()?;
        let mut common = Vec::new();
        socket.set_write_timeout(Some(BATCH_TIME_MAX))?;
        for (name, value) in fields.iter() {
            encode(&mut common, name, value.as_bytes());
        }
        Ok(Journal { socket, common, batch_start: None, retry_at: Instant::now(), dropped: 0 })
    }

    pub(super) fn push(&mut self, stream: &str, text: &[u8], is_partial: bool) {
        let now = Instant::now();
        let has_time =
            now >= self.retry_at && now < *self.batch_start.get_or_insert(now) + BATCH_TIME_MAX;
        let priority = if stream == "stderr" { PRIORITY_ERROR } else { PRIORITY_INFO };
        if !(has_time && self.report_dropped() && self.send(priority, text, is_partial)) {
            self.dropped += 1;
        }
    }

    pub(super) fn end_batch(&mut self) {
        if self.batch_start.take().is_some() && Instant::now() >= self.retry_at {
            self.report_dropped();
        }
    }

    /// Returns whether no dropped record is left to report.
    fn report_dropped(&mut self) -> bool {
        let notice = |count| {
            format!("{count} lines were not sent to the journal; `clusterctl logs` has them")
        };
        if self.dropped > 0 && self.send(PRIORITY_WARNING, notice(self.dropped).as_bytes(), false) {
            self.dropped = 0;
        }
        self.dropped == 0
    }

    fn send(&mut self, priority: &[u8], text: &[u8], is_partial: bool) -> bool {
        let mut record = self.common.clone();
        encode(&mut record, "PRIORITY", priority);
        encode(&mut record, "MESSAGE", text);
        if is_partial {
            encode(&mut record, "CONTAINER_PARTIAL_MESSAGE", b"true");
        }

        let sent = self.socket.send_to(&record, SOCKET);
        sent.inspect_err(|_| self.retry_at = Instant::now() + RETRY_DELAY).is_ok()
    }
}

/// Appends a field with its length, so that no value can pass for another field.
fn encode(record: &mut Vec<u8>, name: &str, value: &[u8]) {
    record.extend(
        [name.as_bytes(), b"\n", &(value.len() as u64).to_le_bytes(), value, b"\n"].concat(),
    );
}
