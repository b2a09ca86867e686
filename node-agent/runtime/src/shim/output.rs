//! A container's standard output and error: from its pipes into its log, line by line.
//!
//! A container with a terminal has one stream, which is read from the terminal's master.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, fchmod, fchown};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Gid, Uid};

use super::attached::{Heard, Listeners};
use super::input::Input;
use super::log::Log;

/// A line longer than this is split.
pub(super) const LINE_BYTES_MAX: usize = 16 << 10;

/// The container's ends of its pipes.
#[derive(Debug)]
pub(super) struct ContainerEnds {
    pub stdin: Option<OwnedFd>,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

/// Our ends, and the log they go to.
#[derive(Debug)]
pub(super) struct Output {
    streams: Vec<Stream>,
    log: Log,
    buffer: Vec<u8>,
    input: Option<Input>,
    /// The master of the container's terminal.
    pub terminal: Option<OwnedFd>,
    pub listeners: Listeners,
}

#[derive(Debug)]
struct Stream {
    name: &'static str,
    pipe: File,
    /// The line that isn't finished.
    partial: Vec<u8>,
    open: bool,
}

impl Output {
    /// Makes two pipes. The container's ends belong to `owner`, and any of the container's users may open them again
    /// (`/dev/stdout` does that).
    pub(super) fn new(log: Log, owner: u32) -> io::Result<(Self, ContainerEnds)> {
        let (stdout_pipe, stdout) = pipe(owner)?;
        let (stderr_pipe, stderr) = pipe(owner)?;
        let stream =
            |name, pipe: OwnedFd| Stream { name, pipe: pipe.into(), partial: Vec::new(), open: true };
        let streams = vec![stream("stdout", stdout_pipe), stream("stderr", stderr_pipe)];
        let buffer = vec![0; LINE_BYTES_MAX];
        let output =
            Self { streams, log, buffer, input: None, terminal: None, listeners: Listeners::default() };
        Ok((output, ContainerEnds { stdin: None, stdout, stderr }))
    }

    /// Makes a pipe for standard input, and returns the container's end.
    pub(super) fn open_input(&mut self, owner: u32) -> io::Result<OwnedFd> {
        let (input, theirs) = Input::new(owner, self.log.beside("stdin"))?;
        self.input = Some(input);
        Ok(theirs)
    }

    /// Reads standard output from the terminal from now on, if there is one. The container must have opened the terminal.
    pub(super) fn read_terminal(&mut self) -> io::Result<()> {
        let Some(master) = &self.terminal else { return Ok(()) };
        rustix::io::ioctl_fionbio(master, true)?;
        self.streams[0].pipe = master.try_clone()?.into();
        self.streams[0].open = true;
        Ok(())
    }

    /// Where the container's input is written: its terminal or its pipe.
    pub(super) fn input(&self) -> Option<BorrowedFd<'_>> {
        self.terminal.as_ref().map(AsFd::as_fd).or(self.input.as_ref().map(Input::writer))
    }

    /// The pipes to wait for, by index.
    pub(super) fn open_pipes(&self) -> impl Iterator<Item = (usize, BorrowedFd<'_>)> {
        self.streams
            .iter()
            .enumerate()
            .filter(|(_, stream)| stream.open)
            .map(|(i, stream)| (i, stream.pipe.as_fd()))
    }

    /// Takes one helping from a pipe that is readable.
    pub(super) fn serve(&mut self, index: usize) -> io::Result<()> {
        self.read_once(index)?;
        self.log.flush()
    }

    /// Takes all that is left, when the container is gone.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        for index in 0..self.streams.len() {
            while self.streams[index].open && self.read_once(index)? {}
            self.end_line(index)?;
        }
        self.log.flush()
    }

    /// The container is frozen: takes what is in the pipes, and puts lines that it hasn't ended beside the log. Whoever lets
    /// it go on, here or on another node, begins with [`Output::take_up`].
    pub(super) fn put_aside(&mut self) -> io::Result<()> {
        for index in 0..self.streams.len() {
            while self.streams[index].open && self.read_once(index)? {}
        }
        self.log.flush()?;
        for stream in self.streams.iter_mut().filter(|stream| !stream.partial.is_empty()) {
            let path = self.log.beside(stream.name);
            if let Err(cause) = fs::write(&path, &stream.partial) {
                // It stays with us; a part of it beside the log would come twice.
                let _gone_or_never_there = fs::remove_file(&path);
                return Err(cause);
            }
            stream.partial.clear();
        }
        self.input.as_mut().map_or(Ok(()), Input::put_aside)
    }

    /// Goes on with the log and the lines that are there.
    pub(super) fn take_up(&mut self) -> io::Result<()> {
        self.log.reopen()?;
        for stream in &mut self.streams {
            let path = self.log.beside(stream.name);
            match fs::read(&path) {
                Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
                begun => drop(stream.partial.splice(0..0, begun?)),
            }
            fs::remove_file(&path)?;
        }
        self.input.as_mut().map_or(Ok(()), Input::take_up)
    }

    /// `false` when nothing was there.
    fn read_once(&mut self, index: usize) -> io::Result<bool> {
        let stream = &mut self.streams[index];
        // A terminal that everybody has closed gives an error instead of an end.
        let ended =
            |cause: io::Error| if cause.raw_os_error() == Some(libc::EIO) { Ok(0) } else { Err(cause) };
        match stream.pipe.read(&mut self.buffer).or_else(ended) {
            Ok(0) => {
                stream.open = false;
                self.end_line(index)?;
                Ok(false)
            }
            Ok(length) => {
                let bytes = &self.buffer[..length];
                self.listeners.tell(if index == 0 { Heard::Stdout(bytes) } else { Heard::Stderr(bytes) });
                stream.take(bytes, &mut self.log)?;
                Ok(true)
            }
            Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(cause) if cause.kind() == io::ErrorKind::Interrupted => Ok(true),
            Err(cause) => Err(cause),
        }
    }

    fn end_line(&mut self, index: usize) -> io::Result<()> {
        let stream = &mut self.streams[index];
        if stream.partial.is_empty() {
            return Ok(());
        }
        let line = std::mem::take(&mut stream.partial);
        self.log.push(stream.name, &line, false)
    }
}

