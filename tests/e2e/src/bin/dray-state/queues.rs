//! Checks for file descriptors with pending data: eventfd, epoll, inotify, pipes and Unix sockets.

use std::fs::File;
use std::io::{IoSlice, IoSliceMut, PipeReader, PipeWriter, Read, Write, pipe};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

use crate::{KernelObject, sys};

/// An eventfd with a known count.
pub(crate) struct EventFdCounter {
    fd: File,
    count: u64,
    is_semaphore: bool,
}

impl EventFdCounter {
    pub(crate) fn new(flags: libc::c_int) -> Result<EventFdCounter> {
        let fd = sys::eventfd(5, flags)?.into();
        Ok(EventFdCounter { fd, count: 5, is_semaphore: flags & libc::EFD_SEMAPHORE != 0 })
    }

    fn take(&mut self) -> std::io::Result<u64> {
        let mut count = [0; 8];
        self.fd.read_exact(&mut count)?;
        Ok(u64::from_ne_bytes(count))
    }
}

impl KernelObject for EventFdCounter {
    fn check(&mut self) -> Result<()> {
        if self.is_semaphore {
            for _unit in 0..self.count {
                ensure!(self.take()? == 1, "semaphore eventfd returned a value other than 1");
            }
        } else {
            let count = self.take()?;
            ensure!(count == self.count, "eventfd count is {count}, expected {}", self.count);
        }

        ensure!(self.take().is_err(), "eventfd is not empty after reading its count");
        self.count = self.count % 7 + 1;
        Ok(self.fd.write_all(&self.count.to_ne_bytes())?)
    }
}

/// An epoll instance watching a level-triggered, an edge-triggered and a one-shot descriptor.
pub(crate) struct EpollSet {
    epoll: Epoll,
    writers: Vec<PipeWriter>,
    readers: Vec<PipeReader>,
}

/// The user data of each epoll registration.
const KEYS: [u64; 3] = [0x1111_2222_3333_4444, u64::MAX, 7];

impl EpollSet {
    pub(crate) fn new() -> Result<EpollSet> {
        let epoll = Epoll::new(EpollCreateFlags::empty())?;
        let mut writers = Vec::new();
        let mut readers = Vec::new();
        for (key, more) in KEYS.into_iter().zip([
            EpollFlags::empty(),
            EpollFlags::EPOLLET,
            EpollFlags::EPOLLONESHOT,
        ]) {
            let (reader, mut writer) = pipe()?;
            epoll.add(&reader, EpollEvent::new(EpollFlags::EPOLLIN | more, key))?;
            writer.write_all(b"x")?;
            readers.push(reader);
            writers.push(writer);
        }

        Ok(EpollSet { epoll, writers, readers })
    }

    fn ready(&self) -> Result<Vec<u64>> {
        let mut events = [EpollEvent::empty(); 8];
        let count = self.epoll.wait(&mut events, EpollTimeout::ZERO)?;
        let mut keys: Vec<u64> = events[..count].iter().map(EpollEvent::data).collect();
        keys.sort_unstable();
        Ok(keys)
    }
}

impl KernelObject for EpollSet {
    /// Checks that all three pipes are reported ready, then writes to each again and rearms the
    /// one-shot descriptor.
    fn check(&mut self) -> Result<()> {
        let mut all = KEYS;
        all.sort_unstable();
        let ready = self.ready()?;
        ensure!(ready == all, "epoll reported {ready:x?} as ready, expected {all:x?}");

        for (reader, writer) in self.readers.iter_mut().zip(&mut self.writers) {
            reader.read_exact(&mut [0])?;
            writer.write_all(b"x")?;
        }

        let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT;
        Ok(self.epoll.modify(&self.readers[2], &mut EpollEvent::new(flags, KEYS[2]))?)
    }
}

/// An inotify watch on a directory.
pub(crate) struct InotifyWatch {
    fd: File,
    number: libc::c_int,
    dir: PathBuf,
    files_created: u64,
}

impl InotifyWatch {
    pub(crate) fn new() -> Result<InotifyWatch> {
        let dir = PathBuf::from("/var/tmp/watched");
        std::fs::create_dir_all(&dir)?;
        let (fd, number) = sys::watch(c"/var/tmp/watched")?;
        Ok(InotifyWatch { fd: fd.into(), number, dir, files_created: 0 })
    }
}

