//! Reads a container's log, file by file, also while the log grows.

use super::{Agent, Answers};
use crate::clock::unix_ms;
use crate::instance::{Member, cause, log_dir, previous_log_dir, runtime_id};
use crate::life::model_exit;
use crate::probe::standing;
use agent_core::backoff::is_restarted;
use anyhow::{Context as _, Result};
use container_runtime::log_files;
use dray_model::ids::{InstanceId, TaskId};
use dray_proto::v1::{LogLine, LogPlace, LogsRequest, LogsResponse, Stream};
use serde::Deserialize;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The most lines in one message.
const BATCH_LINES: usize = 256;
/// The pause between two looks at a log that is followed.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
/// The most lines that a user can have with `--tail`.
const TAIL_LINES_MAX: u64 = 100_000;

/// One line of the log, as the shim writes it.
#[derive(Deserialize)]
struct Record {
    t: String,
    s: String,
    m: String,
    #[serde(default)]
    p: bool,
}

impl From<Record> for LogLine {
    fn from(record: Record) -> LogLine {
        let at = humantime::parse_rfc3339(&record.t).ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let stream = if record.s == "stderr" { Stream::Stderr } else { Stream::Stdout };
        let mut text = record.m.into_bytes();
        if !record.p {
            text.push(b'\n');
        }
        let at_ms = at.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
        LogLine { at_ms, stream: stream.into(), text: text.into() }
    }
}

/// Sends the log of a task that is on this node.
pub(super) async fn logs(agent: Agent, request: LogsRequest) -> Result<Answers<LogsResponse>, Status> {
    let task: TaskId = request.task.parse().map_err(|e| Status::invalid_argument(format!("{e}")))?;
    let id = instance(&agent, &task)?;
    let member = super::member(&agent, &id, &request.container)?;
    let dir = if request.previous {
        previous_log_dir(&agent.machine, &member)
    } else {
        log_dir(&agent.machine, &member)
    };
    if request.previous && !dir.is_dir() {
        return Err(Status::not_found(format!("{task} has no earlier run on this node")));
    }
    let (answers, stream) = mpsc::channel(8);
    tokio::task::spawn_blocking(move || {
        let mut out = Out { answers, batch: Vec::new(), read: None };
        if let Err(error) = send(&dir, &request, &mut out, &|| may_write(&agent, &member)) {
            // If the reader is gone, it needs no error.
            let _ = out.answers.blocking_send(Err(super::failed(&error)));
        }
    });
    Ok(ReceiverStream::new(stream))
}

/// Finds the newest instance of a task on this node.
fn instance(agent: &Agent, task: &TaskId) -> Result<InstanceId, Status> {
    let names = agent
        .machine
        .runtime
        .list()
        .map_err(|error| Status::internal(format!("list the containers: {error}")))?;
    let ids = names.iter().filter_map(|name| name.as_str().parse::<InstanceId>().ok());
    let newest = ids.filter(|id| id.task == *task).max_by_key(|id| id.epoch);
    newest.ok_or_else(|| Status::not_found(format!("{task} has no container on this node yet")))
}

/// Whether an instance may still write to its log here. It can't once it has moved away, or has ended and isn't
/// started again.
fn may_write(agent: &Agent, member: &Member) -> bool {
    let id = &member.instance;
    let restart = {
        let assignment = agent.node.assignment();
        let task = assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch);
        task.map(|task| task.template.restart.clone())
    };
    let state = agent.machine.runtime.last_state(&runtime_id(member)).ok().flatten();
    let runs = state.as_ref().is_some_and(|state| state.started_at_ms.is_some() && state.exit.is_none());
    let own = state
        .and_then(|state| state.exit)
        .map(|exit| model_exit(&exit))
        .or_else(|| member.finished(&agent.machine));
    // After a failed init container the others never begin.
    let exit = cause(&agent.machine, id).filter(|_| !runs).map(|cause| cause.exit).or(own);
    let ill = standing(&agent.machine, id).is_ill();
    restart.is_some_and(|restart| exit.is_none_or(|exit| is_restarted(&restart, &exit, ill)))
}

/// Sends lines to the reader, many in one message.
struct Out {
    answers: mpsc::Sender<Result<LogsResponse, Status>>,
    batch: Vec<LogLine>,
    /// The place of the last line that was read from the log, whether it was sent or not.
    read: Option<LogPlace>,
}

impl Out {
    fn push(&mut self, place: LogPlace, line: LogLine) -> Result<()> {
        self.batch.push(line);
        self.read = Some(place);
        if self.batch.len() >= BATCH_LINES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        let lines = std::mem::take(&mut self.batch);
        let response = LogsResponse { lines, read: self.read };
        self.answers.blocking_send(Ok(response)).ok().context("the reader is gone")
    }
}

