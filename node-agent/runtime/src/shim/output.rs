//! Copies a container's stdout and stderr from their pipes into its log, line by line.
//!
//! A container with a terminal has a single stream, read from the PTY master.
//!
//! Two pipes have no common ordering, but they are read in the order in which epoll(7) reports them
//! readable. Lines are reordered only if the container switches streams twice before the shim
//! reads.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::pipe::{PipeFlags, pipe_with};

use super::attached::{AttachPacket, AttachedClients};
use super::input::StdinPipe;
use super::log::{LINE_BYTES_MAX, LogWriter};
use super::log_failure;
use crate::pipe_owner::set_pipe_owner;

/// Maximum consecutive reads from a container's stdout or stderr before switching to the other.
/// Enough to drain a pipe of default size.
const CONSECUTIVE_READS_MAX: usize = 8;

/// Epoll flags for the output pipes. Edge-triggered, so that a drained pipe loses its position in
/// the ready list.
const EPOLL_FLAGS: epoll::EventFlags = epoll::EventFlags::IN.union(epoll::EventFlags::ET);

/// The index of stdout in [`ContainerIo::streams`].
const STDOUT: usize = 0;

/// The container's ends of its stdio pipes.
#[derive(Debug)]
pub(super) struct ContainerEnds {
    pub stdin: Option<OwnedFd>,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

/// The shim's ends of a container's stdio, and the log that receives the output.
#[derive(Debug)]
pub(super) struct ContainerIo {
    streams: Vec<Stream>,
    /// An epoll instance that watches the container's open output streams, keyed by their index in
    /// `streams`.
    epoll_fd: OwnedFd,
    log: LogWriter,
    buffer: Vec<u8>,
    input: Option<StdinPipe>,
    /// The container's PTY master, if it has a terminal.
    pub terminal: Option<OwnedFd>,
    pub listeners: AttachedClients,
}

#[derive(Debug)]
struct Stream {
    name: &'static str,
    pipe: File,
    /// The last line of output, while its newline has not arrived yet.
    partial: Vec<u8>,
    open: bool,
}

impl Stream {
    fn new(name: &'static str, pipe: OwnedFd) -> Self {
        Self { name, pipe: pipe.into(), partial: Vec::new(), open: true }
    }
}

impl ContainerIo {
    /// Creates the stdout and stderr pipes. The container's ends are owned by `owner`, and any
    /// container user may reopen them (as `/dev/stdout` does).
    pub(super) fn new(log: LogWriter, owner: u32) -> io::Result<(Self, ContainerEnds)> {
        let (stdout_pipe, stdout) = pipe(owner)?;
        let (stderr_pipe, stderr) = pipe(owner)?;
        let streams = vec![Stream::new("stdout", stdout_pipe), Stream::new("stderr", stderr_pipe)];

        let epoll_fd = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for (index, stream) in streams.iter().enumerate() {
            epoll::add(&epoll_fd, &stream.pipe, key(index), EPOLL_FLAGS)?;
        }

        let buffer = vec![0; LINE_BYTES_MAX];
        let output = Self {
            streams,
            epoll_fd,
            log,
            buffer,
            input: None,
            terminal: None,
            listeners: AttachedClients::default(),
        };

        Ok((output, ContainerEnds { stdin: None, stdout, stderr }))
    }

    /// Creates the stdin pipe and returns the container's end.
    pub(super) fn open_input(&mut self, owner: u32) -> io::Result<OwnedFd> {
        let (input, theirs) = StdinPipe::new(owner, self.log.sibling_path("stdin"))?;
        self.input = Some(input);
        Ok(theirs)
    }