impl KernelObject for InotifyWatch {
    /// Checks that creating a file is reported immediately, with the original watch descriptor.
    fn check(&mut self) -> Result<()> {
        self.files_created += 1;
        let path = self.dir.join(format!("file-{:08}", self.files_created));
        File::create(&path)?;
        std::fs::remove_file(&path)?;

        let mut event = [0; 32];
        let length = self.fd.read(&mut event).context("failed to read an inotify event")?;
        let number = i32::from_ne_bytes([event[0], event[1], event[2], event[3]]);
        // `IN_Q_OVERFLOW` signals that a migration happened between the event and this read.
        if number == -1 {
            return Ok(());
        }

        ensure!(
            length == event.len() && number == self.number,
            "unexpected inotify event: {length} bytes, watch descriptor {number}"
        );

        let name = String::from_utf8_lossy(&event[16..]);
        let name = name.trim_end_matches('\0');
        ensure!(path.ends_with(name), "inotify reported {name}, expected {}", path.display());

        Ok(())
    }
}

/// A pipe filled to capacity.
pub(crate) struct FullPipe {
    reader: PipeReader,
    writer: PipeWriter,
    first: u32,
}

/// Default pipe capacity (64 KiB), in 32-bit words.
const PIPE_WORDS: u32 = 16_384;

impl FullPipe {
    pub(crate) fn new() -> Result<FullPipe> {
        let (reader, writer) = pipe()?;
        let mut full = FullPipe { reader, writer, first: 0 };
        full.write(0, PIPE_WORDS)?;
        Ok(full)
    }

    fn write(&mut self, from: u32, count: u32) -> Result<()> {
        let bytes: Vec<u8> = (from..from + count).flat_map(u32::to_ne_bytes).collect();
        Ok(self.writer.write_all(&bytes)?)
    }
}

impl KernelObject for FullPipe {
    /// Reads one page, checks that it matches what was written 64 KiB earlier, and refills the
    /// pipe.
    fn check(&mut self) -> Result<()> {
        let mut page = [0; 4096];
        self.reader.read_exact(&mut page)?;
        let expected: Vec<u8> =
            (self.first..self.first + 1024).flat_map(u32::to_ne_bytes).collect();

        ensure!(
            page[..] == expected[..],
            "pipe contents differ from what was written at word {}",
            self.first
        );
        self.first += 1024;

        self.write(self.first + PIPE_WORDS - 1024, 1024)
    }
}

/// A Unix socket pair whose in-flight message holds the only reference to a file descriptor
/// (`SCM_RIGHTS`).
pub(crate) struct PassedFd {
    sender: UnixDatagram,
    receiver: UnixDatagram,
    number: u64,
}

impl PassedFd {
    pub(crate) fn new() -> Result<PassedFd> {
        let (sender, receiver) = UnixDatagram::pair()?;
        let passed = PassedFd { sender, receiver, number: 1 };
        passed.send()?;
        Ok(passed)
    }

    /// Sends an eventfd in a message whose payload is the eventfd's count.
    fn send(&self) -> Result<()> {
        let counter = sys::eventfd(u32::try_from(self.number)?, 0)?;
        let text = self.number.to_ne_bytes();
        let bytes = [IoSlice::new(&text)];
        let fds = [counter.as_raw_fd()];
        let rights = [ControlMessage::ScmRights(&fds)];
        sendmsg::<()>(self.sender.as_raw_fd(), &bytes, &rights, MsgFlags::empty(), None)?;
        Ok(())
    }

    fn receive(&self) -> Result<(u64, File)> {
        let mut text = [0; 8];
        let mut bytes = [IoSliceMut::new(&mut text)];
        let mut space = nix::cmsg_space!([libc::c_int; 1]);
        let message = recvmsg::<()>(
            self.receiver.as_raw_fd(),
            &mut bytes,
            Some(&mut space),
            MsgFlags::MSG_DONTWAIT,
        )?;

        let fd = message.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::ScmRights(fds) => fds.first().copied(),
            _ => None,
        });
        let file = sys::adopt(fd.context("message carried no file descriptor")?);
        Ok((u64::from_ne_bytes(text), file.into()))
    }
}

impl KernelObject for PassedFd {
    fn check(&mut self) -> Result<()> {
        let (number, mut counter) = self.receive()?;
        let mut count = [0; 8];
        counter.read_exact(&mut count)?;

        let count = u64::from_ne_bytes(count);
        ensure!(
            (number, count) == (self.number, self.number),
            "message payload is {number} and eventfd count is {count}, expected {}",
            self.number
        );
        self.number += 1;

        self.send()
    }
}
