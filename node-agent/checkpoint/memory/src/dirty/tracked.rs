//! Dirty-page tracking for a single process.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use super::direct::Recent;
use super::frames::Frames;
use super::pagemap::{Found, Pagemap};
use super::process::Identity;
use super::read::PageBatch;
use super::sums::Sums;
use super::{Engine, entries, maps};
use checkpoint_process::bounded;
use checkpoint_process::inject::{InjectError, halted, visit_by_child};
use checkpoint_process::ranges::{Ranges, Span};
use checkpoint_process::sys::protect;

/// Maximum number of attempts to write-protect pages while the process's mappings are changing.
const ATTEMPTS: u32 = 8;

/// The dirty-tracking state of one process.
#[derive(Debug)]
pub(super) struct Tracked {
    pub(super) identity: Identity,
    /// Whether a completed scan has already reported this process.
    pub(super) is_known: bool,
    /// The userfaultfd created in the process for write protection. Closing it unregisters all mappings.
    protection: Option<OwnedFd>,
    /// Mappings that can't be registered with a userfaultfd, here or on the target.
    special: Ranges,
    /// The PFNs of the process's pages at the last soft-dirty scan.
    frames: Frames,
    /// Pages that the next scan must report as dirty.
    pub(super) owed: Ranges,
    /// Pages that an in-flight direct I/O read may still write to.
    pub(super) recent: Recent,
    /// Pages that may have changed without being marked dirty, and still await a checksum comparison.
    pub(super) unmarked: Ranges,
    /// The private file mappings, if they are tracked.
    pub(super) files: Ranges,
    /// Checksums of the target's copies of pages whose writes the kernel doesn't track.
    pub(super) sums: Sums,
}

impl Tracked {
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            is_known: false,
            protection: None,
            special: Ranges::new(),
            frames: Frames::default(),
            owed: Ranges::new(),
            recent: Recent::default(),
            unmarked: Ranges::new(),
            files: Ranges::new(),
            sums: Sums::default(),
        }
    }

    /// Adds the copy-on-write pages of the process's private file mappings to `found`.
    pub(super) fn look_at_files(&mut self, pid: i32, found: &mut Found) -> io::Result<()> {
        let files = maps::of_files(&bounded::text(format!("/proc/{pid}/maps"))?);
        let mut pagemap = Pagemap::open(pid)?;
        files.iter().try_for_each(|span| pagemap.look_at_file(*span, found))?;
        self.files = files.into_iter().collect();
        Ok(())
    }

    /// Records the checksums of sent pages that later scans may need to compare.
    pub(super) fn sent(&mut self, batch: PageBatch<'_>) {
        // A batch may start in anonymous memory and continue into a file mapping.
        let (all, files) = (!self.recent.is_empty(), &self.files);
        self.sums.sent(batch.pages().filter(|(address, _)| all || files.contains(*address)));
    }

    /// Records that `pages` are zero (absent) on the target.
    pub(super) fn sent_nothing(&mut self, pages: &Ranges) {
        if !self.recent.is_empty() {
            self.sums.sent_nothing(pages);
        }
    }

    /// Scans the process's memory and rearms dirty tracking. Returns `None` if the memory must be left to
    /// CRIU.
    pub(super) fn scan(
        &mut self,
        engine: Engine,
        pid: i32,
        fresh: bool,
        frozen: bool,
    ) -> io::Result<Option<Found>> {
        match engine {
            Engine::WriteProtect if frozen || self.begin(pid) => self.scan_protected(pid).map(Some),
            Engine::WriteProtect => Ok(None),
            Engine::SoftDirty if fresh => {
                // Later writes set a soft-dirty bit. Pages that are already present count as dirty anyway.
                entries::clear(pid)?;
                self.look_soft_dirty(pid).map(Some)
            }
            Engine::SoftDirty => self.scan_soft_dirty(pid, frozen).map(Some),
            Engine::None => scan_all(pid).map(Some),
        }
    }

    fn scan_protected(&mut self, pid: i32) -> io::Result<Found> {
        let mut found = Found::default();
        let mut pagemap = Pagemap::open(pid)?;
        for span in mappings(pid)? {
            if self.scan_mapping(span, &mut pagemap, &mut found)? {
                found.mappings.insert(span);
            }
        }
        Ok(found)
    }

    /// Reads and clears the soft-dirty bits. The process is stopped meanwhile, because a write between the
    /// two steps would be lost. If it can't be stopped, the bits aren't cleared and the next scan reports the
    /// same pages again.
    fn scan_soft_dirty(&mut self, pid: i32, frozen: bool) -> io::Result<Found> {
        if frozen {
            return self.look_soft_dirty(pid);
        }
        let stopped = halted(pid, || {
            let found = self.look_soft_dirty(pid)?;
            entries::clear(pid).map(|()| found)
        });
        stopped.unwrap_or_else(|_| self.look_soft_dirty(pid))
    }

    fn look_soft_dirty(&mut self, pid: i32) -> io::Result<Found> {
        let (mut found, mut frames) = (Found::default(), Frames::default());
        let mut before = self.frames.lookup();
        let pagemap = Pagemap::open(pid)?;
        for span in mappings(pid)? {
            pagemap.look_soft_dirty(span, &mut before, &mut frames, &mut found)?;
            found.mappings.insert(span);
        }
        self.frames = frames;
        Ok(found)
    }

    /// Creates a userfaultfd in the process if it has none yet. Returns false if the process's memory must be
    /// left to CRIU.
    fn begin(&mut self, pid: i32) -> bool {
        if self.protection.is_some() {
            return true;
        }
        match make_protection(pid) {
            Ok(protection) => self.protection = Some(protection),
            Err(InjectError::NotNative { .. }) => return false,
            // The next scan retries.
            Err(_) => {}
        }
        true
    }

    /// Scans one mapping. Returns false if the mapping must be left to CRIU.
    fn scan_mapping(&mut self, span: Span, pagemap: &mut Pagemap, found: &mut Found) -> io::Result<bool> {
        if self.protection.is_some() && pagemap.take(span, found)? {
            return Ok(true);
        }
        let registered = self.register(span);
        let mapping = Ranges::from_iter([span]);
        if self.special.intersect(&mapping) == mapping {
            return Ok(false);
        }
        let present = pagemap.look(span, found)?;
        if registered {
            self.protect(&present);
        }
        Ok(true)
    }

    /// Registers a new mapping with the userfaultfd. Returns false if that isn't possible, for example
    /// without a userfaultfd or after an `exec`.
    fn register(&mut self, span: Span) -> bool {
        let Some(uffd) = &self.protection else { return false };
        match protect::register(uffd.as_fd(), span) {
            Ok(()) => {
                self.special.remove(span);
                true
            }
            Err(cause) => {
                match cause.raw_os_error() {
                    // The mapping's type is unsupported, or it is registered with another userfaultfd.
                    Some(libc::EINVAL | libc::EBUSY) => self.special.insert(span),
                    Some(libc::ESRCH) => self.protection = None,
                    _ => {}
                }
                false
            }
        }
    }

    /// Write-protects `pages`. This can't be left to the next scan: before Linux 6.13, a remapped page may
    /// appear protected when it isn't. A page that stays unprotected is reported as dirty again.
    fn protect(&self, pages: &Ranges) {
        let Some(uffd) = &self.protection else { return };
        for span in pages.iter() {
            let busy = |cause: &io::Error| cause.raw_os_error() == Some(libc::EAGAIN);
            let mut attempts = 0..ATTEMPTS;
            while attempts.next().is_some()
                && protect::protect(uffd.as_fd(), span).is_err_and(|cause| busy(&cause))
            {}
        }
    }
}

