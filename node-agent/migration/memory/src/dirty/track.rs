//! Dirty-page scans across all processes of a container.
//!
//! Some memory is *left to CRIU*: it isn't pre-copied, and CRIU dumps it during the freeze. A
//! *direct read* is direct I/O into a process's memory, which the device writes without marking the
//! pages dirty. [`super::direct`] explains how scans find those writes.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use dray_process::freezer::Freezer;
use dray_process::ranges::Ranges;
use dray_process::threads::map_in_parallel;

use super::direct::wait_for_reads;
use super::inaccessible;
use super::maps::is_shared_memory;
use super::memfds::Memfds;
use super::process::{ProcessIdentity, sharing_address_space};
use super::shared::SharedMemory;
use super::tracked::TrackedProcess;
use super::{
    DirtyPageTracker, DirtyTracking, MemoryScan, MountPoints, PageBatch, PageReadError,
    PageReadOutcome, ProcessScan, ScanError,
};

impl DirtyPageTracker {
    /// Creates a dirty-page tracker for the processes in the cgroup of `freezer`.
    #[must_use]
    pub fn new(engine: DirtyTracking, freezer: Freezer) -> Self {
        Self {
            engine,
            freezer,
            with_files: false,
            tracked: BTreeMap::new(),
            exited: Vec::new(),
            shared: SharedMemory::default(),
            memfds: Memfds::default(),
        }
    }

    /// Makes the dirty-page tracker also cover large memfds and deleted files, and copy-on-write
    /// pages in private file mappings.
    #[must_use]
    pub fn with_files(mut self, mounts: MountPoints) -> Self {
        self.memfds.mounts = mounts;
        Self { with_files: true, ..self }
    }

    /// Returns the private file mappings of process `pid`, or an empty set if they aren't tracked.
    #[must_use]
    pub fn files(&self, pid: i32) -> Ranges {
        self.tracked.get(&pid).map(|tracked| tracked.files.clone()).unwrap_or_default()
    }

    /// Finds the present pages, and those dirtied since the last scan. The first scan reports all
    /// pages as dirty, and takes two seconds longer if a process uses direct I/O. The container may
    /// be running or frozen; if it was frozen before the scan started, the result is exact and
    /// complete.
    ///
    /// # Errors
    /// Fails if the processes can't be listed, or a frozen process can't be scanned. Processes that
    /// exit during the scan are omitted.
    pub fn scan(&mut self) -> Result<MemoryScan, ScanError> {
        let mut scan = self.scan_dirty_bits()?;
        self.complete_scan(&mut scan)?;
        Ok(scan)
    }

