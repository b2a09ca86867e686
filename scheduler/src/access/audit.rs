//! This scheduler's audit log: one file of JSON lines per day, such as `audit/2026-12-28.jsonl`.
//!
//! Only age removes entries, so nobody can push one out. A daily quota per user protects the disk
//! instead. Entries aren't synced: they survive a crash of the scheduler, but a power loss can take
//! the last seconds.

mod adopted;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use dray_api::json::rfc3339;
use dray_proto::time::{WireTime, from_us};
use dray_proto::v1 as wire;
use futures::stream::{BoxStream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Number of files that are kept. Counting files instead of comparing dates makes a wrong clock
/// harmless. Balances how far back an incident can be traced against the disk space.
const DAYS_KEPT: usize = 90;
/// How much one user may add to a day's file: about 150,000 calls. Far more than a person makes,
/// yet one user can't fill the disk.
const USER_BYTES_PER_DAY: usize = 32 << 20;
/// Capacity of the writer's queue, beyond which callers wait. Only bounds memory.
const QUEUE_LEN: usize = 1024;

/// A handle to the audit log. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AuditLog {
    dir: Directory,
    appends: mpsc::Sender<Append>,
}

#[derive(Debug, Clone)]
struct Directory(Arc<Path>);

/// Owns today's file. It has a thread, so that a slow disk stalls only the calls that are audited.
struct Writer {
    dir: Directory,
    today: Option<Day>,
}

#[derive(Debug)]
struct Append {
    entry: Entry,
    quota: Quota,
    done: oneshot::Sender<Result<(), AppendError>>,
}

/// One line of the log. The fields are those of [`wire::AuditEntry`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Entry {
    /// Set by [`AuditLog::append`].
    pub at: String,
    pub scheduler: u64,
    pub user: String,
    pub token: String,
    pub address: String,
    pub call: String,
    pub objects: Vec<String>,
    pub detail: String,
    pub error: String,
}

/// Whether an entry may be refused because its user has written too much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quota {
    Daily,
    Unlimited,
}

/// Why an entry wasn't written.
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    #[error(
        "user {0} has made too many calls on this scheduler today; its audit log takes more at \
         00:00 UTC"
    )]
    Quota(String),
    #[error("failed to write the audit log: {0}")]
    Io(#[from] io::Error),
}

/// The file that entries are appended to.
#[derive(Debug)]
struct Day {
    path: PathBuf,
    file: File,
    bytes_by_user: BTreeMap<String, usize>,
}

impl AuditLog {
    /// Starts the thread that writes the log. It ends with the last handle.
    ///
    /// # Errors
    /// Fails if the thread can't be created.
    pub fn start(data_dir: &Path) -> io::Result<AuditLog> {
        let dir = Directory(data_dir.join("audit").into());
        let (appends, queue) = mpsc::channel(QUEUE_LEN);

        let writer = Writer { dir: dir.clone(), today: None };
        std::thread::Builder::new().name("audit".into()).spawn(move || writer.run(queue))?;
        Ok(AuditLog { dir, appends })
    }

    /// Timestamps an entry, and waits until it is written to today's file. Doesn't sync.
    ///
    /// # Errors
    /// [`AppendError::Quota`] if the entry would exceed its user's daily quota, and
    /// [`AppendError::Io`] if the file can't be written or the writer has exited.
    pub async fn append(&self, entry: Entry, quota: Quota) -> Result<(), AppendError> {
        let (done, appended) = oneshot::channel();
        // If the writer has ended, this drops `done`.
        let _ = self.appends.send(Append { entry, quota, done }).await;
        appended.await.map_err(io::Error::other)?
    }

    /// Streams the entries that `request` selects, oldest first.
    pub fn read(
        &self,
        request: wire::ExportAuditLogRequest,
    ) -> BoxStream<'static, Result<wire::AuditEntry, Status>> {
        let dir = self.dir.clone();
        let (sender, entries) = mpsc::channel(64);
        tokio::task::spawn_blocking(move || {
            if let Err(error) = dir.scan(&request, |entry| sender.blocking_send(Ok(entry)).is_ok())
            {
                let _ = sender.blocking_send(Err(Status::internal(format!(
                    "failed to read the audit log: {error}"
                ))));
            }
        });
        ReceiverStream::new(entries).boxed()
    }
}