impl Stream {
    /// Splits `bytes` into lines.
    fn take(&mut self, bytes: &[u8], log: &mut Log) -> io::Result<()> {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, ends) = match piece.strip_suffix(b"\n") {
                Some(text) => (text, true),
                None => (piece, false),
            };
            self.partial.extend_from_slice(text);
            while self.partial.len() > LINE_BYTES_MAX {
                let rest = self.partial.split_off(LINE_BYTES_MAX);
                let full = std::mem::replace(&mut self.partial, rest);
                log.push(self.name, &full, true)?;
            }
            if ends {
                log.push(self.name, &self.partial, false)?;
                self.partial.clear();
            }
        }
        Ok(())
    }
}

/// Our end, which doesn't block, and the container's.
fn pipe(owner: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (ours, theirs) = pipe_with(PipeFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&ours, true)?;
    hand_over(&theirs, owner)?;
    Ok((ours, theirs))
}

/// Gives a pipe to the container's root, and lets all of the container's users open it.
pub(super) fn hand_over(pipe: &OwnedFd, owner: u32) -> io::Result<()> {
    fchown(pipe, Some(Uid::from_raw(owner)), Some(Gid::from_raw(owner)))?;
    Ok(fchmod(pipe, Mode::from_raw_mode(0o666))?)
}

/// What a checkpoint knows a pipe by.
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

    fn begin(dir: &Path) -> (Output, ContainerEnds) {
        let log = Log::open(dir, LogLimits::default()).expect("log");
        Output::new(log, 0).expect("pipes")
    }

    /// The lines of a log.
    fn read(dir: &Path) -> Vec<serde_json::Value> {
        let files = log_files(dir).expect("list").into_values();
        let text: String = files.map(|path| fs::read_to_string(path).expect("log")).collect();
        text.lines().map(|line| serde_json::from_str(line).expect("json")).collect()
    }

    fn messages(lines: &[serde_json::Value]) -> Vec<&str> {
        lines.iter().map(|line| line["m"].as_str().expect("text")).collect()
    }

    #[test]
    fn output_becomes_lines_whatever_the_pieces() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut output, ends) = begin(dir.path());
        let mut stdout = File::from(ends.stdout);
        for piece in [&b"one\ntw"[..], b"o\n\n\xff", b"end"] {
            stdout.write_all(piece).expect("write");
            output.serve(0).expect("serve");
        }
        File::from(ends.stderr).write_all(&vec![b'x'; LINE_BYTES_MAX + 1]).expect("write");
        drop(stdout);
        output.drain().expect("drain");
        let lines = read(dir.path());
        let messages = messages(&lines);
        assert_eq!(messages[..4], ["one", "two", "", "\u{fffd}end"]);
        assert_eq!((messages[4].len(), messages[5]), (LINE_BYTES_MAX, "x"));
        assert_eq!((&lines[4]["p"], &lines[5]["p"]), (&serde_json::json!(true), &serde_json::Value::Null));
    }

    #[test]
    fn a_line_that_was_put_aside_is_ended_by_who_takes_it_up() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut source, ends) = begin(dir.path());
        let mut stdout = File::from(ends.stdout);
        // Half of a character, too, and more than is read at a time.
        let long = "x".repeat(LINE_BYTES_MAX / 2);
        stdout.write_all(format!("{long}\n{long}\n{long}\nbe").as_bytes()).expect("write");
        stdout.write_all(&"ü".as_bytes()[..1]).expect("write");
        source.put_aside().expect("put aside");
        assert_eq!(messages(&read(dir.path())), [&long; 3]);

        let (mut target, ends) = begin(dir.path());
        target.take_up().expect("take up");
        File::from(ends.stdout).write_all(&[&"ü".as_bytes()[1..], b"gun\n"].concat()).expect("write");
        target.drain().expect("drain");
        // It is killed once it runs elsewhere.
        drop(stdout);
        source.drain().expect("drain");
        assert_eq!(messages(&read(dir.path()))[3..], ["beügun"]);
    }
}