    /// Runs the fast first phase of a dirty-page scan, which collects the kernel's dirty bits. Call
    /// [`DirtyPageTracker::complete_scan`] next, or the following scan reports the same pages
    /// again. If the container was frozen, it must stay frozen until then, but CRIU may dump it
    /// meanwhile.
    ///
    /// # Errors
    /// Returns `List` if the freezer can't be read, `Leases` if `/proc/locks` can't, and `Process`
    /// if a frozen process can't be scanned. A running process that can't be scanned is omitted.
    /// After an error, the tracker has forgotten some processes, and must not be used again.
    pub fn scan_dirty_bits(&mut self) -> Result<MemoryScan, ScanError> {
        let frozen = self.freezer.is_frozen().map_err(ScanError::List)?;
        let mut pids = self.freezer.pids().map_err(ScanError::List)?;
        // While frozen, search for memfds only if a known one can no longer be opened where it was
        // found. The search would lengthen the freeze, and there is no time left to pre-copy new
        // memfds.
        if self.with_files && !(frozen && self.memfds.are_current()) {
            self.memfds.discover(&pids, frozen)?;
        }

        // Processes that share an address space, as after vfork(2), are left to CRIU.
        let sharing = sharing_address_space(&pids);
        pids.retain(|pid| !sharing.contains(pid));

        let mut previously_tracked = std::mem::take(&mut self.tracked);
        let is_first_scan = previously_tracked.is_empty();
        let previous_processes: Vec<u32> =
            previously_tracked.values().map(|tracked| tracked.identity.process).collect();
        let mut processes = self.scan_processes(pids, &mut previously_tracked, frozen)?;

        // The first scan finds every page dirty, so a direct read in flight could be writing to any
        // of them. Wait for such reads to end, or the next scans would have to recheck all memory.
        if is_first_scan {
            wait_for_reads(self.tracked.values_mut().map(|tracked| &mut tracked.recent));
        }

        // Add each shared memory segment to the scan of one process that maps it, except for the
        // segments that are already pre-copied as memfds.
        let in_memory = self.memfds.ids().filter(|[device, _]| is_shared_memory(*device));
        let precopied_inodes: Vec<u64> = in_memory.map(|[_, inode]| inode).collect();
        self.shared.assign_segments(&mut processes, &precopied_inodes);

        // Report the processes of earlier scans that this one lacks. They accumulate until
        // `complete_scan` is called.
        let is_in_scan = |process: u32| processes.iter().any(|found| found.process == process);
        self.exited.extend(previous_processes);
        self.exited.retain(|process| !is_in_scan(*process));

        let exited = self.exited.clone();
        Ok(MemoryScan { processes, exited, is_exact: frozen, ..MemoryScan::default() })
    }

    /// Runs the slow second phase of a dirty-page scan, which reads and checksums all pages whose
    /// writes the kernel doesn't track, and adds the changed ones to `scan`.
    ///
    /// # Errors
    /// Fails if the shared memory of a frozen container can't be read.
    pub fn complete_scan(&mut self, scan: &mut MemoryScan) -> Result<(), ScanError> {
        self.exited.clear();
        for found in &mut scan.processes {
            if let Some(tracked) = self.tracked.get_mut(&found.pid) {
                tracked.is_reported = true;
                tracked.pending_dirty = Ranges::new();
                let unmarked = std::mem::take(&mut tracked.unmarked).intersect(&found.present);
                let changed = tracked.sums.changed(found.pid, &unmarked.subtract(&found.written));
                found.written = found.written.union(&changed);
            }
        }

        let started = Instant::now();
        self.shared.compare(&mut scan.processes, scan.is_exact)?;
        scan.memfds = self.memfds.compare(scan.is_exact)?;
        scan.compare_time = started.elapsed();

        Ok(())
    }

    /// Returns the device and inode numbers of the memfds that CRIU need not dump.
    #[must_use]
    pub fn memfd_ids(&self) -> Vec<[u64; 2]> {
        self.memfds.ids().collect()
    }

    /// Copies `pages` of a memfd to `sink`, and records that they were sent. Zero pages are
    /// skipped.
    ///
    /// # Errors
    /// Fails if the memfd can't be read or `sink` fails.
    pub fn read_memfd<E>(
        &mut self,
        number: u32,
        pages: &Ranges,
        sink: &mut dyn FnMut(PageBatch<'_>) -> Result<(), E>,
    ) -> Result<PageReadOutcome, PageReadError<E>> {
        self.memfds.read(number, pages, sink)
    }

    /// Makes the next scan report `pages` of process `pid` as dirty again. Used for pages that
    /// couldn't be read.
    pub fn mark_dirty(&mut self, pid: i32, pages: &Ranges) {
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.pending_dirty = tracked.pending_dirty.union(pages);
        }
    }

