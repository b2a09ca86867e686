//! Finds the changed pages of a shared memory file by comparing each with the checksum of the
//! target's copy.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;

use dray_process::ranges::{PAGE, PAGE_BYTES, Ranges, Span};
use dray_process::sys::mapped::MappedFile;
use dray_process::threads::map_in_parallel;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::page_checksums::{page_checksum, zero_page_checksum};
use super::read::read_padded;

/// Number of pages to read and checksum at a time, chosen to fit in the CPU cache.
const CHUNK_PAGES: usize = 64;
/// Number of chunks, 32 MiB, that are worth another thread.
const CHUNKS_PER_JOB: usize = 128;

/// The checksums of a file's pages as last sent to the target, in groups of [`CHUNK_PAGES`]. Holes
/// take no space, because a container can create a sparse file of many terabytes at no cost.
#[derive(Debug, Default)]
pub struct FileChecksums(BTreeMap<usize, Box<[u64; CHUNK_PAGES]>>);

/// The pages of a file, by offset.
#[derive(Debug, Default)]
pub struct FilePages {
    pub present: Ranges,
    /// The pages that differ from the target's copy.
    pub written: Ranges,
}

impl FileChecksums {
    /// Records what the target has at `offset`.
    pub fn record(&mut self, offset: u64, checksum: u64) {
        let page = bytes_to_pages(offset);
        let group = self
            .0
            .entry(page / CHUNK_PAGES)
            .or_insert_with(|| Box::new([zero_page_checksum(); CHUNK_PAGES]));
        group[page % CHUNK_PAGES] = checksum;
    }

    /// Compares the first `pages` of a file, through `mapped`, which must cover them. The target
    /// must then drop the pages that aren't present.
    ///
    /// # Errors
    /// Fails if the file's holes can't be found or its data can't be read. All checksums are then
    /// forgotten, so the target must drop all pages.
    pub fn compare(
        &mut self,
        file: &File,
        pages: usize,
        mapped: Option<&MappedFile>,
    ) -> io::Result<FilePages> {
        self.find_data(file, pages)
            .and_then(|(present, chunks)| {
                Ok(FilePages { present, written: self.compare_all(file, mapped, &chunks)? })
            })
            .inspect_err(|_| self.0.clear())
    }

    /// Returns those of `pages` that differ from the target's copy.
    ///
    /// # Errors
    /// Returns the errors of pread(2). Pages beyond the end of the file count as zero.
    pub fn changed(&self, file: &File, pages: &Ranges) -> io::Result<Ranges> {
        let pages = pages.iter().map(|span| bytes_to_pages(span.start)..bytes_to_pages(span.end));
        self.compare_all(file, None, &Vec::from_iter(pages.flat_map(chunks_of)))
    }

    /// Forgets the file's holes. Returns its other pages, also split into chunks.
    fn find_data(&mut self, file: &File, pages: usize) -> io::Result<(Ranges, Vec<Range<usize>>)> {
        let mut present = Ranges::new();
        let mut chunks = Vec::new();
        let mut behind = 0;
        while let Some(data) = next_data(file, behind..pages)? {
            self.clear(behind..data.start);
            chunks.extend(chunks_of(data.clone()));
            behind = data.end;
            present.insert(span_of(data));
        }

        self.clear(behind..usize::MAX);
        Ok((present, chunks))
    }

    fn compare_all(
        &self,
        file: &File,
        mapped: Option<&MappedFile>,
        chunks: &[Range<usize>],
    ) -> io::Result<Ranges> {
        let parts = map_in_parallel(chunks.chunks(CHUNKS_PER_JOB), |some| {
            self.compare_chunks(file, mapped, some)
        });
        parts.into_iter().try_fold(Ranges::new(), |all, part| Ok(all.union(&part?)))
    }

