//! The memory of one process that is tracked.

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

/// How often protecting pages is tried again when the process's mappings have changed meanwhile.
const ATTEMPTS: u32 = 8;

/// A process that is tracked.
#[derive(Debug)]
pub(super) struct Tracked {
    pub(super) identity: Identity,
    /// Whether somebody has made use of a scan of it.
    pub(super) is_known: bool,
    /// The process's userfaultfd, once it has made one. When it is closed, all mappings are as they were.
    protection: Option<OwnedFd>,
    /// Mappings that can't be registered here, and could not be at the target.
    special: Ranges,
    /// The frames that its pages were in at the last scan for soft-dirty bits.
    frames: Frames,
    /// Pages that the next scan has to report as written.
    pub(super) owed: Ranges,
    /// Pages to which a device may still write.
    pub(super) recent: Recent,
    /// Pages that may have changed without a mark, and weren't compared since.
    pub(super) unmarked: Ranges,
    /// The private mappings of files, if they are tracked.
    pub(super) files: Ranges,
    /// What the target has of the pages of which no mark tells whether they have changed.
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

    /// Adds the pages that the process has written to in private mappings of files.
    pub(super) fn look_at_files(&mut self, pid: i32, found: &mut Found) -> io::Result<()> {
        let files = maps::of_files(&bounded::text(format!("/proc/{pid}/maps"))?);
        let mut pagemap = Pagemap::open(pid)?;
        files.iter().try_for_each(|span| pagemap.look_at_file(*span, found))?;
        self.files = files.into_iter().collect();
        Ok(())
    }

    /// Notes that the target has these pages now.
    pub(super) fn sent(&mut self, batch: PageBatch<'_>) {
        // A batch may begin in other memory, and go on into a mapping of a file.
        let (all, files) = (!self.recent.is_empty(), &self.files);
        self.sums.sent(batch.pages().filter(|(address, _)| all || files.contains(*address)));
    }

    /// Notes that the target has nothing in these pages now.
    pub(super) fn sent_nothing(&mut self, pages: &Ranges) {
        if !self.recent.is_empty() {
            self.sums.sent_nothing(pages);
        }
    }

    /// Scans the process's memory, and has the kernel mark what is written from now on. Returns nothing if the memory can't
    /// be carried.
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
                // What is written from here on gets a bit. What is there already counts as written anyway.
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

    /// Scans for soft-dirty bits. Nothing may be written between reading and clearing the bits, so the process is stopped
    /// for that. If it can't be stopped, its bits aren't cleared, and the next scan reports the same pages again.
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

    /// Has the process make its userfaultfd, if it has none yet. Returns whether its memory may be carried.
    fn begin(&mut self, pid: i32) -> bool {
        if self.protection.is_some() {
            return true;
        }
        match make_protection(pid) {
            Ok(protection) => self.protection = Some(protection),
            Err(InjectError::NotNative { .. }) => return false,
            // The next scan tries again.
            Err(_) => {}
        }
        true
    }

    /// Scans one mapping. Returns whether it is carried.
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

    /// Registers a new mapping. Without a userfaultfd the mapping stays as it is, and also if the process has become
    /// another program.
    fn register(&mut self, span: Span) -> bool {
        let Some(uffd) = &self.protection else { return false };
        match protect::register(uffd.as_fd(), span) {
            Ok(()) => {
                self.special.remove(span);
                true
            }
            Err(cause) => {
                match cause.raw_os_error() {
                    // The mapping is of a kind that can't be registered, or is registered with somebody else's userfaultfd.
                    Some(libc::EINVAL | libc::EBUSY) => self.special.insert(span),
                    Some(libc::ESRCH) => self.protection = None,
                    _ => {}
                }
                false
            }
        }
    }

    /// Protects these pages. The next scan can't do that: before Linux 6.13, a page that was moved here may look protected
    /// without being so. A page that doesn't get protected counts as written again.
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

/// The mappings whose pages can be read even while CRIU dumps the process.
fn mappings(pid: i32) -> io::Result<Vec<Span>> {
    let maps = bounded::text(format!("/proc/{pid}/maps"))?;
    let first_code = maps::first_code(&maps);
    Ok(maps::carried(&maps).into_iter().filter(|span| Some(*span) != first_code).collect())
}

/// Reports all pages as written.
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
        let number = visit.trace("make a userfaultfd", i32::try_from(number).map_err(io::Error::other))?;
        let uffd = visit.fetch(number);
        visit.close(number)?;
        let uffd = uffd?;
        visit.trace("begin write protection", protect::begin(uffd.as_fd()))?;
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
