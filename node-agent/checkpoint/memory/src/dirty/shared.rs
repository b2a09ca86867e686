//! Change detection for anonymous shared memory.
//!
//! The kernel can't report which shared pages are dirty: a process's dirty bits disappear when it exits, and
//! a write through a file descriptor sets none. So each dirty-page scan reads all shared memory and compares
//! each page with the checksum of the copy on the migration's target node.
//!
//! Each segment is transferred through a single process: the first that has mapped all of it writable and has
//! no guard pages in it (those can be neither read nor written). If there is no such process, the segment is
//! left to CRIU.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use super::maps::segments;
use super::pagemap::has_guard_pages;
use super::read::PageBatch;
use super::{ProcessScan, ScanError};
use checkpoint_process::bounded;
use checkpoint_process::ranges::{PAGE, PAGE_BYTES, Ranges, Span};

/// Number of shared memory pages to read and checksum at a time, chosen to fit in the CPU cache.
const CHUNK_PAGES: usize = 64;

/// The anonymous shared memory segments of one container.
#[derive(Debug, Default)]
pub(super) struct SharedMemory {
    /// Keyed by inode.
    segments: BTreeMap<u64, Segment>,
}

/// A shared memory segment, and the one process as part of whose memory it is migrated.
#[derive(Debug)]
struct Segment {
    pid: i32,
    /// The shared memory segment's address range in process `pid`.
    span: Span,
    /// Checksums of the pages as last sent to the migration's target node.
    sums: SparseChecksums,
}

/// Page checksums, keyed by page index in groups of [`CHUNK_PAGES`]. Holes take no space, because a container can
/// create a sparse segment of many terabytes at no cost.
#[derive(Debug, Default)]
struct SparseChecksums(BTreeMap<usize, Box<[u64; CHUNK_PAGES]>>);

impl SparseChecksums {
    fn get(&self, page: usize) -> u64 {
        self.0.get(&(page / CHUNK_PAGES)).map_or_else(zero_page_checksum, |group| group[page % CHUNK_PAGES])
    }

    fn get_mut(&mut self, page: usize) -> &mut u64 {
        &mut self.0.entry(page / CHUNK_PAGES).or_insert_with(|| Box::new([zero_page_checksum(); CHUNK_PAGES]))
            [page % CHUNK_PAGES]
    }

    /// Records that the migration's target node has no data for `pages`.
    fn clear(&mut self, pages: Range<usize>) {
        let mut empty = Vec::new();
        for (number, group) in self.0.range_mut(pages.start / CHUNK_PAGES..pages.end.div_ceil(CHUNK_PAGES)) {
            let first = number * CHUNK_PAGES;
            group[pages.start.saturating_sub(first)..CHUNK_PAGES.min(pages.end - first)]
                .fill(zero_page_checksum());
            empty.extend((**group == [zero_page_checksum(); CHUNK_PAGES]).then_some(*number));
        }
        empty.iter().for_each(|number| drop(self.0.remove(number)));
    }
}

impl SharedMemory {
    /// Picks the one process as part of whose memory each shared memory segment is migrated, and adds the
    /// segment's mapping to that process's dirty-page scan result.
    pub(super) fn assign_segments(&mut self, processes: &mut [ProcessScan]) {
        let mut before = std::mem::take(&mut self.segments);
        let mut processes: Vec<&mut ProcessScan> = processes.iter_mut().collect();
        processes.sort_unstable_by_key(|found| found.process);
        for found in processes {
            // If the mappings are unreadable, the process has exited or its shared memory is left to CRIU.
            let maps = bounded::read_to_string(format!("/proc/{}/maps", found.pid)).unwrap_or_default();
            for mapped in segments(&maps) {
                if self.segments.contains_key(&mapped.inode) {
                    continue;
                }
                let is_same =
                    |known: &Segment| !found.fresh && known.pid == found.pid && known.span == mapped.span;
                let known = before.remove(&mapped.inode).filter(is_same);
                let sums = known.map(|known| known.sums).unwrap_or_default();
                let segment = Segment { pid: found.pid, span: mapped.span, sums };
                if let Ok(true) = segment.is_transferable() {
                    found.mappings.insert(segment.span);
                    self.segments.insert(mapped.inode, segment);
                }
            }
        }
    }

    /// Compares shared memory with the checksums of what the target node has, adds the present and dirty
    /// pages to `processes`, and returns the time taken. Read errors are ignored unless `is_exact` (the
    /// container is frozen).
    pub(super) fn compare(
        &mut self,
        processes: &mut [ProcessScan],
        is_exact: bool,
    ) -> Result<Duration, ScanError> {
        let started = Instant::now();
        for segment in self.segments.values_mut() {
            let Some(found) = processes.iter_mut().find(|found| found.pid == segment.pid) else { continue };
            match segment.scan(found) {
                Err(cause) if is_exact => return Err(ScanError::Process { pid: segment.pid, cause }),
                // The process has exited. The next scan picks another one for the segment.
                Ok(()) | Err(_) => {}
            }
        }
        Ok(started.elapsed())
    }

