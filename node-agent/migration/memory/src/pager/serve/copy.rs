//! Copies pages from the page store into a process with `UFFDIO_COPY`.

use std::time::Instant;

use dray_process::ranges::{PAGE, PAGE_BYTES, Span};
use dray_process::sys::uffd::FillError;
use rustix::io::Errno;

use super::FaultServer;
use crate::pager::error::{OUT_OF_MEMORY_TIMEOUT, ServeError};
use crate::pages::Extent;

/// The outcome of an attempt to copy pages into a restored process through userfaultfd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillOutcome {
    /// The pages are now present in the restored process.
    Filled,
    /// A pending userfaultfd event must be read first.
    Retry,
    /// Some of the pages are no longer registered with the userfaultfd, or they span several
    /// mappings.
    MappingChanged,
    /// The process has exited or called `exec`.
    ProcessGone,
    /// The container is out of memory.
    OutOfMemory,
    /// The kernel returned an unexpected error.
    Unexpected,
}

impl FaultServer<'_> {
    /// Copies a range of pages into a restored process one at a time, skipping those that are no
    /// longer registered with its userfaultfd.
    pub(super) fn copy_page_by_page(
        &mut self,
        at: usize,
        extent: Extent,
    ) -> Result<FillOutcome, ServeError> {
        for page in (extent.span.start..extent.span.end).step_by(PAGE).map(Span::page) {
            match self.copy(at, extent.within(page))? {
                FillOutcome::Filled => {}
                FillOutcome::MappingChanged => self.clients[at].space.mark_done(page),
                other => return Ok(other),
            }
        }
        Ok(FillOutcome::Filled)
    }

    /// Copies a range of pages from the page store into the address space `self.clients[at]`,
    /// stopping at the first page that the kernel rejects. Copies at most as much as `self.buffer`
    /// holds, and leaves the rest of the range missing.
    pub(super) fn copy(&mut self, at: usize, extent: Extent) -> Result<FillOutcome, ServeError> {
        let client = &mut self.clients[at];
        let bytes = usize::try_from(extent.span.bytes()).unwrap_or_default().min(self.buffer.len());
        let buffer = &mut self.buffer[..bytes];
        self.store.read(extent.offset, buffer).map_err(ServeError::Store)?;

        let end = extent.span.start + bytes as u64;
        let mut next = extent.span.start;
        let mut outcome = FillOutcome::Filled;
        while next < end {
            let offset = usize::try_from(next - extent.span.start).unwrap_or_default();
            let filled_bytes = match client.uffd.copy(next, &buffer[offset..]) {
                Ok(()) => end - next,
                // Partial copy. The next attempt returns the error that stopped it.
                Err(FillError { done, .. }) if done > 0 => done,
                // The page is present already, so skip it.
                Err(FillError { cause: Errno::EXIST, .. }) => PAGE_BYTES,
                Err(FillError { cause, .. }) => {
                    outcome = outcome_of_errno(cause);
                    break;
                }
            };
            next += filled_bytes;
            self.stats.pages += filled_bytes / PAGE_BYTES;
        }

        let filled = Span { start: extent.span.start, end: next };
        client.space.mark_done(filled);
        // Free the store's copy of the pages, unless a forked process needs them too.
        if !client.shares_stored_pages && !filled.is_empty() {
            let discard_bytes = usize::try_from(filled.bytes()).unwrap_or_default();
            self.store.discard(extent.offset, discard_bytes).map_err(ServeError::Store)?;
        }

        // A container that is out of memory is retried, but only until `OUT_OF_MEMORY_TIMEOUT`.
        self.fail_if_long_out_of_memory(outcome)?;
        Ok(outcome)
    }

    fn fail_if_long_out_of_memory(&mut self, outcome: FillOutcome) -> Result<(), ServeError> {
        if outcome != FillOutcome::OutOfMemory {
            self.out_of_memory_since = None;
            return Ok(());
        }
        let since = *self.out_of_memory_since.get_or_insert_with(Instant::now);
        if since.elapsed() > OUT_OF_MEMORY_TIMEOUT { Err(ServeError::NoMemory) } else { Ok(()) }
    }
}

/// Classifies an error from `UFFDIO_COPY` or `UFFDIO_ZEROPAGE` (ioctl_userfaultfd(2)).
pub(super) fn outcome_of_errno(cause: Errno) -> FillOutcome {
    match cause {
        Errno::EXIST => FillOutcome::Filled,
        Errno::AGAIN | Errno::INTR => FillOutcome::Retry,
        Errno::NOENT => FillOutcome::MappingChanged,
        Errno::SRCH => FillOutcome::ProcessGone,
        Errno::NOMEM => FillOutcome::OutOfMemory,
        _ => FillOutcome::Unexpected,
    }
}

pub(super) fn fill_error(address: u64, errno: Errno) -> ServeError {
    ServeError::Fill { address, cause: errno.into() }
}
