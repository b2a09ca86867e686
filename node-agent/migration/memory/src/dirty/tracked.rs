//! Dirty-page tracking for a single process.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use dray_process::bounded;
use dray_process::inject::{ChildInjector, InjectError, with_threads_stopped};
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::protect;

use super::direct::RecentlyDirty;
use super::frames::PageFrames;
use super::page_checksums::PageChecksums;
use super::pagemap::{Pagemap, ScannedPages};
use super::process::{ProcessIdentity, is_alone_in_memory};
use super::read::PageBatch;
use super::{DirtyTracking, entries, maps};

/// Maximum number of attempts to write-protect pages while the process's mappings are changing.
/// Each change is brief, so a few suffice.
const PROTECT_ATTEMPTS: u32 = 8;

/// The outcome of registering a memory mapping with a userfaultfd.
enum Registration {
    Done,
    /// A later scan may succeed. For example, the process has no userfaultfd, or has called `exec`.
    FailedForNow,
    /// The mapping can never be registered, so it is left to CRIU.
    Unsupported,
}

/// The dirty-tracking state of one process.
#[derive(Debug, Default)]
pub(super) struct TrackedProcess {
    pub(super) identity: ProcessIdentity,
    /// Whether a completed dirty-page scan has already reported this process.
    pub(super) is_reported: bool,
    /// The userfaultfd created in the process for write protection. Closing it unregisters all
    /// mappings.
    pub(super) protection: Option<OwnedFd>,
    /// Memory mappings that can't be registered with a userfaultfd, on this node or on the
    /// migration's target.
    unregistrable: Ranges,
    /// The PFNs of the process's pages at the last soft-dirty scan.
    frames: PageFrames,
    /// The mappings that the last scan covered.
    pub(super) covered: Ranges,
    /// Pages that the next scan must report as dirty.
    pub(super) pending_dirty: Ranges,
    /// Pages that an in-flight direct I/O read may still write to.
    pub(super) recent: RecentlyDirty,
    /// Pages that may have changed without being marked dirty, and still await a checksum
    /// comparison.
    pub(super) unmarked: Ranges,
    /// The private file mappings, if they are tracked.
    pub(super) files: Ranges,
    /// Checksums, as last sent to the migration's target node, of pages whose writes the kernel
    /// doesn't track.
    pub(super) sums: PageChecksums,
}

impl TrackedProcess {
    pub(super) fn new(identity: ProcessIdentity) -> Self {
        Self { identity, ..Self::default() }
    }

    /// Adds the copy-on-write pages of the process's private file mappings to `found`.
    pub(super) fn scan_file_mappings(
        &mut self,
        pid: i32,
        found: &mut ScannedPages,
    ) -> io::Result<()> {
        let files =
            maps::private_file_mappings(&bounded::read_to_string(format!("/proc/{pid}/maps"))?);
        Pagemap::open(pid)?.scan_file_mappings(&files, found)?;

        // What was known of anonymous memory doesn't hold for a file that has replaced it: a page
        // that the target lacks no longer reads as zeros there.
        let files: Ranges = files.into_iter().collect();
        self.covered = self.covered.subtract(&files.subtract(&self.files));
        self.files = files;
        Ok(())
    }

    /// Records the checksums of pages sent to the target node, if later dirty-page scans may need
    /// them to detect changes.
    pub(super) fn record_sent(&mut self, batch: PageBatch<'_>) {
        // A batch may start in anonymous memory and continue into a file mapping.
        let all = !self.recent.is_empty();
        let files = &self.files;
        self.sums.record_sent(batch.pages().filter(|(address, _)| all || files.contains(*address)));
    }

    /// Records that `pages` will read as zeros on the migration's target node, which holds no copy
    /// of them.
    pub(super) fn record_zero(&mut self, pages: &Ranges) {
        if !self.recent.is_empty() {
            self.sums.record_zero(pages);
        }
    }