    /// Reads the container's output from the PTY master instead of the stdout pipe, if there is a
    /// PTY. The container must already have opened the terminal.
    pub(super) fn read_terminal(&mut self) -> io::Result<()> {
        let Some(master) = &self.terminal else { return Ok(()) };
        rustix::io::ioctl_fionbio(master, true)?;
        if self.streams[STDOUT].open {
            epoll::delete(&self.epoll_fd, &self.streams[STDOUT].pipe)?;
        }

        self.streams[STDOUT].pipe = master.try_clone()?.into();
        self.streams[STDOUT].open = true;
        Ok(epoll::add(&self.epoll_fd, &self.streams[STDOUT].pipe, key(STDOUT), EPOLL_FLAGS)?)
    }

    /// The descriptor for writing to the container's stdin: its PTY master or its pipe.
    pub(super) fn input(&self) -> Option<BorrowedFd<'_>> {
        self.terminal.as_ref().map(AsFd::as_fd).or(self.input.as_ref().map(StdinPipe::writer))
    }

    /// A descriptor that is readable when [`ContainerIo::serve`] has output to process.
    pub(super) fn poll_fd(&self) -> BorrowedFd<'_> {
        self.epoll_fd.as_fd()
    }

    /// Copies the container's available output into the log.
    pub(super) fn serve(&mut self) -> io::Result<()> {
        let mut read = Ok(());
        for index in self.ready_streams()? {
            // Continue after an error, because edge-triggered epoll will not report the stream
            // again.
            read = read.and(self.read_batch(index));
        }
        read.and(self.log.flush())
    }

    /// Copies all remaining output into the log after the container has exited.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        self.read_all()?;
        for index in 0..self.streams.len() {
            self.end_line(index)?;
        }
        self.log.flush()
    }

    /// Drains the pipes of a frozen container and saves incomplete lines and unread input next to
    /// the log. Call [`ContainerIo::restore_pending`] before resuming the container, on this node
    /// or another.
    ///
    /// Fails only if input would be lost. On a full disk, the log loses lines in any case.
    pub(super) fn save_pending(&mut self) -> io::Result<()> {
        log_failure("failed to save the container's pending output", self.save_output());

        let Some(input) = &mut self.input else { return Ok(()) };
        input.save_unread()
    }

    fn save_output(&mut self) -> io::Result<()> {
        self.read_all()?;
        self.log.flush()?;
        for stream in self.streams.iter_mut().filter(|stream| !stream.partial.is_empty()) {
            let path = self.log.sibling_path(stream.name);
            if let Err(cause) = fs::write(&path, &stream.partial) {
                // The line stays in memory. Remove the partial file so that it is not logged twice.
                let _gone_or_never_there = fs::remove_file(&path);
                return Err(cause);
            }
            stream.partial.clear();
        }

        Ok(())
    }

    /// Reopens the log and reloads the incomplete lines and input saved by
    /// [`ContainerIo::save_pending`].
    pub(super) fn restore_pending(&mut self) -> io::Result<()> {
        self.log.reopen()?;
        for stream in &mut self.streams {
            let path = self.log.sibling_path(stream.name);
            match fs::read(&path) {
                Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
                begun => drop(stream.partial.splice(0..0, begun?)),
            }
            fs::remove_file(&path)?;
        }

        let Some(input) = &mut self.input else { return Ok(()) };
        input.restore_unread()
    }

    /// Returns the indices of the readable output streams (stdout, stderr), in the order in which
    /// they became readable.
    fn ready_streams(&self) -> io::Result<Vec<usize>> {
        let mut events = Vec::with_capacity(self.streams.len());
        epoll::wait(&self.epoll_fd, spare_capacity(&mut events), Some(&Timespec::default()))?;
        Ok(events
            .into_iter()
            .filter_map(|event| usize::try_from({ event.data }.u64()).ok())
            .collect())
    }

    fn read_all(&mut self) -> io::Result<()> {
        self.serve()?;
        for index in 0..self.streams.len() {
            while self.streams[index].open && self.read_once(index)? > 0 {}
        }
        Ok(())
    }

    fn read_batch(&mut self, index: usize) -> io::Result<()> {
        let mut reads = (0..CONSECUTIVE_READS_MAX).map(|_| self.read_once(index));
        let last = reads.find(|read| !matches!(read, Ok(LINE_BYTES_MAX)));
        if self.streams[index].open {
            // Re-arm, so that epoll reports the pipe again if data remains.
            epoll::modify(&self.epoll_fd, &self.streams[index].pipe, key(index), EPOLL_FLAGS)?;
        }
        last.transpose().map(drop)
    }

    /// Reads once from the container's stdout or stderr, and passes the bytes to the log and to
    /// attached clients. Returns their number, which is zero if the stream is empty or closed.
    fn read_once(&mut self, index: usize) -> io::Result<usize> {
        let stream = &mut self.streams[index];
        // A PTY master returns EIO instead of EOF once all slaves are closed.
        let eio_as_eof = |cause: io::Error| {
            if cause.raw_os_error() == Some(libc::EIO) { Ok(0) } else { Err(cause) }
        };
        match stream.pipe.read(&mut self.buffer).or_else(eio_as_eof) {
            Ok(0) => {
                stream.open = false;
                epoll::delete(&self.epoll_fd, &stream.pipe)?;
                self.end_line(index)?;
                Ok(0)
            }
            Ok(length) => {
                let bytes = &self.buffer[..length];
                self.listeners.broadcast(if index == STDOUT {
                    AttachPacket::Stdout(bytes)
                } else {
                    AttachPacket::Stderr(bytes)
                });
                stream.append(bytes, &mut self.log)?;
                Ok(length)
            }
            Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => Ok(0),
            Err(cause) if cause.kind() == io::ErrorKind::Interrupted => self.read_once(index),
            Err(cause) => Err(cause),
        }
    }

    fn end_line(&mut self, index: usize) -> io::Result<()> {
        let stream = &mut self.streams[index];
        if stream.partial.is_empty() {
            return Ok(());
        }
        let line = std::mem::take(&mut stream.partial);
        self.log.push_partial(stream.name, &line)
    }
}

