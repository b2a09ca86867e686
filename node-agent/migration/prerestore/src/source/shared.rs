//! Finds and sends the changes in shared memory. The *original* is a shared memory file of the
//! task, and the *copy* is its counterpart on the target. The source keeps a checksum of each page
//! that the copy has.
//!
//! A scan compares the pages that may have been written with those checksums. Without a
//! [`SharedWriteTracker`] that has seen every write, it compares all pages. A page that differs is
//! *unsent*. A page that the copy may have, but that is now a hole or all zeros, is *stale*.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::mem::take;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dray_memory::dirty::{
    FileChecksums, FilePages, MmapLog, PageReadError, SharedWriteTracker, page_checksum,
    read_file_pages, zero_page_checksum,
};
use dray_memory::pages::FIRST_MEMFD_NUMBER;
use dray_process::ranges::{PAGE, PAGE_BYTES, Ranges, Span};
use dray_process::sys::mapped::MappedFile;
use tracing::instrument;

use super::Sink;
use super::private::Original;
use crate::error::Result;
use crate::paths::{Resolver, UnnamedFile};
use crate::shared_memory::SharedLayout;
use crate::update::Update;
use crate::{Id, Inode};

/// A larger file is read without a mapping, so that sparse files can't use up the agent's address
/// space.
const MAPPED_PAGES_MAX: usize = (256 << 30) / PAGE;

#[derive(Default)]
pub(super) struct SharedFiles {
    files: BTreeMap<Inode, SharedFile>,
    count: u32,
    mmaps: MmapLog,
    pub(super) compare_time: Duration,
}

struct SharedFile {
    number: u32,
    /// `None` if the last scan hasn't found it. The copy keeps it until no mapping refers to it.
    original: Option<Arc<UnnamedFile>>,
    /// The layout that the copy has.
    sent: Option<SharedLayout>,
    checksums: FileChecksums,
    tracker: Option<SharedWriteTracker>,
    present: Ranges,
    unsent: Ranges,
    /// The pages that the copy may have, and that `checksums` already counts as holes.
    stale: Ranges,
    /// Kept from the freeze, which unmapping would lengthen.
    mapped: Option<MappedFile>,
}

impl SharedFiles {
    /// Tracks the shared memory files that `resolver` came across during a scan. A known file that
    /// it didn't see no longer has an original.
    pub(super) fn track_files_seen_by(&mut self, resolver: &Resolver) {
        let mut found = resolver.unnamed_files();
        found.retain(|_, file| file.directory.is_none());

        for (inode, file) in &mut self.files {
            file.original = found.remove(inode);
        }
        for (inode, original) in found {
            self.files.insert(inode, SharedFile::new(FIRST_MEMFD_NUMBER + self.count, original));
            self.count += 1;
        }
    }

    pub(super) fn has(&self, inode: Inode) -> bool {
        self.files.get(&inode).is_some_and(|file| file.original.is_some())
    }

    pub(super) fn find_changed_pages(&mut self, processes: &BTreeMap<Id, Original>) {
        let started = Instant::now();
        for file in self.files.values_mut() {
            if file.compare_written(|tracker, file| tracker.scan(file, &mut self.mmaps)).is_none() {
                file.tracker = file.track(processes, &mut self.mmaps);
                let _unmapped_meanwhile = file.compare_all(false);
            }
        }
        self.compare_time = started.elapsed();
    }

    #[instrument(level = "debug", skip_all)]
    pub(super) fn compare_frozen(&mut self) -> io::Result<()> {
        for file in self.files.values_mut() {
            if file
                .compare_written(|tracker, file| tracker.scan_frozen(file, &mut self.mmaps))
                .is_none()
            {
                if file.tracker.is_some() {
                    tracing::info!(
                        bytes = file.present.bytes(),
                        "lost track of shared memory; comparing all of it"
                    );
                }
                file.compare_all(true)?;
            }
        }

        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.values().map(|file| file.present.bytes()).sum()
    }

    pub(super) fn unsent_bytes(&self) -> u64 {
        self.files.values().map(|file| file.unsent.bytes()).sum()
    }

    pub(super) fn send_layouts(&mut self, sink: &mut dyn Sink) -> Result<()> {
        for (&inode, file) in &mut self.files {
            let Some(original) = &file.original else { continue };
            let layout = SharedLayout {
                number: file.number,
                inode,
                name: original.name.clone(),
                size_bytes: original.metadata.len().next_multiple_of(PAGE_BYTES),
            };
            if file.sent.as_ref() == Some(&layout) {
                continue;
            }

            sink.update(&Update::Shared(layout.clone()))?;
            file.sent = Some(layout);
        }

        Ok(())
    }

    /// Removes the files that are gone, and that the copy no longer maps.
    pub(super) fn send_removals(
        &mut self,
        is_mapped: impl Fn(Inode) -> bool,
        sink: &mut dyn Sink,
    ) -> Result<()> {
        for (_, file) in
            self.files.extract_if(.., |inode, file| file.original.is_none() && !is_mapped(*inode))
        {
            if file.sent.is_some() {
                sink.update(&Update::RemoveShared { number: file.number })?;
            }
        }
        Ok(())
    }