    /// Records that pages of process `pid` were sent to the migration's target node, so that later
    /// dirty-page scans can compare checksums against them.
    pub fn record_sent_checksums(&mut self, pid: i32, batch: PageBatch<'_>) {
        self.shared.record_sent(pid, batch);
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.record_sent(batch);
        }
    }

    /// Records that `pages` of process `pid` are zero, and therefore absent on the migration's
    /// target node.
    pub fn record_zero(&mut self, pid: i32, pages: &Ranges) {
        self.shared.record_zero(pid, pages);
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.record_zero(pages);
        }
    }

    /// Scans the processes with these host PIDs, and moves their state from `previously_tracked`
    /// to `self.tracked`.
    fn scan_processes(
        &mut self,
        pids: Vec<i32>,
        previously_tracked: &mut BTreeMap<i32, TrackedProcess>,
        frozen: bool,
    ) -> Result<Vec<ProcessScan>, ScanError> {
        let known: Vec<_> =
            pids.into_iter().map(|pid| (pid, previously_tracked.remove(&pid))).collect();
        let scan_one = |(pid, known)| (pid, self.scan_process(pid, known, frozen));
        // Scan in parallel only while frozen, because a running container needs its CPUs.
        let results = if frozen {
            map_in_parallel(known, scan_one)
        } else {
            known.into_iter().map(scan_one).collect()
        };

        let mut scans = Vec::new();
        for (pid, result) in results {
            match result {
                Ok(Some((tracked, scan))) => {
                    self.tracked.insert(pid, tracked);
                    scans.push(scan);
                }
                // The process's memory is left to CRIU.
                Ok(None) => {}
                Err(cause) if frozen => return Err(ScanError::Process { pid, cause }),
                // A running process that can't be scanned has most likely just exited, so it is
                // omitted.
                Err(_) => {}
            }
        }

        Ok(scans)
    }

    /// Scans one process, and returns its new tracking state with the result. `known` is its state
    /// from the previous scan. Returns `None` if its memory is left to CRIU.
    fn scan_process(
        &self,
        pid: i32,
        known: Option<TrackedProcess>,
        frozen: bool,
    ) -> io::Result<Option<(TrackedProcess, ProcessScan)>> {
        let Some(identity) = ProcessIdentity::read(pid)? else { return Ok(None) };
        // After an exec or a reuse of the PID, tracking starts over. A process is `fresh` until a
        // completed scan has reported it.
        let known = known.filter(|known| known.identity == identity);
        let fresh = known.as_ref().is_none_or(|known| !known.is_reported);
        let mut tracked = known.unwrap_or_else(|| TrackedProcess::new(identity));
        let started = Instant::now();
        let Some(mut found) = tracked.scan(self.engine, pid, fresh, frozen)? else {
            return Ok(None);
        };
        if self.with_files {
            tracked.scan_file_mappings(pid, &mut found)?;
        }
        found.omit(&inaccessible::left_to_criu(pid, &found.present)?);

        // The targets of direct reads and the pages of private file mappings can change without
        // being marked dirty. Add them to `unmarked`, the pages that `complete_scan` must checksum.
        let direct_read_pages = tracked.recent.pages_to_recheck(started);
        tracked.unmarked = tracked.unmarked.union(&direct_read_pages).union(&tracked.files);

        // The target drops the pages of a mapping while it is left to CRIU, for example because of
        // its protection. If the mapping returns, they must be sent again, even if they are clean.
        let newly_covered = found.mappings.subtract(&tracked.covered);
        tracked.covered = found.mappings.clone();

        // Also report the pages that an earlier, uncompleted scan found dirty, if they still exist.
        let unsent = tracked.pending_dirty.union(&newly_covered).intersect(&found.present);
        let written = found.written.union(&unsent);
        // The scan has cleared the kernel's dirty bits, so remember the pages until `complete_scan`
        // is called.
        tracked.pending_dirty = written.clone();

        // A direct read may still be writing to the pages that were just found dirty, so record
        // them for the next scans to recheck.
        if !frozen {
            tracked.recent.note_scan(&[pid], &written);
        }

        let process = identity.process;
        let mappings = found.mappings;
        let present = found.present;
        Ok(Some((tracked, ProcessScan { process, pid, fresh, mappings, present, written })))
    }
}