impl Stream {
    /// Splits `bytes` into lines and appends them to the log. An overlong line becomes several
    /// partial records, and an unfinished one is kept for the next call.
    fn append(&mut self, bytes: &[u8], log: &mut LogWriter) -> io::Result<()> {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, ends_line) = match piece.strip_suffix(b"\n") {
                Some(text) => (text, true),
                None => (piece, false),
            };
            self.partial.extend_from_slice(text);

            while self.partial.len() > LINE_BYTES_MAX {
                let rest = self.partial.split_off(split_point(&self.partial));
                let chunk = std::mem::replace(&mut self.partial, rest);
                log.push_partial(self.name, &chunk)?;
            }

            if ends_line {
                log.push_line(self.name, &self.partial)?;
                self.partial.clear();
            }
        }

        Ok(())
    }
}

/// Returns where to split an overlong line without breaking a UTF-8 character.
fn split_point(line: &[u8]) -> usize {
    (LINE_BYTES_MAX - 3..=LINE_BYTES_MAX)
        .rfind(|at| line[*at] & 0xc0 != 0x80)
        .unwrap_or(LINE_BYTES_MAX)
}

fn key(index: usize) -> epoll::EventData {
    epoll::EventData::new_u64(index as u64)
}

/// Creates an output pipe and returns the shim's non-blocking end and the container's end.
fn pipe(owner: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (ours, theirs) = pipe_with(PipeFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&ours, true)?;
    set_pipe_owner(&theirs, owner)?;
    Ok((ours, theirs))
}

