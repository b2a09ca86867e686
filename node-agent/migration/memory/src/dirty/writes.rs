//! Dirty tracking for a caller that lists a process's private mappings itself, and reads every page
//! that it hasn't read before.

use std::io;
use std::os::fd::AsFd;
use std::time::Instant;

use dray_process::ranges::{Ranges, Span};
use dray_process::sys::protect;

use super::DirtyTracking;
use super::direct::wait_for_reads;
use super::pagemap::{Pagemap, ScannedPages};
use super::process::ProcessIdentity;
use super::tracked::TrackedProcess;

/// Finds the pages that one process may have written since the previous scan. After an error, the
/// caller must assume that it has written all of them.
#[derive(Debug)]
pub struct WriteTracker {
    method: DirtyTracking,
    pid: i32,
    tracked: TrackedProcess,
}

impl WriteTracker {
    pub fn new(method: DirtyTracking, pid: i32) -> Self {
        Self { method, pid, tracked: TrackedProcess::default() }
    }

    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Scans a running process, and rearms the tracking.
    ///
    /// # Errors
    /// Returns `NotFound` if the process has exited or isn't 64-bit, and `Unsupported` without
    /// dirty tracking. After any error, the caller must treat all pages as written.
    pub fn scan(&mut self, mappings: &[Span]) -> io::Result<ScannedPages> {
        let identity = ProcessIdentity::read(self.pid)?.ok_or(io::ErrorKind::NotFound)?;
        if identity != self.tracked.identity {
            self.tracked = TrackedProcess::new(identity);
        }

        let again = self.tracked.recent.pages_to_recheck(Instant::now());
        let mut found = match self.method {
            DirtyTracking::WriteProtect => self.scan_and_protect(mappings)?,
            DirtyTracking::SoftDirty => self.tracked.scan_soft_dirty(self.pid, mappings, false)?,
            DirtyTracking::None => return Err(io::ErrorKind::Unsupported.into()),
        };
        self.tracked.recent.note_scan(&[self.pid], &found.written);

        found.written = found.written.union(&again);
        Ok(found)
    }

    /// Waits for direct I/O, if any process uses it. Call this only between the first scan and the
    /// first read.
    pub fn wait_for_direct_reads<'a>(trackers: impl Iterator<Item = &'a mut Self>) {
        wait_for_reads(trackers.map(|tracker| &mut tracker.tracked.recent));
    }

    /// Scans a frozen process. `files` are those of its mappings that have a file.
    ///
    /// # Errors
    /// Returns `Unsupported` without dirty tracking, and fails if the process's pagemap can't be
    /// read.
    pub fn scan_frozen(&mut self, mappings: &[Span], files: &Ranges) -> io::Result<ScannedPages> {
        let mut found = match self.method {
            DirtyTracking::WriteProtect => self.scan_passively(mappings, files)?,
            DirtyTracking::SoftDirty => self.tracked.scan_soft_dirty(self.pid, mappings, true)?,
            DirtyTracking::None => return Err(io::ErrorKind::Unsupported.into()),
        };

        found.written = found.written.union(&self.tracked.recent.pages_to_recheck(Instant::now()));
        Ok(found)
    }

    /// Protects all pages of further mappings, present or not. The process must have been scanned.
    pub(super) fn protect_whole(&self, mappings: &[Span]) -> io::Result<()> {
        let uffd = self.tracked.protection.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        for &span in mappings {
            protect::register(uffd.as_fd(), span)?;
            protect::protect(uffd.as_fd(), span)?;
        }
        Ok(())
    }

    fn scan_and_protect(&mut self, mappings: &[Span]) -> io::Result<ScannedPages> {
        self.tracked.ensure_userfaultfd(self.pid);

        let mut found = ScannedPages::default();
        let mut pagemap = Pagemap::open(self.pid)?;
        for &span in mappings {
            if !self.tracked.scan_mapping(span, &mut pagemap, &mut found)? {
                pagemap.scan_all_dirty(span, &mut found)?;
            }
        }
        Ok(found)
    }

    fn scan_passively(&self, mappings: &[Span], files: &Ranges) -> io::Result<ScannedPages> {
        let mut found = ScannedPages::default();
        let mut pagemap = Pagemap::open(self.pid)?;
        // One call covers all adjacent mappings.
        for span in Ranges::from_iter(mappings.iter().copied()).iter() {
            pagemap.scan_passively(span, files, &mut found)?;
        }
        Ok(found)
    }
}
