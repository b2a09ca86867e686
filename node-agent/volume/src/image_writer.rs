//! Writes received data and hole records into a volume's disk image. Records are untrusted, and nothing is
//! written beyond the image's end.

use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};

use crate::blocks::BLOCK_BYTES;
use crate::error::{VolumeIoError, failed};
use crate::image_reader::drop_page_cache;
use crate::stream::StreamRecord;

/// Amount of dirty data in the page cache at which writeback is started.
const CACHED_BYTES_MAX: u64 = 16 << 20;

/// A volume's disk image, open for writing the data and holes received from another node.
#[derive(Debug)]
pub(crate) struct ImageWriter {
    path: PathBuf,
    image: File,
    size_bytes: u64,
    cached: u64,
}

impl ImageWriter {
    /// Creates an empty disk image for a volume. Fails if the file already exists.
    pub(crate) fn create(path: &Path) -> Result<Self, VolumeIoError> {
        let open = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
        Ok(Self::new(path, open.map_err(failed("create", path))?, 0))
    }

    /// Opens a volume's existing disk image for writing.
    pub(crate) fn open(path: &Path) -> Result<Self, VolumeIoError> {
        let open = OpenOptions::new().read(true).write(true).open(path);
        let image = open.map_err(failed("open", path))?;
        let size_bytes = image.metadata().map_err(failed("stat", path))?.len();
        Ok(Self::new(path, image, size_bytes))
    }

    fn new(path: &Path, image: File, size_bytes: u64) -> Self {
        Self { path: path.to_owned(), image, size_bytes, cached: 0 }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns how much has been written since the last [`Self::write_back`].
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cached
    }

    /// Extends the volume's disk image to `size_bytes` with a hole.
    pub(crate) fn set_len(&mut self, size_bytes: u64) -> Result<(), VolumeIoError> {
        self.image.set_len(size_bytes).map_err(failed("extend", &self.path))?;
        self.size_bytes = size_bytes;
        Ok(())
    }

    /// Applies a received record to the disk image, by writing its data or punching a hole, and returns the
    /// byte range. Returns `None` if the range is empty, unaligned or out of bounds.
    pub(crate) fn write(&mut self, record: StreamRecord<'_>) -> Result<Option<Range<u64>>, VolumeIoError> {
        let Some(range) = record.range().filter(|range| is_within(range, self.size_bytes)) else {
            return Ok(None);
        };
        if let StreamRecord::Data { offset, data } = record {
            self.image.write_all_at(data, offset).map_err(failed("write to", &self.path))?;
            self.cached += data.len() as u64;
        } else {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.image, mode, range.start, range.end - range.start)
                .map_err(failed("punch a hole in", &self.path))?;
        }
        if self.cached > CACHED_BYTES_MAX {
            self.write_back()?;
        }
        Ok(Some(range))
    }

    /// Allocates disk space for a byte range of the volume's disk image, even beyond its end, without
    /// changing its contents.
    pub(crate) fn reserve(&self, range: Range<u64>) -> Result<(), VolumeIoError> {
        fallocate(&self.image, FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)
            .map_err(failed("reserve disk space for", &self.path))
    }

    /// Flushes the data of the volume's image file to disk.
    pub(crate) fn sync(&self) -> Result<(), VolumeIoError> {
        self.image.sync_data().map_err(failed("sync", &self.path))
    }

    /// Starts writeback of the disk image's dirty pages and drops its clean ones from the page cache.
    pub(crate) fn write_back(&mut self) -> Result<(), VolumeIoError> {
        self.cached = 0;
        drop_page_cache(&self.image, &self.path, None)
    }
}

/// Whether `range` is non-empty, block-aligned and within a disk image of `size_bytes`.
fn is_within(range: &Range<u64>, size_bytes: u64) -> bool {
    let whole = range.start.is_multiple_of(BLOCK_BYTES) && range.end.is_multiple_of(BLOCK_BYTES);
    !range.is_empty() && whole && range.end <= size_bytes
}
