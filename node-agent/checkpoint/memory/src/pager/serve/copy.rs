//! Copies pages from the store into a process.

use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::pages::Extent;
use checkpoint_process::ranges::{PAGE_BYTES, Span};
use checkpoint_process::sys::uffd::Stopped;

use super::{ServeError, Server};

/// How long the container may be short of memory. The kernel kills processes of the container meanwhile.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// How an attempt to fill pages ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The pages are there.
    There,
    /// The kernel has something to report first.
    Again,
    /// Some of the pages aren't ours any more, or don't lie in one mapping.
    Apart,
    /// The process has ended, or has become another program.
    Gone,
    /// The container has no memory left.
    Short,
    /// The kernel refuses the pages for a reason that should not exist.
    Broken,
}

impl Server<'_> {
    /// Copies page by page. Pages that aren't ours any more are left out.
    pub(super) fn copy_singly(&mut self, at: usize, extent: Extent) -> Result<Verdict, ServeError> {
        for page in pages(extent.span) {
            match self.copy(at, extent.within(page))? {
                Verdict::There => {}
                Verdict::Apart => self.clients[at].space.done(page),
                other => return Ok(other),
            }
        }
        Ok(Verdict::There)
    }

    /// Copies pages from the store, as far as the kernel accepts them.
    pub(super) fn copy(&mut self, at: usize, extent: Extent) -> Result<Verdict, ServeError> {
        let client = &mut self.clients[at];
        let bytes = usize::try_from(extent.span.bytes()).unwrap_or_default().min(self.buffer.len());
        let buffer = &mut self.buffer[..bytes];
        self.store.read(extent.offset, buffer).map_err(ServeError::Store)?;
        let end = extent.span.start + bytes as u64;
        let mut start = extent.span.start;
        let mut verdict = Verdict::There;
        while start < end && verdict == Verdict::There {
            let from = usize::try_from(start - extent.span.start).unwrap_or_default();
            let (done, result) = match client.uffd.copy(start, &buffer[from..]) {
                Ok(()) => (end - start, Verdict::There),
                // The kernel has accepted some of the pages. The next attempt tells why it has stopped.
                Err(Stopped { done, .. }) if done > 0 => (done, Verdict::There),
                Err(Stopped { cause: Errno::EXIST, .. }) => (PAGE_BYTES, Verdict::There),
                Err(Stopped { cause, .. }) => (0, judge(cause)),
            };
            start += done;
            self.tally.pages += done / PAGE_BYTES;
            verdict = result;
        }
        let filled = Span { start: extent.span.start, end: start };
        client.space.done(filled);
        if !client.shares && !filled.is_empty() {
            let bytes = usize::try_from(filled.bytes()).unwrap_or_default();
            self.store.give_up(extent.offset, bytes).map_err(ServeError::Store)?;
        }
        self.keep_patience(verdict)?;
        Ok(verdict)
    }

    fn keep_patience(&mut self, verdict: Verdict) -> Result<(), ServeError> {
        if verdict != Verdict::Short {
            self.short_since = None;
            return Ok(());
        }
        let since = *self.short_since.get_or_insert_with(Instant::now);
        if since.elapsed() > PATIENCE { Err(ServeError::NoMemory) } else { Ok(()) }
    }
}

fn pages(span: Span) -> impl Iterator<Item = Span> {
    (span.start / PAGE_BYTES..span.end / PAGE_BYTES)
        .map(|page| Span { start: page * PAGE_BYTES, end: (page + 1) * PAGE_BYTES })
}

/// What an error of `UFFDIO_COPY` or `UFFDIO_ZEROPAGE` means (ioctl_userfaultfd(2)).
pub(super) fn judge(cause: Errno) -> Verdict {
    match cause {
        Errno::EXIST => Verdict::There,
        Errno::AGAIN | Errno::INTR => Verdict::Again,
        Errno::NOENT => Verdict::Apart,
        Errno::SRCH => Verdict::Gone,
        Errno::NOMEM => Verdict::Short,
        _ => Verdict::Broken,
    }
}

pub(super) fn broken(address: u64, errno: Errno) -> ServeError {
    ServeError::Fill { address, cause: errno.into() }
}
