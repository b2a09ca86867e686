//! Reads a container's log across its rotated files, including while it is being written.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dray_linux::error::OsContext as _;
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1::{LogCursor, LogLine, Stream};
use dray_runtime::log_files;
use serde::Deserialize;

/// A log line, or a fragment of a long one, with its position in the log. The last fragment of a
/// line ends with a newline.
pub(super) type LogEntry = (LogCursor, LogLine);

/// One JSON record of a container's log file, as written by the container's shim.
#[derive(Deserialize)]
struct LogRecord {
    t: String,
    s: String,
    m: String,
    b: Option<String>,
    #[serde(default)]
    p: bool,
}

impl From<LogRecord> for LogLine {
    fn from(record: LogRecord) -> LogLine {
        let at = humantime::parse_rfc3339(&record.t)
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let stream = if record.s == "stderr" { Stream::Stderr } else { Stream::Stdout };
        let exact = record.b.and_then(|bytes| BASE64_STANDARD.decode(bytes).ok());
        let mut text = exact.unwrap_or_else(|| record.m.into_bytes());
        if !record.p {
            text.push(b'\n');
        }

        let at_ms = at.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
        LogLine { at: from_ms(at_ms), stream: stream.into(), text: text.into() }
    }
}

/// Returns the position at which the next entry of a container's log will be written.
pub(super) fn end_position(dir: &Path) -> Result<u64> {
    let last = log_files(dir)?.pop_last();
    Ok(last.map_or(0, |(begins, path)| begins + path.metadata().map_or(0, |file| file.len())))
}

/// A reader over all files of one container's log.
pub(super) struct LogReader {
    dir: PathBuf,
    /// The log file being read. `None` until the first file is opened.
    file: Option<LogFile>,
}

impl LogReader {
    /// Opens a container's log. Reading resumes after the log entry at `after` if the log contains
    /// it, and otherwise starts at the beginning.
    pub(super) fn open(dir: &Path, after: Option<LogCursor>) -> Result<LogReader> {
        let dir = dir.to_owned();
        let Some(after) = after else { return Ok(LogReader { dir, file: None }) };
        let mut found = None;
        if let Some((begins, path)) = log_files(&dir)?.range(..=after.position).next_back()
            && let Some(mut file) = LogFile::open(path, *begins)?
        {
            file.seek(after.position)?;
            if file.next()?.is_some_and(|(cursor, _)| cursor == after) {
                found = Some(file);
            }
        }

        Ok(LogReader { dir, file: found })
    }

    /// Reads up to `limit` log entries. A shorter result means that the current end of the log was
    /// reached.
    pub(super) fn read(&mut self, limit: usize) -> Result<Vec<LogEntry>> {
        let mut pieces = Vec::new();
        loop {
            // Look for the next file before reading: if it exists, the current file is complete.
            let next = self.next_file()?;
            while let Some(piece) = self.file.as_mut().map_or(Ok(None), LogFile::next)? {
                pieces.push(piece);
                if pieces.len() == limit {
                    return Ok(pieces);
                }
            }

            let Some((begins, path)) = next else { return Ok(pieces) };
            // The shim may have deleted the file since it was listed.
            if let Some(file) = LogFile::open(&path, begins)? {
                self.file = Some(file);
            }
        }
    }

    /// Finds the log file after the one being read. If that one is gone, because of log rotation or
    /// a container restart, returns the oldest log file.
    fn next_file(&self) -> Result<Option<(u64, PathBuf)>> {
        let files = log_files(&self.dir)?;
        let current = self.file.as_ref().filter(|file| {
            let there = files.get(&file.start_offset).and_then(|path| std::fs::metadata(path).ok());
            there.is_some_and(|there| there.ino() == file.inode)
        });
        Ok(files
            .into_iter()
            .find(|(begins, _)| current.is_none_or(|current| *begins > current.start_offset)))
    }
}

/// One file of a container's log.
struct LogFile {
    reader: BufReader<File>,
    inode: u64,
    start_offset: u64,
    /// Byte offset of the next line within the container's whole log, across rotated files.
    position: u64,
    /// The start of a log line that the container's shim hasn't finished writing.
    partial: Vec<u8>,
}