/// Sends the lines that a request asks for. If the log is followed, this goes on as long as `may_grow` says that more
/// may come.
fn send(dir: &Path, request: &LogsRequest, out: &mut Out, may_grow: &dyn Fn() -> bool) -> Result<()> {
    let mut log = Log::open(dir, request.after)?;
    let since_ms = request.since_ms.map_or(0, |ms| unix_ms().saturating_sub(ms));
    let tail =
        request.tail_lines.map(|lines| usize::try_from(lines.min(TAIL_LINES_MAX)).unwrap_or(usize::MAX));
    let (mut last, mut read) = (VecDeque::new(), None);
    log.each(&mut |place, line| {
        read = Some(place);
        if line.at_ms < since_ms {
            return Ok(());
        }
        let Some(most) = tail else { return out.push(place, line) };
        last.push_back((place, line));
        if last.len() > most {
            last.pop_front();
        }
        Ok(())
    })?;
    last.into_iter().try_for_each(|(place, line)| out.push(place, line))?;
    out.read = read;
    // This is sent even if there was no line: whoever follows the log then knows that all further lines are new.
    out.flush()?;
    if request.follow { follow(&mut log, out, may_grow) } else { Ok(()) }
}

/// Sends new lines until the reader is gone, or no more can come.
fn follow(log: &mut Log, out: &mut Out, may_grow: &dyn Fn() -> bool) -> Result<()> {
    while !out.answers.is_closed() {
        // This is asked before the log is read. If no more can come, this time all of it is read.
        let is_last = !may_grow();
        log.each(&mut |place, line| out.push(place, line))?;
        if !out.batch.is_empty() {
            out.flush()?;
        }
        if is_last {
            return Ok(());
        }
        std::thread::sleep(FOLLOW_PAUSE);
    }
    Ok(())
}

/// Takes the lines that are read.
type Emit<'a> = dyn FnMut(LogPlace, LogLine) -> Result<()> + 'a;

/// A log, and how far it was read.
struct Log {
    dir: PathBuf,
    /// The file that is being read. There is none before the first line.
    file: Option<LogFile>,
}

impl Log {
    /// Opens a log at its beginning. If it has the line `after`, reading goes on behind that line.
    fn open(dir: &Path, after: Option<LogPlace>) -> Result<Log> {
        let dir = dir.to_owned();
        let Some(after) = after else { return Ok(Log { dir, file: None }) };
        let mut found = None;
        if let Some((begins, path)) = log_files(&dir)?.range(..=after.position).next_back()
            && let Some(mut file) = LogFile::open(path, *begins)?
        {
            file.seek(after.position)?;
            if file.next()?.is_some_and(|(place, _)| place == after) {
                found = Some(file);
            }
        }
        Ok(Log { dir, file: found })
    }

    /// Reads every complete line that hasn't been read yet.
    fn each(&mut self, emit: &mut Emit<'_>) -> Result<()> {
        loop {
            // The next file is looked for first: if there is one, the present file is complete.
            let next = self.next_file()?;
            while let Some((place, line)) = self.file.as_mut().map_or(Ok(None), LogFile::next)? {
                emit(place, line)?;
            }
            let Some((begins, path)) = next else { return Ok(()) };
            // The shim may have deleted the file meanwhile.
            if let Some(file) = LogFile::open(&path, begins)? {
                self.file = Some(file);
            }
        }
    }

    /// Finds the file after the present one. If the present one is gone, because the shim has deleted it or the
    /// container was started again, this is the first file.
    fn next_file(&self) -> Result<Option<(u64, PathBuf)>> {
        let files = log_files(&self.dir)?;
        let current = self.file.as_ref().filter(|file| {
            let there = files.get(&file.begins).and_then(|path| std::fs::metadata(path).ok());
            there.is_some_and(|there| there.ino() == file.inode)
        });
        Ok(files.into_iter().find(|(begins, _)| current.is_none_or(|current| *begins > current.begins)))
    }
}

/// One file of a log.
struct LogFile {
    reader: BufReader<File>,
    inode: u64,
    begins: u64,
    /// Where in the whole log the next line begins.
    position: u64,
    /// The beginning of a line that the shim hasn't completed yet.
    partial: Vec<u8>,
}

