//! Sends a migrating task's memory. The dirty page tracker finds the pages written since the last
//! scan, the page accounting selects those that the target node needs, and the selected pages are
//! read and queued for sending.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_migration::dirty::{DirtyPageTracker, MemfdScan, MemoryScan, PageReadError, read_pages};
use dray_migration::pages::FIRST_MEMFD_NUMBER;
use dray_migration::{ExcludedMemory, PAGE_BYTES, Ranges, Span};
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{MigrateCarried, MigrateDrop, MigrateForget, MigrateMissing};

use super::accounting::{Invalidation, PageAccounting, ScannedProcess};
use super::batcher::PageBatcher;
use super::parallel::StreamScaler;
use crate::transfer::{
    Outbox, OutboxItem, announce_memfd, container_and_pid, process_number, runs,
};

/// Upper bound on the bytes of memory sent between two checks of the pre-copy deadline. About an
/// eighth of a second at 1 Gbit/s, in case the bandwidth is overestimated.
pub(super) const PART_BYTES_MAX: u64 = 16 << 20;
/// Lower bound on the bytes of memory sent between two checks of the pre-copy deadline: what
/// `BANDWIDTH_MIN` allows at `DEADLINE_CHECKS_PER_SECOND`.
pub(super) const PART_BYTES_MIN: u64 = 256 << 10;
/// Maximum number of page runs (contiguous address ranges) per message. That many take less than 1
/// MiB of the 8 MiB message size limit.
const RUNS_MAX: usize = 64 << 10;
/// Stands in for the host PID of a memfd, which is accounted for like a process.
const NO_PID: i32 = 0;

/// One dirty page scan for each container of a task, ordered by container index.
pub(super) type Scans = Vec<MemoryScan>;

/// Tracks a migrating task's dirty memory pages and sends them to the target node.
#[derive(Debug)]
pub(super) struct MemorySender {
    /// Dirty page trackers, by container index.
    trackers: BTreeMap<u32, DirtyPageTracker>,
    accounting: PageAccounting,
    outbox: Outbox,
    compare_time: Duration,
    /// Whether the target may not know all memfds yet. Their pages must not overtake their
    /// announcement.
    pub(super) has_new_memfds: bool,
    /// Fault injection: skip one dirty page when sending the frozen task's remaining memory.
    pub(super) loses_page: bool,
}

/// What to do about a page that can't be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnUnreadable {
    /// The task still runs, so the page is either gone or found again by the next scan.
    Skip,
    /// The task is frozen, and no later scan would find the page.
    Fail,
}

impl MemorySender {
    pub(super) fn new(trackers: BTreeMap<u32, DirtyPageTracker>, outbox: Outbox) -> MemorySender {
        MemorySender {
            trackers,
            accounting: PageAccounting::default(),
            outbox,
            compare_time: Duration::ZERO,
            has_new_memfds: false,
            loses_page: false,
        }
    }

    /// Scans for dirty pages. Returns how many bytes of memory remain to be sent.
    pub(super) fn scan(&mut self) -> Result<u64> {
        let scans: Result<Scans, _> =
            self.trackers.values_mut().map(DirtyPageTracker::scan).collect();
        let scans = scans.context("failed to scan for dirty pages")?;
        self.record_scans(&scans)
    }

    /// Records the pages that dirty page scans found, one scan for each container. Tells the target
    /// which of its pages to discard (*invalidations*), and which memfds are new. Returns how many
    /// bytes of memory remain to be sent.
    fn record_scans(&mut self, scans: &[MemoryScan]) -> Result<u64> {
        self.compare_time = scans.iter().map(|scan| scan.compare_time).sum();

        let mut scanned = Vec::new();
        let mut new_memfds = Vec::new();
        let no_mappings = Ranges::new();
        for (container, scan) in self.trackers.keys().zip(scans) {
            scanned.extend(scan.processes.iter().map(|process| ScannedProcess {
                process: process_number(*container, process.process),
                pid: process.pid,
                fresh: process.fresh,
                present: &process.present,
                written: &process.written,
                carried: &process.mappings,
            }));

            // A memfd is accounted for like a process, but has neither a PID nor mappings.
            for MemfdScan { number, origin, fresh, present, written } in &scan.memfds {
                let process = process_number(*container, *number);
                scanned.push(ScannedProcess {
                    process,
                    pid: NO_PID,
                    fresh: *fresh,
                    present,
                    written,
                    carried: &no_mappings,
                });
                if *fresh {
                    new_memfds.push(announce_memfd(process, origin));
                }
            }
        }

        for invalidation in self.accounting.record_scan(&scanned) {
            self.send_invalidation(invalidation)?;
        }

        // A new memfd may reuse the number of an old one, which an invalidation above tells the
        // target to forget. So the announcements must follow the invalidations.
        self.has_new_memfds |= !new_memfds.is_empty();
        for memfd in new_memfds {
            self.send_control(Message::Memfd(memfd))?;
        }

        Ok(self.accounting.pending_bytes())
    }