    pub(super) fn send_pages(&mut self, sink: &mut dyn Sink) -> Result<()> {
        for file in self.files.values_mut() {
            file.send_pages(sink)?;
        }
        Ok(())
    }
}

impl SharedFile {
    fn new(number: u32, original: Arc<UnnamedFile>) -> Self {
        Self {
            number,
            original: Some(original),
            sent: None,
            checksums: FileChecksums::default(),
            tracker: None,
            present: Ranges::new(),
            unsent: Ranges::new(),
            stale: Ranges::new(),
            mapped: None,
        }
    }

    fn track(
        &self,
        processes: &BTreeMap<Id, Original>,
        mmaps: &mut MmapLog,
    ) -> Option<SharedWriteTracker> {
        let original = self.original.as_ref()?;
        let mappers: Vec<_> =
            processes.values().map(|one| one.as_mapper_of(original.inode())).collect();
        let file = original.open().ok()?;
        let tracker = SharedWriteTracker::start(&file, &mappers, mmaps)?;

        // The comparison covers only the size that the scan has found.
        (file.metadata().ok()?.len() == original.metadata.len()).then_some(tracker)
    }

    /// Returns `None` if a write may have been missed. The tracker stays even then, because
    /// dropping it would lengthen a freeze by an RCU grace period.
    fn compare_written(
        &mut self,
        scan: impl FnOnce(&mut SharedWriteTracker, &File) -> Option<Ranges>,
    ) -> Option<()> {
        let tracker = self.tracker.as_mut()?;
        let original = self.original.as_ref()?;
        let file = original.open().ok()?;

        // A mapping may extend beyond the file.
        let whole = Span::new(0, original.metadata.len().next_multiple_of(PAGE_BYTES));
        let written: Ranges = scan(tracker, &file)?.within(whole).collect();
        if written.bytes() > self.present.bytes() {
            // This skips the holes, of which a task can have exabytes.
            return self.compare_all(false).ok();
        }

        self.unsent = self.unsent.union(&self.checksums.changed(&file, &written).ok()?);
        self.present = self.present.union(&self.unsent);
        Some(())
    }

    /// Compares the whole file with the checksums of the copy. The pages that differ become
    /// `unsent`, and those that are now holes become `stale`.
    fn compare_all(&mut self, is_frozen: bool) -> io::Result<()> {
        self.unsent = Ranges::new();
        let Some(original) = &self.original else { return Ok(()) };
        let size_bytes = original.metadata.len();
        let page_count =
            usize::try_from(size_bytes.div_ceil(PAGE_BYTES)).map_err(io::Error::other)?;

        let compared = original.open().and_then(|file| {
            // Read through a mapping only if the task is frozen. A running task could punch a hole
            // in the file, and reading that hole through a mapping would fill it again.
            let can_map = is_frozen && page_count <= MAPPED_PAGES_MAX;
            self.mapped =
                if can_map { MappedFile::new(file.as_fd(), page_count).ok() } else { None };
            self.checksums.compare(&file, page_count, self.mapped.as_ref())
        });

        let previously_present = take(&mut self.present);
        let FilePages { present, written } = match compared {
            Ok(pages) => pages,
            Err(error) => {
                // Start over: the copy drops all its pages, and the next scan finds them again.
                self.checksums = FileChecksums::default();
                self.tracker = None;
                self.stale = self.stale.union(&previously_present);
                return Err(error);
            }
        };
        self.stale = self.stale.union(&previously_present.subtract(&present));
        self.present = present;
        self.unsent = written;
        Ok(())
    }

    /// Sends the `unsent` pages, as far as the sink allows, and has the copy discard the `stale`
    /// ones.
    fn send_pages(&mut self, sink: &mut dyn Sink) -> Result<()> {
        // The task may have dropped the file since the scan.
        let Some(Ok(file)) = self.original.as_deref().map(UnnamedFile::open) else { return Ok(()) };
        self.send_discards(sink)?;

        while let Some(part) = self.unsent.split_off_first(sink.allowance()) {
            let outcome = read_file_pages(&file, &part, &mut |batch| {
                for (offset, page) in batch.pages() {
                    self.checksums.record(offset, page_checksum(page));
                }
                sink.pages(self.number, batch)
            });
            // Pages of zeros weren't sent. Mark them as stale, so that the copy discards them and
            // reads zeros there too. The previous `stale` pages were all discarded above.
            self.stale = match outcome {
                Ok(outcome) => outcome.zero,
                Err(PageReadError::Sink(error)) => return Err(error),
                Err(PageReadError::Memfd(cause) | PageReadError::Process { cause, .. }) => {
                    return Err(cause.into());
                }
            };

            for offset in self.stale.iter().flat_map(|span| (span.start..span.end).step_by(PAGE)) {
                self.checksums.record(offset, zero_page_checksum());
            }
            self.send_discards(sink)?;
        }

        Ok(())
    }

    fn send_discards(&mut self, sink: &mut dyn Sink) -> Result<()> {
        for update in Update::discards(self.number, &take(&mut self.stale)) {
            sink.update(&update)?;
        }
        Ok(())
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        if let Some(Ok(file)) = self.original.as_deref().map(UnnamedFile::open) {
            SharedWriteTracker::unmark(&file);
        }
    }
}
