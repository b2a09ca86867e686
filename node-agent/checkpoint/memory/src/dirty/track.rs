//! The scans of a whole container.

use std::collections::BTreeMap;
use std::time::Instant;
use std::{io, thread};

use super::direct::{Recent, UNDER_WAY, reads_directly};
use super::process::{Identity, sharing};
use super::shared::Shared;
use super::tracked::Tracked;
use super::{Engine, PageBatch, ProcessScan, Scan, ScanError, Tracker};
use checkpoint_process::freezer::Freezer;
use checkpoint_process::ranges::Ranges;

impl Tracker {
    /// Tracks the processes in the cgroup of `freezer`.
    #[must_use]
    pub fn new(engine: Engine, freezer: Freezer) -> Self {
        Self {
            engine,
            freezer,
            with_files: false,
            tracked: BTreeMap::new(),
            ended: Vec::new(),
            shared: Shared::default(),
        }
    }

    /// Also tracks the pages that processes have written to in private mappings of files.
    #[must_use]
    pub fn with_files(self) -> Self {
        Self { with_files: true, ..self }
    }

    /// The private mappings of files in a process, if they are tracked.
    #[must_use]
    pub fn files(&self, pid: i32) -> Ranges {
        self.tracked.get(&pid).map(|tracked| tracked.files.clone()).unwrap_or_default()
    }

    /// Finds the pages that are there, and those that have changed since the last scan. The first scan reports all pages as
    /// changed. The container may run or be frozen. If it was frozen before the scan began, the result is exact and
    /// complete. The first scan takes [`UNDER_WAY`] longer if a process reads files past the page cache.
    ///
    /// # Errors
    /// When the processes can't be listed, or a frozen process can't be scanned. A process that ends meanwhile is left out.
    pub fn scan(&mut self) -> Result<Scan, ScanError> {
        let mut scan = self.look()?;
        self.compare(&mut scan)?;
        Ok(scan)
    }

    /// The quick part of a scan: what the kernel's marks tell. [`Tracker::compare`] has to follow; else the next scan reports the
    /// same pages again. If the container was frozen when this began, its processes must stand still until then, but CRIU may
    /// dump them meanwhile.
    ///
    /// # Errors
    /// Those of [`Tracker::scan`].
    pub fn look(&mut self) -> Result<Scan, ScanError> {
        let frozen = self.freezer.is_frozen().map_err(ScanError::List)?;
        let mut pids = self.freezer.pids().map_err(ScanError::List)?;
        let sharing = sharing(&pids);
        pids.retain(|pid| !sharing.contains(pid));
        let mut before = std::mem::take(&mut self.tracked);
        let is_first = before.is_empty();
        let numbers: Vec<u32> = before.values().map(|tracked| tracked.identity.process).collect();
        let mut scan = Scan::default();
        for pid in pids {
            let known = before.remove(&pid);
            match self.scan_process(pid, known, frozen) {
                Ok(None) => {}
                Ok(Some((tracked, found))) => {
                    self.tracked.insert(pid, tracked);
                    scan.processes.push(found);
                }
                Err(cause) if frozen => return Err(ScanError::Process { pid, cause }),
                // The process has just ended.
                Err(_) => {}
            }
        }
        if is_first {
            self.await_reads();
        }
        self.shared.find(&mut scan.processes);
        scan.is_exact = frozen;
        let here = |process: u32| scan.processes.iter().any(|found| found.process == process);
        self.ended.extend(numbers);
        self.ended.retain(|number| !here(*number));
        scan.ended.clone_from(&self.ended);
        Ok(scan)
    }

    /// The slow part of a scan: adds the pages that have changed without a mark. All that may be such pages are read.
    ///
    /// # Errors
    /// When shared memory of a frozen container can't be read.
    pub fn compare(&mut self, scan: &mut Scan) -> Result<(), ScanError> {
        self.ended.clear();
        for found in &mut scan.processes {
            if let Some(tracked) = self.tracked.get_mut(&found.pid) {
                (tracked.is_known, tracked.owed) = (true, Ranges::new());
                let unmarked = std::mem::take(&mut tracked.unmarked).intersect(&found.present);
                let changed = tracked.sums.changed(found.pid, &unmarked.subtract(&found.written));
                found.written = found.written.union(&changed);
            }
        }
        scan.compared_in = self.shared.compare(&mut scan.processes, scan.is_exact)?;
        Ok(())
    }

    /// Has the next scan report these pages of a process as written again, because they could not be read.
    pub fn owe(&mut self, pid: i32, pages: &Ranges) {
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.owed = tracked.owed.union(pages);
        }
    }

    /// Notes that the target has these pages of a process now. Shared memory is compared with them.
    pub fn sent(&mut self, pid: i32, batch: PageBatch<'_>) {
        self.shared.sent(pid, batch);
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.sent(batch);
        }
    }

    /// Notes that the target has nothing in these pages of a process now. They are zeros.
    pub fn sent_nothing(&mut self, pid: i32, pages: &Ranges) {
        self.shared.sent_nothing(pid, pages);
        if let Some(tracked) = self.tracked.get_mut(&pid) {
            tracked.sent_nothing(pages);
        }
    }

    /// Waits for reads under way after the first scan. Otherwise all memory, which counts as written at first, would be
    /// sent once more.
    fn await_reads(&mut self) {
        let mut recent = self.tracked.values_mut().map(|tracked| &mut tracked.recent);
        if recent.any(|recent| !recent.is_empty()) {
            thread::sleep(UNDER_WAY);
            self.tracked.values_mut().for_each(|tracked| tracked.recent = Recent::default());
        }
    }

    fn scan_process(
        &self,
        pid: i32,
        known: Option<Tracked>,
        frozen: bool,
    ) -> io::Result<Option<(Tracked, ProcessScan)>> {
        let Some(identity) = Identity::read(pid)? else { return Ok(None) };
        let known = known.filter(|known| known.identity == identity);
        let fresh = known.as_ref().is_none_or(|known| !known.is_known);
        let mut tracked = known.unwrap_or_else(|| Tracked::new(identity));
        let began = Instant::now();
        let Some(mut found) = tracked.scan(self.engine, pid, fresh, frozen)? else { return Ok(None) };
        if self.with_files {
            tracked.look_at_files(pid, &mut found)?;
        }
        tracked.unmarked = tracked.unmarked.union(&tracked.recent.again(began)).union(&tracked.files);
        let written = found.written.union(&tracked.owed.intersect(&found.present));
        // The kernel's marks are gone. Until somebody makes use of this scan, only this knows of them.
        tracked.owed = written.clone();
        // If a process had such a read under way when its pages were protected, it still has it now, or the read is over.
        if !frozen && reads_directly(pid) {
            tracked.recent.found(Instant::now(), found.written);
        }
        let (process, mappings, present) = (identity.process, found.mappings, found.present);
        Ok(Some((tracked, ProcessScan { process, pid, fresh, mappings, present, written })))
    }
}
