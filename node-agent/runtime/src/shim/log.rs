//! A container's log: JSON lines in rotated files.
//!
//! The files form one logical byte stream, and the oldest are deleted when there are too many. Each
//! file is named after its starting offset (`00000000000001048501.log`), and only the last one
//! grows. A file is therefore identical on every node that the container migrates to, and an offset
//! identifies a line.
//!
//! A record is `{"t":"2026-01-31T12:00:00.000000Z","s":"stdout","m":"text"}`, with `"p":true` for a
//! partial line without a newline. Output that is not UTF-8 is stored as Base64 in `"b"`, and `"m"`
//! is empty.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use humantime::format_rfc3339_micros;
use serde::Serialize;

use super::journal::Journal;
use crate::bundle::LogLimits;

/// Maximum text length of a log record. Longer lines are split into several records. Docker and
/// containerd split at the same length.
pub(super) const LINE_BYTES_MAX: usize = 16 << 10;

/// Lists the log files in `dir`, keyed by starting offset. Empty if the directory does not exist.
///
/// # Errors
/// Fails if `dir` exists but can't be listed.
pub fn log_files(dir: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut files = BTreeMap::new();

    for entry in entries {
        let path = entry?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.strip_suffix(".log"));
        if let Some(begins) = name.and_then(|name| name.parse().ok()) {
            files.insert(begins, path);
        }
    }

    Ok(files)
}

/// One JSON line of a container's log.
#[derive(Debug, Serialize)]
struct LogRecord<'a> {
    t: &'a str,
    s: &'static str,
    m: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    b: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    p: bool,
}

/// Writes and rotates a container's log.
#[derive(Debug)]
pub(super) struct LogWriter {
    dir: PathBuf,
    limits: LogLimits,
    /// The current log file.
    file: File,
    /// The offset at which the current log file starts, in the byte stream formed by all log files.
    start_offset: u64,
    written: u64,
    pending: Vec<u8>,
    /// Whether the last log record was a partial line (without a newline).
    within_line: bool,
    /// Also gets every record.
    pub(super) journal: Option<Journal>,
}

impl LogWriter {
    /// Opens the log in `dir` and appends to any existing files, which may come from another node.
    /// Only root can read the log.
    pub(super) fn open(dir: &Path, limits: LogLimits) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        let files = log_files(dir)?;
        for path in files.values() {
            fs::set_permissions(path, Permissions::from_mode(0o600))?;
        }

        let start_offset = files.into_keys().next_back().unwrap_or(0);
        let file = open_file(dir, start_offset)?;
        let written = file.metadata()?.len();
        Ok(Self {
            dir: dir.to_owned(),
            limits,
            file,
            start_offset,
            written,
            pending: Vec::new(),
            within_line: false,
            journal: None,
        })
    }

    /// Reopens the log after files from another node have been copied into its directory.
    pub(super) fn reopen(&mut self) -> io::Result<()> {
        let files = Self::open(&self.dir, self.limits)?;
        *self = Self { journal: self.journal.take(), ..files };
        Ok(())
    }

    /// Returns the path of a file in the log directory, which migrates together with the log.
    pub(super) fn sibling_path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Logs a complete line, or the end of one. `text` lacks the newline.
    pub(super) fn push_line(&mut self, stream: &'static str, text: &[u8]) -> io::Result<()> {
        self.push(stream, text, false)
    }

    /// Logs text that no newline has followed.
    pub(super) fn push_partial(&mut self, stream: &'static str, text: &[u8]) -> io::Result<()> {
        self.push(stream, text, true)
    }

    /// Buffers one log record until [`LogWriter::flush`]. If it wouldn't fit into the current file,
    /// writes the earlier records and starts a new file.
    fn push(&mut self, stream: &'static str, text: &[u8], is_partial: bool) -> io::Result<()> {
        if let Some(journal) = &mut self.journal {
            journal.push(stream, text, is_partial);
        }

        let (utf8, base64) = match str::from_utf8(text) {
            Ok(utf8) => (utf8, None),
            Err(_) => ("", Some(BASE64_STANDARD.encode(text))),
        };
        let record_start = self.pending.len();
        let time = format_rfc3339_micros(SystemTime::now()).to_string();
        serde_json::to_writer(
            &mut self.pending,
            &LogRecord { t: &time, s: stream, m: utf8, b: base64, p: is_partial },
        )?;
        self.pending.push(b'\n');

        // A file may grow to twice its limit to complete a line, so that deleting the oldest file
        // does not leave half a line.
        let size_limit =
            self.limits.file_bytes.saturating_mul(if self.within_line { 2 } else { 1 });
        self.within_line = is_partial;

        let size_without_record = self.written + record_start as u64;
        let size_with_record = self.written + self.pending.len() as u64;
        // An empty file is never rotated, however large the record is.
        if size_with_record > size_limit && size_without_record > 0 {
            let record = self.pending.split_off(record_start);
            self.write_pending()?;
            self.rotate()?;
            self.pending = record;
        }

        Ok(())
    }

    /// Writes the buffered records to the current log file.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if let Some(journal) = &mut self.journal {
            journal.end_batch();
        }
        self.write_pending()
    }

    fn write_pending(&mut self) -> io::Result<()> {
        let pending = std::mem::take(&mut self.pending);
        if let Err(cause) = self.file.write_all(&pending) {
            // Truncate a partial write (for example on a full disk), which would corrupt the next
            // record.
            self.file.set_len(self.written)?;
            return Err(cause);
        }

        self.written += pending.len() as u64;
        Ok(())
    }

    /// Starts a new log file and deletes the oldest ones if there are too many.
    fn rotate(&mut self) -> io::Result<()> {
        let begins = self.start_offset + self.written;
        self.file = open_file(&self.dir, begins)?;
        self.start_offset = begins;
        self.written = 0;
        let files = log_files(&self.dir)?;
        let too_many = files.len().saturating_sub(self.limits.files.max(1) as usize);
        for file in files.values().take(too_many) {
            fs::remove_file(file)?;
        }
        Ok(())
    }
}