    /// Returns the pages in `chunks` (ranges of page indices) that differ from the target's copy.
    /// Reads through `mapped` if there is a mapping, and from `file` otherwise.
    fn compare_chunks(
        &self,
        file: &File,
        mapped: Option<&MappedFile>,
        chunks: &[Range<usize>],
    ) -> io::Result<Ranges> {
        let mut written = Ranges::new();
        let mut buffer = Vec::new();
        for chunk in chunks {
            let mut compare =
                |content: &[u8]| self.add_changed(chunk.clone(), content, &mut written);
            if let Some(mapped) = mapped {
                mapped.read(chunk.clone(), compare)?;
            } else {
                buffer.resize(chunk.len() * PAGE, 0);
                read_padded(file, &mut buffer, chunk.start as u64 * PAGE_BYTES)?;
                compare(&buffer);
            }
        }

        Ok(written)
    }

    /// Adds to `written` those of the `pages` whose `content` differs from their checksum.
    fn add_changed(&self, pages: Range<usize>, content: &[u8], written: &mut Ranges) {
        for (page, content) in pages.zip(content.as_chunks::<PAGE>().0) {
            if page_checksum(content) != self.get(page) {
                written.insert(span_of(page..page + 1));
            }
        }
    }

    fn get(&self, page: usize) -> u64 {
        self.0
            .get(&(page / CHUNK_PAGES))
            .map_or_else(zero_page_checksum, |group| group[page % CHUNK_PAGES])
    }

    /// Records that the migration's target node has no data for `pages`.
    fn clear(&mut self, pages: Range<usize>) {
        let mut empty = Vec::new();
        for (number, group) in
            self.0.range_mut(pages.start / CHUNK_PAGES..pages.end.div_ceil(CHUNK_PAGES))
        {
            let first = number * CHUNK_PAGES;
            group[pages.start.saturating_sub(first)..CHUNK_PAGES.min(pages.end - first)]
                .fill(zero_page_checksum());
            if **group == [zero_page_checksum(); CHUNK_PAGES] {
                empty.push(*number);
            }
        }

        for number in empty.iter() {
            self.0.remove(number);
        }
    }
}

fn chunks_of(pages: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    pages.clone().step_by(CHUNK_PAGES).map(move |first| first..pages.end.min(first + CHUNK_PAGES))
}

fn span_of(pages: Range<usize>) -> Span {
    Span { start: pages.start as u64 * PAGE_BYTES, end: pages.end as u64 * PAGE_BYTES }
}

/// Returns the first data extent of the file in `within`, as page indices.
fn next_data(file: &File, within: Range<usize>) -> io::Result<Option<Range<usize>>> {
    let seek = |from: SeekFrom| match seek(file, from) {
        Ok(offset) => Ok(Some(offset)),
        Err(Errno::NXIO) => Ok(None),
        Err(errno) => Err(io::Error::from(errno)),
    };
    let Some(start) = seek(SeekFrom::Data(within.start as u64 * PAGE_BYTES))? else {
        return Ok(None);
    };

    // If the page at `start` has been discarded since, the next hole is right there. It then still
    // counts as data, because an empty extent would end the search.
    let end = seek(SeekFrom::Hole(start))?.map_or(start, |hole| hole.max(start + 1));
    let data =
        bytes_to_pages(start)..bytes_to_pages(end.next_multiple_of(PAGE_BYTES)).min(within.end);
    Ok(Some(data).filter(|data| !data.is_empty()))
}

/// Converts bytes to pages.
pub(super) fn bytes_to_pages(bytes: u64) -> usize {
    (bytes / PAGE_BYTES) as usize
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

    use super::*;

    #[test]
    fn page_discarded_during_the_search_does_not_hide_later_data() {
        let file = File::from(memfd_create("discarding", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(&[1], 2 * PAGE_BYTES).unwrap();

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                for _ in 0..50_000 {
                    file.write_all_at(&[1], 0).unwrap();
                    fallocate(&file, punch, 0, PAGE_BYTES).unwrap();
                }
            });
            while !writer.is_finished() {
                let (_, chunks) = FileChecksums::default().find_data(&file, 3).unwrap();
                assert_eq!(chunks.last(), Some(&(2..3)));
            }
        });
    }
}