    /// Scans the process's memory and rearms dirty tracking. Returns `None` if the memory must be
    /// left to CRIU.
    /// `is_first_scan` means that no completed scan has reported the process yet.
    pub(super) fn scan(
        &mut self,
        tracking: DirtyTracking,
        pid: i32,
        is_first_scan: bool,
        frozen: bool,
    ) -> io::Result<Option<ScannedPages>> {
        match tracking {
            DirtyTracking::WriteProtect => {
                // A frozen process can't run the syscall that creates a userfaultfd. Without one,
                // all of its present pages count as dirty.
                if !frozen {
                    let is_trackable = self.ensure_userfaultfd(pid);
                    if !is_trackable {
                        return Ok(None);
                    }
                }
                self.scan_protected(pid).map(Some)
            }
            DirtyTracking::SoftDirty if is_first_scan => {
                // In a process's first scan, all present pages count as dirty anyway. So the bits
                // can be cleared before they are read, without stopping the process: any later
                // write sets its bit again.
                entries::clear(pid)?;
                self.read_soft_dirty(pid, &mappings(pid)?).map(Some)
            }
            DirtyTracking::SoftDirty => {
                self.scan_soft_dirty(pid, &mappings(pid)?, frozen).map(Some)
            }
            DirtyTracking::None => scan_all(pid).map(Some),
        }
    }

    fn scan_protected(&mut self, pid: i32) -> io::Result<ScannedPages> {
        let mut found = ScannedPages::default();
        let mut pagemap = Pagemap::open(pid)?;
        for span in mappings(pid)? {
            if self.scan_mapping(span, &mut pagemap, &mut found)? {
                found.mappings.insert(span);
            }
        }
        Ok(found)
    }

    /// Reads and clears the soft-dirty bits. The process is stopped meanwhile, because a write
    /// between the two steps would be lost. If it can't be stopped, the bits aren't cleared and the
    /// next scan reports the same pages again.
    pub(super) fn scan_soft_dirty(
        &mut self,
        pid: i32,
        mappings: &[Span],
        frozen: bool,
    ) -> io::Result<ScannedPages> {
        // A frozen process writes nothing more, so its bits needn't be cleared.
        if frozen {
            return self.read_soft_dirty(pid, mappings);
        }

        let stopped = with_threads_stopped(pid, || {
            // Another process that shares the address space isn't stopped, and its writes between
            // the two steps would be lost. So clear the bits only if there is none.
            let has_no_other_writer = is_alone_in_memory(pid).unwrap_or(false);
            let found = self.read_soft_dirty(pid, mappings)?;
            if has_no_other_writer {
                entries::clear(pid)?;
            }
            Ok(found)
        });
        // The outer error means that the threads couldn't be stopped.
        stopped.unwrap_or_else(|_| self.read_soft_dirty(pid, mappings))
    }

    fn read_soft_dirty(&mut self, pid: i32, mappings: &[Span]) -> io::Result<ScannedPages> {
        let mut found = ScannedPages::default();
        let mut frames = PageFrames::default();
        let mut before = self.frames.lookup();
        let pagemap = Pagemap::open(pid)?;
        for &span in mappings {
            pagemap.scan_soft_dirty(span, &mut before, &mut frames, &mut found)?;
            found.mappings.insert(span);
        }

        self.frames = frames;
        Ok(found)
    }

    /// Creates a userfaultfd in the process if it has none yet. Returns false if the process's
    /// memory must be left to CRIU.
    pub(super) fn ensure_userfaultfd(&mut self, pid: i32) -> bool {
        if self.protection.is_some() {
            return true;
        }

        match inject_userfaultfd(pid) {
            Ok(protection) => self.protection = Some(protection),
            Err(InjectError::Not64Bit { .. }) => return false,
            // The next scan retries.
            Err(_) => {}
        }

        true
    }

    /// Scans one memory mapping for dirty pages. Returns false if Dray can't transfer the mapping
    /// itself, so CRIU must dump it.
    pub(super) fn scan_mapping(
        &mut self,
        span: Span,
        pagemap: &mut Pagemap,
        found: &mut ScannedPages,
    ) -> io::Result<bool> {
        if self.protection.is_some() {
            let was_registered = pagemap.scan_and_protect(span, found)?;
            if was_registered {
                return Ok(true);
            }
        }

        // The mapping isn't tracked yet, so try to register it with the userfaultfd.
        let is_registered = match self.register(span) {
            Registration::Done => true,
            Registration::FailedForNow => false,
            Registration::Unsupported => return Ok(false),
        };

        // Nothing is known about earlier writes, so all pages count as dirty. If the registration
        // has failed only for now, they stay unprotected, and the next scan tries again.
        let present = pagemap.scan_all_dirty(span, found)?;
        if is_registered {
            self.protect(&present);
        }

        Ok(true)
    }