    /// Sends unsent dirty pages while the task runs, calling `should_continue` before every
    /// `part_bytes`. Unreadable pages are skipped: they are either gone or found again by the next
    /// dirty page scan.
    pub(super) fn send_while(
        &mut self,
        part_bytes: u64,
        should_continue: &dyn Fn() -> bool,
        mut scaler: Option<StreamScaler<'_>>,
    ) -> Result<()> {
        let part_bytes = part_bytes.clamp(PART_BYTES_MIN, PART_BYTES_MAX) / PAGE_BYTES * PAGE_BYTES;
        for (process, pid, pending) in self.accounting.pending() {
            for part in split_by_size(&pending, part_bytes) {
                if !should_continue() {
                    return Ok(());
                }
                if let Some(scaler) = &mut scaler {
                    scaler.sample();
                }
                self.send_part(process, pid, &part, OnUnreadable::Skip)?;
            }
        }
        Ok(())
    }

    /// Sends all remaining dirty pages while the task is frozen. Fails if a page can't be read.
    fn send_frozen(&mut self) -> Result<()> {
        for (process, pid, mut pending) in self.accounting.pending() {
            if std::mem::take(&mut self.loses_page)
                && let Some(longest) = pending.iter().max_by_key(|span| span.bytes())
            {
                let middle = longest.start + longest.bytes() / 2 / PAGE_BYTES * PAGE_BYTES;
                pending.remove(Span::new(middle, middle + PAGE_BYTES));
            }

            for part in split_by_size(&pending, PART_BYTES_MAX) {
                self.send_part(process, pid, &part, OnUnreadable::Fail)?;
            }
        }

        Ok(())
    }

    /// Reads `part` of the memory of a process or memfd, and queues its non-zero pages for sending.
    /// `process` is its number in the migration's messages, and `pid` its host PID.
    fn send_part(
        &mut self,
        process: u32,
        pid: i32,
        part: &Ranges,
        on_unreadable: OnUnreadable,
    ) -> Result<()> {
        let may_skip = on_unreadable == OnUnreadable::Skip;
        let mut batcher = PageBatcher::new(&self.outbox, process);
        let tracker = tracker_of(&mut self.trackers, process)?;
        let read = match memfd_number(process) {
            Some(number) => tracker.read_memfd(number, part, &mut |batch| batcher.add(batch)),
            None => read_pages(pid, part, &tracker.files(pid), &mut |batch| {
                // The kernel doesn't track writes to some pages. Later scans find changes to those
                // by comparing checksums with what was sent.
                tracker.record_sent_checksums(pid, batch);
                batcher.add(batch)
            }),
        };

        let read = match read {
            Ok(read) => read,
            // The process has exited or closed the memfd, which the next scan will find.
            Err(PageReadError::Process { .. } | PageReadError::Memfd(_)) if may_skip => {
                return Ok(());
            }
            Err(PageReadError::Sink(error)) => return Err(error),
            Err(PageReadError::Memfd(cause)) => {
                return Err(anyhow!(cause).context("failed to read a memfd"));
            }
            Err(error @ PageReadError::Process { .. }) => {
                return Err(anyhow!("failed to read process memory: {error}"));
            }
        };

        batcher.send()?;
        tracker.record_zero(pid, &read.zero);
        let unread_bytes = read.unread.bytes();
        ensure!(
            may_skip || unread_bytes == 0,
            "failed to read {unread_bytes} bytes of memory of process {process}"
        );

        // Mark the pages that were read as no longer pending. Zero pages aren't sent, so the target
        // must drop any older copies of them.
        let pages_read = read.delivered.union(&read.zero);
        if let Some(invalidation) =
            self.accounting.record_sent(process, &pages_read, &read.delivered)
        {
            self.send_invalidation(invalidation)?;
        }

        Ok(())
    }

    /// Estimates how much the task's shared memory adds to the freeze time. This doesn't depend on
    /// how much is dirty: the source node compares all of it to find changes.
    pub(super) fn shared_memory_cost(&self) -> Duration {
        self.compare_time
    }

    /// Returns what CRIU need not dump, given the frozen task's scans.
    pub(super) fn excluded(&self, last: &Scans) -> ExcludedMemory {
        let processes = last.iter().flat_map(|scan| &scan.processes);
        ExcludedMemory {
            processes: processes.map(|found| (found.pid, found.mappings.clone())).collect(),
            memfds: self.trackers.values().flat_map(DirtyPageTracker::memfd_ids).collect(),
        }
    }

    /// Returns the task's resident bytes in the memory mappings that the node agent transfers
    /// itself, instead of CRIU.
    pub(super) fn bytes(&self) -> u64 {
        self.accounting.present_bytes()
    }

    /// Runs the final dirty page scan on the frozen task. If the freeze is retried, the next scan
    /// reports the same pages plus any new ones.
    pub(super) fn final_scan(&mut self) -> Result<Scans> {
        let scans: Result<Scans, _> =
            self.trackers.values_mut().map(DirtyPageTracker::scan_dirty_bits).collect();
        scans.context("failed to scan for dirty pages")
    }

