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
//! and including the first scan after the kernel has shown that the reads of that time have
//! completed ([`super::in_flight`]). The scan of the frozen process rechecks the rest, because
//! freezing waits for in-flight reads. The very first scan finds all pages dirty, so it is followed
//! by a wait for in-flight reads.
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

use super::in_flight::{InFlight, is_direct};
use super::read::is_process_gone;

/// Pages are rechecked for this long even if no read is seen in flight. It is a margin for the read
/// of a thread whose descriptor another thread has closed and reused.
const RECHECK_PERIOD_MIN: Duration = Duration::from_secs(2);

/// The pause between searches for the reads that the first scan has met.
const READS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The results of dirty-page scans within this time window are merged into one batch, because there
/// may be a hundred scans per [`RECHECK_PERIOD_MIN`].
const MERGE_WINDOW: Duration = Duration::from_millis(250);

/// The dirty pages found by the scans within one [`MERGE_WINDOW`].
#[derive(Debug)]
struct DirtyBatch {
    /// End time of the first dirty-page scan merged into this batch; `last` is that of the last
    /// one.
    first: Instant,
    last: Instant,
    pages: Ranges,
    /// The reads that may still write to `pages`.
    reads: InFlight,
}

/// The pages that recent scans found dirty, which a direct I/O read may still write to.
#[derive(Debug, Default)]
pub(super) struct RecentlyDirty {
    batches: VecDeque<DirtyBatch>,
    /// The processes of the last scan.
    pids: Vec<i32>,
}

impl RecentlyDirty {
    /// Returns the pages that a dirty-page scan starting at `now` must recheck, because a direct
    /// I/O read may have written to them by DMA. Forgets the pages whose reads have completed.
    pub(super) fn pages_to_recheck(&mut self, now: Instant) -> Ranges {
        let again = self.batches.iter().fold(Ranges::new(), |all, found| all.union(&found.pages));
        self.batches.retain(|found| {
            !found.reads.is_complete() || now.duration_since(found.last) < RECHECK_PERIOD_MIN
        });
        self.merge_old_batches(now);
        again
    }

    /// Merges the batches that only wait for the same reads. An AIO context that is never idle
    /// would otherwise make each scan slower than the one before.
    fn merge_old_batches(&mut self, now: Instant) {
        while let [oldest, next, ..] = self.batches.make_contiguous()
            && oldest.reads == next.reads
            && now.duration_since(next.last) >= RECHECK_PERIOD_MIN
        {
            next.pages = next.pages.union(&oldest.pages);
            self.batches.pop_front();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Takes note of a scan of these running processes, which has found `written` dirty. Call this
    /// after the scan: a read that was in flight during it has then either completed, or is found.
    pub(super) fn note_scan(&mut self, pids: &[i32], written: &Ranges) {
        let is_reader = pids.iter().any(|pid| may_have_pinned_pages(*pid));
        if !is_reader && self.is_empty() {
            return;
        }

        self.pids = pids.to_vec();
        let reads = InFlight::find(pids);
        self.narrow(&reads);
        if is_reader {
            self.record(Instant::now(), written.clone(), reads);
        }
    }

    fn narrow(&mut self, later: &InFlight) {
        for batch in &mut self.batches {
            batch.reads.narrow(later);
        }
    }

    /// Records the dirty pages found by a scan that ended at `now`, and the reads in flight then.
    fn record(&mut self, now: Instant, pages: Ranges, reads: InFlight) {
        match self.batches.back_mut() {
            Some(found) if now.duration_since(found.first) < MERGE_WINDOW => {
                found.pages = found.pages.union(&pages);
                found.last = now;
                // These include the earlier reads that haven't completed.
                found.reads = reads;
            }
            _ => self.batches.push_back(DirtyBatch { first: now, last: now, pages, reads }),
        }
    }
}

/// Lets the reads end that the first scan has met. The next scans recheck all memory of a process
/// whose reads take longer.
pub(super) fn wait_for_reads<'a>(processes: impl Iterator<Item = &'a mut RecentlyDirty>) {
    let mut readers: Vec<_> = processes.filter(|recent| !recent.is_empty()).collect();
    let deadline = Instant::now() + RECHECK_PERIOD_MIN;
    while !readers.is_empty() && Instant::now() < deadline {
        std::thread::sleep(READS_POLL_INTERVAL);
        for recent in &mut readers {
            if recent.batches.iter().any(|batch| !batch.reads.is_complete()) {
                let reads = InFlight::find(&recent.pids);
                recent.narrow(&reads);
            }
        }
    }

    for recent in readers {
        recent.batches.retain(|batch| !batch.reads.is_complete());
    }
}

/// Whether a page that was pinned before this call may still be written. Returns false if the
/// process is exiting.
fn may_have_pinned_pages(pid: i32) -> bool {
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

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use dray_process::ranges::Span;

    use super::super::in_flight::Writer;
    use super::*;

    fn aio(contexts: &[u64]) -> InFlight {
        InFlight::Writers(contexts.iter().copied().map(Writer::Aio).collect())
    }

    fn page(number: u64) -> Ranges {
        Ranges::from_iter([Span { start: number << 12, end: (number + 1) << 12 }])
    }

    #[test]
    fn dirty_pages_are_rechecked_until_reads_complete() {
        let mut recent = RecentlyDirty::default();
        let started = Instant::now();
        assert_eq!(recent.pages_to_recheck(started), Ranges::new());

        let mut found =
            |at, number| recent.record(started + Duration::from_millis(at), page(number), aio(&[]));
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
    fn slow_read_keeps_its_pages_rechecked() {
        for first in [aio(&[1]), InFlight::Unknown] {
            let mut recent = RecentlyDirty::default();
            let started = Instant::now();
            let much_later = started + 100 * RECHECK_PERIOD_MIN;
            recent.record(started, page(1), first);

            for seen in [InFlight::Unknown, aio(&[1]), InFlight::Unknown, aio(&[1, 2]), aio(&[2])] {
                recent.narrow(&seen);
                assert_eq!(recent.pages_to_recheck(much_later), page(1), "{seen:?}");
            }
            assert_eq!(recent.pages_to_recheck(much_later), Ranges::new());
        }
    }

    #[test]
    fn batches_that_wait_for_the_same_reads_are_merged() {
        let mut recent = RecentlyDirty::default();
        let started = Instant::now();
        recent.record(started, page(1), aio(&[1]));
        recent.record(started + MERGE_WINDOW, page(2), aio(&[1]));
        recent.record(started + 2 * MERGE_WINDOW, page(3), aio(&[1, 2]));

        let much_later = started + 100 * RECHECK_PERIOD_MIN;
        let all = page(1).union(&page(2)).union(&page(3));
        assert_eq!(recent.pages_to_recheck(much_later), all);
        assert_eq!(recent.batches.len(), 2);
        assert_eq!(recent.pages_to_recheck(much_later), all);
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