    /// Records the checksums of shared memory pages that were sent to the migration's target node.
    pub(super) fn record_sent(&mut self, pid: i32, batch: PageBatch<'_>) {
        for (address, page) in batch.pages() {
            if let Some(known) = self.sum_at(pid, address) {
                *known = page_checksum(page);
            }
        }
    }

    /// Records that `pages` will read as zeros on the migration's target node, which holds no copy of them.
    pub(super) fn record_zero(&mut self, pid: i32, pages: &Ranges) {
        for address in pages.iter().flat_map(|span| (span.start..span.end).step_by(PAGE)) {
            if let Some(sum) = self.sum_at(pid, address) {
                *sum = zero_page_checksum();
            }
        }
    }

    fn sum_at(&mut self, pid: i32, address: u64) -> Option<&mut u64> {
        let holds = |segment: &&mut Segment| {
            segment.pid == pid && (segment.span.start..segment.span.end).contains(&address)
        };
        let segment = self.segments.values_mut().find(holds)?;
        Some(segment.sums.get_mut(bytes_to_pages(address - segment.span.start)))
    }
}

impl Segment {
    /// Opens the shared memory segment through `/proc/PID/map_files`, and returns it with its size in pages.
    fn open(&self) -> io::Result<(File, usize)> {
        let Span { start, end } = self.span;
        let file = File::open(format!("/proc/{}/map_files/{start:x}-{end:x}", self.pid))?;
        let pages = bytes_to_pages(file.metadata()?.len().next_multiple_of(PAGE_BYTES));
        Ok((file, pages))
    }

    /// Whether the process maps the whole shared memory segment, without guard pages.
    fn is_transferable(&self) -> io::Result<bool> {
        let (_, pages) = self.open()?;
        Ok(pages <= bytes_to_pages(self.span.bytes()) && !has_guard_pages(self.pid, self.span)?)
    }

    /// Compares the shared memory segment with the checksums of what the target node has, and adds its
    /// present and dirty pages to `found`.
    fn scan(&mut self, found: &mut ProcessScan) -> io::Result<()> {
        let (file, pages) = self.open()?;
        // The file may have grown beyond the mapping since the segment was found.
        let pages = pages.min(bytes_to_pages(self.span.bytes()));
        let (mut present, mut written, mut behind) = (Ranges::new(), Ranges::new(), 0);
        while let Some(data) = next_data(&file, behind..pages)? {
            self.sums.clear(behind..data.start);
            self.compare(&file, data.clone(), &mut written)?;
            present.insert(self.span_of(data.clone()));
            behind = data.end;
        }
        self.sums.clear(behind..usize::MAX);
        found.present = found.present.union(&present);
        found.written = found.written.union(&written);
        Ok(())
    }

    /// Adds to `written` those of `pages` whose checksum differs from that of the copy on the migration's
    /// target node.
    fn compare(&self, file: &File, pages: Range<usize>, written: &mut Ranges) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_PAGES * PAGE];
        for first in pages.clone().step_by(CHUNK_PAGES) {
            let piece = first..pages.end.min(first + CHUNK_PAGES);
            let content = &mut buffer[..piece.len() * PAGE];
            read(file, content, first as u64 * PAGE_BYTES)?;
            for (page, content) in piece.zip(content.chunks_exact(PAGE)) {
                if page_checksum(content) != self.sums.get(page) {
                    written.insert(self.span_of(page..page + 1));
                }
            }
        }
        Ok(())
    }

    fn span_of(&self, pages: Range<usize>) -> Span {
        let address = |page: usize| self.span.start + page as u64 * PAGE_BYTES;
        Span { start: address(pages.start), end: address(pages.end) }
    }
}

/// Returns the checksum of a page. The collision probability is 2^-64.
pub(super) fn page_checksum(page: &[u8]) -> u64 {
    XxHash3_64::oneshot(page)
}

/// Returns the checksum of a zero page, which also represents a page that the migration's target node doesn't
/// have.
pub(super) fn zero_page_checksum() -> u64 {
    static CHECKSUM: OnceLock<u64> = OnceLock::new();
    *CHECKSUM.get_or_init(|| page_checksum(&[0; PAGE]))
}

/// Returns the first data extent of the file in `within`, as page indices.
fn next_data(file: &File, within: Range<usize>) -> io::Result<Option<Range<usize>>> {
    let seek = |from: SeekFrom| match seek(file, from) {
        Ok(offset) => Ok(Some(offset)),
        Err(Errno::NXIO) => Ok(None),
        Err(errno) => Err(io::Error::from(errno)),
    };
    let Some(start) = seek(SeekFrom::Data(within.start as u64 * PAGE_BYTES))? else { return Ok(None) };
    let end = seek(SeekFrom::Hole(start))?.unwrap_or(start);
    let data = bytes_to_pages(start)..bytes_to_pages(end.next_multiple_of(PAGE_BYTES)).min(within.end);
    Ok(Some(data).filter(|data| !data.is_empty()))
}

/// Fills `buffer` from the file at `offset`, padding with zeros past the end of the file.
fn read(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64)? {
            0 => {
                buffer[filled..].fill(0);
                return Ok(());
            }
            more => filled += more,
        }
    }
    Ok(())
}

/// Converts bytes to pages.
fn bytes_to_pages(bytes: u64) -> usize {
    (bytes / PAGE_BYTES) as usize
}