    /// Registers a new mapping with the userfaultfd.
    fn register(&mut self, span: Span) -> Registration {
        if let Some(uffd) = &self.protection {
            let Err(cause) = protect::register(uffd.as_fd(), span) else {
                self.unregistrable.remove(span);
                return Registration::Done;
            };
            match cause.raw_os_error() {
                // The mapping's type is unsupported, or it is registered with another userfaultfd.
                Some(libc::EINVAL | libc::EBUSY) => self.unregistrable.insert(span),
                // An exec that didn't change the process's `ProcessIdentity` has replaced the
                // address space. Drop the userfaultfd, so that the next scan creates a new one.
                Some(libc::ESRCH | libc::ENOMEM) => self.protection = None,
                _ => {}
            }
        }

        // An earlier scan may have found the mapping unsupported, even if this one couldn't try.
        let mapping = Ranges::from_iter([span]);
        if self.unregistrable.intersect(&mapping) == mapping {
            Registration::Unsupported
        } else {
            Registration::FailedForNow
        }
    }

    /// Write-protects `pages`. This can't be left to the next scan: before Linux 6.13, a remapped
    /// page may appear protected when it isn't. A page that stays unprotected is reported as dirty
    /// again.
    fn protect(&self, pages: &Ranges) {
        let Some(uffd) = &self.protection else { return };
        for span in pages.iter() {
            let busy = |cause: &io::Error| cause.raw_os_error() == Some(libc::EAGAIN);
            let mut attempts = 0..PROTECT_ATTEMPTS;
            while attempts.next().is_some()
                && protect::protect(uffd.as_fd(), span).is_err_and(|cause| busy(&cause))
            {
            }
        }
    }
}

/// Returns the private anonymous mappings that are safe to read while CRIU dumps the process.
fn mappings(pid: i32) -> io::Result<Vec<Span>> {
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps"))?;
    let first_code = maps::first_executable(&maps);
    Ok(maps::private_anonymous(&maps)
        .into_iter()
        .filter(|span| Some(*span) != first_code)
        .collect())
}

/// Reports all present pages as dirty.
fn scan_all(pid: i32) -> io::Result<ScannedPages> {
    let mut found = ScannedPages::default();
    let mut pagemap = Pagemap::open(pid)?;
    for span in mappings(pid)? {
        pagemap.scan_all_dirty(span, &mut found)?;
        found.mappings.insert(span);
    }
    Ok(found)
}

fn inject_userfaultfd(pid: i32) -> Result<OwnedFd, InjectError> {
    static INJECTOR: ChildInjector = ChildInjector::new(|session| {
        let flags = protect::UFFD_CREATE_FLAGS.cast_unsigned().into();
        let number = session.syscall(libc::SYS_userfaultfd, [flags, 0, 0, 0, 0, 0])?;
        let uffd = session.take_fd(number)?;
        session.context("enable write protection", protect::enable_async(uffd.as_fd()))?;
        Ok(uffd)
    });

    INJECTOR.inject(pid)
}

#[cfg(test)]
mod tests {
    use dray_process::ranges::PAGE_BYTES;

    use super::*;

    #[test]
    fn records_file_page_in_middle_of_batch() {
        let own = std::process::id().cast_signed();
        let memory = vec![7_u8; 3 << 12];
        let start = (memory.as_ptr().addr() as u64).next_multiple_of(PAGE_BYTES);
        let page =
            Ranges::from_iter([Span { start: start + PAGE_BYTES, end: start + 2 * PAGE_BYTES }]);
        let mut tracked = TrackedProcess::new(ProcessIdentity::read(own).unwrap().unwrap());
        tracked.files = page.clone();
        tracked.record_sent(PageBatch { address: start, bytes: &[7; 2 << 12] });
        assert_eq!(tracked.sums.changed(own, &page), Ranges::new());
    }
}