    /// Sends the remaining memory while CRIU dumps the task. If `postcopy_threshold_bytes` is set
    /// and more than that remains, leaves the memory for post-copy.
    pub(super) fn finish(
        &mut self,
        mut final_scans: Scans,
        postcopy_threshold_bytes: Option<u64>,
    ) -> Result<()> {
        // So far, the scans lack the writes that the kernel doesn't track, which are slow to find.
        for (tracker, scan) in self.trackers.values_mut().zip(&mut final_scans) {
            tracker.complete_scan(scan).context("failed to scan for dirty pages")?;
        }

        let pending_bytes = self.record_scans(&final_scans)?;
        match postcopy_threshold_bytes {
            Some(threshold) if pending_bytes > threshold => self.defer_to_postcopy()?,
            Some(_) | None => self.send_frozen()?,
        }

        // Tell the target which mappings the agent has transferred itself ("carried"), because the
        // CRIU images leave them out.
        for (process, ranges) in self.accounting.carried() {
            self.send_control(Message::Carried(MigrateCarried { process, runs: runs(ranges) }))?;
        }

        Ok(())
    }

    /// Sends the list of pages that the target must fetch by post-copy. File-backed pages are sent
    /// now, because the task can't run without them.
    fn defer_to_postcopy(&mut self) -> Result<()> {
        for (process, pid, pending) in self.accounting.pending() {
            let files = tracker_of(&mut self.trackers, process)?.files(pid);
            let part =
                if memfd_number(process).is_some() { pending } else { pending.intersect(&files) };
            self.send_part(process, pid, &part, OnUnreadable::Fail)?;
        }

        for (process, pages) in self.accounting.defer_pending() {
            for ranges in split_by_size(&pages, PART_BYTES_MAX) {
                self.send_control(Message::Missing(MigrateMissing {
                    process,
                    runs: runs(&ranges),
                }))?;
            }
        }

        Ok(())
    }

    fn send_invalidation(&self, invalidation: Invalidation) -> Result<()> {
        match invalidation {
            Invalidation::Forget(process) => {
                self.send_control(Message::Forget(MigrateForget { process }))
            }
            Invalidation::Drop(process, ranges) => {
                for part in &split_by_runs(&ranges, RUNS_MAX) {
                    self.send_control(Message::Drop(MigrateDrop { process, runs: runs(part) }))?;
                }
                Ok(())
            }
        }
    }

    fn send_control(&self, message: Message) -> Result<()> {
        self.outbox.put(OutboxItem::Control(message))
    }
}

fn memfd_number(process: u32) -> Option<u32> {
    Some(container_and_pid(process).1).filter(|number| *number >= FIRST_MEMFD_NUMBER)
}

fn tracker_of(
    trackers: &mut BTreeMap<u32, DirtyPageTracker>,
    process: u32,
) -> Result<&mut DirtyPageTracker> {
    trackers
        .get_mut(&container_and_pid(process).0)
        .with_context(|| format!("process {process} belongs to no container"))
}

/// Splits a set of address ranges into parts that cover at most `bytes` bytes each.
fn split_by_size(ranges: &Ranges, bytes: u64) -> Vec<Ranges> {
    let mut rest = ranges.clone();
    std::iter::from_fn(|| rest.split_off_first(bytes)).collect()
}

/// Splits a set of address ranges into parts of at most `runs` contiguous ranges each.
fn split_by_runs(ranges: &Ranges, runs: usize) -> Vec<Ranges> {
    let spans: Vec<Span> = ranges.iter().collect();
    spans.chunks(runs).map(|piece| piece.iter().copied().collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::runs;

    /// Every other page of the heap has been released.
    #[test]
    fn fragmented_heap_fits_message_limit() {
        let page = |at: u64| Span { start: at * PAGE_BYTES, end: (at + 1) * PAGE_BYTES };
        let torn: Ranges = (0..600_000).step_by(2).map(page).collect();
        let pieces = split_by_runs(&torn, RUNS_MAX);
        assert_eq!(pieces.iter().map(Ranges::pages).sum::<u64>(), 300_000);
        assert_eq!(pieces.iter().fold(Ranges::new(), |whole, piece| whole.union(piece)), torn);

        // Two lengths and tags, a 6-byte address and a 5-byte count.
        const RUN_BYTES: usize = 16;

        assert!(pieces.iter().all(|piece| runs(piece).len() * RUN_BYTES <= 1 << 20));
    }

    #[test]
    fn split_by_size_preserves_ranges() {
        let ranges: Ranges =
            [Span::new(0, 5 * 4096), Span::new(8 * 4096, 9 * 4096)].into_iter().collect();
        let parts = split_by_size(&ranges, 2 * 4096);
        assert_eq!(parts.iter().map(Ranges::pages).collect::<Vec<_>>(), [2, 2, 2]);
        assert_eq!(parts.iter().fold(Ranges::new(), |whole, part| whole.union(part)), ranges);
    }
}