/// Returns the private anonymous mappings that are safe to read while CRIU dumps the process.
fn mappings(pid: i32) -> io::Result<Vec<Span>> {
    let maps = bounded::text(format!("/proc/{pid}/maps"))?;
    let first_code = maps::first_code(&maps);
    Ok(maps::carried(&maps).into_iter().filter(|span| Some(*span) != first_code).collect())
}

/// Reports all present pages as dirty.
fn scan_all(pid: i32) -> io::Result<Found> {
    let mut found = Found::default();
    let mut pagemap = Pagemap::open(pid)?;
    for span in mappings(pid)? {
        pagemap.look(span, &mut found)?;
        found.mappings.insert(span);
    }
    Ok(found)
}

fn make_protection(pid: i32) -> Result<OwnedFd, InjectError> {
    let flags = protect::MAKE_FLAGS.cast_unsigned().into();
    visit_by_child(pid, |visit| {
        let number = visit.call(libc::SYS_userfaultfd, [flags, 0, 0, 0, 0, 0])?;
        let number = visit.trace("create a userfaultfd", i32::try_from(number).map_err(io::Error::other))?;
        let uffd = visit.fetch(number);
        visit.close(number)?;
        let uffd = uffd?;
        visit.trace("enable write protection", protect::begin(uffd.as_fd()))?;
        Ok(uffd)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint_process::ranges::PAGE_BYTES;

    #[test]
    fn a_page_of_a_file_is_noted_wherever_its_batch_begins() {
        let own = std::process::id().cast_signed();
        let memory = vec![7_u8; 3 << 12];
        let start = (memory.as_ptr().addr() as u64).next_multiple_of(PAGE_BYTES);
        let page = Ranges::from_iter([Span { start: start + PAGE_BYTES, end: start + 2 * PAGE_BYTES }]);
        let mut tracked = Tracked::new(Identity::read(own).unwrap().unwrap());
        tracked.files = page.clone();
        tracked.sent(PageBatch { address: start, bytes: &[7; 2 << 12] });
        assert_eq!(tracked.sums.changed(own, &page), Ranges::new());
    }
}