impl LogFile {
    fn open(path: &Path, begins: u64) -> Result<Option<LogFile>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.with_context(|| format!("read {}", path.display()))?,
        };
        let inode = file.metadata()?.ino();
        let reader = BufReader::new(file);
        Ok(Some(LogFile { reader, inode, begins, position: begins, partial: Vec::new() }))
    }

    fn seek(&mut self, position: u64) -> Result<()> {
        self.reader.seek(SeekFrom::Start(position.saturating_sub(self.begins)))?;
        self.position = position;
        Ok(())
    }

    /// Reads the next complete line. Damaged lines are left out.
    fn next(&mut self) -> Result<Option<(LogPlace, LogLine)>> {
        loop {
            let read = self.reader.read_until(b'\n', &mut self.partial)?;
            if read == 0 || self.partial.last() != Some(&b'\n') {
                return Ok(None);
            }
            let position = self.position;
            self.position += self.partial.len() as u64;
            let record = serde_json::from_slice::<Record>(&self.partial);
            self.partial.clear();
            if let Ok(line) = record.map(LogLine::from) {
                return Ok(Some((LogPlace { position, at_ms: line.at_ms }, line)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Adds lines to the file that begins at a place of the log. Returns where the next file would begin.
    fn write(dir: &Path, begins: u64, numbers: std::ops::Range<u64>) -> u64 {
        let path = dir.join(format!("{begins:020}.log"));
        let mut text = fs::read_to_string(&path).unwrap_or_default();
        for number in numbers {
            text += &format!(r#"{{"t":"2026-01-31T12:00:{number:02}.000000Z","s":"stdout","m":"{number}"}}"#);
            text += "\n";
        }
        fs::create_dir_all(dir).unwrap();
        fs::write(path, &text).unwrap();
        begins + text.len() as u64
    }

    fn read(log: &mut Log) -> Vec<(LogPlace, String)> {
        let mut lines = Vec::new();
        let mut emit = |place, line: LogLine| {
            lines.push((place, String::from_utf8_lossy(&line.text).trim().to_owned()));
            Ok(())
        };
        log.each(&mut emit).unwrap();
        lines
    }

    fn texts(log: &mut Log) -> String {
        read(log).into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn whoever_has_read_a_line_goes_on_after_it() {
        let dir = tempfile::tempdir().unwrap();
        let second = write(dir.path(), 0, 1..4);
        write(dir.path(), second, 4..7);
        let lines = read(&mut Log::open(dir.path(), None).unwrap());
        assert_eq!(lines.len(), 6);
        for (i, (place, _)) in lines.iter().enumerate() {
            let rest = read(&mut Log::open(dir.path(), Some(*place)).unwrap());
            assert_eq!(rest, lines[i + 1..]);
        }
    }

    #[test]
    fn a_log_without_the_line_is_another() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0, 1..3);
        let (second, _) = read(&mut Log::open(dir.path(), None).unwrap())[1];
        for place in [
            LogPlace { at_ms: second.at_ms + 1, ..second },
            LogPlace { position: second.position + 1, ..second },
            LogPlace { position: 1000, ..second },
        ] {
            assert_eq!(texts(&mut Log::open(dir.path(), Some(place)).unwrap()), "1 2", "{place:?}");
        }
    }

    #[test]
    fn a_log_is_followed_from_file_to_file_and_run_to_run() {
        let dir = tempfile::tempdir().unwrap();
        let (logs, previous) = (dir.path().join("logs"), dir.path().join("previous"));
        let mut log = Log::open(&logs, None).unwrap();
        assert_eq!(texts(&mut log), "");
        write(&logs, 0, 1..3);
        assert_eq!(texts(&mut log), "1 2");
        // Since the last look the present file was completed, and two more have come.
        let second = write(&logs, 0, 3..4);
        let third = write(&logs, second, 4..5);
        write(&logs, third, 5..6);
        assert_eq!(texts(&mut log), "3 4 5");
        // The file that is being read is deleted.
        let fourth = write(&logs, third, 6..7);
        write(&logs, fourth, 7..8);
        log_files(&logs).unwrap().values().take(3).for_each(|path| fs::remove_file(path).unwrap());
        assert_eq!(texts(&mut log), "6 7");
        write(&logs, fourth, 8..9);
        fs::rename(&logs, &previous).unwrap();
        write(&logs, 0, 1..2);
        assert_eq!(texts(&mut log), "8 1");
    }

    /// Of a log with eight lines: the lines that are sent, and the second of the last line that was read.
    fn sent(request: &LogsRequest) -> (String, Option<u64>) {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0, 1..9);
        let (answers, mut responses) = mpsc::channel(8);
        let mut out = Out { answers, batch: Vec::new(), read: None };
        send(dir.path(), request, &mut out, &|| false).unwrap();
        drop(out);
        let (mut text, mut read) = (String::new(), None);
        while let Some(response) = responses.blocking_recv() {
            let response = response.unwrap();
            response.lines.iter().for_each(|line| text += &String::from_utf8_lossy(&line.text));
            read = response.read;
        }
        (text.replace('\n', " ").trim().to_owned(), read.map(|read| read.at_ms / 1000 % 60))
    }

    #[test]
    fn lines_that_are_left_out_have_been_read() {
        let request = LogsRequest::default();
        assert_eq!(sent(&request), ("1 2 3 4 5 6 7 8".into(), Some(8)));
        for (most, text) in [(0, ""), (2, "7 8"), (20, "1 2 3 4 5 6 7 8")] {
            let request = LogsRequest { tail_lines: Some(most), follow: true, ..request.clone() };
            assert_eq!(sent(&request), (text.into(), Some(8)));
        }
        let since = |second| unix_ms() - LogLine::from(record(second)).at_ms;
        let request = LogsRequest { since_ms: Some(since(6) + 500), ..request };
        assert_eq!(sent(&request), ("6 7 8".into(), Some(8)));
    }

    fn record(second: u64) -> Record {
        let t = format!("2026-01-31T12:00:{second:02}.000000Z");
        Record { t, s: "stdout".into(), m: String::new(), p: false }
    }
}