impl LogFile {
    fn open(path: &Path, start_offset: u64) -> Result<Option<LogFile>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.path_context("open", path)?,
        };
        let inode = file.metadata()?.ino();
        let reader = BufReader::new(file);

        Ok(Some(LogFile {
            reader,
            inode,
            start_offset,
            position: start_offset,
            partial: Vec::new(),
        }))
    }

    fn seek(&mut self, position: u64) -> Result<()> {
        self.reader.seek(SeekFrom::Start(position.saturating_sub(self.start_offset)))?;
        self.position = position;
        Ok(())
    }

    /// Reads the next complete record from the log file, skipping corrupt ones.
    fn next(&mut self) -> Result<Option<LogEntry>> {
        loop {
            let read = self.reader.read_until(b'\n', &mut self.partial)?;
            if read == 0 || self.partial.last() != Some(&b'\n') {
                return Ok(None);
            }

            let position = self.position;
            self.position += self.partial.len() as u64;
            let record = serde_json::from_slice::<LogRecord>(&self.partial);
            self.partial.clear();
            if let Ok(line) = record.map(LogLine::from) {
                return Ok(Some((LogCursor { position, at_ms: line.at.ms() }, line)));
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use super::*;

    /// Appends lines to the log file that starts at offset `begins`. Returns the start offset of
    /// the next file.
    pub(crate) fn write(dir: &Path, begins: u64, numbers: std::ops::Range<u64>) -> u64 {
        let path = dir.join(format!("{begins:020}.log"));
        let mut text = fs::read_to_string(&path).unwrap_or_default();
        for number in numbers {
            text += &format!(
                r#"{{"t":"2026-01-31T12:00:{number:02}.000000Z","s":"stdout","m":"{number}"}}"#
            );
            text += "\n";
        }

        fs::create_dir_all(dir).unwrap();
        fs::write(path, &text).unwrap();
        begins + text.len() as u64
    }

    fn read(log: &mut LogReader) -> Vec<(LogCursor, String)> {
        let text = |line: LogLine| String::from_utf8_lossy(&line.text).trim().to_owned();
        log.read(usize::MAX)
            .unwrap()
            .into_iter()
            .map(|(cursor, line)| (cursor, text(line)))
            .collect()
    }

    fn texts(log: &mut LogReader) -> String {
        read(log).into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn resumes_after_given_line() {
        let dir = tempfile::tempdir().unwrap();
        let second = write(dir.path(), 0, 1..4);
        write(dir.path(), second, 4..7);

        let lines = read(&mut LogReader::open(dir.path(), None).unwrap());
        assert_eq!(lines.len(), 6);
        for (i, (cursor, _)) in lines.iter().enumerate() {
            let rest = read(&mut LogReader::open(dir.path(), Some(*cursor)).unwrap());
            assert_eq!(rest, lines[i + 1..]);
        }
    }

    #[test]
    fn unknown_position_restarts_from_beginning() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0, 1..3);
        let (second, _) = read(&mut LogReader::open(dir.path(), None).unwrap())[1];
        for cursor in [
            LogCursor { at_ms: second.at_ms + 1, ..second },
            LogCursor { position: second.position + 1, ..second },
            LogCursor { position: 1000, ..second },
        ] {
            assert_eq!(
                texts(&mut LogReader::open(dir.path(), Some(cursor)).unwrap()),
                "1 2",
                "{cursor:?}"
            );
        }
    }

    #[test]
    fn follows_across_rotation_and_restart() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("logs");
        let previous = dir.path().join("previous");
        let mut log = LogReader::open(&logs, None).unwrap();
        assert_eq!(texts(&mut log), "");
        write(&logs, 0, 1..3);
        assert_eq!(texts(&mut log), "1 2");

        // Since the last read, the current file was completed and two more were added.
        let second = write(&logs, 0, 3..4);
        let third = write(&logs, second, 4..5);
        write(&logs, third, 5..6);
        assert_eq!(texts(&mut log), "3 4 5");

        // The file that is being read is deleted.
        let fourth = write(&logs, third, 6..7);
        write(&logs, fourth, 7..8);
        for path in log_files(&logs).unwrap().values().take(3) {
            fs::remove_file(path).unwrap();
        }

        assert_eq!(texts(&mut log), "6 7");
        write(&logs, fourth, 8..9);
        fs::rename(&logs, &previous).unwrap();
        write(&logs, 0, 1..2);

        assert_eq!(texts(&mut log), "8 1");
    }
}
