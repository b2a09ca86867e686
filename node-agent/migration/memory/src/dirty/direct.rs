//! Dirty tracking for processes that use direct I/O (`O_DIRECT`, aio(7)). A device writes to their
//! memory by DMA, which page tables don't record. The same goes for process_vm_writev(2), which
//! writes through the kernel's own mapping.
//!
//! The kernel marks a page dirty when it pins the page, before the read starts. A scan between that
//! moment and the end of the read clears the mark and write-protects the page, so the device's
//! later writes are never reported. (Pinned pages keep their soft-dirty bits, as far as the kernel
//! can detect the pin.)
//!
//! Each scan of such a process therefore rechecks the pages that earlier scans found dirty, up to
//! and including the first scan that starts [`DIRECT_READ_MAX`] later, when the read must have
//! completed. The scan of the frozen process rechecks them too, because freezing waits for
//! in-flight reads. The very first scan finds all pages dirty, so it is followed by a wait for
//! in-flight reads instead.
//!
//! Most rechecked pages are unchanged, so they are compared with checksums of what was sent
//! ([`super::page_checksums`]).

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use dray_linux::process::descriptors;
use dray_process::kernel::KernelThread;
use dray_process::ranges::Ranges;

use super::read::is_process_gone;

/// The longest that a direct I/O read is expected to take. Far longer than a working disk takes,
/// but a migration may wait this long.
pub(super) const DIRECT_READ_MAX: Duration = Duration::from_secs(2);

/// The results of dirty-page scans within this time window are merged into one batch, because there
/// may be a hundred scans per [`DIRECT_READ_MAX`].
const MERGE_WINDOW: Duration = Duration::from_millis(250);

/// The dirty pages found by the scans within one [`MERGE_WINDOW`].
#[derive(Debug)]
struct DirtyBatch {
    /// End time of the first dirty-page scan merged into this batch; `last` is that of the last
    /// one.
    first: Instant,
    last: Instant,
    pages: Ranges,
}

/// The pages that recent scans found dirty, which a direct I/O read may still write to.
#[derive(Debug, Default)]
pub(super) struct RecentlyDirty {
    batches: VecDeque<DirtyBatch>,
}

impl RecentlyDirty {
    /// Returns the pages that a dirty-page scan starting at `now` must recheck, because a direct
    /// I/O read may have written to them by DMA. Forgets pages that were found dirty too long ago
    /// for that.
    pub(super) fn pages_to_recheck(&mut self, now: Instant) -> Ranges {
        let again = self.batches.iter().fold(Ranges::new(), |all, found| all.union(&found.pages));
        while self
            .batches
            .pop_front_if(|found| now.duration_since(found.last) >= DIRECT_READ_MAX)
            .is_some()
        {}
        again
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Records the dirty pages found by a scan that ended at `now`.
    pub(super) fn record(&mut self, now: Instant, written: Ranges) {
        match self.batches.back_mut() {
            Some(found) if now.duration_since(found.first) < MERGE_WINDOW => {
                found.pages = found.pages.union(&written);
                found.last = now;
            }
            _ => self.batches.push_back(DirtyBatch { first: now, last: now, pages: written }),
        }
    }
}

/// Lets the reads end that the first scan has met. Otherwise the next scans would recheck all
/// memory.
pub(super) fn wait_for_reads<'a>(processes: impl Iterator<Item = &'a mut RecentlyDirty>) {
    let readers: Vec<_> = processes.filter(|recent| !recent.is_empty()).collect();
    if !readers.is_empty() {
        std::thread::sleep(DIRECT_READ_MAX);
    }

    for recent in readers {
        recent.batches.clear();
    }
}

/// Whether a page that was pinned before this call may still be written. Returns false if the
/// process is exiting.
pub(super) fn may_have_pinned_pages(pid: i32) -> bool {
    let ask_kernel = || {
        let thread = KernelThread::get(pid)?;
        Ok(thread.uses_aio()? || memory_stays_borrowed(thread)?)
    };
    has_direct_file(pid) || ask_kernel().unwrap_or_else(|error| !is_process_gone(&error))
}

/// Waits a moment, because readers such as ps(1) borrow it too.
fn memory_stays_borrowed(thread: KernelThread) -> io::Result<bool> {
    for _ in 0..5 {
        if !thread.is_memory_borrowed()? {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(true)
}

fn has_direct_file(pid: i32) -> bool {
    // Sockets, pipes and the like involve no DMA into process memory.
    // What can't be read may be one.
    let Ok(files) = descriptors(pid, Path::is_absolute) else { return true };
    files.into_iter().any(|fd| match fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")) {
        Ok(info) => is_direct(&info),
        Err(cause) => !is_process_gone(&cause),
    })
}

/// Whether the fdinfo text shows a file opened for reading with `O_DIRECT` (proc_pid_fdinfo(5)).
/// Write-only files don't change memory.
fn is_direct(info: &str) -> bool {
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok()).unwrap_or(0);
    flags & libc::O_DIRECT != 0 && flags & libc::O_ACCMODE != libc::O_WRONLY
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use dray_process::ranges::Span;

    use super::*;

    fn page(number: u64) -> Ranges {
        Ranges::from_iter([Span { start: number << 12, end: (number + 1) << 12 }])
    }

    #[test]
    fn dirty_pages_are_rechecked_until_reads_complete() {
        let mut recent = RecentlyDirty::default();
        let started = Instant::now();
        assert_eq!(recent.pages_to_recheck(started), Ranges::new());

        let mut found =
            |at, number| recent.record(started + Duration::from_millis(at), page(number));
        found(0, 1);
        found(1500, 2);

        let mut again = |ms| recent.pages_to_recheck(started + Duration::from_millis(ms));
        assert_eq!(again(1900), page(1).union(&page(2)));
        assert_eq!(
            again(2100),
            page(1).union(&page(2)),
            "one final recheck after the read has completed"
        );

        assert_eq!(again(2200), page(2));
        assert_eq!(again(9000), page(2));
        assert_eq!(again(9001), Ranges::new());
    }

    #[test]
    fn detects_direct_io() {
        for (flags, expected) in [
            ("0140002", true),
            ("02140000", true),
            ("0140001", false),
            ("0100002", false),
            ("x", false),
        ] {
            assert_eq!(
                is_direct(&format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t9\n")),
                expected,
                "{flags}"
            );
        }
    }

    #[test]
    fn aio_context_counts_as_direct_io() {
        for (requests, expected) in [(0, false), (8, true)] {
            let setup = libc::SYS_io_setup;
            let script = format!(
                "$ring = pack 'Q', 0; syscall({setup}, {requests}, $ring); print 1; sleep 60"
            );
            assert_eq!(is_found(&script, 1), expected, "{requests} requests");
        }
    }

    #[test]
    fn process_vm_writev_counts_as_direct_io() {
        let write = libc::SYS_process_vm_writev;
        let script = format!(
            "$data = 'x' x 16e6; $iov = pack 'PQ', $data, 16e6; print 1; alarm 60;
            syscall({write}, 0 + $$, $iov, 1, $iov, 1, 0) while 1"
        );
        // Nothing is pinned between two calls.
        assert!(is_found(&script, 1000));
    }

    /// Looks for pinned pages once the script has printed.
    fn is_found(script: &str, attempts: u32) -> bool {
        let mut perl = Command::new("perl")
            .args(["-e", "$| = 1;", "-e", script])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        perl.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        let is_found = (0..attempts).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            may_have_pinned_pages(perl.id().cast_signed())
        });

        perl.kill().unwrap();
        perl.wait().unwrap();
        is_found
    }
}