fn open_file(dir: &Path, start_offset: u64) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(dir.join(format!("{start_offset:020}.log")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a log in a temporary directory.
    fn open_temp_log(limits: LogLimits) -> (tempfile::TempDir, LogWriter) {
        let dir = tempfile::tempdir().expect("a directory");
        let log = LogWriter::open(dir.path(), limits).expect("open");
        (dir, log)
    }

    fn add(log: &mut LogWriter, numbers: std::ops::Range<u32>) {
        for number in numbers {
            log.push("stdout", format!("line {number}").as_bytes(), false).expect("push");
        }
        log.flush().expect("flush");
    }

    /// Returns each log file's starting offset and content.
    fn read(dir: &Path) -> Vec<(u64, String)> {
        let files = log_files(dir).expect("list").into_iter();
        files
            .map(|(begins, path)| (begins, fs::read_to_string(path).expect("a log file")))
            .collect()
    }

    #[test]
    fn rotates_and_deletes_oldest_file() {
        let (dir, mut log) = open_temp_log(LogLimits { file_bytes: 200, files: 3 });
        add(&mut log, 0..20);
        let files = read(dir.path());
        assert_eq!(files.len(), 3);

        for pair in files.windows(2) {
            assert_eq!(
                pair[0].0 + pair[0].1.len() as u64,
                pair[1].0,
                "file offsets must be contiguous"
            );
        }

        for (begins, text) in &files {
            assert!(text.len() <= 200, "{begins} is too large");
            assert!(text.lines().all(|line| line.ends_with('}')), "{begins} has a torn line");
        }

        assert!(files[2].1.ends_with("\"s\":\"stdout\",\"m\":\"line 19\"}\n"), "{files:?}");
    }

    #[test]
    fn log_is_readable_only_by_root() {
        let dir = tempfile::tempdir().expect("a directory");
        let logs = dir.path().join("logs");
        fs::create_dir(&logs).expect("a directory");
        fs::write(logs.join(format!("{:020}.log", 0)), "it has come from another node\n")
            .expect("write");

        let mut log = LogWriter::open(&logs, LogLimits { file_bytes: 10, files: 9 }).expect("open");
        add(&mut log, 0..3);
        let mode =
            |path: &Path| fs::metadata(path).expect("it is there").permissions().mode() & 0o777;
        assert_eq!(mode(&logs), 0o700);

        let modes: Vec<u32> =
            log_files(&logs).expect("list").values().map(|path| mode(path)).collect();
        assert_eq!(modes, [0o600; 4]);
    }

    #[test]
    fn rotates_with_single_file() {
        let (dir, mut log) = open_temp_log(LogLimits { file_bytes: 100, files: 1 });
        add(&mut log, 0..10);
        let files = read(dir.path());
        assert_eq!(files.len(), 1);
        assert!(files[0].0 > 0 && files[0].1.len() <= 100, "{files:?}");
    }

    #[test]
    fn appends_to_migrated_log() {
        let limits = LogLimits { file_bytes: 200, files: 9 };
        let (there, mut log) = open_temp_log(limits);
        add(&mut log, 0..5);

        let (here, mut waiting) = open_temp_log(limits);
        for path in log_files(there.path()).expect("list").values() {
            fs::copy(path, here.path().join(path.file_name().expect("a name"))).expect("copy");
        }

        waiting.reopen().expect("open again");
        add(&mut log, 5..6);
        add(&mut waiting, 5..6);

        let shape = |dir: &Path| -> Vec<_> {
            read(dir).into_iter().map(|(begins, text)| (begins, text.len())).collect()
        };
        assert_eq!(shape(here.path()), shape(there.path()));
    }

    #[test]
    fn rotates_at_line_boundaries() {
        let (dir, mut log) = open_temp_log(LogLimits { file_bytes: 300, files: 3 });
        for piece in 1..=30 {
            log.push("stdout", b"piece", piece % 3 != 0).expect("push");
        }

        log.flush().expect("flush");
        assert!(read(dir.path()).iter().all(|(_, text)| text.lines().count() % 3 == 0));
        for _ in 0..100 {
            log.push("stdout", b"piece", true).expect("push");
        }

        log.flush().expect("flush");
        assert!(read(dir.path()).iter().all(|(_, text)| text.len() <= 600));
    }
}