impl Writer {
    fn run(mut self, mut queue: mpsc::Receiver<Append>) {
        while let Some(Append { entry, quota, done }) = queue.blocking_recv() {
            // The call may have been canceled.
            let _ = done.send(self.append(entry, quota, dray_host::clock::unix_us()));
        }
    }

    fn append(&mut self, entry: Entry, quota: Quota, now_us: u64) -> Result<(), AppendError> {
        let entry = Entry { at: rfc3339(now_us), ..entry };
        let line = serde_json::to_string(&entry).map_err(io::Error::other)? + "\n";

        let path = self.dir.path(now_us);
        let open = self.today.take().filter(|day| day.path == path);
        let day = self.today.insert(open.map_or_else(|| self.dir.open(path), Ok)?);

        let used = day.bytes_by_user.entry(entry.user.clone()).or_default();
        if quota == Quota::Daily && *used + line.len() > USER_BYTES_PER_DAY {
            return Err(AppendError::Quota(entry.user));
        }
        *used += line.len();
        // After a partial write, reopening the file ends the line.
        Ok(day.file.write_all(line.as_bytes()).inspect_err(|_| self.today = None)?)
    }
}

impl Directory {
    fn open(&self, path: PathBuf) -> io::Result<Day> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut file = File::options().create(true).append(true).read(true).open(&path)?;
        let mut last = *b"\n";
        file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
        if last != *b"\n" {
            file.write_all(b"\n")?;
        }

        let mut bytes_by_user = BTreeMap::new();
        for entry in entries(&path)? {
            let (entry, bytes) = entry?;
            *bytes_by_user.entry(entry.user).or_default() += bytes;
        }

        let others: Vec<_> =
            self.files()?.into_iter().rev().filter(|other| *other != path).collect();
        for expired in others.iter().skip(DAYS_KEPT - 1) {
            fs::remove_file(expired)?;
        }
        if others.len() >= DAYS_KEPT {
            self.expire_adopted(&others[DAYS_KEPT - 2])?;
        }

        Ok(Day { path, file, bytes_by_user })
    }

    /// Passes the selected entries to `take`, until that returns false.
    fn scan(
        &self,
        request: &wire::ExportAuditLogRequest,
        mut take: impl FnMut(wire::AuditEntry) -> bool,
    ) -> io::Result<()> {
        let first = self.path(request.since.us());
        let mut logs = vec![self.files()?];
        logs.extend(self.files_with(adopted::EXTENSION)?.into_iter().map(|path| vec![path]));

        let mut sources = Vec::new();
        for mut paths in logs {
            paths.retain(|path| *path >= first);
            sources.push(entries_of(paths).peekable());
        }

        loop {
            // An error counts as the earliest, so that it ends the scan.
            let times = sources.iter_mut().filter_map(|source| {
                Some((source.peek()?.as_ref().map_or(0, |entry| entry.at.us()), source))
            });
            let earliest = times.min_by_key(|(at_us, _)| *at_us);
            let Some(entry) = earliest.and_then(|(_, source)| source.next()).transpose()? else {
                return Ok(());
            };

            let is_selected = request.user.is_empty() || entry.user == request.user;
            if is_selected && entry.at.us() >= request.since.us() && !take(entry) {
                return Ok(());
            }
        }
    }

    fn path(&self, at_us: u64) -> PathBuf {
        let time = rfc3339(at_us);
        self.0.join(format!("{}.jsonl", time.split('T').next().unwrap_or_default()))
    }

    /// Returns the log's files, oldest first.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        self.files_with("jsonl")
    }

    fn files_with(&self, extension: &str) -> io::Result<Vec<PathBuf>> {
        let mut paths = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            found => found?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        };
        paths.retain(|path| path.extension().is_some_and(|own| own == extension));
        paths.sort();
        Ok(paths)
    }
}

/// Iterates over the entries of consecutive files, which are opened one at a time.
fn entries_of(paths: Vec<PathBuf>) -> impl Iterator<Item = io::Result<wire::AuditEntry>> {
    paths.into_iter().flat_map(|path| {
        let (entries, error) = match entries(&path) {
            Ok(entries) => (Some(entries), None),
            Err(error) => (None, Some(Err(error))),
        };
        entries.into_iter().flatten().chain(error).map(|entry| Ok(entry?.0.into()))
    })
}

