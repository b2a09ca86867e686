//! Reads the blocks of a volume's disk image sequentially, as data and hole records to send to
//! another node.
//!
//! The reader uses readahead and keeps its page cache footprint small.

use std::collections::VecDeque;
use std::fs::File;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use crate::blocks::{BlockSet, to_usize};
use crate::error::{VolumeIoError, failed};
use crate::extents::{Extent, Extents};
use crate::stream::{DATA_BYTES_MAX, StreamRecord};

/// Number of extents to read ahead. Without readahead, many small extents would each wait for the
/// disk in turn. Enough requests to keep an SSD busy.
const READAHEAD_EXTENTS: usize = 64;

/// Limits the readahead of large extents, behind which the task's own I/O would queue up. A few
/// milliseconds of a disk's time.
const READAHEAD_BYTES: u64 = 1 << 20;

/// Maximum bytes of a disk image that may stay in the page cache after they have been read. More
/// would take fewer system calls, but push out the tasks' own cache.
const CACHED_BYTES_MAX: u64 = 16 << 20;

/// Reads a volume's disk image in one sequential pass. The image may be written to concurrently.
pub(crate) struct ImageReader<'a> {
    image: &'a File,
    path: &'a Path,
    extents: Extents<'a>,
    ahead: VecDeque<Extent>,
    /// Offset up to which the volume's disk image has been read.
    offset: u64,
    cached: u64,
    buffer: Vec<u8>,
}

impl<'a> ImageReader<'a> {
    pub(crate) fn new(image: &'a File, path: &'a Path, size_bytes: u64) -> Self {
        // The kernel's own readahead would cache allocated but unwritten blocks, which then look
        // like data, and so on to the end of the image. The advice can't fail for a regular file.
        let _ = fadvise(image, 0, None, Advice::Random);

        let extents = Extents::new(image, size_bytes);
        let ahead = VecDeque::new();
        Self {
            image,
            path,
            extents,
            ahead,
            offset: 0,
            cached: 0,
            buffer: vec![0; to_usize(DATA_BYTES_MAX)],
        }
    }

    /// Returns the offset up to which the volume's disk image has been read.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the disk image's next consecutive blocks that are in `blocks`, as a data or hole
    /// record. Between calls, `blocks` may change only at offsets below [`Self::offset`].
    pub(crate) fn next(
        &mut self,
        blocks: &BlockSet,
    ) -> Result<Option<StreamRecord<'_>>, VolumeIoError> {
        // Evict what has been read so far, but keep the readahead beyond it.
        if self.cached > CACHED_BYTES_MAX {
            drop_page_cache_until(self.image, self.path, NonZeroU64::new(self.offset))?;
            self.cached = 0;
        }

        self.read_ahead(blocks)?;
        let Some(extent) = self.ahead.pop_front() else { return Ok(None) };
        let range = extent.range();
        self.offset = range.end;
        self.cached += extent.data_bytes();

        match extent {
            Extent::Data(_) => {
                let data = &mut self.buffer[..to_usize(extent.data_bytes())];
                self.image.read_exact_at(data, range.start).map_err(failed("read", self.path))?;
                Ok(Some(StreamRecord::Data { offset: range.start, data }))
            }
            Extent::Hole(_) => {
                Ok(Some(StreamRecord::Hole { offset: range.start, bytes: range.end - range.start }))
            }
        }
    }

    fn read_ahead(&mut self, blocks: &BlockSet) -> Result<(), VolumeIoError> {
        while self.ahead.len() < READAHEAD_EXTENTS
            && self.ahead.iter().map(Extent::data_bytes).sum::<u64>() < READAHEAD_BYTES
            && let Some(extent) =
                self.extents.next(blocks).map_err(failed("find holes in", self.path))?
        {
            // To fadvise, a length of zero would mean the rest of the file.
            if let Some(length) = NonZeroU64::new(extent.data_bytes()) {
                fadvise(self.image, extent.range().start, Some(length), Advice::WillNeed)
                    .map_err(failed("read", self.path))?;
            }
            self.ahead.push_back(extent);
        }

        Ok(())
    }
}

/// Opens a volume's disk image for reading and returns it with its size in bytes.
pub(crate) fn open(path: &Path) -> Result<(File, u64), VolumeIoError> {
    let file = File::open(path).map_err(failed("open", path))?;
    let size_bytes = file.metadata().map_err(failed("stat", path))?.len();
    Ok((file, size_bytes))
}

/// Drops a disk image's pages from the page cache. Dirty pages stay, and the kernel starts writing
/// them back.
pub(crate) fn drop_page_cache(image: &File, path: &Path) -> Result<(), VolumeIoError> {
    drop_page_cache_until(image, path, None)
}

/// Like [`drop_page_cache`], but only up to the offset `end`, if there is one.
fn drop_page_cache_until(
    image: &File,
    path: &Path,
    end: Option<NonZeroU64>,
) -> Result<(), VolumeIoError> {
    fadvise(image, 0, end, Advice::DontNeed).map_err(failed("drop the page cache of", path))
}
