//! Pipes (pipe(7)), including the container's standard streams.
//!
//! Restoring makes no system call here: `call!` appends one to the *script* that the restored
//! processes later run on the target. A *parked* descriptor has been moved to a number that the
//! task doesn't use, where it waits to be installed at the task's own numbers.

use std::io::{self, Read};
use std::os::fd::OwnedFd;

use rustix::io::ioctl_fionread;
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::survey::RawFile;
use super::tables::{Place, Tables};
use crate::credentials::Owner;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{CHUNK_BYTES, call};

/// The kernel's `O_LARGEFILE`, which open(2) sets and pipe(2) doesn't.
const OPENED: i32 = 0o100_000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pipe {
    /// Which standard stream this is. The shim has its other end.
    stream: Option<usize>,
    owner: Owner,
    capacity_bytes: usize,
    data: ByteBuf,
}

/// The parked ends of a pipe.
pub(super) struct Ends {
    reader: Place,
    writer: Place,
}

impl Pipe {
    /// Only a readable end shows the data.
    pub(super) fn read(raw: &RawFile<'_>, inode: u64) -> Result<Self> {
        let spec = raw.survey.spec;
        let end = raw.duplicate()?;
        let stream = spec.container.stdio.iter().position(|pipe| *pipe == Some(inode));
        let capacity_bytes = fcntl_getpipe_size(&end)?;

        let is_readable = raw.flags()? & libc::O_ACCMODE != libc::O_WRONLY;
        let data =
            if is_readable && stream.is_none() { peek(&end, capacity_bytes)? } else { Vec::new() };
        Ok(Self {
            stream,
            owner: Owner::of_inode(&raw.inode, spec)?,
            capacity_bytes,
            data: data.into(),
        })
    }

    pub(super) fn has_data(&self) -> bool {
        !self.data.is_empty()
    }

    /// Adds the calls that create the pipe and write its unread data back, and returns its parked
    /// ends. A standard stream's pipe exists already, as one of `streams`, and only gets its owner
    /// and capacity.
    pub(super) fn create(&self, streams: &[Place], tables: &mut Tables<'_>) -> Result<Ends> {
        let ends = match self.stream {
            Some(stream) => {
                let end = *streams.get(stream).ok_or(Error::Invalid("stream"))?;
                require(!self.has_data(), Error::Invalid("stream"))?;
                // The shim has the other end, so the container's one end stands for both.
                Ends { reader: end, writer: end }
            }
            None => {
                // The kernel picks the lowest free descriptors, which `reserve_next_fd` predicts.
                // So the array that pipe2(2) fills is never read.
                let reader = tables.reserve_next_fd();
                let writer = tables.reserve_next_fd();
                call!(tables.script, pipe2([0_u32; 2], libc::O_NONBLOCK));
                Ends { reader: tables.park(reader), writer: tables.park(writer) }
            }
        };

        let Place { process, fd } = ends.writer;
        let script = &mut *tables.script;
        script.switch_to(process);
        self.owner.restore(fd, script);
        call!(script, fcntl(fd, libc::F_SETPIPE_SZ, self.capacity_bytes));
        for chunk in self.data.chunks(CHUNK_BYTES) {
            call!(script, write(fd, chunk, chunk.len())).returning(chunk.len());
        }

        Ok(ends)
    }
}

impl Ends {
    pub(super) fn close(self, tables: &mut Tables<'_>) {
        tables.close_parked(self.reader);
        if self.writer.fd != self.reader.fd {
            tables.close_parked(self.writer);
        }
    }

    /// Returns a new descriptor for one of the ends, or for what a path like `/dev/stdout` has
    /// opened.
    pub(super) fn open(&self, flags: i32, tables: &mut Tables<'_>) -> i32 {
        match flags & (OPENED | libc::O_ACCMODE) {
            libc::O_RDONLY => tables.duplicate(self.reader),
            libc::O_WRONLY => tables.duplicate(self.writer),
            _ => tables.reopen(self.writer, flags & libc::O_ACCMODE),
        }
    }
}

fn peek(pipe: &OwnedFd, capacity_bytes: usize) -> Result<Vec<u8>> {
    let mut data = vec![0; usize::try_from(ioctl_fionread(pipe)?).map_err(io::Error::other)?];
    if !data.is_empty() {
        // Spliced buffers can hold more than a page each.
        require(data.len() <= capacity_bytes, Unsupported::Size)?;
        let (mut reader, writer) = io::pipe()?;
        fcntl_setpipe_size(&writer, capacity_bytes)?;
        tee(pipe, writer, data.len(), SpliceFlags::NONBLOCK)?;
        reader.read_exact(&mut data)?;
    }
    Ok(data)
}
