//! Truncates logs to their last lines for a support bundle.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

/// A buffer that keeps the most recent log lines, up to a total size limit.
#[derive(Debug)]
pub(super) struct LogTail {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    max_bytes: usize,
    omitted_bytes: usize,
}

impl LogTail {
    /// Creates an empty buffer with the given size limit in bytes.
    pub(super) fn new(max_bytes: usize) -> LogTail {
        LogTail { lines: VecDeque::new(), bytes: 0, max_bytes, omitted_bytes: 0 }
    }

    /// Appends a line, dropping the oldest lines to stay within the limit. A line longer than the
    /// limit keeps only its end.
    pub(super) fn push(&mut self, mut line: Vec<u8>) {
        let over = line.len().saturating_sub(self.max_bytes);
        self.omitted_bytes += over;
        line.drain(..over);
        self.bytes += line.len();
        self.lines.push_back(line);

        while self.bytes > self.max_bytes
            && let Some(first) = self.lines.pop_front()
        {
            self.bytes -= first.len();
            self.omitted_bytes += first.len();
        }
    }

    /// Returns the buffered lines, preceded by a truncation notice if any bytes were dropped.
    pub(super) fn text(self) -> Vec<u8> {
        let mut text = truncation_notice(self.omitted_bytes as u64);
        for line in self.lines.iter() {
            text.extend_from_slice(line);
        }
        text
    }
}

/// Reads the last complete lines of a file, up to a limit in bytes, preceded by a truncation notice
/// if needed.
pub(super) fn read_tail(path: &Path, max_bytes: u64) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(max_bytes);
    file.seek(SeekFrom::Start(start))?;

    let mut end = Vec::new();
    // The file may grow during the read.
    file.take(max_bytes).read_to_end(&mut end)?;
    let broken = match start {
        0 => 0,
        _ => end.iter().position(|byte| *byte == b'\n').map_or(end.len(), |at| at + 1),
    };
    let mut text = truncation_notice(start + broken as u64);
    text.extend_from_slice(&end[broken..]);

    Ok(text)
}

fn truncation_notice(left_out: u64) -> Vec<u8> {
    if left_out == 0 {
        Vec::new()
    } else {
        format!("[{left_out} earlier bytes omitted]\n").into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_last_lines() {
        for (lines, most, expected) in [
            (&["a\n", "b\n"][..], 4, "a\nb\n"),
            (&["a\n", "b\n", "c\n"], 4, "[2 earlier bytes omitted]\nb\nc\n"),
            (&["a\n", "0123456789\n"], 4, "[9 earlier bytes omitted]\n789\n"),
            (&[], 4, ""),
        ] {
            let mut tail = LogTail::new(most);
            for line in lines.iter() {
                tail.push(line.as_bytes().to_vec());
            }
            assert_eq!(String::from_utf8(tail.text()).unwrap(), expected);
        }
    }

    #[test]
    fn truncates_file_at_line_boundary() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.log");
        std::fs::write(&path, "one\ntwo\nthree\n").unwrap();

        for (most, expected) in [
            (14, "one\ntwo\nthree\n"),
            (9, "[8 earlier bytes omitted]\nthree\n"),
            (100, "one\ntwo\nthree\n"),
        ] {
            assert_eq!(String::from_utf8(read_tail(&path, most).unwrap()).unwrap(), expected);
        }

        assert!(read_tail(&dir.path().join("missing"), 9).is_err());
    }
}
