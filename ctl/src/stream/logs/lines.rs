//! Reassembles long log lines. A node sends them in fragments, the last of which ends with a
//! newline.

use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1::{LogLine, Stream};

/// Length at which a log line is emitted even though its newline hasn't arrived, to bound memory
/// use. Far above any real line, so that those are never split.
const MAX_LINE_BYTES: usize = 64 << 20;

/// Reassembles log lines from fragments. Buffers the incomplete line of stdout and of stderr, each
/// with its timestamp.
#[derive(Default)]
pub(super) struct LineAssembler(std::collections::BTreeMap<Stream, (u64, Vec<u8>)>);

impl LineAssembler {
    /// Appends a fragment of a log line, and returns the line if it is now complete.
    pub(super) fn add(&mut self, piece: &LogLine) -> Option<LogLine> {
        let (_, text) = self.0.entry(piece.stream()).or_insert((piece.at.ms(), Vec::new()));
        text.extend_from_slice(&piece.text);
        let is_whole = text.ends_with(b"\n") || text.len() >= MAX_LINE_BYTES;
        if is_whole { self.0.remove_entry(&piece.stream()).map(terminate_line) } else { None }
    }

    /// Returns the log lines that are still incomplete, each with a newline appended.
    pub(super) fn finish(self) -> impl Iterator<Item = LogLine> {
        self.0.into_iter().map(terminate_line)
    }
}

fn terminate_line((stream, (at_ms, mut text)): (Stream, (u64, Vec<u8>))) -> LogLine {
    if !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    LogLine { at: from_ms(at_ms), stream: stream.into(), text: text.into() }
}