/// Returns a pipe's inode, by which a checkpoint identifies it.
pub(super) fn pipe_inode(fd: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(rustix::fs::fstat(fd)?.st_ino)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::Path;

    use super::*;
    use crate::bundle::LogLimits;
    use crate::shim::log::log_files;

    fn open_output(dir: &Path) -> (ContainerIo, ContainerEnds) {
        let log = LogWriter::open(dir, LogLimits::default()).expect("log");
        ContainerIo::new(log, 0).expect("pipes")
    }

    /// Reads all records of a log.
    fn read(dir: &Path) -> Vec<serde_json::Value> {
        let files = log_files(dir).expect("list").into_values();
        let text: String = files.map(|path| fs::read_to_string(path).expect("log")).collect();
        text.lines().map(|line| serde_json::from_str(line).expect("json")).collect()
    }

    fn messages(lines: &[serde_json::Value]) -> Vec<&str> {
        lines.iter().map(|line| line["m"].as_str().expect("text")).collect()
    }

    #[test]
    fn splits_chunked_output_into_lines() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut output, ends) = open_output(dir.path());
        let mut stdout = File::from(ends.stdout);
        for piece in [&b"one\ntw"[..], b"o\n\n\xff", b"end"] {
            stdout.write_all(piece).expect("write");
            output.serve().expect("serve");
        }

        drop(stdout);
        writeln!(File::from(ends.stderr), "{}ü", "x".repeat(LINE_BYTES_MAX - 1)).expect("write");
        output.drain().expect("drain");

        let lines = read(dir.path());
        let messages = messages(&lines);
        assert_eq!(messages[..4], ["one", "two", "", ""]);
        assert_eq!((messages[4].len(), messages[5]), (LINE_BYTES_MAX - 1, "ü"));
        assert_eq!((&lines[3]["b"], &lines[3]["p"]), (&"/2VuZA==".into(), &true.into()));
        assert_eq!(
            (&lines[4]["p"], &lines[5]["p"]),
            (&serde_json::json!(true), &serde_json::Value::Null)
        );
    }

    #[test]
    fn partial_line_survives_migration() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut source, ends) = open_output(dir.path());
        let mut stdout = File::from(ends.stdout);

        // Include half a UTF-8 character, and more data than one read returns.
        let long = "x".repeat(LINE_BYTES_MAX / 2);
        stdout.write_all(format!("{long}\n{long}\n{long}\nbe").as_bytes()).expect("write");
        stdout.write_all(&"ü".as_bytes()[..1]).expect("write");
        source.save_pending().expect("save pending output");
        assert_eq!(messages(&read(dir.path())), [&long; 3]);

        let (mut target, ends) = open_output(dir.path());
        target.restore_pending().expect("restore pending output");
        File::from(ends.stdout)
            .write_all(&[&"ü".as_bytes()[1..], b"gun\n"].concat())
            .expect("write");
        target.drain().expect("drain");

        // The source container is killed once the task runs on the target.
        drop(stdout);
        source.drain().expect("drain");
        assert_eq!(messages(&read(dir.path()))[3..], ["beügun"]);
    }

    #[test]
    fn only_lost_input_fails_a_save() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut source, ends) = open_output(dir.path());
        let _stdin = source.open_input(0).expect("stdin");
        File::from(ends.stdout).write_all(b"half a line").expect("write");
        let input = source.input.as_ref().expect("stdin is open").writer();
        rustix::io::write(input, b"unread").expect("write");

        let [output, input] = ["stdout", "stdin"].map(|name| source.log.sibling_path(name));
        fs::create_dir(output).expect("block the output's file");
        source.save_pending().expect("save pending input");
        assert_eq!(fs::read(&input).expect("read"), b"unread");

        fs::remove_file(&input).and_then(|()| fs::create_dir(input)).expect("block that file too");
        assert!(source.save_pending().is_err());
    }

    #[test]
    fn preserves_order_across_streams() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut output, ends) = open_output(dir.path());
        let mut pipes = [ends.stdout, ends.stderr].map(File::from);
        let long = "x".repeat(LINE_BYTES_MAX);
        for first in [0, 1, 1, 0] {
            writeln!(pipes[first], "{long}first").expect("write");
            writeln!(pipes[1 - first], "second").expect("write");
            output.serve().expect("serve");
        }
        assert!(messages(&read(dir.path())) == [&long, "first", "second"].repeat(4));
    }
}
