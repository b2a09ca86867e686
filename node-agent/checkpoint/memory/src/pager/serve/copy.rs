//! Copies pages from the page store into a process with `UFFDIO_COPY`.

use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::pages::Extent;
use checkpoint_process::ranges::{PAGE_BYTES, Span};
use checkpoint_process::sys::uffd::Stopped;

use super::{ServeError, Server};

/// How long the pager retries while the container is out of memory. This gives the OOM killer time to free
/// some.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// The outcome of an attempt to fill pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The pages are present.
    There,
    /// A pending userfaultfd event must be read first.
    Again,
    /// Some of the pages are no longer registered, or they span several mappings.
    Apart,
    /// The process has exited or called `exec`.
    Gone,
    /// The container is out of memory.
    Short,
    /// The kernel returned an unexpected error.
    Broken,
}

impl Server<'_> {
    /// Copies an extent page by page, skipping pages that are no longer registered.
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

    /// Copies an extent from the store into a process, stopping at the first page that the kernel rejects.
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
                // Partial copy. The next attempt returns the error that stopped it.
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

/// Classifies an error from `UFFDIO_COPY` or `UFFDIO_ZEROPAGE` (ioctl_userfaultfd(2)).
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