/// Iterates over a file's entries and their sizes. Skips what a failed write has left.
fn entries(path: &Path) -> io::Result<impl Iterator<Item = io::Result<(Entry, usize)>> + use<>> {
    let parse = |line: Vec<u8>| Some((serde_json::from_slice(&line).ok()?, line.len() + 1));
    Ok(BufReader::new(File::open(path)?)
        .split(b'\n')
        .filter_map(move |line| line.map(parse).transpose()))
}

impl From<Entry> for wire::AuditEntry {
    fn from(
        Entry { at, scheduler, user, token, address, call, objects, detail, error }: Entry,
    ) -> Self {
        let since =
            humantime::parse_rfc3339(&at).ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let at =
            from_us(since.and_then(|since| since.as_micros().try_into().ok()).unwrap_or_default());
        wire::AuditEntry { at, scheduler, user, token, address, call, objects, detail, error }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const DAY_US: u64 = 86_400_000_000;

    fn writer(dir: &Path) -> Writer {
        Writer { dir: Directory(dir.into()), today: None }
    }

    fn append(log: &mut Writer, user: &str, bytes: usize, day: u64) -> Result<(), AppendError> {
        let entry = Entry { user: user.into(), detail: "x".repeat(bytes), ..Entry::default() };
        log.append(entry, Quota::Daily, day * DAY_US + 1000)
    }

    fn users(log: &Writer, since_day: u64) -> Vec<String> {
        let request =
            wire::ExportAuditLogRequest { since: from_us(since_day * DAY_US), user: String::new() };
        let mut users = Vec::new();
        let take = |entry: wire::AuditEntry| {
            users.push(entry.user);
            true
        };
        log.dir.scan(&request, take).unwrap();
        users
    }

    #[test]
    fn flooding_user_is_refused_and_evicts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = writer(dir.path());
        append(&mut log, "ann", 1, 1).unwrap();
        append(&mut log, "eve", USER_BYTES_PER_DAY - 200, 1).unwrap();
        for log in [&mut log, &mut writer(dir.path())] {
            assert_matches!(append(log, "eve", 100, 1), Err(AppendError::Quota(_)));
        }

        append(&mut log, "bob", 100, 1).unwrap();
        append(&mut log, "eve", 100, 2).unwrap();
        assert_eq!(users(&log, 0), ["ann", "eve", "bob", "eve"]);

        assert_eq!(users(&log, 2), ["eve"]);
    }

    #[test]
    fn adopted_log_is_merged_and_expires_with_its_day() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = writer(dir.path());
        let entry = |user: &str, day: u64| {
            let at = from_us(day * DAY_US + 1);
            Ok(wire::AuditEntry { user: user.into(), at, ..Default::default() })
        };
        append(&mut log, "own", 1, 2).unwrap();

        let broken = [entry("lost", 1), Err(io::ErrorKind::TimedOut.into())];
        log.dir.adopt(2, broken.into_iter(), 4 * DAY_US).unwrap_err();
        log.dir.adopt(3, [entry("ann", 1), entry("bob", 3)].into_iter(), 4 * DAY_US).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert_eq!(users(&log, 0), ["ann", "own", "bob"]);
        assert_eq!(users(&log, 3), ["bob"]);

        for day in 4..4 + DAYS_KEPT as u64 {
            append(&mut log, "own", 1, day).unwrap();
        }
        assert_eq!(users(&log, 0)[0], "ann");
        append(&mut log, "own", 1, 1000).unwrap();
        assert_eq!(users(&log, 0), ["own"; DAYS_KEPT]);
    }

    #[test]
    fn torn_line_and_clock_jump_cost_no_other_entry() {
        let dir = tempfile::tempdir().unwrap();
        append(&mut writer(dir.path()), "ann", 1, 1).unwrap();
        let mut log = writer(dir.path());
        File::options()
            .append(true)
            .open(log.dir.path(DAY_US))
            .unwrap()
            .write_all(b"{\"at\":")
            .unwrap();

        append(&mut log, "bob", 1, 1).unwrap();
        append(&mut log, "cid", 1, 40_000).unwrap();
        assert_eq!(users(&log, 0), ["ann", "bob", "cid"]);
        for day in 2..200 {
            append(&mut log, "ann", 1, day).unwrap();
        }

        assert_eq!(log.dir.files().unwrap().len(), DAYS_KEPT);
    }
}
