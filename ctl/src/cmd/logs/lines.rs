//! Puts long lines together again. A node sends them in pieces, of which the last ends with the line break.

use dray_proto::v1::{LogLine, Stream};

/// A line is given out when it has so many bytes, so that a line without an end can't take all memory.
const LINE_BYTES_MAX: usize = 64 << 20;

/// The lines of one log that have begun and not ended: one for each stream, with its time.
#[derive(Default)]
pub(super) struct Lines(std::collections::BTreeMap<Stream, (u64, Vec<u8>)>);

impl Lines {
    /// Takes a piece, and returns the line that it ends.
    pub(super) fn add(&mut self, piece: &LogLine) -> Option<LogLine> {
        let (_, text) = self.0.entry(piece.stream()).or_insert((piece.at_ms, Vec::new()));
        text.extend_from_slice(&piece.text);
        let is_whole = text.ends_with(b"\n") || text.len() >= LINE_BYTES_MAX;
        if is_whole { self.0.remove_entry(&piece.stream()).map(ended) } else { None }
    }

    /// Ends the lines that the container hasn't ended.
    pub(super) fn rest(self) -> impl Iterator<Item = LogLine> {
        self.0.into_iter().map(ended)
    }
}

fn ended((stream, (at_ms, mut text)): (Stream, (u64, Vec<u8>))) -> LogLine {
    if !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    LogLine { at_ms, stream: stream.into(), text: text.into() }
}
