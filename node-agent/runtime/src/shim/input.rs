//! The pipe that is the standard input of a container with `stdin: true` and without a terminal.
//!
//! The shim keeps both ends, so the input never ends, whoever attaches and leaves. CRIU doesn't restore the contents of a pipe
//! that comes from outside. So what the container hasn't read yet moves in a file beside the log.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with, tee};

use super::output::hand_over;

#[derive(Debug)]
pub(super) struct Input {
    reader: OwnedFd,
    /// Doesn't block.
    writer: File,
    /// The file for what the container hasn't read.
    unread: PathBuf,
    /// Whether this shim has written that file. Then the pipe still has the same bytes.
    is_source: bool,
}

impl Input {
    /// Makes the pipe. Also returns the container's end, which belongs to `owner`.
    pub(super) fn new(owner: u32, unread: PathBuf) -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        hand_over(&reader, owner)?;
        let theirs = reader.try_clone()?;
        Ok((Self { reader, writer: writer.into(), unread, is_source: false }, theirs))
    }

    pub(super) fn writer(&self) -> BorrowedFd<'_> {
        self.writer.as_fd()
    }

    /// Copies the pipe's contents to the file, and leaves them in the pipe.
    pub(super) fn put_aside(&mut self) -> io::Result<()> {
        self.is_source = true;
        let (copy, into_copy) = pipe_with(PipeFlags::CLOEXEC)?;
        let capacity = fcntl_getpipe_size(&self.reader)?;
        fcntl_setpipe_size(&into_copy, capacity)?;
        match tee(&self.reader, into_copy, capacity, SpliceFlags::NONBLOCK) {
            Ok(_) => io::copy(&mut File::from(copy), &mut File::create(&self.unread)?).map(drop),
            Err(Errno::AGAIN) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Puts into the pipe what another shim has put aside, and removes the file.
    pub(super) fn take_up(&mut self) -> io::Result<()> {
        let unread = match fs::read(&self.unread) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(()),
            unread => unread?,
        };
        if !self.is_source {
            fcntl_setpipe_size(&self.writer, unread.len().max(fcntl_getpipe_size(&self.writer)?))?;
            self.writer.write_all(&unread)?;
        }
        fs::remove_file(&self.unread)
    }
}
